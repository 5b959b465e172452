//! How users keep their keys when officers give them new passwords: by the token's reset key (policy `keeps`), or by
//! shares that several officers hold (policy `quorum`).

pub mod approvals;
pub mod reset_key;
pub mod shareholders;

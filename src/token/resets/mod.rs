//! Key escrow, which preserves a user's keys when an officer resets the password: under the token's reset key (policy
//! `keeps`), or through shares held by several officers (policy `quorum`).

pub(crate) mod approvals;
pub(crate) mod reset_key;

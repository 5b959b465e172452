//! The in-process token: storage, users, keys, backups and sessions. The modules are layered, and each uses only those
//! listed after it:
//!
//! * [`admin`]: executes the typed administration calls.
//! * [`session`]: the initialised library, with slots, sessions, login state and the life cycle of operations.
//! * `token`, whose items are re-exported here: the token's objects, accounts and access policy.
//! * [`store`]: encrypted records in SQLite, independent of PKCS#11.
//! * [`audit`]: the data model of audit events and their hash chain.
//!
//! This crate does not depend on etcd. `strongroom-replication` plugs in through [`cluster::sync`].

pub mod audit;
mod token;

pub use token::*;

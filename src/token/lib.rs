//! A token in this process: its storage, users, keys, backups and sessions. Each module uses only those after it:
//!
//! * [`admin`]: carries out the typed administration calls.
//! * [`session`]: the initialised library: slots, sessions, login state and the life cycle of operations.
//! * `token`, whose items are exported here: what the token holds, and who may do what.
//! * [`store`]: encrypted records in SQLite. It knows bytes, IDs and versions, but not PKCS#11.
//! * [`audit`]: audit events and their hash chain, as data.
//!
//! This crate knows nothing of etcd. `strongroom-replication` plugs in through [`cluster::sync`].

pub mod admin;
pub mod audit;
pub mod session;
pub mod store;
mod token;

pub use token::*;

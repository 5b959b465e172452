//! Strongroom: an HSM you own, as a PKCS#11 library.
//!
//! The rooms of the source. A room uses only those to the right of it; `ci/house.rs` enforces this.
//!
//! ```text
//! service -> ffi -> session -> token -> {mechanism, store, audit} -> {object, crypto} -> {error, lock, config}
//! ```
//!
//! * [`service`]: answers programs that have no token of their own, over a socket or TLS.
//! * [`ffi`]: the C boundary: pointers in, owned values down, results out.
//! * [`session`]: the initialised library: slots, sessions, login state, the life cycle of operations.
//! * [`token`]: what the HSM holds, and who may do what.
//! * [`mechanism`]: one file for each family, one const row for each mechanism.
//! * [`store`]: encrypted records in SQLite. Knows bytes, ids and versions, not PKCS#11.
//! * [`audit`]: the list of events and the hash-chained log, as data.
//! * [`object`]: attributes, templates, attribute rules, search terms: pure data, no I/O.
//! * [`crypto`]: cryptographic primitives. The only room that names a cryptographic library.
//! * [`config`], [`lock`], [`error`], [`descriptors`]: options, the order of locks, error codes, and open sockets, for all
//!   other rooms.
//!
//! The library knows nothing of etcd. `src/sync` is a package that synchronises the hosts of a cluster; [`token::cluster::sync`] is
//! its door to this one.
//!
//! The package `strongroom-client` (`src/client`) is below all rooms: how a program without a token reaches a service.
//! [`lock`], [`error`] and [`descriptors`] are files of that package, because it needs them and cannot use this one.
//!
//! To add a mechanism of a known family, add a row in its file under `mechanism/`.
//!
//! Windows has no token of its own, only the command as a client. There `audit`, `session`, `store` and `token` are their files
//! `plain.rs`, and `service` is its folder `command`.

// What only a token calls is unused there. Some numbers that `cryptoki-sys` gives 32 bits have 64 already.
#![cfg_attr(windows, allow(dead_code, clippy::unnecessary_cast))]

// AWS-LC's FIPS module has the same functions. The `fips` build uses it under the usual crate's name.
#[cfg(feature = "fips")]
extern crate aws_lc_fips_sys as aws_lc_sys;

#[cfg_attr(windows, path = "audit/plain.rs")]
pub mod audit;
mod complaint;
pub mod config;
pub mod crypto;
#[cfg(test)]
mod dice;
#[cfg(unix)]
pub mod ffi;
pub mod mechanism;
pub mod object;
#[cfg(unix)]
pub mod service;
#[cfg(windows)]
pub mod service {
    pub mod command;
}
#[cfg_attr(windows, path = "session/plain.rs")]
pub mod session;
#[cfg_attr(windows, path = "store/plain.rs")]
pub mod store;
#[cfg_attr(windows, path = "token/plain.rs")]
pub mod token;

#[cfg(unix)]
pub use strongroom_client::descriptors;
pub use strongroom_client::{error, lock};

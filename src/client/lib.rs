//! The client side of a Strongroom service (`strongroom serve`).
//!
//! This crate has no token and no database, and also builds for Windows.
//!
//! * [`transport`]: connections over Unix sockets and mutual TLS, name resolution, health checks and enrolment.
//! * `pkcs11`: remote PKCS#11 sessions, with retries, failover and session recovery.
//! * [`cluster`]: the choice among a slot's hosts.
//! * [`admin`]: the typed calls of the `strongroom` command and the Windows provider.
#![forbid(unsafe_code)]

pub mod admin;
pub mod cluster;
// Unix only, because the requests carry PKCS#11 structures in their Linux C layout.
#[cfg(unix)]
pub mod pkcs11;
pub mod transport;

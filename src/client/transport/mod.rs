//! The transport layer: connections to a service, independent of the protocol that they carry.
//!
//! | module | purpose |
//! |---|---|
//! | `dns_cache`, `dial`, `socket`, `stream` | name resolution, connecting, and the connected stream |
//! | `tls`, `identity`, `enrolment` | mutual TLS with pinned keys |
//! | `health`, `waiting`, `polling` | health checks, busy-polling and timeouts |

pub(crate) mod dial;
pub mod dns_cache;
pub mod enrolment;
pub mod health;
pub mod identity;
pub(crate) mod liveness;
pub(crate) mod polling;
pub mod stream;
pub mod tls;
#[cfg(unix)]
mod unix {
    pub mod socket;
    pub(crate) mod waiting;
}
#[cfg(windows)]
mod windows {
    pub mod socket;
    pub(crate) mod waiting;
}

#[cfg(unix)]
use unix as platform;
#[cfg(windows)]
use windows as platform;

pub use platform::socket;
pub(crate) use platform::waiting;

//! How a program reaches a Strongroom service (`strongroom serve`) without a token of its own, and what both ends say.
//!
//! It has no token, no database and no cryptography but TLS, so that small programs can use it. The library `strongroom` builds
//! on it.
//!
//! | file | what it is for |
//! |---|---|
//! | `address`, `resolver`, `dial`, `socket`, `stream` | where a service is, and a connection to it |
//! | `tls`, `identity`, `enrolment` | how a client and the hosts of a token know each other |
//! | `alive`, `waiting`, `polling`, `outage` | health probes, timeouts, and the circuit breaker for long outages |
//! | `incoming` | the bytes that come in, by any protocol |
//! | `protocol`, `response`, `function` | requests and responses of PKCS#11 programs, and the table of their retry rules |
//! | `connection`, `hosts` | the connections of one program to one service, and to all of a slot |
//! | `slot`, `attempt`, `tries`, `numbers` | the calls of one slot: retries, one round trip, backoff, idempotency keys |
//! | `routing`, `changes` | which host gets a call, and which writes it must have seen first |
//! | `sessions`, `login`, `objects`, `operations`, `journal`, `saved`, `search` | the state that the client owns |
//! | `recovery`, `replay` | rebuild that state at a host after a restart, a failover or a fork |
//! | `command` | the protocol of the command `strongroom`, with its connection |
//! | `windows/` | what is different there |
//! | `fork` | the process-wide locks that a fork holds |
//! | `error`, `lock`, `descriptors`, `text` | error codes, the order of locks, open sockets, text files. They are here because both ends need them |
#![forbid(unsafe_code)]

mod address;
pub mod alive;
pub mod command;
mod dial;
#[cfg(test)]
#[path = "../dice.rs"]
mod dice;
pub mod enrolment;
pub mod error;
pub mod identity;
pub mod incoming;
pub mod lock;
#[cfg(windows)]
#[path = "windows/place.rs"]
pub mod place;
mod polling;
pub mod protocol;
pub mod resolver;
#[cfg_attr(windows, path = "windows/socket.rs")]
pub mod socket;
pub mod stream;
pub mod text;
pub mod tls;
#[cfg_attr(windows, path = "windows/waiting.rs")]
mod waiting;

// What PKCS#11 programs need. Their calls carry the C structures of Linux.
#[cfg(unix)]
mod attempt;
#[cfg(unix)]
mod changes;
#[cfg(unix)]
mod connection;
#[cfg(unix)]
pub mod descriptors;
#[cfg(unix)]
pub mod fork;
#[cfg(unix)]
pub mod function;
#[cfg(unix)]
mod hosts;
#[cfg(unix)]
mod journal;
#[cfg(unix)]
mod login;
#[cfg(unix)]
mod numbers;
#[cfg(unix)]
mod objects;
#[cfg(unix)]
mod operations;
#[cfg(unix)]
mod outage;
#[cfg(unix)]
mod recovery;
#[cfg(unix)]
mod replay;
#[cfg(unix)]
pub mod response;
#[cfg(unix)]
mod routing;
#[cfg(unix)]
mod saved;
#[cfg(unix)]
mod search;
#[cfg(unix)]
mod sessions;
#[cfg(unix)]
pub mod slot;
#[cfg(unix)]
mod tries;

pub use address::{Address, MOST_HOSTS, RemoteSlot};
use error::Result;
#[cfg(unix)]
pub use {login::IDLE_CHECK_INTERVAL, objects::is_session_object, operations::InitArguments};

/// Asks the program's heap whether there is memory for so many bytes. `HostMemory` if not.
///
/// The other side decides how long a message is. Without this question, a long one could end the process.
pub type RoomFor = fn(usize) -> Result<()>;

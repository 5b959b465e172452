//! How a program reaches a Strongroom service (`strongroom serve`) without a token of its own, and what both ends say.
//!
//! It has no token, no database and no cryptography but TLS, so that small programs can use it. The library `strongroom` builds
//! on it.
//!
//! | file | what it is for |
//! |---|---|
//! | `address`, `dial`, `socket`, `stream` | where a service is, and a connection to it |
//! | `tls`, `identity`, `enrolment` | how a client and the hosts of a token know each other |
//! | `alive`, `waiting` | whether a service hangs, and how to wait for it |
//! | `incoming` | the bytes that come in, by any protocol |
//! | `protocol` | the messages of PKCS#11 programs: C calls and their results |
//! | `connection`, `hosts` | the connections of one program to one service, and to all of a slot |
//! | `sessions` | the program's sessions there, and what need not be asked again |
//! | `slot` | the calls of one slot: `sessions` over `hosts` |
//! | `routes`, `changes` | which host gets a call, and what it must have first |
//! | `comeback`, `login`, `objects`, `saved`, `search` | what a program has back after its service ended |
//! | `calls`, `journal`, `numbers`, `tries` | which calls may be made again, and how |
//! | `command` | the protocol of the command `strongroom`, with its connection |
//! | `windows/` | what is different there |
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
mod changes;
#[cfg(unix)]
mod connection;
#[cfg(unix)]
pub mod descriptors;
#[cfg(unix)]
mod function;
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
mod outage;
#[cfg(unix)]
mod recovery;
#[cfg(unix)]
mod routing;
#[cfg(unix)]
mod saved;
#[cfg(unix)]
mod search;
#[cfg(unix)]
pub mod sessions;
#[cfg(unix)]
pub mod slot;
#[cfg(unix)]
mod tries;

pub use address::{Address, MOST_HOSTS, RemoteSlot};
use error::Result;
#[cfg(unix)]
pub use objects::is_of_session;

/// Asks the program's heap whether there is memory for so many bytes. `HostMemory` if not.
///
/// The other side decides how long a message is. Without this question, a long one could end the process.
pub type RoomFor = fn(usize) -> Result<()>;

//! What the command `strongroom` asks of a token, wherever that is: in a file of this host's configuration, or at a
//! service. The command's groups call a [`Session`], and need not know which of the two it is.
//!
//! `calls` has one row for each call, and everything follows from that: the call of a token in this process (`near`),
//! the request to a service, and the answer there (`answer`). To add a call, add a row. The package `strongroom-client`
//! has the protocol and the connection.
//!
//! A service runs each request as a call of the client's own application, like those of any program. The token decides
//! what that may do. Files, passwords and prompts are the command's: no request names a file of the service's host.

#[cfg(unix)]
mod answer;
mod calls;
#[cfg(unix)]
mod near;
#[cfg(test)]
mod tests;
mod types;

#[cfg(unix)]
pub use answer::serve;
pub use calls::Session;
pub use strongroom_client::command::{FIRST, Unreached};
pub use types::{Hosts, Rules, User};

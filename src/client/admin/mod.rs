//! The client of the administration protocol, for the `strongroom` command and the Windows provider.
//!
//! Callers use a [`Session`], and need not know whether its token is local or remote.

mod administration;
mod connection;
mod creation;
mod failover;
pub(crate) mod link;
mod opening;
mod pipeline;
mod retry;
mod session;

pub use connection::Connection;
pub use failover::Placement;
pub use opening::{ConnectError, retry_while, retry_while_hung};
pub use pipeline::{KeyOverview, OperationInput, PipelinedOperation};
pub use retry::{FailedAttempt, retry};
pub use session::Session;

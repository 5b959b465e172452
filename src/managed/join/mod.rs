//! The join protocol: a new host presents an invitation to the service that issued it, and receives the token's
//! secrets. docs/specification/join-protocol.md specifies it.
//!
//! | module | purpose |
//! |---|---|
//! | `messages` | the proofs, the request and the response |
//! | `inviter` | the service's side |
//! | `joiner` | the side of `strongroom cluster join` |
//! | `dial_back` | checks that the inviter can reach the new host |
//! | `bootstrap` | the roll call and the derived invitations of `strongroom cluster start` |

mod bootstrap;
mod dial_back;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod inviter;
mod joiner;
mod messages;

pub use bootstrap::{JoinSecret, NamedHost, RollCall, Unconfirmed};
pub use inviter::accept;
pub use joiner::{Acceptance, JoinError, Joiner};
pub use messages::JoinRefusal;

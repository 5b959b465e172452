//! The host's half of the administrative commands. A command is parsed and printed where it is typed, and executed here:
//! in the command's own process if that has the token's file, and otherwise in the service.
//!
//! Each request of [`strongroom_protocol::admin::requests`] has one implementation of [`Execute`] for [`Host`]. This crate
//! never prompts, prints or reads the environment, and takes no file name from a request.

mod approvals;
mod audit;
mod backup;
pub mod clients;
pub mod cluster;
pub mod connections;
mod gate;
mod hook;
mod host;
mod notices;
mod openings;
mod outcomes;
mod progress;
mod resets;
pub mod service;
mod users;
mod verify;
pub mod wording;

pub use backup::build_backup_creation_error;
pub use hook::ServiceHook;
pub use host::Host;
pub use notices::add_to_report;

pub(crate) use strongroom_protocol::admin::report::{CommandResult, Failure, Output, failure, usage};
pub(crate) use strongroom_protocol::admin::requests::Execute;

//! `strongroom serve`. The subcommands in `admin` also work on a client.

pub(crate) mod admin;
#[cfg(unix)]
pub(crate) mod command;
#[cfg(unix)]
pub(crate) mod control;
#[cfg(unix)]
mod host_key;

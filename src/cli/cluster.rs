//! `strongroom cluster`. The subcommands in `admin` also work on a client, and the others only on a host.

pub(crate) mod admin;
#[cfg(unix)]
mod check_rollout;
#[cfg(unix)]
pub(crate) mod clone;
#[cfg(unix)]
pub(crate) mod command;
#[cfg(unix)]
mod create;
#[cfg(unix)]
mod join;
#[cfg(unix)]
mod join_refusals;
#[cfg(unix)]
pub(crate) mod membership;
#[cfg(unix)]
mod migrate;
#[cfg(unix)]
mod new_host;
#[cfg(unix)]
mod start;

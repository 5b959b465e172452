//! `strongroom serve` on Windows. It cannot run a service, and only reports the status of remote hosts.

use crate::context::Context;
use crate::output::CommandResult;
use crate::{Run, hosts};

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Show which hosts are reachable, and their latency.
    Status,
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        hosts::show_hosts_status(&context.remote_slot()?.ok_or_else(|| context.not_enrolled())?)
    }
}

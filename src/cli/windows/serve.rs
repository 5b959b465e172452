//! `strongroom serve` on Windows. It cannot run a service, but can show and administer remote hosts.

use crate::context::{Context, Run};
use crate::hosts;
use crate::output::CommandResult;
use crate::serve::admin;

#[derive(clap::Subcommand)]
pub(crate) enum ServeCommand {
    /// Show which hosts are reachable, and their latency.
    Status,
    #[command(flatten)]
    Admin(admin::ServiceAdminCommand),
}

impl Run for ServeCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ServeCommand::Status => {
                hosts::show_hosts_status(&context.remote_slot()?.ok_or_else(|| context.not_enrolled())?)
            }
            ServeCommand::Admin(command) => command.run(context),
        }
    }
}

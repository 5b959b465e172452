//! `strongroom serve`, and the released names of the commands that are now under `client`, `host` and `user`.

#[cfg(unix)]
pub(crate) mod command;

use crate::context::{Context, Run};
use crate::output::CommandResult;
use crate::{client, host};

#[derive(clap::Subcommand)]
pub(crate) enum ServeCommand {
    /// The same as `host status` and `client status`.
    Status(host::ShowService),
    Drain(host::Drain),
    Logout(host::Logout),
    Enroll(client::ClientInvite),
    Clients(client::ShowClients),
    Renew(client::Renew),
    Revoke(client::Revoke),
    #[cfg(unix)]
    HostKey(host::key::ShowHostKey),
}

impl Run for ServeCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ServeCommand::Status(command) => command.run(context),
            ServeCommand::Drain(command) => command.run(context),
            ServeCommand::Logout(command) => command.run(context),
            ServeCommand::Enroll(command) => command.run(context),
            ServeCommand::Clients(command) => command.run(context),
            ServeCommand::Renew(command) => command.run(context),
            ServeCommand::Revoke(command) => command.run(context),
            #[cfg(unix)]
            ServeCommand::HostKey(command) => command.run(context),
        }
    }
}

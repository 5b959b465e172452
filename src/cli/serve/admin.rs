//! The subcommands of `strongroom serve` that an officer can also run on a client.

use crate::context::{Context, Run};
use crate::enroll::parse_host_address;
use crate::output::{CommandResult, Failure, usage};
#[cfg(unix)]
use crate::serve::control::SocketOption;
use std::time::Duration;
use strongroom_base::text::printable;
use strongroom_base::warning::print_stderr;
use strongroom_model::config::Address;
use strongroom_protocol::admin::requests::service::{
    self, InviteClient, ListClients, LogOutUser, MAX_CLIENT_PERIOD, RenewClient, RevokeClient, UndoDrain,
    check_host_list,
};

#[derive(clap::Subcommand)]
pub(crate) enum ServiceAdminCommand {
    /// Send clients to other hosts, and wait until running operations have ended. For root, the account that the service
    /// runs as, and officers. On a client of several hosts, name one with --member.
    Drain(Drain),
    /// Log a user out of all programs, which must then enter the PIN again. For root, the account that the service runs
    /// as, and officers.
    Logout(Logout),
    /// Print the line that enrols another machine as a client of the token. It is valid for an hour, and works once.
    Enroll(ClientInvite),
    /// List the machines that are clients of the token, or invited to be.
    Clients,
    /// Extend a client's access. Its certificate and its programs' logins stay valid.
    Renew(Renew),
    /// Revoke a client on all hosts. Its connections are closed.
    Revoke {
        /// The client's name.
        name: String,
    },
}

#[derive(clap::Args)]
pub(crate) struct Drain {
    /// How long to wait for running operations. If any is left, exit with 1; the service keeps draining.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u32,
    /// Begin the drain, and exit at once.
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// End the drain, so that clients come back. A restart of the service also ends it.
    #[arg(long, conflicts_with_all = ["timeout", "no_wait"])]
    undo: bool,
    #[cfg(unix)]
    #[command(flatten)]
    socket: SocketOption,
}

#[derive(clap::Args)]
pub(crate) struct Logout {
    /// The user's name.
    name: String,
    #[cfg(unix)]
    #[command(flatten)]
    socket: SocketOption,
}

#[derive(clap::Args)]
pub(crate) struct ClientInvite {
    /// The client's name, such as web1.
    name: String,
    /// The users that the client may log in as. A PIN without a user name applies to the first user [default: anybody].
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    users: Vec<String>,
    /// The addresses at which the client reaches the token's hosts, including this one [default: the names of the
    /// cluster's members with the port of `listen`, or the addresses that they have published].
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_host_address)]
    hosts: Vec<Address>,
    /// How long the client has access, such as 90d [default: until it is revoked].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_validity_period)]
    valid: Option<Duration>,
    /// Let the client renew itself while it is in use, so that it expires only if it stays away.
    #[arg(long, requires = "valid")]
    renew: bool,
}

#[derive(clap::Args)]
pub(crate) struct Renew {
    /// The client's name.
    name: String,
    /// How long the client has access from now on, such as 90d [default: the same period as before].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_validity_period)]
    valid: Option<Duration>,
    /// From now on, let the client renew itself while it is in use.
    #[arg(long)]
    renew: bool,
    /// Stop the client from renewing itself.
    #[arg(long, conflicts_with = "renew")]
    no_renew: bool,
}

fn parse_validity_period(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time <= MAX_CLIENT_PERIOD { Ok(time) } else { Err("the maximum is 100 years".into()) }
}

impl Run for ServiceAdminCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ServiceAdminCommand::Drain(drain) => drain.run(context),
            ServiceAdminCommand::Logout(logout) => logout.run(context),
            ServiceAdminCommand::Enroll(enroll) => enroll.run(context),
            ServiceAdminCommand::Clients => context.administer(ListClients {}),
            ServiceAdminCommand::Renew(renew) => context.administer(RenewClient {
                name: renew.name.clone(),
                seconds: renew.valid.map(|period| period.as_secs()),
                renews: (renew.renew || renew.no_renew).then_some(renew.renew),
            }),
            ServiceAdminCommand::Revoke { name } => context.administer(RevokeClient { name: name.clone() }),
        }
    }
}

impl Run for ClientInvite {
    fn run(&self, context: &mut Context) -> CommandResult {
        check_host_list(&self.hosts)?;
        // On a host, a missing address is reported before the password prompt.
        #[cfg(unix)]
        if self.hosts.is_empty() && context.remote_slot()?.is_none() {
            let token = context.require_ready_token()?;
            strongroom_admin::clients::hosts::default_hosts(token, &context.config()?.service)?;
        }
        let output = context.administer(InviteClient {
            name: self.name.clone(),
            users: self.users.clone(),
            hosts: self.hosts.iter().filter_map(Address::host).map(str::to_owned).collect(),
            seconds: self.valid.map(|period| period.as_secs()),
            renews: self.renew,
        })?;
        // The line works only while that host's service is running.
        context.name_answering_host().map(|()| output)
    }
}

impl Run for Logout {
    fn run(&self, context: &mut Context) -> CommandResult {
        #[cfg(unix)]
        if let Some(result) =
            self.socket.select(context)?.and_then(|socket| socket.log_out(context, &self.name))
        {
            return result;
        }
        context.administer(LogOutUser { name: self.name.clone() })
    }
}

impl Run for Drain {
    fn run(&self, context: &mut Context) -> CommandResult {
        let timeout_seconds = (!self.no_wait).then_some(self.timeout);
        let shows_progress = !context.options.json;
        let show_progress = |line: &str| {
            if shows_progress && !line.is_empty() {
                print_stderr(format_args!("{}\n", printable(line)));
            }
        };
        #[cfg(unix)]
        if let Some(socket) = self.socket.select(context)?
            && let Some(result) = socket.drain(self.undo, timeout_seconds, &show_progress)
        {
            return result;
        }
        // The command could drain any host, and would never choose the draining one for `--undo`.
        require_named_host(context, "a drain")?;
        if self.undo {
            return context.administer(UndoDrain {});
        }
        context.administer_streaming(service::Drain { timeout_seconds }, &mut |chunk: &[u8]| {
            show_progress(&String::from_utf8_lossy(chunk));
            Ok(())
        })
    }
}

/// Fails if the command would choose among several hosts for this act.
pub(crate) fn require_named_host(context: &mut Context, act: &str) -> Result<(), Failure> {
    if context.options.at_member.is_some() {
        return Ok(());
    }
    let Some(selector) = context.session()?.connection().map(|connection| connection.selector()) else {
        return Ok(());
    };
    let trusted_keys = selector.membership().map_or(0, |membership| membership.trusted.keys.len());
    if trusted_keys > 1 || selector.slot().service.len() > 1 {
        return Err(usage!("This client has several hosts, and {act} applies to one.")
            .hint("name it with --member NAME; `strongroom serve status` lists the hosts."));
    }
    Ok(())
}

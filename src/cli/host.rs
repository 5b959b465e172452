//! `strongroom host` and `user logout`: act on a running service, at its socket or from an officer's client.

#[cfg(unix)]
pub(crate) mod control;
#[cfg(unix)]
pub(crate) mod key;

use crate::context::{Context, Run};
#[cfg(unix)]
use crate::host::control::SocketOption;
use crate::output::{CommandResult, Failure, usage};
use strongroom_base::text::printable;
use strongroom_base::warning::print_stderr;
use strongroom_protocol::admin::requests::service::{self, LogOutUser, UndoDrain};

#[derive(clap::Subcommand)]
pub(crate) enum HostCommand {
    /// Show who is connected and logged in, and whether the host is in sync.
    ///
    /// For root, and the account that the service runs as. On a client, this is `client status`.
    Status(ShowService),
    Drain(Drain),
    #[cfg(unix)]
    Key(key::ShowHostKey),
}

impl Run for HostCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            HostCommand::Status(status) => status.run(context),
            HostCommand::Drain(drain) => drain.run(context),
            #[cfg(unix)]
            HostCommand::Key(key) => key.run(context),
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct ShowService {
    /// The service's socket [default: as the configuration says].
    #[cfg(unix)]
    #[arg(long, value_name = "PATH")]
    socket: Option<std::path::PathBuf>,
}

#[cfg(windows)]
impl Run for ShowService {
    fn run(&self, context: &mut Context) -> CommandResult {
        crate::hosts::show_hosts_status(&context.remote_slot()?.ok_or_else(|| context.not_enrolled())?)
    }
}

/// Send clients to other hosts, and wait until running operations have ended.
///
/// For root, the account that the service runs as, and officers. On a client of several hosts, name one with --member.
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

/// Log a user out of all programs, which must then enter the PIN again.
///
/// It needs a running service, and is for root, the account that the service runs as, and officers. Without a service,
/// run `user lock` and then `user unlock`.
#[derive(clap::Args)]
pub(crate) struct Logout {
    /// The user's name.
    name: String,
    #[cfg(unix)]
    #[command(flatten)]
    socket: SocketOption,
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
            .hint("name it with --member NAME; `strongroom client status` lists the hosts."));
    }
    Ok(())
}

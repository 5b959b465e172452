//! `strongroom serve`: the service that isolates keys from the programs that use them.

use super::ServeCommand;
use crate::context::{Context, Run};
use crate::metrics_options::MetricsOptions;
use crate::output::{CommandResult, Failure, Output};
use crate::unit_command::{RawOptions, UnitCommand};
use std::net::SocketAddr;
use std::path::PathBuf;
use strongroom_daemon::serve::run_service;
use strongroom_model::config::{Config, parse_listen_address};

/// Serve programs over a socket, and on other machines, until SIGTERM.
///
/// A program's configuration names the socket in a slot: service = "unix:SOCKET". Another machine must be enrolled
/// first. A program can use keys while it is connected and logged in, but never holds them. The service runs in the
/// foreground, and reports readiness (sd_notify). systemd may open the socket.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Serve {
    #[command(flatten)]
    typed: RawOptions,
    /// Where programs connect [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Where other machines connect, such as `[::]:9466` [default: as the configuration says].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Print a unit file for systemd instead: the service, or its socket. The unit keeps the other options.
    #[arg(long, value_name = "UNIT")]
    print_unit: Option<Unit>,
    #[command(flatten)]
    metrics: MetricsOptions,
    #[command(subcommand)]
    command: Option<ServeCommand>,
}

impl Run for Serve {
    fn run(&self, context: &mut Context) -> CommandResult {
        if let Some(command) = &self.command {
            return command.run(context);
        }
        if let Some(unit) = self.print_unit {
            let command = UnitCommand::from_current_command(context, &["serve"], &self.typed)?;
            let config = self.config(context)?;
            if self.socket.is_some() && matches!(unit, Unit::Service) {
                strongroom_base::notices::queue_notice(
                    "systemd opens the socket, so pass the same --socket option to `--print-unit socket`."
                        .into(),
                );
            }
            let source = command.into_source(context)?;
            return Ok(Output::text(match unit {
                Unit::Service => strongroom_daemon::serve::unit::render_service_unit(&source, &config)?,
                Unit::Socket => strongroom_daemon::serve::unit::render_socket_unit(&source, &config.service)?,
            }));
        }
        run_service(|| self.config(context))
    }
}

impl Serve {
    /// Returns the service's configuration, overridden by `--socket`, `--listen` and `--metrics`.
    fn config(&self, context: &mut Context) -> Result<Config, Failure> {
        let mut config = context.config()?.clone();
        if let Some(socket) = &self.socket {
            config.service.socket = socket.clone();
        }
        config.service.listen = self.listen.or(config.service.listen);
        config.service.metrics = self.metrics.address(config.service.metrics)?;
        if config.slots.is_empty() {
            return Err(Failure::new(
                "No slot of this configuration has a local token: each points to a service.",
            )
            .hint("give the service its own configuration, with a slot that sets `path` or uses the default path."));
        }
        strongroom_daemon::serve::managed::require_listen_address(&config)?;
        Ok(config)
    }
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum Unit {
    Service,
    Socket,
}

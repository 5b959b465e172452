//! `strongroom agent`: the daemon that replicates this host's token to and from the other cluster members.

use crate::cluster::membership::etcd_config;
use crate::context::{Context, Run};
use crate::metrics_options::MetricsOptions;
use crate::output::{CommandResult, Failure, Output};
use crate::unit_command::{RawOptions, UnitCommand};
use strongroom_daemon::agent::{render_unit, run_agent};
use strongroom_daemon::systemd::mark_as_config_error;

/// Replicate this host's token with the other hosts of the cluster, until SIGTERM.
///
/// Runs in the foreground and reports readiness to the service manager (sd_notify).
#[derive(clap::Args)]
pub(crate) struct Agent {
    #[command(flatten)]
    typed: RawOptions,
    /// Print a systemd unit file instead of running the agent. The other options are copied into the unit.
    #[arg(long)]
    print_unit: bool,
    /// If another agent is already running, wait and take over when it exits.
    #[arg(long)]
    standby: bool,
    #[command(flatten)]
    metrics: MetricsOptions,
}

impl Run for Agent {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.slot().is_ok_and(|slot| slot.managed_etcd().is_some()) {
            return Err(mark_as_config_error(
                Failure::new(
                    "This slot has a managed etcd, so it needs no agent: the service replicates its token.",
                )
                .hint("run `strongroom serve` instead, and disable the agent's unit if it has one."),
            ));
        }
        if self.print_unit {
            let metrics =
                self.metrics.address(context.slot()?.cluster.and_then(|cluster| cluster.metrics))?;
            let command = UnitCommand::from_current_command(context, &["agent"], &self.typed)?;
            return Ok(Output::text(render_unit(&command.into_source(context)?, metrics)?));
        }
        let config = etcd_config(context).map_err(mark_as_config_error)?;
        let token = context.require_ready_token()?;
        run_agent(token, &config, self.metrics.address(config.metrics)?, self.standby)
    }
}

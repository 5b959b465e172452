//! Runs the agent, which replicates a token through an external etcd.

pub mod metrics;

use crate::service_log;
use crate::systemd::{
    AFTER_NETWORK_LINES, ServiceUnit, UnitSource, format_directory_protection_lines,
    format_seal_credential_lines, format_user_line, has_privileged_port,
};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use strongroom_base::error::Code;
use strongroom_model::config::ClusterConfig;
use strongroom_protocol::admin::report::{CommandResult, Failure, Output};
use strongroom_replication as sync;
use strongroom_server::metrics_endpoint;
use strongroom_server::supervision::EXIT_NO_RESTART;
use strongroom_token::Token;

/// Replicates the token until a termination signal arrives, and serves the metrics at `monitor`.
pub fn run_agent(
    token: &'static Token,
    config: &ClusterConfig,
    monitor: Option<SocketAddr>,
    is_standby: bool,
) -> CommandResult {
    strongroom_store::become_service();
    let service = SystemdNotifier::default();
    let source = metrics::AgentMetricsSource { token, replication: service.metrics.clone() };
    monitor.map(|address| metrics_endpoint::serve(address, source)).transpose()?;
    service_log::start_service_log();
    migrate_log_in_background(token);
    // The check begins once the file is open. If it does not open, `run` says why.
    let _ = token.store();
    crate::damage_check::check_in_background(token);
    sync::run(token, config, &service, is_standby).map_err(|error| error.explain(|code| match code {
        Code::ActionProhibited if token.was_removed_from_cluster().unwrap_or(false) => {
            Failure::new("This host was removed from its cluster: it continues to serve as a standalone host.").hint(
                "no action is needed, but you can disable this host's agent. To rejoin, run `strongroom \
                 cluster join` with a slot that has no token.",
            )
            .code(EXIT_NO_RESTART)
        }
        Code::ActionProhibited => Failure::new("This token is not a member of a cluster.")
            .hint("create a cluster with `strongroom cluster init`, or join an existing one with `cluster join`.")
            .code(EXIT_NO_RESTART),
        Code::CantLock => Failure::new("Another agent is already replicating this token.")
            .hint("no action is needed. To replace the running agent, stop it first, or use --standby to take over \
             when it exits."),
        _ => code.into(),
    }))?;
    Ok(Output::silent())
}

const STATE_UNKNOWN: u8 = 0;

const STATE_CONNECTED: u8 = 1;

const STATE_PARTITIONED: u8 = 2;

const STATE_CATCHING_UP: u8 = 3;

/// Reports the replication agent's connection state to systemd. It does not log state changes, because the replication
/// code already logs them.
#[derive(Default)]
struct SystemdNotifier {
    last_state: AtomicU8,
    metrics: metrics::LatestMetrics,
}

impl SystemdNotifier {
    /// Sends a status line to systemd. The first call also reports readiness, whatever the state is, because programs
    /// can use the token even while this host is partitioned from the cluster or catching up.
    fn notify(&self, now: u8, status: &str) {
        let mut states = vec![sd_notify::NotifyState::Status(status)];
        if self.last_state.swap(now, Ordering::Relaxed) == STATE_UNKNOWN {
            states.push(sd_notify::NotifyState::Ready);
        }
        let _ = sd_notify::notify(&states);
    }
}

impl sync::AgentHooks for SystemdNotifier {
    fn on_state_change(&self, connected: bool, reason: &str) {
        match connected {
            true => self.notify(STATE_CONNECTED, "in sync with the cluster"),
            false => self.notify(STATE_PARTITIONED, &format!("cut off: {reason}")),
        }
    }

    fn on_progress(&self, done: u64, all: u64) {
        self.notify(STATE_CATCHING_UP, &format!("catching up with the cluster: {done} of {all} records"));
    }

    fn on_metrics(&self, now: &sync::ReplicationMetrics) {
        self.metrics.set(*now);
    }

    fn on_lock_wait(&self, reason: &str) {
        service_log::log_line(&format!("strongroom agent: {reason}"));
        // An agent that waits for another agent's lock is healthy. Report readiness to systemd so that dependent units
        // can start.
        let states = [sd_notify::NotifyState::Status(reason), sd_notify::NotifyState::Ready];
        let _ = sd_notify::notify(&states);
    }

    async fn stopped(&self) {
        let Ok(termination) = crate::signals::listen_for_termination() else {
            // The signal handlers could not be installed. Wait forever: SIGTERM still terminates the process by its
            // default action.
            return std::future::pending().await;
        };
        termination.await;
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    }
}

pub fn render_unit(source: &UnitSource, metrics: Option<SocketAddr>) -> Result<String, Failure> {
    let capabilities =
        if has_privileged_port(&[metrics]) { "AmbientCapabilities=CAP_NET_BIND_SERVICE\n" } else { "" };
    let hidden = format_directory_protection_lines(source);
    let unit = ServiceUnit {
        description: "replicates this host's token with the other members",
        dependencies: AFTER_NETWORK_LINES,
        user: &format_user_line(&source.slot.path)?,
        credentials: &format_seal_credential_lines(std::slice::from_ref(&source.slot)),
        restart: "Restart=always\nRestartSec=5\n# A restart does not help after a wrong configuration, \
                  or on a host that is no member of a cluster.\n",
        confinement: &format!(
            "{capabilities}ProtectSystem=full\n{hidden}RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6\n"
        ),
        exceptions: "",
        install: "WantedBy=multi-user.target\n",
    };
    unit.render(source)
}

/// Lets the other members learn what an older build has written only to this host's log. A long log takes seconds to
/// read, so the start does not wait for it.
pub(crate) fn migrate_log_in_background(token: &'static Token) {
    std::thread::spawn(|| {
        if let Err(error) = token.migrate_audit_log() {
            error.log();
            log::warn!("the audit log of {} was not migrated: {error}", token.path().display());
        }
    });
}

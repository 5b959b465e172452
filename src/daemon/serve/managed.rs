//! The service's daemons for the slots that have a managed etcd, and their metrics.

use crate::agent::metrics::AgentMetricsSource;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::sync::Arc;
use strongroom_managed::daemon::{Daemon, DaemonState, FailureCallback};
use strongroom_managed::report::EtcdState;
use strongroom_model::config::Config;
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_server::Server;
use strongroom_server::metrics::ServiceMetrics;
use strongroom_server::metrics_endpoint::{self, MetricsSource};
use strongroom_server::readiness::Readiness;

/// Fails if a slot has a managed etcd, but the other hosts could not connect to the service.
pub fn require_listen_address(config: &Config) -> Result<(), Failure> {
    match config.slots.iter().find(|slot| slot.managed_etcd().is_some()) {
        Some(slot) if config.service.listen.is_none() => Err(failure!(
            "Slot {} has a managed etcd, but the service has no port for the other hosts.",
            slot.id
        )
        .hint("set `listen` in the [service] table, for example to \"[::]:9466\".")),
        _ => Ok(()),
    }
}

pub(super) fn start_daemons(server: &Server, on_failure: &FailureCallback) -> Result<Vec<Daemon>, Failure> {
    let mut daemons = Vec::new();
    for slot in server.tokens().iter().map(|token| token.config()) {
        if let Some(disk) = server.disk_monitor(slot.id)
            && let Some(daemon) = Daemon::start(slot, disk, on_failure)?
        {
            let state = Arc::clone(daemon.state());
            server.set_refusal_check(slot.id, Box::new(move || state.find_reason_to_yield()));
            daemons.push(daemon);
        }
    }
    Ok(daemons)
}

/// Serves the service's metrics at `address`, with those of its first cluster. The cluster metrics have no label for the
/// slot, so each cluster's are also served at the `metrics` address of its `[slot.cluster]`.
pub(super) fn serve_metrics(
    address: Option<SocketAddr>,
    server: &'static Server,
    daemons: &[Daemon],
) -> Result<(), Failure> {
    let cluster_metrics = |daemon: &Daemon| ClusterMetrics(Arc::clone(daemon.state()));
    if let Some(address) = address {
        let clusters = daemons.iter().map(cluster_metrics).collect();
        metrics_endpoint::serve(address, AllMetrics { service: ServiceMetrics::start(server)?, clusters })?;
    }
    for (index, daemon) in daemons.iter().enumerate() {
        let own = daemon.state().token().config().cluster.as_ref().and_then(|cluster| cluster.metrics);
        if let Some(own) = own.filter(|own| index > 0 || Some(*own) != address) {
            metrics_endpoint::serve(own, cluster_metrics(daemon))?;
        }
    }
    Ok(())
}

struct AllMetrics {
    service: ServiceMetrics,
    clusters: Vec<ClusterMetrics>,
}

impl MetricsSource for AllMetrics {
    fn readiness(&self) -> Readiness {
        self.service.readiness()
    }

    fn rollout_readiness(&self) -> Readiness {
        self.clusters.iter().fold(self.readiness(), |readiness, cluster| cluster.0.check_takeover(readiness))
    }

    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        // The service's metrics matter most when the token cannot be read, so they are served without the cluster's.
        let _ = self.clusters.first().map(|cluster| cluster.register(registry));
        self.service.register(registry)
    }
}

struct ClusterMetrics(Arc<DaemonState>);

impl MetricsSource for ClusterMetrics {
    fn readiness(&self) -> Readiness {
        Readiness::of_tokens([self.0.token()])
    }

    fn rollout_readiness(&self) -> Readiness {
        self.0.check_takeover(self.readiness())
    }

    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        let (token, replication) = (self.0.token(), self.0.replication_metrics().into());
        AgentMetricsSource { token, replication }.register(registry)?;
        let (view, cluster) = (self.0.view(), registry.sub_registry_with_prefix("cluster"));
        let is_leader =
            view.this_host.current_report().is_some_and(|report| report.etcd == EtcdState::Leader);
        let mut gauge = |name, help, value: i64| cluster.register(name, help, ConstGauge::new(value));
        gauge("etcd_leader", "Whether this host's etcd is the leader", is_leader.into());
        gauge("etcd_voters", "Voting members of etcd", view.voters().count() as i64);
        gauge(
            "etcd_live_voters",
            "Voting members of etcd that are running",
            view.live_voters().count() as i64,
        );
        let low_on_space = view.current_reports().filter(|report| report.lacks_space).count();
        gauge("members_low_on_space", "Members whose disk has less than 128 MiB free", low_on_space as i64);
        let cloned = view.hosts().filter_map(|host| view.copies_of(host));
        gauge("cloned_members", "Members that two processes are running as", cloned.count() as i64);
        gauge(
            "tolerated_failures",
            "How many more voters can fail before etcd loses its quorum; -1: this host reaches no quorum",
            view.tolerated_failures().map_or(-1, |failures| failures as i64),
        );
        Ok(())
    }
}

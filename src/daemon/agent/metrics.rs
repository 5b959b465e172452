//! Prometheus metrics of replication, which `strongroom agent` serves, or the service if etcd is managed.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};
use std::sync::Arc;
use strongroom_base::error::Error;
use strongroom_operations::certificate::expiry;
use strongroom_replication::{HostStatus, ReplicationMetrics};
use strongroom_server::metrics_endpoint as metrics;
use strongroom_server::readiness::Readiness;
use strongroom_store::sync_lock::{self, MemberSyncState};
use strongroom_token::Token;
use strongroom_token::replica::clock::clock_offset;

/// The most recent metrics from the replication loop, shared with the metrics endpoint.
#[derive(Clone, Default)]
pub(crate) struct LatestMetrics(Arc<Mutex<ReplicationMetrics>>);

impl From<ReplicationMetrics> for LatestMetrics {
    fn from(now: ReplicationMetrics) -> LatestMetrics {
        LatestMetrics(Arc::new(Mutex::new(now)))
    }
}

impl LatestMetrics {
    pub(crate) fn set(&self, now: ReplicationMetrics) {
        *self.0.lock() = now;
    }

    fn snapshot(&self) -> ReplicationMetrics {
        *self.0.lock()
    }
}

/// The token and the replication counters from which the replication agent's Prometheus metrics are collected.
pub(crate) struct AgentMetricsSource {
    pub(crate) token: &'static Token,
    pub(crate) replication: LatestMetrics,
}

impl metrics::MetricsSource for AgentMetricsSource {
    fn readiness(&self) -> Readiness {
        Readiness::of_tokens([self.token])
    }

    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        let local = strongroom_replication::current_host_status(self.token)
            .inspect_err(Error::log)
            .map_err(|error| error.meaning().to_owned())?;
        let replication = self.replication.snapshot();
        let cluster = registry.sub_registry_with_prefix("cluster");
        self.register_gauges(cluster, &replication, &local);
        register_counters(cluster, &replication);
        self.register_certificate_expiry(cluster);
        self.register_member_info(cluster, &local)
            .and_then(|()| self.register_peers(cluster))
            .inspect_err(Error::log)
            .map_err(|error| error.meaning().to_owned())
    }
}

impl AgentMetricsSource {
    fn register_gauges(&self, cluster: &mut Registry, replication: &ReplicationMetrics, local: &HostStatus) {
        let mut gauge = |name, help, value: i64| cluster.register(name, help, ConstGauge::new(value));
        gauge(
            "connected",
            "Whether etcd is reachable and this host has caught up with it",
            replication.connected.into(),
        );
        gauge(
            "fresh",
            "Whether this host was in sync with its cluster within the last few seconds",
            self.token.freshness().stale_reason.is_none().into(),
        );
        gauge(
            "applied_revision",
            "The etcd revision up to which this host has applied all changes",
            replication.applied_revision.max(local.revision),
        );
        gauge(
            "etcd_revision",
            "The revision that etcd reported in its last response",
            replication.etcd_revision,
        );
        gauge(
            "etcd_warnings",
            "Number of warnings that etcd will run out of space",
            replication.etcd_warnings as i64,
        );
        gauge("epoch", "The key epoch that this host uses for writes", local.epoch.into());
        gauge(
            "stale_records",
            "Records not yet re-encrypted under the current epoch's keys",
            local.stale as i64,
        );
        if let Some(lag) = replication.lag() {
            gauge("lag_revisions", "Record revisions that this host has not applied yet", lag);
        }
        gauge("outbox_records", "Records not yet sent to etcd", local.pending as i64);
        gauge("records", "Records in this host's file", local.records as i64);
        if replication.last_contact > 0 {
            let contact = ConstGauge::new(replication.last_contact as i64);
            let help = "Time of the last response from etcd";
            cluster.register_with_unit("last_contact_timestamp", help, Unit::Seconds, contact);
        }
    }

    fn register_certificate_expiry(&self, cluster: &mut Registry) {
        let family = Family::<[(&'static str, &'static str); 1], Gauge>::default();
        for (option, _, lifetime) in expiry::read_etcd_certificates(self.token.config()) {
            family.get_or_create(&[("file", option)]).set(lifetime.end as i64);
        }
        let help = "Time at which the first certificate in this file for etcd expires";
        cluster.register_with_unit("certificate_expiry_timestamp", help, Unit::Seconds, family);
    }

    /// Registers the version of this host, and of each member whose status it has read.
    fn register_member_info(
        &self,
        cluster: &mut Registry,
        local: &HostStatus,
    ) -> strongroom_base::error::Result<()> {
        let family = Family::<[(&'static str, String); 3], Gauge>::default();
        let (own, peers) =
            (self.token.member_id()?, sync_lock::read_status(self.token.path()).unwrap_or_default().members);
        for member in self.token.members()? {
            let build = match own == Some(member.id) {
                true => Some((local.version.clone(), local.feature_level)),
                false => peers
                    .iter()
                    .find(|peer| peer.id == member.id.to_string())
                    .and_then(|peer| peer.build.clone()),
            };
            let Some((version, level)) = build else { continue };
            let is_valid = !version.is_empty()
                && version.chars().all(|c| c.is_ascii_alphanumeric() || ".+-".contains(c));
            let version = if is_valid { version } else { "unknown".into() };
            let labels =
                [("member", member.name), ("version", version), ("feature_level", level.to_string())];
            family.get_or_create(&labels).set(1);
        }
        cluster.register("member_info", "The Strongroom version and feature level of each member", family);
        Ok(())
    }

    /// Registers gauges for each of the other cluster members, using the status that the replication loop last
    /// reported.
    fn register_peers(&self, cluster: &mut Registry) -> strongroom_base::error::Result<()> {
        let labelled = || Family::<[(&'static str, String); 1], Gauge>::default();
        let (in_sync, differs, last_seen, compared) = (labelled(), labelled(), labelled(), labelled());
        let (damaged, clock) = (labelled(), labelled());
        let condition = sync_lock::read_status(self.token.path()).unwrap_or_default();
        for member in self.token.members()? {
            let id = member.id.to_string();
            let Some(seen) = condition.members.iter().find(|one| one.id == id) else { continue };
            let labels = [("peer", member.name)];
            in_sync.get_or_create(&labels).set((seen.standing == MemberSyncState::InSync).into());
            differs.get_or_create(&labels).set((seen.standing == MemberSyncState::Differs).into());
            last_seen.get_or_create(&labels).set(seen.heard as i64);
            compared.get_or_create(&labels).set(seen.compared as i64);
            damaged.get_or_create(&labels).set(seen.is_damaged.into());
            if let Some(offset) = clock_offset(seen) {
                clock.get_or_create(&labels).set(offset);
            }
        }
        cluster.register("peer_in_step", "Whether another host is in sync", in_sync);
        cluster.register(
            "peer_digest_differs",
            "Whether another host holds different records for the same etcd revision",
            differs,
        );
        cluster.register("peer_damaged", "Whether another host reports damage that can fail a call", damaged);
        let help = "How far another host's clock is ahead of this host's";
        cluster.register_with_unit("peer_clock_offset", help, Unit::Seconds, clock);
        let help = "Time of the last update from another host; 0: never";
        cluster.register_with_unit("peer_heard_timestamp", help, Unit::Seconds, last_seen);
        let help = "Time at which another host's records were last compared with this host's; 0: never";
        cluster.register_with_unit("peer_compared_timestamp", help, Unit::Seconds, compared);
        Ok(())
    }
}

fn register_counters(cluster: &mut Registry, replication: &ReplicationMetrics) {
    let mut counter = |name, help, value| cluster.register(name, help, ConstCounter::new(value));
    counter("refused_values", "Values in etcd that were rejected", replication.refused);
    counter(
        "overruled_changes",
        "Local changes discarded after a conflict with another host",
        replication.lost_conflicts,
    );
    counter("sent_records", "Records sent to etcd by this host", replication.sent);
    counter("taken_records", "Records from other hosts applied to this host's file", replication.received);
    counter("repaired_records", "Damaged records that were replaced by etcd's copies", replication.repaired);
    counter("disconnections", "Number of times the connection to etcd was lost", replication.disconnections);
    counter("full_readings", "Number of full resynchronisations", replication.full_resyncs);
}

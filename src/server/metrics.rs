//! The service's Prometheus metrics, labelled by each client's account and program.

use crate::host_state::availability_name;
use crate::readiness::{NotReady, Readiness};
use crate::token_metrics::TokenMetrics;
use crate::{Account, Server, UsageGroup, UsageTotals, account, metrics_endpoint as metrics};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use strongroom_base::error::Error;
use strongroom_base::failure::Failure;
use strongroom_protocol::notice::Availability;
use strongroom_store::sync_time::boot_clock;
use strongroom_token::ClientCache;

/// The label value for accounts and programs that are aggregated rather than counted individually.
const AGGREGATED_LABEL_VALUE: &str = "other";

/// The maximum number of clients of one token whose expiry is exported. Those that expire first are chosen.
const MAX_EXPIRY_SERIES: usize = 100;

type Labels = [(&'static str, String); 2];

pub struct ServiceMetrics {
    server: &'static Server,
    /// A cache of account names, by UID.
    names: Mutex<BTreeMap<u32, String>>,
    /// The enrolled clients, by slot.
    clients: Mutex<BTreeMap<u64, ClientCache>>,
    tokens: TokenMetrics,
}

impl ServiceMetrics {
    /// Starts the threads that monitor the server's tokens.
    pub fn start(server: &'static Server) -> Result<ServiceMetrics, Failure> {
        let tokens = TokenMetrics::start(server).map_err(|error| {
            Failure::new("The threads for the metrics cannot be started.")
                .because(&error)
                .hint("raise this process's limits on threads and memory.")
        })?;
        Ok(ServiceMetrics { server, names: Mutex::default(), clients: Mutex::default(), tokens })
    }

    fn labels(&self, group: &UsageGroup) -> Labels {
        let mut names = self.names.lock();
        let account = match &group.account {
            Some(Account::Unix(uid)) => names.entry(*uid).or_insert_with(|| account::name(*uid)).clone(),
            Some(client) => client.to_string(),
            None => AGGREGATED_LABEL_VALUE.into(),
        };
        [
            ("account", account),
            ("program", group.program.clone().unwrap_or_else(|| AGGREGATED_LABEL_VALUE.into())),
        ]
    }

    fn register_availability(&self, service: &mut Registry) {
        let (states, reasons) = (Family::<Labels, Gauge>::default(), Family::<Labels, Gauge>::default());
        let ages = Family::<[(&'static str, String); 1], Gauge<f64, AtomicU64>>::default();
        for host in self.server.host_states() {
            let ((availability, freshness), slot) = (host.details(), ("slot", host.slot().to_string()));
            for state in
                [Availability::Fresh, Availability::Draining, Availability::Stale, Availability::Refusing]
            {
                let labels = [slot.clone(), ("state", availability_name(state).into())];
                states.get_or_create(&labels).set((state == availability).into());
            }
            if let Some(reason) = freshness.stale_reason {
                reasons.get_or_create(&[slot.clone(), ("reason", reason.label().into())]).set(1);
            }
            if let Some(time) = freshness.synced_at.filter(|_| freshness.is_member) {
                ages.get_or_create(&[slot]).set(boot_clock().saturating_sub(time).as_secs_f64());
            }
        }
        service.register("availability", "Whether this host is in the state that the label names", states);
        service.register("stale", "Why this host is not in sync with its cluster", reasons);
        service.register_with_unit("sync_age", "Time since this host was last in sync", Unit::Seconds, ages);
    }

    fn register_client_expiry(&self, service: &mut Registry) {
        let (family, mut caches) = (Family::<Labels, Gauge>::default(), self.clients.lock());
        for token in self.server.tokens().iter().filter(|token| token.file_exists()) {
            let cache = caches.entry(token.config().id).or_default();
            let ids = cache
                .refresh(token)
                .and_then(|()| token.client_ids())
                .inspect_err(Error::log)
                .unwrap_or_default();
            let expiry = |id| {
                let client = cache
                    .client(token, id)
                    .inspect_err(Error::log)
                    .ok()?
                    .filter(|client| client.invited_until.is_none())?;
                Some((client.valid_until?, client.name.clone()))
            };
            let mut dates: Vec<_> = ids.into_iter().filter_map(expiry).collect();
            dates.sort();
            // Go backwards, so that the earlier date counts if two clients have the same name.
            for (until, name) in dates.into_iter().take(MAX_EXPIRY_SERIES).rev() {
                family
                    .get_or_create(&[("slot", token.config().id.to_string()), ("client", name)])
                    .set(until as i64);
            }
        }
        let help = "Time at which an enrolled client's access ends";
        service.register_with_unit("client_expiry_timestamp", help, Unit::Seconds, family);
    }
}

impl metrics::MetricsSource for ServiceMetrics {
    fn readiness(&self) -> Readiness {
        self.server.readiness()
    }

    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        let all = self.server.usage();
        let all: Vec<(Labels, UsageTotals)> =
            all.iter().map(|(group, counters)| (self.labels(group), *counters)).collect();
        let service = registry.sub_registry_with_prefix("service");
        let connected = Family::<Labels, Gauge>::default();
        for (labels, counters) in &all {
            connected.get_or_create(labels).set(counters.connected as i64);
        }
        service.register("connections", "Connections that are currently open", connected);
        let mut counter = |name, help, value: fn(&UsageTotals) -> u64| {
            let family = Family::<Labels, Counter>::default();
            for (labels, counters) in &all {
                family.get_or_create(labels).inc_by(value(counters));
            }
            service.register(name, help, family);
        };
        counter("accepted_connections", "Connections that were accepted", |counters| counters.accepted);
        counter(
            "refused_connections",
            "Connections rejected because the account is not allowed or the connection limit was reached",
            |counters| counters.refused,
        );
        counter("calls", "Calls that were completed", |counters| counters.calls);
        counter("failed_calls", "Calls that returned an error", |counters| counters.failed);
        counter("logins", "Logins that succeeded", |counters| counters.logins);
        let busy = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (labels, counters) in &all {
            busy.get_or_create(labels).inc_by(counters.cpu_time.as_secs_f64());
        }
        service.register_with_unit("processor", "CPU time spent on calls", Unit::Seconds, busy);
        self.server.clients.call_statistics().register(service);
        register_readiness(service, &self.readiness());
        self.register_availability(service);
        self.register_client_expiry(service);
        self.tokens.register(registry);
        Ok(())
    }
}

/// The metrics of a host that waits for the token of this slot, and has no service yet. Alerts ignore a series that is
/// absent, so it reports what a service without its token would.
pub struct WaitingHostMetrics {
    pub slot: u64,
}

impl metrics::MetricsSource for WaitingHostMetrics {
    fn readiness(&self) -> Readiness {
        NotReady::TokenMissing.into()
    }

    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        register_readiness(registry.sub_registry_with_prefix("service"), &self.readiness());
        TokenMetrics::register_missing(registry, self.slot);
        Ok(())
    }
}

fn register_readiness(service: &mut Registry, readiness: &Readiness) {
    service.register("ready", "Whether /ready answers 200", ConstGauge::new(i64::from(readiness.is_ready())));
}

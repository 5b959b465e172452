//! The service's Prometheus metrics, labelled by each client's account and program.

use crate::{Account, Group, Numbers, Server, account, metrics_endpoint as metrics};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

/// The label value for accounts and programs that are aggregated rather than counted individually.
const OTHER: &str = "other";

type Labels = [(&'static str, String); 2];

pub struct Source {
    server: &'static Server,
    /// A cache of account names, by UID.
    names: Mutex<BTreeMap<u32, String>>,
}

impl Source {
    pub fn new(server: &'static Server) -> Source {
        Source { server, names: Mutex::default() }
    }

    fn labels(&self, group: &Group) -> Labels {
        let mut names = self.names.lock();
        let account = match &group.account {
            Some(Account::Unix(number)) => {
                names.entry(*number).or_insert_with(|| account::name(*number)).clone()
            }
            Some(client) => client.to_string(),
            None => OTHER.into(),
        };
        [("account", account), ("program", group.program.clone().unwrap_or_else(|| OTHER.into()))]
    }
}

impl metrics::Source for Source {
    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        let all = self.server.numbers();
        let all: Vec<(Labels, Numbers)> =
            all.iter().map(|(group, numbers)| (self.labels(group), *numbers)).collect();
        let service = registry.sub_registry_with_prefix("service");
        let connected = Family::<Labels, Gauge>::default();
        for (labels, numbers) in &all {
            connected.get_or_create(labels).set(numbers.connected as i64);
        }
        service.register("connections", "Connections that there are now", connected);
        let mut counter = |name, help, value: fn(&Numbers) -> u64| {
            let family = Family::<Labels, Counter>::default();
            for (labels, numbers) in &all {
                family.get_or_create(labels).inc_by(value(numbers));
            }
            service.register(name, help, family);
        };
        counter("accepted_connections", "Connections that were accepted", |numbers| numbers.accepted);
        counter(
            "refused_connections",
            "Connections of accounts that may not connect, or beyond the most at once",
            |numbers| numbers.refused,
        );
        counter("calls", "Calls that were answered", |numbers| numbers.calls);
        counter("failed_calls", "Calls that were answered with an error", |numbers| numbers.failed);
        counter("logins", "Logins that succeeded", |numbers| numbers.logins);
        let busy = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (labels, numbers) in &all {
            busy.get_or_create(labels).inc_by(numbers.busy.as_secs_f64());
        }
        service.register_with_unit("processor", "Processor time that the calls took", Unit::Seconds, busy);
        Ok(())
    }
}

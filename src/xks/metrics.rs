//! The proxy's Prometheus metrics: request counts by key, caller and outcome, and request latency.

use crate::access_log::AccessLogEntry;
use crate::api::{XksErrorKind, XksOperation};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::exemplar::HistogramWithExemplars;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};
use std::collections::BTreeSet;
use std::time::Duration;

/// The maximum number of distinct key IDs that appear as metric labels; the same limit applies to AWS principals.
/// Further values are reported as `other`.
const MAX_LABEL_VALUES: usize = 1000;
const OVERFLOW_LABEL_VALUE: &str = "other";

/// The buckets of the latency histogram, in seconds. KMS times out after 0.25 seconds.
const LATENCY_BUCKETS: [f64; 9] = [0.0001, 0.0002, 0.0005, 0.001, 0.005, 0.025, 0.1, 0.25, 1.0];

type Label = (&'static str, String);
type DurationHistogram = HistogramWithExemplars<[Label; 1]>;

pub(crate) struct XksMetrics {
    requests: Family<[Label; 4], Counter>,
    callers: Family<[Label; 2], Counter>,
    durations: Family<[Label; 2], DurationHistogram, fn() -> DurationHistogram>,
    keys_seen: Mutex<BTreeSet<String>>,
    callers_seen: Mutex<BTreeSet<String>>,
}

impl Default for XksMetrics {
    fn default() -> XksMetrics {
        XksMetrics {
            requests: Family::default(),
            callers: Family::default(),
            durations: Family::new_with_constructor(|| DurationHistogram::new(LATENCY_BUCKETS.into_iter())),
            keys_seen: Mutex::default(),
            callers_seen: Mutex::default(),
        }
    }
}

/// Returns `name` as a label value, or `other` if it is new and the cardinality limit has been reached.
fn limit_label_cardinality(seen: &Mutex<BTreeSet<String>>, name: &str) -> String {
    let mut seen = seen.lock();
    if !seen.contains(name) {
        if seen.len() >= MAX_LABEL_VALUES {
            return OVERFLOW_LABEL_VALUE.into();
        }
        seen.insert(name.to_owned());
    }
    name.to_owned()
}

impl XksMetrics {
    pub(crate) fn record_request(&self, entry: &AccessLogEntry, elapsed: Duration) {
        let store = ("store", entry.store.clone().unwrap_or_default());
        let operation = ("operation", entry.operation.map(XksOperation::name).unwrap_or_default().to_owned());
        let error = entry.refusal.map(|refusal| refusal.kind);
        // Label only authenticated requests for existing keys. Otherwise anyone could create labels with made-up key
        // IDs.
        let is_known = entry.is_signed && error != Some(XksErrorKind::KeyNotFound);
        let key =
            entry.key.as_ref().filter(|_| is_known).map(|key| limit_label_cardinality(&self.keys_seen, key));
        let key = ("key", key.unwrap_or_default());
        let caller = &entry.caller;
        if let Some(principal) = &caller.principal {
            let principal = ("principal", limit_label_cardinality(&self.callers_seen, principal));
            self.callers.get_or_create(&[store.clone(), principal]).inc();
        }
        let exemplar = Some([("kms_request_id", caller.request_id.clone())]);
        let exemplar = exemplar.filter(|[(_, id)]| (1..=100).contains(&id.len()));
        let durations = self.durations.get_or_create(&[store.clone(), operation.clone()]);
        durations.observe(elapsed.as_secs_f64(), exemplar, None);
        drop(durations);
        let error = ("error", error.map(XksErrorKind::name).unwrap_or_default().to_owned());
        self.requests.get_or_create(&[store, key, operation, error]).inc();
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let kms = registry.sub_registry_with_prefix("kms");
        kms.register("requests", "Requests from AWS KMS", self.requests.clone());
        kms.register("caller_requests", "Requests by calling AWS principal", self.callers.clone());
        let help = "Request duration, from receiving the headers to the response";
        kms.register_with_unit("request_duration", help, Unit::Seconds, self.durations.clone());
    }
}

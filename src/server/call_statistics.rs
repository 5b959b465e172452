//! The service-wide statistics of calls: latency by operation, errors by code, and failed logins by reason.
//!
//! Each connection has its own [`CallStatistics`], so threads never contend; a scrape adds them up. Every label value
//! comes from a fixed table, and every series exists from the start, so that Prometheus sees its first increase.

use cryptoki_sys::*;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use strongroom_base::error::Code;
use strongroom_model::Purpose;
use strongroom_protocol::function::{Class, Function};

/// The upper bounds of the latency buckets, in microseconds. One more bucket holds the slower calls.
const BUCKET_BOUNDS_MICROS: [u64; 16] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 10_000_000,
];

/// What a call does. Of a cryptographic operation, only the call that gives the result has the operation's kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Sign,
    Verify,
    Encrypt,
    Decrypt,
    Login,
    /// Creates, changes or destroys objects, or changes a PIN.
    Write,
    /// An administrative request. One that streams lasts as long as its reader likes.
    Admin,
    Other,
}

impl CallKind {
    /// The values of the label `operation`, in the order of the variants.
    const LABELS: [&str; 8] = ["sign", "verify", "encrypt", "decrypt", "login", "write", "admin", "other"];

    /// Classifies a request of the native or the p11-kit protocol.
    pub(crate) fn of_function(name: &str) -> CallKind {
        use Function::*;
        match Function::from_name(name) {
            Some(C_Sign | C_SignFinal | C_SignRecover | C_SignMessage) => CallKind::Sign,
            Some(
                C_Verify
                | C_VerifyFinal
                | C_VerifyRecover
                | C_VerifyMessage
                | C_VerifySignature
                | C_VerifySignatureFinal,
            ) => CallKind::Verify,
            Some(C_Encrypt | C_EncryptFinal | C_EncryptMessage) => CallKind::Encrypt,
            Some(C_Decrypt | C_DecryptFinal | C_DecryptMessage) => CallKind::Decrypt,
            Some(C_Login | C_LoginUser) => CallKind::Login,
            Some(function) if matches!(function.class(), Class::Create | Class::Change) => CallKind::Write,
            _ => CallKind::Other,
        }
    }

    /// Classifies a typed call of the admin protocol by its wire name, and by its argument `purpose` if it has one.
    pub(crate) fn of_typed_call(name: &str, purpose: Option<Purpose>) -> CallKind {
        match (name, purpose) {
            ("one_shot" | "end", Some(Purpose::Sign)) => CallKind::Sign,
            ("one_shot" | "end", Some(Purpose::Encrypt)) => CallKind::Encrypt,
            ("one_shot" | "end", Some(Purpose::Decrypt)) => CallKind::Decrypt,
            ("verify_whole" | "verify_end", _) => CallKind::Verify,
            ("login", _) => CallKind::Login,
            (
                "modify" | "create" | "destroy" | "generate_key" | "generate_key_pair" | "unwrap_key"
                | "share" | "unshare" | "transfer" | "trust" | "rotate_key" | "rotate" | "rotate_routinely"
                | "prepare_rotation" | "finish_rotation" | "change_key",
                _,
            ) => CallKind::Write,
            _ => CallKind::Other,
        }
    }
}

#[derive(Clone, Copy)]
enum LoginFailure {
    WrongPassword,
    Locked,
    NotAllowed,
    Other,
}

impl LoginFailure {
    /// The values of the label `reason`, in the order of the variants.
    const LABELS: [&str; 4] = ["wrong_password", "locked", "not_allowed", "other"];

    /// Returns the failed login that an error stands for. Calls such as C_SetPIN also test a password.
    fn of(kind: CallKind, code: CK_RV) -> Option<LoginFailure> {
        match code {
            CKR_PIN_INCORRECT => Some(LoginFailure::WrongPassword),
            CKR_PIN_LOCKED => Some(LoginFailure::Locked),
            _ if kind != CallKind::Login => None,
            CKR_USER_ALREADY_LOGGED_IN | CKR_USER_ANOTHER_ALREADY_LOGGED_IN => None,
            CKR_ACTION_PROHIBITED => Some(LoginFailure::NotAllowed),
            _ => Some(LoginFailure::Other),
        }
    }
}

/// A fixed number of counters.
#[derive(Debug)]
struct CounterArray<const N: usize>([AtomicU64; N]);

impl<const N: usize> Default for CounterArray<N> {
    fn default() -> Self {
        CounterArray([const { AtomicU64::new(0) }; N])
    }
}

impl<const N: usize> CounterArray<N> {
    fn increase(&self, index: usize, by: u64) {
        self.0[index].fetch_add(by, Relaxed);
    }

    fn values(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|counter| counter.load(Relaxed))
    }

    fn add(&self, other: &Self) {
        other
            .values()
            .enumerate()
            .filter(|(_, value)| *value > 0)
            .for_each(|(at, value)| self.increase(at, value));
    }
}

/// A latency histogram for each [`CallKind`].
#[derive(Debug, Default)]
struct Latencies {
    buckets: [CounterArray<{ BUCKET_BOUNDS_MICROS.len() + 1 }>; CallKind::LABELS.len()],
    total_nanos: CounterArray<{ CallKind::LABELS.len() }>,
}

impl EncodeMetric for Latencies {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let bounds = BUCKET_BOUNDS_MICROS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::INFINITY]);
        let kinds = CallKind::LABELS.into_iter().zip(&self.buckets).zip(self.total_nanos.values());
        for ((label, buckets), nanos) in kinds {
            let buckets: Vec<(f64, u64)> = bounds.clone().zip(buckets.values()).collect();
            let (count, labels) = (buckets.iter().map(|(_, count)| count).sum(), [("operation", label)]);
            let mut series = encoder.encode_family(&labels)?;
            series.encode_histogram::<NoLabelSet>(nanos as f64 / 1e9, count, &buckets, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// The statistics of one connection, or the sum of several.
#[derive(Default)]
pub(crate) struct CallStatistics {
    latencies: Latencies,
    /// In the order of [`Code::ALL`].
    errors: CounterArray<{ Code::ALL.len() }>,
    failed_logins: CounterArray<{ LoginFailure::LABELS.len() }>,
}

impl CallStatistics {
    pub(crate) fn record_latency(&self, kind: CallKind, latency: Duration) {
        let nanos = latency.as_nanos() as u64;
        let bucket = BUCKET_BOUNDS_MICROS.iter().take_while(|micros| nanos > **micros * 1000).count();
        self.latencies.buckets[kind as usize].increase(bucket, 1);
        self.latencies.total_nanos.increase(kind as usize, nanos);
    }

    pub(crate) fn record_error(&self, kind: CallKind, code: CK_RV) {
        self.errors.increase(Code::of(code) as usize, 1);
        if let Some(failure) = LoginFailure::of(kind, code) {
            self.failed_logins.increase(failure as usize, 1);
        }
    }

    pub(crate) fn add(&self, other: &CallStatistics) {
        let buckets = self.latencies.buckets.iter().zip(&other.latencies.buckets);
        buckets.for_each(|(own, other)| own.add(other));
        self.latencies.total_nanos.add(&other.latencies.total_nanos);
        self.errors.add(&other.errors);
        self.failed_logins.add(&other.failed_logins);
    }

    pub(crate) fn register(self, service: &mut Registry) {
        let reasons = LoginFailure::LABELS.into_iter().zip(self.failed_logins.values());
        service.register("failed_logins", "Logins that failed, by reason", counter_family("reason", reasons));
        // `CKR_BUFFER_TOO_SMALL` is a length query, not a failure.
        let errors = Code::ALL.iter().zip(self.errors.values());
        let errors = errors.filter(|(error, _)| **error != Code::BufferTooSmall);
        let errors = counter_family("code", errors.map(|(error, count)| (error.name(), count)));
        service.register("errors", "Calls that returned an error, by PKCS#11 return value", errors);
        let help = "Time that the service took for a call, without the network";
        service.register_with_unit("call_duration", help, Unit::Seconds, self.latencies);
    }
}

fn counter_family(
    label: &'static str,
    counts: impl Iterator<Item = (&'static str, u64)>,
) -> Family<[(&'static str, &'static str); 1], Counter> {
    let family = Family::<_, Counter>::default();
    for (value, count) in counts {
        family.get_or_create(&[(label, value)]).inc_by(count);
    }
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_counts_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        let (connection, total) = (CallStatistics::default(), CallStatistics::default());
        for nanos in [0, 50_000, 50_001, 10_000_000_000, 10_000_000_001] {
            connection.record_latency(CallKind::Decrypt, Duration::from_nanos(nanos));
        }
        total.add(&connection);
        total.add(&connection);
        let (mut registry, mut text) = (Registry::default(), String::new());
        total.register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for (bound, count) in [("0.00005", 4), ("0.0001", 6), ("2.5", 6), ("10.0", 8), ("+Inf", 10)] {
            let line =
                format!("call_duration_seconds_bucket{{le=\"{bound}\",operation=\"decrypt\"}} {count}\n");
            assert!(text.contains(&line), "{line}{text}");
        }
        assert!(text.contains("call_duration_seconds_sum{operation=\"decrypt\"} 40.000200004\n"), "{text}");
        assert!(text.contains("call_duration_seconds_count{operation=\"sign\"} 0\n"), "{text}");
    }
}

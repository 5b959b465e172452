//! Warns before an external etcd reaches its quota, after which no host can change anything. The usual cause is that
//! etcd's history is never compacted, so it keeps every status that the hosts ever published.
//!
//! The replicating process runs the checks, and publishes the warnings in its state for other processes.

use super::etcd_client::{EtcdClient, EtcdError, Result};
use super::etcd_messages::{KeyValue, StatusResponse};
use super::replica::Replica;
use std::time::{Duration, Instant};

/// The interval between checks.
const QUOTA_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The number of this host's old status values in etcd's history above which we warn that etcd is not being compacted.
/// It equals one day of statuses from an idle host, or five hours from a busy one. An etcd that is set up as in
/// examples/external-etcd/README.md keeps at most two hours.
const MAX_RETAINED_STATUSES: i64 = 24 * 60 * 60 / 5;
/// A warning is raised when etcd's database reaches this percentage of its quota.
const WARNING_THRESHOLD_PERCENT: i64 = 75;
/// The quota of an etcd that was started without `--quota-backend-bytes`.
const DEFAULT_ETCD_QUOTA_BYTES: i64 = 2 << 30;

#[derive(Default)]
pub(crate) struct QuotaMonitor {
    /// The time of the last check.
    checked: Option<Instant>,
}

impl QuotaMonitor {
    /// Checks, at most once a minute, whether etcd is nearly full or is not being compacted, and updates the host's
    /// warnings.
    pub(crate) async fn check(&mut self, host: &mut Replica<'_>, client: &mut EtcdClient) -> Result<()> {
        if self.checked.is_some_and(|checked| checked.elapsed() < QUOTA_CHECK_INTERVAL) {
            return Ok(());
        }
        let quota_warning = client.status().await?.and_then(format_quota_warning);
        let status = host.member.etcd_keys.status_key(host.member.signer.id);
        let is_history_uncompacted = is_history_uncompacted(
            client,
            &status,
            host.report.metrics.etcd_revision,
        )
        .await?
        .then(|| {
            "etcd's history is not being compacted: it will grow until etcd is full, and it retains destroyed \
             objects"
                .into()
        });
        let warnings: Vec<String> = [quota_warning, is_history_uncompacted].into_iter().flatten().collect();
        if warnings.len() > host.report.condition.etcd_warnings.len() {
            warnings.iter().for_each(|warning| log::warn!("cluster: {warning}"));
        }
        host.report.metrics.etcd_warnings = warnings.len();
        host.report.condition.etcd_warnings = warnings;
        self.checked = Some(Instant::now());
        Ok(())
    }
}

/// Returns whether etcd's history is growing without limit. That is the case if it holds more than
/// [`MAX_RETAINED_STATUSES`] versions of this host's status (`key`), and this host is not allowed to compact it.
/// `revision` is etcd's current revision.
async fn is_history_uncompacted(client: &mut EtcdClient, key: &[u8], revision: i64) -> Result<bool> {
    let version = |status: Option<KeyValue>| status.map_or(0, |status| status.version);
    let published = version(client.get(key).await?);
    // Look for a revision at which this host's status was `MAX_RETAINED_STATUSES` versions older. Other writes also
    // consume revisions, so search backwards, doubling the step each time.
    let mut back = MAX_RETAINED_STATUSES;
    while published >= MAX_RETAINED_STATUSES && back < 2 * revision {
        let then = match client.get_at_revision(key, (revision - back).max(1)).await {
            Err(EtcdError::Compacted) => return Ok(false),
            then => version(then?),
        };
        if published - then >= MAX_RETAINED_STATUSES {
            return Ok(matches!(client.compact(1).await, Err(EtcdError::Refused(_))));
        }
        back *= 2;
    }
    Ok(false)
}

fn format_quota_warning(StatusResponse { size, quota, .. }: StatusResponse) -> Option<String> {
    let (limit, quota_description) =
        if quota == 0 { (DEFAULT_ETCD_QUOTA_BYTES, "etcd's default quota") } else { (quota, "its quota") };
    // If etcd reports no quota and its database already exceeds the default, the real quota must be larger, and is
    // unknown.
    let is_known = quota > 0 || (quota == 0 && size < DEFAULT_ETCD_QUOTA_BYTES);
    (is_known && size / WARNING_THRESHOLD_PERCENT >= limit / 100).then(|| {
        format!(
            "etcd is nearly full: its database uses {} MiB, and {quota_description} is {} MiB",
            size >> 20,
            limit >> 20
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_starts_at_three_quarters_of_the_quota() {
        let warns = |size_mib: i64, quota_mib: i64| {
            format_quota_warning(StatusResponse {
                size: size_mib << 20,
                quota: quota_mib << 20,
                ..StatusResponse::default()
            })
            .is_some()
        };
        assert!(!warns(5_900, 8_000) && warns(6_100, 8_000) && warns(8_001, 8_000));
        // etcd versions before 3.6 do not report their quota (0 here), so the default of 2 GiB is assumed.
        assert!(!warns(1_500, 0) && warns(1_550, 0) && !warns(2_100, 0));
        assert!(!warns(1_000_000, -1), "no limit");
    }
}

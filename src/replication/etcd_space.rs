//! Reserves most of a managed etcd's quota for withdrawals and re-encryption.
//!
//! Above the capacity, hosts refuse new objects. Objects that a host has accepted earlier, as during a partition, are held
//! back well below the quota.

use super::error::ReplicationResult;
use super::etcd_client::EtcdClient;
use super::etcd_layout::{EtcdLayout, QUOTA_BYTES, connect_socket};
use super::replica::Replica;
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The bytes in use, history included, from which etcd is full.
const CAPACITY_BYTES: i64 = 2 << 30;
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size is also checked whenever this host has received one of so many parts of the capacity.
const CHECKS_PER_CAPACITY: i64 = 64;
const LARGEST_OWNER_LIFETIME: Duration = Duration::from_secs(15);
const METRICS_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct EtcdSpace {
    quota: Option<i64>,
    /// When the quota was last requested, and the pause before the next request if it is still unknown.
    quota_request: Option<(Instant, Duration)>,
    next_check: Option<Instant>,
    /// The revision of the last compaction that was scheduled.
    compacted: i64,
    /// The bytes that the connection had received at the last check. The watch brings every write.
    received_bytes: u64,
    /// A clause that names the largest owner, and when it was made.
    largest_owner: Option<(String, Instant)>,
}

impl EtcdSpace {
    /// Updates the host's state and warnings, if a check is due.
    pub(crate) async fn check(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
    ) -> ReplicationResult<()> {
        let Some(managed) = host.member.token.config().managed_etcd() else { return Ok(()) };
        let received = client.traffic.bytes_received().abs_diff(self.received_bytes);
        let is_growing = received >= (self.capacity() / CHECKS_PER_CAPACITY) as u64;
        if self.next_check > Some(Instant::now()) && !is_growing {
            return Ok(());
        }
        self.request_quota_if_due(&managed.token).await;
        let used = client.member_status().await?.size_in_use;
        let is_full = used >= self.capacity();
        let warning = (used >= self.capacity() / 4 * 3).then(|| self.describe(host, used));
        if let Some(warning) = &warning {
            if host.report.condition.etcd_warnings.is_empty()
                || is_full && !host.report.condition.is_etcd_full
            {
                log::warn!("cluster: {warning}");
            }
            self.discard_history(host);
        } else {
            self.largest_owner = None;
        }
        // etcd's size lags behind its writes, so the last check of a burst can be too low.
        let is_busy = warning.is_some() || is_growing || self.quota.is_none();
        let interval = if is_busy { BUSY_CHECK_INTERVAL } else { IDLE_CHECK_INTERVAL };
        self.next_check = Some(Instant::now() + interval);
        self.received_bytes = client.traffic.bytes_received();
        host.etcd.takes_only_urgent_records = used >= self.quota.unwrap_or(QUOTA_BYTES) / 3 * 2;
        host.report.condition.is_etcd_full = is_full;
        host.report.metrics.etcd_warnings = warning.iter().len();
        host.report.condition.etcd_warnings = Vec::from_iter(warning);
        Ok(())
    }

    /// Replication waits meanwhile, so the pause doubles with each failure.
    async fn request_quota_if_due(&mut self, token: &Path) {
        if self.quota.is_some() || self.quota_request.is_some_and(|(time, pause)| time.elapsed() < pause) {
            return;
        }
        self.quota = tokio::time::timeout(METRICS_TIMEOUT, read_quota(token)).await.ok().flatten();
        let pause = self.quota_request.map_or(BUSY_CHECK_INTERVAL, |(_, pause)| 2 * pause);
        self.quota_request = Some((Instant::now(), pause.min(IDLE_CHECK_INTERVAL)));
    }

    /// Schedules a compaction of what this host and the members in sync have applied, if that is more than before.
    fn discard_history(&mut self, host: &mut Replica<'_>) {
        let applied = host.report.peers.slowest_revision().min(host.etcd.position.revision);
        if std::mem::replace(&mut self.compacted, applied) != applied {
            host.etcd.compaction.schedule(applied);
        }
    }

    /// The quota limits etcd's file, which can double when a compaction copies the pages that it changes.
    fn capacity(&self) -> i64 {
        CAPACITY_BYTES.min(self.quota.unwrap_or(QUOTA_BYTES) / 4)
    }

    fn describe(&mut self, host: &Replica<'_>, used: i64) -> String {
        let capacity = self.capacity();
        self.largest_owner.take_if(|(_, found)| found.elapsed() > LARGEST_OWNER_LIFETIME);
        let (owner, _) = self.largest_owner.get_or_insert_with(|| {
            let owner = host.member.token.find_largest_owner().inspect_err(Error::log).ok().flatten();
            let clause = owner.map(|(name, percent)| {
                format!("; the largest owner is {name}, with about {percent}% of the objects' bytes")
            });
            (clause.unwrap_or_default(), Instant::now())
        });
        let state = if used >= capacity { "full, and takes no new objects" } else { "nearly full" };
        format!("etcd is {state}: it uses {} of {} MiB{owner}", used >> 20, capacity >> 20)
    }
}

/// Asks this host's etcd for its quota, because the configured program may be a script that sets another. Before
/// version 3.6, only the metrics have it.
async fn read_quota(token: &Path) -> Option<i64> {
    let mut stream = connect_socket(&EtcdLayout::of_token(token).client_socket()).await.ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").await.ok()?;
    let mut page = String::new();
    stream.take(4 << 20).read_to_string(&mut page).await.ok()?;
    let value = page.lines().find_map(|line| line.strip_prefix("etcd_server_quota_backend_bytes "))?;
    value.parse::<f64>().ok().filter(|bytes| *bytes > 0.0).map(|bytes| bytes as i64)
}

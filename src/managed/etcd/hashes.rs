//! Compares the history of this host's etcd with that of the other voters. Raft assumes that they are equal, and never
//! notices if they are not.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use strongroom_replication::etcd_client::{EtcdClient, KeyValueHash};
use tokio::task::JoinSet;

const COMPARISON_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after an inconclusive comparison. It doubles, up to the maximum, from which on it is reported.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The comparisons of one voter since it started. The first is due at once.
#[derive(Default)]
pub(super) struct HashCheck {
    running: JoinSet<Option<bool>>,
    ended_at: Option<Instant>,
    retry_interval: Duration,
    has_matched: bool,
    was_outvoted: bool,
}

/// How another voter compares with this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Agreement {
    Equal,
    /// Versions of etcd differ in what they hash, so only their revisions can be compared.
    SameRevision,
    Different,
}

impl HashCheck {
    /// Starts a comparison if one is due, which is sooner while the voter `is_suspect`. Returns whether two in a row have
    /// found its history to be wrong. `sockets` lead to some of the `voters`, beginning with this one.
    pub(super) fn has_diverged(&mut self, voters: usize, sockets: Vec<PathBuf>, is_suspect: bool) -> bool {
        let Some(result) = self.running.try_join_next() else {
            let pause =
                if self.has_matched && !is_suspect { COMPARISON_INTERVAL } else { self.retry_interval };
            if self.running.is_empty()
                && sockets.len() > 1
                && self.ended_at.is_none_or(|time| time.elapsed() >= pause)
            {
                self.running.spawn(async move { is_outvoted(voters, &compare(&sockets).await?) });
            }
            return false;
        };
        let verdict = result.ok().flatten();
        self.retry_interval = match verdict {
            None => (self.retry_interval * 2).clamp(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL),
            Some(_) => MIN_RETRY_INTERVAL,
        };
        self.has_matched = verdict == Some(false);
        self.ended_at = Some(Instant::now());
        verdict.is_some_and(|verdict| std::mem::replace(&mut self.was_outvoted, verdict) && verdict)
    }

    /// Returns whether the comparisons have been inconclusive for about a minute.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.retry_interval == MAX_RETRY_INTERVAL
    }
}

/// Compares the first voter with each of the others that responds.
async fn compare(sockets: &[PathBuf]) -> Option<Vec<Agreement>> {
    let (own, others) = sockets.split_first()?;
    let mut own = EtcdClient::connect_socket(own).await.ok()?;
    let mut agreements = Vec::new();
    for socket in others {
        if let Ok(mut other) = EtcdClient::connect_socket(socket).await {
            agreements.extend(compare_pair(&mut own, &mut other).await);
        }
    }
    Some(agreements)
}

/// A voter that answers a linearisable read has applied all earlier entries. With one history, the other's revision and
/// compaction are therefore between this voter's earlier and later values.
async fn compare_pair(own: &mut EtcdClient, other: &mut EtcdClient) -> Option<Agreement> {
    let revisions = [read_revision(own).await?, read_revision(other).await?, read_revision(own).await?];
    if !revisions.is_sorted() {
        return Some(Agreement::Different);
    }
    if own.member_status().await.ok()?.version != other.member_status().await.ok()?.version {
        return Some(Agreement::SameRevision);
    }
    let own_hash = read_hash(own, revisions[0]).await?;
    if read_hash(other, revisions[0]).await? == own_hash {
        return Some(Agreement::Equal);
    }
    // A compaction between the two would explain the difference.
    (read_hash(own, revisions[0]).await? == own_hash).then_some(Agreement::Different)
}

async fn read_revision(voter: &mut EtcdClient) -> Option<i64> {
    voter.read_revision(b"revision").await.ok()
}

async fn read_hash(voter: &mut EtcdClient, revision: i64) -> Option<KeyValueHash> {
    read_revision(voter).await?;
    voter.hash_at(revision).await.ok()
}

/// Returns whether this voter's history cannot be that of a majority, or `None` if too few could be compared with it.
fn is_outvoted(voters: usize, others: &[Agreement]) -> Option<bool> {
    let count = |wanted| others.iter().filter(|other| **other == wanted).count();
    let different = count(Agreement::Different);
    let agreeing = 1 + if different == 0 { others.len() } else { count(Agreement::Equal) };
    if 2 * agreeing > voters { Some(false) } else { (2 * different >= voters).then_some(true) }
}

#[cfg(test)]
mod tests {
    use super::Agreement::*;
    use super::*;

    #[test]
    fn voter_is_wrong_only_if_it_cannot_have_a_majority() {
        for (voters, others, expected) in [
            (3, &[Equal, Different][..], Some(false)),
            (3, &[Different, Different], Some(true)),
            (3, &[Different], None),
            (3, &[], None),
            (3, &[SameRevision], Some(false)),
            (3, &[SameRevision, Different], None),
            (2, &[Different], Some(true)),
        ] {
            assert_eq!(is_outvoted(voters, others), expected, "{others:?}");
        }
    }
}

//! Compares the contents of this host's etcd with those of the other voters. Raft assumes that they are equal, and never
//! notices if they are not.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use strongroom_replication::etcd_client::{EtcdClient, KeyValueHash};
use tokio::task::JoinSet;

const COMPARISON_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after an inconclusive comparison. It doubles, up to the normal interval.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The comparisons of one voter since it started. The first is due at once.
#[derive(Default)]
pub(super) struct HashCheck {
    running: JoinSet<Option<bool>>,
    due_at: Option<Instant>,
    retry_interval: Duration,
    was_outvoted: bool,
}

impl HashCheck {
    /// Starts a comparison if one is due. Returns whether two in a row have found this voter's contents to be wrong.
    /// `sockets` lead to some of the `voters`, beginning with this one.
    pub(super) fn has_diverged(&mut self, voters: usize, sockets: Vec<PathBuf>) -> bool {
        let Some(result) = self.running.try_join_next() else {
            if self.running.is_empty() && sockets.len() > 1 && self.due_at <= Some(Instant::now()) {
                self.running.spawn(async move { is_outvoted(voters, &read_hashes(sockets).await?) });
            }
            return false;
        };
        let verdict = result.ok().flatten();
        self.retry_interval = match verdict {
            None => (self.retry_interval * 2).clamp(MIN_RETRY_INTERVAL, COMPARISON_INTERVAL),
            Some(_) => MIN_RETRY_INTERVAL,
        };
        let pause = if verdict == Some(false) { COMPARISON_INTERVAL } else { self.retry_interval };
        self.due_at = Some(Instant::now() + pause);
        verdict.is_some_and(|verdict| std::mem::replace(&mut self.was_outvoted, verdict) && verdict)
    }
}

/// Returns each voter's hash at the newest revision that all of them have.
async fn read_hashes(sockets: Vec<PathBuf>) -> Option<Vec<KeyValueHash>> {
    let (mut clients, mut revision, mut hashes) = (Vec::new(), i64::MAX, Vec::new());
    for socket in sockets {
        let mut client = EtcdClient::connect_socket(&socket).await.ok()?;
        revision = revision.min(client.member_status().await.ok()?.header?.revision);
        clients.push(client);
    }
    for mut client in clients {
        hashes.push(client.hash_at(revision).await.ok()?);
    }
    Some(hashes)
}

/// Returns whether the first hash cannot be that of a majority, or `None` if too few can be compared with it.
fn is_outvoted(voters: usize, hashes: &[KeyValueHash]) -> Option<bool> {
    let own = hashes.first()?;
    let comparable = hashes.iter().filter(|other| other.compact_revision == own.compact_revision);
    let (equal, different): (Vec<_>, Vec<&KeyValueHash>) =
        comparable.partition(|other| other.hash == own.hash);
    if 2 * equal.len() > voters { Some(false) } else { (2 * different.len() >= voters).then_some(true) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_is_wrong_only_if_it_cannot_have_a_majority() {
        for (voters, hashes, expected) in [
            (3, &[(1, 0), (1, 0), (2, 0)][..], Some(false)),
            (3, &[(2, 0), (1, 0), (1, 0)], Some(true)),
            (3, &[(2, 0), (1, 0)], None),
            (3, &[(2, 0), (1, 9), (1, 9)], None),
            (2, &[(2, 0), (1, 0)], Some(true)),
        ] {
            let hashes: Vec<_> = hashes
                .iter()
                .map(|&(hash, compact_revision)| KeyValueHash { hash, compact_revision })
                .collect();
            assert_eq!(is_outvoted(voters, &hashes), expected, "{hashes:?}");
        }
    }
}

//! Detects that this host was reverted to a snapshot: another member has then seen more of it than it has itself.
//!
//! A host keeps one counter for each other member. It stores a value before it sends it, and the member echoes the
//! greatest value that it has seen. A counter advances only after its echo, so a reverted host cannot catch up while it
//! is alone, or among other reverted hosts.

use super::EXCHANGE_INTERVAL;
use super::relay::Relay;
use crate::json_file;
use crate::layout::EtcdLayout;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_model::Id;

/// The contents of `counters.json`, and the evidence of a revert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Counters {
    /// This host's member ID. A file that an earlier token has left behind is ignored.
    host: String,
    members: BTreeMap<String, Pair>,
    /// The members that have shown this host to be reverted, until the supervisor has stored that fact.
    #[serde(skip)]
    pub witnesses: BTreeSet<Id>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Pair {
    /// This host's counter for the member.
    own: u64,
    /// The greatest value of the member's counter for this host.
    seen: u64,
    #[serde(skip)]
    echo: u64,
}

impl Counters {
    /// Without a readable file, the host counts as reverted to the time before it met any member.
    pub(super) fn load(layout: &EtcdLayout, host: Id) -> Counters {
        let (stored, host) = (json_file::load::<Counters>(&layout.counters_file()), host.to_string());
        let own = stored.ok().flatten().filter(|stored| stored.host == host);
        own.unwrap_or(Counters { host, ..Counters::default() })
    }

    /// Returns this host's counter for the member, and the echo of the member's.
    pub(super) fn to_send(&self, member: Id) -> (u64, u64) {
        self.members.get(&member.to_string()).map_or((0, 0), |pair| (pair.own, pair.seen))
    }

    pub(super) fn receive(&mut self, member: Id, (counter, echo): (u64, u64)) {
        let pair = self.members.entry(member.to_string()).or_default();
        (pair.seen, pair.echo) = (pair.seen.max(counter), pair.echo.max(echo));
        if echo > pair.own {
            self.witnesses.insert(member);
        }
    }

    /// Forgets a member's evidence, and continues from the value that it has seen.
    pub(super) fn acknowledge(&mut self, witness: Id) {
        self.witnesses.remove(&witness);
        if let Some(pair) = self.members.get_mut(&witness.to_string()) {
            pair.own = pair.own.max(pair.echo);
        }
    }

    /// Returns the values to store next. They may be sent only after [`Counters::commit`].
    fn advanced(&self) -> Counters {
        let mut next = self.clone();
        for pair in next.members.values_mut().filter(|pair| pair.echo == pair.own) {
            pair.own = pair.own.saturating_add(1);
        }
        next
    }

    fn commit(&mut self, stored: &Counters) {
        for (member, pair) in &mut self.members {
            pair.own = pair.own.max(stored.members.get(member).map_or(0, |stored| stored.own));
        }
    }
}

/// Advances and stores the counters. On a full disk they stand still. Never returns.
pub(super) async fn maintain(relay: Arc<Relay>) {
    let mut stored = relay.counters.lock().clone();
    loop {
        tokio::time::sleep(EXCHANGE_INTERVAL).await;
        let (next, path) = (relay.counters.lock().advanced(), relay.layout.counters_file());
        if next != stored
            && let Ok(Ok(next)) =
                tokio::task::spawn_blocking(move || json_file::save(&path, &next).map(|()| next)).await
        {
            relay.counters.lock().commit(&next);
            stored = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: [Id; 3] = [Id([0; 16]), Id([1; 16]), Id([2; 16])];

    fn converse(hosts: &mut [Counters; 3], (one, other): (usize, usize), seconds: usize) {
        for _ in 0..seconds {
            hosts.iter_mut().for_each(|host| host.commit(&host.advanced()));
            for (from, to) in [(one, other), (other, one), (one, other)] {
                let sent = hosts[from].to_send(IDS[to]);
                hosts[to].receive(IDS[from], sent);
            }
        }
    }

    #[test]
    fn reverted_hosts_cannot_catch_up_among_themselves() {
        let mut hosts = <[Counters; 3]>::default();
        converse(&mut hosts, (0, 2), 5);
        let snapshot = hosts.clone();
        converse(&mut hosts, (0, 2), 2);
        hosts[..2].clone_from_slice(&snapshot[..2]);
        converse(&mut hosts, (0, 1), 100);
        assert!(hosts.iter().all(|host| host.witnesses.is_empty()));
        converse(&mut hosts, (0, 2), 1);
        assert_eq!(hosts.each_ref().map(|host| host.witnesses.len()), [1, 0, 0]);
        hosts[0].acknowledge(IDS[2]);
        converse(&mut hosts, (0, 2), 5);
        assert!(hosts.iter().all(|host| host.witnesses.is_empty()));
    }

    #[test]
    fn crash_is_no_revert() {
        let mut hosts = <[Counters; 3]>::default();
        for is_written in [false, true] {
            converse(&mut hosts, (0, 1), 3);
            let file = if is_written { hosts[0].advanced() } else { hosts[0].clone() };
            hosts[0] = serde_json::from_slice(&serde_json::to_vec(&file).unwrap()).unwrap();
            converse(&mut hosts, (0, 1), 3);
            assert!(hosts.iter().all(|host| host.witnesses.is_empty()));
        }
    }
}

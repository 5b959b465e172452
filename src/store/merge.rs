//! Conflict resolution between two versions of a record. Pure functions: no I/O and no clock.
//!
//! Versions are totally ordered by [`Precedence`], and the greater one wins. All hosts therefore converge on the same
//! version, regardless of delivery order, duplicates or the route that a version took.

use super::{Id, RecordHeader, RecordKind, RecordRow};
use std::cmp::{Ordering, Reverse};
use strongroom_crypto::Hash;

/// The sort key for resolving a conflict between two versions of a record. Fields are compared in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    header: HeaderPrecedence,
    /// The version that fewer users can decrypt wins. This lets the removal of a deleted user's access win a conflict,
    /// although that removal cannot increment the object's version number.
    grantees: Reverse<usize>,
    /// The version with more search terms wins. Some changes cannot increment the version number, and add a search term
    /// so that they win: removing a deleted user's access, and rewrapping the object's key for a user's new key.
    terms: usize,
    /// SHA-256 of the whole record, as the final tie-breaker. A host whose file was rolled back may write the same
    /// version number twice.
    hash: [u8; 32],
}

/// The part of a [`Precedence`] that the record's header gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeaderPrecedence {
    /// How many times an officer has explicitly restored the record (`WriteTransaction::restore_record`). A higher
    /// count overrides all earlier changes, including deletion.
    restore_count: u32,
    /// A tombstone wins over a live record.
    is_tombstone: bool,
    /// The version with more restrictions wins. For an object, this value encodes its permanent restrictions. For a
    /// user, it encodes the number of password changes and unlocks, and whether the account is locked.
    strictness: u32,
    version: u64,
    /// The version encrypted under the newer epoch (generation of cluster keys) wins. This tie-breaker is needed
    /// because re-encryption does not change the version number.
    epoch: u32,
    author: Id,
}

impl HeaderPrecedence {
    fn of(header: &RecordHeader) -> HeaderPrecedence {
        let is_tombstone = header.kind == RecordKind::Gone;
        HeaderPrecedence {
            restore_count: header.restore_count(),
            is_tombstone,
            strictness: if is_tombstone { 0 } else { header.strictness() },
            version: header.version,
            epoch: header.epoch,
            author: header.author,
        }
    }
}

impl Precedence {
    pub(crate) fn of(row: &RecordRow) -> Precedence {
        let mut hash = [0; 32];
        hash.copy_from_slice(&Hash::Sha256.digest(&row.encode()));
        Precedence {
            header: HeaderPrecedence::of(&row.record.header),
            grantees: Reverse(row.keys.len()),
            terms: row.terms.len(),
            hash,
        }
    }
}

/// Returns whether the version with the header `one` wins against that with `other`, whatever else the two contain.
pub fn outranks(one: &RecordHeader, other: &RecordHeader) -> bool {
    HeaderPrecedence::of(one) > HeaderPrecedence::of(other)
}

/// What to do with another member's version of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeOutcome {
    Identical,
    /// The remote version wins: adopt it.
    TakeRemote,
    /// The local version wins: keep it and replicate it.
    KeepLocal,
    /// The remote record has the same id but a different kind. No correct member writes such a record.
    KindMismatch,
}

/// Resolves a conflict. `local` is this file's record with the same id, if any.
pub fn resolve_conflict(local: Option<&RecordRow>, remote: &RecordRow) -> MergeOutcome {
    let Some(local) = local else { return MergeOutcome::TakeRemote };
    let local_kind = local.record.header.kind;
    let remote_kind = remote.record.header.kind;
    if local_kind != remote_kind && local_kind != RecordKind::Gone && remote_kind != RecordKind::Gone {
        return MergeOutcome::KindMismatch;
    }
    match Precedence::of(remote).cmp(&Precedence::of(local)) {
        Ordering::Equal => MergeOutcome::Identical,
        Ordering::Greater => MergeOutcome::TakeRemote,
        Ordering::Less => MergeOutcome::KeepLocal,
    }
}

/// Like [`resolve_conflict`], for when `remote` is already stored in etcd and `local` is not. If both are updates of
/// the same earlier version, `remote` wins, because its write has already been acknowledged.
pub fn resolve_conflict_with_unreplicated(local: &RecordRow, remote: &RecordRow) -> MergeOutcome {
    let has_other_author = local.record.header.author != remote.record.header.author;
    let rank =
        |row: &RecordRow| HeaderPrecedence { author: Id::NONE, ..HeaderPrecedence::of(&row.record.header) };
    match resolve_conflict(Some(local), remote) {
        MergeOutcome::KeepLocal if has_other_author && rank(local) == rank(remote) => {
            MergeOutcome::TakeRemote
        }
        verdict => verdict,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Record;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn record(kind: RecordKind, version: u64, author: u8, flags: u32, body: u8) -> RecordRow {
        let (id, author) = (Id([1; 16]), Id([author; 16]));
        let header = RecordHeader { kind, id, version, epoch: 1, author, owner: Id::NONE, flags };
        RecordRow { record: Record { header, body: vec![body] }, keys: Vec::new(), terms: Vec::new() }
    }

    fn assert_wins(greater: &RecordRow, less: &RecordRow) {
        assert_eq!(resolve_conflict(Some(less), greater), MergeOutcome::TakeRemote);
        assert_eq!(resolve_conflict(Some(greater), less), MergeOutcome::KeepLocal);
    }

    #[test]
    fn precedence_is_tombstone_then_strictness_then_version_then_author() {
        let object = |version, author, flags| record(RecordKind::Object, version, author, flags, 0);
        assert_wins(&record(RecordKind::Gone, 2, 1, 3, 0), &object(9, 9, 63));
        assert_wins(&object(2, 1, 3), &object(9, 1, 1));
        assert_wins(&object(3, 1, 1), &object(2, 9, 1));
        assert_wins(&object(2, 2, 1), &object(2, 1, 1));
        let mut reencrypted = object(2, 1, 1);
        reencrypted.record.header.epoch = 2;
        assert_wins(&reencrypted, &object(2, 2, 1));
        assert_wins(&object(3, 1, 1), &reencrypted);
        assert_eq!(resolve_conflict(Some(&object(2, 2, 1)), &object(2, 2, 1)), MergeOutcome::Identical);
        assert_eq!(resolve_conflict(None, &object(1, 1, 0)), MergeOutcome::TakeRemote);
        // A restored record wins over its earlier deletion, but not over a later one.
        let back = |flags: u32| 1 << 20 | flags;
        assert_wins(&object(1, 1, back(0)), &record(RecordKind::Gone, 9, 1, RecordKind::Object as u32, 0));
        assert_wins(&object(1, 1, back(0)), &object(9, 9, 63));
        assert_wins(&record(RecordKind::Gone, 2, 1, back(3), 0), &object(9, 9, back(63)));
        assert_wins(&object(2, 1, back(0)), &object(1, 9, back(0) | 1 << 19));
        // Of two concurrent changes, the one already in etcd wins, unless the local one has a higher version number or
        // more restrictions.
        assert_eq!(
            resolve_conflict_with_unreplicated(&object(2, 2, 1), &object(2, 1, 1)),
            MergeOutcome::TakeRemote
        );
        assert_eq!(
            resolve_conflict_with_unreplicated(&object(3, 2, 1), &object(2, 1, 1)),
            MergeOutcome::KeepLocal
        );
        assert_eq!(
            resolve_conflict_with_unreplicated(&object(2, 2, 3), &object(2, 1, 1)),
            MergeOutcome::KeepLocal
        );
        let held = RecordRow { keys: vec![(Id([7; 16]), vec![1])], ..object(2, 2, 1) };
        assert_wins(&object(2, 2, 1), &held);
        let rewrapped =
            RecordRow { terms: vec![[1; 16]], keys: vec![(Id([7; 16]), vec![2])], ..held.clone() };
        assert_wins(&rewrapped, &held);
        // A rolled-back host wrote the same version twice: all hosts must pick the same winner.
        let (one, two) = (record(RecordKind::Object, 2, 1, 1, 0), record(RecordKind::Object, 2, 1, 1, 1));
        assert_ne!(resolve_conflict(Some(&one), &two), resolve_conflict(Some(&two), &one));
        assert_eq!(
            resolve_conflict(Some(&one), &record(RecordKind::User, 9, 9, 9, 0)),
            MergeOutcome::KindMismatch
        );
    }

    /// A model of a cluster, holding each host's records and every replication message sent so far.
    struct ClusterModel {
        hosts: Vec<BTreeMap<u8, RecordRow>>,
        sent: Vec<(u8, RecordRow)>,
    }

    #[derive(Clone, Debug)]
    enum ClusterAction {
        /// A host creates or updates a record, optionally adding one restriction.
        Change {
            host: u8,
            record: u8,
            stricter: bool,
            body: u8,
        },
        Destroy {
            host: u8,
            record: u8,
        },
        /// An officer restores the record.
        Restore {
            host: u8,
            record: u8,
        },
        /// A host receives an arbitrary one of the messages sent so far. This models reordered, duplicated and lost
        /// messages.
        Deliver {
            host: u8,
            message: u16,
        },
    }

    fn cluster_action_strategy() -> impl Strategy<Value = ClusterAction> {
        prop_oneof![
            4 => (0..4u8, 0..3u8, any::<bool>(), any::<u8>())
                .prop_map(|(host, record, stricter, body)| ClusterAction::Change { host, record, stricter, body }),
            1 => (0..4u8, 0..3u8).prop_map(|(host, record)| ClusterAction::Destroy { host, record }),
            1 => (0..4u8, 0..3u8).prop_map(|(host, record)| ClusterAction::Restore { host, record }),
            6 => (0..4u8, any::<u16>()).prop_map(|(host, message)| ClusterAction::Deliver { host, message }),
        ]
    }

    impl ClusterModel {
        fn receive_record(&mut self, host: usize, name: u8, remote: &RecordRow) {
            let local = self.hosts[host].get(&name);
            if resolve_conflict(local, remote) == MergeOutcome::TakeRemote {
                self.hosts[host].insert(name, remote.clone());
            }
        }

        fn apply_action(&mut self, step: &ClusterAction) {
            match *step {
                ClusterAction::Change { host, record: name, stricter, body } => {
                    let now = self.hosts[usize::from(host)].get(&name);
                    if now.is_some_and(|now| now.record.header.kind == RecordKind::Gone) {
                        return;
                    }
                    let (version, flags) =
                        now.map_or((0, 0), |now| (now.record.header.version, now.record.header.flags));
                    let flags = if stricter { flags | 1 << (body % 4) } else { flags };
                    self.write_and_send_record(
                        host,
                        name,
                        record(RecordKind::Object, version + 1, host, flags, body),
                    );
                }
                ClusterAction::Destroy { host, record: name } => {
                    if let Some(now) = self.hosts[usize::from(host)].get(&name) {
                        let (version, flags) =
                            (now.record.header.version + 1, now.record.header.tombstone_flags());
                        self.write_and_send_record(
                            host,
                            name,
                            record(RecordKind::Gone, version, host, flags, 0),
                        );
                    }
                }
                ClusterAction::Restore { host, record: name } => {
                    if let Some(now) = self.hosts[usize::from(host)].get(&name) {
                        let (restore_count, version) =
                            (now.record.header.restore_count() + 1, now.record.header.version + 1);
                        self.write_and_send_record(
                            host,
                            name,
                            record(RecordKind::Object, version, host, restore_count << 20, 0),
                        );
                    }
                }
                ClusterAction::Deliver { host, message } => {
                    let Some(last) = self.sent.len().checked_sub(1) else { return };
                    let (name, row) = self.sent[usize::from(message) % (last + 1)].clone();
                    self.receive_record(usize::from(host), name, &row);
                }
            }
        }

        fn write_and_send_record(&mut self, host: u8, name: u8, row: RecordRow) {
            self.hosts[usize::from(host)].insert(name, row.clone());
            self.sent.push((name, row));
        }

        /// Delivers all hosts' records to every host, in a different order for each.
        fn deliver_all_records(&mut self, order: &[u16]) {
            let have: Vec<(u8, RecordRow)> = self
                .hosts
                .iter()
                .flat_map(|host| host.iter().map(|(name, row)| (*name, row.clone())))
                .collect();
            for host in 0..self.hosts.len() {
                let mut messages = have.clone();
                for (position, to) in order.iter().enumerate().filter(|_| !have.is_empty()) {
                    messages.swap(position % have.len(), (usize::from(*to) + host) % have.len());
                }
                messages.iter().for_each(|(name, row)| self.receive_record(host, *name, row));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn all_hosts_converge(
            steps in proptest::collection::vec(cluster_action_strategy(), 0..60),
            order in proptest::collection::vec(any::<u16>(), 12),
        ) {
            let mut model = ClusterModel { hosts: vec![BTreeMap::new(); 4], sent: Vec::new() };
            steps.iter().for_each(|step| model.apply_action(step));
            model.deliver_all_records(&order);
            for host in &model.hosts[1..] {
                prop_assert_eq!(host, &model.hosts[0]);
            }
            for (name, row) in &model.sent {
                let end = &model.hosts[0][name];
                // Check that a deleted record never reappears without a restore, and that a record never loses a
                // restriction.
                let (end, row) = (&end.record.header, &row.record.header);
                prop_assert!(end.restore_count() >= row.restore_count());
                if end.restore_count() == row.restore_count() {
                    prop_assert!(row.kind != RecordKind::Gone || end.kind == RecordKind::Gone);
                    prop_assert!(end.kind == RecordKind::Gone || end.strictness() >= row.strictness());
                }
            }
        }

        #[test]
        fn record_encoding_round_trips(body in any::<Vec<u8>>(), keys in any::<Vec<([u8; 16], Vec<u8>)>>(),
                                  terms in any::<Vec<[u8; 16]>>(), cut in any::<u16>()) {
            let keys = keys.into_iter().map(|(holder, key)| (Id(holder), key)).collect();
            let mut row = RecordRow { keys, terms, ..record(RecordKind::Object, 7, 1, 3, 0) };
            row.record.body = body;
            let bytes = row.encode();
            prop_assert_eq!(RecordRow::decode(&bytes), Some(row));
            prop_assert_eq!(RecordRow::decode(&bytes[..usize::from(cut) % bytes.len()]), None);
            prop_assert_eq!(RecordRow::decode(&[&bytes[..], &[0]].concat()), None);
        }
    }
}

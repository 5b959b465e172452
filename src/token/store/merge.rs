//! Conflict resolution between two versions of a record. Pure functions: no I/O and no clock.
//!
//! Versions are totally ordered by [`Precedence`], and the greater one wins. All hosts therefore converge on the same
//! version, regardless of delivery order, duplicates or the route that a version took.

use super::{Id, Kind, RecordRow};
use std::cmp::{Ordering, Reverse};
use strongroom_crypto::Hash;

/// The sort key for resolving a conflict between two versions of a record. Fields are compared in declaration order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    /// How often an officer has explicitly restored the record ([`Change::bring_back`](super::Change::bring_back)). A
    /// higher count overrides all earlier changes, including deletion.
    returns: u32,
    /// A tombstone wins over a live record.
    gone: bool,
    /// For objects: restrictions, which can be added but not lifted. For users: a counter of password changes and
    /// unlocks, and whether the account is locked.
    strictness: u32,
    version: u64,
    /// Re-encryption for a later epoch keeps the record's content and version, so the epoch breaks that tie.
    epoch: u32,
    author: Id,
    /// Removing an account deletes its wrapped data keys without a version bump, since encrypting a new version needs
    /// the data key. The version with fewer grantees therefore wins.
    holders: Reverse<usize>,
    /// Removing a grantee in that way adds a term to the object, as does rewrapping a data key for a user's new keys.
    /// The version with more terms therefore wins.
    terms: usize,
    /// SHA-256 of the whole record, as the final tie-breaker. A host whose file was rolled back may write the same
    /// version number twice.
    hash: [u8; 32],
}

impl Stamp {
    pub fn of(whole: &RecordRow) -> Stamp {
        let header = &whole.record.header;
        let gone = header.kind == Kind::Gone;
        let mut hash = [0; 32];
        hash.copy_from_slice(&Hash::Sha256.digest(&whole.encode()));
        Stamp {
            returns: header.returns(),
            gone,
            strictness: if gone { 0 } else { header.strictness() },
            version: header.version,
            epoch: header.epoch,
            author: header.author,
            holders: Reverse(whole.keys.len()),
            terms: whole.terms.len(),
            hash,
        }
    }
}

/// What to do with another member's version of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Same,
    /// The remote version wins: adopt it.
    Theirs,
    /// The local version wins: keep it and replicate it.
    Ours,
    /// The remote record has the same id but a different kind. No correct member writes such a record.
    Foreign,
}

/// Resolves a conflict. `local` is this file's record with the same id, if any.
pub fn decide(ours: Option<&RecordRow>, theirs: &RecordRow) -> Verdict {
    let Some(ours) = ours else { return Verdict::Theirs };
    let (mine, other) = (ours.record.header.kind, theirs.record.header.kind);
    if mine != other && mine != Kind::Gone && other != Kind::Gone {
        return Verdict::Foreign;
    }
    match Stamp::of(theirs).cmp(&Stamp::of(ours)) {
        Ordering::Equal => Verdict::Same,
        Ordering::Greater => Verdict::Theirs,
        Ordering::Less => Verdict::Ours,
    }
}

/// Like [`resolve`], for when etcd has `remote` but not yet `local`. If both are successors of the same version, the
/// one in etcd wins, because that write has already been acknowledged to its author.
pub fn decide_unsent(ours: &RecordRow, theirs: &RecordRow) -> Verdict {
    let (mine, other) = (&ours.record.header, &theirs.record.header);
    let rank = |whole: &RecordRow| {
        let Stamp { returns, gone, strictness, version, epoch, .. } = Stamp::of(whole);
        (returns, gone, strictness, version, epoch)
    };
    match decide(Some(ours), theirs) {
        Verdict::Ours if mine.author != other.author && rank(ours) == rank(theirs) => Verdict::Theirs,
        verdict => verdict,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Header, Record};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn record(kind: Kind, version: u64, author: u8, flags: u32, body: u8) -> RecordRow {
        let (id, author) = (Id([1; 16]), Id([author; 16]));
        let header = Header { kind, id, version, epoch: 1, author, owner: Id::NONE, flags };
        RecordRow { record: Record { header, body: vec![body] }, keys: Vec::new(), terms: Vec::new() }
    }

    fn beats(greater: &RecordRow, less: &RecordRow) {
        assert_eq!(decide(Some(less), greater), Verdict::Theirs);
        assert_eq!(decide(Some(greater), less), Verdict::Ours);
    }

    #[test]
    fn destroyed_then_stricter_then_newer_then_author() {
        let object = |version, author, flags| record(Kind::Object, version, author, flags, 0);
        beats(&record(Kind::Gone, 2, 1, 3, 0), &object(9, 9, 63));
        beats(&object(2, 1, 3), &object(9, 1, 1));
        beats(&object(3, 1, 1), &object(2, 9, 1));
        beats(&object(2, 2, 1), &object(2, 1, 1));
        let mut anew = object(2, 1, 1);
        anew.record.header.epoch = 2;
        beats(&anew, &object(2, 2, 1));
        beats(&object(3, 1, 1), &anew);
        assert_eq!(decide(Some(&object(2, 2, 1)), &object(2, 2, 1)), Verdict::Same);
        assert_eq!(decide(None, &object(1, 1, 0)), Verdict::Theirs);
        // A restored record wins over its earlier deletion, but not over a later one.
        let back = |flags: u32| 1 << 20 | flags;
        beats(&object(1, 1, back(0)), &record(Kind::Gone, 9, 1, Kind::Object as u32, 0));
        beats(&object(1, 1, back(0)), &object(9, 9, 63));
        beats(&record(Kind::Gone, 2, 1, back(3), 0), &object(9, 9, back(63)));
        beats(&object(2, 1, back(0)), &object(1, 9, back(0) | 1 << 19));
        // Of two concurrent changes, the one in etcd wins, unless the other is newer or stricter.
        assert_eq!(decide_unsent(&object(2, 2, 1), &object(2, 1, 1)), Verdict::Theirs);
        assert_eq!(decide_unsent(&object(3, 2, 1), &object(2, 1, 1)), Verdict::Ours);
        assert_eq!(decide_unsent(&object(2, 2, 3), &object(2, 1, 1)), Verdict::Ours);
        let held = RecordRow { keys: vec![(Id([7; 16]), vec![1])], ..object(2, 2, 1) };
        beats(&object(2, 2, 1), &held);
        let rewrapped =
            RecordRow { terms: vec![[1; 16]], keys: vec![(Id([7; 16]), vec![2])], ..held.clone() };
        beats(&rewrapped, &held);
        // A rolled-back host wrote the same version twice: all hosts must pick the same winner.
        let (one, two) = (record(Kind::Object, 2, 1, 1, 0), record(Kind::Object, 2, 1, 1, 1));
        assert_ne!(decide(Some(&one), &two), decide(Some(&two), &one));
        assert_eq!(decide(Some(&one), &record(Kind::User, 9, 9, 9, 0)), Verdict::Foreign);
    }

    /// A model cluster: each host's records by name, and every message ever sent.
    struct Model {
        hosts: Vec<BTreeMap<u8, RecordRow>>,
        sent: Vec<(u8, RecordRow)>,
    }

    #[derive(Clone, Debug)]
    enum Step {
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
        Return {
            host: u8,
            record: u8,
        },
        /// A host receives any message sent so far, so delivery may be reordered, duplicated or omitted.
        Deliver {
            host: u8,
            message: u16,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..4u8, 0..3u8, any::<bool>(), any::<u8>())
                .prop_map(|(host, record, stricter, body)| Step::Change { host, record, stricter, body }),
            1 => (0..4u8, 0..3u8).prop_map(|(host, record)| Step::Destroy { host, record }),
            1 => (0..4u8, 0..3u8).prop_map(|(host, record)| Step::Return { host, record }),
            6 => (0..4u8, any::<u16>()).prop_map(|(host, message)| Step::Deliver { host, message }),
        ]
    }

    impl Model {
        fn take(&mut self, host: usize, name: u8, theirs: &RecordRow) {
            let ours = self.hosts[host].get(&name);
            if decide(ours, theirs) == Verdict::Theirs {
                self.hosts[host].insert(name, theirs.clone());
            }
        }

        fn run(&mut self, step: &Step) {
            match *step {
                Step::Change { host, record: name, stricter, body } => {
                    let now = self.hosts[usize::from(host)].get(&name);
                    if now.is_some_and(|now| now.record.header.kind == Kind::Gone) {
                        return;
                    }
                    let (version, flags) =
                        now.map_or((0, 0), |now| (now.record.header.version, now.record.header.flags));
                    let flags = if stricter { flags | 1 << (body % 4) } else { flags };
                    self.write(host, name, record(Kind::Object, version + 1, host, flags, body));
                }
                Step::Destroy { host, record: name } => {
                    if let Some(now) = self.hosts[usize::from(host)].get(&name) {
                        let (version, flags) =
                            (now.record.header.version + 1, now.record.header.flags_when_gone());
                        self.write(host, name, record(Kind::Gone, version, host, flags, 0));
                    }
                }
                Step::Return { host, record: name } => {
                    if let Some(now) = self.hosts[usize::from(host)].get(&name) {
                        let (returns, version) =
                            (now.record.header.returns() + 1, now.record.header.version + 1);
                        self.write(host, name, record(Kind::Object, version, host, returns << 20, 0));
                    }
                }
                Step::Deliver { host, message } => {
                    let Some(last) = self.sent.len().checked_sub(1) else { return };
                    let (name, whole) = self.sent[usize::from(message) % (last + 1)].clone();
                    self.take(usize::from(host), name, &whole);
                }
            }
        }

        fn write(&mut self, host: u8, name: u8, whole: RecordRow) {
            self.hosts[usize::from(host)].insert(name, whole.clone());
            self.sent.push((name, whole));
        }

        /// Delivers all hosts' records to every host, in a different order for each.
        fn settle(&mut self, order: &[u16]) {
            let have: Vec<(u8, RecordRow)> = self
                .hosts
                .iter()
                .flat_map(|host| host.iter().map(|(name, whole)| (*name, whole.clone())))
                .collect();
            for host in 0..self.hosts.len() {
                let mut mail = have.clone();
                for (place, to) in order.iter().enumerate().filter(|_| !have.is_empty()) {
                    mail.swap(place % have.len(), (usize::from(*to) + host) % have.len());
                }
                mail.iter().for_each(|(name, whole)| self.take(host, *name, whole));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn every_history_ends_the_same_everywhere(
            steps in proptest::collection::vec(step(), 0..60),
            order in proptest::collection::vec(any::<u16>(), 12),
        ) {
            let mut model = Model { hosts: vec![BTreeMap::new(); 4], sent: Vec::new() };
            steps.iter().for_each(|step| model.run(step));
            model.settle(&order);
            for host in &model.hosts[1..] {
                prop_assert_eq!(host, &model.hosts[0]);
            }
            for (name, whole) in &model.sent {
                let end = &model.hosts[0][name];
                // A deleted record never reappears without a restore, and strictness never decreases.
                let (end, whole) = (&end.record.header, &whole.record.header);
                prop_assert!(end.returns() >= whole.returns());
                if end.returns() == whole.returns() {
                    prop_assert!(whole.kind != Kind::Gone || end.kind == Kind::Gone);
                    prop_assert!(end.kind == Kind::Gone || end.strictness() >= whole.strictness());
                }
            }
        }

        #[test]
        fn a_record_travels_whole(body in any::<Vec<u8>>(), keys in any::<Vec<([u8; 16], Vec<u8>)>>(),
                                  terms in any::<Vec<[u8; 16]>>(), cut in any::<u16>()) {
            let keys = keys.into_iter().map(|(holder, key)| (Id(holder), key)).collect();
            let mut whole = RecordRow { keys, terms, ..record(Kind::Object, 7, 1, 3, 0) };
            whole.record.body = body;
            let bytes = whole.encode();
            prop_assert_eq!(RecordRow::decode(&bytes), Some(whole));
            prop_assert_eq!(RecordRow::decode(&bytes[..usize::from(cut) % bytes.len()]), None);
            prop_assert_eq!(RecordRow::decode(&[&bytes[..], &[0]].concat()), None);
        }
    }
}

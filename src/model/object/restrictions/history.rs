//! The part of a key's rotation history that outlives a restore.
//!
//! A restore may make an earlier version active again, so the statement about the active version can go backwards. The
//! facts here only grow: which version numbers were used, and which versions were retired as compromised. Released builds
//! carry these statements along and ignore them.

use super::{ALL, RawId, Restrictions, StatementAuthor, Stricter, Subject};
use crate::object::attribute::{AttributeType, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SUSPENDED};

/// For all versions, the subject of a [`History`]. For one version, 1 if it is retired whatever its number.
const HISTORY: (AttributeType, RawId) = (CKA_STRONGROOM_RETIRED, ALL);

/// A key's active version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveVersion {
    pub number: u64,
    pub id: RawId,
}

/// Stored as three big-endian numbers of 8 bytes, in this order.
#[derive(Clone, Copy, Default)]
struct History {
    /// Versions with a lower number were retired as compromised.
    compromised_below: u64,
    /// The last immediate rotation that `compromised_below` accounts for. A later one was made by a build that does not
    /// record its reason, and counts as a compromise.
    accounted: u64,
    /// The highest number that an active version ever had.
    highest: u64,
}

impl Restrictions {
    fn history(&self) -> History {
        let mut all = History::default();
        let subject = Subject::of_all(HISTORY.0, HISTORY.1);
        for statement in self.statements.iter().filter(|one| one.subject == subject) {
            let fields = [&mut all.compromised_below, &mut all.accounted, &mut all.highest];
            for (field, bytes) in fields.into_iter().zip(statement.value.as_chunks().0) {
                *field = u64::from_be_bytes(*bytes).max(*field);
            }
        }
        if let Some(record) = self.active_record() {
            all.highest = all.highest.max(record.number);
            if record.ended_below > all.accounted {
                all.compromised_below = all.compromised_below.max(record.ended_below);
            }
        }
        all
    }

    /// Records the active version together with the history. `ended`: versions before this number have no grace period.
    fn activate(&mut self, writer: StatementAuthor, active: ActiveVersion, ended: u64, history: History) {
        self.set_active_record(writer, active.number, active.id, ended);
        let subject = Subject::of_all(HISTORY.0, HISTORY.1);
        self.statements.retain(|one| one.subject != subject);
        let value = [history.compromised_below, ended, history.highest.max(active.number)];
        self.add(writer, subject, value.map(u64::to_be_bytes).as_flattened(), Vec::new());
    }

    /// A rotation retired all earlier versions at once. `compromised`: because they may be known to others.
    pub fn rotate_immediately(&mut self, writer: StatementAuthor, active: ActiveVersion, compromised: bool) {
        let mut history = self.history();
        if compromised {
            history.compromised_below = history.compromised_below.max(active.number);
        }
        self.activate(writer, active, active.number, history);
    }

    /// A restore made this version the active one. `known`: the key's restrictions before the restore and in the backup.
    pub fn restore_active(
        &mut self,
        writer: StatementAuthor,
        active: ActiveVersion,
        known: [&Restrictions; 2],
    ) {
        let (mut history, mut ended) = (self.history(), 0);
        for other in known {
            history.compromised_below = history.compromised_below.max(other.compromised_below());
            history.highest = history.highest.max(other.highest_number());
            let record = other.active_record().filter(|record| record.version == active.id);
            ended = record.map_or(ended, |record| record.ended_below.max(ended));
        }
        self.activate(writer, active, ended.max(history.compromised_below.min(active.number)), history);
    }

    /// The active version, if a rotation or a restore recorded one.
    pub fn active(&self) -> Option<ActiveVersion> {
        self.active_record().map(|record| ActiveVersion { number: record.number, id: record.version })
    }

    /// Versions with a lower number were retired as compromised.
    pub fn compromised_below(&self) -> u64 {
        self.history().compromised_below
    }

    /// The highest number that an active version ever had; 0 if none is recorded.
    pub fn highest_number(&self) -> u64 {
        self.history().highest
    }

    /// Whether a version is retired although its number may be higher than the active version's.
    pub fn is_marked_retired(&self, version: RawId) -> bool {
        let subject = Subject { kind: HISTORY.0, user: HISTORY.1, version };
        let values = self.statements.iter().filter(|one| one.subject == subject).map(|one| &one.value[..]);
        values.reduce(|one, other| Stricter::Greater.pick(one, other)) == Some(&[1])
    }

    pub fn mark_retired(&mut self, writer: StatementAuthor, version: RawId, retired: bool) {
        if self.is_marked_retired(version) != retired {
            let subject = Subject { kind: HISTORY.0, user: HISTORY.1, version };
            self.statements.retain(|one| one.subject != subject);
            self.add(writer, subject, &[u8::from(retired)], Vec::new());
        }
    }

    /// Suspends one version, for a caller who cannot open it.
    pub fn suspend(&mut self, writer: StatementAuthor, version: RawId) {
        self.set_for_version(writer, (CKA_STRONGROOM_SUSPENDED, ALL), version, &[1]);
    }
}

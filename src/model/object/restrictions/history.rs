//! The part of a key's rotation history that survives a restore from backup.
//!
//! A restore may make an earlier key version active again. The facts recorded here are never rolled back: which version
//! numbers were used, and which versions were retired as compromised. Older releases preserve these CRDT entries but
//! ignore them.

use super::{
    RawId, RestrictionStatement, RestrictionTarget, Restrictions, StatementAuthor, StricterValue, WILDCARD_ID,
};
use crate::object::attribute::{
    AttributeType, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SUSPENDED,
};
use crate::object::family::ActiveVersion;

/// The (attribute, user) pair under which rotation history is stored in the restrictions CRDT. The entry for all key
/// versions holds a [`RotationHistory`]. An entry for one key version holds 1 if that version is explicitly retired.
const ROTATION_HISTORY_TARGET: (AttributeType, RawId) = (CKA_STRONGROOM_RETIRED, WILDCARD_ID);

/// How many of a key's newest versions have a [`ListedVersion`]. Each use of a key reads the record, so it must stay
/// small. A backup lists those of its own time.
const MAX_LISTED_VERSIONS: u64 = 32;

/// What an officer, who cannot decrypt a version, needs to know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedVersion {
    pub number: u64,
    pub id: RawId,
    pub was_activated: bool,
}

impl RestrictionStatement {
    fn as_listed_version(&self) -> Option<ListedVersion> {
        let (number, rest) =
            self.value.split_first_chunk().filter(|_| self.subject.kind == CKA_STRONGROOM_SERIES)?;
        Some(ListedVersion {
            number: u64::from_be_bytes(*number),
            id: self.subject.version,
            was_activated: rest.first() == Some(&1),
        })
    }
}

/// A key's rotation history. It is stored as three 8-byte big-endian numbers, in field order.
#[derive(Clone, Copy, Default)]
struct RotationHistory {
    /// Key versions with a lower number than this were retired as compromised.
    compromised_below: u64,
    /// The version number of the last immediate rotation (one without a grace period) that `compromised_below` accounts
    /// for. A later immediate rotation must come from an older release, which records no reason, so it is treated as a
    /// key compromise.
    last_accounted_rotation: u64,
    /// The highest version number that was ever active for this key.
    highest: u64,
}

impl Restrictions {
    /// Returns the newest versions that rotations have made, even deleted ones. Two hosts may list the same one.
    pub fn listed_versions(&self) -> impl Iterator<Item = ListedVersion> {
        self.statements.iter().filter_map(RestrictionStatement::as_listed_version)
    }

    pub fn listed_version(&self, id: RawId) -> Option<ListedVersion> {
        self.listed_versions().filter(|listed| listed.id == id).max()
    }

    /// Returns whether [`Restrictions::list_version`] would add anything.
    pub fn lacks(&self, version: ListedVersion) -> bool {
        self.listed_version(version.id) < Some(version)
            && self
                .listed_versions()
                .all(|listed| listed.number.saturating_sub(version.number) < MAX_LISTED_VERSIONS)
    }

    pub fn list_version(&mut self, writer: StatementAuthor, version: ListedVersion) {
        if !self.lacks(version) {
            return;
        }
        let stays = |listed: ListedVersion| {
            listed.id != version.id && version.number.saturating_sub(listed.number) < MAX_LISTED_VERSIONS
        };
        self.statements.retain(|one| one.as_listed_version().is_none_or(stays));
        let subject =
            RestrictionTarget { kind: CKA_STRONGROOM_SERIES, user: WILDCARD_ID, version: version.id };
        let value = [&version.number.to_be_bytes()[..], &[version.was_activated.into()]].concat();
        self.add_statement(writer, subject, &value, Vec::new());
    }

    pub fn was_rotated(&self) -> bool {
        self.active_record().is_some() || self.listed_versions().next().is_some()
    }

    fn history(&self) -> RotationHistory {
        let mut all = RotationHistory::default();
        let subject =
            RestrictionTarget::for_all_versions(ROTATION_HISTORY_TARGET.0, ROTATION_HISTORY_TARGET.1);
        for statement in self.statements.iter().filter(|one| one.subject == subject) {
            let fields = [&mut all.compromised_below, &mut all.last_accounted_rotation, &mut all.highest];
            for (field, bytes) in fields.into_iter().zip(statement.value.as_chunks().0) {
                *field = u64::from_be_bytes(*bytes).max(*field);
            }
        }
        if let Some(record) = self.active_record() {
            all.highest = all.highest.max(record.number);
            if record.ended_below > all.last_accounted_rotation {
                all.compromised_below = all.compromised_below.max(record.ended_below);
            }
        }
        all
    }

    /// Records the active key version and the rotation history. Versions numbered below `ended` stop signing and
    /// encrypting at once, without a grace period.
    fn record_active_version(
        &mut self,
        writer: StatementAuthor,
        active: ActiveVersion,
        ended: u64,
        history: RotationHistory,
    ) {
        self.set_active_record(writer, active.number, active.id, ended);
        let subject =
            RestrictionTarget::for_all_versions(ROTATION_HISTORY_TARGET.0, ROTATION_HISTORY_TARGET.1);
        self.statements.retain(|one| one.subject != subject);
        let value = [history.compromised_below, ended, history.highest.max(active.number)];
        self.add_statement(writer, subject, value.map(u64::to_be_bytes).as_flattened(), Vec::new());
    }

    /// Records a rotation that retires all earlier versions immediately. `compromised` means that their key material
    /// may have leaked.
    pub fn rotate_immediately(&mut self, writer: StatementAuthor, active: ActiveVersion, compromised: bool) {
        let mut history = self.history();
        if compromised {
            history.compromised_below = history.compromised_below.max(active.number);
        }
        self.record_active_version(writer, active, active.number, history);
    }

    /// Records that a restore from backup made the key version `active` the active one. `known` holds two restriction
    /// records whose rotation history must be kept: the token's from before the restore, and the backup's.
    pub fn record_restored_active_version(
        &mut self,
        writer: StatementAuthor,
        active: ActiveVersion,
        known: [&Restrictions; 2],
    ) {
        let (mut history, mut ended) = (self.history(), 0);
        for other in known {
            history.compromised_below = history.compromised_below.max(other.compromised_below());
            history.highest = history.highest.max(other.highest_version_number());
            let record = other.active_record().filter(|record| record.version == active.id);
            ended = record.map_or(ended, |record| record.ended_below.max(ended));
        }
        self.record_active_version(
            writer,
            active,
            ended.max(history.compromised_below.min(active.number)),
            history,
        );
    }

    /// Returns the key's active version, or `None` if no rotation or restore has recorded one.
    pub fn active(&self) -> Option<ActiveVersion> {
        self.active_for(WILDCARD_ID)
    }

    /// Returns the active version of the owner of `version`.
    pub fn active_for(&self, version: RawId) -> Option<ActiveVersion> {
        self.active_record_for(version)
            .map(|record| ActiveVersion { number: record.number, id: record.version })
    }

    /// Returns the version number below which all versions were retired as compromised.
    pub fn compromised_below(&self) -> u64 {
        self.history().compromised_below
    }

    /// Returns the highest version number that was ever active for this key, or 0 if none is recorded.
    pub fn highest_version_number(&self) -> u64 {
        self.history().highest
    }

    /// Returns whether a version is explicitly marked as retired. Such a version may have a higher number than the
    /// active version.
    pub fn is_marked_retired(&self, version: RawId) -> bool {
        let subject =
            RestrictionTarget { kind: ROTATION_HISTORY_TARGET.0, user: ROTATION_HISTORY_TARGET.1, version };
        let values = self.statements.iter().filter(|one| one.subject == subject).map(|one| &one.value[..]);
        values.reduce(|one, other| StricterValue::Greater.pick_stricter(one, other)) == Some(&[1])
    }

    pub fn mark_retired(&mut self, writer: StatementAuthor, version: RawId, retired: bool) {
        if self.is_marked_retired(version) != retired {
            let subject = RestrictionTarget {
                kind: ROTATION_HISTORY_TARGET.0,
                user: ROTATION_HISTORY_TARGET.1,
                version,
            };
            self.statements.retain(|one| one.subject != subject);
            self.add_statement(writer, subject, &[u8::from(retired)], Vec::new());
        }
    }

    /// Suspends one key version by changing only the restrictions record, not the key's attributes. This is for callers
    /// that cannot decrypt the key object.
    pub fn suspend(&mut self, writer: StatementAuthor, version: RawId) {
        self.set_for_version(writer, CKA_STRONGROOM_SUSPENDED, WILDCARD_ID, version, &[1]);
    }
}

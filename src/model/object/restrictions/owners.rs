//! Keeps an owner's statements from binding versions of the key that belong to another user.

use super::encoding::UNREADABLE_MARKER;
use super::legacy_attributes::WRITTEN_TO_VERSIONS_MARKER;
use super::{RawId, RestrictionStatement, RestrictionTarget, Restrictions, StatementAuthor, WILDCARD_ID};
use crate::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES,
    CKA_STRONGROOM_VERSION,
};
use std::collections::BTreeSet;

impl Restrictions {
    /// Undoes what has changed for `version` since the record was `before`: the new statements exempt it, and it gets
    /// those that were replaced as its own.
    pub fn keep_version_unchanged(&mut self, writer: StatementAuthor, before: &Restrictions, version: RawId) {
        // The rotation history describes the whole series, and restricts no version by itself.
        let is_restriction = |one: &&RestrictionStatement| {
            !matches!(one.subject.kind, CKA_STRONGROOM_RETIRED | CKA_STRONGROOM_SERIES)
        };
        let statements = self.statements.iter().chain(&before.statements).filter(is_restriction);
        let subjects: BTreeSet<_> =
            statements.map(|one| RestrictionTarget { version, ..one.subject }).collect();
        for subject in subjects {
            let earlier = before.effect_on(subject);
            if self.effect_on(subject) == earlier {
                continue;
            }
            self.except(writer, version, |one| RestrictionTarget { version, ..one.subject } == subject);
            self.statements.retain(|one| one.subject != subject);
            for (value, markers) in earlier {
                self.add_statement(writer, subject, &value, markers);
            }
        }
    }

    /// Remembers whose a version is, for the time in which it is deleted: a restore may bring it back.
    pub fn record_last_owner(&mut self, writer: StatementAuthor, version: RawId, owner: RawId) {
        let subject = RestrictionTarget { kind: CKA_STRONGROOM_OWNER, user: WILDCARD_ID, version };
        if !self.statements_for(subject).map(|one| &one.value[..]).eq([&owner[..]]) {
            self.set_for_version(writer, CKA_STRONGROOM_OWNER, WILDCARD_ID, version, &owner);
        }
    }

    /// Remembers to whom a version was given, so that a restore can name a change of owner even after its deletion. This is not
    /// [`Restrictions::record_last_owner`], whose statement tells older releases that the key has several owners.
    pub fn record_transfer(&mut self, writer: StatementAuthor, version: RawId, recipient: RawId) {
        self.set_for_version(writer, CKA_STRONGROOM_GIVEN_BY, WILDCARD_ID, version, &recipient);
    }

    /// Returns to whom a version was last given. Concurrent transfers leave several recipients.
    pub fn last_recipients(&self, version: RawId) -> impl Iterator<Item = RawId> {
        let subject = RestrictionTarget { kind: CKA_STRONGROOM_GIVEN_BY, user: WILDCARD_ID, version };
        self.statements_for(subject).filter_map(|one| one.value[..].try_into().ok())
    }

    /// Returns the versions whose recorded last owner is not `user`.
    pub fn versions_of_others(&self, user: RawId) -> impl Iterator<Item = RawId> {
        let is_foreign =
            move |one: &&RestrictionStatement| one.subject.kind == CKA_STRONGROOM_OWNER && one.value != user;
        self.statements.iter().filter(is_foreign).map(|one| one.subject.version)
    }

    /// Returns whether the key was rotated while its versions had different owners, who then each have an active version.
    pub fn is_divided(&self) -> bool {
        let mut rotations = self.statements.iter().filter(|one| one.subject.kind == CKA_STRONGROOM_VERSION);
        rotations.any(|one| one.subject.version != WILDCARD_ID || !one.except.is_empty())
    }

    /// Like [`Restrictions::compromised_below`], but leaves out what the owners of other versions have retired.
    pub fn compromised_below_for(&self, version: RawId) -> u64 {
        if !self.is_divided() {
            return self.compromised_below();
        }
        self.active_record_for(version).map_or(0, |own| own.ended_below.min(self.compromised_below()))
    }

    /// Returns the value and the markers of each statement that applies.
    fn effect_on(&self, subject: RestrictionTarget) -> BTreeSet<(Vec<u8>, Vec<RawId>)> {
        let markers = |one: &RestrictionStatement| one.except.iter().copied().filter(is_marker).collect();
        self.statements_for(subject).map(|one| (one.value.clone(), markers(one))).collect()
    }
}

/// Returns whether this entry among a statement's exempt versions is no version.
pub(super) fn is_marker(id: &RawId) -> bool {
    [WRITTEN_TO_VERSIONS_MARKER, UNREADABLE_MARKER].contains(id)
}

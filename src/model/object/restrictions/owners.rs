//! Keeps an owner's statements from binding versions of the key that belong to another user.

use super::encoding::UNREADABLE_MARKER;
use super::legacy_attributes::WRITTEN_TO_VERSIONS_MARKER;
use super::{RawId, RestrictionStatement, RestrictionTarget, Restrictions, StatementAuthor};
use crate::object::attribute::{CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES};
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

    /// Returns the value and the markers of each statement that applies.
    fn effect_on(&self, subject: RestrictionTarget) -> BTreeSet<(Vec<u8>, Vec<RawId>)> {
        let is_marker = |id: &RawId| [WRITTEN_TO_VERSIONS_MARKER, UNREADABLE_MARKER].contains(id);
        let markers = |one: &RestrictionStatement| one.except.iter().copied().filter(is_marker).collect();
        self.statements_for(subject).map(|one| (one.value.clone(), markers(one))).collect()
    }
}

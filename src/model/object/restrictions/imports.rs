//! Takes in another copy of a key's restrictions: from another host, a backup or a clone.

use super::{
    ActiveVersionRecord, RESTRICTION_RULES, RawId, RestrictionStatement, RestrictionTarget, Restrictions,
    StatementAuthor, StricterValue, WILDCARD_ID,
};
use crate::object::attribute::{
    AttributeType, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_VERSION,
};
use crate::object::family::ActiveVersion;

/// What another copy of a key's restrictions may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeAuthority {
    /// What the owner has lifted there is lifted here. This is for the hosts of one cluster, for an owner who replicates a key,
    /// and for a restore that replaces the owner's account too.
    MayLift,
    /// Rotations arrive, but nothing is lifted. An officer can reset the owner's password in a copy of the token, and lift
    /// restrictions there.
    MayNotLift,
    /// Nothing is lifted, and no version becomes active. This is for restrictions that arrive without the key's versions.
    MayOnlyRestrict,
}

fn find_stricter_value(kind: AttributeType) -> Option<StricterValue> {
    let rule = RESTRICTION_RULES.iter().find(|rule| rule.kind == kind);
    rule.map(|rule| rule.stricter).or((kind == CKA_STRONGROOM_SHARED_WITH).then_some(StricterValue::Less))
}

impl RestrictionStatement {
    /// Returns whether the statement takes something away, or is the rotation history, whose fields only ever rise.
    fn only_restricts(&self) -> bool {
        self.is_about_usage()
            || self.subject == RestrictionTarget::for_all_versions(CKA_STRONGROOM_RETIRED, WILDCARD_ID)
            || find_stricter_value(self.subject.kind).is_some_and(|stricter| stricter.restricts(&self.value))
    }

    fn says_the_same_as(&self, other: &RestrictionStatement) -> bool {
        (self.subject, &self.value, &self.except) == (other.subject, &other.value, &other.except)
    }
}

impl Restrictions {
    /// Takes in another copy of these restrictions. `series` is the ID of the key's first version.
    pub fn absorb(
        &mut self,
        writer: StatementAuthor,
        other: &Restrictions,
        series: RawId,
        authority: MergeAuthority,
    ) {
        match authority {
            MergeAuthority::MayLift => self.merge(other),
            MergeAuthority::MayNotLift => {
                let before = self.clone();
                self.merge(other);
                self.undo_relaxations(writer, &before);
            }
            MergeAuthority::MayOnlyRestrict => {
                self.take_ends_of_versions(writer, other, series);
                self.take_restricting_statements(writer, other);
            }
        }
    }

    /// Returns whether this copy has never received the statement.
    fn is_unaware_of(&self, statement: &RestrictionStatement) -> bool {
        self.version_vector.get(&statement.author).is_none_or(|known| statement.number > *known)
    }

    /// Keeps each statement that both copies have, or that the other copy has never received.
    pub(super) fn merge(&mut self, other: &Restrictions) {
        let kept =
            self.statements.iter().filter(|one| other.statements.contains(one) || other.is_unaware_of(one));
        let new =
            other.statements.iter().filter(|one| !self.statements.contains(one) && self.is_unaware_of(one));
        let mut all: Vec<_> = kept.chain(new).cloned().collect();
        all.sort_unstable();
        self.statements = all;
        for (author, number) in &other.version_vector {
            self.note_received(*author, *number);
        }
    }

    fn note_received(&mut self, author: RawId, number: u64) {
        let known = self.version_vector.entry(author).or_default();
        *known = number.max(*known);
    }

    /// Adds the other copy's new restrictions. They keep their identity, so that the owner's later change there can lift them.
    fn take_restricting_statements(&mut self, writer: StatementAuthor, other: &Restrictions) {
        let new = other.statements.iter().filter(|one| self.is_unaware_of(one));
        let (taken, left): (Vec<_>, Vec<_>) = new.partition(|one| one.only_restricts());
        for statement in taken {
            // Early releases wrote all statements of a host under one author. To note one of them as received would deny the others.
            if !left.iter().any(|one| one.author == statement.author) {
                self.statements
                    .retain(|one| one.author != statement.author || !one.says_the_same_as(statement));
                self.statements.push(statement.clone());
                self.note_received(statement.author, statement.number);
            } else if !self.statements.iter().any(|one| one.says_the_same_as(statement)) {
                self.add_statement(writer, statement.subject, &statement.value, statement.except.clone());
            }
        }
        self.statements.sort_unstable();
    }

    /// Stops the versions that the other copy has ended, without its active version, which may not exist here. If the version that
    /// is active here was retired as stolen there, it is suspended, as after a restore.
    fn take_ends_of_versions(&mut self, writer: StatementAuthor, other: &Restrictions, series: RawId) {
        let rotations = self.statements.iter().filter(|one| one.subject.kind == CKA_STRONGROOM_VERSION);
        let rotations: Vec<_> = rotations
            .filter_map(|one| Some((one.clone(), ActiveVersionRecord::parse(&one.value)?)))
            .collect();
        let mut active = vec![self.active_for(series).unwrap_or(ActiveVersion { number: 1, id: series })];
        active.extend(rotations.iter().filter_map(|(_, record)| self.active_for(record.version)));
        for ActiveVersion { number, id } in active {
            let stolen_below = other.compromised_below_for(id);
            let is_newly_stolen = number < stolen_below && self.compromised_below_for(id) < stolen_below;
            if is_newly_stolen && !self.is_suspended(id) {
                self.suspend(writer, id);
            }
        }
        for (statement, record) in rotations {
            let ended_below =
                |copy: &Restrictions| copy.active_record_for(record.version).map_or(0, |one| one.ended_below);
            // That reaches the losers of concurrent rotations, which have the active number, but no version that is made here later.
            let ended_there = ended_below(other).min(record.number.saturating_add(1));
            if ended_there > ended_below(self) {
                let value = ActiveVersionRecord { ended_below: ended_there, ..record }.encode();
                self.add_statement(writer, statement.subject, &value, statement.except);
            }
        }
    }

    /// After a merge into `before`, repeats each of its statements that the merge has relaxed for some version.
    fn undo_relaxations(&mut self, writer: StatementAuthor, before: &Restrictions) {
        for old in &before.statements {
            let is_as_strict = |one: &RestrictionStatement| {
                (one.subject, &one.value) == (old.subject, &old.value)
                    && one.except.iter().all(|id| old.except.contains(id))
            };
            if old.is_about_usage() && !self.statements.iter().any(is_as_strict) {
                self.add_statement(writer, old.subject, &old.value, old.except.clone());
            }
            let Some(stricter) = find_stricter_value(old.subject.kind) else { continue };
            let is_relaxed = |version| {
                let subject = RestrictionTarget { version, ..old.subject };
                before.statements_for(subject).any(|one| one == old)
                    && self
                        .strictest_value(stricter, subject)
                        .is_none_or(|now| stricter.pick_stricter(now, &old.value) != now)
            };
            let exempt = self.statements.iter().flat_map(|one| one.except.iter().copied());
            if exempt.filter(|id| !super::owners::is_marker(id)).chain([old.subject.version]).any(is_relaxed)
            {
                self.add_statement(writer, old.subject, &old.value, old.except.clone());
            }
        }
    }
}

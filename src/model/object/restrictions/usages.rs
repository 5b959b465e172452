//! The usages, such as CKA_SIGN, that the owner of a key has turned off.
//!
//! A restore or a conflict can bring back a revision of the key in which such a usage is true. The statements here then keep it
//! off, as a mask ([`Object::has_usage`]). They never change the key's attributes, because the key rules judge a key by what it
//! could do. Two sites might each remove one data usage, and so together make a key that seems only ever to have wrapped.
//!
//! A usage belongs to one version. If that is the key's only current version, a second statement binds the later versions too,
//! because another site may rotate the key without knowing of the change. It also binds those with the same number, one of which
//! becomes active if both sites have rotated the key.

use super::{RawId, RestrictionStatement, RestrictionTarget, Restrictions, StatementAuthor, WILDCARD_ID};
use crate::object::attribute::USAGES;
use crate::object::family::ActiveVersion;
use crate::object::{AttributeType, Object, Template, Value, version};

/// Returns the usages that `changes` sets to `value`.
fn find_usages_set_to(changes: &Template, value: bool) -> impl Iterator<Item = AttributeType> {
    USAGES.into_iter().filter(move |usage| changes.contains(&(*usage, Value::Bool(value))))
}

impl RestrictionStatement {
    pub(super) fn is_about_usage(&self) -> bool {
        USAGES.contains(&self.subject.kind)
    }

    /// For a statement that binds later versions: the version whose owner made it.
    fn origin(&self) -> Option<ActiveVersion> {
        let (number, id) = self.value.split_first_chunk()?;
        Some(ActiveVersion { number: u64::from_be_bytes(*number), id: id.try_into().ok()? })
    }

    fn binds_number(&self, number: u64) -> bool {
        self.origin().is_none_or(|origin| number >= origin.number)
    }
}

impl Restrictions {
    /// Records the usages that `changes` turns off, and those that it turns on again. `key` is the version `id` before the change.
    /// `is_only_current` says that it is not retired, and that all other versions are.
    pub fn record_usage_changes(
        &mut self,
        writer: StatementAuthor,
        changes: &Template,
        key: &Object,
        id: RawId,
        is_only_current: bool,
    ) {
        let number = version::number(key);
        for kind in find_usages_set_to(changes, false) {
            let own = RestrictionTarget { kind, user: WILDCARD_ID, version: id };
            self.add_statement(writer, own, &[0], Vec::new());
            if is_only_current {
                let origin = [&number.to_be_bytes()[..], &id].concat();
                // Those that are known here are retired, and keep their usages like any other retired version.
                let same_number = self.listed_versions().filter(|one| one.number == number && one.id != id);
                let same_number = same_number.map(|one| one.id).collect();
                self.add_statement(
                    writer,
                    RestrictionTarget { version: WILDCARD_ID, ..own },
                    &origin,
                    same_number,
                );
            }
        }
        // Only a change that was checked against the mask may lift it.
        for kind in find_usages_set_to(changes, true).filter(|kind| key.is_withdrawn(*kind)) {
            self.statements.retain(|one| {
                let is_own = one.subject.version == id || one.origin().is_some_and(|origin| origin.id == id);
                one.subject.kind != kind || !is_own
            });
            self.except(writer, id, |one| one.subject.kind == kind && one.binds_number(number));
        }
    }

    /// Returns the usages that are turned off for the version with this ID and number.
    pub(super) fn withdrawn_usages(&self, id: RawId, number: u64) -> impl Iterator<Item = AttributeType> {
        let binding = self
            .statements
            .iter()
            .filter(move |one| one.is_about_usage() && one.applies_to(id) && one.binds_number(number));
        binding.map(|one| one.subject.kind)
    }

    /// Returns the version `id` as the rules must see it, when they decide whether `changes` may turn a usage on.
    ///
    /// Each usage that was turned off for this very version counts as false. So it returns only where a new one is allowed, and
    /// does not make a related one seem harmless. That is not so for a version that another site made, which may protect data by
    /// now, nor for a closed key, whose usages only its approvers may take. Those are judged by their attributes.
    pub fn prepare_to_lift(&self, key: &Object, id: RawId, changes: &Template) -> Object {
        let mut before = key.clone();
        for kind in USAGES.into_iter().filter(|kind| key.is_withdrawn(*kind)) {
            let own = RestrictionTarget { kind, user: WILDCARD_ID, version: id };
            if !key.is_closed() && self.statements_for(own).any(|one| one.origin().is_none()) {
                before.set(kind, Value::Bool(false));
            }
        }
        find_usages_set_to(changes, true).for_each(|kind| before.set_withdrawn(kind, false));
        before
    }
}

//! Reconciles a key's restrictions record with its attributes, for compatibility with older releases that know only the
//! attributes.
//!
//! A changed restriction is written both to the record and to the attributes of each key version, so that older
//! releases enforce it too. If an older release later writes a stricter attribute, that attribute overrides the record.
//! The token detects which release last wrote a key (`token/objects/restrictions.rs`).

use super::{
    RESTRICTION_RULES, RawId, RestrictionRule, Restrictions, StatementSubject, WILDCARD_ID, bytes,
    set_attribute_bytes,
};
use crate::object::{Object, Template, version};
use cryptoki_sys::CKA_END_DATE;

/// A marker in a statement's exception list, which matches no real key version. It means that the statement's author
/// also wrote the value to the attributes of every affected version. Older releases preserve the marker but never set
/// it, because they changed the attributes of only one version.
pub(super) const WRITTEN_TO_VERSIONS_MARKER: RawId = [0xff; 16];

/// The restrictions that an owner can lift.
fn liftable_rules() -> impl Iterator<Item = &'static RestrictionRule> {
    RESTRICTION_RULES.iter().filter(|rule| !rule.is_permanent)
}

/// Whether a key's own attributes restrict it in a way that an owner can lift.
pub fn has_liftable_restriction(object: &Object) -> bool {
    liftable_rules().any(|rule| !matches!(bytes(object, rule.kind)[..], [] | [0]))
}

/// Applies an owner's changes of restrictions to another version of the key.
pub fn apply_restriction_changes(changes: &Template, object: &mut Object) {
    for rule in RESTRICTION_RULES {
        let Some((_, value)) = changes.iter().find(|(kind, _)| *kind == rule.kind) else { continue };
        let (new, own) = (value.to_c(), bytes(object, rule.kind));
        set_attribute_bytes(
            object,
            rule.kind,
            if rule.is_permanent { rule.stricter.pick_stricter(&new, &own) } else { &new },
        );
    }
}

impl Restrictions {
    /// The restrictions for which a version's own attribute is stricter than the record.
    fn rules_with_stricter_attribute(
        &self,
        object: &Object,
        id: RawId,
    ) -> impl Iterator<Item = &'static RestrictionRule> {
        // A retired version always keeps its own end date.
        let rules = liftable_rules().filter(|rule| rule.kind != CKA_END_DATE || !version::is_retired(object));
        rules.filter(move |rule| {
            let own = bytes(object, rule.kind);
            self.value(rule, id)
                .is_some_and(|recorded| rule.stricter.pick_stricter(recorded, &own) != recorded)
        })
    }

    pub fn has_stricter_attribute(&self, object: &Object, id: RawId) -> bool {
        self.rules_with_stricter_attribute(object, id).next().is_some()
    }

    /// Like [`Restrictions::apply`], for a key version that an older release wrote last. An attribute that is stricter
    /// than the record is kept if it is certain to be newer than the record. That is the case for the active version,
    /// to which every release writes each change. For other versions it is the case only if all statements carry
    /// `WRITTEN_TO_VERSIONS_MARKER`.
    pub fn apply_keeping_stricter(&self, object: &mut Object, id: RawId) {
        let is_active = self.active_version_id().map_or(version::number(object) == 1, |active| active == id);
        let was_written = |rule: &&RestrictionRule| {
            let mut statements =
                self.statements_for(StatementSubject { kind: rule.kind, user: WILDCARD_ID, version: id });
            is_active && !version::is_retired(object)
                || statements.all(|one| one.except.contains(&WRITTEN_TO_VERSIONS_MARKER))
        };
        let stricter = self.rules_with_stricter_attribute(object, id).filter(was_written);
        let stricter: Vec<_> = stricter.map(|rule| (rule.kind, bytes(object, rule.kind))).collect();
        self.apply(object, id);
        stricter.iter().for_each(|(kind, value)| set_attribute_bytes(object, *kind, value));
    }

    /// Whether any liftable restriction has changed compared with the `earlier` state of this record.
    pub fn changed_since(&self, earlier: &Restrictions) -> bool {
        let is_liftable = |kind| liftable_rules().any(|rule| rule.kind == kind);
        self.statements.iter().any(|one| is_liftable(one.subject.kind) && !earlier.statements.contains(one))
    }
}

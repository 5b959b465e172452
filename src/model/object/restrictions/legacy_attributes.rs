//! Reconciles a key's restrictions record with its attributes, for compatibility with older releases that know only the
//! attributes.
//!
//! A changed restriction is written both to the record and to the attributes of each key version, so that older
//! releases enforce it too. If an older release later writes a stricter attribute, that attribute overrides the record.
//! The token detects which release last wrote a key (`token/objects/restrictions.rs`).

use super::{
    RESTRICTION_RULES, RawId, RestrictionRule, RestrictionTarget, Restrictions, WILDCARD_ID, bytes,
    set_attribute_bytes,
};
use crate::object::{Object, Template, version};
use cryptoki_sys::CKA_END_DATE;

/// A placeholder ID in a restriction statement's list of exempt key versions; it matches no real version. It signals
/// that the writing host also stored the value in the attributes of every affected key version. Older releases, which
/// updated only one version, preserve the marker but never set it.
pub(super) const WRITTEN_TO_VERSIONS_MARKER: RawId = [0xff; 16];

/// Returns the rules for the reversible restrictions, which a key's owner can remove again (such as suspension).
fn reversible_restriction_rules() -> impl Iterator<Item = &'static RestrictionRule> {
    RESTRICTION_RULES.iter().filter(|rule| !rule.is_permanent)
}

/// Returns whether a key's attributes contain a reversible restriction: suspension, a start or end date, or auditing of
/// use.
pub fn has_reversible_restriction(object: &Object) -> bool {
    reversible_restriction_rules().any(|rule| !matches!(bytes(object, rule.kind)[..], [] | [0]))
}

/// Applies the restriction attributes in `changes` to `object`, another version of the changed key. An irreversible
/// restriction is only ever tightened.
pub fn apply_restriction_changes(changes: &Template, object: &mut Object) {
    for rule in RESTRICTION_RULES {
        let Some((_, value)) = changes.iter().find(|(kind, _)| *kind == rule.kind) else { continue };
        let (new, own) = (value.to_c(), bytes(object, rule.kind));
        let value =
            if rule.is_permanent_for(object) { rule.stricter.pick_stricter(&new, &own) } else { &new };
        set_attribute_bytes(object, rule.kind, value);
    }
}

impl Restrictions {
    /// Returns the reversible restrictions for which the key version `object` has a stricter attribute value than the
    /// restrictions record.
    fn rules_with_stricter_attribute(
        &self,
        object: &Object,
        id: RawId,
    ) -> impl Iterator<Item = &'static RestrictionRule> {
        // A retired version always keeps its own end date.
        let rules = reversible_restriction_rules()
            .filter(|rule| rule.kind != CKA_END_DATE || !version::is_retired(object));
        rules.filter(move |rule| {
            let own = bytes(object, rule.kind);
            self.value(rule, id)
                .is_some_and(|recorded| rule.stricter.pick_stricter(recorded, &own) != recorded)
        })
    }

    pub fn has_stricter_attribute(&self, object: &Object, id: RawId) -> bool {
        self.rules_with_stricter_attribute(object, id).next().is_some()
    }

    /// Like [`Restrictions::apply`], for a key version that was last written by an older release. If one of its
    /// attributes is stricter than the restrictions record and is known to be newer, that attribute is kept.
    ///
    /// An attribute is known to be newer in two cases: the version is the active one, to which every release writes
    /// each change, or all statements about it carry `WRITTEN_TO_VERSIONS_MARKER`.
    pub fn apply_but_keep_stricter_attributes(&self, object: &mut Object, id: RawId) {
        let is_active = self.active_version_id().map_or(version::number(object) == 1, |active| active == id);
        let was_written = |rule: &&RestrictionRule| {
            let mut statements =
                self.statements_for(RestrictionTarget { kind: rule.kind, user: WILDCARD_ID, version: id });
            is_active && !version::is_retired(object)
                || statements.all(|one| one.except.contains(&WRITTEN_TO_VERSIONS_MARKER))
        };
        let stricter = self.rules_with_stricter_attribute(object, id).filter(was_written);
        let stricter: Vec<_> = stricter.map(|rule| (rule.kind, bytes(object, rule.kind))).collect();
        self.apply(object, id);
        stricter.iter().for_each(|(kind, value)| set_attribute_bytes(object, *kind, value));
    }

    /// Returns whether any reversible restriction (such as suspension) has changed since the `earlier` copy of this
    /// record.
    pub fn changed_since(&self, earlier: &Restrictions) -> bool {
        let is_liftable = |kind| reversible_restriction_rules().any(|rule| rule.kind == kind);
        self.statements.iter().any(|one| is_liftable(one.subject.kind) && !earlier.statements.contains(one))
    }
}

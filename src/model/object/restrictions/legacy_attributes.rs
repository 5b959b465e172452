//! Reconciles the restrictions record with a key's own attributes, which are all that builds without such records know.
//!
//! A change of a restriction is written to the record and to the attributes of each version, so that those builds enforce it.
//! If one of them later writes a stricter attribute, that wins over the record. The token tells which build wrote a key last
//! (`token/objects/restrictions.rs`).

use super::{ALL, RULES, RawId, Restrictions, Rule, Subject, bytes, set};
use crate::object::{Object, Template, version};
use cryptoki_sys::CKA_END_DATE;

/// In a statement's list of exceptions, which no version matches: its author also wrote the value to the attributes of all
/// versions concerned. Released builds keep it, and do not set it: they changed the attributes of one version only.
pub(super) const WRITTEN_TO_VERSIONS: RawId = [0xff; 16];

/// The restrictions that an owner can lift.
fn liftable() -> impl Iterator<Item = &'static Rule> {
    RULES.iter().filter(|rule| !rule.is_permanent)
}

/// Whether a key's own attributes restrict it in a way that an owner can lift.
pub fn has_liftable_restriction(object: &Object) -> bool {
    liftable().any(|rule| !matches!(bytes(object, rule.kind)[..], [] | [0]))
}

/// Applies an owner's changes of restrictions to another version of the key.
pub fn apply_changes(changes: &Template, object: &mut Object) {
    for rule in RULES {
        let Some((_, value)) = changes.iter().find(|(kind, _)| *kind == rule.kind) else { continue };
        let (new, own) = (value.to_c(), bytes(object, rule.kind));
        set(object, rule.kind, if rule.is_permanent { rule.stricter.pick(&new, &own) } else { &new });
    }
}

impl Restrictions {
    /// The restrictions for which a version's own attribute is stricter than the record.
    fn exceeded(&self, object: &Object, id: RawId) -> impl Iterator<Item = &'static Rule> {
        // A retired version always keeps its own end date.
        let rules = liftable().filter(|rule| rule.kind != CKA_END_DATE || !version::is_retired(object));
        rules.filter(move |rule| {
            let own = bytes(object, rule.kind);
            self.value(rule, id).is_some_and(|recorded| rule.stricter.pick(recorded, &own) != recorded)
        })
    }

    pub fn is_exceeded_by(&self, object: &Object, id: RawId) -> bool {
        self.exceeded(object, id).next().is_some()
    }

    /// As [`Restrictions::apply`], for a version that an older build wrote last. A stricter attribute stays if it must be
    /// newer than the record: every build writes a change to the active version, but not every build to the others.
    pub fn apply_keeping_stricter(&self, object: &mut Object, id: RawId) {
        let is_active = self.active_version_id().map_or(version::number(object) == 1, |active| active == id);
        let was_written = |rule: &&Rule| {
            let mut statements = self.statements_for(Subject { kind: rule.kind, user: ALL, version: id });
            is_active && !version::is_retired(object)
                || statements.all(|one| one.except.contains(&WRITTEN_TO_VERSIONS))
        };
        let stricter = self.exceeded(object, id).filter(was_written);
        let stricter: Vec<_> = stricter.map(|rule| (rule.kind, bytes(object, rule.kind))).collect();
        self.apply(object, id);
        stricter.iter().for_each(|(kind, value)| set(object, *kind, value));
    }

    /// Whether a liftable restriction was changed since the record was as `earlier`.
    pub fn changed_since(&self, earlier: &Restrictions) -> bool {
        let is_liftable = |kind| liftable().any(|rule| rule.kind == kind);
        self.statements.iter().any(|one| is_liftable(one.subject.kind) && !earlier.statements.contains(one))
    }
}

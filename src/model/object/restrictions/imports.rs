//! Merges restrictions that come from a backup or a clone, where somebody other than the owner may have lifted some.

use super::{
    RESTRICTION_RULES, RestrictionStatement, RestrictionTarget, Restrictions, StatementAuthor, StricterValue,
};
use crate::object::attribute::{AttributeType, CKA_STRONGROOM_SHARED_WITH};

fn find_stricter_value(kind: AttributeType) -> Option<StricterValue> {
    let rule = RESTRICTION_RULES.iter().find(|rule| rule.kind == kind);
    rule.map(|rule| rule.stricter).or((kind == CKA_STRONGROOM_SHARED_WITH).then_some(StricterValue::Less))
}

impl Restrictions {
    /// After a merge into `before`, repeats each of its statements that the merge has relaxed for some version.
    pub fn undo_relaxations(&mut self, writer: StatementAuthor, before: &Restrictions) {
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

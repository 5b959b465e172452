//! Turns a key's usages off and on, and passes their withdrawal on to copies. `model/object/restrictions/usages.rs` says why a
//! withdrawn usage is a mask.

use super::restrictions;
use crate::policy::attacks;
use crate::records::object::DecryptedObject;
use crate::{Access, Token};
use std::borrow::Cow;
use strongroom_base::error::Result;
use strongroom_model::object::attribute::USAGES;
use strongroom_model::object::{Object, Template, Value, version};
use strongroom_store::WriteTransaction;

/// States in the key's restrictions which usages `changes` turns off or on.
pub(super) fn record_changes(
    change: &mut WriteTransaction<'_>,
    found: &DecryptedObject,
    changes: &Template,
    is_only_current: bool,
) -> Result<()> {
    restrictions::update_for_owner(change, found, |restrictions, author| {
        restrictions.record_usage_changes(
            author,
            changes,
            found.key.object(),
            found.header.id.0,
            is_only_current,
        )
    })
}

impl Token {
    /// Returns whether this version is not retired, and all others of its owner are.
    pub(super) fn is_only_current_version(
        &self,
        access: Access<'_>,
        found: &DecryptedObject,
    ) -> Result<bool> {
        let is_retired = |one: &DecryptedObject| version::is_retired(one.key.object());
        Ok(!is_retired(found) && self.find_other_own_versions(access, found)?.iter().all(is_retired))
    }

    /// Returns the object that `changes` applies to. It differs from `key` if they turn a usage on while any is withdrawn.
    pub(super) fn prepare_to_lift_usages<'a>(
        &self,
        found: Option<&DecryptedObject>,
        key: &'a Object,
        changes: &Template,
    ) -> Result<Cow<'a, Object>> {
        let turns_on = USAGES
            .into_iter()
            .any(|usage| !key.has_usage(usage) && changes.contains(&(usage, Value::Bool(true))));
        let has_withdrawals = USAGES.into_iter().any(|usage| key.is_withdrawn(usage));
        let Some(found) = found.filter(|_| turns_on && has_withdrawals) else {
            return Ok(Cow::Borrowed(key));
        };
        let id = found.header.id;
        let recorded = self.load_key_restrictions(&*self.store()?, key, id)?;
        Ok(recorded
            .map_or(Cow::Borrowed(key), |recorded| Cow::Owned(recorded.prepare_to_lift(key, id.0, changes))))
    }

    /// Returns the object that a copy of `key` is made from. A copy has no statements of its own, so it loses the withdrawn usages
    /// in its attributes. Fails with `AttributeReadOnly` if the key rules forbid that.
    pub(super) fn remove_withdrawn_usages<'a>(&self, key: &'a Object) -> Result<Cow<'a, Object>> {
        let source = key.without_withdrawn_usages();
        if let Cow::Owned(source) = &source {
            attacks::check_attribute_change(self.relaxed_rules(), key, source).map_err(|error| {
                error.because("a copy would break the key rules with the usages that this key has left")
            })?;
        }
        Ok(source)
    }
}

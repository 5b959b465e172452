//! Implements the slot option `defaults`, which gives attributes missing from a template the default values of another
//! token (`object/defaults.rs`), as far as the key-protection rules allow.
//!
//! A default is added to the template, so every rule treats it as if the program had requested it, and it cannot yield
//! a key that the program could not have requested. Explicit attributes take precedence, and a default never makes a
//! call fail. [`SKIPPED_DEFAULTS`] lists the defaults that would stop a key from doing what it was requested for. Any
//! other default that a rule rejects is skipped individually. A skipped attribute gets Strongroom's own default.
//!
//! A new rule that applies when a key is used, rather than created, needs a row in [`SKIPPED_DEFAULTS`].

#[cfg(test)]
mod tests;

use crate::Token;
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::config::{AllowSwitch, AllowedSwitches, Defaults};
use strongroom_model::object::template::{Origin, attribute_label};
use strongroom_model::object::{AttributeType, Template, Value, defaults};

/// Attribute defaults of an emulated token that are not applied to certain keys, because they would stop the key from
/// doing what the program requested.
pub struct SkippedDefaults {
    defaults: &'static [(AttributeType, bool)],
    /// A description of the keys affected.
    pub applies_to: &'static str,
    pub reason: &'static str,
    /// The `[slot.allow]` switch that causes these defaults to be applied instead of skipped.
    pub switch: AllowSwitch,
    condition: fn(&NewObject<'_>) -> bool,
}

const DATA_USAGES: [AttributeType; 4] = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY];
const KEY_MANAGEMENT_USAGES: [AttributeType; 2] = [CKA_WRAP, CKA_UNWRAP];

const SKIPPED_DEFAULTS: &[SkippedDefaults] = &[
    SkippedDefaults {
        defaults: &[
            (CKA_SENSITIVE, true),
            (CKA_SENSITIVE, false),
            (CKA_EXTRACTABLE, true),
            (CKA_EXTRACTABLE, false),
        ],
        applies_to: "a secret key that a program imports as a session object for key derivation",
        reason: "the key must be readable, or no key derived from it could be read",
        switch: AllowSwitch::Loosening,
        condition: |new| {
            let is_imported = new.class == CKO_SECRET_KEY && new.origin == Origin::Created;
            is_imported && new.requests_any(&[CKA_DERIVE]) && !new.requests_any(&[CKA_TOKEN])
        },
    },
    SkippedDefaults {
        defaults: &[(CKA_EXTRACTABLE, true)],
        applies_to: "an AES key whose template sets CKA_WRAP",
        reason: "an extractable key cannot wrap sensitive keys",
        switch: AllowSwitch::ForeignWrappingKeys,
        condition: |new| new.is_cipher_key() && new.requests_any(&[CKA_WRAP]),
    },
    SkippedDefaults {
        defaults: &[(CKA_ENCRYPT, true), (CKA_DECRYPT, true), (CKA_SIGN, true), (CKA_VERIFY, true)],
        applies_to: "an AES key whose template enables wrapping or unwrapping, but no data usage",
        reason: "a key with a data usage cannot wrap sensitive keys or unwrap any key",
        switch: AllowSwitch::WrapAndDecrypt,
        condition: |new| {
            new.is_cipher_key() && new.requests_any(&KEY_MANAGEMENT_USAGES) && !new.requests_any(&DATA_USAGES)
        },
    },
    SkippedDefaults {
        defaults: &[
            (CKA_ENCRYPT, true),
            (CKA_DECRYPT, true),
            (CKA_SIGN, true),
            (CKA_VERIFY, true),
            (CKA_WRAP, true),
            (CKA_UNWRAP, true),
        ],
        applies_to: "a secret key whose template sets CKA_DERIVE",
        reason: "other usages could reveal the values that the key derives",
        switch: AllowSwitch::Loosening,
        condition: |new| new.class == CKO_SECRET_KEY && new.requests_any(&[CKA_DERIVE]),
    },
    SkippedDefaults {
        defaults: &[(CKA_UNWRAP, true)],
        applies_to: "an AES key with a data usage, such as encryption",
        reason: "a key with a data usage cannot unwrap keys",
        switch: AllowSwitch::WrapAndDecrypt,
        condition: |new| new.is_cipher_key() && has_any_flag_set(&new.completed, &DATA_USAGES),
    },
    SkippedDefaults {
        defaults: &[(CKA_WRAP, true), (CKA_UNWRAP, true)],
        applies_to: "a sensitive, extractable AES or private key whose template does not enable wrapping or unwrapping",
        reason: "a key that can wrap or unwrap can only be exported under CKA_TRUSTED keys",
        switch: AllowSwitch::WrapWrappingKeys,
        condition: |new| {
            let guards = new.is_cipher_key() || new.class == CKO_PRIVATE_KEY;
            guards && new.is_extractable_and_sensitive() && !new.requests_any(&KEY_MANAGEMENT_USAGES)
        },
    },
];

impl SkippedDefaults {
    /// Returns the names of the attributes for which the emulated `token` has these defaults.
    pub fn format_attribute_names(&self, token: Defaults) -> String {
        let matching = self.defaults.iter().filter(|default| defaults::has_default(token, **default));
        matching.map(|(kind, _)| attribute_label(*kind)).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the emulated token's defaults that are skipped in a slot with these switches.
pub fn skipped_defaults(
    token: Defaults,
    allowed: AllowedSwitches,
) -> impl Iterator<Item = &'static SkippedDefaults> {
    SKIPPED_DEFAULTS
        .iter()
        .filter(move |row| !allowed.has(row.switch) && !row.format_attribute_names(token).is_empty())
}

/// A new object whose template is being filled with defaults.
struct NewObject<'a> {
    class: u64,
    key_type: Option<u64>,
    origin: Origin,
    /// The template as the program passed it.
    requested: &'a Template,
    completed: Template,
}

fn get_ulong_attribute(template: &Template, kind: AttributeType) -> Option<u64> {
    template.iter().find_map(|one| match one {
        (found, Value::Ulong(get_ulong_attribute)) if *found == kind => Some(*get_ulong_attribute),
        _ => None,
    })
}

fn has_attribute(template: &Template, kind: AttributeType) -> bool {
    template.iter().any(|(present, _)| *present == kind)
}

fn has_any_flag_set(template: &Template, flags: &[AttributeType]) -> bool {
    flags.iter().any(|flag| template.contains(&(*flag, Value::Bool(true))))
}

impl NewObject<'_> {
    /// Returns whether the key is a cipher key. The other secret keys that have defaults are only for MACs and
    /// derivation.
    fn is_cipher_key(&self) -> bool {
        matches!(self.key_type, Some(CKK_AES | CKK_DES3))
    }

    fn requests_any(&self, flags: &[AttributeType]) -> bool {
        has_any_flag_set(self.requested, flags)
    }

    fn is_extractable_and_sensitive(&self) -> bool {
        let is_open = self.completed.contains(&(CKA_SENSITIVE, Value::Bool(false)));
        has_any_flag_set(&self.completed, &[CKA_EXTRACTABLE]) && !is_open
    }

    fn accepts_default(&self, allowed: AllowedSwitches, default: (AttributeType, bool)) -> bool {
        let is_skipped_by = |row: &SkippedDefaults| {
            row.defaults.contains(&default) && !allowed.has(row.switch) && (row.condition)(self)
        };
        !SKIPPED_DEFAULTS.iter().any(is_skipped_by)
    }

    /// Adds the emulated token's attribute defaults to the template one at a time. Omits those that would defeat the
    /// program's request or that a key-protection rule rejects.
    fn fill_defaults(
        mut self,
        allowed: AllowedSwitches,
        defaults: impl Iterator<Item = (AttributeType, bool)>,
        is_accepted: impl Fn(&Template) -> bool,
    ) -> Template {
        for (kind, value) in defaults {
            if has_attribute(self.requested, kind) || !self.accepts_default(allowed, (kind, value)) {
                continue;
            }
            self.completed.push((kind, Value::Bool(value)));
            if !is_accepted(&self.completed) {
                self.completed.pop();
            }
        }
        self.completed
    }
}

/// Adds the emulated token's defaults to a template. `class` and `key_type` are those implied by the call, if any.
/// `validate` checks a complete template as the call would, without side effects. It is called once with all defaults
/// and, if that fails, once per default.
pub(crate) fn apply_defaults<T>(
    token: Defaults,
    allowed: AllowedSwitches,
    origin: Origin,
    class: Option<u64>,
    key_type: Option<u64>,
    template: Template,
    validate: impl Fn(Template) -> Result<T>,
) -> Template {
    let Some(class) = class.or_else(|| get_ulong_attribute(&template, CKA_CLASS)) else { return template };
    let key_type = get_ulong_attribute(&template, CKA_KEY_TYPE).or(key_type);
    let defaults = || defaults::defaults_for_object(token, class, key_type, origin == Origin::Generated);
    let new = || NewObject { class, key_type, origin, requested: &template, completed: template.clone() };
    let is_accepted = |template: &Template| validate(template.clone()).is_ok();
    let completed = new().fill_defaults(allowed, defaults(), |_| true);
    if is_accepted(&completed) { completed } else { new().fill_defaults(allowed, defaults(), is_accepted) }
}

impl Token {
    /// Calls [`apply_defaults`] with this slot's configuration. The template is unchanged if no other token is
    /// emulated.
    pub fn apply_slot_defaults<T>(
        &self,
        origin: Origin,
        class: Option<u64>,
        key_type: Option<u64>,
        template: Template,
        validate: impl Fn(Template) -> Result<T>,
    ) -> Template {
        match self.config().defaults {
            Some(token) => {
                apply_defaults(token, self.relaxed_rules(), origin, class, key_type, template, validate)
            }
            None => template,
        }
    }
}

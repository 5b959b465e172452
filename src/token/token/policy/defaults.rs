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

use crate::token::Token;
use cryptoki_sys::*;
use strongroom_base::error::{Result, succeeds};
use strongroom_model::config::{Allowed, Defaults, Switch};
use strongroom_model::object::template::{Origin, named};
use strongroom_model::object::{AttributeType, Template, Value, defaults};

/// Defaults that are skipped for certain keys, because they would defeat what the program requested.
pub struct LeftOut {
    defaults: &'static [(AttributeType, bool)],
    /// A description of the keys affected.
    pub of: &'static str,
    pub why: &'static str,
    /// The switch under which these defaults are applied after all.
    pub switch: Switch,
    holds: fn(&New<'_>) -> bool,
}

const DATA_USES: [AttributeType; 4] = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY];
const KEY_USES: [AttributeType; 2] = [CKA_WRAP, CKA_UNWRAP];

const LEFT_OUT: &[LeftOut] = &[
    LeftOut {
        defaults: &[
            (CKA_SENSITIVE, true),
            (CKA_SENSITIVE, false),
            (CKA_EXTRACTABLE, true),
            (CKA_EXTRACTABLE, false),
        ],
        of: "a secret key that a program brings into a session to derive from",
        why: "it can be read, or nothing that is derived from it could be",
        switch: Switch::Loosening,
        holds: |new| {
            let brought = new.class == CKO_SECRET_KEY && new.origin == Origin::Created;
            brought && new.asks(&[CKA_DERIVE]) && !new.asks(&[CKA_TOKEN])
        },
    },
    LeftOut {
        defaults: &[(CKA_EXTRACTABLE, true)],
        of: "an AES key that is asked to wrap",
        why: "one that may leave wraps no sensitive key",
        switch: Switch::ForeignWrappingKeys,
        holds: |new| new.has_cipher() && new.asks(&[CKA_WRAP]),
    },
    LeftOut {
        defaults: &[(CKA_ENCRYPT, true), (CKA_DECRYPT, true), (CKA_SIGN, true), (CKA_VERIFY, true)],
        of: "an AES key that is asked to wrap or unwrap, and not to work on data",
        why: "one that works on data wraps no sensitive key and unwraps nothing",
        switch: Switch::WrapAndDecrypt,
        holds: |new| new.has_cipher() && new.asks(&KEY_USES) && !new.asks(&DATA_USES),
    },
    LeftOut {
        defaults: &[
            (CKA_ENCRYPT, true),
            (CKA_DECRYPT, true),
            (CKA_SIGN, true),
            (CKA_VERIFY, true),
            (CKA_WRAP, true),
            (CKA_UNWRAP, true),
        ],
        of: "a secret key that is asked to derive",
        why: "other uses would tell what it derives",
        switch: Switch::Loosening,
        holds: |new| new.class == CKO_SECRET_KEY && new.asks(&[CKA_DERIVE]),
    },
    LeftOut {
        defaults: &[(CKA_UNWRAP, true)],
        of: "an AES key that works on data",
        why: "it unwraps nothing",
        switch: Switch::WrapAndDecrypt,
        holds: |new| new.has_cipher() && has_any(&new.whole, &DATA_USES),
    },
    LeftOut {
        defaults: &[(CKA_WRAP, true), (CKA_UNWRAP, true)],
        of: "a sensitive AES or private key that may leave, and is not asked to wrap or unwrap",
        why: "one that does so leaves under CKA_TRUSTED keys only",
        switch: Switch::WrapWrappingKeys,
        holds: |new| {
            let guards = new.has_cipher() || new.class == CKO_PRIVATE_KEY;
            guards && new.leaves_sensitive() && !new.asks(&KEY_USES)
        },
    },
];

impl LeftOut {
    /// Returns the names of the attributes for which the emulated `token` has these defaults.
    pub fn attributes(&self, token: Defaults) -> String {
        let given = self.defaults.iter().filter(|default| defaults::gives(token, **default));
        given.map(|(kind, _)| named(*kind)).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the emulated token's defaults that are skipped in a slot with these switches.
pub fn left_out(token: Defaults, allowed: Allowed) -> impl Iterator<Item = &'static LeftOut> {
    LEFT_OUT.iter().filter(move |row| !allowed.has(row.switch) && !row.attributes(token).is_empty())
}

/// A new object whose template is being filled with defaults.
struct New<'a> {
    class: u64,
    key_type: Option<u64>,
    origin: Origin,
    /// The template as the program passed it.
    asked: &'a Template,
    whole: Template,
}

fn number(template: &Template, kind: AttributeType) -> Option<u64> {
    template.iter().find_map(|one| match one {
        (found, Value::Ulong(number)) if *found == kind => Some(*number),
        _ => None,
    })
}

fn says(template: &Template, kind: AttributeType) -> bool {
    template.iter().any(|(said, _)| *said == kind)
}

fn has_any(template: &Template, flags: &[AttributeType]) -> bool {
    flags.iter().any(|flag| template.contains(&(*flag, Value::Bool(true))))
}

impl New<'_> {
    /// Returns whether the key is a cipher key. The other secret keys that have defaults are only for MACs and
    /// derivation.
    fn has_cipher(&self) -> bool {
        matches!(self.key_type, Some(CKK_AES | CKK_DES3))
    }

    fn asks(&self, flags: &[AttributeType]) -> bool {
        has_any(self.asked, flags)
    }

    fn leaves_sensitive(&self) -> bool {
        let is_open = self.whole.contains(&(CKA_SENSITIVE, Value::Bool(false)));
        has_any(&self.whole, &[CKA_EXTRACTABLE]) && !is_open
    }

    fn takes(&self, allowed: Allowed, default: (AttributeType, bool)) -> bool {
        let gives_way =
            |row: &LeftOut| row.defaults.contains(&default) && !allowed.has(row.switch) && (row.holds)(self);
        !LEFT_OUT.iter().any(gives_way)
    }

    /// Adds each default in turn, unless it is skipped or rejected.
    fn fill(
        mut self,
        allowed: Allowed,
        defaults: impl Iterator<Item = (AttributeType, bool)>,
        is_taken: impl Fn(&Template) -> bool,
    ) -> Template {
        for (kind, value) in defaults {
            if says(self.asked, kind) || !self.takes(allowed, (kind, value)) {
                continue;
            }
            self.whole.push((kind, Value::Bool(value)));
            if !is_taken(&self.whole) {
                self.whole.pop();
            }
        }
        self.whole
    }
}

/// Adds the emulated token's defaults to a template. `class` and `key_type` are those implied by the call, if any.
/// `validate` checks a complete template as the call would, without side effects. It is called once with all defaults
/// and, if that fails, once per default.
pub fn complete<T>(
    (token, allowed): (Defaults, Allowed),
    origin: Origin,
    (class, key_type): (Option<u64>, Option<u64>),
    template: Template,
    make: impl Fn(Template) -> Result<T>,
) -> Template {
    let Some(class) = class.or_else(|| number(&template, CKA_CLASS)) else { return template };
    let key_type = number(&template, CKA_KEY_TYPE).or(key_type);
    let defaults = || defaults::of(token, class, key_type, origin == Origin::Generated);
    let new = || New { class, key_type, origin, asked: &template, whole: template.clone() };
    let is_taken = |template: &Template| succeeds(|| make(template.clone()));
    let whole = new().fill(allowed, defaults(), |_| true);
    if is_taken(&whole) { whole } else { new().fill(allowed, defaults(), is_taken) }
}

impl Token {
    /// Calls [`apply_defaults`] with this slot's configuration. The template is unchanged if no other token is
    /// emulated.
    pub fn with_defaults<T>(
        &self,
        origin: Origin,
        made: (Option<u64>, Option<u64>),
        template: Template,
        make: impl Fn(Template) -> Result<T>,
    ) -> Template {
        match self.config().defaults {
            Some(token) => complete((token, self.allowed()), origin, made, template, make),
            None => template,
        }
    }
}

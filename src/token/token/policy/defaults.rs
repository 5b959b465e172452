//! `defaults` in a slot's configuration: attributes that a template leaves out get the values that another token gives
//! them (`object/defaults.rs`), as far as the rules against attacks allow it.
//!
//! Such a default goes into the template, so each rule judges it as if the program had asked for it. No key comes of it
//! that a program could not have asked for. What a program says wins, and a default never makes a call fail.
//! [`LEFT_OUT`] names the defaults that would keep a key from doing what it is asked for. Whatever else a rule refuses
//! is left out one by one. An attribute that is left out gets Strongroom's own default.
//!
//! To add a rule that applies when a key is used, and not when it is made: a row in [`LEFT_OUT`].

#[cfg(test)]
mod tests;

use crate::token::Token;
use cryptoki_sys::*;
use strongroom_base::error::{Result, succeeds};
use strongroom_model::config::{Allowed, Defaults, Switch};
use strongroom_model::object::template::{Origin, named};
use strongroom_model::object::{AttributeType, Template, Value, defaults};

/// Defaults that are left out, because they would prevent what a program asks for.
pub struct LeftOut {
    defaults: &'static [(AttributeType, bool)],
    /// The keys that this concerns.
    pub of: &'static str,
    pub why: &'static str,
    /// With this switch, the defaults stay.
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
    /// The names of these attributes, if that token gives them these values.
    pub fn attributes(&self, token: Defaults) -> String {
        let given = self.defaults.iter().filter(|default| defaults::gives(token, **default));
        given.map(|(kind, _)| named(*kind)).collect::<Vec<_>>().join(", ")
    }
}

/// The defaults of that token that are left out in a slot with these switches.
pub fn left_out(token: Defaults, allowed: Allowed) -> impl Iterator<Item = &'static LeftOut> {
    LEFT_OUT.iter().filter(move |row| !allowed.has(row.switch) && !row.attributes(token).is_empty())
}

/// A new object, as far as its template is complete.
struct New<'a> {
    class: u64,
    key_type: Option<u64>,
    origin: Origin,
    /// What the program asked for.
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
    /// Whether the key has a cipher. The other secret keys with defaults serve only MACs and derivations.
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

    /// Adds the defaults against which nothing speaks, one after another.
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

/// A template, completed by the defaults of that token. `class` and `key_type` are those that the call makes, if the
/// template need not name them. `make` judges a whole template as the call does, but without effects. It is called
/// once; if it refuses that template, it is called for each default.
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
    /// [`complete`] with this slot's configuration. If that names no other token, the template stays as it is.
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

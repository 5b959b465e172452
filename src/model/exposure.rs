//! Says how a key can leave the token, and which other keys it can expose. `key info`, `doctor` and every warning about that
//! ask [`assess`].
//!
//! It sees one key's present attributes, and assumes the default rules. An attribute that is unknown counts as the worse value.

use crate::flows::MIN_HIDDEN_LENGTH;
use crate::mechanism::Key;
use crate::object::attribute::{
    CKA_STRONGROOM_KEEPS_USAGES, CKA_STRONGROOM_RECIPE_UNMET, CKA_STRONGROOM_UNWRAPS_EXTRACTABLE,
};
use crate::object::{AttributeType, Value};
use crate::parent::{self, ParentPurpose};
use crate::recipe;
use cryptoki_sys::*;
use strongroom_base::hint::{Hint, hint};

/// The attributes that [`assess`] asks for.
pub const ASSESSED_ATTRIBUTES: [AttributeType; 12] = [
    CKA_ALWAYS_SENSITIVE,
    CKA_CLASS,
    CKA_DERIVE,
    CKA_EXTRACTABLE,
    CKA_LOCAL,
    CKA_NEVER_EXTRACTABLE,
    CKA_SENSITIVE,
    CKA_STRONGROOM_KEEPS_USAGES,
    CKA_STRONGROOM_RECIPE_UNMET,
    CKA_STRONGROOM_UNWRAPS_EXTRACTABLE,
    CKA_UNWRAP,
    CKA_VALUE_LEN,
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exposure {
    /// The ways in which the key can leave, or may have left. Only a key that cannot leave has none.
    pub exits: Vec<KeyExit>,
    /// `None` unless the key can unwrap, derive or agree.
    pub children: Option<ChildProtection>,
    /// What an officer's trust in the key would risk. Only a key that is fit to be trusted has none.
    pub trust_risks: Vec<TrustRisk>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyExit {
    /// It is a public key.
    Public,
    Read,
    Guessed,
    Wrapped,
    /// It was generated here as an extractable key, and is not one now.
    WrappedEarlier,
    Derived,
    /// The attributes do not tell an imported key from an unwrapped one, nor from some derived ones.
    UnknownOrigin,
}

/// Whether a program can make the keys that a parent unwraps, derives or agrees on again, in a way that reveals something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildProtection {
    Protected,
    /// What it unwraps stays hidden, but can be unwrapped again as an extractable key.
    ProtectedUnlessExported,
    /// The parent meets its recipe, but was not generated here, and so may exist without it too.
    DependsOnOrigin,
    /// The field is the kind of parent that would protect them.
    Unprotected(ParentPurpose),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrustRisk {
    /// The caller cannot see the key.
    Unseen,
    PrivateKeyElsewhere,
    PrivateKeyInToken,
    KnownOutside,
    ChangesUsages,
}

/// The attributes that the token computes for [`assess`], because the command cannot read templates.
pub const COMPUTED_ATTRIBUTES: [AttributeType; 3] =
    [CKA_STRONGROOM_RECIPE_UNMET, CKA_STRONGROOM_KEEPS_USAGES, CKA_STRONGROOM_UNWRAPS_EXTRACTABLE];

/// Returns one of the [`COMPUTED_ATTRIBUTES`]. Returns `None` for all other attributes, and if the key lacks this one.
pub fn compute_attribute(key: &Key, kind: AttributeType) -> Option<Value> {
    match kind {
        CKA_STRONGROOM_RECIPE_UNMET => recipe::unmet_requirements(key).map(Value::Ulong),
        CKA_STRONGROOM_KEEPS_USAGES => Some(Value::Bool(parent::keeps_usages(key.object()))),
        CKA_STRONGROOM_UNWRAPS_EXTRACTABLE => {
            Some(Value::Bool(!key.object().template_fixes(CKA_UNWRAP_TEMPLATE, CKA_EXTRACTABLE, false)))
        }
        _ => None,
    }
}

/// Like [`assess`], for a key at hand.
pub fn assess_key(key: &Key) -> Exposure {
    assess(|kind| compute_attribute(key, kind).or_else(|| key.object().get(kind).cloned()))
}

/// Assesses the key with these attributes. For a key that the caller cannot see, all of them are `None`.
pub fn assess(attribute: impl Fn(AttributeType) -> Option<Value>) -> Exposure {
    let is = |kind, value| attribute(kind) == Some(Value::Bool(value));
    let number = |kind| match attribute(kind) {
        Some(Value::Ulong(number)) => Some(number),
        _ => None,
    };
    let (class, is_local) = (number(CKA_CLASS), is(CKA_LOCAL, true));
    let (is_extractable, was_extractable) = (!is(CKA_EXTRACTABLE, false), !is(CKA_NEVER_EXTRACTABLE, true));
    // Only a derivation passes these two on to a key that was not generated.
    let is_derived = !is_local && (is(CKA_ALWAYS_SENSITIVE, true) || !was_extractable);
    let is_short = class == Some(CKO_SECRET_KEY) && number(CKA_VALUE_LEN) < Some(MIN_HIDDEN_LENGTH as u64);
    let exits = match class {
        Some(CKO_PUBLIC_KEY) => vec![KeyExit::Public],
        _ if is_extractable && !is(CKA_SENSITIVE, true) => vec![KeyExit::Read],
        _ => select([
            (is_short, KeyExit::Guessed),
            (is_extractable, KeyExit::Wrapped),
            (is_local && was_extractable && !is_extractable, KeyExit::WrappedEarlier),
            (is_derived, KeyExit::Derived),
            (!is_local && !is_derived, KeyExit::UnknownOrigin),
        ]),
    };
    let purpose = match (class, is(CKA_UNWRAP, true), is(CKA_DERIVE, true)) {
        (Some(CKO_SECRET_KEY), _, true) => ParentPurpose::Derive,
        (Some(CKO_SECRET_KEY), ..) => ParentPurpose::Wrap,
        (_, true, _) => ParentPurpose::Unwrap,
        _ => ParentPurpose::Agree,
    };
    let unwraps_extractable = is(CKA_UNWRAP, true) && !is(CKA_STRONGROOM_UNWRAPS_EXTRACTABLE, false);
    let children = number(CKA_STRONGROOM_RECIPE_UNMET).map(|unmet| match unmet {
        0 if exits.is_empty() && unwraps_extractable => ChildProtection::ProtectedUnlessExported,
        0 if exits.is_empty() => ChildProtection::Protected,
        0 if !is_local && !is_short => ChildProtection::DependsOnOrigin,
        _ => ChildProtection::Unprotected(purpose),
    });
    let trust_risks = match class {
        Some(CKO_PUBLIC_KEY) if !is_local => vec![TrustRisk::PrivateKeyElsewhere],
        Some(CKO_PUBLIC_KEY | CKO_PRIVATE_KEY) => vec![TrustRisk::PrivateKeyInToken],
        // A copy may have CKA_UNWRAP although this key has lost it, so only the templates count.
        Some(_) => select([
            (!exits.is_empty(), TrustRisk::KnownOutside),
            (!is(CKA_STRONGROOM_KEEPS_USAGES, true), TrustRisk::ChangesUsages),
        ]),
        None => vec![TrustRisk::Unseen],
    };
    Exposure { exits, children, trust_risks }
}

fn select<T, const N: usize>(candidates: [(bool, T); N]) -> Vec<T> {
    candidates.into_iter().filter_map(|(applies, candidate)| applies.then_some(candidate)).collect()
}

impl Exposure {
    /// Answers the question of how the key can leave the token, apart from backups and clones.
    pub fn describe_exits(&self) -> String {
        if self.exits.is_empty() {
            return "It cannot, unless a switch in [slot.allow] is or was on, or a release before 0.6.0 has used it.".to_owned();
        }
        self.exits.iter().map(|exit| exit.description()).collect::<Vec<_>>().join(" ")
    }
}

impl KeyExit {
    /// The name in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            KeyExit::Public => "public",
            KeyExit::Read => "read",
            KeyExit::Guessed => "guessed",
            KeyExit::Wrapped => "wrapped",
            KeyExit::WrappedEarlier => "wrapped-earlier",
            KeyExit::Derived => "derived",
            KeyExit::UnknownOrigin => "unknown-origin",
        }
    }

    const fn description(self) -> &'static str {
        match self {
            KeyExit::Public => "It is a public key, which whoever sees it can read.",
            KeyExit::Read => "Its owner's programs can read it.",
            KeyExit::Guessed => "It has fewer than 16 bytes, so it can be guessed.",
            KeyExit::Wrapped => "Its owner can wrap it for whoever holds a key that an officer trusts.",
            KeyExit::WrappedEarlier => {
                "It was extractable, so it may have left, and an earlier copy may still be extractable."
            }
            KeyExit::Derived => {
                "It was derived or agreed, so a program can make it again with other attributes, unless its parent prevents \
                 that. The token cannot check the parent."
            }
            KeyExit::UnknownOrigin => {
                "It was not generated here, and the token cannot check where it came from. Whoever had its file knows it. If it was \
                 unwrapped or derived, a program can make it again with other attributes, unless its parent prevents that or is gone."
            }
        }
    }
}

impl ChildProtection {
    pub fn description(self) -> Hint {
        match self {
            ChildProtection::Protected => "No program can make the keys that come from it again in a readable way.".into(),
            ChildProtection::ProtectedUnlessExported => {
                "What it unwraps stays hidden. But its users may unwrap it again as an extractable key, and wrap that for whoever \
                 holds a trusted key."
                    .into()
            }
            ChildProtection::DependsOnOrigin => {
                "It protects the keys that come from it unless somebody knows it, or can make it again with other attributes. The \
                 token cannot check that."
                    .into()
            }
            ChildProtection::Unprotected(ParentPurpose::Wrap) => {
                "Its users may be able to read a key that was wrapped under it, if they have the wrapped key. `strongroom key create \
                 NAME --for wrap` makes a key that prevents that."
                    .into()
            }
            ChildProtection::Unprotected(ParentPurpose::Unwrap) => {
                "Its users may be able to read a key that was wrapped for it, if they have the wrapped key. `strongroom key create \
                 NAME --for unwrap` makes a key that prevents that."
                    .into()
            }
            ChildProtection::Unprotected(ParentPurpose::Derive) => {
                "Its users can derive its children again with other attributes, and so may read them or what they protect. \
                 `strongroom key create NAME --for derive` makes a key that prevents that."
                    .into()
            }
            ChildProtection::Unprotected(ParentPurpose::Agree) => {
                "If it is used for key agreement, its users may be able to read the shared secrets. `strongroom key create NAME \
                 --for agree` makes a key that prevents that."
                    .into()
            }
        }
    }
}

impl TrustRisk {
    /// Says what the trust in a key exposes.
    pub const fn description(self) -> &'static str {
        match self {
            TrustRisk::Unseen => {
                "Only its owner can see it. Unless it is fit to be trusted, its users can give other keys new usages, and so read \
                 what those derive or unwrap."
            }
            TrustRisk::PrivateKeyElsewhere => {
                "If it may wrap, whoever has its private key can read every key that is extractable, or can be made again as such."
            }
            TrustRisk::PrivateKeyInToken => {
                "Its private key is or was in this token. If it may wrap, that key's users may be able to read every key that is \
                 extractable, or can be made again as such."
            }
            TrustRisk::KnownOutside => {
                "Somebody may know its value. They can read every key that is extractable, or can be made again as such."
            }
            TrustRisk::ChangesUsages => {
                "If it or a copy can unwrap, its users can give other keys new usages, and so read what those derive or unwrap."
            }
        }
    }

    /// Names the command that helps. `id` is the key's.
    pub fn advice(self, id: &str) -> Hint {
        match self {
            TrustRisk::Unseen => {
                hint!("Have its owner run `strongroom key info {id}`, which says whether it is fit.", id)
            }
            TrustRisk::PrivateKeyElsewhere => {
                "On a host, `strongroom doctor` checks that the private key is not in this token.".into()
            }
            TrustRisk::KnownOutside => {
                "`strongroom audit list --event wrap` shows the keys that have left.".into()
            }
            TrustRisk::PrivateKeyInToken | TrustRisk::ChangesUsages => {
                "`strongroom key create NAME --for wrap` makes a key that is fit to be trusted.".into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assesses a secret key of `length` bytes, whose flags are false except for `flags`.
    fn assess_secret_key(length: u64, flags: &[AttributeType]) -> Exposure {
        assess(|kind| match kind {
            CKA_CLASS => Some(Value::Ulong(CKO_SECRET_KEY)),
            CKA_VALUE_LEN => Some(Value::Ulong(length)),
            CKA_STRONGROOM_RECIPE_UNMET => Some(Value::Ulong(0)),
            _ => Some(Value::Bool(flags.contains(&kind))),
        })
    }

    #[test]
    fn each_history_has_its_exits() {
        use KeyExit::*;
        let cases: [(u64, &[AttributeType], &[KeyExit]); 8] = [
            (16, &[CKA_LOCAL, CKA_NEVER_EXTRACTABLE], &[]),
            (15, &[CKA_LOCAL, CKA_NEVER_EXTRACTABLE, CKA_SENSITIVE], &[Guessed]),
            (32, &[CKA_LOCAL, CKA_EXTRACTABLE], &[Read]),
            (32, &[CKA_LOCAL, CKA_EXTRACTABLE, CKA_SENSITIVE, CKA_WRAP_WITH_TRUSTED], &[Wrapped]),
            (32, &[CKA_LOCAL, CKA_SENSITIVE, CKA_ALWAYS_SENSITIVE], &[WrappedEarlier]),
            (32, &[CKA_SENSITIVE, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE], &[Derived]),
            (32, &[CKA_SENSITIVE], &[UnknownOrigin]),
            (32, &[CKA_SENSITIVE, CKA_EXTRACTABLE], &[Wrapped, UnknownOrigin]),
        ];
        for (length, flags, exits) in cases {
            let exposure = assess_secret_key(length, flags);
            assert_eq!(exposure.exits, exits, "{flags:x?}");
            assert_eq!(exposure.describe_exits().starts_with("It cannot"), exits.is_empty());
            assert_eq!(exposure.children == Some(ChildProtection::Protected), exits.is_empty());
            assert_eq!(exposure.trust_risks.contains(&TrustRisk::KnownOutside), !exits.is_empty());
        }
    }

    #[test]
    fn a_key_that_cannot_be_seen_is_never_called_safe() {
        let exposure = assess(|_| None);
        assert!(!exposure.exits.is_empty());
        assert_eq!(exposure.trust_risks, [TrustRisk::Unseen]);
    }
}

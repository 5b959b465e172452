//! The recipes for parent keys (`docs/specification/promise.md`).
//!
//! A key that was unwrapped, agreed or derived can be made again from the same inputs, with other attributes. A recipe
//! lists what its parent needs so that no such repetition reveals anything. A parent without it still works: refusing
//! the honest call would not stop an attacker from making their own.

use crate::mechanism::{self, Key, Mechanism, ParamShape};
use crate::object::attribute::USAGES;
use crate::object::{AttributeType, Value};
use cryptoki_sys::*;

/// What a recipe requires of a parent. The numbers are positions in a bit mask on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecipeRequirement {
    Unextractable = 0,
    UnwrapAlone = 1,
    OneMechanism = 2,
    DeriveTemplateHides = 3,
    DecapsulateTemplateHides = 4,
    DeriveTemplateFixesUsages = 5,
    NoIntermediateKeys = 6,
}

impl RecipeRequirement {
    pub const ALL: [RecipeRequirement; 7] = [
        RecipeRequirement::Unextractable,
        RecipeRequirement::UnwrapAlone,
        RecipeRequirement::OneMechanism,
        RecipeRequirement::DeriveTemplateHides,
        RecipeRequirement::DecapsulateTemplateHides,
        RecipeRequirement::DeriveTemplateFixesUsages,
        RecipeRequirement::NoIntermediateKeys,
    ];

    pub const fn bit(self) -> u64 {
        1 << self as u32
    }

    pub const fn description(self) -> &'static str {
        match self {
            RecipeRequirement::Unextractable => "CKA_EXTRACTABLE false from the start",
            RecipeRequirement::UnwrapAlone => "no usage besides CKA_UNWRAP",
            RecipeRequirement::OneMechanism => "one authenticated mechanism in CKA_ALLOWED_MECHANISMS",
            RecipeRequirement::DeriveTemplateHides => {
                "a CKA_DERIVE_TEMPLATE that hides the secret and fixes its length (at 48 bytes, without CKA_DERIVE)"
            }
            RecipeRequirement::DecapsulateTemplateHides => {
                "a CKA_DECAPSULATE_TEMPLATE that hides the secret and fixes its length"
            }
            RecipeRequirement::DeriveTemplateFixesUsages => {
                "a CKA_DERIVE_TEMPLATE that fixes one kind of usage and forbids export"
            }
            RecipeRequirement::NoIntermediateKeys => {
                "CKA_ALLOWED_MECHANISMS without HKDF and the hash derivations"
            }
        }
    }
}

/// The kinds of usage of a secret key.
const USAGE_KINDS: [&[AttributeType]; 3] =
    [&[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY], &[CKA_WRAP, CKA_UNWRAP], &[CKA_DERIVE]];

/// The smallest block of an HMAC, in bytes. HMAC replaces a longer key with its digest.
pub const MIN_HMAC_BLOCK_SIZE: u64 = 64;

/// The length of an RSA pre-master secret in TLS 1.2, in bytes.
const PRE_MASTER_SECRET_LENGTH: u64 = 48;

/// Returns the bit mask of the requirements that a key does not meet, or `None` if it cannot be a parent.
pub fn unmet_requirements(key: &Key) -> Option<u64> {
    if !matches!(key.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY) {
        return None;
    }
    let can = |usage, does: fn(&Mechanism) -> bool| key.flag(usage) && mechanisms_of(key).any(does);
    let unwraps = can(CKA_UNWRAP, Mechanism::can_unwrap);
    let derives = can(CKA_DERIVE, |mechanism| mechanism.derive.is_some());
    let decapsulates = can(CKA_DECAPSULATE, |mechanism| mechanism.decapsulate.is_some());
    let is_private = key.class() == CKO_PRIVATE_KEY;
    let is_unmet = |requirement: &RecipeRequirement| match requirement {
        // A wrapped copy can be unwrapped without the key's templates.
        RecipeRequirement::Unextractable => {
            key.flag(CKA_EXTRACTABLE) || key.flag(CKA_LOCAL) && !key.flag(CKA_NEVER_EXTRACTABLE)
        }
        RecipeRequirement::UnwrapAlone => {
            unwraps && USAGES.into_iter().any(|usage| is_beside_unwrap(key, usage))
        }
        RecipeRequirement::OneMechanism => unwraps && is_private && !has_one_authenticated_mechanism(key),
        RecipeRequirement::DeriveTemplateHides => derives && is_private && !hides(key, CKA_DERIVE_TEMPLATE),
        RecipeRequirement::DecapsulateTemplateHides => decapsulates && !hides(key, CKA_DECAPSULATE_TEMPLATE),
        RecipeRequirement::DeriveTemplateFixesUsages => derives && !is_private && !fixes_usages(key),
        RecipeRequirement::NoIntermediateKeys => derives && !is_private && has_shortcut_past_children(key),
    };
    let unmet = RecipeRequirement::ALL.into_iter().filter(is_unmet).map(RecipeRequirement::bit);
    (unwraps || derives || decapsulates).then(|| unmet.sum())
}

fn mechanisms_of(key: &Key) -> impl Iterator<Item = &'static Mechanism> {
    mechanism::all().filter(|mechanism| {
        key.key_type().is_some_and(|key_type| mechanism.keys.contains(&key_type))
            && key.allows_mechanism(mechanism.id)
    })
}

/// A secret key may also wrap, and its recipe as a root covers derivation.
fn is_beside_unwrap(key: &Key, usage: AttributeType) -> bool {
    let is_harmless =
        usage == CKA_UNWRAP || key.class() == CKO_SECRET_KEY && matches!(usage, CKA_WRAP | CKA_DERIVE);
    key.flag(usage) && !is_harmless
}

/// With RSA-OAEP beside RSA-AES, the first half of a wrapped key unwraps as the AES key that decrypts the second.
fn has_one_authenticated_mechanism(key: &Key) -> bool {
    matches!(key.object().get(CKA_ALLOWED_MECHANISMS), Some(Value::Mechanisms(list)) if list.len() == 1)
        && mechanisms_of(key).all(|mechanism| mechanism.unwrap_needs.is_none())
}

fn hides(key: &Key, template: AttributeType) -> bool {
    let object = key.object();
    let Some(Value::Template(imposed)) = object.get(template) else { return false };
    let Some((_, length)) = imposed.iter().find(|(kind, _)| *kind == CKA_VALUE_LEN) else { return false };
    // TLS shows whether such a secret begins like a version. Over many related agreements, those bits add up.
    let may_be_pre_master_secret = template == CKA_DERIVE_TEMPLATE
        && *length == Value::Ulong(PRE_MASTER_SECRET_LENGTH)
        && !object.template_fixes(template, CKA_DERIVE, false);
    !may_be_pre_master_secret
        && object.template_fixes(template, CKA_SENSITIVE, true)
        && object.template_fixes(template, CKA_EXTRACTABLE, false)
}

fn fixes_usages(root: &Key) -> bool {
    let fixes = |kind, flag| root.object().template_fixes(CKA_DERIVE_TEMPLATE, kind, flag);
    let is_fixed = |usage: &AttributeType| fixes(*usage, true) || fixes(*usage, false);
    let granted_kinds = USAGE_KINDS.iter().filter(|usages| usages.iter().any(|usage| fixes(*usage, true)));
    fixes(CKA_EXTRACTABLE, false)
        && USAGE_KINDS.iter().copied().flatten().all(is_fixed)
        && granted_kinds.count() <= 1
}

/// If the children may derive, one of them can be an intermediate key. That derives the others again, and the root's
/// template does not bind it.
fn has_shortcut_past_children(root: &Key) -> bool {
    let makes_intermediate_key = |mechanism: &Mechanism| {
        mechanism.derive.is_some()
            && match mechanism.params {
                ParamShape::Hkdf => true,
                ParamShape::None | ParamShape::MacLength => root.size() > MIN_HMAC_BLOCK_SIZE,
                _ => false,
            }
    };
    root.object().template_fixes(CKA_DERIVE_TEMPLATE, CKA_DERIVE, true)
        && mechanisms_of(root).any(makes_intermediate_key)
}

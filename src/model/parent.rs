//! The attributes of the parent keys that `strongroom key create --for` makes. Each meets its [recipe](crate::recipe).
//!
//! The search for attacks takes its parents from here (`token/policy/attacks/search/parents.rs`).

use crate::mechanism::SP800_108_MECHANISMS;
use crate::object::attribute::MAX_TEMPLATE_DEPTH;
use crate::object::{AttributeEntry, AttributeType, Object, Template, Value};
use cryptoki_sys::*;

/// What a parent does to other keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParentPurpose {
    /// A secret key that wraps and unwraps, and that an officer can trust.
    Wrap,
    /// A key pair that receives wrapped keys.
    Unwrap,
    /// The secret root of a hierarchy.
    Derive,
    /// A key pair for ECDH or ML-KEM.
    Agree,
}

/// What the keys on one level below a parent may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildUsage {
    Encrypt,
    Sign,
    Wrap,
    Derive,
}

/// What a template for generating a parent needs, besides its type, size and names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParentAttributes {
    /// For the secret or private key.
    pub secret: Template,
    /// For the public key, if there is one.
    pub public: Template,
}

const SECRET_KEY_USAGES: [AttributeType; 7] =
    [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE];
const PRIVATE_KEY_USAGES: [AttributeType; 5] =
    [CKA_DECRYPT, CKA_SIGN, CKA_UNWRAP, CKA_DERIVE, CKA_DECAPSULATE];
const PUBLIC_KEY_USAGES: [AttributeType; 4] = [CKA_ENCRYPT, CKA_VERIFY, CKA_WRAP, CKA_ENCAPSULATE];

/// The length of an agreed or decapsulated secret, in bytes. A fixed length keeps check values from revealing it.
const SHARED_SECRET_LENGTH: u64 = 32;

impl ParentPurpose {
    /// The value of `key create --for`.
    pub const fn name(self) -> &'static str {
        match self {
            ParentPurpose::Wrap => "wrap",
            ParentPurpose::Unwrap => "unwrap",
            ParentPurpose::Derive => "derive",
            ParentPurpose::Agree => "agree",
        }
    }

    /// Returns the attributes of such a parent, or else why there is none.
    ///
    /// `children` has one usage for each level below the parent. If it is empty, or ends with keys that derive, a level of keys
    /// that encrypt is added. For a wrapping key it says which keys that may wrap.
    pub fn attributes(
        self,
        key_type: u64,
        children: &[ChildUsage],
    ) -> Result<ParentAttributes, &'static str> {
        let (secret, public) = match (self, key_type) {
            (ParentPurpose::Wrap, CKK_AES) => (
                [only(&[CKA_WRAP, CKA_UNWRAP], &SECRET_KEY_USAGES), wrapping_constraints(children)?].concat(),
                Vec::new(),
            ),
            (ParentPurpose::Wrap, _) => {
                return Err("a key that wraps is an AES key, and a pair that receives keys is --for unwrap");
            }
            (ParentPurpose::Unwrap, _) if !children.is_empty() => {
                return Err("--children does not apply, because each import chooses its key's usages");
            }
            (ParentPurpose::Unwrap, CKK_RSA) => unwrapping_pair(CKM_RSA_AES_KEY_WRAP),
            (ParentPurpose::Unwrap, CKK_EC | CKK_EC_MONTGOMERY) => unwrapping_pair(CKM_ECDH_AES_KEY_WRAP),
            (ParentPurpose::Unwrap, _) => {
                return Err(
                    "a key that receives keys is an RSA or ECDH pair, and an AES key that wraps and unwraps is --for wrap",
                );
            }
            (ParentPurpose::Derive, CKK_AES | CKK_GENERIC_SECRET) => (
                [only(&[CKA_DERIVE], &SECRET_KEY_USAGES), root_constraints(&complete_levels(children)?)]
                    .concat(),
                Vec::new(),
            ),
            (ParentPurpose::Derive, _) => {
                return Err("a root that derives is an HMAC or AES key, and a pair for ECDH is --for agree");
            }
            (ParentPurpose::Agree, CKK_EC | CKK_EC_MONTGOMERY) => {
                (agreeing_key(CKA_DERIVE, CKA_DERIVE_TEMPLATE, children)?, only(&[], &PUBLIC_KEY_USAGES))
            }
            (ParentPurpose::Agree, CKK_ML_KEM) => (
                agreeing_key(CKA_DECAPSULATE, CKA_DECAPSULATE_TEMPLATE, children)?,
                only(&[CKA_ENCAPSULATE], &PUBLIC_KEY_USAGES),
            ),
            (ParentPurpose::Agree, _) => {
                return Err("a key that agrees is of a type such as P-256, X25519 or ML-KEM-768");
            }
        };
        Ok(ParentAttributes { secret: [hidden(), secret].concat(), public })
    }
}

impl ChildUsage {
    const fn attributes(self) -> &'static [AttributeType] {
        match self {
            ChildUsage::Encrypt => &[CKA_ENCRYPT, CKA_DECRYPT],
            ChildUsage::Sign => &[CKA_SIGN, CKA_VERIFY],
            ChildUsage::Wrap => &[CKA_WRAP, CKA_UNWRAP],
            ChildUsage::Derive => &[CKA_DERIVE],
        }
    }
}

fn flag(kind: AttributeType, value: bool) -> AttributeEntry {
    (kind, Value::Bool(value))
}

fn hidden() -> Template {
    vec![flag(CKA_SENSITIVE, true), flag(CKA_EXTRACTABLE, false)]
}

/// Sets each of `all` usages, and only those in `granted` to true.
fn only(granted: &[AttributeType], all: &[AttributeType]) -> Template {
    all.iter().map(|usage| flag(*usage, granted.contains(usage))).collect()
}

fn complete_levels(children: &[ChildUsage]) -> Result<Vec<ChildUsage>, &'static str> {
    let mut levels = children.to_vec();
    if levels.last().is_none_or(|last| *last == ChildUsage::Derive) {
        levels.push(ChildUsage::Encrypt);
    }
    if levels.iter().rev().skip(1).any(|usage| *usage != ChildUsage::Derive) {
        Err("--children has one usage for each level, and only keys that derive have a level below them")
    } else if levels.len() + usize::from(levels.ends_with(&[ChildUsage::Wrap])) > MAX_TEMPLATE_DEPTH {
        Err("at most three levels can be below one key, and keys that derive or wrap have a level below them")
    } else {
        Ok(levels)
    }
}

/// Returns what a secret key needs to derive keys with these levels of usages. No levels need nothing.
fn root_constraints(levels: &[ChildUsage]) -> Template {
    let Some(first) = levels.first() else { return Vec::new() };
    let mut constraints = vec![(CKA_DERIVE_TEMPLATE, Value::Template(child_template(*first, &levels[1..])))];
    if *first == ChildUsage::Derive {
        // Unlike HKDF and the hashes, these cannot make an intermediate key, which would escape the template.
        constraints.push((CKA_ALLOWED_MECHANISMS, Value::Mechanisms(SP800_108_MECHANISMS.to_vec())));
    }
    constraints
}

/// A child can be made again, so its parent must impose its whole recipe.
fn child_template(usage: ChildUsage, levels_below: &[ChildUsage]) -> Template {
    let constraints = if usage == ChildUsage::Wrap {
        vec![unwraps_only_keys_that_stay()]
    } else {
        root_constraints(levels_below)
    };
    [hidden(), only(usage.attributes(), &SECRET_KEY_USAGES), constraints].concat()
}

fn agreeing_key(
    usage: AttributeType,
    template: AttributeType,
    children: &[ChildUsage],
) -> Result<Template, &'static str> {
    let levels = complete_levels(children)?;
    let mut imposed = child_template(levels[0], &levels[1..]);
    imposed.push((CKA_VALUE_LEN, Value::Ulong(SHARED_SECRET_LENGTH)));
    Ok([only(&[usage], &PRIVATE_KEY_USAGES), vec![(template, Value::Template(imposed))]].concat())
}

/// Whoever has a wrapped key can unwrap it twice. The template keeps the second key from leaving under a trusted one.
fn unwraps_only_keys_that_stay() -> AttributeEntry {
    (CKA_UNWRAP_TEMPLATE, Value::Template(vec![flag(CKA_EXTRACTABLE, false)]))
}

fn unwrapping_pair(mechanism: u64) -> (Template, Template) {
    let allowed = (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![mechanism]));
    (
        [only(&[CKA_UNWRAP], &PRIVATE_KEY_USAGES), vec![allowed.clone(), unwraps_only_keys_that_stay()]]
            .concat(),
        [only(&[CKA_WRAP], &PUBLIC_KEY_USAGES), vec![allowed]].concat(),
    )
}

/// Returns the templates with which wrapping and unwrapping gives a key no power that it lacked.
///
/// A wrapped key does not carry its usages. So the key wraps only keys that already compute on a caller's data with any
/// mechanism, and unwraps only keys that guard no others. Fixing the usages of unwrapped keys alone would not do: a key that
/// only derives would be unwrapped as one that signs, and so reveal its children.
fn wrapping_constraints(children: &[ChildUsage]) -> Result<Template, &'static str> {
    let wrapped = match children {
        [] | [ChildUsage::Sign] => signing_keys(),
        [ChildUsage::Encrypt] => decrypting_aes_keys(),
        _ => {
            return Err(
                "--children is sign or encrypt, because a key that wraps or derives would be unwrapped with other usages",
            );
        }
    };
    Ok(vec![
        (CKA_WRAP_TEMPLATE, Value::Template(wrapped)),
        (CKA_UNWRAP_TEMPLATE, Value::Template(keys_that_guard_none())),
    ])
}

/// Returns whether a key's templates are at least as strict as those of [`wrapping_constraints`].
pub(crate) fn keeps_usages(key: &Object) -> bool {
    let includes = |kind, wanted: Template| matches!(key.get(kind), Some(Value::Template(template)) if wanted.iter().all(|entry| template.contains(entry)));
    (includes(CKA_WRAP_TEMPLATE, signing_keys()) || includes(CKA_WRAP_TEMPLATE, decrypting_aes_keys()))
        && includes(CKA_UNWRAP_TEMPLATE, keys_that_guard_none())
}

fn any_mechanism() -> AttributeEntry {
    (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(Vec::new()))
}

fn signing_keys() -> Template {
    vec![flag(CKA_SIGN, true), any_mechanism()]
}

/// CKA_DECRYPT does nothing for a generic secret, so the type matters.
fn decrypting_aes_keys() -> Template {
    vec![(CKA_KEY_TYPE, Value::Ulong(CKK_AES)), flag(CKA_DECRYPT, true), any_mechanism()]
}

fn keys_that_guard_none() -> Template {
    only(&[], &[CKA_EXTRACTABLE, CKA_UNWRAP, CKA_DERIVE])
}

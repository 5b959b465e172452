//! Key versions: what a retired version can still do, and how the next version is formed.
//!
//! All versions of a key carry CKA_STRONGROOM_SERIES, the CKA_UNIQUE_ID of the first version, and are numbered by
//! CKA_STRONGROOM_VERSION. Programs find keys by label, by CKA_ID or by both, so both move together to the new active
//! version and its certificate. The previous version is renamed ([`add_version_suffix`]). The exception is the CKA_ID
//! of a secret key that is retired immediately ([`retire_immediately`]).
//!
//! `token/objects/rotation.rs` creates and stores versions. A pending version has different names until it is activated
//! (`token/objects/certified_rotation.rs`).

use super::attribute::{
    AttributeType, CKA_NSS_DB, CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS,
    CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_VERSION,
};
use super::rules::{AttributeRules, COMPUTED_BY_TOKEN, OFFICER_ONLY, SECRET_MATERIAL, SET_BY_MECHANISM};
use super::{Object, Template, Value, transport};
use cryptoki_sys::*;
use strongroom_base::error::Result;

/// The usages that protect new data, which a key version loses when rotation retires it. CKA_DERIVE is kept, because
/// decrypting old data may need it (for ECDH, or to derive a data key from a master key), and a removed usage can never
/// be restored.
const USAGES_LOST_ON_RETIREMENT: [AttributeType; 5] =
    [CKA_SIGN, CKA_SIGN_RECOVER, CKA_ENCRYPT, CKA_WRAP, CKA_ENCAPSULATE];

/// Attributes that the next version does not inherit.
const PER_VERSION_ATTRIBUTES: [AttributeType; 3] = [CKA_ID, CKA_PUBLIC_KEY_INFO, CKA_NSS_DB];

/// Returns whether an object is a key that rotation can give new versions: a private or secret key stored on the token.
/// A public key is rotated together with its private key.
pub fn is_rotatable_key(object: &Object) -> bool {
    matches!(object.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY) && object.is_token()
}

/// Returns a key's version number, which is 1 if the key has never been rotated.
pub fn number(object: &Object) -> u64 {
    object.number(CKA_STRONGROOM_VERSION).unwrap_or(1)
}

/// Returns CKA_END_DATE, if it is set.
fn end_date(object: &Object) -> Option<[u8; 8]> {
    match object.get(CKA_END_DATE) {
        Some(Value::Date(date)) => *date,
        _ => None,
    }
}

/// Whether a key's end date is before `today`. Dates compare as digit strings.
pub fn is_expired(object: &Object, today: [u8; 8]) -> bool {
    end_date(object).is_some_and(|last| last < today)
}

/// Returns the key with its end date removed if that has passed, unless it is a transport key.
pub fn clear_expired_end_date(object: &Object, today: [u8; 8]) -> Object {
    let mut object = object.clone();
    if is_expired(&object, today) && !transport::is_marked(&object) {
        object.set(CKA_END_DATE, Value::Date(None));
    }
    object
}

/// Whether a key's end date may be set to `date`. That of a transport key can only be moved earlier. So can that of a retired
/// version, except by the approvers of a closed key: a former root signs revocation lists for as long as its certificates live.
pub(crate) fn can_set_end_date(object: &Object, date: &Value) -> bool {
    if (!is_retired(object) || object.is_closed()) && !transport::is_marked(object) {
        return true;
    }
    end_date(object).is_none_or(|last| matches!(date, Value::Date(Some(date)) if *date <= last))
}

/// Whether a newer version replaced this key.
pub fn is_retired(object: &Object) -> bool {
    object.flag(CKA_STRONGROOM_RETIRED)
}

/// The CKA_UNIQUE_ID of the key's first version.
pub fn series(object: &Object) -> Vec<u8> {
    let series = object.bytes(CKA_STRONGROOM_SERIES);
    if series.is_empty() { object.unique_id().into_owned() } else { series.to_vec() }
}

/// Returns a copy of the key as a retired version. It can still verify, decrypt, unwrap and derive, but no longer sign,
/// encrypt or wrap, even if it was in a grace period ([`retire_with_grace_period`]). Its label and CKA_ID get the
/// version number as a suffix.
pub fn retire(object: &Object) -> Object {
    let mut old = object.clone();
    for usage in USAGES_LOST_ON_RETIREMENT {
        if old.flag(usage) {
            old.set(usage, Value::Bool(false));
        }
    }
    if needs_data_usage_when_retired(object) {
        old.set(CKA_VERIFY, Value::Bool(true));
    }
    if only_wraps_and_derives(object) {
        // Without CKA_WRAP it would pass for a key whose derived values nobody can compute. It expires instead.
        old.set(CKA_WRAP, Value::Bool(true));
        old.set(CKA_END_DATE, Value::Date(Some(*b"19700101")));
    }
    // A retired wrapping key still protects the keys that were wrapped with it. From now on, it may itself be wrapped
    // only by a trusted key.
    if object.class() == CKO_SECRET_KEY && object.flag(CKA_WRAP) && object.flag(CKA_SENSITIVE) {
        old.set(CKA_WRAP_WITH_TRUSTED, Value::Bool(true));
    }
    if !is_retired(object) {
        old.set(CKA_STRONGROOM_RETIRED, Value::Bool(true));
        old.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(object)));
        add_version_suffix(&mut old, number(object));
    }
    old
}

fn only_wraps_and_derives(key: &Object) -> bool {
    key.class() == CKO_SECRET_KEY
        && key.flag(CKA_WRAP)
        && key.flag(CKA_DERIVE)
        && key.is_hidden()
        && !key.key_type().is_some_and(super::rules::is_without_cipher)
        && ![CKA_UNWRAP, CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY]
            .into_iter()
            .any(|usage| key.flag(usage))
}

/// A secret key that has processed data may not begin to derive or unwrap by losing that usage, because its earlier results
/// and its copies would reveal those keys. CKA_VERIFY keeps the rules in force, and gives less than the lost usage did.
fn needs_data_usage_when_retired(key: &Object) -> bool {
    if key.class() != CKO_SECRET_KEY {
        return false;
    }
    let derives = key.flag(CKA_DERIVE) && key.is_hidden();
    if key.key_type().is_some_and(super::rules::is_without_cipher) {
        return derives && key.flag(CKA_SIGN);
    }
    (derives || key.flag(CKA_UNWRAP))
        && (key.flag(CKA_SIGN) || key.flag(CKA_ENCRYPT))
        && !key.flag(CKA_DECRYPT)
}

/// Like [`retire`], for a rotation that activates the new version at once. A secret key keeps its CKA_ID, because
/// programs store the ID beside their ciphertext. If the ID moved to the new version, an unauthenticated cipher mode
/// would silently decrypt old data to the wrong plaintext.
pub fn retire_immediately(object: &Object) -> Object {
    let mut old = retire(object);
    if object.class() == CKO_SECRET_KEY {
        copy_cka_id_from_replaced_key(&mut old, object);
    }
    old
}

/// Whether two keys or certificates have the same CKA_PUBLIC_KEY_INFO.
pub fn has_same_public_key(one: &Object, other: &Object) -> bool {
    let info = one.bytes(CKA_PUBLIC_KEY_INFO);
    !info.is_empty() && info == other.bytes(CKA_PUBLIC_KEY_INFO)
}

/// If `original` is a retired key version, disables in `copy` each usage (such as CKA_SIGN or CKA_ENCRYPT) that
/// `original` no longer has.
pub fn remove_retired_usages(original: &Object, copy: &mut Object) {
    for usage in USAGES_LOST_ON_RETIREMENT {
        if is_retired(original) && copy.flag(usage) && !original.flag(usage) {
            copy.set(usage, Value::Bool(false));
        }
    }
}

/// Returns whether a key version is retired but still in its grace period, during which running programs can keep
/// signing, encrypting or wrapping with it.
pub fn is_retired_key_in_grace_period(object: &Object) -> bool {
    is_retired(object) && USAGES_LOST_ON_RETIREMENT.iter().any(|usage| object.flag(*usage))
}

/// The attributes by which programs look up an object.
pub const NAME_ATTRIBUTES: [AttributeType; 2] = [CKA_LABEL, CKA_ID];

/// Appends `.vN` to the label and CKA_ID of an object that belongs to version N. An empty name stays empty.
pub fn add_version_suffix(object: &mut Object, number: u64) {
    for kind in NAME_ATTRIBUTES {
        let name = object.bytes(kind);
        if !name.is_empty() {
            let named = [name, format!(".v{number}").as_bytes()].concat();
            object.set(kind, Value::Bytes(named));
        }
    }
}

/// Strips the suffix that [`add_version_suffix`] added. Returns `None` if there is none.
pub fn strip_version_suffix(name: &[u8]) -> Option<&[u8]> {
    let digits = name.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let before = name[..name.len() - digits].strip_suffix(b".v")?;
    (digits > 0 && !before.is_empty()).then_some(before)
}

/// Strips the suffix from a pending version's label (`KEY.next` or `KEY.next-N`). Returns `None` for other labels.
pub fn strip_pending_suffix(label: &[u8]) -> Option<&[u8]> {
    let digits = label.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let suffix: &[u8] = if digits == 0 { b".next" } else { b".next-" };
    label[..label.len() - digits].strip_suffix(suffix).filter(|label| !label.is_empty())
}

/// Returns whether a label is `KEY.next-N`, which a pending version gets if `KEY.next` is taken.
pub fn has_numbered_pending_suffix(label: &[u8]) -> bool {
    strip_pending_suffix(label).is_some() && !label.ends_with(b".next")
}

/// Copies the CKA_ID of a replaced key, if it has one, to its replacement.
pub fn copy_cka_id_from_replaced_key(object: &mut Object, replaced: &Object) {
    let id = replaced.bytes(CKA_ID);
    if !id.is_empty() {
        object.set(CKA_ID, Value::Bytes(id.to_vec()));
    }
}

/// Returns a copy of the key with CKA_STRONGROOM_SERIES set. This attribute is the ID that all versions of a key share,
/// so it links the key to its pending next version.
pub fn with_version_series_id(object: &Object) -> Object {
    let mut old = object.clone();
    old.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(object)));
    old
}

/// Like [`retire`], but the key keeps all usages until the end of the day `until`, because running programs still use
/// it.
pub fn retire_with_grace_period(object: &Object, until: [u8; 8]) -> Object {
    let mut old = retire(object);
    let starts_later = matches!(object.get(CKA_START_DATE), Some(Value::Date(Some(first))) if *first > until);
    // The owner alone can set a closed key's start date, but must not be able to take its usages.
    if starts_later && !object.is_closed() {
        return old;
    }
    for usage in USAGES_LOST_ON_RETIREMENT {
        if object.flag(usage) {
            old.set(usage, Value::Bool(true));
        }
    }
    old.set(CKA_END_DATE, Value::Date(Some(end_date(object).map_or(until, |last| last.min(until)))));
    old
}

/// Returns the template for generating the next version of a key. It has all caller-settable attributes of `object`
/// except [`PER_VERSION_ATTRIBUTES`] and its withdrawn usages. An end date before `today` is dropped, so that the new version does not start out
/// expired.
pub fn next_version_template(object: &Object, today: [u8; 8]) -> Result<Template> {
    let object = &*object.without_withdrawn_usages();
    let rules = AttributeRules::of(object)?;
    let has_expired = is_expired(object, today);
    let chosen = |(kind, value): &(AttributeType, &Value)| {
        let declined = *kind != CKA_CHECK_VALUE || value.bytes().is_some_and(<[u8]>::is_empty);
        let own = |rule: &super::rules::AttributeRule| {
            rule.has(COMPUTED_BY_TOKEN | SET_BY_MECHANISM | SECRET_MATERIAL | OFFICER_ONLY)
        };
        let new = PER_VERSION_ATTRIBUTES.contains(kind) || has_expired && *kind == CKA_END_DATE;
        // Earlier releases let C_SetAttributeValue store these on a key without approvers.
        let is_unused = matches!(*kind, CKA_STRONGROOM_APPROVERS | CKA_STRONGROOM_APPROVALS_NEEDED)
            && object.bytes(CKA_STRONGROOM_APPROVERS).is_empty();
        declined && !new && !is_unused && rules.find(*kind).is_some_and(|rule| !own(rule))
    };
    Ok(object.attributes().into_iter().filter(chosen).map(|(kind, value)| (kind, value.clone())).collect())
}

/// Returns the attribute whose value identifies a key pair, and is the same in its public and private key.
pub fn pair_identifying_attribute(key_type: Option<u64>) -> AttributeType {
    match key_type {
        Some(CKK_RSA) => CKA_MODULUS,
        Some(CKK_ML_DSA | CKK_SLH_DSA | CKK_ML_KEM | CKK_DH) => CKA_PUBLIC_KEY_INFO,
        _ => CKA_EC_POINT,
    }
}

/// Builds the template of a public key, for a private key whose public key is not in the token. The public key's usages
/// mirror those of the private key: for example, it can verify if the private key can sign.
pub fn public_key_template(private: &Object) -> Template {
    let mut template = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(private.bytes(CKA_LABEL).to_vec())),
        (CKA_SUBJECT, Value::Bytes(private.bytes(CKA_SUBJECT).to_vec())),
    ];
    let mirrored = [
        (CKA_SIGN, CKA_VERIFY),
        (CKA_DECRYPT, CKA_ENCRYPT),
        (CKA_UNWRAP, CKA_WRAP),
        (CKA_DECAPSULATE, CKA_ENCAPSULATE),
    ];
    template.extend(mirrored.map(|(does, undoes)| (undoes, Value::Bool(private.has_usage(does)))));
    match private.key_type() {
        Some(CKK_RSA) => {
            let bits = 8 * private.bytes(CKA_MODULUS).len() as u64;
            let exponent = private.bytes(CKA_PUBLIC_EXPONENT).to_vec();
            template.push((CKA_MODULUS_BITS, Value::Ulong(bits)));
            template.push((CKA_PUBLIC_EXPONENT, Value::Bytes(exponent)));
        }
        Some(CKK_ML_DSA | CKK_SLH_DSA | CKK_ML_KEM) => {
            template.extend(private.get(CKA_PARAMETER_SET).map(|set| (CKA_PARAMETER_SET, set.clone())))
        }
        Some(CKK_DH) => template
            .extend([CKA_PRIME, CKA_BASE].map(|kind| (kind, Value::Bytes(private.bytes(kind).to_vec())))),
        _ => template.push((CKA_EC_PARAMS, Value::Bytes(private.bytes(CKA_EC_PARAMS).to_vec()))),
    }
    template
}

/// Makes the key `new` the next version of `old`: sets its version number and series ID, and sets its CKA_ID to `id`.
pub fn mark_as_next_version(old: &Object, new: &mut Object, id: &[u8]) {
    new.set(CKA_STRONGROOM_VERSION, Value::Ulong(number(old) + 1));
    new.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(old)));
    new.set(CKA_ID, Value::Bytes(id.to_vec()));
}

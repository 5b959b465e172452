//! Versions of a key: what a replaced version can still do, and what the next one is like.
//!
//! All versions of a key carry CKA_STRONGROOM_SERIES, the CKA_UNIQUE_ID of the first version, and are numbered by
//! CKA_STRONGROOM_VERSION. Programs find keys by label, by CKA_ID or by both. So both names go together to the version
//! that takes the key's place, and to its certificate. The version before gets names of its own ([`rename`]). The
//! exception is the CKA_ID of a secret key that is retired at once ([`retired_at_once`]).
//!
//! `token/objects/rotation.rs` makes and stores versions. A version that waits for its place has other names until then
//! (`token/objects/certified_rotation.rs`).

use super::attribute::{
    AttributeType, CKA_NSS_DB, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_VERSION,
};
use super::rules::{COMPUTED, HIDDEN, MADE, OFFICER, Rules};
use super::{Object, Template, Value};
use cryptoki_sys::*;
use strongroom_base::error::Result;

/// The uses that a replaced version loses: those that protect something new. CKA_DERIVE stays, for private and for
/// secret keys. ECDH needs it to open what was encrypted before, and data keys are derived from a master key with
/// it. It cannot be limited to such uses, and a use that is taken away never comes back.
const NEW_WORK: [AttributeType; 5] = [CKA_SIGN, CKA_SIGN_RECOVER, CKA_ENCRYPT, CKA_WRAP, CKA_ENCAPSULATE];

/// Attributes that each version has for itself.
const OWN: [AttributeType; 3] = [CKA_ID, CKA_PUBLIC_KEY_INFO, CKA_NSS_DB];

/// Whether an object is a key whose versions belong together: a private or secret key of the token's file. (The
/// versions of a public key follow those of its private half.)
pub fn is_versioned(object: &Object) -> bool {
    matches!(object.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY) && object.is_token()
}

/// A key's version, 1 for one that was never replaced.
pub fn number(object: &Object) -> u64 {
    object.number(CKA_STRONGROOM_VERSION).unwrap_or(1)
}

/// The last day of a key, if it has one.
fn last_day(object: &Object) -> Option<[u8; 8]> {
    match object.get(CKA_END_DATE) {
        Some(Value::Date(date)) => *date,
        _ => None,
    }
}

/// Whether the last day of a key is before `today`. Dates are digits, so they compare as days do.
pub fn is_over(object: &Object, today: [u8; 8]) -> bool {
    last_day(object).is_some_and(|last| last < today)
}

/// The key without its last day, if that is over.
pub fn without_past_end(object: &Object, today: [u8; 8]) -> Object {
    let mut object = object.clone();
    if is_over(&object, today) {
        object.set(CKA_END_DATE, Value::Date(None));
    }
    object
}

/// Whether a key may get this last day. That of a replaced version only comes earlier.
pub fn may_end(object: &Object, date: &Value) -> bool {
    let last = last_day(object).filter(|_| is_retired(object));
    last.is_none_or(|last| matches!(date, Value::Date(Some(date)) if *date <= last))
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

/// The key after a newer version replaced it. It verifies, decrypts, unwraps and derives, and its names end with
/// its version number. A version that was replaced before and still works ([`relieved`]) does so no more.
pub fn retired(object: &Object) -> Object {
    let mut old = object.clone();
    for usage in NEW_WORK {
        if old.flag(usage) {
            old.set(usage, Value::Bool(false));
        }
    }
    // The keys that it wrapped are still secret, so from now on only a trusted key may wrap it.
    if object.class() == CKO_SECRET_KEY && object.flag(CKA_WRAP) && object.flag(CKA_SENSITIVE) {
        old.set(CKA_WRAP_WITH_TRUSTED, Value::Bool(true));
    }
    if !is_retired(object) {
        old.set(CKA_STRONGROOM_RETIRED, Value::Bool(true));
        old.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(object)));
        rename(&mut old, number(object));
    }
    old
}

/// As [`retired`], for a rotation without a pending period. A secret key keeps its CKA_ID: programs store that beside
/// their ciphertext, and without authentication another key would decrypt it to wrong plaintext, with no error.
pub fn retired_at_once(object: &Object) -> Object {
    let mut old = retired(object);
    if object.class() == CKO_SECRET_KEY {
        take_id(&mut old, object);
    }
    old
}

/// Whether two keys or certificates have the same CKA_PUBLIC_KEY_INFO.
pub fn has_same_public_key(one: &Object, other: &Object) -> bool {
    let info = one.bytes(CKA_PUBLIC_KEY_INFO);
    !info.is_empty() && info == other.bytes(CKA_PUBLIC_KEY_INFO)
}

/// Takes from a copy of a key the uses that the key itself lost when it was replaced.
pub fn keep_retired(original: &Object, copy: &mut Object) {
    for usage in NEW_WORK {
        if is_retired(original) && copy.flag(usage) && !original.flag(usage) {
            copy.set(usage, Value::Bool(false));
        }
    }
}

/// Whether a replaced version still makes something new, for programs that have it open.
pub fn is_relieved(object: &Object) -> bool {
    is_retired(object) && NEW_WORK.iter().any(|usage| object.flag(*usage))
}

/// What programs know an object by.
pub const NAMES: [AttributeType; 2] = [CKA_LABEL, CKA_ID];

/// Adds a version's number to the names of an object that belongs to this version. An empty one stays empty.
pub fn rename(object: &mut Object, number: u64) {
    for kind in NAMES {
        let name = object.bytes(kind);
        if !name.is_empty() {
            let named = [name, format!(".v{number}").as_bytes()].concat();
            object.set(kind, Value::Bytes(named));
        }
    }
}

/// The name that an object had before [`rename`]. `None`: this is no such name.
pub fn name_before(name: &[u8]) -> Option<&[u8]> {
    let digits = name.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let before = name[..name.len() - digits].strip_suffix(b".v")?;
    (digits > 0 && !before.is_empty()).then_some(before)
}

/// Gives what takes the place of a key the CKA_ID of that key, if it had one.
pub fn take_id(object: &mut Object, replaced: &Object) {
    let id = replaced.bytes(CKA_ID);
    if !id.is_empty() {
        object.set(CKA_ID, Value::Bytes(id.to_vec()));
    }
}

/// The key when a next version exists beside it but has not replaced it yet. Only the series is added, by which
/// both are found.
pub fn followed(object: &Object) -> Object {
    let mut old = object.clone();
    old.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(object)));
    old
}

/// As [`retired`], but the key works as before until the end of the day `until`, because running programs still have it.
pub fn relieved(object: &Object, until: [u8; 8]) -> Object {
    let mut old = retired(object);
    let starts_later = matches!(object.get(CKA_START_DATE), Some(Value::Date(Some(first))) if *first > until);
    if starts_later {
        return old;
    }
    for usage in NEW_WORK {
        if object.flag(usage) {
            old.set(usage, Value::Bool(true));
        }
    }
    if last_day(object).is_none_or(|last| last > until) {
        old.set(CKA_END_DATE, Value::Date(Some(until)));
    }
    old
}

/// The template of the next version: all that the caller chose for this one, except [`OWN`]. A last day that is over
/// `today` was the old version's. The new one would begin with it.
pub fn next_template(object: &Object, today: [u8; 8]) -> Result<Template> {
    let rules = Rules::of(object)?;
    let over = is_over(object, today);
    let chosen = |(kind, value): &(AttributeType, &Value)| {
        let declined = *kind != CKA_CHECK_VALUE || value.bytes().is_some_and(<[u8]>::is_empty);
        let own = |rule: &super::rules::Rule| rule.has(COMPUTED | MADE | HIDDEN | OFFICER);
        let new = OWN.contains(kind) || over && *kind == CKA_END_DATE;
        declined && !new && rules.find(*kind).is_some_and(|rule| !own(rule))
    };
    Ok(object.attributes().into_iter().filter(chosen).map(|(kind, value)| (kind, value.clone())).collect())
}

/// The attribute whose value both halves of a key pair have, and no other pair.
pub fn shared_value(key_type: Option<u64>) -> AttributeType {
    match key_type {
        Some(CKK_RSA) => CKA_MODULUS,
        Some(CKK_ML_DSA | CKK_SLH_DSA | CKK_ML_KEM) => CKA_PUBLIC_KEY_INFO,
        _ => CKA_EC_POINT,
    }
}

/// The template of a public key for a private key that has none in the token. It gets the counterpart of each use
/// of the private key: verifying for signing, for example.
pub fn public_template(private: &Object) -> Template {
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
    template.extend(mirrored.map(|(does, undoes)| (undoes, Value::Bool(private.flag(does)))));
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
        _ => template.push((CKA_EC_PARAMS, Value::Bytes(private.bytes(CKA_EC_PARAMS).to_vec()))),
    }
    template
}

/// Makes a new key the version after `old`, with a CKA_ID of its own.
pub fn follow(old: &Object, new: &mut Object, id: &[u8]) {
    new.set(CKA_STRONGROOM_VERSION, Value::Ulong(number(old) + 1));
    new.set(CKA_STRONGROOM_SERIES, Value::Bytes(series(old)));
    new.set(CKA_ID, Value::Bytes(id.to_vec()));
}

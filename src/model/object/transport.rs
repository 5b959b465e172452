//! Transport keys: the expiring RSA keys of `strongroom key transport create`, which only receive wrapped keys.
//!
//! Such a key allows only CKM_RSA_AES_KEY_WRAP. With RSA-OAEP too, the first half of a wrapped key would unwrap as the
//! AES key that decrypts the second half.

use super::attribute::{CKA_STRONGROOM_MADE_AT, USAGES};
use super::validity::day;
use super::{AttributeEntry, Object, Value};
use cryptoki_sys::*;

pub fn allowed_mechanisms() -> AttributeEntry {
    (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![CKM_RSA_AES_KEY_WRAP]))
}

/// Gives [`allowed_mechanisms`] to a stored transport key from the command of 0.5.0 or earlier, which set none. This
/// happens whenever the key is read, so it also covers restored keys, and new keys from an older command.
pub fn restrict_earlier_key(key: &mut Object) {
    if key.flag(CKA_UNWRAP) && is_earlier_key(key) {
        let (kind, list) = allowed_mechanisms();
        key.set(kind, list);
    }
}

fn is_earlier_key(key: &Object) -> bool {
    (key.class(), key.key_type()) == (CKO_PRIVATE_KEY, Some(CKK_RSA))
        && (384..=512).contains(&key.bytes(CKA_MODULUS).len())
        && key.flag(CKA_LOCAL)
        && key.flag(CKA_NEVER_EXTRACTABLE)
        && USAGES.into_iter().all(|usage| key.flag(usage) == (usage == CKA_UNWRAP))
        && [CKA_ALLOWED_MECHANISMS, CKA_UNWRAP_TEMPLATE].into_iter().all(|kind| key.get(kind).is_none())
        && !key.is_closed()
        && matches!(key.get(CKA_END_DATE), Some(Value::Date(Some(_))))
        && starts_when_made(key)
}

/// The command's clock gave the start date, and the token's the time of creation, so they may be a day apart.
fn starts_when_made(key: &Object) -> bool {
    let Some(Value::Date(Some(start))) = key.get(CKA_START_DATE) else { return false };
    let digits: Vec<u8> =
        key.bytes(CKA_STRONGROOM_MADE_AT).iter().copied().filter(u8::is_ascii_digit).collect();
    match (day(start), digits.first_chunk().and_then(day)) {
        (Some(start), Some(made)) => start.abs_diff(made) <= 1,
        (start, _) => start.is_some(),
    }
}

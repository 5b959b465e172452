//! Transport keys: the expiring RSA keys of `strongroom key transport create`, which only receive wrapped keys.
//!
//! Such a key allows only CKM_RSA_AES_KEY_WRAP. With RSA-OAEP too, the first half of a wrapped key would unwrap as the
//! AES key that decrypts the second half.
//!
//! While it can unwrap, a wrapped file can be imported again with other attributes. So a key with CKA_STRONGROOM_TRANSPORT
//! stops unwrapping after its end date, which can only move earlier, and its auditing stays on. Never infer that mark from other
//! attributes: a rotated unwrapping key looks the same, and the keys that were wrapped for it would be lost.

use super::attribute::CKA_STRONGROOM_TRANSPORT;
use super::{AttributeEntry, Object, Value};
use cryptoki_sys::*;

pub fn allowed_mechanisms() -> AttributeEntry {
    (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![CKM_RSA_AES_KEY_WRAP]))
}

pub fn is_marked(key: &Object) -> bool {
    key.flag(CKA_STRONGROOM_TRANSPORT)
}

/// Returns whether an RSA public key looks like that of a transport key from the command of 0.6.0 or earlier, which has no
/// mark. That of 0.5.0 or earlier limited no mechanisms either. A retired version has lost CKA_WRAP, and one that replaced an
/// expired key has no end date.
///
/// A program's own pair can look the same, so this may only lead to a warning.
pub fn resembles_unmarked_key(public: &Object) -> bool {
    let (kind, mechanisms) = allowed_mechanisms();
    !is_marked(public)
        && public.flag(CKA_LOCAL)
        && (3072..=4096).contains(&(public.bytes(CKA_MODULUS).len() * 8))
        && !public.flag(CKA_ENCRYPT)
        && !public.flag(CKA_VERIFY)
        && public.get(kind).is_none_or(|allowed| *allowed == mechanisms)
        && matches!(public.get(CKA_START_DATE), Some(Value::Date(Some(_))))
}

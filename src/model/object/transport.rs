//! Transport keys: the expiring RSA keys of `strongroom key transport create`, which only receive wrapped keys.
//!
//! Such a key allows only CKM_RSA_AES_KEY_WRAP. With RSA-OAEP too, the first half of a wrapped key would unwrap as the
//! AES key that decrypts the second half.

use super::{AttributeEntry, Object, Value};
use cryptoki_sys::*;

pub fn allowed_mechanisms() -> AttributeEntry {
    (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![CKM_RSA_AES_KEY_WRAP]))
}

/// Returns whether an RSA public key looks like that of a transport key from the command of 0.5.0 or earlier, which
/// limited no mechanisms. A retired version has lost CKA_WRAP, and one that replaced an expired key has no end date.
///
/// A program's own pair can look the same, so this may only lead to a warning.
pub fn resembles_unlimited_key(public: &Object) -> bool {
    public.flag(CKA_LOCAL)
        && (3072..=4096).contains(&(public.bytes(CKA_MODULUS).len() * 8))
        && !public.flag(CKA_ENCRYPT)
        && !public.flag(CKA_VERIFY)
        && public.get(CKA_ALLOWED_MECHANISMS).is_none()
        && matches!(public.get(CKA_START_DATE), Some(Value::Date(Some(_))))
}

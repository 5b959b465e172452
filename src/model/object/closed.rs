//! Closed keys: keys that nobody can use until M of N approvers open them (docs/specification/file-format.md, "Closed keys").
//!
//! ```text
//! secret values, bound attributes ── AES-GCM under a random key Q ──► CKA_STRONGROOM_CLOSED_VALUE
//! Q ── Shamir, M of N ──► one Share for each approver ── HPKE ──► CKA_STRONGROOM_DEALING
//! ```
//!
//! [`close`] gives the stored form, which has no secret value, and [`reconstruct`] reverses it. Whoever has the token
//! file and the owner's password can rewrite the stored attributes, so [`reconstruct`] does not believe them.

mod dealing;
#[cfg(test)]
mod tests;

pub use dealing::{Dealing, DealingSummary, Share, public_key_hash};

use super::attribute::{CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_CLOSED};
use super::template::attribute_label;
use super::{AttributeType, Object, Template, Value, text};
use crate::approval::ApproverKey;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, shamir};

/// The stored [`Dealing`]. No rule names this attribute or the next, so programs can neither read nor set them.
pub const CKA_STRONGROOM_DEALING: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0023;
/// The secret values and the bound attributes, encrypted under Q.
pub(super) const CKA_STRONGROOM_CLOSED_VALUE: AttributeType =
    CKA_VENDOR_DEFINED as AttributeType | 0x5352_0024;

/// The maximum number of approvers of one key.
pub const MAX_APPROVERS: usize = 16;

/// Q encrypts one message, so the nonce is constant.
const NONCE: [u8; 12] = [0; 12];
const TAG_LENGTH: usize = 16;

/// The values that these attributes have in every closed key.
const FIXED_FLAGS: [(AttributeType, bool); 6] = [
    (CKA_TOKEN, true),
    (CKA_PRIVATE, true),
    (CKA_SENSITIVE, true),
    (CKA_EXTRACTABLE, false),
    (CKA_COPYABLE, false),
    (CKA_DERIVE, false),
];

/// An open key has one of these usages only if it had it when it was closed, and still has it.
const BOUND_USAGES: [AttributeType; 8] =
    [CKA_SIGN, CKA_SIGN_RECOVER, CKA_VERIFY, CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_DECAPSULATE];

/// Read-only attributes that say how the secret values are used. An open key takes them from under Q: another curve,
/// modulus or mechanism could make it reveal itself.
const BOUND_ATTRIBUTES: [AttributeType; 14] = [
    CKA_CLASS,
    CKA_KEY_TYPE,
    CKA_VALUE_LEN,
    CKA_MODULUS,
    CKA_PUBLIC_EXPONENT,
    CKA_EC_PARAMS,
    CKA_EC_POINT,
    CKA_PARAMETER_SET,
    CKA_PUBLIC_KEY_INFO,
    CKA_ALLOWED_MECHANISMS,
    CKA_WRAP_TEMPLATE,
    CKA_UNWRAP_TEMPLATE,
    CKA_DECAPSULATE_TEMPLATE,
    CKA_ALWAYS_AUTHENTICATE,
];

/// Who opens a key: any `needs` of the `keys`. Every value has been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyApprovers {
    needs: usize,
    keys: Vec<ApproverKey>,
}

impl KeyApprovers {
    /// Fails with `AttributeValueInvalid` unless `needs` different holders of key files, at least two, are among `keys`.
    pub fn new(needs: usize, keys: Vec<ApproverKey>) -> Result<KeyApprovers> {
        let count = keys.len();
        let is_repeated =
            |(index, key): (usize, &ApproverKey)| keys[..index].iter().any(|one| one.overlaps(key));
        let reason = if count > MAX_APPROVERS {
            format!("a key can have at most {MAX_APPROVERS} approvers")
        } else if needs < 2 {
            format!("a closed key must need at least 2 of its approvers (--needs), not {needs}")
        } else if needs > count {
            format!("the key would need {needs} approvers, but have only {count}")
        } else if let Some(key) = keys.iter().find(|key| key.encryption_key().is_none()) {
            format!(
                "{} is an SSH key, which cannot open keys: its approver needs a key file from `strongroom approver keygen`",
                key.fingerprint()
            )
        } else if keys.iter().enumerate().any(is_repeated) {
            "one approver is named twice".to_owned()
        } else {
            return Ok(KeyApprovers { needs, keys });
        };
        Err(Error::AttributeValueInvalid.because(reason))
    }

    /// Reads CKA_STRONGROOM_APPROVERS and CKA_STRONGROOM_APPROVALS_NEEDED.
    pub fn of(object: &Object) -> Result<KeyApprovers> {
        let (Some(lines), Some(needs)) =
            (object.get(CKA_STRONGROOM_APPROVERS), object.number(CKA_STRONGROOM_APPROVALS_NEEDED))
        else {
            return Err(Error::TemplateIncomplete
                .because("a closed key needs CKA_STRONGROOM_APPROVERS and CKA_STRONGROOM_APPROVALS_NEEDED"));
        };
        let lines = String::from_utf8_lossy(lines.bytes().unwrap_or_default());
        let parse = |line: &str| {
            line.parse().map_err(|reason| {
                Error::AttributeValueInvalid
                    .because(format_args!("a line of CKA_STRONGROOM_APPROVERS is not a public key: {reason}"))
            })
        };
        let keys = lines.split(['\n', '\0']).filter(|line| !line.is_empty()).take(MAX_APPROVERS + 1);
        KeyApprovers::new(
            usize::try_from(needs).unwrap_or(usize::MAX),
            keys.map(parse).collect::<Result<_>>()?,
        )
    }

    pub fn needs(&self) -> usize {
        self.needs
    }

    pub fn keys(&self) -> &[ApproverKey] {
        &self.keys
    }

    /// Returns the attributes that [`KeyApprovers::of`] reads.
    pub fn to_attributes(&self) -> Template {
        let lines: Vec<_> = self.keys.iter().map(ToString::to_string).collect();
        vec![
            text(CKA_STRONGROOM_APPROVERS, &lines.join("\n")),
            (CKA_STRONGROOM_APPROVALS_NEEDED, Value::Ulong(self.needs as u64)),
        ]
    }
}

impl Object {
    /// Whether this is a closed key, in its stored form or opened.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.flag(CKA_STRONGROOM_CLOSED)
    }
}

/// If a new key's template names approvers, validates them and marks the key as closed. Defaults are filled in later.
#[inline]
pub(super) fn mark_if_requested(object: &mut Object) -> Result<()> {
    // The attributes are sorted, and hardly any template has one of a higher type.
    match object.others.last() {
        Some((CKA_STRONGROOM_APPROVERS.., _)) => mark(object),
        _ => Ok(()),
    }
}

#[cold]
fn mark(object: &mut Object) -> Result<()> {
    if object.get(CKA_STRONGROOM_APPROVERS).or(object.get(CKA_STRONGROOM_APPROVALS_NEEDED)).is_none() {
        return Ok(());
    }
    KeyApprovers::of(object)?;
    if !object.is_token() {
        return Err(Error::TemplateInconsistent.because("only a token object (CKA_TOKEN) can have approvers"));
    } else if matches!(object.key_type(), Some(CKK_DH | CKK_EC_MONTGOMERY | CKK_HKDF)) {
        return Err(Error::TemplateInconsistent
            .because("a key of this type can only derive, which a key with approvers never does"));
    }
    for (kind, value) in FIXED_FLAGS {
        if object.get(kind) == Some(&Value::Bool(!value)) {
            return Err(Error::TemplateInconsistent
                .because(format_args!("{} of a key with approvers must be {value}", attribute_label(kind))));
        }
        object.set(kind, Value::Bool(value));
    }
    object.set(CKA_STRONGROOM_CLOSED, Value::Bool(true));
    Ok(())
}

/// Returns whether two closed keys, each stored or open, have the same ciphertext, and so the same secret values.
/// Unlike [`Object::is_same_key_as`] it allocates nothing, so each use of an open key can afford it.
pub fn is_same_closed_key(one: &Object, other: &Object) -> bool {
    one.bytes(CKA_STRONGROOM_CLOSED_VALUE) == other.bytes(CKA_STRONGROOM_CLOSED_VALUE)
}

/// Returns the stored form of a key, under a new Q. If the key was closed before, the dealing has the next generation.
pub fn close(open: &Object, approvers: KeyApprovers) -> Result<Object> {
    if !open.has_material() {
        return Err(Error::GeneralError.because("a key without its secret values cannot be closed"));
    }
    let (mut closed, mut enclosed) = (open.clone().without_material(), open.clone());
    for (kind, _) in open.attributes() {
        if !BOUND_ATTRIBUTES.contains(&kind) && !BOUND_USAGES.contains(&kind) {
            enclosed.take(kind);
        }
    }
    let generation = match open.get(CKA_STRONGROOM_DEALING) {
        Some(_) => Dealing::of(open)?.generation.saturating_add(1),
        None => 0,
    };
    approvers.to_attributes().into_iter().for_each(|(kind, value)| closed.set(kind, value));
    let (key, plain) = (Secret::random(32)?, enclosed.encode_with_material());
    let dealing = Dealing::new(&key, open, approvers, generation)?;
    let mut sealed = vec![0; plain.len() + TAG_LENGTH];
    GcmKey::new(&key)?.seal(&NONCE, &dealing.summary.digest(), TAG_LENGTH, &plain, &mut sealed)?;
    closed.set(CKA_STRONGROOM_CLOSED, Value::Bool(true));
    closed.set(CKA_STRONGROOM_DEALING, Value::Bytes(dealing.encode()));
    closed.set(CKA_STRONGROOM_CLOSED_VALUE, Value::Bytes(sealed));
    Ok(closed)
}

/// Returns the open form of a closed key: its present attributes, limited by the bound ones, with its secret values. The
/// result must never be stored. Fails with `EncryptedDataInvalid` unless there are enough shares of this key's dealing.
pub fn reconstruct(closed: &Object, shares: &[Share]) -> Result<Object> {
    let sealed = closed.bytes(CKA_STRONGROOM_CLOSED_VALUE);
    let mut plain = Secret::zeroed(sealed.len().saturating_sub(TAG_LENGTH));
    let digest = Dealing::of(closed)?.summary.digest();
    shamir::combine(&shares.iter().map(|share| share.point.clone()).collect::<Vec<_>>())
        .and_then(|key| GcmKey::new(&key)?.open(&NONCE, &digest, TAG_LENGTH, sealed, &mut plain))
        .map_err(|_| Error::EncryptedDataInvalid.because("the approvers' shares do not open this key"))?;
    let mut open = Object::decode(&plain)?;
    for usage in BOUND_USAGES {
        let is_bound = open.take(usage) == Some(Value::Bool(true));
        if closed.get(usage).is_some() {
            open.set(usage, Value::Bool(is_bound && closed.flag(usage)));
        }
    }
    for (kind, value) in closed.attributes() {
        if !BOUND_ATTRIBUTES.contains(&kind) && !BOUND_USAGES.contains(&kind) {
            open.set(kind, value.clone());
        }
    }
    for (kind, value) in FIXED_FLAGS.into_iter().chain([(CKA_STRONGROOM_CLOSED, true)]) {
        open.set(kind, Value::Bool(value));
    }
    Ok(open)
}

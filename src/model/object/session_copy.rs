//! Session copies of token keys (C_CopyObject with CKA_TOKEN false).
//!
//! Such a copy has attributes of its own, but no secret values. It refers to its original, and is joined with it for each
//! use ([`join_session_copy`](super::material::join_session_copy)). So however it is copied, changed, sealed or restored,
//! it cannot outlive its original, or be less restricted.
#![deny(clippy::cast_possible_truncation)]

use super::restrictions::copy_stricter_restrictions;
use super::{AttributeType, Object, Value, attribute, version};
use crate::token::Handle;
use cryptoki_sys::*;

/// A copy loses each of these when its original does. The positions are part of [`Original::encode`].
fn withdrawable_flags() -> impl DoubleEndedIterator<Item = AttributeType> {
    attribute::USAGES.into_iter().chain([CKA_TRUSTED])
}

/// A session copy's reference to its original.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Original {
    /// Where to look for the original. The handle does not prove that the key found there is the original.
    pub handle: Handle,
    /// The original's [`Object::fingerprint`], which does.
    pub(super) fingerprint: [u8; 32],
    /// One bit for each of [`withdrawable_flags`] that the original had when it was copied.
    pub(super) flags: u16,
    /// The original's CKA_UNIQUE_ID, once the copy has been joined with it. It is not encoded.
    pub(super) id: Option<Vec<u8>>,
}

impl Original {
    pub fn id(&self) -> Option<&[u8]> {
        self.id.as_deref()
    }

    /// Encodes the handle (u64), the fingerprint and the flags (u16). The integers are little-endian.
    pub fn encode(&self) -> Vec<u8> {
        [&self.handle.to_le_bytes()[..], &self.fingerprint, &self.flags.to_le_bytes()].concat()
    }

    /// Reads the result of [`Original::encode`] from the start of `bytes`, and returns the rest too.
    pub fn decode(bytes: &[u8]) -> Option<(Original, &[u8])> {
        let (handle, rest) = bytes.split_first_chunk()?;
        let (fingerprint, rest) = rest.split_first_chunk()?;
        let (flags, rest) = rest.split_first_chunk()?;
        let (handle, flags) = (Handle::from_le_bytes(*handle), u16::from_le_bytes(*flags));
        Some((Original { handle, fingerprint: *fingerprint, flags, id: None }, rest))
    }
}

/// Returns a reference to the token key `key`, which has this handle.
pub fn refer_to_original(key: &Object, handle: Handle, hash_key: &[u8]) -> Original {
    let flags = withdrawable_flags().rev().fold(0, |bits, kind| bits << 1 | u16::from(key.has_usage(kind)));
    Original { handle, fingerprint: key.fingerprint(hash_key), flags, id: None }
}

impl Object {
    /// Returns the token key of which this is a session copy, directly or through other copies.
    #[inline]
    pub fn original(&self) -> Option<&Original> {
        self.original.as_deref()
    }

    /// Replaces the object's secret values by a reference to the key that has them.
    pub fn into_session_copy_of(self, original: Original) -> Object {
        Object { original: Some(Box::new(original)), ..self.without_material() }
    }
}

/// Applies to `copy` what its original's owner, an officer or a rotation has decided since it was made.
pub(super) fn inherit_restrictions(reference: &Original, original: &Object, copy: &mut Object) {
    copy_stricter_restrictions(original, copy);
    version::remove_retired_usages(original, copy);
    if version::is_retired(original) {
        copy.set(attribute::CKA_STRONGROOM_RETIRED, Value::Bool(true));
    }
    for (position, kind) in withdrawable_flags().enumerate() {
        if reference.flags >> position & 1 == 1 && !original.has_usage(kind) && copy.flag(kind) {
            copy.set(kind, Value::Bool(false));
        }
    }
}

/// Limits a joined `copy` to what a user may do with `original` if it is only shared with them.
pub fn limit_to_shared_use(original: &Object, copy: &mut Object) {
    let lacking = withdrawable_flags().filter(|kind| !original.has_usage(*kind));
    for kind in lacking.chain([CKA_EXTRACTABLE, CKA_COPYABLE, CKA_DERIVE]) {
        if copy.flag(kind) {
            copy.set(kind, Value::Bool(false));
        }
    }
}

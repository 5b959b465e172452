//! The gate for key material: the secret values of private and secret keys.
//!
//! They are not among an [`Object`]'s attributes, so [`Object::get`], [`Object::attributes`] and [`Object::encode`] never
//! return them. They are in a [`Material`], whose content only this module can reach, and they leave by these exits:
//!
//! | exit | function | who can call it |
//! |---|---|---|
//! | to a flow: a mechanism, a wrap or the check value | [`Object::material_for_flow`] | `flows.rs` alone |
//! | to a permitted read | [`reveal`] | `rules::read` and the search. It refuses a sensitive or unextractable key |
//! | to the store | [`Object::encode_with_material`] | those who encrypt the result |
//! | to an object made from this one | `Object::clone`, [`join_session_copy`] | anybody: the attributes go with the material |
//! | to a fingerprint | [`Object::fingerprint`] | anybody |
//!
//! The test `repository::architecture` lists the files that use these exits.

use super::closed::CKA_STRONGROOM_CLOSED_VALUE;
use super::encoding::{self, ValueRef};
use super::session_copy;
use super::{AttributeType, Object, Value};
use crate::flows::InFlow;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::hash::KeyedHmac;

/// The attributes that, with its secret values, say which key an object is. Nobody can change them.
const IDENTIFYING_ATTRIBUTES: [AttributeType; 11] = [
    CKA_CLASS,
    CKA_KEY_TYPE,
    CKA_VALUE,
    CKA_MODULUS,
    CKA_PUBLIC_EXPONENT,
    CKA_EC_PARAMS,
    CKA_EC_POINT,
    CKA_PRIME,
    CKA_BASE,
    CKA_PARAMETER_SET,
    CKA_STRONGROOM_CLOSED_VALUE,
];

/// The secret values of a key. Other objects, the stored form of a closed key and a session copy have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Material {
    /// CKA_VALUE. It has its own field, so that a secret key costs no further allocation.
    value: Option<Secret>,
    /// The other values, sorted by type.
    parts: Vec<(AttributeType, Secret)>,
}

impl Material {
    pub(super) const NONE: Material = Material { value: None, parts: Vec::new() };

    #[inline]
    fn get(&self, kind: AttributeType) -> Option<&Secret> {
        match kind {
            CKA_VALUE => self.value.as_ref(),
            _ => self.parts.iter().find(|(other, _)| *other == kind).map(|(_, part)| part),
        }
    }

    fn set(&mut self, kind: AttributeType, secret: Secret) {
        if kind == CKA_VALUE {
            self.value = Some(secret);
            return;
        }
        match self.parts.binary_search_by_key(&kind, |(other, _)| *other) {
            Ok(index) => self.parts[index].1 = secret,
            Err(index) => self.parts.insert(index, (kind, secret)),
        }
    }

    fn entries(&self) -> impl Iterator<Item = (AttributeType, ValueRef<'_>)> {
        let value = self.value.iter().map(|value| (CKA_VALUE, value));
        let parts = self.parts.iter().map(|(kind, part)| (*kind, part));
        value.chain(parts).map(|(kind, secret)| (kind, ValueRef::Secret(secret)))
    }
}

impl Object {
    /// Moves a key's secret values from its attributes behind the gate. Objects get here when they are completed,
    /// decoded or made into a `Key`. Before that, an `Object` is a template, which holds what its caller knows anyway.
    #[inline]
    pub(crate) fn enclose_material(&mut self) {
        // The attributes are sorted, so CKA_CLASS comes first.
        let [(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY | CKO_SECRET_KEY)), ..] = *self.others.as_slice()
        else {
            return;
        };
        if self.material.value.is_some() {
            return;
        }
        let mut index = self.others.len();
        while index > 1 {
            index -= 1;
            if !matches!(
                self.others.as_slice()[index].0,
                CKA_VALUE | CKA_PRIVATE_EXPONENT..=CKA_COEFFICIENT | CKA_SEED
            ) {
                continue;
            }
            match self.others.remove(index) {
                (kind, Value::Secret(secret)) => self.material.set(kind, secret),
                (kind, Value::Bytes(bytes)) => self.material.set(kind, bytes.into()),
                _ => {}
            }
        }
    }

    /// Puts a new secret key's CKA_VALUE behind the gate.
    pub(super) fn set_secret_value(&mut self, value: Secret) {
        self.material.value = Some(value);
    }

    /// Returns whether the object has a secret value.
    #[inline]
    pub fn has_material(&self) -> bool {
        self.material.value.is_some() || !self.material.parts.is_empty()
    }

    /// Returns the object without its secret values.
    pub(super) fn without_material(self) -> Object {
        Object { material: Material::NONE, ..self }
    }

    /// Returns a secret value, or else an attribute: that of a public key, or of a template.
    #[inline]
    fn any_value(&self, kind: AttributeType) -> Option<&[u8]> {
        match self.material.get(kind) {
            Some(secret) => Some(secret),
            None => self.get(kind)?.bytes(),
        }
    }

    /// Returns the length of CKA_VALUE in bytes, whether or not it is secret.
    pub fn value_length(&self) -> Option<usize> {
        self.any_value(CKA_VALUE).map(<[u8]>::len)
    }

    /// The exit to a flow. Returns a value of a key, secret or public, which is empty if the key has none.
    #[inline]
    pub(crate) fn material_for_flow(&self, kind: AttributeType, _: InFlow) -> &[u8] {
        self.any_value(kind).unwrap_or_default()
    }

    /// Returns a value of a key whatever its attributes say. No shipped build has this function.
    #[cfg(any(test, feature = "testing"))]
    pub fn material_for_test(&self, kind: AttributeType) -> &[u8] {
        self.any_value(kind).unwrap_or_default()
    }

    /// The exit to the store. Returns the encoding that [`Object::decode`] reads, which the caller must encrypt.
    pub fn encode_with_material(&self) -> Secret {
        let mut entries: Vec<_> = self.attribute_entries().collect();
        for entry in self.material.entries() {
            entries.insert(entries.partition_point(|(kind, _)| *kind < entry.0), entry);
        }
        encoding::encode(entries)
    }

    /// Returns the length of [`Object::encode_with_material`].
    pub fn encoded_length(&self) -> usize {
        encoding::encoded_length(self.attribute_entries().chain(self.material.entries()))
    }

    /// Returns a keyed hash of the object's id and of the key or value that it holds. Two hosts can hold different keys
    /// under one id, so whatever outlives a lookup by id or handle compares this.
    pub fn fingerprint(&self, hash_key: &[u8]) -> [u8; 32] {
        KeyedHmac::new(hash_key).sha256(&[&self.identity()])
    }

    /// Like [`Object::fingerprint`], but without the id, so that an object shares it with its copies.
    pub fn content_fingerprint(&self, hash_key: &[u8]) -> [u8; 32] {
        KeyedHmac::new(hash_key).sha256(&[&self.identity_under(Vec::new())])
    }

    /// Returns whether two objects would have the same [`Object::fingerprint`].
    pub fn is_same_key_as(&self, other: &Object) -> bool {
        self.identity() == other.identity()
    }

    fn identity(&self) -> Secret {
        self.identity_under(self.unique_id().into_owned())
    }

    fn identity_under(&self, id: Vec<u8>) -> Secret {
        let id = Value::Bytes(id);
        let public = IDENTIFYING_ATTRIBUTES.iter().filter_map(|kind| Some((*kind, self.get(*kind)?)));
        let public = public.chain([(CKA_UNIQUE_ID, &id)]).map(|(kind, value)| (kind, ValueRef::Plain(value)));
        // A closed key is the same in its stored and its open form. Its ciphertext stands for its secret values.
        encoding::encode(public.chain(self.material.entries().filter(|_| !self.is_closed())).collect())
    }
}

/// Fails with `AttributeSensitive` unless the key's secret values may be read. A session copy has them only while it is
/// joined with its original.
pub(super) fn check_revealable(key: &Object) -> Result<()> {
    let is_protected = key.is_hidden() || key.original.is_some() && !key.has_material();
    if is_protected { Err(Error::AttributeSensitive) } else { Ok(()) }
}

/// The exit to a permitted read. Returns a secret value, if the key has it. Fails as [`check_revealable`] does.
pub(super) fn reveal(key: &Object, kind: AttributeType) -> Result<Option<Value>> {
    check_revealable(key)?;
    Ok(key.any_value(kind).map(|value| Value::Secret(value.into())))
}

/// The exit to a session copy, and the only function that gives an object the secret values of another one. Returns the
/// copy with those of `original`, under the restrictions that `original` has now. Returns `None` if the copy was made
/// from another key. `hash_key` is the one that [`session_copy::refer_to_original`] got.
pub fn join_session_copy(copy: &Object, original: &Object, hash_key: &[u8]) -> Option<Object> {
    let reference = copy.original.as_deref()?;
    if reference.fingerprint != original.fingerprint(hash_key) {
        return None;
    }
    let identified =
        session_copy::Original { id: Some(original.unique_id().into_owned()), ..reference.clone() };
    let mut joined =
        Object { material: original.material.clone(), original: Some(Box::new(identified)), ..copy.clone() };
    session_copy::inherit_restrictions(reference, original, &mut joined);
    Some(joined)
}

#[cfg(test)]
mod tests;

//! The inputs and the result of a derivation, and the rule on lengths.
//!
//! Only a flow or a permit makes [`DerivedBytes`], and [`DerivedBytes::complete`] is their only way into an object.

use super::{Permit, refuse};
use crate::config::{AllowSwitch, AllowedSwitches};
use crate::mechanism::params::BytesOrKey;
use crate::mechanism::{Key, Mechanism, Params, import};
use crate::object::template::ObjectBuilder;
use crate::object::{Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// A call of C_DeriveKey, with its keys looked up.
pub struct Derivation<'a> {
    pub mechanism: &'a Mechanism,
    pub base: &'a Key,
    /// The keys that `params` names, as [`BytesOrKey::Input`].
    pub inputs: &'a [&'a Key],
    pub params: &'a Params,
    /// The length of the first new key in bytes. `None` asks for the mechanism's whole output.
    pub length: Option<usize>,
    pub allowed: AllowedSwitches,
}

impl<'a> Derivation<'a> {
    /// Fails with `KeyFunctionNotPermitted` if the key is hidden and the switch is off.
    pub(crate) fn permit(&self, key: &'a Key, switch: AllowSwitch) -> Result<Permit<'a>> {
        Permit::new(key, self.allowed, switch).ok_or_else(|| {
            let (id, name) = (key.id(), self.mechanism.name);
            let reason =
                format_args!("key {id} is sensitive or non-extractable, so {name} may not use it as data");
            refuse(Error::KeyFunctionNotPermitted, switch, reason)
        })
    }

    /// Returns the bytes of a parameter. For a key, this takes a permit.
    pub(crate) fn data(&self, input: &'a BytesOrKey, switch: AllowSwitch) -> Result<&'a [u8]> {
        self.resolve(input, |key| self.permit(key, switch).map(Permit::bytes))
    }

    pub(super) fn resolve(
        &self,
        input: &'a BytesOrKey,
        of_key: impl Fn(&'a Key) -> Result<&'a [u8]>,
    ) -> Result<&'a [u8]> {
        match input {
            BytesOrKey::Bytes(bytes) => Ok(bytes),
            BytesOrKey::Input(index) => of_key(self.inputs.get(*index).ok_or(Error::GeneralError)?),
            BytesOrKey::Key(_) => Err(Error::GeneralError),
        }
    }

    /// Returns the result of a mechanism that is no flow, and has computed it under a permit.
    pub(crate) fn result_under(&self, _: Permit<'_>, bytes: Secret) -> DerivedBytes {
        self.result(bytes)
    }

    pub(super) fn result(&self, bytes: Secret) -> DerivedBytes {
        DerivedBytes::new(bytes, self.base.is_hidden() || self.inputs.iter().any(|key| key.is_hidden()))
    }
}

/// The least number of bytes that a hidden key takes from a derivation, and from each independent block of it. A check
/// value confirms a guess of fewer.
pub const MIN_HIDDEN_LENGTH: usize = 16;

/// The result of a derivation, an agreement or a KEM. Its bytes can only become objects.
#[derive(Debug, PartialEq, Eq)]
pub struct DerivedBytes {
    pub(super) bytes: Secret,
    /// Whether the caller may not learn the bytes.
    pub(super) is_hidden: bool,
    /// The length of a block, if the caller can put one that they know in front of one that they do not.
    pub(super) independent_block: Option<usize>,
    /// What the caller gets in the clear: a protocol version, or IVs.
    pub(super) public: Vec<u8>,
}

impl DerivedBytes {
    pub(super) fn new(bytes: Secret, is_hidden: bool) -> DerivedBytes {
        DerivedBytes { bytes, is_hidden, independent_block: None, public: Vec::new() }
    }

    pub fn remaining_length(&self) -> usize {
        self.bytes.len()
    }

    /// Completes an object with the next `length` bytes, or with all that remain. Fails with `KeySizeRange` if there are
    /// too few, or if the length breaks the rule on lengths.
    pub fn complete(
        &mut self,
        builder: ObjectBuilder,
        length: Option<usize>,
        allowed: AllowedSwitches,
    ) -> Result<Object> {
        let length = length.unwrap_or(self.bytes.len());
        let rest = self.bytes.get(length..).ok_or(Error::KeySizeRange)?.into();
        let new = builder.attributes();
        if self.is_hidden {
            self.check_length(length, allowed)?;
            let stays_hidden = new.class() == CKO_SECRET_KEY && new.is_hidden();
            if !stays_hidden && !allowed.has(AllowSwitch::Loosening) {
                let reason = format_args!(
                    "what is derived from a sensitive or non-extractable key must not be readable"
                );
                return Err(refuse(Error::TemplateInconsistent, AllowSwitch::Loosening, reason));
            }
        }
        super::check_key_type(new, allowed)?;
        let mut bytes = std::mem::replace(&mut self.bytes, rest);
        bytes.truncate(length);
        match new.key_type() {
            Some(key_type) => import::complete_secret_key(builder, key_type, bytes),
            None => builder.complete([(CKA_VALUE, Value::Bytes(bytes.to_vec()))]),
        }
    }

    /// The rule on lengths. Each key of a call begins with a block of its own.
    fn check_length(&self, length: usize, allowed: AllowedSwitches) -> Result<()> {
        const SWITCH: AllowSwitch = AllowSwitch::ShortDerivedKeys;
        let last_piece = self.independent_block.map_or(length, |block| length.saturating_sub(1) % block + 1);
        if last_piece >= MIN_HIDDEN_LENGTH || allowed.has(SWITCH) {
            return Ok(());
        }
        let reason = match self.independent_block.filter(|block| length > *block) {
            Some(block) => format!(
                "a hidden key of {length} bytes would take only {last_piece} from its last block of {block}, and needs \
                 at least {MIN_HIDDEN_LENGTH} from each"
            ),
            None => {
                format!("a hidden derived key must have at least {MIN_HIDDEN_LENGTH} bytes, not {length}")
            }
        };
        Err(refuse(Error::KeySizeRange, SWITCH, format_args!("{reason}")))
    }

    pub fn into_public_output(self) -> Vec<u8> {
        self.public
    }

    /// Returns the first `length` bytes whatever the keys' attributes say. No shipped build has this function.
    #[cfg(any(test, feature = "testing"))]
    pub fn bytes_for_test(&self, length: Option<usize>) -> Result<Secret> {
        Ok(self.bytes.get(..length.unwrap_or(self.bytes.len())).ok_or(Error::KeySizeRange)?.into())
    }
}

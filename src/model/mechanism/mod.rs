//! Mechanisms: one const row each, one file per family. Everything that needs the list of mechanisms
//! (C_GetMechanismList, C_GetMechanismInfo, CKA_ALLOWED_MECHANISMS, the table in the documentation, the test matrix)
//! reads these rows; there is no second list.
//!
//! To add a mechanism, add a row to its family's file. To add a family, add a file, a `mod` line, and a line in
//! [`MECHANISM_FAMILIES`]. A mechanism gets keyed primitives from [`crate::flows`], and never a hidden key's bytes.

mod aes;
mod aes_modes;
pub mod approval;
mod blocks;
mod chacha20;
mod ciphertext_stealing;
pub(crate) mod cloudhsm;
mod cmac;
mod concatenate;
pub mod consistency;
pub(crate) mod dh;
mod digest;
mod ec;
mod ecdh_aes;
pub(crate) mod edwards;
mod encrypt_data;
mod gcm;
mod hash_derive;
mod hmac;
mod hss;
mod ike;
pub mod import;
mod kdf;
pub mod key;
pub mod message;
pub mod ml_dsa;
pub mod ml_kem;
pub(crate) mod montgomery;
mod nonces;
pub mod operation;
pub mod params;
pub mod prehashed;
mod public;
mod rsa;
mod rsa_aes;
pub mod rsa_weakness;
#[cfg(any(test, feature = "testing"))]
pub mod sample_params;
mod secret;
pub(crate) mod seeded;
mod sha512_t;
pub mod slh_dsa;
pub mod strength;
pub mod table;
pub mod tls12;
mod triple_des;
mod xcbc;

pub use gcm::{GcmEncryption, GcmParams, gcm_output_length};
pub(crate) use kdf::SP800_108_MECHANISMS;
pub use key::Key;
pub use message::{MessageParams, MessageParamsType};
pub use nonces::build_zero_iv_error;
pub use operation::{Transform, Verifier};
pub use params::{ParamShape, Params};

use crate::config::{AllowSwitch, AllowedSwitches};
use crate::flows::{Derivation, DerivedBytes};
use crate::object::{AttributeType, Object, Template, Value};
use approval::ApprovalFailure;
use cryptoki_sys::*;
use once_cell::sync::Lazy;
pub use rsa::RSA_KEY_SIZE_STEP;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::{Direction, Edwards, Secret};

/// The attributes that a mechanism contributes to a new object: key material, and values computed from it.
pub type KeyMaterial = Vec<(AttributeType, Value)>;

pub(crate) type StartDigest = fn(Params) -> Result<Box<dyn Transform>>;
pub(crate) type StartCipher = fn(Arc<Key>, Params, Direction) -> Result<Box<dyn Transform>>;
pub(crate) type StartSign = fn(Arc<Key>, Params) -> Result<Box<dyn Transform>>;
pub(crate) type StartVerify = fn(Arc<Key>, Params) -> Result<Box<dyn Verifier>>;
/// Starts a verify-recover operation, which returns the data embedded in a signature.
pub(crate) type StartRecover = fn(Arc<Key>, Params) -> Result<Box<dyn Transform>>;
/// A function that generates the value of a secret key from its validated template.
pub(crate) type GenerateKeyFn = fn(Params, &Object) -> Result<Secret>;
/// A function that generates (public, private) key material from the validated public and private templates.
pub(crate) type GenerateKeyPairFn = fn(Params, &Object, &Object) -> Result<(KeyMaterial, KeyMaterial)>;
pub type WrapFn = fn(&Arc<Key>, Params, &[u8]) -> Result<Secret>;
pub type UnwrapFn = fn(&Arc<Key>, Params, &[u8]) -> Result<Secret>;
/// Like [`UnwrapFn`], but with implicit rejection: invalid padding yields a deterministic pseudorandom key instead of an
/// error. The `&[usize]` argument lists the lengths that this substitute key may have; if it is empty, any length is
/// allowed.
pub(crate) type UnwrapImplicitReject = fn(&Arc<Key>, &[u8], &[usize]) -> Result<Secret>;
/// Derives key bytes. If one call derives several keys, the result is their concatenation.
pub type Derive = fn(&Derivation<'_>) -> Result<DerivedBytes>;

/// A function that builds two templates for the public key that matches a private key: (key material, default
/// attributes that the caller's template may override).
pub(crate) type DerivePublicKey = fn(&Key) -> Result<(Template, Template)>;

/// Encapsulates a new shared secret to a public key, and returns (ciphertext, secret).
pub(crate) type Encapsulate = fn(&Arc<Key>, Params) -> Result<(Vec<u8>, DerivedBytes)>;
/// Recovers the shared secret from the ciphertext.
pub(crate) type Decapsulate = fn(&Arc<Key>, Params, &[u8]) -> Result<DerivedBytes>;

/// A row of the mechanism table. The mechanism supports each operation whose field is `Some`, and its CKF_ flags are
/// computed from those fields.
pub struct Mechanism {
    /// The mechanism's CKM_ constant. `name` holds the name of that constant.
    pub id: u64,
    pub name: &'static str,
    /// The C type of the mechanism's parameter.
    pub params: ParamShape,
    /// The key types (CKK_…) that the mechanism accepts or generates. Empty for digests.
    pub keys: &'static [u64],
    /// The minimum and maximum key size, in the unit that PKCS#11 specifies: bits for RSA and EC, and bytes for most
    /// others. For ML-DSA, SLH-DSA and ML-KEM it is the size of the public key. (0, 0) if no key size applies.
    pub sizes: (u64, u64),
    /// Whether the mechanism is approved under FIPS 140-3, provided that its parameters and keys also pass the checks
    /// in `approval`. Signing a digest that was computed outside the token is not approved.
    pub approved: bool,
    pub digest: Option<StartDigest>,
    pub cipher: Option<StartCipher>,
    pub sign: Option<StartSign>,
    pub verify: Option<StartVerify>,
    /// The C type of the per-message parameter, if the mechanism supports message-based encryption.
    pub message: Option<MessageParamsType>,
    /// Starts a verify-recover operation, which extracts the signed data from a signature. The matching sign-recover
    /// operation uses `sign`.
    pub recover: Option<StartRecover>,
    pub generate: Option<GenerateKeyFn>,
    pub generate_pair: Option<GenerateKeyPairFn>,
    pub wrap: Option<WrapFn>,
    pub unwrap: Option<UnwrapFn>,
    pub unwrap_implicit_reject: Option<UnwrapImplicitReject>,
    pub derive: Option<Derive>,
    /// Derives a data object rather than a secret key.
    pub derive_data: Option<Derive>,
    /// Derives the public key from a private key.
    pub derive_public_key: Option<DerivePublicKey>,
    pub encapsulate: Option<Encapsulate>,
    pub decapsulate: Option<Decapsulate>,
    /// The `[slot.allow]` configuration switch that must be enabled for this mechanism to be available, if any.
    pub needs: Option<AllowSwitch>,
    /// The `[slot.allow]` switch that must be enabled to wrap keys with this mechanism.
    pub wrap_needs: Option<AllowSwitch>,
    /// The `[slot.allow]` switch that must be enabled to unwrap keys with this mechanism.
    pub unwrap_needs: Option<AllowSwitch>,
}

/// A mechanism that supports no operations. Every row of the mechanism table takes its default field values from it.
pub(crate) const EMPTY_MECHANISM: Mechanism = Mechanism {
    id: 0,
    name: "",
    params: ParamShape::None,
    keys: &[],
    sizes: (0, 0),
    approved: false,
    digest: None,
    cipher: None,
    sign: None,
    verify: None,
    message: None,
    recover: None,
    generate: None,
    generate_pair: None,
    wrap: None,
    unwrap: None,
    unwrap_implicit_reject: None,
    derive: None,
    derive_data: None,
    derive_public_key: None,
    encapsulate: None,
    decapsulate: None,
    needs: None,
    wrap_needs: None,
    unwrap_needs: None,
};

/// Builds a row of the mechanism table. The name is taken from the CKM_ constant, and the supported operations are
/// listed as `field: function`.
macro_rules! row {
    ($id:ident, $params:expr, $keys:expr, $sizes:expr, $approved:expr $(, $field:ident: $function:expr)+ $(,)?) => {
        $crate::mechanism::Mechanism {
            id: cryptoki_sys::$id as u64,
            name: stringify!($id),
            params: $params,
            keys: $keys,
            sizes: $sizes,
            approved: $approved,
            $($field: Some($function),)+
            ..$crate::mechanism::EMPTY_MECHANISM
        }
    };
}
use row;

/// The mechanism table, as (family name, mechanisms) pairs in the order of docs/reference/mechanisms.md.
pub(crate) const MECHANISM_FAMILIES: &[(&str, &[Mechanism])] = &[
    ("RSA", rsa::BASIC_MECHANISMS),
    ("RSA with a hash", rsa::HASH_AND_SIGN_MECHANISMS),
    ("Elliptic curves", ec::MECHANISMS),
    ("Edwards curves", edwards::MECHANISMS),
    ("Montgomery curves", montgomery::MECHANISMS),
    ("Key wrapping with ECDH", ecdh_aes::MECHANISMS),
    ("Diffie-Hellman", dh::MECHANISMS),
    ("Public key from a private key", public::MECHANISMS),
    ("ML-DSA", ml_dsa::MECHANISMS),
    ("SLH-DSA", slh_dsa::MECHANISMS),
    ("HSS", hss::MECHANISMS),
    ("ML-KEM", ml_kem::MECHANISMS),
    ("AES", aes::MECHANISMS),
    ("Other AES modes", aes_modes::MECHANISMS),
    ("AES with ciphertext stealing", ciphertext_stealing::MECHANISMS),
    ("AES-XCBC-MAC", xcbc::MECHANISMS),
    ("AWS CloudHSM vendor mechanisms", cloudhsm::MECHANISMS),
    ("ChaCha20", chacha20::MECHANISMS),
    ("Generic secrets", secret::MECHANISMS),
    ("HMAC", hmac::MECHANISMS),
    ("Key derivation", kdf::MECHANISMS),
    ("TLS 1.2 key derivation", tls12::MECHANISMS),
    ("IKE key derivation", ike::MECHANISMS),
    ("Key derivation by hashing", hash_derive::MECHANISMS),
    ("Key derivation by encryption", encrypt_data::MECHANISMS),
    ("Key derivation by concatenation and extraction", concatenate::MECHANISMS),
    ("Triple DES", triple_des::MECHANISMS),
    ("Digests", digest::MECHANISMS),
    ("SHA-512/t", sha512_t::MECHANISMS),
];

/// Returns all supported mechanisms, in the order of the mechanism table.
pub fn all() -> impl Iterator<Item = &'static Mechanism> {
    MECHANISM_FAMILIES.iter().flat_map(|(_, rows)| rows.iter())
}

/// An exclusive upper bound for standard CKM_ values. Vendor-defined values start far above it.
const STANDARD_ID_LIMIT: usize = 0x4200;

/// All mechanisms, and a lookup table indexed by standard CKM_ value. Each table entry is the mechanism's position in
/// the list plus one, or 0 if it is not supported.
static MECHANISM_INDEX: Lazy<(Vec<&'static Mechanism>, Box<[u16; STANDARD_ID_LIMIT]>)> = Lazy::new(|| {
    let rows: Vec<_> = all().collect();
    let mut indices = Box::new([0; STANDARD_ID_LIMIT]);
    for (row, index) in rows.iter().zip(1..=u16::MAX) {
        if let Some(entry) = indices.get_mut(row.id as usize) {
            *entry = index;
        }
    }
    (rows, indices)
});

/// Returns the row of a mechanism, or `MechanismInvalid`. Every operation calls this, so it is a direct table lookup.
pub fn find(id: u64) -> Result<&'static Mechanism> {
    let (rows, indices) = &*MECHANISM_INDEX;
    match usize::try_from(id).ok().and_then(|id| indices.get(id)) {
        Some(0) => Err(Error::MechanismInvalid),
        Some(index) => Ok(rows[usize::from(*index) - 1]),
        None => rows.iter().find(|row| row.id == id).copied().ok_or(Error::MechanismInvalid),
    }
}

fn is_switch_on(needs: Option<AllowSwitch>, allowed: AllowedSwitches) -> bool {
    needs.is_none_or(|switch| allowed.has(switch))
}

/// The EC capability flags: curves are over prime fields and are specified by OID or name. Points are output
/// uncompressed, and accepted in either form.
const EC_FLAGS: u64 = CKF_EC_F_P | CKF_EC_OID | CKF_EC_CURVENAME | CKF_EC_UNCOMPRESS | CKF_EC_COMPRESS;

impl Mechanism {
    /// Returns the mechanism's capability flags (CKF_ENCRYPT and so on), computed from the operations that it supports.
    /// Elliptic curve mechanisms also get the CKF_EC_ flags.
    pub fn flags(&self) -> u64 {
        let capabilities = [
            (self.digest.is_some(), CKF_DIGEST),
            (self.cipher.is_some(), CKF_ENCRYPT | CKF_DECRYPT),
            (self.sign.is_some(), CKF_SIGN),
            (self.verify.is_some(), CKF_VERIFY),
            (self.message.is_some(), CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT | CKF_MULTI_MESSAGE),
            (self.sign.is_some(), CKF_MESSAGE_SIGN | CKF_MULTI_MESSAGE),
            (self.verify.is_some(), CKF_MESSAGE_VERIFY | CKF_MULTI_MESSAGE),
            (self.recover.is_some(), CKF_SIGN_RECOVER | CKF_VERIFY_RECOVER),
            (self.generate.is_some(), CKF_GENERATE),
            (self.generate_pair.is_some(), CKF_GENERATE_KEY_PAIR),
            (self.wrap.is_some(), CKF_WRAP),
            (self.can_unwrap(), CKF_UNWRAP),
            (self.derive.or(self.derive_data).is_some() || self.derive_public_key.is_some(), CKF_DERIVE),
            (self.encapsulate.is_some(), CKF_ENCAPSULATE),
            (self.decapsulate.is_some(), CKF_DECAPSULATE),
            (self.keys.contains(&CKK_EC), EC_FLAGS),
            (self.keys.contains(&CKK_EC_EDWARDS), CKF_EC_OID | CKF_EC_CURVENAME),
            (self.keys.contains(&CKK_EC_MONTGOMERY), CKF_EC_OID | CKF_EC_CURVENAME),
        ];
        capabilities
            .iter()
            .filter(|(capabilities, _)| *capabilities)
            .fold(0, |flags, (_, flag)| flags | *flag)
    }

    /// Returns the key type that a generation mechanism produces, or `None` if the template chooses among several.
    pub fn generated_key_type(&self) -> Option<u64> {
        if let [only] = self.keys { Some(*only) } else { None }
    }

    pub fn can_unwrap(&self) -> bool {
        self.unwrap.is_some() || self.unwrap_implicit_reject.is_some()
    }

    /// Returns the capability flags that remain with the given `[slot.allow]` switches, or 0 if the mechanism is
    /// disabled.
    pub fn enabled_flags(&self, allowed: AllowedSwitches) -> u64 {
        if !is_switch_on(self.needs, allowed)
            || allowed.is_approved_only() && approval::check_mechanism(self).is_err()
        {
            return 0;
        }
        let off = |needs, flag| if is_switch_on(needs, allowed) { 0 } else { flag };
        self.flags() & !off(self.wrap_needs, CKF_WRAP) & !off(self.unwrap_needs, CKF_UNWRAP)
    }

    /// Whether the mechanism pads a key with zeros before wrapping it.
    pub fn pads_with_zeros(&self) -> bool {
        matches!(self.id, CKM_AES_KEY_WRAP | cloudhsm::KEY_WRAP_NO_PAD)
    }

    /// Returns `sizes` as they apply in this process.
    #[inline]
    pub fn accepted_key_sizes(&self) -> (u64, u64) {
        let is_widened =
            test_mode::is_on() && self.keys == [CKK_RSA] && self.id != CKM_RSA_X9_31_KEY_PAIR_GEN;
        if is_widened { rsa::widen_for_tests(self.sizes) } else { self.sizes }
    }

    /// Returns the key sizes that C_GetMechanismInfo reports. They can differ from `sizes`: PKCS#11 specifies bits
    /// instead of bytes for some mechanisms, and the size of the output key for others.
    pub fn reported_key_sizes(&self) -> (u64, u64) {
        let (min, max) = self.accepted_key_sizes();
        match self.id {
            CKM_SP800_108_COUNTER_KDF
            | CKM_SP800_108_FEEDBACK_KDF
            | CKM_SP800_108_DOUBLE_PIPELINE_KDF
            | CKM_CHACHA20 => (8 * min, 8 * max),
            CKM_TLS12_MASTER_KEY_DERIVE_DH | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH => {
                (tls12::MASTER_SECRET_LENGTH as u64, tls12::MASTER_SECRET_LENGTH as u64)
            }
            CKM_HSS => (0, 0),
            _ => (min, max),
        }
    }

    /// Returns the key pair generation mechanism to use for a public key template. This is `self`, except that
    /// CKM_EC_KEY_PAIR_GEN with an Edwards curve becomes CKM_EC_EDWARDS_KEY_PAIR_GEN, because programs written for AWS
    /// CloudHSM request Ed25519 keys that way.
    pub fn select_for_key_pair_template(&'static self, public: &Template) -> &'static Mechanism {
        let is_edwards = |(kind, value): &(AttributeType, Value)| {
            *kind == CKA_EC_PARAMS
                && value.bytes().is_some_and(|params| Edwards::from_params(params).is_some())
        };
        if self.id == CKM_EC_KEY_PAIR_GEN && public.iter().any(is_edwards) {
            return find(CKM_EC_EDWARDS_KEY_PAIR_GEN).unwrap_or(self);
        }
        self
    }

    /// Checks that the mechanism is enabled for the operation `flag` (CKF_…). Returns `MechanismInvalid` if a required
    /// `[slot.allow]` switch is off, or if the token is in approved-only mode and the mechanism is not approved.
    pub fn check_enabled(&self, allowed: AllowedSwitches, flag: u64) -> Result<()> {
        if allowed.is_approved_only() {
            approval::check_mechanism(self).map_err(ApprovalFailure::into_error)?;
        }
        let of_flag = match flag {
            CKF_WRAP => self.wrap_needs,
            CKF_UNWRAP => self.unwrap_needs,
            _ => None,
        };
        let off = |needs| if is_switch_on(needs, allowed) { None } else { needs };
        match off(self.needs).or_else(|| off(of_flag)) {
            None => Ok(()),
            Some(switch) => Err(Error::MechanismInvalid.because(format_args!(
                "{} is disabled: {}",
                self.name,
                switch.advice(),
            ))),
        }
    }
}

#[cfg(test)]
mod tests;

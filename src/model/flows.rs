//! The flows: everything that a mechanism may do with the bytes of a hidden key, which is a sensitive or unextractable
//! one. Each module below is one flow, and a test copies their comments into `docs/specification/promise.md`.
//!
//! A hidden value is used whole, and is never joined to other bytes. The functions here return a keyed primitive or a
//! finished result, never the bytes. A mechanism that needs them takes a [`Permit`], and so works with hidden keys only
//! under a switch. No other file can ask the gate for them, because only this one can make an [`InFlow`].
//!
//! The conditions on usages and attributes are checked before a key gets here, in `token/policy/attacks`. No condition
//! may rest on a counter, or on a state that a copy of the key escapes.

mod derivation;
#[cfg(test)]
mod tests;

pub use derivation::{Derivation, DerivedBytes, MIN_HIDDEN_LENGTH};

use crate::config::{AllowSwitch, AllowedSwitches};
use crate::mechanism::params::BytesOrKey;
use crate::mechanism::{Key, Mechanism, Params, import};
use crate::object::template::ObjectBuilder;
use crate::object::{AttributeType, Object};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::{Direction, Hash, Mode, Secret, aes};

/// The gate's proof that its caller is in this file.
pub(crate) struct InFlow(());

#[inline]
fn material(key: &Object, kind: AttributeType) -> &[u8] {
    key.material_for_flow(kind, InFlow(()))
}

#[inline]
fn value(key: &Key) -> &[u8] {
    material(key.object(), CKA_VALUE)
}

/// The right to use a key's bytes outside the flows: the key is readable, or a switch is on.
#[derive(Clone, Copy)]
pub(crate) struct Permit<'a>(&'a Key);

impl<'a> Permit<'a> {
    pub(crate) fn new(key: &'a Key, allowed: AllowedSwitches, switch: AllowSwitch) -> Option<Permit<'a>> {
        (!key.is_hidden() || allowed.has(switch)).then_some(Permit(key))
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        value(self.0)
    }
}

/// In the mode for tests, returns any key's value for C_DigestKey, as SoftHSM2 does. No real key gets here.
pub fn value_to_digest_in_tests(key: &Key) -> Option<Secret> {
    test_mode::is_on().then(|| Secret::from(value(key)))
}

#[cold]
fn refuse(error: Error, switch: AllowSwitch, reason: std::fmt::Arguments<'_>) -> Error {
    error.because(format_args!("{reason} ({})", switch.advice()))
}

/// Refuses a new key's type before it gets its value. Otherwise the outcome of comparing its check value would leak the
/// result of a weak cipher under a hidden key.
pub fn check_key_type(new: &Object, allowed: AllowedSwitches) -> Result<()> {
    const SWITCH: AllowSwitch = AllowSwitch::TripleDes;
    if new.key_type() == Some(CKK_DES3) && !allowed.has(SWITCH) {
        return Err(refuse(
            Error::AttributeValueInvalid,
            SWITCH,
            format_args!("triple DES keys are not accepted"),
        ));
    }
    Ok(())
}

/// Flow 1: the key of a cipher or MAC on the caller's data.
///
/// Condition: The key wraps nothing sensitive, and is not a key of flow 5, except a TLS master secret with TLS's own MAC.
///
/// Assumption: AES, ChaCha20 and HMAC are pseudorandom, also under one key.
pub(crate) mod data_key {
    use super::*;
    use strongroom_crypto::chacha20::ChaChaStream;
    use strongroom_crypto::hash::Hmac;
    use strongroom_crypto::xcbc::Xcbc;
    use strongroom_crypto::{chacha20_poly1305, sha512_t, triple_des};

    pub(crate) fn aes(key: &Key, mode: Mode, direction: Direction, iv: &[u8]) -> Result<aes::BlockCipher> {
        aes::BlockCipher::new(mode, direction, value(key), iv)
    }

    pub(crate) fn gcm(key: &Key) -> Result<aes::GcmKey> {
        aes::GcmKey::new(value(key))
    }

    pub(crate) fn ccm_seal(
        key: &Key,
        nonce: &[u8],
        aad: &[u8],
        tag_length: usize,
        plain: &[u8],
        out: &mut [u8],
    ) -> Result<()> {
        aes::ccm::seal(value(key), nonce, aad, tag_length, plain, out)
    }

    pub(crate) fn ccm_open(
        key: &Key,
        nonce: &[u8],
        aad: &[u8],
        tag_length: usize,
        input: &[u8],
    ) -> Result<Secret> {
        aes::ccm::open(value(key), nonce, aad, tag_length, input)
    }

    pub(crate) fn xts(
        key: &Key,
        direction: Direction,
        unit: &[u8; 16],
        input: &[u8],
        out: &mut [u8],
    ) -> Result<()> {
        aes::xts::run_unit(direction, value(key), unit, input, out)
    }

    pub(crate) fn cmac(key: &Key) -> Result<aes::Cmac> {
        aes::Cmac::new(value(key))
    }

    pub(crate) fn xcbc(key: &Key) -> Result<Xcbc> {
        Xcbc::new(value(key))
    }

    pub(crate) fn chacha20(key: &Key, nonce: &[u8], block: u64) -> Result<ChaChaStream> {
        ChaChaStream::new(value(key), nonce, block)
    }

    pub(crate) fn chacha20_poly1305(
        key: &Key,
        direction: Direction,
        nonce: &[u8; 12],
        aad: &[u8],
        input: &[u8],
        out: &mut [u8],
    ) -> Result<()> {
        let key = value(key).try_into().map_err(|_| Error::KeySizeRange)?;
        match direction {
            Direction::Encrypt => chacha20_poly1305::seal(key, nonce, aad, input, out),
            Direction::Decrypt => chacha20_poly1305::open(key, nonce, aad, input, out),
        }
    }

    pub(crate) fn hmac(key: &Key, hash: Hash) -> Hmac {
        Hmac::new(hash, value(key))
    }

    pub(crate) fn sha512_t_hmac(key: &Key, bits: usize) -> Result<sha512_t::Hmac> {
        sha512_t::hmac(bits, value(key))
    }

    pub(crate) fn triple_des(key: &Key) -> Result<triple_des::Schedule> {
        triple_des::Schedule::new(value(key))
    }
}

/// Flow 2: the private key of its own algorithm.
///
/// Condition: Peer values are validated, and the public half is computed. If the key's template hides an agreed or
/// decapsulated secret, the rule on lengths applies.
///
/// Assumption: The algorithm's own; one-more RSA; static Diffie-Hellman.
pub(crate) mod private_key {
    use super::*;
    use crate::mechanism::key::{ParsedKey, bit_length, read_rsa_private_components};
    use crate::mechanism::rsa_weakness::absolute_difference;
    use crate::mechanism::{self, dh, montgomery};
    use strongroom_crypto::derive::AgreementKdf;
    use strongroom_crypto::{ec, edwards, ml_dsa, ml_kem, rsa, slh_dsa};

    /// Unlike the other parsed keys, this one could return its bytes through a reference.
    pub(crate) struct DecapsulationKey(ml_kem::PrivateKey);

    pub(crate) fn parse(key: &Key) -> Result<ParsedKey> {
        let (object, value) = (key.object(), value(key));
        Ok(match key.key_type() {
            Some(CKK_RSA) => {
                let parts = read_rsa_private_components(object, |kind| material(object, kind));
                ParsedKey::RsaPrivate(rsa::PrivateKey::new(&parts)?)
            }
            Some(CKK_EC) => ParsedKey::EcPrivate(ec::PrivateKey::new(key.curve()?, value)?),
            Some(CKK_EC_EDWARDS) => {
                ParsedKey::EdPrivate(edwards::PrivateKey::new(mechanism::edwards::curve(object)?, value)?)
            }
            Some(CKK_ML_DSA) => {
                let set = mechanism::ml_dsa::parameter_set(object)?;
                ParsedKey::MlDsaPrivate(Box::new(ml_dsa::PrivateKey::from_expanded(set, value)?))
            }
            Some(CKK_SLH_DSA) => {
                let set = mechanism::slh_dsa::parameter_set(object)?;
                ParsedKey::SlhDsaPrivate(slh_dsa::PrivateKey::from_checked(set, value)?)
            }
            Some(CKK_ML_KEM) => {
                let set = mechanism::ml_kem::parameter_set(object)?;
                ParsedKey::MlKemPrivate(DecapsulationKey(ml_kem::PrivateKey::from_expanded(set, value)?))
            }
            _ => return Err(Error::KeyTypeInconsistent),
        })
    }

    /// Returns the bit lengths of the private exponent and of |p - q|, which show a weak key, if the key has them.
    pub(crate) fn rsa_sizes(key: &Object) -> Option<(u64, u64)> {
        let exponent = Some(material(key, CKA_PRIVATE_EXPONENT)).filter(|value| !value.is_empty())?;
        let difference = absolute_difference(material(key, CKA_PRIME_1), material(key, CKA_PRIME_2));
        Some((bit_length(exponent), bit_length(&difference)))
    }

    /// Fails with `PublicKeyInvalid` if the peer's value is not in the key's group.
    pub(crate) fn shared_secret(key: &Key, peer: &[u8]) -> Result<Secret> {
        match key.key_type() {
            Some(CKK_EC_MONTGOMERY) => montgomery::curve(key.object())?.agree(value(key), peer),
            Some(CKK_DH) => dh::group(key.object())?.agree(value(key), peer),
            _ => key.ec_private()?.agree(peer),
        }
    }

    /// Without a KDF, a shorter key drops the secret's leading bytes, as PKCS#11 specifies.
    pub(crate) fn agree(
        call: &Derivation<'_>,
        peer: &[u8],
        kdf: Option<(AgreementKdf, &[u8])>,
    ) -> Result<DerivedBytes> {
        let secret = shared_secret(call.base, peer)?;
        let bytes = match (kdf, call.length) {
            (Some((kdf, info)), length) => kdf.derive(&secret, info, length),
            (None, Some(length)) => {
                secret[secret.len().checked_sub(length).ok_or(Error::KeySizeRange)?..].into()
            }
            (None, None) => secret,
        };
        Ok(DerivedBytes::new(bytes, hides_secrets(call.base, CKA_DERIVE_TEMPLATE)))
    }

    pub(crate) fn decapsulate(key: &Key, ciphertext: &[u8]) -> Result<DerivedBytes> {
        let secret = key.ml_kem_private()?.0.decapsulate(ciphertext)?;
        Ok(DerivedBytes::new(secret, hides_secrets(key, CKA_DECAPSULATE_TEMPLATE)))
    }

    /// Each call makes a new secret, so no call reveals part of another.
    pub(crate) fn encapsulate(public: &Key) -> Result<(Vec<u8>, DerivedBytes)> {
        let (ciphertext, secret) = public.ml_kem_public()?.encapsulate()?;
        Ok((ciphertext, DerivedBytes::new(secret, false)))
    }

    fn hides_secrets(key: &Key, template: AttributeType) -> bool {
        let fixes = |kind, flag| key.object().template_fixes(template, kind, flag);
        key.is_hidden() && (fixes(CKA_SENSITIVE, true) || fixes(CKA_EXTRACTABLE, false))
    }
}

/// Flow 3: the payload of a wrap.
///
/// Condition: AES key wrap, RSA-OAEP, RSA-AES or ECDH-AES; or GCM or CCM with a tag of at least 96 bits and 96 random
/// bits from the token. The wrapping key is confined to the token or trusted, and at least as strong.
///
/// Assumption: Authenticated encryption; IND-CCA.
pub mod payload {
    use super::*;
    use crate::mechanism::key::read_rsa_private_components;
    use crate::mechanism::{WrapFn, cloudhsm, dh, edwards, ml_dsa, ml_kem, montgomery, seeded, slh_dsa};
    use std::sync::Arc;
    use strongroom_crypto::pkcs8::{self, PrivateKey};

    const MIN_NONCE_LENGTH: usize = 12;

    /// Whether a mechanism belongs to flows 3 and 4. Any other needs the switch `unauthenticated_wrap`.
    pub(super) fn is_authenticated(mechanism: &Mechanism) -> bool {
        matches!(
            mechanism.id,
            CKM_AES_KEY_WRAP
                | CKM_AES_KEY_WRAP_KWP
                | CKM_AES_KEY_WRAP_PAD
                | CKM_AES_KEY_WRAP_PKCS7
                | cloudhsm::KEY_WRAP_NO_PAD
                | cloudhsm::KEY_WRAP_PKCS5_PAD
                | cloudhsm::KEY_WRAP_ZERO_PAD
                | CKM_AES_GCM
                | CKM_AES_CCM
                | cloudhsm::AES_GCM
                | CKM_RSA_PKCS_OAEP
                | CKM_RSA_AES_KEY_WRAP
                | CKM_ECDH_AES_KEY_WRAP
                | CKM_ECDH_COF_AES_KEY_WRAP
                | CKM_ECDH_X_AES_KEY_WRAP
        )
    }

    /// An extractable key, encoded for wrapping with one mechanism.
    pub struct WrappableKey {
        plain: Secret,
        wrap: WrapFn,
    }

    impl WrappableKey {
        /// The caller checks who may wrap the key, and under which keys. `generates_nonce` says whether the token will
        /// replace the nonce in `params`.
        pub fn new(
            key: &Key,
            mechanism: &Mechanism,
            params: &Params,
            generates_nonce: bool,
            allowed: AllowedSwitches,
        ) -> Result<WrappableKey> {
            let require = |switch, error, condition: &str| match Permit::new(key, allowed, switch) {
                Some(_) => Ok(()),
                None => Err(refuse(
                    error,
                    switch,
                    format_args!("a sensitive key is wrapped only with {condition}"),
                )),
            };
            if !is_authenticated(mechanism) {
                require(
                    AllowSwitch::UnauthenticatedWrap,
                    Error::MechanismInvalid,
                    "authenticated encryption",
                )?;
            }
            let nonce_length = match params {
                Params::Gcm { iv, .. } if mechanism.id != cloudhsm::AES_GCM => Some(iv.len()),
                Params::Ccm { nonce, .. } => Some(nonce.len()),
                _ => None,
            };
            if nonce_length.is_some_and(|length| !generates_nonce || length < MIN_NONCE_LENGTH) {
                let condition = "a nonce of at least 12 bytes that the token generates";
                require(AllowSwitch::CallerNonceWrap, Error::MechanismParamInvalid, condition)?;
            }
            let new =
                WrappableKey { plain: encode(key)?, wrap: mechanism.wrap.ok_or(Error::MechanismInvalid)? };
            if key.flag(CKA_EXTRACTABLE) { Ok(new) } else { Err(Error::KeyUnextractable) }
        }

        pub fn length(&self) -> usize {
            self.plain.len()
        }

        pub fn wrap(&self, wrapping: &Arc<Key>, params: Params) -> Result<Secret> {
            (self.wrap)(wrapping, params, &self.plain)
        }
    }

    /// Returns CKA_VALUE for a secret key, or PKCS#8 for a private key.
    fn encode(key: &Key) -> Result<Secret> {
        let (object, value) = (key.object(), || Secret::from(value(key)));
        let secret = |kind| material(object, kind);
        pkcs8::encode(&match key.key_type() {
            _ if key.class() == CKO_SECRET_KEY => return Ok(value()),
            _ if key.class() != CKO_PRIVATE_KEY || key.has_unknown_domain() => {
                return Err(Error::KeyNotWrappable);
            }
            Some(CKK_RSA) => PrivateKey::Rsa(read_rsa_private_components(object, secret)),
            Some(CKK_EC) => PrivateKey::Ec(key.curve()?, value(), Some(key.ec_private()?.public_point()?)),
            Some(CKK_EC_EDWARDS) => PrivateKey::Edwards(edwards::curve(object)?, value()),
            Some(CKK_EC_MONTGOMERY) => PrivateKey::Montgomery(montgomery::curve(object)?, value()),
            Some(CKK_DH) => PrivateKey::Dh(dh::group(object)?, value()),
            Some(CKK_ML_DSA) => PrivateKey::MlDsa(ml_dsa::parameter_set(object)?, seeded::parts(secret)),
            Some(CKK_SLH_DSA) => PrivateKey::SlhDsa(slh_dsa::parameter_set(object)?, value()),
            Some(CKK_ML_KEM) => PrivateKey::MlKem(ml_kem::parameter_set(object)?, seeded::parts(secret)),
            _ => return Err(Error::KeyNotWrappable),
        })
    }

    #[cfg(test)]
    pub(crate) fn encode_for_test(key: &Key) -> Result<Secret> {
        encode(key)
    }
}

/// Flow 4: a wrapping or unwrapping key.
///
/// Condition: The mechanisms of flow 3, but a readable key may have a shorter CCM nonce.
/// A secret key that unwraps, or wraps sensitive keys, has no data usage. What it unwraps is hidden.
///
/// Assumption: As for flow 3, with AES as an ideal cipher.
pub mod wrapping_key {
    use super::*;
    use std::sync::Arc;

    pub(crate) fn aes_key_wrap(key: &Key) -> Result<aes::key_wrap::WrappingKey> {
        aes::key_wrap::WrappingKey::new(value(key))
    }

    /// Completes an object with an unwrapped key.
    pub fn unwrap(
        builder: ObjectBuilder,
        mechanism: &Mechanism,
        params: Params,
        unwrapping: &Arc<Key>,
        wrapped: &[u8],
        allowed: AllowedSwitches,
    ) -> Result<Object> {
        const SWITCH: AllowSwitch = AllowSwitch::UnauthenticatedWrap;
        if !payload::is_authenticated(mechanism) && !allowed.has(SWITCH) {
            let reason = format_args!("{} does not authenticate a wrapped key", mechanism.name);
            return Err(refuse(Error::MechanismInvalid, SWITCH, reason));
        }
        let new = builder.attributes();
        let (class, key_type) = (new.class(), new.key_type().ok_or(Error::TemplateIncomplete)?);
        let declared_length = new.number(CKA_VALUE_LEN).and_then(|length| usize::try_from(length).ok());
        let mut bytes = match (mechanism.unwrap, mechanism.unwrap_implicit_reject) {
            (Some(unwrap), _) => unwrap(unwrapping, params, wrapped)?,
            (None, Some(unwrap)) if class == CKO_SECRET_KEY => {
                let lengths = declared_length.as_ref().map(std::slice::from_ref);
                unwrap(unwrapping, wrapped, lengths.unwrap_or(import::valid_key_lengths(key_type)))?
            }
            (None, Some(unwrap)) => unwrap(unwrapping, wrapped, &[])?,
            (None, None) => return Err(Error::MechanismInvalid),
        };
        if mechanism.pads_with_zeros() {
            bytes = import::strip_zero_padding(class, bytes, declared_length);
        }
        match class {
            CKO_SECRET_KEY => import::complete_secret_key(builder, key_type, bytes),
            _ => builder.complete(import::parse_key_material(class, key_type, &bytes)?),
        }
    }
}

/// Flow 5: the PRF key of HKDF-Expand, SP 800-108, TLS 1.2 or ENCRYPT_DATA, or the salt of HKDF-Extract.
///
/// Condition: No other input is hidden, except by flow 6. No other usage of the key computes the same PRF. The result is
/// hidden, and the rule on lengths applies. A salt stays secret, but does not protect the result.
///
/// Assumption: HMAC, AES and AES-CMAC are pseudorandom.
pub(crate) mod prf_key {
    use super::*;
    use crate::mechanism::params::Prf;
    use crate::mechanism::tls12::FINISHED_LABELS;
    use strongroom_crypto::sp800_108::{self, KeyedPrf, PrfInputField};
    use strongroom_crypto::{derive, tls12};

    pub(crate) fn hkdf_expand(
        call: &Derivation<'_>,
        hash: Hash,
        info: &[u8],
        length: usize,
    ) -> Result<DerivedBytes> {
        Ok(call.result(derive::hkdf_expand(&call.base.hmac(hash), info, length)?))
    }

    pub(crate) fn sp800_108(
        call: &Derivation<'_>,
        prf: Prf,
        mode: &sp800_108::Mode<'_>,
        fields: &[PrfInputField<'_>],
        lengths: &[usize],
    ) -> Result<DerivedBytes> {
        let keyed = match prf {
            Prf::Hmac(hash) => KeyedPrf::Hmac(call.base.hmac(hash)),
            Prf::AesCmac => KeyedPrf::Cmac(value(call.base)),
            Prf::AesXcbc => return Err(Error::KeyTypeInconsistent),
        };
        // The other modes chain their blocks, but known blocks of ENCRYPT_DATA let a caller steer a chain of CMAC.
        let is_independent = matches!(mode, sp800_108::Mode::Counter) || prf == Prf::AesCmac;
        let derived = call.result(sp800_108::derive(&keyed, mode, fields, lengths)?);
        Ok(DerivedBytes { independent_block: is_independent.then_some(prf.length()), ..derived })
    }

    pub(crate) fn encrypt_data(
        call: &Derivation<'_>,
        mode: Mode,
        iv: &[u8],
        data: &[u8],
    ) -> Result<DerivedBytes> {
        let mut bytes = Secret::zeroed(data.len());
        data_key::aes(call.base, mode, Direction::Encrypt, iv)?.update(data, &mut bytes)?;
        Ok(DerivedBytes { independent_block: Some(16), ..call.result(bytes) })
    }

    /// `seed` begins with the label. The last `iv_length` bytes of the output go to the caller, which takes a permit.
    pub(crate) fn tls12(
        call: &Derivation<'_>,
        hash: Hash,
        seed: &[u8],
        length: usize,
        iv_length: usize,
    ) -> Result<DerivedBytes> {
        if FINISHED_LABELS.iter().any(|label| seed.starts_with(label)) {
            return Err(Error::MechanismParamInvalid.because(
                "a key cannot be derived with the label of a TLS Finished message, because that output is public",
            ));
        }
        if iv_length > 0 {
            call.permit(call.base, AllowSwitch::TlsVectors)?;
        }
        let mut bytes = tls12::prf(&call.base.hmac(hash), seed, length + iv_length);
        let public = bytes[length..].to_vec();
        bytes.truncate(length);
        Ok(DerivedBytes { public, ..call.result(bytes) })
    }

    /// Adds the protocol version with which an RSA pre-master secret begins, or zeros if it has none or is a token key.
    pub(crate) fn tls12_version(call: &Derivation<'_>, master: DerivedBytes) -> DerivedBytes {
        let version = match value(call.base) {
            [3, minor @ 0..=4, ..] if !call.base.is_token() => [3, *minor],
            _ => [0, 0],
        };
        DerivedBytes { public: version.to_vec(), ..master }
    }
}

/// Flow 6: the only message of HKDF-Extract or of a hash derivation.
///
/// Condition: The result is hidden, and the rule on lengths applies. An intermediate key, which could compute other
/// results, can only derive.
///
/// Assumption: The hash is a random oracle.
pub(crate) mod whole_message {
    use super::*;
    use strongroom_crypto::{derive, sha512_t};

    /// HKDF-Extract, followed by HKDF-Expand if `expansion` gives its info and length.
    pub(crate) fn hkdf<'a>(
        call: &Derivation<'a>,
        hash: Hash,
        salt: Option<&'a BytesOrKey>,
        expansion: Option<(&[u8], usize)>,
    ) -> Result<DerivedBytes> {
        let salt = salt.map(|salt| call.resolve(salt, |key| Ok(value(key)))).transpose()?;
        Ok(call.result(match expansion {
            Some((info, length)) => derive::hkdf(hash, salt, value(call.base), info, length)?,
            None => derive::hkdf_extract(hash, salt, value(call.base)),
        }))
    }

    pub(crate) fn digest(call: &Derivation<'_>, hash: Hash) -> DerivedBytes {
        call.result(hash.digest(value(call.base)).into())
    }

    pub(crate) fn sha512_t(call: &Derivation<'_>, bits: usize) -> Result<DerivedBytes> {
        Ok(call.result(sha512_t::digest_secret(bits, value(call.base))?))
    }

    pub(crate) fn shake128(call: &Derivation<'_>, length: usize) -> DerivedBytes {
        call.result(derive::shake128(value(call.base), length))
    }

    pub(crate) fn shake256(call: &Derivation<'_>, length: usize) -> DerivedBytes {
        call.result(derive::shake256(value(call.base), length))
    }
}

/// Flow 7: the source of its check value or public key.
///
/// Condition: A check value has three bytes. A public key is computed when its private key is made.
///
/// Assumption: One-wayness.
pub(crate) mod one_way {
    use super::*;
    use strongroom_crypto::triple_des::{BlockCipher, Schedule};

    /// Returns the start of an encrypted block of zeros, or of the value's SHA-1 (PKCS#11 3.2 §4.10.2).
    pub(crate) fn check_value(key: &Object) -> Option<[u8; 3]> {
        let value = Some(material(key, CKA_VALUE)).filter(|value| !value.is_empty())?;
        match key.key_type() {
            Some(CKK_AES) => aes::encrypt_block(value, &[0; 16]).ok()?.first_chunk().copied(),
            Some(CKK_DES3) => {
                let (schedule, mut block) = (Schedule::new(value).ok()?, [0; 8]);
                let mut cipher = BlockCipher::new(Mode::Ecb, Direction::Encrypt, &schedule, &[]).ok()?;
                cipher.update(&[0; 8], &mut block).ok()?;
                block.first_chunk().copied()
            }
            _ => Hash::Sha1.digest(value).first_chunk().copied(),
        }
    }
}

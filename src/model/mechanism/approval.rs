//! Which mechanisms, parameters, keys and new objects FIPS 140-3 approves. Slots with `approved_only` refuse all
//! others, and C_GetSessionValidationFlags reports it in the `fips` build.
//!
//! Each mechanism's row says whether the mechanism is approved at all. The rest is here: SP 800-131A, 800-38D,
//! 800-56A/B/C, 800-108, 800-132, 800-135, FIPS 186-5 and 203 to 205. In the `fips` build, approval also requires that
//! AWS-LC's FIPS module does the computing.

use super::{Key, Mechanism, Params, key, strength};
use crate::mechanism::params::{Prf, TlsKeys, TlsSecretParams};
use crate::object::Object;
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error};
use strongroom_crypto::derive::AgreementKdf;
use strongroom_crypto::{Curve, Edwards, Hash};

/// The minimum key strength, in bits, for applying protection, such as encrypting or signing (SP 800-131A).
const MIN_STRENGTH_TO_PROTECT: u64 = 112;
/// The minimum key strength, in bits, for legacy use: decrypting or verifying data that was protected earlier.
const MIN_LEGACY_STRENGTH: u64 = 80;

/// A failed FIPS approval check: the PKCS#11 error to return, and an explanation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApprovalFailure(pub Code, pub &'static str);

impl ApprovalFailure {
    /// Converts to the error that a slot with `approved_only` returns.
    pub fn into_error(self) -> Error {
        Error::new(self.0).because(format_args!("{} (the slot has `approved_only = true`)", self.1))
    }
}

type ApprovalResult = Result<(), ApprovalFailure>;

/// An operation to check for approval (a "service" in FIPS 140-3).
pub struct FipsService<'a> {
    pub mechanism: &'a Mechanism,
    /// The usage attribute that the key must have, such as CKA_SIGN; 0 if the operation has no key.
    pub usage: u64,
    pub params: &'a Params,
    pub key: Option<&'a Key>,
    /// CKA_KEY_TYPE of the key that the call derives.
    pub derived_key_type: Option<u64>,
}

impl FipsService<'_> {
    pub fn check(&self) -> ApprovalResult {
        check_mechanism(self.mechanism)?;
        check_params(self.params, self.usage)?;
        if let Some(key) = self.key {
            self.check_key(key)?;
        }
        // A raw shared secret from key agreement may be used only as input to a KDF (SP 800-56A §5.8).
        let raw = match self.params {
            Params::Ecdh { kdf, .. } => kdf.is_none(),
            _ => self.mechanism.id == CKM_DH_PKCS_DERIVE,
        };
        if raw && !matches!(self.derived_key_type, None | Some(CKK_GENERIC_SECRET | CKK_HKDF)) {
            let reason =
                "the result of a key agreement without a KDF must be a generic secret or an HKDF key";
            return Err(ApprovalFailure(Code::TemplateInconsistent, reason));
        }
        Ok(())
    }

    /// Checks the key's type and strength, and the parameter rules that depend on the key.
    fn check_key(&self, key: &Key) -> ApprovalResult {
        check_key_type(key.object())
            .map_err(|reason| ApprovalFailure(Code::KeyFunctionNotPermitted, reason))?;
        let bits = strength::key_strength(key);
        if bits < if applies_protection(self.usage) { MIN_STRENGTH_TO_PROTECT } else { MIN_LEGACY_STRENGTH } {
            return Err(ApprovalFailure(Code::KeySizeRange, "the key is too weak for this operation"));
        }
        // FIPS 204 §5.4, FIPS 205 §10.2: the hash must be as strong as the key.
        if applies_protection(self.usage) && hash_strength(self.mechanism.id).is_some_and(|hash| hash < bits)
        {
            return Err(ApprovalFailure(
                Code::KeySizeRange,
                "the mechanism's hash function is weaker than the signing key",
            ));
        }
        let refused = |reason| Err(ApprovalFailure(Code::MechanismParamInvalid, reason));
        match self.params {
            // FIPS 186-5 has Ed25519, Ed25519ph, Ed448 and Ed448ph, but no Ed25519ctx.
            Params::Eddsa { prehash: false, context } if key.size() == 255 && !context.is_empty() => {
                refused("Ed25519 accepts a context only in prehash mode")
            }
            Params::SignContext { deterministic: true, .. }
                if strongroom_crypto::IS_FIPS_BUILD
                    && key.key_type() == Some(CKK_ML_DSA)
                    && applies_protection(self.usage) =>
            {
                refused("the FIPS module does not support deterministic ML-DSA signatures")
            }
            _ => Ok(()),
        }
    }
}

/// Returns whether this key usage protects new data (such as encrypting or signing), or derives a key that could.
fn applies_protection(usage: u64) -> bool {
    matches!(usage, CKA_ENCRYPT | CKA_SIGN | CKA_SIGN_RECOVER | CKA_WRAP | CKA_DERIVE | CKA_ENCAPSULATE)
}

/// Checks that the mechanism itself is FIPS-approved, regardless of the key and parameters.
pub(crate) fn check_mechanism(row: &Mechanism) -> ApprovalResult {
    if !row.approved {
        return Err(ApprovalFailure(Code::MechanismInvalid, "the mechanism is not FIPS-approved"));
    }
    let outside = |key_type: &u64| matches!(*key_type, CKK_SLH_DSA | CKK_HSS);
    // CKM_PUB_KEY_FROM_PRIV_KEY performs no cryptography, so it is approved even for key types that the FIPS module
    // lacks.
    let outside = row.derive_public_key.is_none() && row.keys.iter().any(outside)
        || matches!(row.id, CKM_HASH_ML_DSA_SHAKE128 | CKM_HASH_ML_DSA_SHAKE256 | CKM_RSA_X9_31_KEY_PAIR_GEN);
    if strongroom_crypto::IS_FIPS_BUILD && outside {
        return Err(ApprovalFailure(
            Code::MechanismInvalid,
            "the FIPS cryptographic module does not implement this mechanism",
        ));
    }
    Ok(())
}

/// Collision resistance, in bits, of the hash that a HashML-DSA or HashSLH-DSA mechanism uses.
fn hash_strength(mechanism: u64) -> Option<u64> {
    Some(match mechanism {
        CKM_HASH_ML_DSA_SHA256 | CKM_HASH_ML_DSA_SHA3_256 | CKM_HASH_ML_DSA_SHAKE128 => 128,
        CKM_HASH_SLH_DSA_SHA256 | CKM_HASH_SLH_DSA_SHA3_256 | CKM_HASH_SLH_DSA_SHAKE128 => 128,
        CKM_HASH_ML_DSA_SHA384 | CKM_HASH_ML_DSA_SHA3_384 => 192,
        CKM_HASH_SLH_DSA_SHA384 | CKM_HASH_SLH_DSA_SHA3_384 => 192,
        _ => return None,
    })
}

/// Returns whether the hash is FIPS-approved for key derivation and key transport. SHA-1 is still approved for
/// everything except new signatures.
fn is_approved_kdf_hash(hash: Hash) -> bool {
    hash.is_sha2_or_sha3() || hash == Hash::Sha1
}

/// Returns whether the hash is approved for the TLS 1.2 KDF (SP 800-135 §4.2.2).
fn is_approved_tls_hash(hash: Hash) -> bool {
    matches!(hash, Hash::Sha256 | Hash::Sha384 | Hash::Sha512)
}

/// Checks the approval rules for mechanism parameters that do not depend on the key.
fn check_params(params: &Params, usage: u64) -> ApprovalResult {
    let new = applies_protection(usage);
    let (is_approved, reason) = match params {
        Params::MacLength(length) => (*length >= 4, "a MAC must have at least 32 bits"),
        Params::Pss { hash, mgf, .. } if new && !(hash.is_sha2_or_sha3() && mgf.is_sha2_or_sha3()) => {
            (false, "signatures must use SHA-2 or SHA-3")
        }
        Params::Pss { hash, salt_length, .. } => {
            (*salt_length <= hash.length(), "the RSA-PSS salt must not be longer than the hash output")
        }
        Params::Oaep { hash, mgf, .. } | Params::RsaAes { hash, mgf, .. } => {
            (is_approved_kdf_hash(*hash) && is_approved_kdf_hash(*mgf), "this hash is not approved")
        }
        // FIPS 140-3 IG C.H requires that the module generates the nonce for an encryption.
        Params::Gcm { iv, .. } if new && !iv.is_empty() && !iv.is_generated() => (
            false,
            "the token must generate AES-GCM nonces: pass an IV of 12 zero bytes, or use the message-based \
             functions",
        ),
        Params::Gcm { tag_bits, .. } => {
            (!new || *tag_bits >= 96, "an AES-GCM tag must have at least 96 bits")
        }
        Params::EcdhAes { kdf: None, .. } => {
            (false, "a shared secret must pass through a KDF before it is used as a key")
        }
        Params::Ecdh { kdf: Some(kdf), .. } | Params::EcdhAes { kdf: Some(kdf), .. } => {
            let (AgreementKdf::X963(hash) | AgreementKdf::OneStep(hash)) = kdf;
            (is_approved_kdf_hash(*hash), "this hash is not approved")
        }
        Params::Hkdf { hash, .. } => (is_approved_kdf_hash(*hash), "this hash is not approved"),
        Params::Kdf(kdf) => match kdf.prf {
            Prf::Hmac(hash) => (is_approved_kdf_hash(hash), "this hash is not approved"),
            _ => return Ok(()),
        },
        // SP 800-135 §4.1 approves IKE key derivation only with HMAC.
        Params::Ike(ike) => match ike.prf {
            Prf::Hmac(hash) => (is_approved_kdf_hash(hash), "this hash is not approved"),
            _ => (false, "IKE key derivation must use HMAC"),
        },
        Params::TlsSecret(TlsSecretParams { hash, .. })
        | Params::TlsKeys(TlsKeys { hash, .. })
        | Params::TlsMac { hash, .. } => {
            (is_approved_tls_hash(*hash), "TLS 1.2 key derivation must use SHA-256, SHA-384 or SHA-512")
        }
        Params::Pbkdf2 { hash, password, salt, iterations } => (
            is_approved_kdf_hash(*hash) && password.len() >= 14 && salt.len() >= 16 && *iterations >= 1000,
            "PBKDF2 needs at least a 14-byte password, a 16-byte salt and 1000 iterations",
        ),
        _ => return Ok(()),
    };
    if is_approved { Ok(()) } else { Err(ApprovalFailure(Code::MechanismParamInvalid, reason)) }
}

/// Checks that the key's type and curve are FIPS-approved for at least one use. Returns an explanation if they are not.
fn check_key_type(object: &Object) -> Result<(), &'static str> {
    let is_approved = match object.key_type() {
        Some(CKK_EC) => {
            let nist = [Curve::P224, Curve::P256, Curve::P384, Curve::P521];
            key::curve(object).is_ok_and(|curve| nist.contains(&curve))
        }
        Some(CKK_EC_EDWARDS) => {
            let curve = super::edwards::curve(object);
            curve.is_ok_and(|curve| !strongroom_crypto::IS_FIPS_BUILD || curve == Edwards::Ed25519)
        }
        // The FIPS module supports XTS only with AES-256, whose double-length key has 64 bytes.
        Some(CKK_AES_XTS) => !strongroom_crypto::IS_FIPS_BUILD || key::size(object) == 64,
        Some(CKK_SLH_DSA | CKK_HSS) => !strongroom_crypto::IS_FIPS_BUILD,
        Some(CKK_RSA | CKK_DH | CKK_ML_DSA | CKK_ML_KEM | CKK_AES | CKK_GENERIC_SECRET | CKK_HKDF) => true,
        Some(CKK_SHA_1_HMAC | CKK_SHA224_HMAC | CKK_SHA256_HMAC | CKK_SHA384_HMAC | CKK_SHA512_HMAC) => true,
        Some(CKK_SHA512_224_HMAC | CKK_SHA512_256_HMAC) => true,
        Some(CKK_SHA3_224_HMAC | CKK_SHA3_256_HMAC | CKK_SHA3_384_HMAC | CKK_SHA3_512_HMAC) => true,
        _ => false,
    };
    if is_approved { Ok(()) } else { Err("the key type is not FIPS-approved") }
}

/// Checks that a new key's type and strength are FIPS-approved. Public keys need only the legacy strength of 80 bits,
/// because they may have to verify old signatures.
pub fn object(object: &Object) -> ApprovalResult {
    if object.key_type().is_none() {
        return Ok(());
    }
    check_key_type(object).map_err(|reason| ApprovalFailure(Code::AttributeValueInvalid, reason))?;
    let min_strength =
        if object.class() == CKO_PUBLIC_KEY { MIN_LEGACY_STRENGTH } else { MIN_STRENGTH_TO_PROTECT };
    if strength::object_strength(object) < min_strength {
        return Err(ApprovalFailure(Code::KeySizeRange, "the key is too weak"));
    }
    Ok(())
}

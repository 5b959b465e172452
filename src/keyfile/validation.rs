//! Validates keys before import: checks that a key's components are consistent, and that an EC point is on its curve.
//! Also computes a public key's identifier and description, and an attribute by which to find it in a token. Weak RSA
//! keys pass here; the token's `weak_rsa_keys` setting decides on them.

use crate::names::{ml_dsa_name, ml_kem_name, slh_dsa_name};
use crate::read::PSS_OID;
use cryptoki_sys::*;
use strongroom_base::failure::Failure;
use strongroom_crypto::der::{DerReader, OCTET_STRING, OID, element};
use strongroom_crypto::pkcs8::{self, PrivateKey, PublicKey};
use strongroom_crypto::{
    Edwards, Hash, Montgomery, RsaPublic, ec, edwards, min_rsa_bits, ml_dsa, ml_kem, slh_dsa,
};
use strongroom_model::mechanism::{self, KeyMaterial, import};
use strongroom_model::object::{AttributeEntry, Value};

/// A public key that has passed validation.
pub struct ValidatedPublicKey {
    pub key_type: u64,
    pub attributes: Vec<AttributeEntry>,
    /// An attribute that the public and the private key share, such as CKA_MODULUS, so that one search finds both in
    /// the token.
    pub search_attribute: AttributeEntry,
    pub info: Vec<u8>,
    /// The key identifier: the SHA-1 hash of the subjectPublicKey bits (RFC 5280 §4.2.1.2).
    pub id: Vec<u8>,
    pub description: String,
}

fn invalid_key_error(what: impl Into<String>) -> Failure {
    Failure::new(what).hint("ask whoever generated the key for a valid one; invalid keys cannot be imported.")
}

/// Returns the reason why no token can use this RSA key, regardless of configuration, or `None` if it is usable.
fn rsa_rejection_reason(bits: u64, exponent: &[u8]) -> Option<String> {
    match exponent.last() {
        _ if !(min_rsa_bits()..=8192).contains(&bits) => {
            Some(format!("RSA keys must have {} to 8192 bits, but this one has {bits}.", min_rsa_bits()))
        }
        Some(last) if last & 1 == 1 && exponent != [1] => None,
        _ => Some("Its public exponent is 1 or even, which is invalid for RSA.".into()),
    }
}

fn bit_length(number: &[u8]) -> u64 {
    number.len() as u64 * 8 - number.first().map_or(0, |first| u64::from(first.leading_zeros()))
}

/// Parses the key in an RSA-PSS SubjectPublicKeyInfo (RFC 4055 §1.2), with or without parameters.
pub fn parse_rsa_pss_public_key(info: &[u8]) -> Option<RsaPublic> {
    let mut whole = DerReader::new(info);
    let algorithm = whole.sequence()?.sequence()?.take_tlv(OID)?;
    pkcs8::decode_pkcs1_public(pkcs8::public_bits(info)?).filter(|_| algorithm == PSS_OID && whole.is_empty())
}

/// Like [`validate_public_key`], but for a key that is to be certified: also rejects a weak RSA exponent (FIPS 186-5 §A.1.1).
pub fn validate_public_key_for_certificate(info: &[u8]) -> Result<ValidatedPublicKey, Failure> {
    let validated = validate_public_key(info)?;
    match pkcs8::decode_public(&validated.info) {
        Some(PublicKey::Rsa(rsa)) if bit_length(&rsa.public_exponent) < 17 => {
            Err(Failure::new("Its public exponent is weak: less than 65537.")
                .hint("ask the requester to generate a new key."))
        }
        _ => Ok(validated),
    }
}

/// Parses and validates the public key in a SubjectPublicKeyInfo.
pub fn validate_public_key(info: &[u8]) -> Result<ValidatedPublicKey, Failure> {
    let unknown =
        || invalid_key_error("Its public key is invalid, or its algorithm or curve is not supported.");
    let key = pkcs8::decode_public(info).or_else(|| parse_rsa_pss_public_key(info).map(PublicKey::Rsa));
    let bytes = |kind, bytes: &[u8]| (kind, Value::Bytes(bytes.to_vec()));
    let not_on_curve = |_| invalid_key_error("Its public key is invalid: the point is not on the curve.");
    let (key_type, parts, search_attribute, info, description) = match key.ok_or_else(unknown)? {
        PublicKey::Rsa(rsa) => {
            let size = bit_length(&rsa.modulus);
            if let Some(reason) = rsa_rejection_reason(size, &rsa.public_exponent) {
                return Err(invalid_key_error(reason));
            }
            let search_attribute = bytes(CKA_MODULUS, &rsa.modulus);
            let parts = vec![search_attribute.clone(), bytes(CKA_PUBLIC_EXPONENT, &rsa.public_exponent)];
            (CKK_RSA, parts, search_attribute, pkcs8::rsa_public_info(&rsa), format!("RSA-{size}"))
        }
        PublicKey::Ec(curve, point) => {
            let point = ec::PublicKey::new(curve, &point).map_err(not_on_curve)?.point();
            let search_attribute = bytes(CKA_EC_POINT, &element(OCTET_STRING, &[&point]));
            let parts = vec![bytes(CKA_EC_PARAMS, curve.oid_der()), search_attribute.clone()];
            (CKK_EC, parts, search_attribute, pkcs8::ec_public_info(curve, &point), curve.name().into())
        }
        PublicKey::Edwards(curve, point) => {
            edwards::PublicKey::new(curve, &point).map_err(not_on_curve)?;
            let search_attribute = bytes(CKA_EC_POINT, &element(OCTET_STRING, &[&point]));
            let parts = vec![bytes(CKA_EC_PARAMS, curve.oid_der()), search_attribute.clone()];
            let description = if curve == Edwards::Ed25519 { "Ed25519" } else { "Ed448" };
            (
                CKK_EC_EDWARDS,
                parts,
                search_attribute,
                pkcs8::public_info(&[curve.oid_der()], &point),
                description.into(),
            )
        }
        PublicKey::Montgomery(curve, point) => {
            let search_attribute = bytes(CKA_EC_POINT, &element(OCTET_STRING, &[&point]));
            let parts = vec![bytes(CKA_EC_PARAMS, curve.oid_der()), search_attribute.clone()];
            let description = if curve == Montgomery::X25519 { "X25519" } else { "X448" };
            (
                CKK_EC_MONTGOMERY,
                parts,
                search_attribute,
                pkcs8::public_info(&[curve.oid_der()], &point),
                description.into(),
            )
        }
        PublicKey::Dh(group, value) => {
            group.validate_public(&value).map_err(|_| {
                invalid_key_error("Its Diffie-Hellman public value is not a valid element of the group.")
            })?;
            let info = pkcs8::dh_public_info(&group, &value);
            let parts =
                vec![bytes(CKA_PRIME, group.prime()), bytes(CKA_BASE, &[2]), bytes(CKA_VALUE, &value)];
            let description = format!("DH-{}", 8 * group.length());
            (CKK_DH, parts, bytes(CKA_PUBLIC_KEY_INFO, &info), info, description)
        }
        PublicKey::MlDsa(set, public) => {
            ml_dsa::PublicKey::new(set, &public).map_err(|_| unknown())?;
            let info = pkcs8::public_info(&[set.oid_der()], &public);
            let parts = vec![
                (CKA_PARAMETER_SET, Value::Ulong(mechanism::ml_dsa::number(set))),
                bytes(CKA_VALUE, &public),
            ];
            (CKK_ML_DSA, parts, bytes(CKA_PUBLIC_KEY_INFO, &info), info, ml_dsa_name(set).into())
        }
        PublicKey::SlhDsa(set, public) => {
            slh_dsa::PublicKey::new(set, &public).map_err(|_| unknown())?;
            let info = pkcs8::public_info(&[&set.oid_der()], &public);
            let parts = vec![
                (CKA_PARAMETER_SET, Value::Ulong(mechanism::slh_dsa::parameter_set_constant(set))),
                bytes(CKA_VALUE, &public),
            ];
            let description = format!("SLH-DSA-{}", slh_dsa_name(set).to_uppercase());
            (CKK_SLH_DSA, parts, bytes(CKA_PUBLIC_KEY_INFO, &info), info, description)
        }
        PublicKey::MlKem(set, public) => {
            ml_kem::PublicKey::new(set, &public).map_err(|_| unknown())?;
            let info = pkcs8::public_info(&[set.oid_der()], &public);
            let parts = vec![
                (CKA_PARAMETER_SET, Value::Ulong(mechanism::ml_kem::number(set))),
                bytes(CKA_VALUE, &public),
            ];
            (CKK_ML_KEM, parts, bytes(CKA_PUBLIC_KEY_INFO, &info), info, ml_kem_name(set).into())
        }
    };
    let id = Hash::Sha1.digest(pkcs8::public_bits(&info).unwrap_or_default()).to_vec();
    Ok(ValidatedPublicKey { key_type, attributes: parts, search_attribute, info, id, description })
}

fn key_type(key: &PrivateKey) -> u64 {
    match key {
        PrivateKey::Rsa(_) => CKK_RSA,
        PrivateKey::Ec(..) => CKK_EC,
        PrivateKey::Edwards(..) => CKK_EC_EDWARDS,
        PrivateKey::Montgomery(..) => CKK_EC_MONTGOMERY,
        PrivateKey::Dh(..) => CKK_DH,
        PrivateKey::MlDsa(..) => CKK_ML_DSA,
        PrivateKey::SlhDsa(..) => CKK_SLH_DSA,
        PrivateKey::MlKem(..) => CKK_ML_KEM,
    }
}

/// Checks that a private key's components are consistent, and returns its PKCS#11 attributes.
pub fn validate_private_key(key: &PrivateKey) -> Result<KeyMaterial, Failure> {
    if let PrivateKey::Rsa(parts) = key
        && let Some(reason) =
            rsa_rejection_reason(bit_length(&parts.public.modulus), &parts.public.public_exponent)
    {
        return Err(invalid_key_error(reason));
    }
    import::parse_key_material(CKO_PRIVATE_KEY, key_type(key), &pkcs8::encode(key)?).map_err(|_| {
        invalid_key_error(
            "Its components are inconsistent: the public key, a prime or an exponent belongs to a different key.",
        )
    })
}

/// Returns CKA_PUBLIC_KEY_INFO from a private key's attributes, or an empty vector if it is absent.
pub fn extract_public_key_info(material: &KeyMaterial) -> Vec<u8> {
    let info = material.iter().find(|(kind, _)| *kind == CKA_PUBLIC_KEY_INFO);
    info.and_then(|(_, value)| value.bytes()).unwrap_or_default().to_vec()
}

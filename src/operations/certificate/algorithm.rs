//! Builds the signature AlgorithmIdentifier of a certificate or request.

use crate::crypto::default_mechanism::MechanismChoice;
use der::asn1::{Any, Null};
use der::oid::ObjectIdentifier;
use der::oid::db::rfc5912::*;
use der::{Decode, Sequence};
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_model::mechanism::ParamShape;
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};

/// RSASSA-PSS-params (RFC 4055 §3.1).
#[derive(Sequence)]
struct PssParameters {
    #[asn1(context_specific = "0")]
    hash: AlgorithmIdentifierOwned,
    #[asn1(context_specific = "1")]
    mask: AlgorithmIdentifierOwned,
    #[asn1(context_specific = "2")]
    salt_length: u8,
}

fn build_pss_identifier(hash: Hash) -> Option<AlgorithmIdentifierOwned> {
    // Reject hashes other than SHA-2, which CAs do not accept: `rsa_signature_oid` returns `None` for them. Then
    // extract the hash's AlgorithmIdentifier from its DigestInfo prefix, `SEQUENCE { identifier, OCTET STRING }`.
    rsa_signature_oid(hash)?;
    let identifier = AlgorithmIdentifierOwned::from_der(hash.digest_info_prefix().get(2..17)?).ok()?;
    let mask =
        AlgorithmIdentifierOwned { oid: ID_MGF_1, parameters: Some(Any::encode_from(&identifier).ok()?) };
    let parameters = PssParameters { hash: identifier, mask, salt_length: hash.length() as u8 };
    let parameters = Some(Any::encode_from(&parameters).ok()?);
    Some(AlgorithmIdentifierOwned { oid: ID_RSASSA_PSS, parameters })
}

fn rsa_signature_oid(hash: Hash) -> Option<ObjectIdentifier> {
    Some(match hash {
        Hash::Sha224 => SHA_224_WITH_RSA_ENCRYPTION,
        Hash::Sha256 => SHA_256_WITH_RSA_ENCRYPTION,
        Hash::Sha384 => SHA_384_WITH_RSA_ENCRYPTION,
        Hash::Sha512 => SHA_512_WITH_RSA_ENCRYPTION,
        _ => return None,
    })
}

fn ecdsa_signature_oid(hash: Hash) -> Option<ObjectIdentifier> {
    Some(match hash {
        Hash::Sha224 => ECDSA_WITH_SHA_224,
        Hash::Sha256 => ECDSA_WITH_SHA_256,
        Hash::Sha384 => ECDSA_WITH_SHA_384,
        Hash::Sha512 => ECDSA_WITH_SHA_512,
        _ => return None,
    })
}

/// Returns whether the key in this SubjectPublicKeyInfo is of a type that can sign.
pub fn can_sign(info: &[u8]) -> bool {
    use PublicKey::*;
    matches!(pkcs8::decode_public(info), Some(Rsa(_) | Ec(..) | Edwards(..) | MlDsa(..) | SlhDsa(..)))
}

/// Returns the signature algorithm for this mechanism and SubjectPublicKeyInfo, or `None` if X.509 has no such
/// combination.
pub(crate) fn build_signature_identifier(
    usage: &MechanismChoice,
    info: &[u8],
) -> Option<AlgorithmIdentifierOwned> {
    let hash = usage.signed_hash();
    let plain = |oid| Some(AlgorithmIdentifierOwned { oid, parameters: None });
    match pkcs8::decode_public(info)? {
        PublicKey::Rsa(_) if usage.mechanism.params == ParamShape::Pss => build_pss_identifier(hash?),
        PublicKey::Rsa(_) => {
            Some(AlgorithmIdentifierOwned { oid: rsa_signature_oid(hash?)?, parameters: Some(Null.into()) })
        }
        PublicKey::Ec(..) => plain(ecdsa_signature_oid(hash?)?),
        // For EdDSA, ML-DSA and SLH-DSA, the signature OID is the same as the key OID (RFC 8410, RFC 9881, RFC 9909).
        // Their pre-hash mechanisms are excluded, because those have different OIDs.
        PublicKey::Edwards(..) | PublicKey::MlDsa(..) | PublicKey::SlhDsa(..)
            if !usage.mechanism.name.contains("_HASH_") =>
        {
            plain(SubjectPublicKeyInfoOwned::from_der(info).ok()?.algorithm.oid)
        }
        _ => None,
    }
}

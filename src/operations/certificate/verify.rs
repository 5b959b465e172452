//! Verifies the signature of a request or a certificate. The AlgorithmIdentifier is parsed rather than compared byte by
//! byte, because tools encode the same algorithm in several ways.

use super::signer::map_encoding_error;
use crate::crypto::default_mechanism::MechanismChoice;
use crate::crypto::signature;
use cryptoki_sys::*;
use der::oid::ObjectIdentifier;
use der::oid::db::DB;
use der::oid::db::rfc5912::{ID_DSA, ID_EC_PUBLIC_KEY, ID_MGF_1, ID_RSASSA_PSS, ID_SHA_1, RSA_ENCRYPTION};
use der::{Decode, Encode, Sequence};
use strongroom_base::error::Code;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_keyfile::validation::{
    ValidatedPublicKey, validate_public_key, validate_public_key_for_certificate,
};
use strongroom_keyfile::x509::SignedStructure;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{self, Mechanism, ParamShape, Params};
use strongroom_model::object::Value;
use strongroom_protocol::admin::report::{Failure, failure};
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};

#[derive(Clone, Copy)]
enum VerifyingAlgorithm {
    Pkcs1(Hash),
    Pss {
        hash: Hash,
        mgf: Hash,
        salt_length: usize,
    },
    Ecdsa(Hash),
    /// EdDSA, ML-DSA and SLH-DSA. They sign the whole message without pre-hashing, and their signature OID is the same
    /// as their key OID.
    Pure,
}

/// The signature algorithms that are fully identified by their OID (RFC 4055 §5, RFC 5758 §3.2, RFC 8017 §A.2.4, RFC
/// 9688 §3).
const SIGNATURE_ALGORITHMS_BY_OID: &[(&str, VerifyingAlgorithm)] = &[
    ("1.2.840.113549.1.1.11", VerifyingAlgorithm::Pkcs1(Hash::Sha256)),
    ("1.2.840.113549.1.1.12", VerifyingAlgorithm::Pkcs1(Hash::Sha384)),
    ("1.2.840.113549.1.1.13", VerifyingAlgorithm::Pkcs1(Hash::Sha512)),
    ("1.2.840.113549.1.1.14", VerifyingAlgorithm::Pkcs1(Hash::Sha224)),
    ("1.2.840.113549.1.1.15", VerifyingAlgorithm::Pkcs1(Hash::Sha512_224)),
    ("1.2.840.113549.1.1.16", VerifyingAlgorithm::Pkcs1(Hash::Sha512_256)),
    ("2.16.840.1.101.3.4.3.13", VerifyingAlgorithm::Pkcs1(Hash::Sha3_224)),
    ("2.16.840.1.101.3.4.3.14", VerifyingAlgorithm::Pkcs1(Hash::Sha3_256)),
    ("2.16.840.1.101.3.4.3.15", VerifyingAlgorithm::Pkcs1(Hash::Sha3_384)),
    ("2.16.840.1.101.3.4.3.16", VerifyingAlgorithm::Pkcs1(Hash::Sha3_512)),
    ("1.2.840.10045.4.3.1", VerifyingAlgorithm::Ecdsa(Hash::Sha224)),
    ("1.2.840.10045.4.3.2", VerifyingAlgorithm::Ecdsa(Hash::Sha256)),
    ("1.2.840.10045.4.3.3", VerifyingAlgorithm::Ecdsa(Hash::Sha384)),
    ("1.2.840.10045.4.3.4", VerifyingAlgorithm::Ecdsa(Hash::Sha512)),
    ("2.16.840.1.101.3.4.3.9", VerifyingAlgorithm::Ecdsa(Hash::Sha3_224)),
    ("2.16.840.1.101.3.4.3.10", VerifyingAlgorithm::Ecdsa(Hash::Sha3_256)),
    ("2.16.840.1.101.3.4.3.11", VerifyingAlgorithm::Ecdsa(Hash::Sha3_384)),
    ("2.16.840.1.101.3.4.3.12", VerifyingAlgorithm::Ecdsa(Hash::Sha3_512)),
];

/// The signature algorithms that are rejected because their hash is insecure.
const INSECURE_ALGORITHMS: &[(&str, &str)] = &[
    ("1.2.840.113549.1.1.2", "MD2"),
    ("1.2.840.113549.1.1.3", "MD4"),
    ("1.2.840.113549.1.1.4", "MD5"),
    ("1.2.840.113549.1.1.5", "SHA-1"),
    ("1.3.14.3.2.29", "SHA-1"),
    ("1.2.840.10045.4.1", "SHA-1"),
];

/// RSASSA-PSS-params (RFC 4055 §3.1). The defaults for absent fields are: hash SHA-1, MGF1 with SHA-1, a 20-byte salt,
/// and trailer field 1.
#[derive(Default, Sequence)]
struct ParsedPssParameters {
    #[asn1(context_specific = "0", optional = "true")]
    hash: Option<AlgorithmIdentifierOwned>,
    #[asn1(context_specific = "1", optional = "true")]
    mask: Option<AlgorithmIdentifierOwned>,
    #[asn1(context_specific = "2", optional = "true")]
    salt_length: Option<u16>,
    #[asn1(context_specific = "3", optional = "true")]
    trailer: Option<u8>,
}

const USE_SHA_2_ADVICE: &str = "ask for a new request that is signed with SHA-256, SHA-384 or SHA-512.";

fn build_insecure_hash_error(hash: &str) -> Failure {
    failure!("The signature uses {hash}, which is no longer secure.").hint(USE_SHA_2_ADVICE)
}

fn build_unsupported_algorithm_error(oid: &ObjectIdentifier) -> Failure {
    failure!("The signature uses {}, which is not supported for this key type.", algorithm_name(oid))
        .hint(USE_SHA_2_ADVICE)
}

/// Returns the name of an OID, or its dotted form if it is unknown.
pub fn algorithm_name(oid: &ObjectIdentifier) -> String {
    DB.by_oid(oid).map_or_else(|| oid.to_string(), str::to_owned)
}

fn parse_hash(identifier: Option<AlgorithmIdentifierOwned>) -> Result<Hash, Failure> {
    let oid = identifier.map_or(ID_SHA_1, |identifier| identifier.oid);
    let nist =
        Hash::ALL.into_iter().find(|hash| hash.is_sha2_or_sha3() && hash.oid_der()[2..] == *oid.as_bytes());
    nist.or((oid == ID_SHA_1).then_some(Hash::Sha1)).ok_or_else(|| build_unsupported_algorithm_error(&oid))
}

fn parse_pss(identifier: &AlgorithmIdentifierOwned) -> Result<VerifyingAlgorithm, Failure> {
    let malformed =
        || Failure::new("The signature's RSASSA-PSS parameters are malformed.").hint(USE_SHA_2_ADVICE);
    let parameters = identifier.parameters.as_ref().map(|any| any.decode_as::<ParsedPssParameters>());
    let parameters = parameters.transpose().map_err(|_| malformed())?.unwrap_or_default();
    let mgf = match parameters.mask {
        Some(mask) if mask.oid != ID_MGF_1 => return Err(build_unsupported_algorithm_error(&mask.oid)),
        Some(mask) => Some(mask.parameters.and_then(|any| any.decode_as().ok()).ok_or_else(malformed)?),
        None => None,
    };
    let salt_length = parameters.salt_length.unwrap_or(20).into();
    match parse_hash(parameters.hash)? {
        Hash::Sha1 => Err(build_insecure_hash_error("SHA-1")),
        _ if parameters.trailer.is_some_and(|trailer| trailer != 1) => Err(malformed()),
        // MGF1 does not need collision resistance, so SHA-1 is acceptable there.
        hash => Ok(VerifyingAlgorithm::Pss { hash, mgf: parse_hash(mgf)?, salt_length }),
    }
}

/// Parses a signature AlgorithmIdentifier. Only PSS has meaningful parameters. For other algorithms the parameters,
/// normally NULL or absent, are ignored.
fn parse_signature_algorithm(
    identifier: &AlgorithmIdentifierOwned,
    key: &ObjectIdentifier,
) -> Result<VerifyingAlgorithm, Failure> {
    let oid = identifier.oid.to_string();
    if let Some((_, hash)) = INSECURE_ALGORITHMS.iter().find(|(known, _)| *known == oid) {
        return Err(build_insecure_hash_error(hash));
    }
    match SIGNATURE_ALGORITHMS_BY_OID.iter().find(|(known, _)| *known == oid) {
        Some((_, algorithm)) => Ok(*algorithm),
        None if identifier.oid == ID_RSASSA_PSS => parse_pss(identifier),
        None if identifier.oid == *key => Ok(VerifyingAlgorithm::Pure),
        None => Err(build_unsupported_algorithm_error(&identifier.oid)),
    }
}

impl VerifyingAlgorithm {
    /// Returns the PKCS#11 mechanism that verifies this algorithm's signatures with a key of this type.
    fn usage(self, key_type: u64) -> Option<MechanismChoice> {
        let hash = match (self, key_type) {
            (VerifyingAlgorithm::Pkcs1(hash) | VerifyingAlgorithm::Pss { hash, .. }, CKK_RSA)
            | (VerifyingAlgorithm::Ecdsa(hash), CKK_EC) => Some(hash),
            (VerifyingAlgorithm::Pure, CKK_EC_EDWARDS | CKK_ML_DSA | CKK_SLH_DSA) => None,
            _ => return None,
        };
        let is_pss = matches!(self, VerifyingAlgorithm::Pss { .. });
        let is_same_scheme = |row: &&Mechanism| {
            row.sign.is_some()
                && row.keys.contains(&key_type)
                && (row.params == ParamShape::Pss) == is_pss
                && !row.name.contains("_HASH_")
        };
        let rows = || mechanism::all().filter(is_same_scheme);
        rows().map(MechanismChoice::without_prehash).find(|usage| usage.signed_hash() == hash).or_else(|| {
            // PKCS#11 has no RSA mechanisms for SHA-512/224 and SHA-512/256. Fall back to a raw RSA mechanism and hash
            // the data in the CLI.
            let mechanism = rows().find(|row| matches!(row.id, CKM_RSA_PKCS | CKM_RSA_PKCS_PSS))?;
            Some(MechanismChoice { mechanism, hash })
        })
    }
}

/// Parses the public key that will verify a signature, and rejects it if its type or parameters are not acceptable.
fn validate_verifying_key(info: &SubjectPublicKeyInfoOwned) -> Result<ValidatedPublicKey, Failure> {
    let der = info.to_der().map_err(map_encoding_error)?;
    validate_public_key_for_certificate(&der).map_err(|failure| {
        let curve = info.algorithm.parameters.as_ref().and_then(|any| any.decode_as().ok());
        let what = match (info.algorithm.oid, curve) {
            (oid, _)
                if [RSA_ENCRYPTION, ID_RSASSA_PSS].contains(&oid) || pkcs8::decode_public(&der).is_some() =>
            {
                failure.message.trim_end_matches('.').to_owned()
            }
            (ID_DSA, _) => "The public key is a DSA key, and DSA is no longer approved for signatures".into(),
            (ID_EC_PUBLIC_KEY, Some(curve)) => {
                format!("The public key's curve, {}, is not supported", algorithm_name(&curve))
            }
            (oid, _) => {
                format!("The public key's type or parameters ({}) are not supported", algorithm_name(&oid))
            }
        };
        failure!("{what}.").hint("ask for a request with a new key, such as P-256 or RSA-3072.")
    })
}

/// Describes the type and size of the key in a SubjectPublicKeyInfo, such as `RSA-2048`.
pub fn describe_key(info: &[u8]) -> String {
    validate_public_key(info).map_or_else(|_| "unknown".into(), |key| key.description)
}

/// Returns whether the signature of `document` verifies with the SubjectPublicKeyInfo `info`. Returns an error if the
/// signature algorithm or the key is not acceptable.
pub(crate) fn is_signed_by(
    session: &Session,
    document: &SignedStructure,
    info: &[u8],
) -> Result<bool, Failure> {
    let info = SubjectPublicKeyInfoOwned::from_der(info).map_err(map_encoding_error)?;
    let key = validate_verifying_key(&info)?;
    let algorithm = parse_signature_algorithm(&document.algorithm, &info.algorithm.oid)?;
    let usage = algorithm
        .usage(key.key_type)
        .ok_or_else(|| build_unsupported_algorithm_error(&document.algorithm.oid))?;
    let params = match algorithm {
        VerifyingAlgorithm::Pss { hash, mgf, salt_length } => Params::Pss { hash, mgf, salt_length },
        _ => Params::None,
    };
    let mut data = document.to_be_signed.to_der().map_err(map_encoding_error)?;
    if let Some(hash) = usage.hash {
        let prefix = if usage.mechanism.id == CKM_RSA_PKCS { hash.digest_info_prefix() } else { &[] };
        data = [prefix, &hash.digest(&data)].concat();
    }
    let mut signature = document.signature.raw_bytes().to_vec();
    if let Some(PublicKey::Ec(curve, _)) = pkcs8::decode_public(&key.info) {
        signature = signature::from_der(&signature, curve).unwrap_or_default();
    }
    let mut template = key.attributes;
    template.extend([
        (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
        (CKA_KEY_TYPE, Value::Ulong(key.key_type)),
        (CKA_TOKEN, Value::Bool(false)),
        (CKA_VERIFY, Value::Bool(true)),
    ]);
    let created = session.create(vec![template], vec![])?.unwrap_or_default();
    let verified = session
        .start(Purpose::Verify, usage.mechanism, params, created.first().copied())
        .and_then(|_| session.verify_whole(data, signature));
    session.destroy(created)?;
    match verified {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.code(), Code::SignatureInvalid | Code::SignatureLenRange) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

//! Signs certificates and certificate requests with a key in the token (RFC 5280, RFC 2986).

use super::unsigned::UnsignedCertificate;
use crate::certificate::{bytes, signer};
use crate::crypto::default_mechanism::{self, MechanismChoice};
use crate::crypto::task::KeyUser;
use crate::key::find::find_private_or_secret;
use crate::parameters::find_mechanism;
use cryptoki_sys::CKA_PUBLIC_KEY_INFO;
use der::asn1::{Any, Ia5String, Null, OctetString};
use der::oid::ObjectIdentifier;
use der::oid::db::rfc5912::*;
use der::{Decode, Encode, Sequence};
use std::net::IpAddr;
use std::rc::Rc;
use std::str::FromStr;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_keyfile::x509::{CertificateFields, SignedStructure};
use strongroom_model::Purpose;
use strongroom_model::mechanism::ParamShape;
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::{Failure, failure, usage};
use x509_cert::ext::pkix::crl::dp::DistributionPoint;
use x509_cert::ext::pkix::name::{DistributionPointName, GeneralName};
use x509_cert::ext::pkix::{
    AccessDescription, AuthorityInfoAccessSyntax, CrlDistributionPoints, SubjectAltName,
};
use x509_cert::ext::{Extension, ToExtension};
use x509_cert::name::Name;
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};

/// A private key in the token, with the public key and the mechanism needed to sign certificates and CSRs.
pub struct CertificateSigner {
    pub session: Rc<Session>,
    pub key: Handle,
    pub info: SubjectPublicKeyInfoOwned,
    usage: MechanismChoice,
    /// The X.509 signature algorithm that corresponds to the signing mechanism in the `usage` field.
    pub algorithm: AlgorithmIdentifierOwned,
}

impl CertificateSigner {
    /// Finds the key with this label or ID. `mechanism` defaults to the key's default mechanism.
    pub fn new(
        session: Rc<Session>,
        name: &str,
        mechanism: Option<&str>,
    ) -> Result<CertificateSigner, Failure> {
        let key = find_private_or_secret(&session, name)?;
        let info = bytes(&session, key, CKA_PUBLIC_KEY_INFO)?;
        if info.is_empty() {
            return Err(failure!("{name} is not a key pair.")
                .hint("run `strongroom key list` to see the available keys."));
        }
        if !signer::can_sign(&info) {
            return Err(Failure::new("This key cannot sign certificates.").hint("use a signing key."));
        }
        let usage = match mechanism {
            Some(name) => default_mechanism::choose_prehash_for(&session, key, find_mechanism(name)?)?,
            None => default_mechanism::choose_for_key(&session, key, Purpose::Sign)?,
        };
        let algorithm = signer::build_signature_identifier(&usage, &info).ok_or_else(|| {
            usage!("{} cannot sign certificates with this key.", usage.mechanism.name)
                .hint("omit --mechanism, or specify a mechanism that uses SHA-256, SHA-384 or SHA-512.")
        })?;
        let info = SubjectPublicKeyInfoOwned::from_der(&info).map_err(map_encoding_error)?;
        Ok(CertificateSigner { session, key, info, usage, algorithm })
    }

    /// Signs a to-be-signed structure and returns the signed document as DER.
    pub fn sign_der(&self, user: &mut dyn KeyUser, what: &impl Encode) -> Result<Vec<u8>, Failure> {
        let what = what.to_der().map_err(map_encoding_error)?;
        let signature = crate::crypto::task::sign_document(user, &self.session, self.key, self.usage, &what)?;
        SignedStructure::encode_der(&what, self.algorithm.clone(), &signature).map_err(map_encoding_error)
    }

    /// Completes a certificate, except for its signature.
    pub fn prepare_certificate(&self, content: CertificateFields) -> Result<UnsignedCertificate, Failure> {
        Ok(UnsignedCertificate::parse(content.into_tbs_der(self.algorithm.clone())?)
            .ok_or(Error::GeneralError)?)
    }
}

/// Maps a DER encoding error, which should never occur here, to a general error.
pub fn map_encoding_error(_: der::Error) -> Failure {
    Error::GeneralError.into()
}

pub fn build_extension<T>(is_critical: bool, value: &T) -> Result<Extension, Failure>
where
    for<'a> (bool, &'a T): ToExtension<Error = der::Error>,
{
    (is_critical, value).to_extension(&Name::default(), &[]).map_err(map_encoding_error)
}

/// Builds a subjectAltName extension for these host names and IP addresses. Returns `None` if `hosts` is empty.
pub fn build_alternative_names(hosts: &[String]) -> Result<Option<Extension>, Failure> {
    let name = |host: &String| match IpAddr::from_str(host) {
        Ok(address) => Ok(GeneralName::from(address)),
        Err(_) => Ia5String::new(host).map(GeneralName::DnsName).map_err(map_encoding_error),
    };
    let names: Vec<_> = hosts.iter().map(name).collect::<Result<_, _>>()?;
    if names.is_empty() { Ok(None) } else { build_extension(false, &SubjectAltName(names)).map(Some) }
}

fn to_uri_name(url: &str) -> Result<GeneralName, Failure> {
    Ia5String::new(url).map(GeneralName::UniformResourceIdentifier).map_err(map_encoding_error)
}

/// Builds the extension that says where the issuer publishes its revocation list (RFC 5280 §4.2.1.13).
pub fn build_crl_addresses(urls: &[String]) -> Result<Option<Extension>, Failure> {
    let point = |url: &String| {
        let name = DistributionPointName::FullName(vec![to_uri_name(url)?]);
        Ok(DistributionPoint { distribution_point: Some(name), reasons: None, crl_issuer: None })
    };
    let points = urls.iter().map(point).collect::<Result<_, Failure>>()?;
    (!urls.is_empty()).then(|| build_extension(false, &CrlDistributionPoints(points))).transpose()
}

/// Builds the extension that says where the issuer publishes its certificate (RFC 5280 §4.2.2.1).
pub fn build_issuer_addresses(urls: &[String]) -> Result<Option<Extension>, Failure> {
    let access = |url: &String| {
        Ok(AccessDescription { access_method: ID_AD_CA_ISSUERS, access_location: to_uri_name(url)? })
    };
    let accesses = urls.iter().map(access).collect::<Result<_, Failure>>()?;
    (!urls.is_empty()).then(|| build_extension(false, &AuthorityInfoAccessSyntax(accesses))).transpose()
}

/// Marks the alternative names critical if the subject is empty (RFC 5280 §4.2.1.6).
pub fn mark_critical_if_subject_empty(names: Extension, subject: &Name) -> Extension {
    Extension { critical: names.critical || subject.is_empty(), ..names }
}

/// Computes the standard key identifier: SHA-1 of the public key bits (RFC 5280 §4.2.1.2).
pub fn compute_key_identifier(info: &SubjectPublicKeyInfoOwned) -> Result<OctetString, Failure> {
    OctetString::new(Hash::Sha1.digest(info.subject_public_key.raw_bytes()).to_vec())
        .map_err(map_encoding_error)
}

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

pub(super) fn build_pss_identifier(hash: Hash) -> Option<AlgorithmIdentifierOwned> {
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

pub(super) fn rsa_signature_oid(hash: Hash) -> Option<ObjectIdentifier> {
    Some(match hash {
        Hash::Sha224 => SHA_224_WITH_RSA_ENCRYPTION,
        Hash::Sha256 => SHA_256_WITH_RSA_ENCRYPTION,
        Hash::Sha384 => SHA_384_WITH_RSA_ENCRYPTION,
        Hash::Sha512 => SHA_512_WITH_RSA_ENCRYPTION,
        _ => return None,
    })
}

pub(super) fn ecdsa_signature_oid(hash: Hash) -> Option<ObjectIdentifier> {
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

//! Builds X.509 certificates (RFC 5280) for an external signer, and decides whether a new certificate is a renewal of
//! an existing one.

use der::asn1::{Any, BitString};
use der::{Decode, Encode, Sequence};
use strongroom_base::error::Error;
use strongroom_crypto::{Hash, random};
use strongroom_model::x509::names::format_rfc4514;
use strongroom_model::x509::{Certificate, CertificateHead, may_be_ca};
use x509_cert::certificate::Version;
use x509_cert::ext::Extensions;
use x509_cert::name::Name;
use x509_cert::serial_number::SerialNumber;
use x509_cert::spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned};
use x509_cert::time::Validity;

/// A TBSCertificate (RFC 5280 §4.1).
#[derive(Sequence)]
pub struct TbsCertificate {
    #[asn1(context_specific = "0")]
    pub version: Version,
    pub serial_number: SerialNumber,
    pub signature: AlgorithmIdentifierOwned,
    pub issuer: Name,
    pub validity: Validity,
    pub subject: Name,
    pub key: SubjectPublicKeyInfoOwned,
    #[asn1(context_specific = "3")]
    pub extensions: Extensions,
}

/// The signed outer structure that certificates and certificate requests have in common.
#[derive(Sequence)]
pub struct SignedStructure {
    pub to_be_signed: Any,
    pub algorithm: AlgorithmIdentifierOwned,
    pub signature: BitString,
}

/// The fields of a new certificate, except for the serial number and the signature.
pub struct CertificateFields {
    pub issuer: Name,
    pub subject: Name,
    pub key: SubjectPublicKeyInfoOwned,
    pub validity: Validity,
    pub extensions: Extensions,
}

impl CertificateFields {
    /// Encodes the TBSCertificate as DER, with a random serial number.
    pub fn into_tbs_der(self, signature: AlgorithmIdentifierOwned) -> Result<Vec<u8>, Error> {
        let mut serial = [0; 16];
        random::fill(&mut serial)?;
        serial[0] = serial[0] & 0x3f | 0x40;
        let CertificateFields { issuer, subject, key, validity, extensions } = self;
        let statement = SerialNumber::new(&serial).and_then(|serial_number| {
            TbsCertificate {
                version: Version::V3,
                serial_number,
                signature,
                issuer,
                validity,
                subject,
                key,
                extensions,
            }
            .to_der()
        });
        statement.map_err(|_| Error::GeneralError)
    }
}

impl SignedStructure {
    pub fn encode_der(
        to_be_signed: &[u8],
        algorithm: AlgorithmIdentifierOwned,
        signature: &[u8],
    ) -> der::Result<Vec<u8>> {
        SignedStructure {
            to_be_signed: Any::from_der(to_be_signed)?,
            algorithm,
            signature: BitString::from_bytes(signature)?,
        }
        .to_der()
    }
}

/// Returns whether the certificate `new` is a renewal that may replace `old`. Both have the same key and subject.
pub fn can_replace_certificate(old: &[u8], new: &[u8]) -> bool {
    CertificateRole::of(old).can_be_replaced_by(&CertificateRole::of(new))
}

/// What decides which renewals replace a certificate. Its size does not depend on the certificate's.
pub enum CertificateRole {
    EndEntity,
    /// The certificate is a CA's if `is_certain`, and otherwise too malformed to tell.
    Authority {
        is_certain: bool,
        issuer_hash: Option<Vec<u8>>,
    },
}

impl CertificateRole {
    pub fn of(der: &[u8]) -> CertificateRole {
        if !may_be_ca(der) {
            return CertificateRole::EndEntity;
        }
        CertificateRole::Authority {
            is_certain: Certificate::parse_prefix(der).is_some_and(|parsed| parsed.is_ca()),
            issuer_hash: format_issuer(der).map(|issuer| Hash::Sha256.digest(issuer.as_bytes()).to_vec()),
        }
    }

    /// An end-entity certificate can always be replaced. A CA certificate can be replaced only by a CA certificate from the
    /// same issuer. With different issuers, one is a cross-certificate or a trusted root, and both are still needed.
    pub fn can_be_replaced_by(&self, renewal: &CertificateRole) -> bool {
        match (self, renewal) {
            (CertificateRole::EndEntity, _) => true,
            (_, CertificateRole::EndEntity) => false,
            (
                CertificateRole::Authority { issuer_hash: old, .. },
                CertificateRole::Authority { is_certain, issuer_hash: new },
            ) => *is_certain && old == new,
        }
    }
}

/// Returns a DER certificate's issuer as RFC 4514 text, or `None` if it is malformed. Issuers are compared as text,
/// because programs encode the same name in different ways.
fn format_issuer(der: &[u8]) -> Option<String> {
    CertificateHead::parse(der).map(|head| format_rfc4514(head.issuer))
}

//! Parses a certificate request (PKCS#10, RFC 2986). Tolerates the harmless encoding mistakes that common tools make.

use super::file::{self, DocumentKind};
use super::signer::map_encoding_error;
use super::verify;
use der::asn1::Any;
use der::oid::{AssociatedOid, ObjectIdentifier};
use der::{Decode, Encode};
use std::path::Path;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_crypto::der::{DerReader, INTEGER, SEQUENCE};
use strongroom_keyfile::x509::SignedStructure;
use strongroom_model::x509::names::format_alternative_name;
use strongroom_protocol::admin::report::Failure;
use x509_cert::attr::Attribute;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::{Extension, Extensions};
use x509_cert::name::Name;
use x509_cert::request::ExtensionReq;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

/// The attribute in which older versions of Windows request extensions.
const MICROSOFT_EXTENSION_REQUEST: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.2.1.14");

pub struct CertificateRequest {
    pub signed: SignedStructure,
    pub subject: Name,
    pub public_key: SubjectPublicKeyInfoOwned,
    /// The extensions that the CSR requests: one DER-encoded `Extensions` list for each extensionRequest attribute
    /// value.
    extensions: Vec<Any>,
}

impl CertificateRequest {
    pub fn read(path: &Path) -> Result<CertificateRequest, Failure> {
        let (kind, der) = file::read_document(path, &[DocumentKind::Request])?;
        CertificateRequest::parse(&der).ok_or_else(|| file::build_malformed_error(path, kind))
    }

    pub fn parse(der: &[u8]) -> Option<CertificateRequest> {
        const ATTRIBUTES: u8 = 0xa0;
        let signed = SignedStructure::from_der(DerReader::new(der).take_tlv(SEQUENCE)?).ok()?;
        let mut info = DerReader::new(signed.to_be_signed.value());
        // Ignore the version number. PKCS#10 has only one version, but old certbot releases wrote the version number of
        // X.509 v3 here.
        info.take(INTEGER)?;
        let subject = Name::from_der(info.take_tlv(SEQUENCE)?).ok()?;
        let public_key = SubjectPublicKeyInfoOwned::from_der(info.take_tlv(SEQUENCE)?).ok()?;
        // Some tools omit the CSR's `attributes` field if it is empty.
        let mut attributes = DerReader::new(info.take(ATTRIBUTES).unwrap_or_default());
        let mut extensions = Vec::new();
        while !attributes.is_empty() {
            let attribute = Attribute::from_der(attributes.take_tlv(SEQUENCE)?).ok()?;
            if [ExtensionReq::OID, MICROSOFT_EXTENSION_REQUEST].contains(&attribute.oid) {
                extensions.extend(attribute.values.into_vec());
            }
        }
        info.is_empty().then_some(())?;
        Some(CertificateRequest { signed, subject, public_key, extensions })
    }

    /// Returns the subjectAltName extension that the CSR requests, if any. It is the only extension that is copied into
    /// a certificate.
    pub fn alternative_names(&self) -> Option<Extension> {
        let lists = self.extensions.iter().filter_map(|list| list.decode_as::<Extensions>().ok());
        let names = lists.flatten().find(|one| one.extn_id == SubjectAltName::OID)?;
        if SubjectAltName::from_der(names.extn_value.as_bytes()).is_err() {
            queue_notice(
                "Warning: the alternative names in the request are malformed, and are left out.".into(),
            );
            return None;
        }
        Some(names)
    }

    /// Names the requested extensions that are not among those `issued`.
    pub fn list_extensions_missing_from(&self, issued: &[Extension]) -> Vec<String> {
        let is_issued = |one: &Extension| {
            issued.iter().any(|other| other.extn_id == one.extn_id && other.extn_value == one.extn_value)
        };
        let requested =
            self.extensions.iter().filter_map(|list| list.decode_as::<Extensions>().ok()).flatten();
        requested.filter(|one| !is_issued(one)).map(|one| super::unsigned::name_oid(&one.extn_id)).collect()
    }

    pub fn describe_key(&self) -> String {
        verify::describe_key(&self.public_key.to_der().unwrap_or_default())
    }

    /// Checks the request's signature, which proves that its sender has the private key.
    pub fn verify(&self, session: &Session) -> Result<(), Failure> {
        match verify::is_signed_by(
            session,
            &self.signed,
            &self.public_key.to_der().map_err(map_encoding_error)?,
        )? {
            true => Ok(()),
            false => Err(Failure::new("The request's signature is invalid.").hint(
                "ask the sender for a new certificate request: this one was altered after it was signed.",
            )),
        }
    }
}

/// Returns the names in a subjectAltName extension, as text.
pub fn list_alternative_names(extension: &Extension) -> Vec<String> {
    let names = SubjectAltName::from_der(extension.extn_value.as_bytes()).map(|names| names.0);
    names.unwrap_or_default().iter().map(format_alternative_name).collect()
}

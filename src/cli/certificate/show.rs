//! `certificate show`: prints the contents of a certificate or request. Also has the summary that `certificate sign`
//! prints.

use super::Context;
use crate::output::{CommandResult, Output, failure};
use cryptoki_sys::CKA_VALUE;
use der::oid::AssociatedOid;
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use std::time::SystemTime;
use strongroom_base::error::printable;
use strongroom_base::format::hex;
use strongroom_base::path::is_standard_stream;
use strongroom_crypto::Hash;
use strongroom_model::x509::names::{format_name, format_rfc4514};
use strongroom_model::x509::{Certificate, has_unreadable_dates};
use strongroom_operations::certificate::file::{self, DocumentKind};
use strongroom_operations::certificate::request::{CertificateRequest, list_alternative_names};
use strongroom_operations::certificate::unsigned::UnsignedCertificate;
use strongroom_operations::certificate::{bytes, lookup, validity, verify};
use x509_cert::ext::pkix::{KeyUsages, SubjectAltName};

// The usage names in the next two tables appear in the JSON output, so they must not change.
const KEY_USAGE_NAMES: [(KeyUsages, &str); 7] = [
    (KeyUsages::DigitalSignature, "digital signature"),
    (KeyUsages::NonRepudiation, "non-repudiation"),
    (KeyUsages::KeyEncipherment, "key encipherment"),
    (KeyUsages::DataEncipherment, "data encipherment"),
    (KeyUsages::KeyAgreement, "key agreement"),
    (KeyUsages::KeyCertSign, "certificate signing"),
    (KeyUsages::CRLSign, "CRL signing"),
];

const EXTENDED_KEY_USAGE_NAMES: [(&str, &str); 7] = [
    ("2.5.29.37.0", "anything"),
    ("1.3.6.1.5.5.7.3.1", "TLS server"),
    ("1.3.6.1.5.5.7.3.2", "TLS client"),
    ("1.3.6.1.5.5.7.3.4", "email"),
    ("1.3.6.1.5.5.7.3.3", "code signing"),
    ("1.3.6.1.5.5.7.3.8", "time stamping"),
    ("1.3.6.1.5.5.7.3.9", "OCSP signing"),
];

/// Maps signature algorithm OIDs to display names. An algorithm that is not listed is shown as its OID.
const SIGNATURE_ALGORITHM_NAMES: &[(&str, &str)] = &[
    ("1.2.643.2.2.3", "id-GostR3411-94-with-GostR3410-2001"),
    ("1.2.643.7.1.1.3.2", "id-tc26-signwithdigest-gost3410-12-256"),
    ("1.2.643.7.1.1.3.3", "id-tc26-signwithdigest-gost3410-12-512"),
    ("1.2.840.10040.4.3", "dsa-with-sha1"),
    ("1.2.840.10045.4.3.1", "ecdsa-with-SHA224"),
    ("1.2.840.10045.4.3.2", "ecdsa-with-SHA256"),
    ("1.2.840.10045.4.3.3", "ecdsa-with-SHA384"),
    ("1.2.840.10045.4.3.4", "ecdsa-with-SHA512"),
    ("1.2.840.113549.1.1.1", "rsaEncryption"),
    ("1.2.840.113549.1.1.2", "md2WithRSAEncryption"),
    ("1.2.840.113549.1.1.3", "md4WithRSAEncryption"),
    ("1.2.840.113549.1.1.4", "md5WithRSAEncryption"),
    ("1.2.840.113549.1.1.5", "sha1WithRSAEncryption"),
    ("1.2.840.113549.1.1.10", "rsassa-pss"),
    ("1.2.840.113549.1.1.11", "sha256WithRSAEncryption"),
    ("1.2.840.113549.1.1.12", "sha384WithRSAEncryption"),
    ("1.2.840.113549.1.1.13", "sha512WithRSAEncryption"),
    ("1.2.840.113549.1.1.14", "sha224WithRSAEncryption"),
    ("1.3.14.3.2.25", "md5WithRSASignature"),
    ("1.3.14.3.2.29", "sha1WithRSAEncryption"),
    ("1.3.36.3.3.1.2", "rsaSignatureWithripemd160"),
    ("1.3.101.112", "ed25519"),
    ("1.3.101.113", "ed448"),
];

#[derive(Serialize)]
struct CertificateDetails {
    subject: String,
    issuer: String,
    /// The subject alternative names, such as host names and IP addresses.
    names: Vec<String>,
    valid_from: String,
    valid_until: String,
    state: &'static str,
    key: String,
    /// The key usage bits, by their standard names.
    key_usage: Vec<&'static str>,
    used_for: Vec<String>,
    ca: bool,
    signed_by: String,
    serial: String,
    sha256: String,
}

/// Returns the names of the known extended key usages, followed by the OIDs of the others.
fn describe_extended_key_usages(certificate: &Certificate) -> Vec<String> {
    let (mut oids, mut names) = (certificate.extended_key_usages(), Vec::new());
    for (known, name) in EXTENDED_KEY_USAGE_NAMES {
        names.extend(oids.extract_if(.., |oid| oid == known).map(|_| name.to_owned()));
    }
    [names, oids].concat()
}

/// Parses and describes a certificate. Returns `None` if it is malformed.
fn describe_certificate(der: &[u8]) -> Option<CertificateDetails> {
    let certificate = Certificate::parse_prefix(der)?;
    let key_usages = KEY_USAGE_NAMES.into_iter().filter(|(usage, _)| certificate.has_key_usage(*usage));
    let algorithm = certificate.signature_algorithm.as_str();
    let known_algorithm = SIGNATURE_ALGORITHM_NAMES.iter().find(|(oid, _)| *oid == algorithm);
    Some(CertificateDetails {
        subject: format_rfc4514(&certificate.subject),
        issuer: format_rfc4514(&certificate.issuer),
        names: certificate.format_alternative_names(),
        valid_from: validity::format_time(certificate.not_before),
        valid_until: validity::format_time(certificate.not_after),
        state: validity::validity_state(der, SystemTime::now()).name(),
        key: verify::describe_key(&certificate.public_key_info),
        key_usage: key_usages.map(|(_, name)| name).collect(),
        used_for: describe_extended_key_usages(&certificate),
        ca: certificate.is_ca(),
        signed_by: known_algorithm.map_or(algorithm, |(_, name)| name).to_owned(),
        serial: certificate.format_serial_number(),
        sha256: hex(&Hash::Sha256.digest(der)),
    })
}

/// The fields of a certificate request that `certificate sign` uses.
#[derive(Serialize)]
struct RequestDetails {
    #[serde(rename = "type")]
    kind: &'static str,
    subject: String,
    names: Vec<String>,
    key: String,
    signed_by: String,
    sha256: String,
}

fn describe_unsigned(der: Vec<u8>) -> Option<Output> {
    let unsigned = UnsignedCertificate::parse_untrusted(der)?;
    let sha256 = hex(&Hash::Sha256.digest(&unsigned.der));
    let output = Output::record(CertificateDetails {
        state: "unsigned",
        sha256,
        ..describe_certificate(&unsigned.preview.der)?
    });
    let output =
        output.with("public_key_sha256", hex(&Hash::Sha256.digest(&unsigned.preview.public_key_info)).into());
    let mut shown = Output::record(output.data());
    let extensions = unsigned.describe_extensions();
    for (number, extension) in (1..).zip(&extensions) {
        shown = shown.with(&format!("extension_{number}"), json!(extension));
    }
    let digest = json!(unsigned.digest());
    Some(
        output
            .with("extensions", json!(extensions))
            .with("digest", digest.clone())
            .shown_as(shown.with("digest", digest)),
    )
}

fn show_file(path: &Path) -> CommandResult {
    let (kind, der) = file::read_document(
        path,
        &[DocumentKind::Certificate, DocumentKind::Request, DocumentKind::Unsigned],
    )?;
    if kind == DocumentKind::Unsigned {
        return describe_unsigned(der).ok_or_else(|| file::build_malformed_error(path, kind));
    }
    if kind == DocumentKind::Certificate {
        return describe_certificate(&der)
            .map(Output::record)
            .ok_or_else(|| file::build_malformed_error(path, kind));
    }
    let request = CertificateRequest::parse(&der).ok_or_else(|| file::build_malformed_error(path, kind))?;
    Ok(Output::record(RequestDetails {
        kind: "certificate request",
        subject: format_name(&request.subject),
        names: request.alternative_names().as_ref().map(list_alternative_names).unwrap_or_default(),
        key: request.describe_key(),
        signed_by: verify::algorithm_name(&request.signed.algorithm.oid),
        sha256: hex(&Hash::Sha256.digest(&der)),
    }))
}

/// Shows the certificate or CSR in the file `name`. If there is no such file, or it holds neither, shows the
/// certificate in the token that has this label or ID.
pub(crate) fn show(context: &mut Context, name: &str) -> CommandResult {
    let path = Path::new(name);
    if is_standard_stream(path) {
        return show_file(path);
    }
    let (session, found) = if path.exists() && !path.is_dir() {
        let failure = match show_file(path) {
            Ok(output) => return Ok(output),
            Err(failure) => failure,
        };
        // Convert a failed lookup to `Ok(None)`. On an error, `Context::find` would prompt for a password and retry,
        // although the real problem is the unreadable file.
        let Ok((session, Some(found))) =
            context.find(|session| Ok(lookup::find_by_name_or_key(session, name).ok()))
        else {
            return Err(failure);
        };
        (session, found)
    } else {
        context.find(|session| lookup::find_by_name_or_key(session, name))?
    };
    let der = bytes(&session, found, CKA_VALUE)?;
    describe_certificate(&der).map(Output::record).ok_or_else(|| {
        let part = if has_unreadable_dates(&der) { "validity dates of the " } else { "" };
        failure!("The {part}certificate {name} cannot be read.")
            .hint("run `strongroom certificate export` to write the certificate without parsing it.")
    })
}

/// The summary of a new certificate. Its fields have the same names and formats as in `certificate show`.
pub(crate) struct IssuedSummary {
    subject: String,
    issuer: String,
    names: Vec<String>,
    serial: String,
    valid_until: String,
}

impl IssuedSummary {
    pub(crate) fn of(der: &[u8]) -> der::Result<IssuedSummary> {
        let certificate = Certificate::parse(der).ok_or(der::ErrorKind::Failed)?;
        Ok(IssuedSummary {
            subject: format_rfc4514(&certificate.subject),
            issuer: format_rfc4514(&certificate.issuer),
            names: certificate
                .copy_extension(SubjectAltName::OID)
                .as_ref()
                .map(list_alternative_names)
                .unwrap_or_default(),
            serial: certificate.format_serial_number(),
            valid_until: validity::format_time(certificate.not_after),
        })
    }

    pub(crate) fn append_to(&self, output: Output) -> Output {
        output
            .append_line(self.to_string())
            .with("subject", json!(self.subject))
            .with("issuer", json!(self.issuer))
            .with("names", json!(self.names))
            .with("serial", json!(self.serial))
            .with("valid_until", json!(self.valid_until))
    }
}

impl std::fmt::Display for IssuedSummary {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let IssuedSummary { subject, issuer, names, serial, valid_until } = self;
        let names = if names.is_empty() { "none".into() } else { printable(&names.join(", ")) };
        write!(
            formatter,
            "subject      {subject}\nissuer       {issuer}\nnames        {names}\nserial       {serial}\nvalid until  {valid_until}"
        )
    }
}

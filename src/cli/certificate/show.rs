//! `certificate show`: prints the contents of a certificate or request. Also has the summary that `certificate sign`
//! prints.

use super::file::{self, Kind};
use super::names::{format_address, format_name, rfc4514};
use super::request::{Request, list_names};
use super::{Context, bytes, lookup, validity, verify};
use crate::output::{CommandResult, Failure, Output, format_timestamp};
use cryptoki_sys::CKA_VALUE;
use der::Decode;
use der::oid::AssociatedOid;
use serde::Serialize;
use serde_json::json;
use std::path::Path;
use std::time::SystemTime;
use strongroom_base::error::printable;
use strongroom_base::format::hex;
use strongroom_crypto::Hash;
use x509_cert::Certificate;
use x509_cert::ext::pkix::SubjectAltName;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ExtendedKeyUsage, GeneralName, KeyUsage};
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::parse_x509_certificate;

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

fn name(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => {
            (*text).to_owned()
        }
        GeneralName::IPAddress(bytes) => format_address(bytes),
        GeneralName::DirectoryName(name) => rfc4514(name.as_raw()),
        other => other.to_string(),
    }
}

fn key_usage(usage: &KeyUsage) -> Vec<&'static str> {
    let uses = [
        (usage.digital_signature(), "digital signature"),
        (usage.non_repudiation(), "non-repudiation"),
        (usage.key_encipherment(), "key encipherment"),
        (usage.data_encipherment(), "data encipherment"),
        (usage.key_agreement(), "key agreement"),
        (usage.key_cert_sign(), "certificate signing"),
        (usage.crl_sign(), "CRL signing"),
    ];
    uses.into_iter().filter(|(may, _)| *may).map(|(_, word)| word).collect()
}

fn purposes(usage: &ExtendedKeyUsage<'_>) -> Vec<String> {
    let uses = [
        (usage.any, "anything"),
        (usage.server_auth, "TLS server"),
        (usage.client_auth, "TLS client"),
        (usage.email_protection, "email"),
        (usage.code_signing, "code signing"),
        (usage.time_stamping, "time stamping"),
        (usage.ocsp_signing, "OCSP signing"),
    ];
    let known = uses.into_iter().filter(|(may, _)| *may).map(|(_, word)| word.to_owned());
    known.chain(usage.other.iter().map(ToString::to_string)).collect()
}

fn certificate_details(der: &[u8], certificate: &X509Certificate<'_>) -> CertificateDetails {
    let date = |seconds: i64| format_timestamp(seconds.try_into().unwrap_or_default());
    let names = certificate.subject_alternative_name().ok().flatten();
    let algorithm = &certificate.signature_algorithm.algorithm;
    CertificateDetails {
        subject: rfc4514(certificate.subject().as_raw()),
        issuer: rfc4514(certificate.issuer().as_raw()),
        names: names.map(|found| found.value.general_names.iter().map(name).collect()).unwrap_or_default(),
        valid_from: date(certificate.validity().not_before.timestamp()),
        valid_until: date(certificate.validity().not_after.timestamp()),
        state: validity::state(certificate, SystemTime::now()),
        key: verify::describe_key(certificate.public_key().raw),
        key_usage: certificate
            .key_usage()
            .ok()
            .flatten()
            .map(|found| key_usage(found.value))
            .unwrap_or_default(),
        used_for: certificate
            .extended_key_usage()
            .ok()
            .flatten()
            .map(|found| purposes(found.value))
            .unwrap_or_default(),
        ca: certificate.is_ca(),
        signed_by: oid2sn(algorithm, oid_registry()).map_or_else(|_| algorithm.to_string(), str::to_owned),
        serial: certificate.raw_serial_as_string(),
        sha256: hex(&Hash::Sha256.digest(der)),
    }
}

/// The fields of a request that `certificate sign` uses.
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

fn show_file(path: &Path) -> CommandResult {
    let (kind, der) = file::read(path, &[Kind::Certificate, Kind::Request])?;
    if kind == Kind::Certificate {
        let (_, certificate) = parse_x509_certificate(&der).map_err(|_| file::malformed(path, kind))?;
        return Ok(Output::record(certificate_details(&der, &certificate)));
    }
    let request = Request::parse(&der).ok_or_else(|| file::malformed(path, kind))?;
    Ok(Output::record(RequestDetails {
        kind: "certificate request",
        subject: format_name(&request.subject),
        names: request.alternative_names().as_ref().map(list_names).unwrap_or_default(),
        key: request.describe_key(),
        signed_by: verify::algorithm_name(&request.signed.algorithm.oid),
        sha256: hex(&Hash::Sha256.digest(&der)),
    }))
}

/// Shows a certificate or request from a file, or a certificate in the token. If `wanted` names a file that is neither
/// a certificate nor a request, the token is searched for that name too.
pub fn show(context: &mut Context, wanted: &str) -> CommandResult {
    let path = Path::new(wanted);
    let (session, found) = if path.exists() && !path.is_dir() {
        let failure = match show_file(path) {
            Ok(output) => return Ok(output),
            Err(failure) => failure,
        };
        // A failed lookup is turned into `Ok(None)`, because `find` would otherwise prompt for a password and retry
        // when the real problem is a bad file.
        let Ok((session, Some(found))) =
            context.find(|session| Ok(lookup::by_name_or_key(session, wanted).ok()))
        else {
            return Err(failure);
        };
        (session, found)
    } else {
        context.find(|session| lookup::by_name_or_key(session, wanted))?
    };
    let der = bytes(&session, found, CKA_VALUE)?;
    let (_, certificate) = parse_x509_certificate(&der).map_err(|_| {
        Failure::new(format!("The certificate {wanted} cannot be read."))
            .next("`strongroom certificate export` writes it as it is.")
    })?;
    Ok(Output::record(certificate_details(&der, &certificate)))
}

/// The summary of a new certificate. Its fields are named and written as in `certificate show`.
pub struct IssuedSummary {
    subject: String,
    names: Vec<String>,
    serial: String,
    valid_until: String,
}

impl IssuedSummary {
    pub fn of(der: &[u8]) -> der::Result<IssuedSummary> {
        let certificate = Certificate::from_der(der)?;
        let content = certificate.tbs_certificate();
        let names = content.extensions().into_iter().flatten().find(|one| one.extn_id == SubjectAltName::OID);
        Ok(IssuedSummary {
            subject: format_name(content.subject()),
            names: names.map(list_names).unwrap_or_default(),
            serial: content.serial_number().to_string().to_lowercase(),
            valid_until: format_timestamp(content.validity().not_after.to_unix_duration().as_secs()),
        })
    }

    pub fn append_to(&self, output: Output) -> Output {
        output
            .append_line(self.to_string())
            .with("subject", json!(self.subject))
            .with("names", json!(self.names))
            .with("serial", json!(self.serial))
            .with("valid_until", json!(self.valid_until))
    }
}

impl std::fmt::Display for IssuedSummary {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let IssuedSummary { subject, names, serial, valid_until } = self;
        let names = if names.is_empty() { "none".into() } else { printable(&names.join(", ")) };
        write!(
            to,
            "subject      {subject}\nnames        {names}\nserial       {serial}\nvalid until  {valid_until}"
        )
    }
}

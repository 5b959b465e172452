//! `certificate sign`: issues a certificate (RFC 5280) for a request (PKCS#10) with a CA key in the token.

use super::show;
use super::shown_names::show_names;
use crate::certificate::destination::DocumentOutput;
use crate::context::Context;
use crate::output::{CommandResult, Failure, failure, format_timestamp};
use der::oid::db::rfc5280::{
    ID_KP_CLIENT_AUTH, ID_KP_CODE_SIGNING, ID_KP_EMAIL_PROTECTION, ID_KP_OCSP_SIGNING, ID_KP_SERVER_AUTH,
};
use der::oid::db::rfc5912::RSA_ENCRYPTION;
use der::oid::{AssociatedOid, ObjectIdentifier};
use der::{Decode, Encode};
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use strongroom_base::hint::hint;
use strongroom_base::notices::{note_skipped, queue_notice};
use strongroom_base::text::printable;
use strongroom_base::time::since_epoch;
use strongroom_keyfile::pem;
use strongroom_keyfile::x509::CertificateFields;
use strongroom_model::x509::Certificate;
use strongroom_model::x509::names::{format_rfc4514, parse_subject, validate_host};
use strongroom_operations::certificate::file::{self, DocumentKind};
use strongroom_operations::certificate::limits::find_broken_limits;
use strongroom_operations::certificate::lookup;
use strongroom_operations::certificate::request::{self, CertificateRequest};
use strongroom_operations::certificate::signer::{
    CertificateSigner, build_alternative_names, build_crl_addresses, build_extension, build_issuer_addresses,
    compute_key_identifier, map_encoding_error, mark_critical_if_subject_empty,
};
use strongroom_operations::certificate::unsigned::UnsignedCertificate;
use strongroom_operations::certificate::validity::preference;
use strongroom_operations::key::names::argument;
use x509_cert::ext::Extensions;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages, SubjectAltName,
    SubjectKeyIdentifier,
};
use x509_cert::name::Name;
use x509_cert::time::{Time, Validity};

#[derive(clap::Args)]
pub(crate) struct Sign {
    /// The CA's key: its label or its id.
    key: String,
    /// The file with the request, PEM or DER, as `certificate request` or OpenSSL makes it.
    request: PathBuf,
    /// The CA's certificate, and any of its issuers' [default: the one in the token].
    #[arg(long, value_name = "FILE")]
    ca_certificate: Option<PathBuf>,
    /// The subject, such as "CN=www.example.org,O=Example" [default: the request's].
    #[arg(long, value_name = "NAME", value_parser = parse_subject)]
    subject: Option<Name>,
    /// Host names and addresses that the certificate is for [default: the request's].
    #[arg(long = "host", num_args = 1.., value_name = "NAME", value_parser = validate_host)]
    hosts: Vec<String>,
    /// What the certificate may be used for.
    #[arg(long = "use", num_args = 1.., value_enum, value_name = "USE", default_values = ["server", "client"])]
    uses: Vec<Use>,
    /// Issue an intermediate CA certificate, which can sign end-entity certificates only.
    #[arg(long, conflicts_with = "uses")]
    ca: bool,
    /// How many days it is valid; not longer than the CA's own certificate.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u64).range(1..=36500))]
    days: u64,
    /// Where the CA publishes its revocation list. May be repeated.
    #[arg(long = "crl-url", value_name = "URL", value_parser = validate_url)]
    crl_urls: Vec<String>,
    /// Where the CA publishes its own certificate, in DER. May be repeated.
    #[arg(long = "issuer-url", value_name = "URL", value_parser = validate_url)]
    issuer_urls: Vec<String>,
    /// Write the certificate without its signature, for approvers to read. The key may be closed.
    #[arg(long)]
    unsigned: bool,
    /// REQUEST is a file that --unsigned has written: sign exactly that. Read it first, with `certificate show`.
    #[arg(long, conflicts_with_all = ["unsigned", "subject", "hosts", "uses", "ca", "days", "crl_urls", "issuer_urls"])]
    from_unsigned: bool,
    /// The signing mechanism, such as ecdsa-sha384 [default: depends on the key].
    #[arg(long, short, value_name = "NAME")]
    mechanism: Option<String>,
    #[command(flatten)]
    out: DocumentOutput,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Use {
    /// A TLS server.
    Server,
    /// A TLS client.
    Client,
    /// Signed and encrypted mail.
    Email,
    /// Signed programs.
    Code,
    /// Signing OCSP responses.
    Ocsp,
}

impl Use {
    fn extended_key_usage_oid(self) -> ObjectIdentifier {
        match self {
            Use::Server => ID_KP_SERVER_AUTH,
            Use::Client => ID_KP_CLIENT_AUTH,
            Use::Email => ID_KP_EMAIL_PROTECTION,
            Use::Code => ID_KP_CODE_SIGNING,
            Use::Ocsp => ID_KP_OCSP_SIGNING,
        }
    }
}

fn validate_url(text: &str) -> Result<String, &'static str> {
    let has_scheme = text.split_once("://").is_some_and(|(scheme, rest)| {
        !scheme.is_empty() && scheme.bytes().all(|byte| byte.is_ascii_alphabetic()) && !rest.is_empty()
    });
    match has_scheme && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(text.to_owned()),
        false => {
            Err("expected an address such as http://pki.example.org/root.crl, in ASCII and without spaces")
        }
    }
}

/// Returns whether `certificate` is a CA certificate that matches the signer's key and permits certificate signing.
fn is_ca_certificate_for(signer: &CertificateSigner, certificate: &Certificate) -> bool {
    let is_ca = matches!(certificate.decode_extension::<BasicConstraints>(), Ok(Some(basic)) if basic.ca);
    let usage = certificate.decode_extension::<KeyUsage>();
    let can_sign = usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.key_cert_sign()));
    is_ca && can_sign && signer.info.to_der().is_ok_and(|info| info == certificate.public_key_info)
}

/// Returns the certificate's `notAfter` as time since the Unix epoch.
fn not_after(certificate: &Certificate) -> Duration {
    Duration::from_secs(certificate.not_after.try_into().unwrap_or_default())
}

impl Sign {
    /// Returns the CA's certificate from the `--ca-certificate` file. Without that option, returns the best CA
    /// certificate in the token for the signer's key, as ranked by [`preference`]. Its known issuers follow it.
    fn find_issuer_chain(&self, signer: &CertificateSigner) -> Result<Vec<Certificate>, Failure> {
        let is_suitable = |certificate: &Certificate| is_ca_certificate_for(signer, certificate);
        let mut given = Vec::new();
        let certificates = match &self.ca_certificate {
            Some(path) => {
                let documents = file::read_documents(path, &[DocumentKind::Certificate], usize::MAX)?;
                given.extend(documents.iter().filter_map(|(_, der)| Certificate::parse(der)));
                Vec::from_iter(given.iter().find(|one| is_suitable(one)).cloned())
            }
            None => lookup::find_issuer_certificates(&signer.session, signer.key, is_suitable)?,
        };
        let now = SystemTime::now();
        let best = certificates.into_iter().max_by_key(|certificate| preference(&certificate.der, now));
        let issuer = best.ok_or_else(|| match self.ca_certificate {
            Some(_) => failure!("This is not a CA certificate for the key {}.", self.key)
                .hint("specify the CA certificate that belongs to the key."),
            None => failure!(
                "The token has no CA certificate for the key {} from you or its owner.",
                self.key
            )
            .hint(hint!(
                "import a CA certificate with `strongroom certificate import FILE`, or create one with \
                 `strongroom certificate self-sign {key} --ca`.",
                key = argument(&self.key)
            )),
        })?;
        let chain = lookup::chain_of_ca(&signer.session, signer.key, &issuer, &given)?;
        for unused in given.iter().filter(|one| chain.iter().all(|used| used.der != one.der)) {
            note_skipped(
                "--ca-certificate",
                format_args!("the certificate of {}", format_rfc4514(&unused.subject)),
            );
        }
        Ok(chain)
    }

    /// Returns a validity of `--days` from now, capped at the CA certificate's expiry.
    fn compute_validity(&self, issuer: &Certificate) -> Result<Validity, Failure> {
        let now = since_epoch();
        let begin = Duration::from_secs(issuer.not_before.try_into().unwrap_or_default());
        if now < begin {
            let start = format_timestamp(begin.as_secs());
            return Err(failure!("The CA's certificate is not valid before {start}.")
                .hint("wait until then, or give the CA a certificate that is valid today."));
        }
        let left = not_after(issuer).checked_sub(now).filter(|left| !left.is_zero()).ok_or_else(|| {
            failure!("The CA's certificate expired on {}.", format_date(not_after(issuer)))
                .hint("renew the CA's certificate first.")
        })?;
        let wanted = Duration::from_secs(self.days * 24 * 3600);
        if left + Duration::from_secs(24 * 3600) < wanted {
            queue_notice(format!(
                "The certificate's validity is limited to that of the CA certificate, which expires on {}.",
                format_date(not_after(issuer))
            ));
        }
        let time =
            |since_epoch| Time::try_from(SystemTime::UNIX_EPOCH + since_epoch).map_err(map_encoding_error);
        Ok(Validity::new(time(now)?, time(now + wanted.min(left))?))
    }

    fn extensions(
        &self,
        request: &CertificateRequest,
        subject: &Name,
        signer: &CertificateSigner,
        issuer: &Certificate,
    ) -> Result<Extensions, Failure> {
        let basic = BasicConstraints { ca: self.ca, path_len_constraint: self.ca.then_some(0) };
        let mut usage = match self.ca {
            true => KeyUsages::KeyCertSign | KeyUsages::CRLSign,
            false => KeyUsages::DigitalSignature.into(),
        };
        // RSA keys are also used for key transport, in older TLS and in mail.
        if !self.ca && request.public_key.algorithm.oid == RSA_ENCRYPTION {
            usage |= KeyUsages::KeyEncipherment;
        }
        let mut extensions = vec![
            build_extension(true, &basic)?,
            build_extension(true, &KeyUsage(usage))?,
            build_extension(false, &SubjectKeyIdentifier(compute_key_identifier(&request.public_key)?))?,
            build_extension(false, &identify_authority(signer, issuer)?)?,
        ];
        if !self.ca {
            let uses = self.uses.iter().map(|one| one.extended_key_usage_oid()).collect();
            extensions.push(build_extension(false, &ExtendedKeyUsage(uses))?);
        }
        let names = build_alternative_names(&self.hosts)?.or_else(|| request.alternative_names());
        // RFC 5280 §4.1.2.6 requires a CA certificate to have a subject.
        if subject.is_empty() && self.ca {
            return Err(Failure::new("The request has an empty subject, but a CA's certificate needs one.")
                .hint("add --subject NAME."));
        }
        if subject.is_empty()
            && names.as_ref().is_none_or(|names| request::list_alternative_names(names).is_empty())
        {
            return Err(Failure::new("The request has neither a subject nor alternative names.")
                .hint("add --subject NAME or --host NAME."));
        }
        if names.is_none() && !self.ca && self.uses.contains(&Use::Server) {
            queue_notice(
                "The certificate names no host, so clients will reject a server that presents it: add --host \
                 NAME."
                    .into(),
            );
        }
        extensions.extend(names.map(|names| mark_critical_if_subject_empty(names, subject)));
        extensions.extend(build_crl_addresses(&self.crl_urls)?);
        extensions.extend(build_issuer_addresses(&self.issuer_urls)?);
        for name in request.list_extensions_missing_from(&extensions) {
            note_skipped(self.request.display(), format_args!("the requested extension {name}"));
        }
        Ok(extensions)
    }
}

fn identify_authority(
    signer: &CertificateSigner,
    issuer: &Certificate,
) -> Result<AuthorityKeyIdentifier, Failure> {
    let stated = issuer.decode_extension::<SubjectKeyIdentifier>().ok().flatten();
    Ok(AuthorityKeyIdentifier {
        key_identifier: Some(
            stated.map_or_else(|| compute_key_identifier(&signer.info), |found| Ok(found.0))?,
        ),
        authority_cert_issuer: None,
        authority_cert_serial_number: None,
    })
}

fn format_date(time: Duration) -> String {
    format_timestamp(time.as_secs()).chars().take(10).collect()
}

/// A certificate that is ready for its signature.
struct Issuance {
    signer: CertificateSigner,
    certificate: UnsignedCertificate,
    /// The issuer's certificate, and those above it. Empty for a root.
    chain: Vec<Certificate>,
}

fn open_signer(context: &mut Context, args: &Sign) -> Result<CertificateSigner, Failure> {
    args.out.check_can_write(context)?;
    CertificateSigner::new(context.user_session()?, &args.key, args.mechanism.as_deref())
}

fn prepare_from_request(context: &mut Context, args: &Sign) -> Result<Issuance, Failure> {
    let request = CertificateRequest::read(&args.request)?;
    let signer = open_signer(context, args)?;
    let chain = args.find_issuer_chain(&signer)?;
    let issuer = &chain[0];
    let limits = issuer.decode_extension::<BasicConstraints>().ok().flatten();
    if args.ca && limits.is_some_and(|basic| basic.path_len_constraint == Some(0)) {
        return Err(failure!("The CA of the key {} is not allowed to sign CA certificates.", args.key)
            .hint("sign with its parent CA."));
    }
    request.verify(&signer.session).map_err(|failure| failure.about(&args.request.display().to_string()))?;
    let subject = args.subject.clone().unwrap_or_else(|| request.subject.clone());
    let content = CertificateFields {
        issuer: Name::from_der(&issuer.subject).map_err(|_| {
            Failure::new("The subject of the CA's certificate has an encoding that is not supported.")
                .hint("give the CA a new certificate first.")
        })?,
        key: request.public_key.clone(),
        validity: args.compute_validity(issuer)?,
        extensions: args.extensions(&request, &subject, &signer, issuer)?,
        subject,
    };
    Ok(Issuance { certificate: signer.prepare_certificate(content)?, signer, chain })
}

fn prepare_from_unsigned(context: &mut Context, args: &Sign) -> Result<Issuance, Failure> {
    let certificate = UnsignedCertificate::read(&args.request)?;
    let signer = open_signer(context, args)?;
    let fields = &certificate.fields;
    let authority = certificate.preview.decode_extension::<AuthorityKeyIdentifier>().ok().flatten();
    let is_root = fields.issuer == fields.subject && authority.is_none();
    let chain = if is_root { Vec::new() } else { args.find_issuer_chain(&signer)? };
    let is_for_signer = match chain.first() {
        Some(issuer) => {
            format_rfc4514(&issuer.subject) == format_rfc4514(&certificate.preview.issuer)
                && authority == Some(identify_authority(&signer, issuer)?)
        }
        None => fields.key == signer.info,
    };
    if !is_for_signer || fields.signature != signer.algorithm {
        return Err(failure!(
            "{} was made for another key, CA certificate or mechanism.",
            args.request.display()
        )
        .hint("give the same KEY, --ca-certificate and --mechanism as with --unsigned."));
    }
    if not_after(&certificate.preview) < since_epoch() {
        return Err(
            failure!("{} has expired.", args.request.display()).hint("make a new one with --unsigned.")
        );
    }
    Ok(Issuance { signer, certificate, chain })
}

pub(crate) fn sign(context: &mut Context, args: &Sign) -> CommandResult {
    let Issuance { signer, certificate, chain } = match args.from_unsigned {
        true => prepare_from_unsigned(context, args)?,
        false => prepare_from_request(context, args)?,
    };
    let alternative_extension = certificate.preview.copy_extension(SubjectAltName::OID);
    show_names(&context.line, &certificate.fields.subject, alternative_extension.as_ref());
    for limit in find_broken_limits(&certificate, &chain) {
        queue_notice(format!(
            "Warning: verifiers may reject this certificate: the CA {}.",
            printable(&limit)
        ));
    }
    if args.unsigned {
        return args.out.write_unsigned(context, &args.key, &certificate);
    }
    let der = signer.sign_der(context, &certificate.fields)?;
    let issued = show::IssuedSummary::of(&der).map_err(map_encoding_error)?;
    let text = pem::encode("CERTIFICATE", der);
    let output = args.out.write(context, "certificate", &text, json!({ "key": args.key, "pem": text }))?;
    // Without `--out`, standard output must contain only the PEM, so the summary goes to standard error.
    if args.out.is_standard_output() && !context.options.json {
        queue_notice(format!("Issued a certificate.\n{issued}"));
    }
    Ok(issued.append_to(output))
}

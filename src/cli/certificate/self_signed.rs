//! `certificate request` and `certificate self-sign`: creates CSRs and certificates that are signed by their own
//! subject key.

use super::Context;
use super::shown_names::show_names;
use crate::certificate::destination::DocumentOutput;
use crate::output::{CommandResult, Failure};
use der::asn1::SetOfVec;
use serde_json::json;
use std::time::Duration;
use strongroom_base::notices::queue_notice;
use strongroom_keyfile::pem;
use strongroom_keyfile::x509::CertificateFields;
use strongroom_model::x509::may_be_ca;
use strongroom_model::x509::names::{
    MAX_COMMON_NAME_LENGTH, build_host_subject, common_name, format_name, parse_subject, validate_host,
};
use strongroom_operations::certificate::file::DocumentKind;
use strongroom_operations::certificate::lookup::{self, StoredCertificate};
use strongroom_operations::certificate::signer::{
    CertificateSigner, build_alternative_names, build_extension, compute_key_identifier, map_encoding_error,
    mark_critical_if_subject_empty,
};
use strongroom_operations::key::names;
use x509_cert::attr::Attribute;
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, KeyUsages, SubjectKeyIdentifier};
use x509_cert::name::Name;
use x509_cert::request::{self, CertReqInfo, ExtensionReq};
use x509_cert::time::Validity;

/// The options that select the key, the subject and the host names of a new request or certificate.
#[derive(clap::Args)]
pub(crate) struct SubjectOptions {
    /// The key's label or its id.
    key: String,
    /// The subject, such as "CN=www.example.org,O=Example" [default: that of the key's certificate in the token, else
    /// CN=LABEL with the key's label; in a request with --host, CN=HOST,OU=LABEL].
    #[arg(long, value_name = "NAME", value_parser = parse_subject)]
    subject: Option<Name>,
    /// Host names and addresses that the certificate is for [default: those of the key's certificate in the token].
    #[arg(long = "host", num_args = 1.., value_name = "NAME", value_parser = validate_host)]
    hosts: Vec<String>,
    /// The signing mechanism, such as ecdsa-sha384 or sha256-rsa-pkcs-pss [default: depends on the key].
    #[arg(long, short, value_name = "NAME")]
    mechanism: Option<String>,
    #[command(flatten)]
    out: DocumentOutput,
}

/// The subject and the subjectAltName extension of a new CSR or certificate.
struct SubjectNames {
    subject: Name,
    alternative_extension: Option<Extension>,
}

impl SubjectOptions {
    /// Checks that the output file can be written, and opens the key for signing.
    fn open_signer(&self, context: &mut Context) -> Result<CertificateSigner, Failure> {
        self.out.check_can_write(context)?;
        CertificateSigner::new(context.user_session()?, &self.key, self.mechanism.as_deref())
    }

    /// Chooses the subject and the alternative names from the command-line options. The defaults come from `current`,
    /// the certificate being renewed.
    fn choose_names(
        &self,
        signer: &CertificateSigner,
        current: Option<&StoredCertificate>,
        document: DocumentKind,
    ) -> Result<SubjectNames, Failure> {
        // CAs treat a request's common name as a requested host name, so with `--host` it must be one of the hosts.
        let first_host = self.hosts.first().filter(|_| document == DocumentKind::Request);
        let is_host = |name: String| self.hosts.iter().any(|host| host.eq_ignore_ascii_case(&name));
        let renewed = current.filter(|current| match &self.subject {
            Some(subject) => format_name(subject) == format_name(current.subject()),
            None => first_host.is_none() || common_name(current.subject()).is_none_or(is_host),
        });
        let subject = match (renewed, &self.subject, first_host) {
            // Reuse the old certificate's encoding of the subject, even if `--subject` specifies the same name. Some
            // programs compare names byte by byte, including the ASN.1 string types.
            (Some(renewed), ..) => renewed.subject().clone(),
            (None, Some(subject), _) => subject.clone(),
            (None, None, Some(host)) => {
                let label = self.subject_from_label(signer).ok().as_ref().and_then(common_name);
                build_host_subject(host, label.as_deref()).map_err(Failure::usage)?
            }
            (None, None, None) => self.subject_from_label(signer)?,
        };
        let inherited =
            renewed.filter(|_| self.hosts.is_empty()).and_then(StoredCertificate::alternative_names);
        match (renewed, current) {
            (Some(renewed), _) => self.report_inherited(renewed, inherited.as_ref()),
            (None, Some(current)) => queue_notice(format!(
                "The subject differs from that of the key's certificate {}, which is {}.",
                current.label,
                format_name(current.subject())
            )),
            (None, None) => {}
        }
        let alternative_extension = build_alternative_names(&self.hosts)?.or(inherited);
        Ok(SubjectNames {
            alternative_extension: alternative_extension
                .map(|names| mark_critical_if_subject_empty(names, &subject)),
            subject,
        })
    }

    /// Tells the user which names are copied from the certificate that is being renewed.
    fn report_inherited(&self, renewed: &StoredCertificate, alternative_extension: Option<&Extension>) {
        let subject = self.subject.is_none().then_some("the subject");
        let inherited: Vec<_> =
            [subject, alternative_extension.map(|_| "the alternative names")].into_iter().flatten().collect();
        if !inherited.is_empty() {
            queue_notice(format!(
                "Taken from the certificate {}: {}.",
                renewed.label,
                inherited.join(" and ")
            ));
        }
    }

    /// Builds the default subject, `CN=LABEL`.
    fn subject_from_label(
        &self,
        CertificateSigner { session, key, .. }: &CertificateSigner,
    ) -> Result<Name, Failure> {
        let label = names::display_name_when_active(session, *key)?;
        let name = if label.is_empty() { &self.key } else { &label };
        parse_subject(&name.chars().take(MAX_COMMON_NAME_LENGTH).collect::<String>()).map_err(Failure::usage)
    }

    fn write_pem(&self, context: &mut Context, tag: &str, der: Vec<u8>) -> CommandResult {
        let text = pem::encode(tag, der);
        self.out.write(context, &tag.to_lowercase(), &text, json!({ "key": self.key, "pem": text }))
    }
}

pub(crate) fn request(context: &mut Context, options: &SubjectOptions) -> CommandResult {
    let signer = options.open_signer(context)?;
    let current = lookup::find_certificate_to_renew(&signer.session, signer.key)?;
    let SubjectNames { subject, alternative_extension } =
        options.choose_names(&signer, current.as_ref(), DocumentKind::Request)?;
    show_names(&context.line, &subject, alternative_extension.as_ref());
    let attributes = alternative_extension.map(|names| Attribute::try_from(ExtensionReq(vec![names])));
    let attributes: Vec<_> = attributes.transpose().map_err(map_encoding_error)?.into_iter().collect();
    let request_info = CertReqInfo {
        version: request::Version::V1,
        subject,
        public_key: signer.info.clone(),
        attributes: SetOfVec::try_from(attributes).map_err(map_encoding_error)?,
    };
    let der = signer.sign_der(context, &request_info)?;
    options.write_pem(context, "CERTIFICATE REQUEST", der)
}

pub(crate) fn self_sign(
    context: &mut Context,
    options: &SubjectOptions,
    days: u64,
    ca: bool,
    is_unsigned: bool,
) -> CommandResult {
    let signer = options.open_signer(context)?;
    let current = lookup::find_certificate_to_renew(&signer.session, signer.key)?;
    let SubjectNames { subject, alternative_extension } =
        options.choose_names(&signer, current.as_ref(), DocumentKind::Certificate)?;
    show_names(&context.line, &subject, alternative_extension.as_ref());
    if let Some(current) = current.as_ref().filter(|current| !ca && may_be_ca(&current.der)) {
        queue_notice(format!(
            "Warning: {} is a CA certificate, but the new one is not. To renew a CA, add --ca.",
            current.label
        ));
    }
    let mut extensions = vec![build_extension(true, &BasicConstraints { ca, path_len_constraint: None })?];
    if ca {
        extensions.push(build_extension(true, &KeyUsage(KeyUsages::KeyCertSign | KeyUsages::CRLSign))?);
    }
    if ca && current.is_some() {
        let mut constraints = lookup::find_root_constraints(&signer.session, signer.key, &subject)?;
        constraints.retain(|old| extensions.iter().all(|new| new.extn_value != old.extn_value));
        if !constraints.is_empty() {
            queue_notice("The root keeps its constraints and policies.".into());
        }
        extensions.retain(|new| constraints.iter().all(|old| old.extn_id != new.extn_id));
        extensions.extend(constraints);
    }
    // Keep the old certificate's subject key identifier. Certificates issued by this key refer to it, and recomputing
    // it could give a different value if another program created the old certificate.
    let existing_identifier = current
        .filter(|current| current.is_for_key(&signer.info))
        .and_then(|current| current.key_identifier());
    let identifier = existing_identifier.map_or_else(|| compute_key_identifier(&signer.info), Ok)?;
    extensions.push(build_extension(false, &SubjectKeyIdentifier(identifier))?);
    extensions.extend(alternative_extension);
    let content = CertificateFields {
        issuer: subject.clone(),
        subject,
        key: signer.info.clone(),
        validity: Validity::from_now(Duration::from_secs(days * 24 * 3600)).map_err(map_encoding_error)?,
        extensions,
    };
    let certificate = signer.prepare_certificate(content)?;
    if is_unsigned {
        return options.out.write_unsigned(context, &options.key, &certificate);
    }
    let der = signer.sign_der(context, &certificate.fields)?;
    options.write_pem(context, "CERTIFICATE", der)
}

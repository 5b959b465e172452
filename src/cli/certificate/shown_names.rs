//! Shows the names that go into a request or a certificate, and warns of likely slips in them.

use crate::ignored::CommandLine;
use der::Decode;
use strongroom_base::notices::queue_notice;
use strongroom_base::text::printable;
use strongroom_model::x509::names::{find_merged_attributes, format_name, is_mistyped_address, is_reversed};
use strongroom_operations::certificate::request::list_alternative_names;
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::name::Name;

pub(super) fn show_names(line: &CommandLine, subject: &Name, alternative_extension: Option<&Extension>) {
    let names = alternative_extension.map(list_alternative_names).unwrap_or_default();
    let subject_text = if subject.is_empty() { "none".into() } else { format_name(subject) };
    let names_text = if names.is_empty() { "none".into() } else { names.join(", ") };
    queue_notice(printable(&format!("Subject: {subject_text}")));
    queue_notice(printable(&format!("Alternative names: {names_text}")));
    for attribute in find_merged_attributes(subject) {
        queue_notice(format!(
            "Warning: {attribute} is one value. Separate the parts as in CN=NAME,O=NAME, or as in /O=NAME/CN=NAME."
        ));
    }
    // The form with slashes has OpenSSL's order, and other programs' subjects may have any.
    if line.has_value("--subject", |typed| !typed.starts_with('/')) && is_reversed(subject) {
        queue_notice(
            "Warning: OpenSSL prints the parts of a subject in the opposite order. To keep the order of a subject that you \
             have copied from it, write /C=…/O=…/CN=…."
                .into(),
        );
    }
    let decoded =
        alternative_extension.and_then(|names| SubjectAltName::from_der(names.extn_value.as_bytes()).ok());
    for name in decoded.map(|names| names.0).unwrap_or_default() {
        if let GeneralName::DnsName(host) = name
            && is_mistyped_address(host.as_str())
        {
            queue_notice(printable(&format!("Warning: {host} is no IP address, and no valid DNS name.")));
        }
    }
}

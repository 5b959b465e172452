//! Finds the limits of its issuers that a new certificate breaks (RFC 5280 §6.1). The result only warns: it is no path
//! validation, and where verifiers differ, it follows the stricter.

use super::unsigned::{UnsignedCertificate, name_oid};
use super::validity::format_time;
use der::asn1::Ia5String;
use der::oid::ObjectIdentifier;
use der::oid::db::rfc3280::EMAIL_ADDRESS;
use std::mem::discriminant;
use strongroom_model::x509::Certificate;
use strongroom_model::x509::names::{format_alternative_name, format_name, format_rfc4514};
use x509_cert::ext::pkix::constraints::name::GeneralSubtrees;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    BasicConstraints, CertificatePolicies, ExtendedKeyUsage, KeyUsage, NameConstraints, PolicyConstraints,
    SubjectAltName,
};
use x509_cert::name::Name;

/// Describes each broken limit. `chain` begins with the issuer.
pub fn find_broken_limits(new: &UnsignedCertificate, chain: &[Certificate]) -> Vec<String> {
    let mut broken = Vec::new();
    for (index, ca) in chain.iter().enumerate() {
        let between = chain[..index].iter().filter(|one| one.subject != one.issuer).count();
        let faults =
            check_limits(new, ca, between).unwrap_or_else(|_| vec!["has limits that cannot be read".into()]);
        broken.extend(faults.iter().map(|fault| format!("{} {fault}", format_rfc4514(&ca.subject))));
    }
    broken
}

/// `between` is the number of CAs between `ca` and the new certificate.
fn check_limits(new: &UnsignedCertificate, ca: &Certificate, between: usize) -> der::Result<Vec<String>> {
    let mut faults = Vec::new();
    let certificate = &new.preview;
    if certificate.not_after > ca.not_after {
        faults.push(format!("expires earlier, at {}", format_time(ca.not_after)));
    }
    if certificate.not_before < ca.not_before {
        faults.push(format!("is not valid before {}", format_time(ca.not_before)));
    }
    // A root of version 1 has no extensions.
    if !ca.is_ca() && ca.subject != ca.issuer
        || ca.decode_extension::<KeyUsage>()?.is_some_and(|usage| !usage.key_cert_sign())
    {
        faults.push("may not sign certificates".into());
    }
    let depth = between + usize::from(certificate.is_ca());
    if let Some(length) =
        ca.decode_extension::<BasicConstraints>()?.and_then(|basic| basic.path_len_constraint)
        && depth > length.into()
    {
        faults.push(format!("has a path length of {length}"));
    }
    if let Some(skipped) =
        ca.decode_extension::<PolicyConstraints>()?.and_then(|limits| limits.require_explicit_policy)
        && depth + 1 >= skipped as usize
        && certificate.decode_extension::<CertificatePolicies>()?.is_none()
    {
        faults.push("requires a certificate policy".into());
    }
    if let (Some(ExtendedKeyUsage(allowed)), Some(ExtendedKeyUsage(uses))) =
        (ca.decode_extension()?, certificate.decode_extension()?)
    {
        for usage in uses.iter().filter(|usage| !allowed.contains(usage)) {
            faults.push(format!("does not allow the use {}", name_oid(usage)));
        }
    }
    if let Some(constraints) = ca.decode_extension::<NameConstraints>()? {
        for name in list_names(new)?.iter().filter(|name| !is_permitted(name, &constraints)) {
            faults.push(format!("has name constraints that do not permit {}", format_alternative_name(name)));
        }
    }
    Ok(faults)
}

/// Returns the names to which name constraints apply.
fn list_names(new: &UnsignedCertificate) -> der::Result<Vec<GeneralName>> {
    let mut names = new.preview.decode_extension::<SubjectAltName>()?.unwrap_or_default().0;
    let mailboxes: Vec<_> = names.iter().filter_map(international_mailbox).collect();
    names.extend(mailboxes);
    let subject = &new.fields.subject;
    if !subject.is_empty() {
        names.push(GeneralName::DirectoryName(subject.clone()));
    }
    let addresses = subject.iter().filter(|attribute| attribute.oid == EMAIL_ADDRESS);
    names.extend(
        addresses.filter_map(|one| Ia5String::new(one.value.value()).ok()).map(GeneralName::Rfc822Name),
    );
    // Without a DNS name, OpenSSL takes a common name for one if it has that form.
    if new.preview.dns_names().next().is_none() {
        let is_host = |name: &&str| {
            name.contains('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._*".contains(c))
        };
        let hosts = new.preview.common_names().flatten().filter(is_host);
        names.extend(hosts.filter_map(|host| Ia5String::new(host).ok()).map(GeneralName::DnsName));
    }
    Ok(names)
}

/// Constraints on email addresses also apply to an SmtpUTF8Mailbox (RFC 9598 §6).
fn international_mailbox(name: &GeneralName) -> Option<GeneralName> {
    const MAILBOX: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.8.9");
    match name {
        GeneralName::OtherName(other) if other.type_id == MAILBOX => {
            Ia5String::new(&other.value.value().escape_ascii().to_string()).ok().map(GeneralName::Rfc822Name)
        }
        _ => None,
    }
}

fn has_same_form(name: &GeneralName, base: &GeneralName) -> bool {
    match (name, base) {
        (GeneralName::OtherName(name), GeneralName::OtherName(base)) => name.type_id == base.type_id,
        _ => discriminant(name) == discriminant(base),
    }
}

/// Returns a name's components from the top, in a form that ignores case and spacing.
fn normalize(name: &Name) -> Vec<String> {
    let text =
        format_name(name).to_lowercase().replace(r"\\", r"\5c").replace(r"\,", r"\2c").replace(r"\ ", " ");
    let squeeze = |component: &str| Vec::from_iter(component.split_whitespace()).join(" ").replace("= ", "=");
    text.rsplit_terminator(',').map(squeeze).collect()
}

fn is_permitted(name: &GeneralName, constraints: &NameConstraints) -> bool {
    let compare = |subtrees: &Option<GeneralSubtrees>| -> Vec<_> {
        let bases = subtrees.iter().flatten().map(|subtree| &subtree.base);
        bases.filter(|base| has_same_form(name, base)).map(|base| is_within(name, base)).collect()
    };
    let permitted = compare(&constraints.permitted_subtrees);
    (permitted.is_empty() || permitted.contains(&Some(true)))
        && compare(&constraints.excluded_subtrees).iter().all(|is_within| *is_within == Some(false))
}

/// Compares two names of one form (RFC 5280 §4.2.1.10). Returns `None` if that is not possible, which verifiers reject.
fn is_within(name: &GeneralName, base: &GeneralName) -> Option<bool> {
    use GeneralName::{DirectoryName, DnsName, IpAddress, Rfc822Name, UniformResourceIdentifier};
    Some(match (name, base) {
        (DnsName(name), DnsName(base)) => {
            base.is_empty()
                || matches_host(name.as_str(), base.as_str())
                || matches_host(name.as_str(), &format!(".{base}"))
        }
        (Rfc822Name(name), Rfc822Name(base)) => {
            let (mailbox, host) = name.as_str().rsplit_once('@')?;
            let (only, base) = base.as_str().rsplit_once('@').unwrap_or(("", base.as_str()));
            (only.is_empty() || only == mailbox) && matches_host(host, base)
        }
        (UniformResourceIdentifier(name), UniformResourceIdentifier(base)) => {
            let (_, rest) = name.as_str().split_once("://")?;
            let host = rest
                .split(['/', '?', '#'])
                .next()
                .filter(|authority| !authority.contains('@'))?
                .split(':')
                .next()?;
            matches_host(host, base.as_str())
        }
        (IpAddress(address), IpAddress(base)) => {
            let address = address.as_bytes();
            let (network, mask) = base.as_bytes().split_at(base.as_bytes().len() / 2);
            address.len() == network.len()
                && (0..address.len()).all(|at| (address[at] ^ network[at]) & mask[at] == 0)
        }
        (DirectoryName(name), DirectoryName(base)) => normalize(name).starts_with(&normalize(base)),
        _ => return None,
    })
}

/// A `base` that begins with a dot stands for all hosts below it.
fn matches_host(host: &str, base: &str) -> bool {
    host.eq_ignore_ascii_case(base)
        || base.starts_with('.') && host.to_ascii_lowercase().ends_with(&base.to_ascii_lowercase())
}

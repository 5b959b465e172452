//! A certificate that lacks only its signature, so that approvers can read it before they open a key for its digest.
//!
//! Whoever wrote the file may want to deceive them. So it must be strict DER, and every extension is described: in words
//! if those say all of it, and otherwise in hex.

use super::file::{self, DocumentKind};
use super::signer::{
    build_crl_addresses, build_issuer_addresses, build_pss_identifier, ecdsa_signature_oid, rsa_signature_oid,
};
use der::oid::db::DB;
use der::oid::{AssociatedOid, ObjectIdentifier};
use der::{Decode, Encode};
use std::collections::BTreeSet;
use std::path::Path;
use strongroom_base::format::hex;
use strongroom_crypto::Hash;
use strongroom_keyfile::x509::{SignedStructure, TbsCertificate};
use strongroom_model::x509::Certificate;
use strongroom_model::x509::names::format_alternative_name;
use strongroom_protocol::admin::report::Failure;
use x509_cert::certificate::Version;
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::name::{DistributionPointName, GeneralName};
use x509_cert::ext::pkix::{
    AuthorityInfoAccessSyntax, BasicConstraints, CrlDistributionPoints, ExtendedKeyUsage, KeyUsage,
    SubjectAltName,
};

/// Other programs do not take a block with this label for a certificate.
pub const PEM_LABEL: &str = "CERTIFICATE TO BE SIGNED";

pub struct UnsignedCertificate {
    /// The TBSCertificate, exactly as it is signed.
    pub der: Vec<u8>,
    pub fields: TbsCertificate,
    /// The certificate with an empty signature.
    pub preview: Certificate,
}

impl UnsignedCertificate {
    pub fn read(path: &Path) -> Result<UnsignedCertificate, Failure> {
        let (kind, der) = file::read_document(path, &[DocumentKind::Unsigned])?;
        UnsignedCertificate::parse_untrusted(der).ok_or_else(|| file::build_malformed_error(path, kind))
    }

    pub(super) fn parse(der: Vec<u8>) -> Option<UnsignedCertificate> {
        let fields = TbsCertificate::from_der(&der).ok()?;
        let preview =
            Certificate::parse(&SignedStructure::encode_der(&der, fields.signature.clone(), &[]).ok()?)?;
        Some(UnsignedCertificate { der, fields, preview })
    }

    /// Returns `None` unless the certificate has only one reading.
    pub fn parse_untrusted(der: Vec<u8>) -> Option<UnsignedCertificate> {
        let unsigned = UnsignedCertificate::parse(der)?;
        let UnsignedCertificate { der, fields, preview } = &unsigned;
        preview.decode_extension::<BasicConstraints>().ok()?;
        preview.decode_extension::<KeyUsage>().ok()?;
        preview.decode_extension::<ExtendedKeyUsage>().ok()?;
        preview.decode_extension::<SubjectAltName>().ok()?;
        let kinds: BTreeSet<_> = fields.extensions.iter().map(|extension| extension.extn_id).collect();
        let is_strict = fields.version == Version::V3
            && kinds.len() == fields.extensions.len()
            && fields.to_der().ok()? == *der;
        is_strict.then_some(unsigned)
    }

    /// Returns the digest for `key open --digest`: by the signature's own hash, or else by SHA-256.
    pub fn digest(&self) -> String {
        let algorithm = &self.fields.signature;
        let is_used = |hash: &Hash| {
            [rsa_signature_oid(*hash), ecdsa_signature_oid(*hash)].contains(&Some(algorithm.oid))
                || build_pss_identifier(*hash).as_ref() == Some(algorithm)
        };
        hex(&[Hash::Sha384, Hash::Sha512].into_iter().find(is_used).unwrap_or(Hash::Sha256).digest(&self.der))
    }

    pub fn describe_extensions(&self) -> Vec<String> {
        let describe = |extension: &Extension| {
            let value = describe_in_words(extension).unwrap_or_else(|| hex(extension.extn_value.as_bytes()));
            format!(
                "{}{}: {value}",
                name_oid(&extension.extn_id),
                if extension.critical { " (critical)" } else { "" }
            )
        };
        self.fields.extensions.iter().map(describe).collect()
    }
}

fn describe_name(name: &GeneralName) -> String {
    let form = match name {
        GeneralName::DnsName(_) => "DNS",
        GeneralName::Rfc822Name(_) => "email",
        GeneralName::UniformResourceIdentifier(_) => "URI",
        GeneralName::IpAddress(_) => "IP",
        GeneralName::DirectoryName(_) => "dirName",
        GeneralName::RegisteredId(_) => "RID",
        GeneralName::OtherName(_) => "otherName",
        GeneralName::EdiPartyName(_) => "EDI",
    };
    format!("{form}:{:?}", format_alternative_name(name))
}

/// Names an extension or an extended key usage.
pub(super) fn name_oid(oid: &ObjectIdentifier) -> String {
    let name = DB
        .by_oid(oid)
        .and_then(|name| ["id-ce-", "id-pe-", "id-kp-"].iter().find_map(|prefix| name.strip_prefix(prefix)));
    name.map_or_else(|| oid.to_string(), str::to_owned)
}

fn describe_in_words(extension: &Extension) -> Option<String> {
    let value = extension.extn_value.as_bytes();
    let url = |name: &GeneralName| match name {
        GeneralName::UniformResourceIdentifier(url) => Some(url.to_string()),
        _ => None,
    };
    let (what, rebuilt, urls) = match extension.extn_id {
        BasicConstraints::OID => {
            return Some(match BasicConstraints::from_der(value).ok()? {
                BasicConstraints { ca: false, .. } => "not a CA".into(),
                BasicConstraints { path_len_constraint: Some(length), .. } => format!("path length {length}"),
                _ => "path length unlimited".into(),
            });
        }
        KeyUsage::OID => {
            let usages = KeyUsage::from_der(value).ok()?.0.into_iter();
            return Some(Vec::from_iter(usages.map(|usage| format!("{usage:?}"))).join(" "));
        }
        ExtendedKeyUsage::OID => {
            return Some(
                Vec::from_iter(ExtendedKeyUsage::from_der(value).ok()?.0.iter().map(name_oid)).join(" "),
            );
        }
        SubjectAltName::OID => {
            return Some(
                Vec::from_iter(SubjectAltName::from_der(value).ok()?.0.iter().map(describe_name)).join(" "),
            );
        }
        CrlDistributionPoints::OID => {
            let points = CrlDistributionPoints::from_der(value).ok()?.0.into_iter();
            let urls = points.map(|point| match point.distribution_point? {
                DistributionPointName::FullName(names) => url(names.first()?),
                _ => None,
            });
            let urls: Vec<_> = urls.collect::<Option<_>>()?;
            ("CRL", build_crl_addresses(&urls), urls)
        }
        AuthorityInfoAccessSyntax::OID => {
            let accesses = AuthorityInfoAccessSyntax::from_der(value).ok()?.0;
            let urls: Vec<_> =
                accesses.iter().map(|access| url(&access.access_location)).collect::<Option<_>>()?;
            ("issuer", build_issuer_addresses(&urls), urls)
        }
        _ => return None,
    };
    (rebuilt.ok()?? == *extension).then(|| format!("{what} at {urls:?}"))
}

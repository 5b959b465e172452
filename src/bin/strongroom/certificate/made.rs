//! `certificate request` and `certificate self-sign`: documents that say whose a key of the token is, signed by
//! that key.

use super::names::{LONGEST_NAME, host, subject};
use super::signer::{Content, Signer, alternative_names, extension, key_identifier, unwritten};
use super::{Context, bytes};
use crate::key::{names, written};
use crate::output::{Failure, Outcome};
use crate::pem;
use cryptoki_sys::CKA_LABEL;
use der::asn1::SetOfVec;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;
use x509_cert::attr::Attribute;
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage, KeyUsages, SubjectKeyIdentifier};
use x509_cert::name::Name;
use x509_cert::request::{self, CertReqInfo, ExtensionReq};
use x509_cert::time::Validity;

/// A key and whose it is.
#[derive(clap::Args)]
pub struct Holder {
    /// The key's label or its id.
    key: String,
    /// The subject, such as "CN=www.example.org,O=Example" [default: CN=, and the key's label].
    #[arg(long, value_name = "NAME", value_parser = subject)]
    subject: Option<Name>,
    /// Host names and addresses that the certificate is for.
    #[arg(long = "host", num_args = 1.., value_name = "NAME", value_parser = host)]
    hosts: Vec<String>,
    /// The mechanism that signs, such as ecdsa-sha384 or sha256-rsa-pkcs-pss [default: the key's usual one].
    #[arg(long, short, value_name = "NAME")]
    mechanism: Option<String>,
    /// The file to write [default: standard output].
    #[arg(long = "out", value_name = "FILE")]
    path: Option<PathBuf>,
}

impl Holder {
    fn signer(&self, context: &mut Context) -> Result<Signer, Failure> {
        Signer::new(context, &self.key, self.mechanism.as_deref())
    }

    /// The name that --subject gives, or the key's.
    fn subject(&self, Signer { session, key, .. }: &Signer) -> Result<Name, Failure> {
        if let Some(name) = &self.subject {
            return Ok(name.clone());
        }
        // A version that waits gets the certificate of the one whose place it takes.
        let named = session.predecessor(*key)?.unwrap_or(*key);
        let mut label = String::from_utf8_lossy(&bytes(session, named, CKA_LABEL)?).into_owned();
        if label.is_empty() {
            label = names::of_unlabelled(session, named)?;
        }
        let name = if label.is_empty() { &self.key } else { &label };
        subject(&name.chars().take(LONGEST_NAME).collect::<String>()).map_err(Failure::usage)
    }

    fn answer(&self, tag: &str, der: Vec<u8>) -> Outcome {
        let text = pem::encode(tag, der).into_bytes();
        let told = |text: &[u8]| json!({ "key": self.key, "pem": String::from_utf8_lossy(text) });
        written(&tag.to_lowercase(), self.path.as_deref(), text, told)
    }
}

pub fn request(context: &mut Context, holder: &Holder) -> Outcome {
    let signer = holder.signer(context)?;
    let wanted =
        alternative_names(&holder.hosts)?.map(|names| Attribute::try_from(ExtensionReq(vec![names])));
    let wanted: Vec<_> = wanted.transpose().map_err(unwritten)?.into_iter().collect();
    let what = CertReqInfo {
        version: request::Version::V1,
        subject: holder.subject(&signer)?,
        public_key: signer.info.clone(),
        attributes: SetOfVec::try_from(wanted).map_err(unwritten)?,
    };
    let der = signer.signed(context, &what)?;
    holder.answer("CERTIFICATE REQUEST", der)
}

pub fn self_sign(context: &mut Context, holder: &Holder, days: u64, is_ca: bool) -> Outcome {
    let signer = holder.signer(context)?;
    let mut extensions = vec![extension(true, &BasicConstraints { ca: is_ca, path_len_constraint: None })?];
    if is_ca {
        extensions.push(extension(true, &KeyUsage(KeyUsages::KeyCertSign | KeyUsages::CRLSign))?);
    }
    extensions.push(extension(false, &SubjectKeyIdentifier(key_identifier(&signer.info)?))?);
    extensions.extend(alternative_names(&holder.hosts)?);
    let subject = holder.subject(&signer)?;
    let content = Content {
        issuer: subject.clone(),
        subject,
        key: signer.info.clone(),
        validity: Validity::from_now(Duration::from_secs(days * 24 * 3600)).map_err(unwritten)?,
        extensions,
    };
    let der = signer.certificate(context, content)?;
    holder.answer("CERTIFICATE", der)
}

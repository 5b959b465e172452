//! `strongroom windows link`: a certificate in Windows' store that names its key in the token.

use super::{calls, refused};
use crate::Run;
use crate::certificate::sign::candidates;
use crate::certificate::validity::preference;
use crate::certificate::{bytes, last_day};
use crate::context::Context;
use crate::key::find::{find_one, text};
use crate::output::{Answer, Failure, Outcome};
use cryptoki_sys::{CKA_CLASS, CKA_LABEL, CKA_PUBLIC_KEY_INFO, CKO_PRIVATE_KEY};
use serde_json::json;
use std::path::PathBuf;
use std::time::SystemTime;
use strongroom::audit::hex;
use strongroom::crypto::Hash;
use strongroom::error::printable;
use strongroom::object::Value;
use strongroom::service::command::Session;
use strongroom::token::Handle;
use strongroom_client::place::PROVIDER;
use x509_parser::parse_x509_certificate;

#[derive(clap::Args)]
pub struct Link {
    /// The key's label or its id.
    key: String,
    /// A file with the key's certificate [default: the valid one in the token that ends last].
    #[arg(value_name = "CERTIFICATE-FILE")]
    certificate: Option<PathBuf>,
    /// Take the machine's store, for services, and not this account's. Needs an administrator.
    #[arg(long)]
    machine: bool,
}

impl Run for Link {
    fn run(&self, context: &mut Context) -> Outcome {
        let session = context.user_session()?;
        let key = find_one(&session, &self.key, &[CKO_PRIVATE_KEY])?;
        let (label, info) = (self.label(&session, key)?, bytes(&session, key, CKA_PUBLIC_KEY_INFO)?);
        let found = candidates(&session, self.certificate.as_deref())?;
        let now = SystemTime::now();
        let (der, certificate) = found
            .iter()
            .filter_map(|der| {
                parse_x509_certificate(der).ok().map(|(rest, one)| (&der[..der.len() - rest.len()], one))
            })
            .filter(|(_, one)| one.public_key().raw == info)
            .max_by_key(|(der, _)| preference(der, now))
            .ok_or_else(|| self.no_certificate())?;
        calls::add_certificate(der, (PROVIDER, &label), self.machine)
            .map_err(refused("store the certificate"))?;
        let store = if self.machine { r"LocalMachine\My" } else { r"CurrentUser\My" };
        let (subject, end) = (certificate.subject().to_string(), last_day(&certificate));
        let thumbprint = hex(&Hash::Sha1.digest(der)).to_uppercase();
        let sentence = format!(
            "The certificate of {} (until {end}) is in {store}, linked to the key {}.\nIts thumbprint is {thumbprint}.",
            printable(&subject),
            printable(&label)
        );
        let told = json!({ "key": label, "subject": subject, "not_after": end, "store": store, "thumbprint": thumbprint });
        Ok(Answer::done(sentence, told))
    }
}

impl Link {
    /// The label by which the provider finds this key and no other.
    fn label(&self, session: &Session, key: Handle) -> Result<String, Failure> {
        let label = String::from_utf8(bytes(session, key, CKA_LABEL)?).unwrap_or_default();
        let namesakes =
            session.find([text(CKA_LABEL, &label), (CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))])?;
        if label.is_empty() || label.contains('\0') || namesakes != [key] {
            return Err(Failure::new(format!(
                "Windows finds keys by their labels, and {} has none of its own.",
                self.key
            ))
            .next("give it one with `strongroom key set-attribute`."));
        }
        Ok(label)
    }

    fn no_certificate(&self) -> Failure {
        let key = &self.key;
        match &self.certificate {
            Some(file) => Failure::new(format!(
                "{} does not begin with a certificate of the key {key}.",
                file.display()
            ))
            .next("name the one that belongs to it."),
            None => Failure::new(format!("The token has no certificate of the key {key}."))
                .next("name its file, or bring it with `strongroom certificate import FILE`."),
        }
    }
}

//! `strongroom windows link`: adds a certificate to a Windows certificate store, linked to its private key in the token.
//!
//! The link uses the key's CKA_UNIQUE_ID rather than its label, because rotation moves the label to a new key version that
//! does not match the certificate.

use super::{machine, os_failure, win32};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use cryptoki_sys::{CKA_LABEL, CKA_PUBLIC_KEY_INFO, CKA_UNIQUE_ID, CKO_PRIVATE_KEY};
use serde_json::json;
use std::path::PathBuf;
use strongroom_base::error::printable;
use strongroom_base::format::hex;
use strongroom_base::notices::queue_notice;
use strongroom_crypto::Hash;
use strongroom_model::config::windows::PROVIDER;
use strongroom_model::config::{Config, RemoteSlot};
use strongroom_model::x509::Certificate;
use strongroom_model::x509::names::format_rfc4514;
use strongroom_operations::certificate::bytes;
use strongroom_operations::certificate::file::{self, DocumentKind};
use strongroom_operations::certificate::lookup::find_certificate_of_key;
use strongroom_operations::certificate::validity::expiry_date;
use strongroom_operations::key::find::find_unique_key;

#[derive(clap::Args)]
pub(crate) struct LinkCertificate {
    /// The key's label or ID.
    key: String,
    /// A file with the key's certificate [default: the valid certificate in the token that expires last].
    #[arg(value_name = "CERTIFICATE-FILE")]
    certificate: Option<PathBuf>,
    /// Use the machine's certificate store, for services, instead of this account's. Requires administrator rights.
    #[arg(long)]
    machine: bool,
}

impl Run for LinkCertificate {
    fn run(&self, context: &mut Context) -> CommandResult {
        let session = context.user_session()?;
        let key = find_unique_key(&session, &self.key, &[CKO_PRIVATE_KEY])?;
        let text = |attribute| {
            bytes(&session, key, attribute).map(|value| String::from_utf8_lossy(&value).into_owned())
        };
        let (label, id) = (text(CKA_LABEL)?, text(CKA_UNIQUE_ID)?);
        let public_key_info = bytes(&session, key, CKA_PUBLIC_KEY_INFO)?;
        let der = match &self.certificate {
            Some(path) => Some(file::read_document(path, &[DocumentKind::Certificate])?.1),
            None => find_certificate_of_key(&session, key)?,
        };
        let certificate = der
            .and_then(|der| Certificate::parse_prefix(&der))
            .filter(|certificate| certificate.public_key_info == public_key_info)
            .ok_or_else(|| self.no_certificate_error())?;
        win32::add_certificate(&certificate.der, (PROVIDER, &id), self.machine)
            .map_err(os_failure("store the certificate"))?;
        if self.machine {
            warn_unless_machine_is_enrolled(context)?;
        }
        let store = if self.machine { r"LocalMachine\My" } else { r"CurrentUser\My" };
        let (subject, end) = (format_rfc4514(&certificate.subject), expiry_date(&certificate.der));
        let thumbprint = hex(&Hash::Sha1.digest(&certificate.der)).to_uppercase();
        let message = format!(
            "The certificate of {} (until {end}) is in {store}, linked to the key {}.\nIts thumbprint is {thumbprint}.",
            printable(&subject),
            printable(if label.is_empty() { &id } else { &label })
        );
        let data = json!({
            "key": label, "subject": subject, "not_after": end, "store": store, "thumbprint": thumbprint, "unique_id": id,
        });
        Ok(Output::message(message, data))
    }
}

/// Warns if the machine-wide configuration does not point to this token. Windows services and Schannel (TLS) use keys
/// from another account's process, so they cannot read this user's configuration.
fn warn_unless_machine_is_enrolled(context: &mut Context) -> Result<(), Failure> {
    let current_slot = context.remote_slot()?;
    let shares_a_host = |slot: &RemoteSlot| {
        current_slot.as_ref().is_some_and(|current_slot| {
            current_slot.service_slot == slot.service_slot
                && current_slot.service.iter().any(|host| slot.service.contains(host))
        })
    };
    let file = machine::config_path()?;
    let config = file.is_file().then(|| Config::read(&file).ok()).flatten();
    if !config.as_ref().and_then(machine::provider_slot).is_some_and(shares_a_host) {
        queue_notice(format!(
            "Services and TLS read {}, which does not name these hosts. They need `strongroom client join --machine LINE`.",
            file.display()
        ));
    }
    Ok(())
}

impl LinkCertificate {
    fn no_certificate_error(&self) -> Failure {
        let key = &self.key;
        match &self.certificate {
            Some(file) => failure!(
                "{} does not begin with a certificate of the key {key}.",
                file.display()
            )
            .hint("name the one that belongs to it, or the key's version: `strongroom key versions` lists them."),
            None => failure!("The token has no certificate of the key {key}.")
                .hint("specify the certificate's file, or import the certificate with `strongroom certificate import \
                 FILE`."),
        }
    }
}

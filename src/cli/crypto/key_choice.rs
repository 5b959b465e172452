//! The options by which `strongroom crypto` names a key, and the search for that key.

use crate::output::{Failure, failure};
use crate::prompt;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use strongroom_base::format;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::Purpose;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Role;
use strongroom_operations::key::find::{self, find_paired_key};
use strongroom_operations::key::namesakes::{prefer_own, read_source};
use strongroom_operations::parameters::{Bytes, hex};

#[derive(clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct KeyChoice {
    /// The key's label or its id (CKA_UNIQUE_ID).
    #[arg(value_name = "KEY", conflicts_with_all = ["key_label", "key_id"])]
    name: Option<String>,
    /// The key's label.
    #[arg(long, value_name = "LABEL")]
    key_label: Option<String>,
    /// The key's id (CKA_ID) in hex.
    #[arg(long, value_name = "HEX", value_parser = hex)]
    key_id: Option<Bytes>,
}

/// Returns the key classes that can perform the operation: private or secret for signing and decryption, and public or
/// secret otherwise.
fn key_classes(purpose: Purpose) -> [u64; 2] {
    match purpose {
        Purpose::Sign | Purpose::Decrypt => [CKO_PRIVATE_KEY, CKO_SECRET_KEY],
        _ => [CKO_PUBLIC_KEY, CKO_SECRET_KEY],
    }
}

fn operation_verb(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Sign => "sign",
        Purpose::Encrypt => "encrypt",
        Purpose::Decrypt => "decrypt",
        _ => "verify",
    }
}

impl KeyChoice {
    /// Finds the one key that matches the command-line options and whose class suits the operation. If a public-key
    /// operation matches only a private key, returns the corresponding public key.
    pub(crate) fn find(&self, session: &Session, purpose: Purpose) -> Result<u64, Failure> {
        let classes = key_classes(purpose);
        let id = self.key_id.clone().map(|Bytes(id)| (CKA_ID, Value::Bytes(id)));
        let label = self.name.as_ref().or(self.key_label.as_ref()).map(|label| text(CKA_LABEL, label));
        let terms: Template = id.into_iter().chain(label).collect();
        let found = match &self.name {
            Some(name) => find::find_by_id_or_label(session, name, &classes)?,
            None => {
                let objects = session.find_each(find::for_each_class(&terms, &classes))?.concat();
                find::NameMatches { objects, is_undisputed: false }
            }
        };
        let is_missing = found.objects.is_empty();
        let key =
            self.select_unique(session, purpose, &terms, found.objects).or_else(|failure| {
                match &self.name {
                    Some(name) if is_missing => {
                        self.find_by_other_name(session, purpose, name)?.ok_or(failure)
                    }
                    _ => Err(failure),
                }
            })?;
        if found.is_undisputed || !classes.contains(&CKO_PUBLIC_KEY) {
            return Ok(key);
        }
        find::confirm_by_private_key(session, &self.display_name(), &terms, key)
    }

    /// Finds a public key by its private key's ID, or a key by a name that is not its label.
    fn find_by_other_name(
        &self,
        session: &Session,
        purpose: Purpose,
        name: &str,
    ) -> Result<Option<u64>, Failure> {
        if let Ok(key) = self.select_unique(session, purpose, &vec![text(CKA_UNIQUE_ID, name)], Vec::new()) {
            return Ok(Some(key));
        }
        let named = find::find_by_name(session, name, &key_classes(purpose))?;
        Ok(if let [key] = named[..] { Some(key) } else { None })
    }

    /// A person who was not asked for a password may have meant a secret key, which only a login shows.
    pub(super) fn warn_of_other_users_key(&self, session: &Session, key: u64) -> Result<(), Failure> {
        if prompt::is_interactive() && session.current_user()?.is_none() {
            let source = read_source(session, key)?;
            if session.default_user(Role::User)?.is_none_or(|user| !source.is_stored_by(&user)) {
                queue_notice(format!("The public key {} was {source}.", self.display_name()));
            }
        }
        Ok(())
    }

    /// Returns the only key in `matching`, which are the keys of suitable classes that match `terms`.
    fn select_unique(
        &self,
        session: &Session,
        purpose: Purpose,
        terms: &Template,
        mut matching: Vec<u64>,
    ) -> Result<u64, Failure> {
        if matching.is_empty() && key_classes(purpose).contains(&CKO_PUBLIC_KEY) {
            for private in session.find_each(find::for_each_class(terms, &[CKO_PRIVATE_KEY]))?.concat() {
                matching.extend(find_paired_key(session, private, CKO_PUBLIC_KEY)?);
            }
        }
        let matching = prefer_own(session, &self.display_name(), matching)?;
        match matching[..] {
            [key] => Ok(key),
            [] => Err(failure!("You have no key {} that can {}.", self.display_name(), operation_verb(purpose))
                .hint("run `strongroom key list` to see the keys that you own or that are shared with you; an officer \
                 (CO) cannot see private keys.")),
            _ => Err(find::build_ambiguous_name_error(session, "keys", &self.display_name(), &matching)),
        }
    }

    /// Returns the key's label or ID as the user typed it, for use in messages.
    fn display_name(&self) -> String {
        let label = self.name.as_ref().or(self.key_label.as_ref());
        let id = self.key_id.as_ref().map(|Bytes(id)| format::hex(id));
        label.cloned().or(id).unwrap_or_default()
    }

    pub(crate) fn to_json(&self) -> Json {
        let id = self.key_id.as_ref().map(|Bytes(id)| format::hex(id));
        json!({ "label": self.key_label.as_ref().or(self.name.as_ref()), "id": id })
    }
}

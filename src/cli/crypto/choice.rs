//! Selects the key for an operation by label, `CKA_ID` or `CKA_UNIQUE_ID`.

use crate::output::{Failure, failure};
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use strongroom_base::format;
use strongroom_client::admin::Session;
use strongroom_model::Purpose;
use strongroom_model::object::{Template, Value, text};
use strongroom_operations::key::find::{self, find_paired_key};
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
        let search = |terms: &Template| find::for_each_class(terms, &classes);
        let Some(name) = &self.name else {
            let id = self.key_id.clone().map(|Bytes(id)| (CKA_ID, Value::Bytes(id)));
            let label = self.key_label.as_ref().map(|label| text(CKA_LABEL, label));
            let terms = id.into_iter().chain(label).collect();
            return self.select_unique(session, purpose, &terms, session.find_each(search(&terms))?.concat());
        };
        let [by_id, by_label] = [CKA_UNIQUE_ID, CKA_LABEL].map(|kind| vec![text(kind, name)]);
        let found = session.find_each([search(&by_id), search(&by_label)].concat())?;
        let (with_id, with_label) = found.split_at(classes.len());
        self.select_unique(session, purpose, &by_id, with_id.concat())
            .or_else(|_| self.select_unique(session, purpose, &by_label, with_label.concat()))
            .or_else(|failure| {
                let named = find::find_by_name(session, name, &classes)?;
                if let [key] = named[..] { Ok(key) } else { Err(failure) }
            })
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

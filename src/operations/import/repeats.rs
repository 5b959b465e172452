//! Recognises keys and certificates that several files of one import contain, as certbot's `cert.pem` and `fullchain.pem` do.

use std::collections::BTreeSet;
use strongroom_keyfile::read::{KeyFileContent, KeyFileItem};
use strongroom_keyfile::validation::{extract_public_key_info, validate_private_key, validate_public_key};
use strongroom_model::x509::Certificate;

/// An object that an import stores, by its public encoding.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ImportedObject {
    PrivateKey(Vec<u8>),
    PublicKey(Vec<u8>),
    Certificate(Vec<u8>),
}

/// Returns `None` for a secret key, which has no public encoding, and for an invalid key.
fn identify(item: &KeyFileItem) -> Option<Vec<ImportedObject>> {
    Some(match &item.kind {
        KeyFileContent::Private(key) | KeyFileContent::PssPrivate(key) => {
            let info = extract_public_key_info(&validate_private_key(key).ok()?);
            vec![ImportedObject::PrivateKey(info.clone()), ImportedObject::PublicKey(info)]
        }
        KeyFileContent::Public(info) => vec![ImportedObject::PublicKey(validate_public_key(info).ok()?.info)],
        KeyFileContent::Certificate(der) => vec![ImportedObject::Certificate(der.clone())],
        KeyFileContent::Secret(..) => return None,
    })
}

/// The keys and certificates of some files.
#[derive(Default)]
pub struct FileContents {
    known: BTreeSet<ImportedObject>,
    has_unidentified: bool,
}

impl FileContents {
    pub fn of(items: &[KeyFileItem]) -> FileContents {
        let identities: Vec<_> = items.iter().map(identify).collect();
        let has_unidentified = identities.iter().any(Option::is_none);
        FileContents { known: identities.into_iter().flatten().flatten().collect(), has_unidentified }
    }

    /// Returns whether `earlier` has all of these.
    pub fn repeats(&self, earlier: &FileContents) -> bool {
        !self.has_unidentified && self.known.is_subset(&earlier.known)
    }

    pub fn add(&mut self, other: FileContents) {
        self.known.extend(other.known);
    }

    /// Returns whether there are certificates, but none for a private key among these.
    pub fn has_only_other_keys_certificates(&self) -> bool {
        let certificates = self.known.iter().filter_map(|one| match one {
            ImportedObject::Certificate(der) => Certificate::parse(der),
            _ => None,
        });
        let has_key = |certificate: Certificate| {
            validate_public_key(&certificate.public_key_info)
                .is_ok_and(|key| self.known.contains(&ImportedObject::PrivateKey(key.info)))
        };
        let matches: Vec<_> = certificates.map(has_key).collect();
        !matches.is_empty() && !matches.contains(&true)
    }

    /// Returns whether these are one key pair, and any number of certificates.
    pub fn is_one_key(&self) -> bool {
        let count = |is_counted: fn(&&ImportedObject) -> bool| self.known.iter().filter(is_counted).count();
        !self.has_unidentified
            && count(|one| matches!(one, ImportedObject::PrivateKey(_))) == 1
            && count(|one| matches!(one, ImportedObject::PublicKey(_))) == 1
    }
}

//! Persists XKS key stores as token objects. All of these objects are private, belong to one crypto user, and are
//! replicated to every host of a cluster.
//!
//! | what | object | label | content |
//! |---|---|---|---|
//! | a key store | data object, application [`STORE_APPLICATION`] | its name | [`KeyStoreSettings`] as JSON |
//! | a key in its list | data object, application [`KEY_APPLICATION`] | `STORE/KEY_ID` | CKA_UNIQUE_ID of the key's first version |
//! | credentials | non-extractable HMAC key | `AWS KMS STORE ACCESSKEYID` | `AWS4` and the secret access key |

use crate::credentials::SigV4Credentials;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::failure::{Failure, failure};
use strongroom_model::key_store::{KEY_APPLICATION, KeyStoreSettings, STORE_APPLICATION, credentials_label};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES,
    CKA_STRONGROOM_VERSION,
};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;
use strongroom_session::Library;
use strongroom_token::{Access, Login, Token};

/// The maximum number of valid credentials per key store.
const MAX_CREDENTIALS: usize = 2;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XksKeyStore {
    pub name: String,
    pub settings: KeyStoreSettings,
    /// The handle of the store's data object, or 0 if it has not been saved yet.
    pub object: Handle,
}

/// A key that a key store makes available to KMS, with all its versions.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyStoreKey {
    /// The version number and object handle of each key version, newest first. Even a pending (not yet activated)
    /// version may decrypt, because earlier Strongroom builds encrypted with such versions.
    pub versions: Vec<(u32, Handle)>,
    /// The number and handle of the version that is used for encryption ([`LoggedInUserSession::select_encryption_version`]).
    pub active: Option<(u32, Handle)>,
    /// Whether any version of the key has CKA_STRONGROOM_AUDIT_USE. If so, each use writes an audit log entry to disk.
    pub(crate) is_audited: bool,
}

/// Access to the token through one logged-in user's session.
pub struct LoggedInUserSession {
    pub library: &'static Library,
    pub token: &'static Token,
    pub login: Arc<Login>,
    pub session: u64,
}

fn attribute_to_string(value: Option<&Result<Value>>) -> String {
    let bytes = value.and_then(|value| value.as_ref().ok()).and_then(Value::bytes).unwrap_or_default();
    String::from_utf8_lossy(bytes).into_owned()
}

fn build_data_object_template(application: &str, label: &str, content: Vec<u8>) -> Template {
    vec![
        (CKA_CLASS, Value::Ulong(CKO_DATA)),
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_PRIVATE, Value::Bool(true)),
        text(CKA_APPLICATION, application),
        text(CKA_LABEL, label),
        (CKA_VALUE, Value::Bytes(content)),
    ]
}

impl LoggedInUserSession {
    pub fn access(&self) -> Access<'_> {
        Access { login: Some(&self.login), write: true, session: self.session }
    }

    fn find(&self, class: u64, terms: &[(u64, Value)]) -> Result<Vec<Handle>> {
        let mut template = vec![(CKA_CLASS, Value::Ulong(class))];
        template.extend(terms.iter().cloned());
        self.token.find(self.access(), &template)
    }

    /// Finds the matching objects that the logged-in user created. Objects of other users are ignored, because anyone
    /// could share an object with the same label to impersonate one of these.
    fn find_objects_created_by_user(&self, class: u64, terms: &[(u64, Value)]) -> Result<Vec<Handle>> {
        let mut own = Vec::new();
        for object in self.find(class, terms)? {
            if self.token.is_created_by_caller(self.access(), object)? {
                own.push(object);
            }
        }
        Ok(own)
    }

    fn attributes(&self, object: Handle, kinds: &[u64]) -> Result<Vec<Result<Value>>> {
        self.token.attributes(self.access(), object, kinds)
    }

    /// Returns the user's key stores, sorted by name. A store with malformed settings is logged and skipped.
    pub fn stores(&self) -> Result<Vec<XksKeyStore>> {
        let mut stores = Vec::new();
        for object in
            self.find_objects_created_by_user(CKO_DATA, &[text(CKA_APPLICATION, STORE_APPLICATION)])?
        {
            let values = self.attributes(object, &[CKA_LABEL, CKA_VALUE])?;
            let name = attribute_to_string(values.first());
            match serde_json::from_str(&attribute_to_string(values.get(1))) {
                Ok(settings) => stores.push(XksKeyStore { name, settings, object }),
                Err(error) => log::warn!("the settings of the key store {name} are invalid: {error}"),
            }
        }
        stores.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(stores)
    }

    /// Saves a key store's settings, creating its data object if necessary.
    fn save(&self, store: &mut XksKeyStore) -> Result<()> {
        let content = serde_json::to_vec(&store.settings).map_err(|_| Error::GeneralError)?;
        if store.object == 0 {
            let template = build_data_object_template(STORE_APPLICATION, &store.name, content);
            store.object = self.library.create_object(self.session, template)?;
            return Ok(());
        }
        self.token.modify(self.access(), store.object, vec![(CKA_VALUE, Value::Bytes(content))])
    }

    /// Adds new SigV4 credentials to a key store. The previous credentials stay valid, and any older ones are revoked.
    pub fn add_credentials(&self, store: &mut XksKeyStore, credentials: &SigV4Credentials) -> Result<()> {
        let template = vec![
            (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)),
            (CKA_TOKEN, Value::Bool(true)),
            (CKA_PRIVATE, Value::Bool(true)),
            (CKA_SENSITIVE, Value::Bool(true)),
            (CKA_EXTRACTABLE, Value::Bool(false)),
            (CKA_SIGN, Value::Bool(true)),
            (CKA_VERIFY, Value::Bool(false)),
            text(CKA_LABEL, &credentials_label(&store.name, &credentials.access_key_id)),
            (CKA_VALUE, Value::Bytes([b"AWS4", &credentials.secret[..]].concat())),
        ];
        self.library.create_object(self.session, template)?;
        store.settings.credentials.insert(0, credentials.access_key_id.clone());
        self.retain_newest_credentials(store, MAX_CREDENTIALS)
    }

    /// Keeps the newest `count` credentials, and revokes the rest.
    pub fn retain_newest_credentials(&self, store: &mut XksKeyStore, count: usize) -> Result<()> {
        let kept = count.min(store.settings.credentials.len());
        let revoked = store.settings.credentials.split_off(kept);
        // Save the shortened list of access key IDs before destroying their HMAC keys, so that it never names a key
        // that no longer exists.
        self.save(store)?;
        revoked.iter().try_for_each(|id| self.destroy_credentials(&store.name, id))
    }

    fn destroy_credentials(&self, store: &str, access_key_id: &str) -> Result<()> {
        self.destroy(&self.find_credential_keys(store, access_key_id)?)
    }

    fn destroy(&self, objects: &[Handle]) -> Result<()> {
        if objects.is_empty() { Ok(()) } else { self.token.destroy_all(self.access(), objects) }
    }

    /// Returns the HMAC keys for an access key ID. Normally there is exactly one.
    pub(crate) fn find_credential_keys(&self, store: &str, access_key_id: &str) -> Result<Vec<Handle>> {
        self.find_objects_created_by_user(
            CKO_SECRET_KEY,
            &[text(CKA_LABEL, &credentials_label(store, access_key_id))],
        )
    }

    fn find_key_entries(&self, store: &XksKeyStore, key_id: &str) -> Result<Vec<Handle>> {
        let label = format!("{}/{key_id}", store.name);
        self.find_objects_created_by_user(
            CKO_DATA,
            &[text(CKA_APPLICATION, KEY_APPLICATION), text(CKA_LABEL, &label)],
        )
    }

    /// Returns the XKS key IDs of all keys that this key store makes available to KMS, sorted.
    pub fn list_key_ids(&self, store: &XksKeyStore) -> Result<Vec<String>> {
        let in_store = |label: String| Some(label.strip_prefix(&store.name)?.strip_prefix('/')?.to_owned());
        let mut key_ids = Vec::new();
        for entry in self.find_objects_created_by_user(CKO_DATA, &[text(CKA_APPLICATION, KEY_APPLICATION)])? {
            key_ids.extend(in_store(attribute_to_string(self.attributes(entry, &[CKA_LABEL])?.first())));
        }
        key_ids.sort();
        Ok(key_ids)
    }

    /// Looks up a key of this key store by its XKS key ID, with all its versions. Returns `None` if the key was never
    /// added to the key store or was removed from it. If the key itself was deleted from the token, the result has no
    /// versions.
    pub fn find_listed_key(&self, store: &XksKeyStore, key_id: &str) -> Result<Option<KeyStoreKey>> {
        let Some(entry) = self.find_key_entries(store, key_id)?.first().copied() else { return Ok(None) };
        let first = attribute_to_string(self.attributes(entry, &[CKA_VALUE])?.first());
        let mut found = self.find(CKO_SECRET_KEY, &[text(CKA_STRONGROOM_SERIES, &first)])?;
        // Also search by unique ID. Version 1 of a key lacks CKA_STRONGROOM_SERIES until the key is first rotated, or
        // if it was restored from an older backup.
        let first_version = self.find(CKO_SECRET_KEY, &[text(CKA_UNIQUE_ID, &first)])?;
        found.extend(first_version.into_iter().filter(|first| !found.contains(first)).collect::<Vec<_>>());
        let mut key = KeyStoreKey { versions: Vec::new(), active: None, is_audited: false };
        for handle in found {
            let values = self.attributes(handle, &[CKA_STRONGROOM_VERSION, CKA_STRONGROOM_AUDIT_USE])?;
            if let Some(Ok(Value::Ulong(version))) = values.first() {
                key.versions.push((*version as u32, handle));
            }
            key.is_audited |= values.get(1) == Some(&Ok(Value::Bool(true)));
        }
        key.versions.sort_by(|one, other| other.cmp(one));
        let active = self.select_encryption_version(key.versions.iter().map(|(_, handle)| *handle))?;
        key.active = key.versions.iter().copied().find(|(_, handle)| Some(*handle) == active);
        Ok(Some(key))
    }

    /// Selects the key version to encrypt with; `versions` is ordered newest first. Prefers the active version, and
    /// falls back to the newest retired one, whose attributes may still allow encryption. A pending (not yet activated)
    /// version is never selected, because cancelling the rotation would delete it and make its ciphertexts
    /// undecryptable. If the versions have several owners, and so several are active, prefers this user's own.
    pub fn select_encryption_version(
        &self,
        versions: impl Iterator<Item = Handle>,
    ) -> Result<Option<Handle>> {
        let mut newest_retired = None;
        let mut newest_received = None;
        // A former owner who has kept a version can make newer ones.
        let mut oldest_transferred = None;
        for version in versions {
            if self.attributes(version, &[CKA_STRONGROOM_RETIRED])?.contains(&Ok(Value::Bool(true))) {
                newest_retired.get_or_insert(version);
            } else if !self.token.is_pending(self.access(), version)? {
                if self.token.is_created_by_caller(self.access(), version)? {
                    return Ok(Some(version));
                }
                let owner = self.attributes(version, &[CKA_STRONGROOM_OWNER])?;
                if attribute_to_string(owner.first()) == self.login.name {
                    oldest_transferred = Some(version);
                }
                newest_received.get_or_insert(version);
            }
        }
        Ok(oldest_transferred.or(newest_received).or(newest_retired))
    }

    /// Makes a token key available to KMS through this key store, under the XKS key ID `key_id`. Returns the
    /// CKA_UNIQUE_ID of the key's first version.
    pub fn add_key(&self, store: &XksKeyStore, key_id: &str, key: Handle) -> Result<String> {
        let ids = self.attributes(key, &[CKA_STRONGROOM_SERIES, CKA_UNIQUE_ID])?;
        let series = attribute_to_string(ids.first());
        let first = if series.is_empty() { attribute_to_string(ids.get(1)) } else { series };
        let template = build_data_object_template(
            KEY_APPLICATION,
            &format!("{}/{key_id}", store.name),
            first.clone().into_bytes(),
        );
        self.library.create_object(self.session, template)?;
        Ok(first)
    }

    /// Removes a key from a key store, but not from the token. Returns false if the key store had no key with this ID.
    pub fn remove_key(&self, store: &XksKeyStore, key_id: &str) -> Result<bool> {
        let entries = self.find_key_entries(store, key_id)?;
        self.destroy(&entries)?;
        Ok(!entries.is_empty())
    }

    /// Generates an AES key.
    pub fn generate_key(&self, template: Template) -> Result<Handle> {
        self.library.generate_key(self.session, mechanism::find(CKM_AES_KEY_GEN)?, Params::None, template)
    }

    /// Finds a secret key by unique ID or label. Fails unless exactly one matches.
    pub fn find_secret_key(&self, name: &str) -> std::result::Result<Handle, Failure> {
        let mut found = self.find(CKO_SECRET_KEY, &[text(CKA_UNIQUE_ID, name)])?;
        if found.is_empty() {
            found = self.find(CKO_SECRET_KEY, &[text(CKA_LABEL, name)])?;
        }
        match found[..] {
            [key] => Ok(key),
            [] => Err(failure!("There is no secret key {name}.")
                .hint("`strongroom key list` shows the available keys.")),
            _ => Err(failure!("{} keys are called {name}.", found.len())
                .hint("specify the key by its id; `strongroom key list` shows the ids.")),
        }
    }

    /// Deletes a key store, its credentials and its references to keys. The keys themselves stay in the token.
    pub fn delete_store(&self, store: &XksKeyStore) -> Result<()> {
        let mut objects = vec![store.object];
        for key_id in self.list_key_ids(store)? {
            objects.extend(self.find_key_entries(store, &key_id)?);
        }
        for id in &store.settings.credentials {
            objects.extend(self.find_credential_keys(&store.name, id)?);
        }
        self.destroy(&objects)
    }
}

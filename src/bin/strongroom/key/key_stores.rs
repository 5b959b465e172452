//! What a key is to the user's key stores for AWS KMS, which a rotation has to know. `kms/store.rs` makes their objects.

use super::find::text;
use super::state;
use crate::output::Failure;
use cryptoki_sys::*;
use serde::{Deserialize, Serialize};
use strongroom::object::Value;
use strongroom::object::attribute::CKA_STRONGROOM_SERIES;
use strongroom::service::command::Session;
use strongroom::token::Handle;

/// CKA_APPLICATION of a store.
pub const STORE: &str = strongroom::token::backup::KMS_STORE;
/// CKA_APPLICATION of an entry in a store's list of keys.
pub const KEY: &str = "AWS KMS key";

/// What a store's data object says.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Settings {
    pub prefix: String,
    pub region: String,
    #[serde(default)]
    pub opens_sample_proxy: bool,
    /// The access key ids that are valid, newest first.
    pub credentials: Vec<String>,
}

impl Settings {
    /// The path that KMS gets.
    pub fn uri_path(&self) -> String {
        format!("/{}/kms/xks/v1", self.prefix)
    }
}

pub fn label_of_credentials(store: &str, access_key_id: &str) -> String {
    format!("AWS KMS {store} {access_key_id}")
}

/// Refuses a key by which KMS signs its requests: only `rotate-credentials` tells KMS of the new one.
pub fn must_not_be_credentials(session: &Session, key: Handle) -> Result<(), Failure> {
    match store_of_credentials(session, key)? {
        None => Ok(()),
        Some(store) => Err(Failure::new(format!(
            "With this key AWS KMS signs its requests to the key store {store}; nothing was changed."
        ))
        .next(format!("`strongroom kms rotate-credentials {store}` makes new credentials."))),
    }
}

/// The key store whose valid credentials this key is. Only KMS knows them besides, so nothing else may change them.
fn store_of_credentials(session: &Session, key: Handle) -> Result<Option<String>, Failure> {
    let label = state::text(session, key, CKA_LABEL)?;
    let parts = label.strip_prefix("AWS KMS ").and_then(|parts| parts.rsplit_once(' '));
    let Some((store, access_key_id)) = parts else { return Ok(None) };
    let wanted =
        vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), text(CKA_APPLICATION, STORE), text(CKA_LABEL, store)];
    for object in session.find(wanted)? {
        let settings = serde_json::from_str(&state::text(session, object, CKA_VALUE)?);
        if settings.is_ok_and(|settings: Settings| settings.credentials.iter().any(|id| id == access_key_id))
        {
            return Ok(Some(store.to_owned()));
        }
    }
    Ok(None)
}

/// Whether AWS KMS uses a key: it is in a key store's list.
pub fn lists(session: &Session, key: Handle) -> Result<bool, Failure> {
    let series = state::text(session, key, CKA_STRONGROOM_SERIES)?;
    let first = if series.is_empty() { state::text(session, key, CKA_UNIQUE_ID)? } else { series };
    let entry =
        vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), text(CKA_APPLICATION, KEY), text(CKA_VALUE, &first)];
    Ok(!session.find(entry)?.is_empty())
}

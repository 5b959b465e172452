//! Checks whether a key belongs to one of the user's AWS KMS external key stores, which affects rotation. The crate
//! `strongroom_xks` creates the key stores' objects.

use super::state;
use crate::output::Failure;
use cryptoki_sys::*;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_model::key_store::{KEY_APPLICATION, KeyStoreSettings, STORE_APPLICATION};
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SERIES,
};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;

/// Rejects a key that AWS KMS uses to sign its requests. Such a key must be changed with `kms rotate-credentials`, so
/// that the new key can be passed to KMS.
pub fn reject_kms_credentials(session: &Session, key: Handle) -> Result<(), Failure> {
    match store_of_credentials(session, key)? {
        None => Ok(()),
        Some(store) => Err(Failure::new(format!(
            "AWS KMS uses this key to sign its requests to the key store {store}; nothing was changed."
        ))
        .next(format!("`strongroom kms rotate-credentials {store}` creates new credentials."))),
    }
}

/// Returns the name of the key store for which this key is a valid credential. AWS KMS has a copy of such a key, so
/// ordinary key commands must not change it.
fn store_of_credentials(session: &Session, key: Handle) -> Result<Option<String>, Failure> {
    let label = state::text(session, key, CKA_LABEL)?;
    let parts = label.strip_prefix("AWS KMS ").and_then(|parts| parts.rsplit_once(' '));
    let Some((store, access_key_id)) = parts else { return Ok(None) };
    let wanted = vec![
        (CKA_CLASS, Value::Ulong(CKO_DATA)),
        text(CKA_APPLICATION, STORE_APPLICATION),
        text(CKA_LABEL, store),
    ];
    for object in own(session, wanted)? {
        let settings = serde_json::from_str(&state::text(session, object, CKA_VALUE)?);
        if settings
            .is_ok_and(|settings: KeyStoreSettings| settings.credentials.iter().any(|id| id == access_key_id))
        {
            return Ok(Some(store.to_owned()));
        }
    }
    Ok(None)
}

/// Whether AWS KMS uses a key: it is in the list of one of the user's key stores.
pub fn is_used_by_kms(session: &Session, key: Handle) -> Result<bool, Failure> {
    let series = state::text(session, key, CKA_STRONGROOM_SERIES)?;
    let first = if series.is_empty() { state::text(session, key, CKA_UNIQUE_ID)? } else { series };
    let entry = vec![
        (CKA_CLASS, Value::Ulong(CKO_DATA)),
        text(CKA_APPLICATION, KEY_APPLICATION),
        text(CKA_VALUE, &first),
    ];
    Ok(!own(session, entry)?.is_empty())
}

/// Finds the matching objects that the current user created. Objects from other users are excluded, because they could
/// publish, share or transfer a look-alike object.
fn own(session: &Session, template: Template) -> Result<Vec<Handle>, Failure> {
    let mut own = Vec::new();
    for object in session.find(template)? {
        let is_own = match session.is_own(object) {
            Err(Error::FunctionNotSupported) => is_own_by_attributes(session, object)?,
            result => result?,
        };
        own.extend(is_own.then_some(object));
    }
    Ok(own)
}

/// Infers from the attributes whether the user created an object, for older services. If the service does not record
/// the previous owner, a transferred object counts as the user's own.
fn is_own_by_attributes(session: &Session, object: Handle) -> Result<bool, Failure> {
    let user = session.logged_in()?.map(|user| user.name);
    let previous_owner = state::text(session, object, CKA_STRONGROOM_GIVEN_BY).unwrap_or_default();
    Ok(state::read(session, object, CKA_PRIVATE)? == Value::Bool(true)
        && Some(state::text(session, object, CKA_STRONGROOM_OWNER)?) == user
        && previous_owner.is_empty())
}

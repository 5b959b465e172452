//! Checks whether a key belongs to one of the user's AWS KMS external key stores, which affects rotation. The crate
//! `strongroom_xks` creates the key stores' objects.

use super::attributes::{read_bool_attribute, read_text};
use crate::admin::calls::Calls;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::key_store::{KEY_APPLICATION, KeyStoreSettings, STORE_APPLICATION};
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SERIES,
};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;

/// If `key` is the credential with which AWS KMS authenticates to an external key store, returns that store's name. AWS
/// KMS has a copy of such a key, so only `strongroom kms rotate-credentials` may replace it.
pub(super) fn find_kms_store_using_credential(token: &dyn Calls, key: Handle) -> Result<Option<String>> {
    let label = read_text(token, key, CKA_LABEL)?;
    let parts = label.strip_prefix("AWS KMS ").and_then(|parts| parts.rsplit_once(' '));
    let Some((store, access_key_id)) = parts else { return Ok(None) };
    let template = vec![
        (CKA_CLASS, Value::Ulong(CKO_DATA)),
        text(CKA_APPLICATION, STORE_APPLICATION),
        text(CKA_LABEL, store),
    ];
    for object in find_objects_created_by_user(token, template)? {
        let settings = serde_json::from_str(&read_text(token, object, CKA_VALUE)?);
        if settings
            .is_ok_and(|settings: KeyStoreSettings| settings.credentials.iter().any(|id| id == access_key_id))
        {
            return Ok(Some(store.to_owned()));
        }
    }
    Ok(None)
}

/// Returns whether AWS KMS can use this key through one of the logged-in user's external key stores (XKS).
pub(super) fn is_used_by_kms(token: &dyn Calls, key: Handle) -> Result<bool> {
    let series = read_text(token, key, CKA_STRONGROOM_SERIES)?;
    let first_version = if series.is_empty() { read_text(token, key, CKA_UNIQUE_ID)? } else { series };
    let entry = vec![
        (CKA_CLASS, Value::Ulong(CKO_DATA)),
        text(CKA_APPLICATION, KEY_APPLICATION),
        text(CKA_VALUE, &first_version),
    ];
    Ok(!find_objects_created_by_user(token, entry)?.is_empty())
}

/// Finds the matching objects that the logged-in user created. Objects that other users created are excluded, because
/// an attacker could plant a look-alike object by publishing, sharing or transferring it.
fn find_objects_created_by_user(token: &dyn Calls, template: Template) -> Result<Vec<Handle>> {
    let mut own = Vec::new();
    for object in token.find(template)? {
        let is_own = match token.is_own(object) {
            Err(error) if error == Error::FunctionNotSupported => {
                error.log();
                infer_user_created_object(token, object)?
            }
            result => result?,
        };
        own.extend(is_own.then_some(object));
    }
    Ok(own)
}

/// Infers from an object's attributes whether the logged-in user created it. This is the fallback for services that
/// lack the `is_own` call. If the service does not record previous owners, a transferred object counts as the user's
/// own.
fn infer_user_created_object(token: &dyn Calls, object: Handle) -> Result<bool> {
    let user = token.logged_in()?.map(|user| user.name);
    let previous_owner = read_text(token, object, CKA_STRONGROOM_GIVEN_BY).unwrap_or_default();
    Ok(read_bool_attribute(token, object, CKA_PRIVATE)?
        && Some(read_text(token, object, CKA_STRONGROOM_OWNER)?) == user
        && previous_owner.is_empty())
}

//! Reads single attributes and display names of objects through the administration calls.

use crate::admin::calls::Calls;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::object::{AttributeType, Value};
use strongroom_model::token::Handle;

pub(super) fn read_value(token: &dyn Calls, object: Handle, attribute: AttributeType) -> Result<Value> {
    token.attributes(object, vec![attribute])?.pop().unwrap_or(Err(Error::GeneralError))
}

pub(super) fn read_bytes(token: &dyn Calls, object: Handle, attribute: AttributeType) -> Result<Vec<u8>> {
    Ok(read_value(token, object, attribute)?.bytes().unwrap_or_default().to_vec())
}

pub(super) fn read_text(token: &dyn Calls, object: Handle, attribute: AttributeType) -> Result<String> {
    Ok(String::from_utf8_lossy(&read_bytes(token, object, attribute)?).into_owned())
}

pub(super) fn read_bool_attribute(
    token: &dyn Calls,
    object: Handle,
    attribute: AttributeType,
) -> Result<bool> {
    Ok(read_value(token, object, attribute)? == Value::Bool(true))
}

/// Returns a key's name for display: its label, else its certificate's label, else its `CKA_ID` as text.
pub fn read_display_name(token: &dyn Calls, key: Handle) -> Result<String> {
    let read_label = |object| read_text(token, object, CKA_LABEL).ok().filter(|label| !label.is_empty());
    if let Some(label) = read_label(key) {
        return Ok(label);
    }
    let id = read_bytes(token, key, CKA_ID).unwrap_or_default();
    if id.is_empty() {
        return Ok(String::new());
    }
    let template = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)), (CKA_ID, Value::Bytes(id.clone()))];
    let certificate_label = token.find(template)?.into_iter().find_map(read_label);
    Ok(certificate_label.unwrap_or_else(|| key_id_as_text(&id).unwrap_or_default().to_owned()))
}

/// Returns a `CKA_ID` as text. Returns `None` if the ID is empty, is not UTF-8, or contains control characters.
pub fn key_id_as_text(id: &[u8]) -> Option<&str> {
    str::from_utf8(id).ok().filter(|text| !text.is_empty() && !text.chars().any(char::is_control))
}

//! Reads a key's attributes, and derives its current lifecycle state from them.

pub use strongroom_model::key_state::{IN_USE, PENDING, STATE_ATTRIBUTES, date_in_days, state_of};

use super::names::argument;
use crate::output::Failure;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::AttributeType;
use strongroom_model::token::Handle;

pub fn read(session: &Session, key: Handle, kind: AttributeType) -> Result<Value, Failure> {
    let value = session.attributes(key, [kind])?.pop();
    Ok(value.unwrap_or(Err(Error::GeneralError))?)
}

pub fn text(session: &Session, key: Handle, kind: AttributeType) -> Result<String, Failure> {
    Ok(String::from_utf8_lossy(&text_bytes(session, key, kind)?).into_owned())
}

/// Returns advice for a suspended key. The advice is to rotate first if a restore suspended the key, because resuming
/// it could put a stolen key back into use.
pub fn suspension_advice(key: &str) -> String {
    let key = argument(key);
    format!(
        "if a restore suspended the key because it may be stolen, its owner should first replace it: `strongroom \
         key rotate {key} --retire-now`. `strongroom key resume {key}` ends the suspension."
    )
}

pub fn state(session: &Session, key: Handle) -> Result<&'static str, Failure> {
    Ok(state_of(&session.attributes(key, STATE_ATTRIBUTES)?, date_in_days(0)))
}

pub fn text_bytes(session: &Session, key: Handle, kind: AttributeType) -> Result<Vec<u8>, Failure> {
    Ok(read(session, key, kind)?.bytes().unwrap_or_default().to_vec())
}

/// Formats a date as YYYY-MM-DD.
pub fn format_date(date: &[u8; 8]) -> String {
    let text = String::from_utf8_lossy(date);
    format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..])
}

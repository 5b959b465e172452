//! Reads a key's attributes, and says from them whether the key is in use today.

use super::names::argument;
use crate::output::Failure;
use cryptoki_sys::{CKA_END_DATE, CKA_START_DATE};
use std::time::{Duration, SystemTime};
use strongroom_base::error::Error;
use strongroom_base::format::writable;
use strongroom_client::admin::Session;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::{AttributeType, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SUSPENDED};
use strongroom_model::token::Handle;

pub fn read(session: &Session, key: Handle, kind: AttributeType) -> Result<Value, Failure> {
    let value = session.attributes(key, [kind])?.pop();
    Ok(value.unwrap_or(Err(Error::GeneralError))?)
}

pub fn text(session: &Session, key: Handle, kind: AttributeType) -> Result<String, Failure> {
    Ok(String::from_utf8_lossy(&text_bytes(session, key, kind)?).into_owned())
}

/// The next step for a suspended key. Resuming one that a restore suspended would put a stolen key back into use.
pub fn suspension_advice(key: &str) -> String {
    let key = argument(key);
    format!(
        "if a restore suspended it as possibly stolen, its owner first replaces it: `strongroom key rotate {key} \
         --retire-now`. `strongroom key resume {key}` ends the suspension."
    )
}

/// The day in UTC that is this many days from now, in the form of CK_DATE.
pub fn day(days: u32) -> [u8; 8] {
    let at = SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400);
    let text = humantime::format_rfc3339_seconds(writable(at)).to_string().replace('-', "");
    let mut day = *b"00000000";
    day.copy_from_slice(&text.as_bytes()[..8]);
    day
}

/// The attributes that decide a key's state.
pub const STATE: [AttributeType; 4] =
    [CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_RETIRED, CKA_START_DATE, CKA_END_DATE];

/// The state of a key that nothing restricts today.
pub const IN_USE: &str = "in use";
/// Shown in place of [`IN_USE`] for a pending version. Scripts read this value.
pub const PENDING: &str = "waits";

pub fn state(session: &Session, key: Handle) -> Result<&'static str, Failure> {
    Ok(state_of(&session.attributes(key, STATE)?, day(0)))
}

/// The state of a key today. If several apply, the most restrictive one is shown. `values` are those of [`STATE`].
pub fn state_of(values: &[Result<Value, Error>], today: [u8; 8]) -> &'static str {
    let is = |at: usize| values.get(at) == Some(&Ok(Value::Bool(true)));
    let date = |at: usize| match values.get(at) {
        Some(Ok(Value::Date(date))) => *date,
        _ => None,
    };
    match (date(2), date(3)) {
        _ if is(0) => "suspended",
        (Some(first), _) if first > today => "not yet valid",
        _ if is(1) => "replaced",
        (_, Some(last)) if last < today => "expired",
        _ => IN_USE,
    }
}

pub fn text_bytes(session: &Session, key: Handle, kind: AttributeType) -> Result<Vec<u8>, Failure> {
    Ok(read(session, key, kind)?.bytes().unwrap_or_default().to_vec())
}

/// A day as YYYY-MM-DD.
pub fn shown(date: &[u8; 8]) -> String {
    let text = String::from_utf8_lossy(date);
    format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..])
}

//! Reads a key's attributes, and derives its current lifecycle state from them.

pub use strongroom_model::key_state::{KeyState, STATE_ATTRIBUTES, compute_key_state, date_days_from_now};

use super::names::argument;
use strongroom_base::error::Error;
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::{AttributeType, Value};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::Failure;

pub fn read_attribute(session: &Session, key: Handle, kind: AttributeType) -> Result<Value, Failure> {
    let value = session.attributes(key, [kind])?.pop();
    Ok(value.unwrap_or(Err(Error::GeneralError))?)
}

pub fn read_text_attribute(session: &Session, key: Handle, kind: AttributeType) -> Result<String, Failure> {
    Ok(String::from_utf8_lossy(&read_bytes_attribute(session, key, kind)?).into_owned())
}

/// Returns advice on ending a key's suspension. If a restore suspended the key as possibly stolen, the text advises
/// rotating the key before resuming it.
pub fn format_suspension_advice(key: &str) -> Hint {
    let key = argument(key);
    hint!(
        "if a restore suspended the key because it may be stolen, its owner should first replace it: `strongroom \
         key rotate {key} --retire-now`. `strongroom key resume {key}` ends the suspension.",
        key
    )
}

/// Warns if the key's state limits its use. It follows a command that has lifted another limit, and returns whether it warned.
pub fn warn_of_remaining_limit(session: &Session, key: Handle, name: &str) -> bool {
    let values = session.attributes(key, STATE_ATTRIBUTES).unwrap_or_default();
    warn_of_limit_in_state(&values, name)
}

/// Like [`warn_of_remaining_limit`], for a caller that has read the values of [`STATE_ATTRIBUTES`].
pub fn warn_of_limit_in_state(values: &[Result<Value, Error>], name: &str) -> bool {
    let limit = match compute_key_state(values, date_days_from_now(0)) {
        KeyState::InUse | KeyState::Pending => return false,
        KeyState::Suspended => "is suspended, so nobody can use it",
        KeyState::NotYetValid => "has not reached its start date, so nobody can use it yet",
        KeyState::Expired => {
            "is past its end date, so it only verifies, decrypts and, unless it is a transport key, unwraps"
        }
        KeyState::Replaced => "is a retired version, which stops signing and encrypting at its end date",
    };
    queue_notice(format!("Warning: {name} {limit}."));
    true
}

pub fn read_bytes_attribute(session: &Session, key: Handle, kind: AttributeType) -> Result<Vec<u8>, Failure> {
    Ok(read_attribute(session, key, kind)?.bytes().unwrap_or_default().to_vec())
}

/// Formats a date as YYYY-MM-DD.
pub fn format_date(date: &[u8; 8]) -> String {
    let text = String::from_utf8_lossy(date);
    format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..])
}

/// Reads the attributes of one key.
pub struct AttributeReader<'a> {
    pub session: &'a Session,
    pub key: Handle,
}

impl AttributeReader<'_> {
    pub fn value(&self, kind: AttributeType) -> Option<Value> {
        self.session.attributes(self.key, [kind]).ok()?.into_iter().next()?.ok()
    }

    pub fn bytes(&self, kind: AttributeType) -> Vec<u8> {
        self.value(kind).and_then(|value| Some(value.bytes()?.to_vec())).unwrap_or_default()
    }
}

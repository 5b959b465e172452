//! Derives a key's state from its attributes: in use, suspended, retired, or outside its validity period.

use crate::object::attribute::{AttributeType, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SUSPENDED, Value};
use cryptoki_sys::{CKA_END_DATE, CKA_START_DATE};
use std::time::{Duration, SystemTime};
use strongroom_base::error::Error;
use strongroom_base::time::clamp_to_printable_time;

/// Returns the UTC date `days` days from now, in CK_DATE format.
pub fn date_days_from_now(days: u32) -> [u8; 8] {
    let at = SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400);
    let text = humantime::format_rfc3339_seconds(clamp_to_printable_time(at)).to_string().replace('-', "");
    let mut day = *b"00000000";
    day.copy_from_slice(&text.as_bytes()[..8]);
    day
}

/// The attributes that determine a key's state.
pub const STATE_ATTRIBUTES: [AttributeType; 4] =
    [CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_RETIRED, CKA_START_DATE, CKA_END_DATE];

/// A key's lifecycle state. Scripts read the serialized names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyState {
    /// Currently valid, and neither suspended nor retired.
    #[serde(rename = "in use")]
    InUse,
    /// Shown instead of [`KeyState::InUse`] for a key version that was created by rotation, but is not yet active.
    #[serde(rename = "waits")]
    Pending,
    Suspended,
    #[serde(rename = "not yet valid")]
    NotYetValid,
    Replaced,
    Expired,
}

/// Returns a key's state on the date `today`. If several states apply, returns the most restrictive. `values` holds the
/// values of [`STATE_ATTRIBUTES`], in the same order.
pub fn compute_key_state(values: &[Result<Value, Error>], today: [u8; 8]) -> KeyState {
    let is_true = |at: usize| values.get(at) == Some(&Ok(Value::Bool(true)));
    let date = |at: usize| match values.get(at) {
        Some(Ok(Value::Date(date))) => *date,
        _ => None,
    };
    match (date(2), date(3)) {
        _ if is_true(0) => KeyState::Suspended,
        (Some(first), _) if first > today => KeyState::NotYetValid,
        _ if is_true(1) => KeyState::Replaced,
        (_, Some(last)) if last < today => KeyState::Expired,
        _ => KeyState::InUse,
    }
}

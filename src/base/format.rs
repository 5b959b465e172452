//! Formats times and bytes as text.

use std::time::{Duration, SystemTime};

/// Clamps a time to the years 1970 to 9999. `humantime` panics outside this range, and a host's clock can show any time
/// after its battery has run out.
pub fn clamp_to_printable_time(at: SystemTime) -> SystemTime {
    const MAX_TIMESTAMP: Duration = Duration::from_secs(253_402_300_799);
    at.clamp(SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + MAX_TIMESTAMP)
}

/// Returns a time in Unix seconds. Times before 1970 give 0.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Encodes bytes as lower-case hex.
pub fn hex(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(bytes)
}

/// Decodes hex in either case. Returns `None` if the text is not valid hex.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    base16ct::mixed::decode_vec(text).ok()
}

/// Like [`from_hex`], but also accepts a `0x` prefix and colons.
pub fn parse_hex(text: &str) -> Option<Vec<u8>> {
    from_hex(&text.strip_prefix("0x").unwrap_or(text).replace(':', ""))
}

//! Unix time. A clock that shows a time before 1970 counts as 0.

use std::time::{Duration, SystemTime};

const MAX_TIMESTAMP: Duration = Duration::from_secs(253_402_300_799);

/// Clamps a time to the years 1970 to 9999. `humantime` panics outside this range, and a host's clock can show any time
/// after its battery has run out.
pub fn clamp_to_printable_time(at: SystemTime) -> SystemTime {
    at.clamp(SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + MAX_TIMESTAMP)
}

/// Returns a time in Unix seconds. Times before 1970 give 0.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns the time that has passed since 1970.
pub fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the current time in Unix seconds.
pub fn unix_now() -> u64 {
    since_epoch().as_secs()
}

/// The inverse of [`unix_seconds`], up to the year 9999.
pub fn from_unix_seconds(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds).min(MAX_TIMESTAMP)
}

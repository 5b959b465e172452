//! The retry loop of callers that open a new session when theirs is lost: batches and the Windows provider.

use super::ConnectError;
use crate::cluster::HostSelector;
use std::time::Duration;
use strongroom_base::error::Error;

/// The pauses double within this range, after one immediate retry.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_millis(800);

pub struct FailedAttempt<E> {
    pub error: E,
    /// Whether trying again is pointless, or harmful as with a wrong password.
    pub is_permanent: bool,
}

/// Repeats `attempt` until it succeeds or fails permanently. After any other failure, `pause` either waits for the given
/// time, or returns the result with which to give up.
pub fn retry<T, E>(
    mut attempt: impl FnMut() -> Result<T, FailedAttempt<E>>,
    mut pause: impl FnMut(E, Duration) -> Option<Result<T, E>>,
) -> Result<T, E> {
    let mut time = Duration::ZERO;
    loop {
        let result = match attempt() {
            Err(FailedAttempt { error, is_permanent: false }) => pause(error, time),
            result => Some(result.map_err(|failed| failed.error)),
        };
        match result {
            Some(result) => return result,
            None => time = (2 * time).clamp(MIN_PAUSE, MAX_PAUSE),
        }
    }
}

impl ConnectError {
    /// Whether the host will refuse the next attempt too.
    pub fn is_permanent(&self, selector: &HostSelector) -> bool {
        match self {
            ConnectError::Refused(error) => *error != Error::DeviceRemoved,
            ConnectError::UnsupportedProtocol => true,
            _ => selector.is_revoked(),
        }
    }
}

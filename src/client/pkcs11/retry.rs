//! Decides what a call does after an attempt. This module does no I/O and reads no clock.

#[cfg(test)]
mod tests;

use crate::cluster::{HostIndex, HostSet, MAX_OUTAGE_WAIT};
use crate::pkcs11::connection::CallError;
use cryptoki_sys::*;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_protocol::function::{Function, Retry};

/// The first backoff delay, which follows one immediate retry and doubles up to `MAX_BACKOFF`. It is short because
/// systemd restarts a service quickly.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// The maximum time for which one call is retried. Normally the circuit breaker ends the retries first. This limit is
/// for a call that keeps failing while other requests succeed and keep the breaker closed.
const MAX_RETRY_TIME: Duration = MAX_OUTAGE_WAIT.saturating_add(Duration::from_secs(1));

/// The time after an attempt, and what the table of hosts says then.
#[derive(Clone, Copy)]
pub(crate) struct Situation {
    pub now: Instant,
    /// The host of the attempt.
    pub host: HostIndex,
    /// A revoked client has none.
    pub other_hosts: usize,
    pub can_fail_over: bool,
    pub is_worth_waiting: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Return(Result<CK_RV>),
    /// Repeat the call after this delay, at the host that the routing chooses.
    Repeat(Duration),
    RepeatAt(HostIndex),
    /// After the delay, repeat a change at a host that is not `excluded`. If there is none, return `otherwise`.
    RepeatElsewhere {
        delay: Duration,
        excluded: HostSet,
        otherwise: CK_RV,
    },
    /// No host has executed the call, and waiting is pointless.
    GiveUp(Error),
    /// The response was lost, and the call must not be sent again.
    OutcomeUnknown(Error),
}

/// The history of one call's attempts.
#[derive(Default)]
pub(crate) struct Attempts {
    lost_responses: usize,
    /// The hosts that have rejected a change, or could not replicate it.
    incomplete_at: HostSet,
    /// Whether one of them has the change, and may still replicate it.
    is_pending: bool,
    /// Whether the current attempt follows [`Decision::RepeatElsewhere`].
    is_elsewhere: bool,
    /// The number of retries without a delay so far. There is one for each other host.
    immediate_retries: usize,
    first_failure: Option<Instant>,
    delay: Duration,
}

impl Attempts {
    pub(crate) fn decide(
        &mut self,
        function: Function,
        rule: Retry,
        outcome: std::result::Result<CK_RV, CallError>,
        situation: Situation,
    ) -> Decision {
        // A second host may make these changes while they are pending at the first. A second creation would conflict
        // with the first, and could lose.
        let is_idempotent = matches!(function, Function::C_SetAttributeValue | Function::C_DestroyObject);
        self.is_pending |= is_idempotent && matches!(outcome, Ok(CKR_PENDING));
        let may_be_gone = rule == Retry::UnlessGone && (self.is_pending || self.lost_responses > 0);
        let error = match outcome {
            Ok(CKR_OK) => return Decision::Return(Ok(CKR_OK)),
            Ok(CKR_OBJECT_HANDLE_INVALID) if may_be_gone => return Decision::Return(Ok(CKR_OK)),
            Ok(code) if code != CKR_TOKEN_WRITE_PROTECTED && !self.is_pending => {
                return Decision::Return(Ok(code));
            }
            Err(CallError::Declined(_)) if !self.is_elsewhere => Error::DeviceRemoved,
            Ok(_) | Err(CallError::Declined(_)) => {
                self.incomplete_at.insert(situation.host);
                return self.repeat_elsewhere(Duration::ZERO);
            }
            Err(CallError::Redirected { other_host }) => return Decision::RepeatAt(other_host),
            Err(CallError::Refused(error)) => return Decision::Return(Err(error)),
            Err(CallError::ApplicationEnded) => Error::DeviceRemoved,
            Err(CallError::Unreachable(error)) => error,
            Err(CallError::OutcomeUnknown(error)) => {
                self.lost_responses += 1;
                match rule {
                    Retry::Always | Retry::WithSameKey | Retry::UnlessGone => error,
                    Retry::OnceElsewhere if self.lost_responses == 1 && situation.can_fail_over => error,
                    Retry::OnceElsewhere | Retry::Never => return Decision::OutcomeUnknown(error),
                }
            }
        };
        self.is_elsewhere = false;
        let delay = self.next_delay(situation);
        if delay.is_some() || self.is_pending {
            error.log();
        }
        match delay {
            // The host that has the pending change would report a repetition as complete.
            Some(delay) if self.is_pending => self.repeat_elsewhere(delay),
            Some(delay) => Decision::Repeat(delay),
            None if self.is_pending => Decision::Return(Ok(CKR_PENDING)),
            None => Decision::GiveUp(error),
        }
    }

    fn repeat_elsewhere(&mut self, delay: Duration) -> Decision {
        self.is_elsewhere = true;
        let otherwise = if self.is_pending { CKR_PENDING } else { CKR_TOKEN_WRITE_PROTECTED };
        Decision::RepeatElsewhere { delay, excluded: self.incomplete_at, otherwise }
    }

    /// Returns the delay after a failed attempt, or `None` if the caller should give up.
    pub(crate) fn next_delay(&mut self, situation: Situation) -> Option<Duration> {
        let deadline = *self.first_failure.get_or_insert(situation.now) + MAX_RETRY_TIME;
        if self.immediate_retries < situation.other_hosts {
            self.immediate_retries += 1;
            return Some(Duration::ZERO);
        }
        let next = (self.delay * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
        (situation.is_worth_waiting && situation.now < deadline)
            .then(|| std::mem::replace(&mut self.delay, next))
    }
}

//! Decides whether a request is executed, given the host's state. The native and the administration protocol both ask
//! here (docs/specification/protocol.md).
//!
//! | host | client that reads notices | older client |
//! |---|---|---|
//! | fresh | executed | executed |
//! | draining | new work is declined, unless the client has no better host | disconnected between its operations |
//! | stale | declined, unless the client has no better host | executed |
//! | refusing | declined | disconnected |
//!
//! Requests on the Unix socket are always executed, because those programs have no other host.

use crate::drain::ConnectionActivity;
use crate::host_state::ServingState;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use strongroom_protocol::function::{Class, Function, OperationStep};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_session::Library;
use strongroom_store::sync_time::boot_clock;

pub(crate) use crate::drain::RunningCall;

/// How long a draining host serves an older client that has connected during the drain. That client cannot say whether
/// it has another host, so it is sent away from time to time, and comes back at once if it has none.
const OLDER_CLIENT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// What a request means for a draining host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GatedRequest {
    /// New work.
    Start,
    /// New work that every release repeats at another host if the connection closes.
    RepeatableStart,
    /// Part of work that is under way.
    Continuation,
}

impl GatedRequest {
    pub(crate) fn of(function: Function, words: &[u64]) -> GatedRequest {
        match function.class() {
            Class::Operation(_, OperationStep::Init) => GatedRequest::RepeatableStart,
            _ if function == Function::C_FindObjectsInit => GatedRequest::RepeatableStart,
            _ if function.affects_operations(words) => GatedRequest::Continuation,
            _ => GatedRequest::Start,
        }
    }
}

pub(crate) enum Verdict<'a> {
    /// The request counts as running until the guard is dropped.
    Execute(RunningCall<'a>),
    /// The response is only the notice.
    Decline,
    /// The client does not know declining, so it must get an error that makes it fail over.
    SendAway,
}

/// The gate of one connection.
#[derive(Default)]
pub(crate) struct RequestGate {
    activity: Arc<ConnectionActivity>,
    /// `None` on the Unix socket.
    remote: Option<GatedClient>,
}

struct GatedClient {
    host: &'static ServingState,
    reads_notices: bool,
    /// When the connection's first [`GatedRequest::RepeatableStart`] was executed, on the boot clock.
    first_start: Cell<Option<Duration>>,
}

impl RequestGate {
    pub(crate) fn local(activity: Arc<ConnectionActivity>) -> RequestGate {
        RequestGate { activity, remote: None }
    }

    pub(crate) fn remote(
        activity: Arc<ConnectionActivity>,
        host: &'static ServingState,
        reads_notices: bool,
    ) -> RequestGate {
        RequestGate {
            activity,
            remote: Some(GatedClient { host, reads_notices, first_start: Cell::new(None) }),
        }
    }

    /// Decides on one request. `accepted` is the worst state in which the client wants it executed. Also returns the
    /// host's notice if the client reads notices.
    pub(crate) fn check(
        &self,
        kind: GatedRequest,
        accepted: Availability,
    ) -> (Verdict<'_>, Option<HostNotice>) {
        let now = boot_clock();
        let execute = || Verdict::Execute(self.activity.begin_call(now));
        let Some(client) = &self.remote else { return (execute(), None) };
        let notice = client.host.notice(now);
        if client.reads_notices {
            let declines = is_declined(notice.availability, kind, accepted);
            return (if declines { Verdict::Decline } else { execute() }, Some(notice));
        }
        let is_repeatable = kind == GatedRequest::RepeatableStart;
        let must_leave = match notice.availability {
            Availability::Refusing => true,
            Availability::Fresh => false,
            Availability::Draining | Availability::Stale => {
                is_repeatable && self.is_due_to_leave(client, now)
            }
        };
        if is_repeatable && client.first_start.get().is_none() {
            client.first_start.set(Some(now));
        }
        (if must_leave { Verdict::SendAway } else { execute() }, None)
    }

    /// Returns the host's notice if the client reads notices.
    pub(crate) fn notice(&self) -> Option<HostNotice> {
        let client = self.remote.as_ref().filter(|client| client.reads_notices)?;
        Some(client.host.notice(boot_clock()))
    }

    pub(crate) fn activity(&self) -> &ConnectionActivity {
        &self.activity
    }

    /// Explains [`Verdict::SendAway`] for a request that is not a [`GatedRequest::RepeatableStart`].
    pub(crate) fn refusal(&self) -> String {
        self.remote.as_ref().map(|client| client.host.refusal()).unwrap_or_default()
    }

    /// Records which `Library` holds the connection's sessions, so that a drain waits for their operations.
    pub(crate) fn set_library(&self, library: &'static Library) {
        self.activity.set_library(library);
    }

    /// Returns whether a drain should disconnect an older client now. That client then abandons all its sessions at this
    /// host, so none of them may be in the middle of an operation.
    fn is_due_to_leave(&self, client: &GatedClient, now: Duration) -> bool {
        let Some(draining_since) = client.host.drain.since() else { return false };
        let has_had_its_turn = self.activity.connected_at() < draining_since
            || client.first_start.get().is_some_and(|first| now >= first + OLDER_CLIENT_GRACE_PERIOD);
        has_had_its_turn && client.host.details().1.has_live_peer && !self.activity.has_multi_part_operation()
    }
}

/// The rule for a client that reads notices.
fn is_declined(host: Availability, kind: GatedRequest, accepted: Availability) -> bool {
    match host {
        Availability::Refusing => true,
        Availability::Draining if kind == GatedRequest::Continuation => false,
        _ => host > accepted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Availability::*;

    #[test]
    fn request_is_declined_unless_the_client_accepts_the_state() {
        let declined_at = |kind, accepted| -> Vec<_> {
            [Fresh, Draining, Stale, Refusing]
                .into_iter()
                .filter(|host| is_declined(*host, kind, accepted))
                .collect()
        };
        assert_eq!(declined_at(GatedRequest::Start, Fresh), [Draining, Stale, Refusing]);
        assert_eq!(declined_at(GatedRequest::Continuation, Fresh), [Stale, Refusing]);
        assert_eq!(declined_at(GatedRequest::Start, Draining), [Stale, Refusing]);
        assert_eq!(declined_at(GatedRequest::Start, Stale), [Refusing]);
        assert_eq!(declined_at(GatedRequest::Continuation, Refusing), [Refusing]);
    }
}

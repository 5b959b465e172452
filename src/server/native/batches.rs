//! Applies a connection's [`RequestGate`] to batches of requests (docs/protocol.md, "Notices and declining").
//!
//! The first request decides for its whole batch. So a client never has to work out which part of a round trip took
//! effect, and a login is never separated from the request that makes it resumable.

use crate::gate::{GatedRequest, RequestGate, RunningCall, Verdict};
use strongroom_protocol::batch::{BatchHeader, HostMessage};
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{Request, Writer};
use strongroom_protocol::notice::{Availability, HostNotice};

/// What happens to a request.
pub(super) enum BatchAdmission<'a> {
    Execute(RunningCall<'a>),
    /// The request's batch was declined.
    Skip,
    Disconnect,
}

/// The position in a batch.
enum Progress {
    /// The next request is the first, and may be executed at this availability or a better one.
    First(Availability),
    Executing,
    Declined,
}

pub(super) struct Batches<'a> {
    gate: &'a RequestGate,
    /// Whether the client knows batch headers and notices.
    is_negotiated: bool,
    /// The number of requests that are left of the current batch.
    remaining: usize,
    progress: Progress,
    last_notice: Option<HostNotice>,
}

impl<'a> Batches<'a> {
    pub(super) fn new(gate: &'a RequestGate) -> Batches<'a> {
        let is_negotiated = gate.notice().is_some();
        Batches { gate, is_negotiated, remaining: 0, progress: Progress::Executing, last_notice: None }
    }

    /// Begins a batch if the message is its header, and returns whether it is.
    pub(super) fn try_begin(&mut self, message: &[u8]) -> bool {
        let is_expected = self.is_negotiated && self.remaining == 0;
        let Some(header) = is_expected.then(|| BatchHeader::decode(message)).flatten() else { return false };
        (self.remaining, self.progress) = (header.count, Progress::First(header.accepted));
        true
    }

    /// Decides on the next request, which is `None` if it could not be read. Appends a notice or a decline if one is
    /// due.
    pub(super) fn admit(
        &mut self,
        request: Option<&Request<'_>>,
        responses: &mut Writer,
    ) -> BatchAdmission<'a> {
        if !self.is_negotiated {
            let kind = request.and_then(|request| {
                Function::from_name(request.name).map(|function| GatedRequest::of(function, &request.words))
            });
            return self.execute_or_disconnect(kind.unwrap_or(GatedRequest::Start), Availability::Fresh);
        }
        // A request without a header is a batch of its own.
        if self.remaining == 0 {
            (self.remaining, self.progress) = (1, Progress::First(Availability::Fresh));
        }
        self.remaining -= 1;
        match self.progress {
            Progress::First(accepted) => self.decide_batch(accepted, responses),
            // Ask the gate again, so that an endless batch cannot outlast `max_staleness`.
            Progress::Executing => {
                self.execute_or_disconnect(GatedRequest::Continuation, Availability::Stale)
            }
            Progress::Declined => BatchAdmission::Skip,
        }
    }

    fn decide_batch(&mut self, accepted: Availability, responses: &mut Writer) -> BatchAdmission<'a> {
        // The client knows which requests continue an operation, and says so by accepting `Draining`.
        let (verdict, notice) = self.gate.check(GatedRequest::Start, accepted);
        let (progress, admission) = match verdict {
            Verdict::Execute(running) => (Progress::Executing, BatchAdmission::Execute(running)),
            Verdict::Decline => (Progress::Declined, BatchAdmission::Skip),
            Verdict::SendAway => return BatchAdmission::Disconnect,
        };
        let declines = matches!(progress, Progress::Declined);
        if let Some(notice) = notice.filter(|_| declines || notice != self.last_notice) {
            HostMessage { notice, declines }.write(responses);
        }
        (self.progress, self.last_notice) = (progress, notice);
        admission
    }

    fn execute_or_disconnect(&self, kind: GatedRequest, accepted: Availability) -> BatchAdmission<'a> {
        match self.gate.check(kind, accepted).0 {
            Verdict::Execute(running) => BatchAdmission::Execute(running),
            Verdict::Decline | Verdict::SendAway => BatchAdmission::Disconnect,
        }
    }
}

//! Sends one administrative request, and reads its chunks and its report.

use super::super::administration::MAX_REPORT_LENGTH;
use super::super::link::{LinkReply, take_value};
use super::super::opening::OpenHost;
use super::{FailoverSession, MAX_RESENDS};
use crate::cluster::HostSet;
use std::io;
use std::net::Shutdown;
use std::time::{Duration, Instant};
use strongroom_base::codec::{DecodeError, DecodeResult, Fields};
use strongroom_base::error::Error;
use strongroom_protocol::admin::calls::CallRequest;
use strongroom_protocol::admin::envelope::{MAX_CHUNK_LENGTH, OUTCOME_CALL, Outcome, Sink, Ticket};
use strongroom_protocol::admin::report::Failure;
use strongroom_protocol::admin::requests::{self, Effect};
use strongroom_protocol::notice::Availability;

/// How long a client tries to reach the host again, in order to ask for the outcome of a change.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// The number of fields in an outcome, with room for later ones.
const MAX_OUTCOME_ITEMS: usize = 16;

/// Why a request has no report.
pub(in crate::admin) enum Interruption {
    /// The host does not know this name, and has done nothing.
    Unsupported(String),
    /// The connection broke for this reason. The host may have executed the request.
    Lost(String),
    /// The request was not executed, or the sink has ended it.
    Failed(Failure),
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Interruption {
        Interruption::Failed(error.into())
    }
}

enum Part {
    Chunk(Vec<u8>),
    Report(Vec<u8>),
}

fn take_part(response: &mut Fields<'_>) -> DecodeResult<Part> {
    match response.take::<Option<Vec<u8>>>("chunk")? {
        Some(chunk) if chunk.len() > MAX_CHUNK_LENGTH => Err(DecodeError::Malformed),
        Some(chunk) => Ok(Part::Chunk(chunk)),
        None => take_value(response).map(Part::Report),
    }
}

impl FailoverSession {
    /// Sends a request, and returns its encoded report. It goes to another host only if this one has declined it, or if it
    /// changes nothing and `sink` has seen nothing yet.
    pub(in crate::admin) fn exchange(
        &mut self,
        request: CallRequest,
        effect: Effect,
        sink: Sink<'_>,
    ) -> Result<Vec<u8>, Interruption> {
        let mut has_begun = false;
        for _ in 0..=MAX_RESENDS {
            self.check_host(std::slice::from_ref(&request))?;
            self.unanswered.push_back(request.clone());
            let written = self.write(std::slice::from_ref(&request));
            self.unanswered.clear();
            let response = written.and_then(|()| {
                self.read_parts(&mut |chunk| {
                    has_begun = true;
                    sink(chunk)
                })
            });
            match response {
                Ok(Some(result)) => {
                    self.has_host_state |= effect == Effect::Changes;
                    return result;
                }
                Ok(None) if has_begun => {
                    return Err(self.abandon("the host declined a request that it had begun"));
                }
                Ok(None) => self.accepted = None,
                Err(error) => {
                    self.selector.record_failure(self.host.index, Duration::ZERO);
                    let is_repeatable = effect == Effect::Reads && !has_begun;
                    if !is_repeatable
                        || !self.move_away(HostSet::only(self.host.index), Availability::Refusing)?
                    {
                        return Err(
                            self.abandon(&self.selector.refusal().unwrap_or_else(|| error.to_string()))
                        );
                    }
                }
            }
        }
        Err(self.close("it does not execute requests").into())
    }

    /// Reads responses up to the last one. Returns `None` if the host has declined the request.
    fn read_parts(&mut self, sink: Sink<'_>) -> io::Result<Option<Result<Vec<u8>, Interruption>>> {
        loop {
            let OpenHost { index, link, .. } = &mut self.host;
            let reply = link.read_at_most(MAX_REPORT_LENGTH, take_part)?;
            self.selector.record_response(*index, &link.stream, link.notice);
            return Ok(Some(match reply {
                LinkReply::Executed(Ok(Part::Chunk(chunk))) => match sink(&chunk) {
                    Ok(()) => continue,
                    Err(failure) => {
                        self.disconnect();
                        Err(Interruption::Failed(failure))
                    }
                },
                LinkReply::Executed(Ok(Part::Report(report))) => Ok(report),
                LinkReply::Executed(Err(error)) => Err(error.into()),
                LinkReply::Declined => return Ok(None),
                LinkReply::NotUnderstood(DecodeError::Unknown(name)) => Err(Interruption::Unsupported(name)),
                LinkReply::NotUnderstood(_) => Err(self.abandon("the host's response cannot be decoded")),
            }));
        }
    }

    fn abandon(&mut self, cause: &str) -> Interruption {
        self.disconnect();
        Interruption::Lost(cause.to_owned())
    }

    fn disconnect(&mut self) {
        self.is_closed = true;
        // The socket may be closed already.
        let _ = self.host.link.stream.socket().shutdown(Shutdown::Both);
    }

    /// Reconnects to the host whose connection broke, and asks what became of a change. The session stays closed.
    pub(in crate::admin) fn recover_outcome(&self, ticket: Ticket) -> Outcome {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        loop {
            if let Some(outcome) = self.ask_for_outcome(ticket) {
                return outcome;
            }
            if Instant::now() >= deadline || self.selector.is_revoked() {
                return Outcome::Unknown;
            }
            std::thread::sleep(RECONNECT_INTERVAL);
        }
    }

    fn ask_for_outcome(&self, ticket: Ticket) -> Option<Outcome> {
        let mut link = OpenHost::at(&self.selector, self.host.index, self.check_allocation).ok()?.link;
        // One address may lead to several hosts, and another host would truthfully deny the change.
        if link.stream.host_key() != self.host.link.stream.host_key() {
            return None;
        }
        link.write(&[CallRequest::new(OUTCOME_CALL, &[("ticket", &ticket.0)])]).ok()?;
        match link.read_at_most(MAX_REPORT_LENGTH, take_value::<Vec<u8>>).ok()? {
            LinkReply::Executed(Ok(outcome)) => {
                Some(requests::decode(&outcome, MAX_OUTCOME_ITEMS).unwrap_or(Outcome::Unknown))
            }
            LinkReply::NotUnderstood(_) => Some(Outcome::Unknown),
            LinkReply::Executed(Err(_)) | LinkReply::Declined => None,
        }
    }
}

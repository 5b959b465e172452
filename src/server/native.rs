//! The server side of Strongroom's native protocol (`remote` in the pkcs11 crate). It supports every PKCS#11 function
//! and mechanism, and lets one client process share its sessions across several connections.
//!
//! A connection's [`RequestGate`] applies to batches of requests (docs/specification/protocol.md, "Notices and declining").
//!
//! The first request decides for its whole batch. So a client never has to work out which part of a round trip took
//! effect, and a login is never separated from the request that makes it resumable.

use super::call_statistics::CallKind;
use super::callers::Caller;
use super::clients::AdmittedClient;
use super::gate::RequestGate;
use super::requests::RequestExecutor;
use crate::gate::{GatedRequest, RunningCall, Verdict};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_client::transport::stream::Stream;
use strongroom_crypto::guarded::heap;
use strongroom_crypto::random;
use strongroom_protocol::batch::{BatchHeader, HostMessage};
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{self, CHANGE_NOTICE, MessageWriter, Request, VERSION};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::receive_buffer::{MAX_RETAINED_BUFFER_SIZE, ReceiveBuffer};
use strongroom_session::application::{Application, ApplicationHost};
use strongroom_token::write_tokens;
use subtle::ConstantTimeEq;

/// The server-side PKCS#11 state (sessions and logins) of one client process. All of that process's connections share
/// it, and it is dropped when the last one closes.
struct SharedApplication {
    application: Application<'static>,
    caller: Caller,
    name: native::ApplicationCredential,
}

/// How long the service keeps the saved login of a client that disconnected without logging out. Until then, the client
/// can resume the login without a PIN.
const ABANDONED_LOGIN_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_ABANDONED_LOGINS: usize = 1000;

#[derive(Default)]
pub(crate) struct Applications {
    /// The server-side state of each connected client process, by ID, so that its further connections can share that
    /// state.
    all: Mutex<HashMap<u64, Weak<SharedApplication>>>,
    /// The saved login files of clients that disconnected without logging out, each with the time of the disconnect,
    /// oldest first.
    abandoned_logins: Mutex<VecDeque<(Instant, PathBuf)>>,
}

/// Deletes the files of saved (resumable) logins. Errors are ignored, because a leftover file cannot be decrypted
/// without its client's secret.
fn remove_login_files(login_files: impl IntoIterator<Item = PathBuf>) {
    login_files.into_iter().for_each(|file| drop(std::fs::remove_file(file)));
}

fn application_id(name: &native::ApplicationCredential) -> u64 {
    name.first_chunk().map_or(0, |number| u64::from_le_bytes(*number))
}

impl Applications {
    /// Returns the server-side client state that the credential `name` identifies, if its secret matches and it has
    /// the caller's rights. Otherwise creates new state with a new credential.
    fn find_or_create(
        &self,
        host: &'static ApplicationHost,
        caller: &Caller,
        name: &native::ApplicationCredential,
    ) -> Result<Arc<SharedApplication>> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let mut all = self.all.lock();
        all.retain(|_, shared| shared.strong_count() > 0);
        let known = all.get(&application_id(name)).and_then(Weak::upgrade);
        if let Some(known) = known
            && known.caller.has_same_rights_as(caller)
            && bool::from(known.name.ct_eq(name))
        {
            return Ok(known);
        }
        let mut name = [0; 24];
        random::fill(&mut name[8..])?;
        name[..8].copy_from_slice(&NEXT_ID.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        let application = caller.application(host)?;
        application.initialize()?;
        let shared = Arc::new(SharedApplication { application, caller: caller.clone(), name });
        all.insert(application_id(&name), Arc::downgrade(&shared));
        Ok(shared)
    }

    fn retain_abandoned_logins(&self, login_files: Vec<PathBuf>) {
        let mut abandoned_logins = self.abandoned_logins.lock();
        abandoned_logins.extend(login_files.into_iter().map(|file| (Instant::now(), file)));
        while abandoned_logins.len() > MAX_ABANDONED_LOGINS
            || abandoned_logins.front().is_some_and(|(since, _)| since.elapsed() > ABANDONED_LOGIN_LIFETIME)
        {
            remove_login_files(abandoned_logins.pop_front().map(|(_, file)| file));
        }
    }

    /// Serves one native-protocol connection until the client disconnects. The caller has already read the first byte,
    /// which selects the protocol. `max_length` is the maximum request size in bytes.
    pub(crate) fn serve(
        &self,
        host: &'static ApplicationHost,
        stream: &mut Stream,
        client: &AdmittedClient<'_>,
        gate: &RequestGate,
        max_length: usize,
    ) -> io::Result<()> {
        let mut name = [0; 24];
        stream.read_exact(&mut name)?;
        let shared = self
            .find_or_create(host, client.caller(), &name)
            .map_err(|error| io::Error::other(error.to_line()))?;
        stream.write_all(&[&[VERSION][..], &shared.name].concat())?;
        client.set_library(shared.application.library());
        let mut executor = RequestExecutor::new(&shared.application, client);
        let ended = handle_requests(stream, &mut executor, client, gate, max_length);
        match shared.application.library().logged_in_users().is_empty() {
            // The service is shutting down. Keep the saved login files, so that the client and its forked children can
            // resume their logins after the restart.
            _ if client.is_shutting_down() => {}
            // The client logged out, and no forked child shares this connection, so the login files are no longer
            // needed.
            true => remove_login_files(executor.login_files),
            // The client closed all its descriptors or was killed while logged in. Keep its logins for a limited time,
            // so that they can be resumed.
            false => self.retain_abandoned_logins(executor.login_files),
        }
        ended
    }
}

/// Handles requests until the client disconnects, or is sent away.
fn handle_requests(
    stream: &mut Stream,
    executor: &mut RequestExecutor<'_>,
    client: &AdmittedClient<'_>,
    gate: &RequestGate,
    max_length: usize,
) -> io::Result<()> {
    let (mut incoming, mut responses) =
        (ReceiveBuffer::new(heap::check_allocation), MessageWriter::default());
    let mut batches = Batches::new(gate);
    while let Some(message) = incoming.read_message(&mut *stream, max_length)? {
        if !message.as_ref().is_ok_and(|message| batches.try_begin(message)) {
            let request = message.and_then(Request::read);
            match batches.admit(request.as_ref().ok(), &mut responses) {
                BatchAdmission::Execute(_running) => respond(request, executor, client, &mut responses)?,
                BatchAdmission::Skip => {}
                BatchAdmission::Disconnect => return stream.write_all(responses.written()),
            }
        }
        incoming.wipe_consumed();
        // Batch the responses to pipelined requests, so that the client is woken only once.
        if !incoming.has_message() || responses.written().len() > MAX_RETAINED_BUFFER_SIZE {
            stream.write_all(responses.written())?;
            responses.clear();
        }
    }
    Ok(())
}

/// Executes one request, and appends its response.
fn respond(
    request: Result<Request<'_>>,
    executor: &mut RequestExecutor<'_>,
    client: &AdmittedClient<'_>,
    responses: &mut MessageWriter,
) -> io::Result<()> {
    client.counts().begin_call();
    responses.begin();
    let (result, changed) = write_tokens::collect_write_tokens(|| {
        let request = request?;
        let _turn = client.quota().acquire_call_permit();
        if client.activity().is_closing() {
            return Err(Error::DeviceRemoved);
        }
        Ok((request.name, executor.execute(&request, responses)?))
    });
    let (name, code) = match result.inspect_err(Error::log) {
        Ok(result) => result,
        Err(error) if error == Error::HostMemory => ("", responses.write_error(&error)),
        Err(error) if error == Error::DeviceRemoved => return Err(ErrorKind::ConnectionReset.into()),
        Err(_) => return Err(io::Error::new(ErrorKind::InvalidData, "the client sent a malformed request")),
    };
    client.counts().record_call(CallKind::of_function(name), code);
    responses.end();
    if !changed.is_empty() && client.caller().enrolled.is_some() {
        responses.insert_before_last(&[&CHANGE_NOTICE[..], &changed].concat());
    }
    Ok(())
}

/// What happens to a request.
enum BatchAdmission<'a> {
    Execute(RunningCall<'a>),
    /// The request's batch was declined.
    Skip,
    Disconnect,
}

/// The position in a batch.
enum BatchPosition {
    /// The next request is the first, and may be executed at this availability or a better one.
    First(Availability),
    Executing,
    Declined,
}

struct Batches<'a> {
    gate: &'a RequestGate,
    /// Whether the client knows batch headers and notices.
    is_negotiated: bool,
    /// The number of requests that are left of the current batch.
    remaining: usize,
    progress: BatchPosition,
    last_notice: Option<HostNotice>,
}

impl<'a> Batches<'a> {
    fn new(gate: &'a RequestGate) -> Batches<'a> {
        let is_negotiated = gate.notice().is_some();
        Batches { gate, is_negotiated, remaining: 0, progress: BatchPosition::Executing, last_notice: None }
    }

    /// Begins a batch if the message is its header, and returns whether it is.
    fn try_begin(&mut self, message: &[u8]) -> bool {
        let is_expected = self.is_negotiated && self.remaining == 0;
        let Some(header) = is_expected.then(|| BatchHeader::decode(message)).flatten() else { return false };
        (self.remaining, self.progress) = (header.count, BatchPosition::First(header.accepted));
        true
    }

    /// Decides on the next request, which is `None` if it could not be read. Appends a notice or a decline if one is
    /// due.
    fn admit(&mut self, request: Option<&Request<'_>>, responses: &mut MessageWriter) -> BatchAdmission<'a> {
        if !self.is_negotiated {
            let kind = request.and_then(|request| {
                Function::from_name(request.name).map(|function| GatedRequest::of(function, &request.words))
            });
            return self.execute_or_disconnect(kind.unwrap_or(GatedRequest::Start), Availability::Fresh);
        }
        // A request without a header is a batch of its own.
        if self.remaining == 0 {
            (self.remaining, self.progress) = (1, BatchPosition::First(Availability::Fresh));
        }
        self.remaining -= 1;
        match self.progress {
            BatchPosition::First(accepted) => self.decide_batch(accepted, responses),
            // Ask the gate again, so that an endless batch cannot outlast `max_staleness`.
            BatchPosition::Executing => {
                self.execute_or_disconnect(GatedRequest::Continuation, Availability::Stale)
            }
            BatchPosition::Declined => BatchAdmission::Skip,
        }
    }

    fn decide_batch(&mut self, accepted: Availability, responses: &mut MessageWriter) -> BatchAdmission<'a> {
        // The client knows which requests continue an operation, and says so by accepting `Draining`.
        let (verdict, notice) = self.gate.check(GatedRequest::Start, accepted);
        let (progress, admission) = match verdict {
            Verdict::Execute(running) => (BatchPosition::Executing, BatchAdmission::Execute(running)),
            Verdict::Decline => (BatchPosition::Declined, BatchAdmission::Skip),
            Verdict::SendAway => return BatchAdmission::Disconnect,
        };
        let declines = matches!(progress, BatchPosition::Declined);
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

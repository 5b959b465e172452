//! Session recovery: prepares a host for a call. It opens a server-side session, waits for the program's writes to
//! replicate, resumes the login, and restores the session objects.
//!
//! The same steps are used for the first call to a host, and after a restart, a failover or a fork.

use crate::pkcs11::connection::{CallError, CallOptions, host_index_of_application};
use crate::pkcs11::function::Function;
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::response::Response;
use crate::pkcs11::sessions::RemoteSession;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use crate::protocol::{MemoryRegion, Request, Writer};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;

/// A placeholder buffer address for requests that the client generates itself. The wire protocol identifies each buffer
/// by its address in the caller's memory, and these requests have no real buffer.
pub(crate) const PLACEHOLDER_BUFFER_ADDRESS: u64 = 1 << 40;

pub(crate) type AttemptResult<T> = std::result::Result<T, CallError>;

/// The client's record of its state on one host. The host treats the client's sessions and login as one PKCS#11
/// application.
#[derive(Clone, Copy)]
pub(crate) struct RemoteApplication {
    pub id: u64,
    /// A server-side session that stays open while the program has any session. PKCS#11 logs an application out when
    /// its last session closes, so this session keeps the login alive on that host.
    pub(crate) anchor_session: u64,
    /// The sequence number of the program's login that this host currently has, or `None` if it has none (see
    /// [`crate::pkcs11::login::Login`]).
    pub login: Option<u64>,
}

/// Builds a request that the client sends on its own behalf. `words` are the C arguments as integers. The request has
/// an output buffer of `output_length` bytes at the placeholder address [`PLACEHOLDER_BUFFER_ADDRESS`].
pub(crate) fn build_request(function: Function, words: Vec<u64>, output_length: usize) -> Request<'static> {
    let memory = (output_length > 0).then_some(MemoryRegion {
        address: PLACEHOLDER_BUFFER_ADDRESS,
        length: output_length,
        content: None,
    });
    Request::new(function.name(), words, memory.into_iter().collect())
}

/// Builds a request that the client sends on its own behalf. `words` are the C arguments as integers. The request
/// carries `input` at the placeholder address [`PLACEHOLDER_BUFFER_ADDRESS`].
pub(crate) fn build_request_with_input(function: Function, words: Vec<u64>, input: &[u8]) -> Request<'_> {
    let memory =
        MemoryRegion { address: PLACEHOLDER_BUFFER_ADDRESS, length: input.len(), content: Some(input) };
    Request::new(function.name(), words, vec![memory])
}

impl ClientSlotState {
    /// Returns the client's record of its state on one host, by application `id`. Returns `None` if the host has since
    /// lost that state and the client has created a new one.
    pub(crate) fn application(&mut self, id: u64) -> Option<&mut RemoteApplication> {
        self.applications[host_index_of_application(id)].as_mut().filter(|application| application.id == id)
    }

    fn is_host_up_to_date(&mut self, application: u64, needs_objects: bool) -> bool {
        self.changes.is_caught_up(application)
            && self.is_login_in_sync(application)
            && (!needs_objects || self.objects.host_has_all_objects(application))
    }
}

impl Slot {
    /// Sends one internal request, and returns its PKCS#11 return value.
    pub(crate) fn send_request(&self, to: Destination, request: &Request<'_>) -> AttemptResult<CK_RV> {
        let mut code = CKR_OK;
        self.send_requests(to, std::slice::from_ref(request), |response| code = response.code)?;
        Ok(code)
    }

    /// Sends several client-generated requests in one round trip. Returns the number of the application (this client's
    /// state on a host) in which they ran.
    pub(crate) fn send_requests(
        &self,
        to: Destination,
        requests: &[Request<'_>],
        mut read: impl FnMut(&Response<'_>),
    ) -> AttemptResult<u64> {
        let mut messages = Writer::default();
        requests.iter().for_each(|request| request.write(&mut messages));
        let read = |message: Result<&[u8]>| Response::parse(message?).map(|response| read(&response));
        Ok(self
            .hosts
            .call(to, CallOptions::default(), (messages.written(), requests.len()), read)?
            .application)
    }

    /// Prepares a host for a call in session `number`: opens a server-side session, waits for replication, and restores
    /// the login and session objects as needed. Returns the server-side session.
    pub(crate) fn prepare_host(
        &self,
        number: u64,
        host: usize,
        needs_objects: bool,
    ) -> AttemptResult<RemoteSession> {
        {
            let mut state = locked(&self.state);
            if let Some(remote) = self.find_remote_session(&mut state, number, host)?
                && state.is_host_up_to_date(remote.application, needs_objects)
            {
                return Ok(remote);
            }
        }
        let _recovery = locked(&self.recovery);
        let remote = self.get_or_open_remote_session(number, host)?;
        self.wait_for_own_writes_on_host(remote.application)?;
        self.sync_login_to_host(remote.application)?;
        if needs_objects {
            self.restore_objects(remote.application)?;
        }
        Ok(remote)
    }

    fn find_remote_session(
        &self,
        state: &mut ClientSlotState,
        number: u64,
        host: usize,
    ) -> Result<Option<RemoteSession>> {
        let session = state.session(number)?;
        session.retain_live_remote_sessions(|application| self.hosts.has_application(application));
        Ok(session.remote(host).copied())
    }

    /// Returns the server-side session that represents the program's session `number` on a host, and opens it if
    /// necessary. The caller must hold the `recovery` lock.
    pub(crate) fn get_or_open_remote_session(
        &self,
        number: u64,
        host: usize,
    ) -> AttemptResult<RemoteSession> {
        let flags = {
            let mut state = locked(&self.state);
            if let Some(remote) = self.find_remote_session(&mut state, number, host)? {
                return Ok(remote);
            }
            state.session(number)?.flags
        };
        // Fail over if the host failed while this thread was waiting for the `recovery` lock.
        if self.hosts.is_in_backoff(host) && self.hosts.can_fail_over(host) {
            return Err(CallError::ApplicationEnded);
        }
        let remote = self.open_remote_session(flags, host)?;
        let state = &mut *locked(&self.state);
        let Some(session) = state.sessions.get_mut(&number) else {
            state.spare.push((flags, remote));
            return Err(Error::SessionHandleInvalid.into());
        };
        session.remotes.push(remote);
        Ok(remote)
    }

    /// Opens a server-side session on a host, or reuses an unused one. If this is the client's first session there,
    /// also opens the anchor session, which keeps the login alive. The caller must hold the `recovery` lock.
    pub(crate) fn open_remote_session(&self, flags: CK_FLAGS, host: usize) -> AttemptResult<RemoteSession> {
        let known = {
            let mut state = locked(&self.state);
            state.spare.retain(|(_, remote)| self.hosts.has_application(remote.application));
            let fits = |(spare, remote): &(CK_FLAGS, RemoteSession)| {
                *spare == flags && host_index_of_application(remote.application) == host
            };
            if let Some(index) = state.spare.iter().position(fits) {
                return Ok(state.spare.swap_remove(index).1);
            }
            state.applications[host]
                .map(|application| application.id)
                .filter(|id| self.hosts.has_application(*id))
        };
        let open = |flags| {
            let words = vec![self.config.service_slot, flags, 0, 0, PLACEHOLDER_BUFFER_ADDRESS];
            Request { wants_trailer: true, ..build_request(Function::C_OpenSession, words, 8) }
        };
        // Open the anchor session (which keeps the login alive) as read-write, because PKCS#11 forbids an SO login
        // while a read-only session exists.
        let anchor = known.is_none().then(|| open(CKF_SERIAL_SESSION | CKF_RW_SESSION));
        let requests: Vec<_> = anchor.into_iter().chain([open(flags)]).collect();
        let mut handles = Vec::new();
        let application = self.send_requests(
            known.map_or(Destination::Host(host), Destination::Application),
            &requests,
            |response| {
                if handles.is_empty() {
                    response.log_reasons();
                }
                let handle = response.word_at(PLACEHOLDER_BUFFER_ADDRESS).filter(|_| response.code == CKR_OK);
                handles.push(handle.ok_or(Error::of(response.code)));
            },
        )?;
        if let [anchor, _] = handles[..] {
            let new = RemoteApplication { id: application, anchor_session: anchor?, login: None };
            locked(&self.state).applications[host] = Some(new);
        }
        Ok(RemoteSession { application, handle: handles.pop().ok_or(Error::GeneralError)??, stale: 0 })
    }
}

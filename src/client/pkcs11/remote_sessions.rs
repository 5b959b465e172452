//! Opens, reuses and closes server-side sessions.
//!
//! Most new sessions of the program get a spare server-side session, and need no round trip. Spare sessions are left
//! over from closed sessions, or were opened in a round trip that was needed anyway.

use crate::cluster::{HostIndex, RoutingView, Standing};
use crate::pkcs11::connection::{CallError, CallOptions, host_index_of_application};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::recovery::{AttemptResult, PLACEHOLDER_BUFFER_ADDRESS, RemoteApplication, build_request};
use crate::pkcs11::sessions::RemoteSession;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use cryptoki_sys::*;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::response::Response;

/// The maximum number of spare server-side sessions that are kept per host.
const MAX_SPARE_SESSIONS: usize = 64;
/// The maximum number of spare sessions that are opened in one round trip.
const MAX_SPARES_PER_ROUND_TRIP: usize = 16;
/// For this long after a presence check has opened sessions, the program's first C_OpenSession does not ask the host
/// again whether the token is usable.
const PRESENCE_CHECK_VALIDITY: Duration = Duration::from_secs(1);

const READ_WRITE: CK_FLAGS = CKF_SERIAL_SESSION | CKF_RW_SESSION;

fn build_close_request(remote: RemoteSession) -> Request<'static> {
    build_request(Function::C_CloseSession, vec![remote.handle], 0)
}

/// Returns the session handle from a response to C_OpenSession.
fn opened_handle(response: &Response<'_>) -> Result<u64> {
    let handle = response.word_at(PLACEHOLDER_BUFFER_ADDRESS).filter(|_| response.code == CKR_OK);
    handle.ok_or_else(|| response.error())
}

impl Slot {
    /// Returns the live server-side session of the program's session `number` on a host, if it has one.
    pub(crate) fn find_remote_session(
        &self,
        state: &mut ClientSlotState,
        number: u64,
        host: HostIndex,
    ) -> Result<Option<RemoteSession>> {
        let session = state.session(number)?;
        session.retain_live_remote_sessions(|application| self.hosts.has_application(application));
        Ok(session.remote(host).copied())
    }

    /// Returns the server-side session that represents the program's session `number` on a host, and opens it if
    /// necessary. The caller must keep the sessions open (see [`crate::pkcs11::recovery::RecoveryLocks`]).
    pub(crate) fn get_or_open_remote_session(
        &self,
        number: u64,
        host: HostIndex,
    ) -> AttemptResult<RemoteSession> {
        let flags = {
            let mut state = locked(&self.state);
            if let Some(remote) = self.find_remote_session(&mut state, number, host)? {
                return Ok(remote);
            }
            state.session(number)?.flags
        };
        let remote = self.take_or_open_remote_session(flags, host)?;
        let state = &mut *locked(&self.state);
        // Another thread may have closed the session in the meantime, or given it a server-side session.
        match self.find_remote_session(state, number, host).transpose() {
            None => {
                state.session(number)?.remotes.push(remote);
                Ok(remote)
            }
            Some(found) => {
                state.spare.push((flags, remote));
                Ok(found?)
            }
        }
    }

    /// Returns a server-side session for C_OpenSession, which must report whether the token is usable. The caller must
    /// keep the sessions open.
    pub(crate) fn open_checked_remote_session(
        &self,
        flags: CK_FLAGS,
        host: HostIndex,
    ) -> AttemptResult<RemoteSession> {
        let outdated = {
            let state = locked(&self.state);
            self.live_application(&state, host).filter(|known| {
                state.sessions.is_empty() && known.opened_at.elapsed() > PRESENCE_CHECK_VALIDITY
            })
        };
        match outdated {
            Some(known) => self.request_sessions(host, Some(known.id), flags, &[]),
            None => self.take_or_open_remote_session(flags, host),
        }
    }

    fn live_application(&self, state: &ClientSlotState, host: HostIndex) -> Option<RemoteApplication> {
        state.applications[host].filter(|application| self.hosts.has_application(application.id))
    }

    /// Takes a spare server-side session on a host, or opens one.
    fn take_or_open_remote_session(&self, flags: CK_FLAGS, host: HostIndex) -> AttemptResult<RemoteSession> {
        let mut anchor_lock = None;
        let (known, spares) = loop {
            let mut state = locked(&self.state);
            let fits = |(spare, remote): &(CK_FLAGS, RemoteSession)| {
                *spare == flags && host_index_of_application(remote.application) == host
            };
            while let Some(index) = state.spare.iter().rposition(fits) {
                let (_, remote) = state.spare.swap_remove(index);
                if self.hosts.has_application(remote.application) {
                    return Ok(remote);
                }
            }
            let known = self.live_application(&state, host).map(|application| application.id);
            if known.is_some() || anchor_lock.is_some() {
                // A program with many sessions will probably open more.
                let alike = state.sessions.values().filter(|session| session.flags == flags);
                break (known, alike.skip(1).take(MAX_SPARES_PER_ROUND_TRIP).count());
            }
            drop(state);
            anchor_lock = Some(self.recovery.lock_anchor(host));
        };
        let _anchor_lock = anchor_lock.filter(|_| known.is_none());
        // Fail over if the host failed while this thread was waiting for a lock.
        if let RoutingView { standing: Standing::Failed, can_fail_over: true, .. } =
            self.hosts.selector.view(host)
        {
            return Err(CallError::ApplicationEnded);
        }
        // Only one thread at a time opens spare sessions, so that a burst of threads does not open too many.
        let is_opening_spares = &self.recovery.is_opening_spares[host];
        if is_opening_spares.swap(true, Ordering::Relaxed) {
            return self.request_sessions(host, known, flags, &[]);
        }
        let remote = self.request_sessions(host, known, flags, &vec![flags; spares]);
        is_opening_spares.store(false, Ordering::Relaxed);
        remote
    }

    fn build_open_request(&self, flags: CK_FLAGS) -> Request<'static> {
        let words = vec![self.config.service_slot, flags, 0, 0, PLACEHOLDER_BUFFER_ADDRESS];
        Request { wants_trailer: true, ..build_request(Function::C_OpenSession, words, 8) }
    }

    /// Opens a server-side session with these `flags`, and spare ones with the flags in `spares`, in one round trip.
    fn request_sessions(
        &self,
        host: HostIndex,
        known: Option<u64>,
        flags: CK_FLAGS,
        spares: &[CK_FLAGS],
    ) -> AttemptResult<RemoteSession> {
        let requests = self.build_open_requests(known, &[&[flags], spares].concat());
        let mut handles = Vec::new();
        let application = self.send_requests_with(
            known.map_or(Destination::Host(host), Destination::Application),
            CallOptions { is_repeatable: true, ..CallOptions::default() },
            &requests,
            |response| handles.push(opened_handle(response)),
        )?;
        let (state, mut handles) = (&mut *locked(&self.state), handles.into_iter());
        if known.is_none() {
            state.set_anchor(application, handles.next().ok_or(Error::GeneralError)??);
        }
        let handle = handles.next().ok_or(Error::GeneralError)?;
        state.add_opened_spares(application, spares, handles);
        Ok(RemoteSession { application, handle: handle?, stale: 0 })
    }

    /// Builds the requests that open sessions with these flags. Unless the application is `known`, they begin with its
    /// anchor session, for which the caller must hold the host's anchor lock.
    fn build_open_requests(&self, known: Option<u64>, flags: &[CK_FLAGS]) -> Vec<Request<'static>> {
        // The anchor session is read-write, because PKCS#11 forbids an SO login while a read-only session exists.
        let anchor = known.is_none().then_some(&READ_WRITE);
        anchor.into_iter().chain(flags).map(|flags| self.build_open_request(*flags)).collect()
    }

    /// Connects to a TLS host for a presence check, and returns whether it responded. A program that has no session yet
    /// is about to open one, so the same round trip opens the anchor session and a spare session of each kind.
    pub(crate) fn connect_ahead(&self, host: HostIndex) -> bool {
        const SPARES: [CK_FLAGS; 2] = [CKF_SERIAL_SESSION, READ_WRITE];
        let _sessions = self.recovery.keep_sessions_open();
        let _anchor_lock = self.recovery.lock_anchor(host);
        let is_first = {
            let state = locked(&self.state);
            state.sessions.is_empty() && self.live_application(&state, host).is_none()
        };
        let requests = if is_first { self.build_open_requests(None, &SPARES) } else { Vec::new() };
        let mut handles = Vec::new();
        let read = |response: &Response<'_>| handles.push(opened_handle(response));
        let application =
            match self.send_requests(Destination::Host(host), &requests, read).inspect_err(CallError::log) {
                Ok(application) => application,
                Err(error) => return matches!(error, CallError::Declined(_)),
            };
        let (state, mut handles) = (&mut *locked(&self.state), handles.into_iter());
        if let Some(Ok(anchor)) = handles.next() {
            state.set_anchor(application, anchor);
            state.add_opened_spares(application, &SPARES, handles);
        }
        true
    }

    /// Returns whether more spare sessions may be kept.
    pub(crate) fn has_room_for_spares(&self, state: &mut ClientSlotState) -> bool {
        if state.spare.len() < MAX_SPARE_SESSIONS {
            return true;
        }
        let limit = MAX_SPARE_SESSIONS * state.applications.iter().flatten().count().max(1);
        if state.spare.len() >= limit {
            state.spare.retain(|(_, remote)| self.hosts.has_application(remote.application));
        }
        state.spare.len() < limit
    }

    /// Closes a server-side session that cannot be reused, and opens a spare one with these flags in the same round
    /// trip. The caller must keep the sessions open.
    pub(crate) fn replace_remote_session(&self, remote: RemoteSession, flags: CK_FLAGS) {
        let (requests, mut last) = ([build_close_request(remote), self.build_open_request(flags)], None);
        let read = |response: &Response<'_>| last = Some(opened_handle(response));
        if self.send_cleanup(remote.application, &requests, read).inspect_err(CallError::log).is_ok() {
            locked(&self.state).add_opened_spares(remote.application, &[flags], last.into_iter());
        }
    }

    /// Closes server-side sessions, in one round trip for each host. Errors are ignored, because a failure means that
    /// the host has already discarded the sessions.
    pub(crate) fn close_remote_sessions(&self, mut remotes: Vec<RemoteSession>) {
        remotes.sort_unstable_by_key(|remote| remote.application);
        for at_host in remotes.chunk_by(|one, other| one.application == other.application) {
            let requests: Vec<_> = at_host.iter().copied().map(build_close_request).collect();
            let _ = self.send_cleanup(at_host[0].application, &requests, |_| {}).inspect_err(CallError::log);
        }
    }

    /// Closes all server-side sessions, which also ends the login at each host. The caller must have locked all
    /// sessions (see [`crate::pkcs11::recovery::RecoveryLocks`]).
    pub(crate) fn close_all_remote_sessions(&self) {
        let close = build_request(Function::C_CloseAllSessions, vec![self.config.service_slot], 0);
        let mut message = MessageWriter::default();
        close.write(&mut message);
        for service in &self.hosts.pools {
            if let Some(application) = service.current_application()
                && !service.send_without_waiting(application, message.written())
            {
                let _ = self
                    .send_cleanup(application, std::slice::from_ref(&close), |_| {})
                    .inspect_err(CallError::log);
            }
            service.close_resumable_login_connections();
        }
    }
}

impl ClientSlotState {
    fn set_anchor(&mut self, id: u64, anchor_session: u64) {
        self.applications[host_index_of_application(id)] =
            Some(RemoteApplication { id, anchor_session, login: None, opened_at: Instant::now() });
    }

    /// Keeps the sessions that a host has opened with these flags as spare ones. Skips those that it refused.
    fn add_opened_spares(
        &mut self,
        application: u64,
        flags: &[CK_FLAGS],
        handles: impl Iterator<Item = Result<u64>>,
    ) {
        self.spare.extend(flags.iter().zip(handles).filter_map(|(flags, handle)| {
            Some((*flags, RemoteSession { application, handle: handle.ok()?, stale: 0 }))
        }));
    }
}

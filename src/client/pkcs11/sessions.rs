//! The program's sessions. The client owns them, so they survive a restart of the service. A server-side session is
//! opened at a host when a call first needs it (see `remote_sessions`).

use crate::cluster::HostIndex;
use crate::pkcs11::connection::{CallError, host_index_of_application};
use crate::pkcs11::operations::ClientSessionOperations;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use cryptoki_sys::*;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::OperationSet;

/// A server-side session.
#[derive(Clone, Copy)]
pub(crate) struct RemoteSession {
    pub application: u64,
    pub handle: u64,
    /// Operations, or a search (CKF_FIND_OBJECTS), that have ended in the client but not at the host. They are
    /// cancelled before the session's next operation or search.
    pub stale: CK_FLAGS,
}

pub(crate) struct ClientSession {
    /// The flags of C_OpenSession.
    pub flags: CK_FLAGS,
    /// The server-side sessions, at most one per host.
    pub(crate) remotes: Vec<RemoteSession>,
    /// The index of the host on which this session's operations run.
    pub host: HostIndex,
    /// Since when the operations have stayed at a stale host although a better one exists (see `routing`).
    pub(crate) overstays_since: Option<Instant>,
    /// The host that responded to the session's last call.
    pub(crate) last_host: HostIndex,
    pub operations: ClientSessionOperations,
    /// The search results that the program has not fetched yet, in reverse order.
    pub(crate) search_results: Option<Vec<u64>>,
    /// Whether this session may own session objects that the client does not know about, because an older service does
    /// not report them.
    pub(crate) has_unknown_objects: bool,
    /// A lock that serialises the session's cryptographic and search calls. Every running call also holds a clone of
    /// this `Arc`, so the reference count shows whether the session is in use.
    pub calls: Arc<Mutex<()>>,
}

/// The session state and flags that C_GetSessionInfo reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSessionInfo {
    pub state: CK_STATE,
    pub flags: CK_FLAGS,
}

impl ClientSession {
    fn new(flags: CK_FLAGS, remote: Option<RemoteSession>) -> ClientSession {
        let host = remote.map_or(0, |remote| host_index_of_application(remote.application));
        ClientSession {
            flags,
            remotes: remote.into_iter().collect(),
            host,
            overstays_since: None,
            last_host: host,
            operations: ClientSessionOperations::default(),
            search_results: None,
            has_unknown_objects: false,
            calls: Arc::default(),
        }
    }

    /// Returns a copy of this session for a forked child, without server-side sessions.
    pub(crate) fn for_child(&self) -> ClientSession {
        let (operations, found) = (self.operations.snapshot(), self.search_results.clone());
        ClientSession { operations, search_results: found, ..ClientSession::new(self.flags, None) }
    }

    pub(crate) fn remote(&mut self, host: HostIndex) -> Option<&mut RemoteSession> {
        self.remotes.iter_mut().find(|remote| host_index_of_application(remote.application) == host)
    }

    /// Forgets the server-side sessions that their hosts have lost, for example in a restart.
    pub(crate) fn retain_live_remote_sessions(&mut self, is_alive: impl Fn(u64) -> bool) {
        self.remotes.retain(|remote| is_alive(remote.application));
        if self.operations.active_on_host() != 0 && self.remote(self.host).is_none() {
            self.operations.mark_pending_replay(!0);
        }
    }

    /// Assigns the session to another host. Its active operations are rebuilt there on their next call, and cancelled
    /// on the old host.
    pub(crate) fn move_to_host(&mut self, host: HostIndex) {
        if host != self.host {
            let left = self.operations.mark_pending_replay(!0);
            self.schedule_cancellation_on_host(left);
            self.host = host;
        }
    }

    /// Ends operations in the client, and schedules their cancellation at the host.
    pub(crate) fn end_operations(&mut self, operations: OperationSet) {
        let left = self.operations.end(operations);
        self.schedule_cancellation_on_host(left);
    }

    pub(crate) fn schedule_cancellation_on_host(&mut self, operations: OperationSet) {
        if operations != 0
            && let Some(remote) = self.remote(self.host)
        {
            remote.stale |= operations;
        }
    }

    /// Schedules again the cancellations in `unsent.stale`, which did not reach their host.
    pub(crate) fn cancel_later(&mut self, unsent: RemoteSession) {
        let same = self.remotes.iter_mut().filter(|remote| remote.application == unsent.application);
        same.for_each(|remote| remote.stale |= unsent.stale);
    }

    /// Returns whether a new session may reuse this session's server-side sessions. The caller must also check that
    /// this session has no objects.
    fn is_reusable(&self) -> bool {
        let has_stale_operations = self.remotes.iter().any(|remote| remote.stale & !CKF_FIND_OBJECTS != 0);
        let is_in_call = Arc::strong_count(&self.calls) > 1;
        self.operations.active_on_host() == 0
            && !has_stale_operations
            && !self.has_unknown_objects
            && !is_in_call
    }
}

/// Set in the number of a session that the client opens for itself, during one call of the session with the other bits.
/// The highest byte names the slot.
pub(crate) const SCRATCH_SESSION_BIT: u64 = 1 << 55;

impl ClientSlotState {
    pub(crate) fn session(&mut self, number: u64) -> Result<&mut ClientSession> {
        self.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)
    }

    /// The sessions that the program has opened.
    pub(crate) fn program_sessions(&self) -> impl Iterator<Item = (&u64, &ClientSession)> {
        self.sessions.iter().filter(|(number, _)| *number & SCRATCH_SESSION_BIT == 0)
    }

    fn is_last_session(&self, number: u64) -> bool {
        self.program_sessions().all(|(other, _)| *other == number)
    }

    pub(crate) fn add_scratch_session(
        &mut self,
        number: u64,
        operations: ClientSessionOperations,
    ) -> Result<()> {
        let scratch = ClientSession { operations, ..ClientSession::new(self.session(number)?.flags, None) };
        self.sessions.insert(number | SCRATCH_SESSION_BIT, scratch);
        Ok(())
    }

    fn add_session(&mut self, number: u64, flags: CK_FLAGS, remote: Option<RemoteSession>) -> Result<()> {
        if self.user_type() == Some(CKU_SO) && flags & CKF_RW_SESSION == 0 {
            return Err(Error::SessionReadWriteSoExists);
        }
        self.sessions.insert(number, ClientSession::new(flags, remote));
        Ok(())
    }
}

impl Slot {
    /// Implements C_OpenSession. Only the first session with these flags can cause a round trip.
    ///
    /// Once a service has responded, this succeeds even during an outage, and the next call waits for the service. This
    /// is needed for libp11, which opens a session in each new worker process and hangs forever if that fails.
    pub fn open_session(&self, number: u64, flags: CK_FLAGS) -> Result<()> {
        {
            let mut state = locked(&self.state);
            if state.login.is_some() || state.sessions.values().any(|session| session.flags == flags) {
                return state.add_session(number, flags, None);
            }
        }
        // Hold this lock until the new session is registered. Otherwise another thread could close the last
        // session, which closes all server-side sessions including our new one.
        let _sessions = self.recovery.keep_sessions_open();
        let mut failures = 0;
        let remote = loop {
            match self.open_checked_remote_session(flags, self.hosts.preferred_host()) {
                Ok(remote) => break Some(remote),
                Err(CallError::Refused(error)) => return Err(error),
                Err(missed) if self.hosts.selector.with_table(|table| table.breaker.has_responded) => {
                    missed.log();
                    break None;
                }
                Err(missed) if failures + 1 < self.hosts.selector.count() => {
                    missed.log();
                    failures += 1;
                }
                Err(CallError::Unreachable(error) | CallError::OutcomeUnknown(error)) => return Err(error),
                Err(_) => return Err(Error::DeviceRemoved),
            }
        };
        let added = locked(&self.state).add_session(number, flags, remote);
        added.inspect_err(|_| self.close_remote_sessions(remote.into_iter().collect()))
    }

    /// Implements C_CloseSession.
    pub fn close_session(&self, number: u64) -> Result<()> {
        let may_destroy_shared_keys = {
            let state = &mut *locked(&self.state);
            let is_last = state.is_last_session(number);
            let has_objects = state.objects.has_objects_of_session(number);
            let session = state.session(number)?;
            // The session is closing, so discard the calls that the client has buffered but not yet sent.
            session.end_operations(!session.operations.active_on_host());
            has_objects && !is_last
        };
        if may_destroy_shared_keys {
            self.send_deferred_calls();
        }
        loop {
            if self.close_unless_last(number)? {
                return Ok(());
            }
            let _sessions = self.recovery.lock_all_sessions();
            let mut state = locked(&self.state);
            state.session(number)?;
            if state.is_last_session(number) {
                self.end_all_sessions(state);
                return Ok(());
            }
        }
    }

    /// Closes a session, and returns true. If it is the program's last session, only returns false.
    pub(crate) fn close_unless_last(&self, number: u64) -> Result<bool> {
        let _sessions = self.recovery.keep_sessions_open();
        let mut state = locked(&self.state);
        state.session(number)?;
        if state.is_last_session(number) {
            return Ok(false);
        }
        let session = state.sessions.remove(&number).ok_or(Error::SessionHandleInvalid)?;
        let has_room = self.has_room_for_spares(&mut state);
        if state.objects.remove_session_objects(number) || session.has_unknown_objects {
            state.generation += 1;
        } else if session.is_reusable() && has_room {
            state.spare.extend(session.remotes.iter().map(|remote| (session.flags, *remote)));
            return Ok(true);
        }
        drop(state);
        match has_room {
            true => {
                session.remotes.iter().for_each(|remote| self.replace_remote_session(*remote, session.flags))
            }
            false => self.close_remote_sessions(session.remotes),
        }
        // Increment the key-change counter again, because another thread may have used one of this session's keys
        // before the host destroyed it.
        locked(&self.state).generation += 1;
        Ok(true)
    }

    /// Implements C_CloseAllSessions.
    pub fn close_all_sessions(&self) {
        let _sessions = self.recovery.lock_all_sessions();
        self.end_all_sessions(locked(&self.state));
    }

    /// Closes the server-side sessions that were opened ahead for a program without sessions. They would make
    /// C_InitToken fail.
    pub(crate) fn close_sessions_opened_ahead(&self) {
        let _sessions = self.recovery.lock_all_sessions();
        let state = locked(&self.state);
        if state.sessions.is_empty() && state.applications.iter().any(Option::is_some) {
            self.end_all_sessions(state);
        }
    }

    /// Ends all sessions, which also ends the login. The caller must have locked all sessions, so that no other thread
    /// opens a server-side session in the meantime.
    fn end_all_sessions(&self, mut state: std::sync::MutexGuard<'_, ClientSlotState>) {
        state.clear_sessions();
        drop(state);
        self.close_all_remote_sessions();
    }

    /// Implements C_GetSessionInfo.
    pub fn session_info(&self, number: u64) -> Result<ClientSessionInfo> {
        let flags = locked(&self.state).session(number)?.flags;
        self.verify_login_if_due(number);
        let state = match (locked(&self.state).user_type(), flags & CKF_RW_SESSION != 0) {
            (None, false) => CKS_RO_PUBLIC_SESSION,
            (None, true) => CKS_RW_PUBLIC_SESSION,
            (Some(CKU_SO), _) => CKS_RW_SO_FUNCTIONS,
            (Some(_), false) => CKS_RO_USER_FUNCTIONS,
            (Some(_), true) => CKS_RW_USER_FUNCTIONS,
        };
        Ok(ClientSessionInfo { state, flags: flags & (CKF_SERIAL_SESSION | CKF_RW_SESSION) })
    }

    /// Returns the number of sessions, and the number of read-write sessions.
    pub fn session_counts(&self) -> (usize, usize) {
        let state = locked(&self.state);
        let can_write = state.program_sessions().filter(|(_, session)| session.flags & CKF_RW_SESSION != 0);
        (state.program_sessions().count(), can_write.count())
    }
}

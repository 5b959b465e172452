//! Session recovery: prepares a host for a call. It opens a server-side session, waits for the program's writes to
//! replicate, resumes the login, and restores the session objects.
//!
//! The same steps are used for the first call to a host, and after a restart, a failover or a fork.

use crate::cluster::{HostIndex, MAX_HOSTS};
use crate::pkcs11::connection::{CallError, CallOptions, Tolerance, host_index_of_application};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::routing::Route;
use crate::pkcs11::sessions::RemoteSession;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use cryptoki_sys::*;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;
use strongroom_base::error::Result;
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MemoryRegion, MessageWriter, Request};
use strongroom_protocol::response::Response;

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
    /// [`crate::pkcs11::login::ClientLogin`]).
    pub login: Option<u64>,
    /// When the host opened the anchor session.
    pub(crate) opened_at: Instant,
}

/// The locks that order the work on a slot's server-side state. A call that finds its host prepared takes none of them.
///
/// Lock order: `sessions`, a host's `restore`, a host's `anchor`.
#[derive(Default)]
pub(crate) struct RecoveryLocks {
    sessions: RwLock<()>,
    restore: [Mutex<()>; MAX_HOSTS],
    anchor: [Mutex<()>; MAX_HOSTS],
    /// For each host, whether a thread is opening spare sessions there.
    pub(crate) is_opening_spares: [AtomicBool; MAX_HOSTS],
}

impl RecoveryLocks {
    /// Keeps other threads from closing all server-side sessions. Any number of threads can hold this lock, and each
    /// must do so while it opens a server-side session or restores state.
    pub(crate) fn keep_sessions_open(&self) -> RwLockReadGuard<'_, ()> {
        self.sessions.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no thread is opening a server-side session or restoring state, and keeps them from starting.
    pub(crate) fn lock_all_sessions(&self) -> RwLockWriteGuard<'_, ()> {
        self.sessions.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets one thread bring a host up to date, while the others that need the same state wait.
    pub(crate) fn lock_host(&self, host: HostIndex) -> MutexGuard<'_, ()> {
        locked(&self.restore[host])
    }

    /// Lets one thread open the anchor session of a new application.
    pub(crate) fn lock_anchor(&self, host: HostIndex) -> MutexGuard<'_, ()> {
        locked(&self.anchor[host])
    }
}

/// Builds a request that the client sends on its own behalf. `words` are the C arguments as integers. The request has
/// an output buffer of `output_length` bytes at the placeholder address [`PLACEHOLDER_BUFFER_ADDRESS`].
pub(crate) fn build_request(function: Function, words: Vec<u64>, output_length: usize) -> Request<'static> {
    let memory =
        (output_length > 0).then_some(MemoryRegion::output(PLACEHOLDER_BUFFER_ADDRESS, output_length));
    Request::new(function.name(), words, Vec::from_iter(memory))
}

/// Builds a request that the client sends on its own behalf. `words` are the C arguments as integers. The request
/// carries `input` at the placeholder address [`PLACEHOLDER_BUFFER_ADDRESS`].
pub(crate) fn build_request_with_input(function: Function, words: Vec<u64>, input: &[u8]) -> Request<'_> {
    Request::new(function.name(), words, vec![MemoryRegion::input(PLACEHOLDER_BUFFER_ADDRESS, input)])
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
        read: impl FnMut(&Response<'_>),
    ) -> AttemptResult<u64> {
        self.send_requests_with(to, CallOptions::default(), requests, read)
    }

    /// Like [`Slot::send_requests`], with options.
    pub(crate) fn send_requests_with(
        &self,
        to: Destination,
        options: CallOptions,
        requests: &[Request<'_>],
        mut read: impl FnMut(&Response<'_>),
    ) -> AttemptResult<u64> {
        let mut messages = MessageWriter::default();
        requests.iter().for_each(|request| request.write(&mut messages));
        let read = |message: Result<&[u8]>| Response::parse(message?).map(|response| read(&response));
        Ok(self.hosts.call(to, options, messages.written(), requests.len(), read)?.application)
    }

    /// Sends requests that release something in an application, also if its host is stale. If they are not executed,
    /// the application ends, which releases everything in it.
    pub(crate) fn send_cleanup(
        &self,
        application: u64,
        requests: &[Request<'_>],
        read: impl FnMut(&Response<'_>),
    ) -> AttemptResult<()> {
        let options = CallOptions { tolerance: Tolerance::Any, ..CallOptions::default() };
        let sent = self.send_requests_with(Destination::Application(application), options, requests, read);
        if let Err(CallError::Declined(_)) = sent {
            self.hosts.pools[host_index_of_application(application)].mark_application_lost(application);
        }
        sent.map(drop)
    }

    /// Prepares a host for a call in session `number`: opens a server-side session, waits for replication, and restores
    /// the login and session objects as needed. Returns the server-side session.
    pub(crate) fn prepare_host(&self, number: u64, route: Route) -> AttemptResult<RemoteSession> {
        let Route { host, needs_objects, .. } = route;
        {
            let mut state = locked(&self.state);
            if let Some(remote) = self.find_remote_session(&mut state, number, host)?
                && state.is_host_up_to_date(remote.application, needs_objects)
            {
                return Ok(remote);
            }
        }
        let _sessions = self.recovery.keep_sessions_open();
        let remote = self.get_or_open_remote_session(number, host)?;
        let own_writes = {
            let mut state = locked(&self.state);
            if state.is_host_up_to_date(remote.application, needs_objects) {
                return Ok(remote);
            }
            state.changes.count()
        };
        let _host = self.recovery.lock_host(host);
        self.wait_for_own_writes_on_host(remote.application, own_writes, route.tolerance)?;
        self.sync_login_to_host(remote.application)?;
        if needs_objects {
            self.restore_objects(remote.application)?;
        }
        Ok(remote)
    }
}

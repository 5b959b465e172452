//! A remote slot: the program's state for a remote token, and the retry loop around each call.
//!
//! Programs do not recover from the loss of a server, so the client hides it from them. The client owns their sessions,
//! login, session objects and operations. A host has only state that the client can rebuild (see `recovery`).

use crate::cluster::notice::Availability;
use crate::cluster::{HostSet, MAX_PLACES};
use crate::pkcs11::accepted_calls::{AcceptedCalls, InitArguments, UnwrapArguments};
use crate::pkcs11::connection::CallError;
use crate::pkcs11::destruction::PendingDestructions;
use crate::pkcs11::function::{Class, Function, OperationStep, Retry};
use crate::pkcs11::hosts::{LoadBalancer, MachineId};
use crate::pkcs11::idempotency::IdempotencyKeyGenerator;
use crate::pkcs11::login::Login;
use crate::pkcs11::objects::SessionObjects;
use crate::pkcs11::operation_state::SavedOperationState;
use crate::pkcs11::prefetch::PrefetchCache;
use crate::pkcs11::read_your_writes::WriteTracker;
use crate::pkcs11::recovery::{RecoveryLocks, RemoteApplication, build_request};
use crate::pkcs11::response::Response;
use crate::pkcs11::retry::RetryBackoff;
use crate::pkcs11::routing::ChangeAttempts;
use crate::pkcs11::sessions::{RemoteSession, Session};
use crate::protocol::{Request, Writer};
use cryptoki_sys::*;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::RemoteSlot;

/// A slot whose token is accessed through a server.
///
/// Lock order: a session's `calls`, `login_change`, `recovery`, `state`.
pub struct Slot {
    pub config: RemoteSlot,
    pub(crate) check_allocation: AllocationCheck,
    pub(crate) hosts: LoadBalancer,
    /// The client-side state. This lock is never held during a round trip.
    pub(crate) state: Mutex<ClientSlotState>,
    pub(crate) recovery: RecoveryLocks,
    /// Held during a login, a logout or a PIN change, which could otherwise succeed at two hosts at once.
    pub(crate) login_change: Mutex<()>,
    idempotency_keys: IdempotencyKeyGenerator,
}

#[derive(Default)]
pub struct ClientSlotState {
    pub(crate) sessions: HashMap<u64, Session>,
    /// Unused server-side sessions. The next session with the same flags takes one (see `remote_sessions`).
    pub(crate) spare: Vec<(CK_FLAGS, RemoteSession)>,
    pub(crate) applications: [Option<RemoteApplication>; MAX_PLACES],
    pub(crate) login: Option<Login>,
    /// The number of logins that the program has made so far.
    pub(crate) logins: u64,
    /// Whether the login ended without a C_Logout, and the program has not logged in or out since. Calls must then
    /// return CKR_USER_NOT_LOGGED_IN. Otherwise the program would conclude that its private keys no longer exist.
    pub(crate) has_lost_login: bool,
    pub(crate) objects: SessionObjects,
    /// Whether session objects must stay on their current host, because a host runs an older release that cannot
    /// restore them.
    pub(crate) objects_are_pinned: bool,
    /// The index of the host that receives all calls that use session objects (see `routing`). `None` until the first
    /// such call.
    pub(crate) home: Option<usize>,
    /// The key-change counter. It is incremented after each call that may have changed a key or its permissions, which
    /// invalidates what the client has cached about keys.
    pub(crate) generation: u64,
    /// Read it through [`ClientSlotState::accepted_calls`], which notices a change of the login.
    pub(crate) accepted: AcceptedCalls,
    pub(crate) destructions: PendingDestructions,
    pub(crate) changes: WriteTracker,
    pub(crate) prefetched: PrefetchCache,
    /// The latest results of C_GetOperationState, the newest last.
    pub(crate) saved: VecDeque<Arc<SavedOperationState>>,
    /// Whether a service was reachable when the program first checked for the token.
    was_initially_present: Option<bool>,
}

/// A callback that copies a response's output into the caller's buffers.
pub type OutputCallback<'a> = &'a mut dyn FnMut(&Response<'_>) -> Result<()>;

/// One call of a PKCS#11 function, with its routing and retry state.
pub struct Call<'a> {
    pub(crate) function: Function,
    /// The request. Its first argument is filled in for each attempt: the remote slot ID, or the server-side session
    /// handle.
    pub(crate) request: Request<'a>,
    /// The program's handle of the session, if the call is for one.
    pub(crate) session: Option<u64>,
    pub(crate) affects_operations: bool,
    /// For a `C_*Init` call, its arguments, if they can be compared with those of other calls.
    pub init: Option<InitArguments>,
    /// For C_UnwrapKey, its arguments, if they determine what the new key may do.
    pub unwrap: Option<UnwrapArguments>,
    pub(crate) has_created_session_object: bool,
    /// Whether one of the call's arguments is a session object.
    pub uses_session_object: bool,
    /// An error in the call's arguments, which applies regardless of the session's state.
    pub argument_error: Option<Error>,
    /// The index of the host that the next attempt must go to. If `None`, the normal routing rules choose the host.
    pub(crate) host: Option<usize>,
    /// The hosts that have refused the call because its key is not open there.
    pub(crate) closed_at: HostSet,
    /// The host to try next, if the last attempt found the key closed.
    pub(crate) redirect: Option<usize>,
    /// The machines that may have executed the call without responding.
    pub(crate) interrupted: Vec<MachineId>,
    /// The number of the application (this client's state on one host) in which the call ran.
    pub(crate) application: u64,
    /// A request for the same session that is pipelined after this call.
    pub(crate) follow_up: Option<Request<'static>>,
    pub(crate) follow_up_response: Vec<u8>,
}

impl<'a> Call<'a> {
    pub fn new(function: Function, request: Request<'a>, session: Option<u64>) -> Call<'a> {
        Call {
            function,
            affects_operations: function.affects_operations(&request.words),
            request: Request { wants_trailer: true, ..request },
            session,
            init: None,
            unwrap: None,
            has_created_session_object: false,
            uses_session_object: false,
            argument_error: None,
            host: None,
            closed_at: 0,
            redirect: None,
            interrupted: Vec::new(),
            application: 0,
            follow_up: None,
            follow_up_response: Vec::new(),
        }
    }

    /// Returns whether the call uses its session's operation or search state on the host. Only one such call may run at
    /// a time in a session.
    pub(crate) fn needs_session_lock(&self) -> bool {
        self.affects_operations || self.function == Function::C_FindObjectsInit
    }

    /// Returns whether a second host may make this change while it is pending at the first. A second creation would
    /// conflict with the first, and could lose.
    fn is_idempotent_change(&self) -> bool {
        matches!(self.function, Function::C_SetAttributeValue | Function::C_DestroyObject)
    }

    pub(crate) fn retry(&self) -> Retry {
        match self.function.retry() {
            // A context-specific login cannot be retried on another host, because the operation that awaits the PIN
            // exists on only one.
            Retry::OnceElsewhere if self.affects_operations => Retry::Never,
            retry => retry,
        }
    }
}

impl ClientSlotState {
    /// Forgets all sessions, and the login and the session objects with them.
    pub(crate) fn clear_sessions(&mut self) {
        let ClientSlotState { logins, generation, changes, saved, was_initially_present, .. } =
            std::mem::take(self);
        *self = ClientSlotState {
            logins,
            generation: generation + 1,
            changes,
            saved,
            was_initially_present,
            ..ClientSlotState::default()
        };
    }
}

impl Slot {
    pub fn new(config: RemoteSlot, check_allocation: AllocationCheck) -> Slot {
        let hosts = LoadBalancer::new(config.clone(), check_allocation);
        let (state, recovery, login_change) = Default::default();
        Slot {
            config,
            check_allocation,
            hosts,
            state,
            recovery,
            login_change,
            idempotency_keys: IdempotencyKeyGenerator::default(),
        }
    }

    /// Returns the slot for a forked child. It inherits everything except the connections and the server-side state.
    pub fn for_child(&self) -> Slot {
        let parent = locked(&self.state);
        let sessions = parent.sessions.iter().map(|(number, session)| (*number, session.for_child()));
        let state = ClientSlotState {
            sessions: sessions.collect(),
            login: parent.login.clone(),
            logins: parent.logins,
            has_lost_login: parent.has_lost_login,
            objects: parent.objects.for_child(),
            changes: parent.changes.for_child(),
            saved: parent.saved.iter().map(|saved| Arc::new(saved.for_child())).collect(),
            was_initially_present: parent.was_initially_present,
            ..ClientSlotState::default()
        };
        Slot {
            config: self.config.clone(),
            check_allocation: self.check_allocation,
            hosts: self.hosts.for_child(),
            state: Mutex::new(state),
            recovery: RecoveryLocks::default(),
            login_change: Mutex::default(),
            idempotency_keys: self.idempotency_keys.for_child(),
        }
    }

    /// Locks the slot's state. Hold the returned guard across a `fork`, so that the child inherits a consistent state
    /// that no other thread has locked.
    pub fn fork_guard(&self) -> MutexGuard<'_, ClientSlotState> {
        locked(&self.state)
    }

    /// Returns whether the token is present. The token stays present while its service restarts.
    pub fn is_present(&self) -> bool {
        let is_present = self.hosts.is_token_present(|host| self.connect_ahead(host));
        locked(&self.state).was_initially_present.get_or_insert(is_present);
        is_present
    }

    /// Returns whether to report the token as removable (CKF_REMOVABLE_DEVICE). That is true only if the token was
    /// absent when the program started. NSS and Java poll only for removable tokens, so they need the flag to find the
    /// token later. Otherwise the flag is harmful, because they discard their keys whenever a removable token
    /// disappears.
    pub fn is_removable(&self) -> bool {
        locked(&self.state).was_initially_present == Some(false)
    }

    /// Closes this client's sessions and logins on all hosts, without waiting for responses, and clears the local
    /// state.
    pub fn disconnect(&self) {
        let mut last = Writer::default();
        build_request(Function::C_CloseAllSessions, vec![self.config.service_slot], 0).write(&mut last);
        self.hosts.services().for_each(|service| service.end_application(last.written()));
        self.wipe();
    }

    /// Discards the sessions and the login in this process only.
    pub fn wipe(&self) {
        *locked(&self.state) = ClientSlotState::default();
    }

    /// Executes a PKCS#11 call, and returns its return value.
    pub fn execute(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let calls = match call.session {
            Some(number) => Some(Arc::clone(&locked(&self.state).session(number)?.calls)),
            None => None,
        };
        if self.try_defer_destruction(call) {
            return Ok(CKR_OK);
        }
        if matches!(
            call.function,
            Function::C_DestroyObject | Function::C_SetAttributeValue | Function::C_GetSessionValidationFlags
        ) {
            self.send_deferred_calls();
        }
        let _exclusive = calls.as_deref().filter(|_| call.needs_session_lock()).map(locked);
        match call.function {
            Function::C_Login | Function::C_LoginUser => self.log_in(call, deliver),
            Function::C_Logout => self.log_out(),
            Function::C_SetPIN | Function::C_InitPIN => self.change_pin(call, deliver),
            Function::C_FindObjectsInit => self.search(call, deliver),
            Function::C_GetOperationState => self.save_state(call, deliver),
            Function::C_SetOperationState => self.restore_state(call, deliver),
            // Check locally: the service may not know about the client's sessions yet.
            Function::C_InitToken if self.session_counts().0 > 0 => {
                Err(call.argument_error.unwrap_or(Error::SessionExists))
            }
            Function::C_InitToken => {
                self.close_sessions_opened_ahead();
                self.call(call, deliver)
            }
            _ if self.try_answer_locally(call, deliver)? => Ok(CKR_OK),
            _ => self.call(call, deliver),
        }
    }

    /// Sends a call, and retries as far as [`Call::retry`] allows until a host responds.
    pub(crate) fn call(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let returned = self.call_with_retries(call, deliver);
        if call.function.may_invalidate_keys() && !call.affects_operations {
            locked(&self.state).record_possible_key_change(call, returned);
        }
        // A client-side error ends the operation like any other error, so that the program can start a new one.
        if let (Err(_), Some(number), Class::Operation(kinds, step)) =
            (returned, call.session, call.function.class())
            && step != OperationStep::Init
        {
            locked(&self.state).session(number)?.end_operations(kinds);
        }
        returned
    }

    fn call_with_retries(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        if call.function.class() == Class::Create {
            call.request.idempotency_key = self.idempotency_keys.next_key();
        }
        let (mut change, mut backoff) = (ChangeAttempts::default(), RetryBackoff::new(&self.hosts));
        loop {
            let route = self.route(call)?;
            let attempted = self.attempt_call(call, route, deliver);
            let required_host = call.host.take().filter(|_| call.closed_at == 0 || change.tried != 0);
            if call.redirect.is_some() {
                call.host = call.redirect.take();
                continue;
            }
            change.is_pending |= matches!(attempted, Ok(CKR_PENDING)) && call.is_idempotent_change();
            let error = match attempted {
                Ok(CKR_OBJECT_HANDLE_INVALID)
                    if call.retry() == Retry::UnlessGone
                        && (change.is_pending || !call.interrupted.is_empty()) =>
                {
                    return Ok(CKR_OK);
                }
                Ok(CKR_OK) => {
                    self.leave_unused_hosts(route.host);
                    return Ok(CKR_OK);
                }
                Ok(code) if code != CKR_TOKEN_WRITE_PROTECTED && !change.is_pending => return Ok(code),
                Err(CallError::Declined(availability)) if required_host.is_none() || change.tried == 0 => {
                    call.host = required_host.filter(|host| self.hosts.is_usable(*host));
                    self.handle_decline(route.host, availability)?
                }
                // This host cannot complete the change.
                Ok(_) | Err(CallError::Declined(_)) => {
                    change.tried |= 1 << route.host;
                    call.host = self.find_alternative_host(call, &mut change);
                    match call.host {
                        Some(_) => continue,
                        None if change.is_pending => return Ok(CKR_PENDING),
                        None => return Ok(CKR_TOKEN_WRITE_PROTECTED),
                    }
                }
                Err(CallError::Refused(error)) => return Err(error),
                Err(CallError::ApplicationEnded) => Error::DeviceRemoved,
                Err(CallError::Unreachable(error)) => error,
                Err(CallError::OutcomeUnknown(error)) => self.check_may_resend(call, route.host, error)?,
            };
            let may_retry = backoff.wait();
            if change.is_pending {
                // The host that has the pending change would report a repetition as complete.
                call.host = self.find_alternative_host(call, &mut change).filter(|_| may_retry);
                if call.host.is_none() {
                    return Ok(CKR_PENDING);
                }
            } else if !may_retry {
                return Err(self.give_up(if call.session.is_some() { Error::DeviceRemoved } else { error }));
            }
        }
    }

    /// Returns the error of a call that found no host. A revoked client also closes its remaining connections.
    fn give_up(&self, error: Error) -> Error {
        let Some(reason) = self.hosts.revocation() else { return error };
        self.hosts.services().for_each(|service| service.end_application(&[]));
        error.because(reason)
    }

    /// Handles a declined call. Returns the error to report if retries do not help, or fails if no host is left.
    fn handle_decline(&self, host: usize, availability: Availability) -> Result<Error> {
        locked(&self.state).forget_host_responses();
        let has_other_host =
            || self.hosts.must_leave(host) || self.hosts.probe_failed_hosts() && self.hosts.must_leave(host);
        if availability == Availability::Refusing && !has_other_host() {
            return Err(Error::DeviceError.because(format_args!(
                "{} refuses calls, because it has been out of sync with its cluster for longer than its max_staleness, \
                 and no other host is available",
                self.hosts.service(host).address()
            )));
        }
        Ok(Error::DeviceRemoved)
    }

    /// Handles the loss of a response. Returns the error to report if retries do not help, or fails if the call must
    /// not be sent again.
    fn check_may_resend(&self, call: &Call<'_>, host: usize, error: Error) -> Result<Error> {
        let may_retry = match call.retry() {
            Retry::Never => false,
            Retry::OnceElsewhere => call.interrupted.len() == 1 && self.hosts.can_fail_over(host),
            Retry::Always | Retry::WithSameKey | Retry::UnlessGone => true,
        };
        if may_retry {
            return Ok(error);
        }
        Err(Error::DeviceError.because(format_args!(
            "{} got no response, so the service may or may not have executed it: {error}",
            call.function.name()
        )))
    }
}

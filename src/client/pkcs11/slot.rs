//! A remote slot: the program's state for a remote token, and the retry loop around each call.
//!
//! Programs do not recover from the loss of a server, so the client hides it from them. The client owns their sessions,
//! login, session objects and operations. A host has only state that the client can rebuild (see `recovery`).

use crate::cluster::{Affinity, HostIndex, HostSelector, HostSet, MAX_HOSTS};
use crate::pkcs11::accepted_calls::{AcceptedCalls, DataKeyArguments, InitArguments};
use crate::pkcs11::connection::CallError;
use crate::pkcs11::destruction::PendingDestructions;
use crate::pkcs11::hosts::{LoadBalancer, MachineId};
use crate::pkcs11::idempotency::IdempotencyKeyGenerator;
use crate::pkcs11::inherited_login::SealedLogin;
use crate::pkcs11::login::ClientLogin;
use crate::pkcs11::objects::SessionObjects;
use crate::pkcs11::operation_state::SavedOperationState;
use crate::pkcs11::prefetch::PrefetchCache;
use crate::pkcs11::read_your_writes::WriteTracker;
use crate::pkcs11::recovery::{RecoveryLocks, RemoteApplication, build_request};
use crate::pkcs11::retry::{Attempts, Decision, Situation};
use crate::pkcs11::sessions::{ClientSession, RemoteSession};
use cryptoki_sys::*;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::RemoteSlot;
use strongroom_model::object::Template;
use strongroom_protocol::function::{Class, Function, OperationStep, Retry};
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::notice::{Availability, REFUSAL_CAUSES};
use strongroom_protocol::response::Response;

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
    pub(crate) sessions: BTreeMap<u64, ClientSession>,
    /// Unused server-side sessions. The next session with the same flags takes one (see `remote_sessions`).
    pub(crate) spare: Vec<(CK_FLAGS, RemoteSession)>,
    pub(crate) applications: [Option<RemoteApplication>; MAX_HOSTS],
    pub(crate) login: Option<ClientLogin>,
    /// The parent's login, from a forked child's C_Initialize until it has logged in.
    pub(crate) inherited_login: Option<Arc<SealedLogin>>,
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
    pub(crate) home: Option<HostIndex>,
    /// The key-change counter. It is incremented after each call that may have changed a key or its permissions, which
    /// invalidates what the client has cached about keys.
    pub(crate) generation: u64,
    /// Read it through [`ClientSlotState::accepted_calls`], which notices a change of the login.
    pub(crate) accepted: AcceptedCalls,
    pub(crate) destructions: PendingDestructions,
    pub(crate) next_departure_check: Option<Instant>,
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
    /// For C_UnwrapKey and C_GenerateKey, their arguments, if they determine what the new key may do.
    pub data_key: Option<DataKeyArguments>,
    /// For C_FindObjectsInit, its template, if the result may be cached.
    pub issuer_search: Option<Template>,
    /// Whether this is C_EncryptInit for AES-GCM with an all-zero IV.
    pub has_zero_iv: bool,
    /// Whether the call is known to change no existing key. A new certificate on the token can finish a rotation.
    pub leaves_keys_unchanged: bool,
    /// Whether one of the call's arguments is a session object.
    pub uses_session_object: bool,
    /// An error in the call's arguments, which applies regardless of the session's state.
    pub argument_error: Option<Code>,
    /// Why hosts have refused the call. It returns their code as a number, because a newer host may have added that code.
    pub refusal: Option<Error>,
    /// The index of the host that the next attempt must go to. If `None`, the normal routing rules choose the host.
    pub(crate) host: Option<HostIndex>,
    /// The hosts that have refused the call because its key is not open there, or a record is damaged.
    pub(crate) refused_at: HostSet,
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
            data_key: None,
            issuer_search: None,
            has_zero_iv: false,
            leaves_keys_unchanged: false,
            uses_session_object: false,
            argument_error: None,
            refusal: None,
            host: None,
            refused_at: HostSet::NONE,
            interrupted: Vec::new(),
            application: 0,
            follow_up: None,
            follow_up_response: Vec::new(),
        }
    }

    /// Returns the error with this code, and the hosts' reasons.
    pub(crate) fn into_error(self, code: CK_RV) -> Error {
        self.refusal.into_iter().fold(Error::of(code), Error::after)
    }

    /// Returns whether the call uses its session's operation or search state on the host. Only one such call may run at
    /// a time in a session.
    pub(crate) fn needs_session_lock(&self) -> bool {
        self.affects_operations || self.function == Function::C_FindObjectsInit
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
        let ClientSlotState {
            logins,
            generation,
            changes,
            saved,
            was_initially_present,
            inherited_login,
            ..
        } = std::mem::take(self);
        *self = ClientSlotState {
            logins,
            generation: generation + 1,
            changes,
            saved,
            was_initially_present,
            inherited_login,
            ..ClientSlotState::default()
        };
    }
}

impl Slot {
    pub fn new(config: RemoteSlot, check_allocation: AllocationCheck) -> Slot {
        let hosts = LoadBalancer::new(HostSelector::new(config.clone(), Affinity::Process), check_allocation);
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
        let sessions = parent.program_sessions().map(|(number, session)| (*number, session.for_child()));
        let state = ClientSlotState {
            sessions: sessions.collect(),
            login: parent.login.clone(),
            inherited_login: parent.inherited_login.clone(),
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
            hosts: LoadBalancer::new(self.hosts.selector.for_child(), self.check_allocation),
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

    /// Returns whether to report the token as removable (CKF_REMOVABLE_DEVICE). By default, only if the token was
    /// absent when the program started. NSS and Java poll only for removable tokens, so they need the flag to find the
    /// token later. Otherwise the flag is harmful, because they discard their keys whenever a removable token
    /// disappears.
    pub fn is_removable(&self) -> bool {
        self.config.removable || locked(&self.state).was_initially_present == Some(false)
    }

    /// Closes this client's sessions and logins on all hosts, without waiting for responses, and clears the local
    /// state.
    pub fn disconnect(&self) {
        let mut last = MessageWriter::default();
        build_request(Function::C_CloseAllSessions, vec![self.config.service_slot], 0).write(&mut last);
        self.hosts.pools.iter().for_each(|service| service.end_application(last.written()));
        self.wipe();
    }

    /// Like [`Slot::disconnect`], but keeps what [`Slot::inherit_login`] takes.
    pub fn disconnect_in_child(&self) {
        let login = locked(&self.state).login_for_child();
        self.disconnect();
        locked(&self.state).inherited_login = login;
    }

    /// Lets a forked child resume the login that its parent has in the same slot.
    pub fn inherit_login<'a>(&self, mut parents: impl Iterator<Item = &'a Slot>) {
        let parent = parents.find(|parent| parent.config == self.config);
        let login = parent.and_then(|parent| locked(&parent.state).login_for_child());
        locked(&self.state).inherited_login = login;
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
        if call.must_follow_deferred_calls() {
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
                Err(Error::new(call.argument_error.unwrap_or(Code::SessionExists)))
            }
            Function::C_InitToken => {
                self.close_sessions_opened_ahead();
                self.call(call, deliver)
            }
            _ if self.try_answer_locally(call, deliver)? => Ok(CKR_OK),
            Function::C_SignInit if call.init.is_some() => {
                // Ask for the signature's length, which most programs query next.
                call.request.prefetch = Some(Vec::new());
                self.call(call, deliver)
            }
            _ => self.call(call, deliver),
        }
    }

    /// Sends a call, and retries as far as [`Call::retry`] allows until a host responds.
    pub(crate) fn call(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let returned = self.call_with_retries(call, deliver);
        if call.function.may_invalidate_keys() && !call.affects_operations {
            locked(&self.state).record_possible_key_change(call, &returned);
        }
        // A client-side error ends the operation like any other error, so that the program can start a new one.
        if let (Err(_), Some(number), Class::Operation(kinds, step)) =
            (&returned, call.session, call.function.class())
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
        let mut attempts = Attempts::default();
        loop {
            let route = self.route(call)?;
            let outcome = self.attempt_call(call, route, deliver);
            let required_host = call.host.take().filter(|_| call.refused_at.is_empty());
            let declined = match outcome {
                Ok(CKR_OK) => {
                    self.leave_unused_hosts(route.host);
                    return Ok(CKR_OK);
                }
                Err(CallError::Declined(availability)) => Some(availability),
                _ => None,
            };
            let decision = attempts.decide(call.function, call.retry(), outcome, self.situation(route.host));
            if let (Some(availability), Decision::Repeat(_) | Decision::GiveUp(_)) = (declined, &decision) {
                call.host = required_host.filter(|host| self.hosts.is_usable(*host));
                self.handle_decline(route.host, availability)?;
            }
            if let Some(result) = self.carry_out(decision, call) {
                return result;
            }
        }
    }

    pub(crate) fn situation(&self, host: HostIndex) -> Situation {
        let selector = &self.hosts.selector;
        Situation {
            now: Instant::now(),
            host,
            other_hosts: if selector.is_revoked() { 0 } else { selector.count() - 1 },
            can_fail_over: selector.view(host).can_fail_over,
            is_worth_waiting: selector.is_worth_waiting(),
        }
    }

    /// Returns the call's result, or prepares its next attempt.
    fn carry_out(&self, decision: Decision, call: &mut Call<'_>) -> Option<Result<CK_RV>> {
        match decision {
            Decision::Return(result) => return Some(result),
            Decision::Repeat(delay) => std::thread::sleep(delay),
            Decision::RepeatAt(host) => call.host = Some(host),
            Decision::RepeatElsewhere { delay, excluded, otherwise } => {
                std::thread::sleep(delay);
                let is_pinned = call.uses_session_object && locked(&self.state).objects_are_pinned;
                if !call.affects_operations && !is_pinned {
                    call.host = self.hosts.selector.find_other_host(excluded, Duration::ZERO, |_| true);
                }
                return call.host.is_none().then_some(Ok(otherwise));
            }
            Decision::GiveUp(error) => {
                return Some(Err(self.give_up(if call.session.is_some() {
                    error.recode(Code::DeviceRemoved)
                } else {
                    error
                })));
            }
            Decision::OutcomeUnknown(error) => {
                return Some(Err(Error::DeviceError
                    .because(format_args!(
                        "{} got no response, so the service may or may not have executed it: {error}",
                        call.function.name()
                    ))
                    .after(error)));
            }
        }
        None
    }

    /// Returns the error of a call that found no host. A revoked client also closes its remaining connections.
    fn give_up(&self, error: Error) -> Error {
        let selector = &self.hosts.selector;
        let Some(reason) = selector.is_revoked().then(|| selector.refusal()).flatten() else { return error };
        self.hosts.pools.iter().for_each(|service| service.end_application(&[]));
        error.because(reason)
    }

    /// Handles a declined call. Fails if no host is left.
    fn handle_decline(&self, host: HostIndex, availability: Availability) -> Result<()> {
        locked(&self.state).forget_host_responses();
        let selector = &self.hosts.selector;
        let has_other_host = || {
            selector.must_leave(host)
                || selector.is_any_responding(selector.failed_hosts()) && selector.must_leave(host)
        };
        if availability == Availability::Refusing && !has_other_host() {
            return Err(Error::DeviceError.because(format_args!(
                "{} refuses calls, because {REFUSAL_CAUSES}, and no other host is available",
                selector.address(host)
            )));
        }
        Ok(())
    }
}

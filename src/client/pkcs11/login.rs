//! Login state on the client. The client keeps a secret with which it can resume the login at any host, without the
//! PIN.

use crate::cluster::{HostIndex, MAX_HOSTS};
use crate::pkcs11::connection::{
    CallError, ConnectionPool, RequestBatch, Tolerance, host_index_of_application,
};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::inherited_login::{PresentedPin, SealedLogin};
use crate::pkcs11::objects::ReportedObject;
use crate::pkcs11::recovery::{
    AttemptResult, PLACEHOLDER_BUFFER_ADDRESS, RemoteApplication, build_request, build_request_with_input,
};
use crate::pkcs11::routing::Route;
use crate::pkcs11::slot::{Call, ClientSlotState, OutputCallback, Slot};
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::response::Response;

/// The program's current login, which all its sessions share.
#[derive(Clone)]
pub(crate) struct ClientLogin {
    /// CKU_SO or CKU_USER.
    user_type: CK_USER_TYPE,
    /// The secret with which the client can restore this login on any host without the PIN. `None` if the service does
    /// not support that.
    secret: Option<Vec<u8>>,
    /// For forked children. Only a user's login has it.
    sealed: Option<Arc<SealedLogin>>,
    /// The sequence number of this login, starting at 1. A PIN change also gets a new number.
    number: u64,
    /// The sequence number of the original login, before any PIN change. `None` until the login is recorded.
    first_number: Option<u64>,
    check: LoginCheckSchedule,
}

impl ClientLogin {
    /// [`ClientSlotState::set_login`] gives it its numbers.
    fn new(user_type: CK_USER_TYPE) -> ClientLogin {
        let check = LoginCheckSchedule::from_now();
        ClientLogin { user_type, secret: None, sealed: None, number: 0, first_number: None, check }
    }

    pub(crate) fn is_resumable(&self) -> bool {
        self.secret.is_some()
    }
}

/// C_GetSessionInfo asks the service whether the login is still valid if no host has responded for this long.
pub const IDLE_LOGIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often C_GetSessionInfo asks the service whether the login is still valid, while the program keeps making other
/// calls. The interval can be long, because calls that use a private key fail anyway once the login has ended.
const BUSY_LOGIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LOGIN_CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// If a login check gets no response, the next check is delayed by the time spent waiting times this factor.
const LOGIN_CHECK_BACKOFF_FACTOR: u32 = 16;

/// Determines when C_GetSessionInfo next checks with a host whether the login has ended.
#[derive(Clone, Copy)]
struct LoginCheckSchedule {
    last_check: Instant,
    last_response: Instant,
    not_before: Instant,
}

impl LoginCheckSchedule {
    fn from_now() -> LoginCheckSchedule {
        let now = Instant::now();
        LoginCheckSchedule { last_check: now, last_response: now, not_before: now }
    }

    fn is_due(&self) -> bool {
        let now = Instant::now();
        let due =
            (self.last_response + IDLE_LOGIN_CHECK_INTERVAL).min(self.last_check + BUSY_LOGIN_CHECK_INTERVAL);
        now >= due.max(self.not_before)
    }
}

impl ClientSlotState {
    /// Postpones the next login check, because a host has just responded to a call.
    pub(crate) fn postpone_login_check(&mut self) {
        if let Some(login) = &mut self.login {
            let now = Instant::now();
            (login.check.last_response, login.check.not_before) = (now, now);
        }
    }

    pub(crate) fn login_for_child(&self) -> Option<Arc<SealedLogin>> {
        self.login.as_ref().map_or(&self.inherited_login, |login| &login.sealed).clone()
    }

    /// Records the login that a call has made or renewed in this `application`.
    fn set_login(&mut self, application: u64, mut login: ClientLogin) -> Result<()> {
        self.logins += 1;
        login.number = self.logins;
        login.first_number.get_or_insert(login.number);
        login.check = LoginCheckSchedule::from_now();
        if let Some(application) = self.application(application) {
            application.login = Some(login.number);
        }
        // Another thread may have closed all sessions meanwhile.
        if self.sessions.is_empty() {
            return Err(Error::SessionHandleInvalid);
        }
        self.objects.record_login_change(application, false);
        self.login = Some(login);
        self.inherited_login = None;
        self.has_lost_login = false;
        Ok(())
    }

    pub(crate) fn user_type(&self) -> Option<CK_USER_TYPE> {
        self.login.as_ref().map(|login| login.user_type)
    }

    /// Returns whether a host has the same login state as the program. `application` identifies this client's state on
    /// that host.
    pub(crate) fn is_login_in_sync(&mut self, application: u64) -> bool {
        let own = self.login.as_ref().map(|login| login.number);
        self.application(application).and_then(|application| application.login) == own
    }

    /// Ends the login, and removes the private session objects. Set `is_lost` if the login ended without a C_Logout
    /// from the program. Operations that use private keys then stay active, so that their next call can report the lost
    /// login.
    fn end_login(&mut self, is_lost: bool) {
        (self.login, self.has_lost_login) = (None, is_lost);
        self.generation += 1;
        self.objects.remove_private();
        if !is_lost {
            self.end_private_operations();
        }
    }

    fn end_private_operations(&mut self) {
        self.sessions.values_mut().for_each(|session| session.end_operations(session.operations.private()));
    }

    /// Records that a host now has the login with this sequence `number`, or no login. `id` identifies this client's
    /// state on that host. The host has dropped the private objects and operations of the earlier login.
    fn set_application_login(&mut self, id: u64, number: Option<u64>) {
        let Some(application) = self.application(id) else { return };
        let had_login = std::mem::replace(&mut application.login, number).is_some();
        self.objects.record_login_change(id, had_login);
        for session in self
            .sessions
            .values_mut()
            .filter(|session| had_login && session.host == host_index_of_application(id))
        {
            let left = session.operations.mark_pending_replay(session.operations.private());
            session.schedule_cancellation_on_host(left);
        }
    }
}

impl Slot {
    /// Implements C_Login and C_LoginUser.
    pub(crate) fn log_in(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        if call.function.is_context_login(&call.request.words) {
            let code = self.call(call, deliver)?;
            if code == CKR_PIN_LOCKED {
                // This host has locked the PIN and logged the user out. Log the user out on all other hosts too.
                self.log_out_everywhere(false);
            }
            return Ok(code);
        }
        let _login_guard = locked(&self.login_change);
        let user_type = call.request.words.get(1).copied().unwrap_or_default();
        if call.argument_error.is_none() && matches!(user_type, CKU_SO | CKU_USER) {
            self.check_may_log_in(call.session, user_type)?;
        }
        let presented = PresentedPin::of(&call.request)
            .filter(|_| user_type == CKU_USER && call.argument_error.is_none());
        let session = call.session;
        let resume = |only_if_changed| {
            presented
                .map_or(Ok(false), |pin| self.resume_inherited_login(session, Some(pin), only_if_changed))
        };
        // A PIN that is still right makes a login of its own, which `login_hours` counts from now.
        if resume(true)? {
            return Ok(CKR_OK);
        }
        match self.call_and_store_login_secret(call, deliver, ClientLogin::new(user_type), presented)? {
            // The password has changed just now, or the service is too old to say so.
            CKR_PIN_INCORRECT if resume(false)? => Ok(CKR_OK),
            code => Ok(code),
        }
    }

    /// Logs the user in with the PIN from the slot's password file. Forked children can resume that login without it.
    pub fn log_in_from_file(&self, session: u64, pin: &[u8]) -> Result<()> {
        let words = vec![0, CKU_USER, PLACEHOLDER_BUFFER_ADDRESS, pin.len() as u64];
        let request = build_request_with_input(Function::C_Login, words, pin);
        let mut call = Call::new(Function::C_Login, request, Some(session));
        let code = self.execute_with_prefetch(&mut call, &mut |_| Ok(()))?;
        if code != CKR_OK {
            return Err(call.into_error(code));
        }
        if let Some(ClientLogin { sealed: Some(sealed), .. }) = &mut locked(&self.state).login {
            Arc::make_mut(sealed).without_pin = sealed.open(PresentedPin::of(&call.request));
        }
        Ok(())
    }

    /// Returns whether this forked child now has the login that its parent made from the password file.
    pub fn resume_without_pin(&self, session: u64) -> Result<bool> {
        locked(&self.state).session(session)?;
        let _login_guard = locked(&self.login_change);
        self.check_may_log_in(Some(session), CKU_USER)?;
        let resumed = self.resume_inherited_login(Some(session), None, false);
        locked(&self.state).prefetched.invalidate();
        resumed
    }

    /// Returns whether this forked child now has its parent's login.
    fn resume_inherited_login(
        &self,
        session: Option<u64>,
        presented: Option<PresentedPin<'_>>,
        only_if_changed: bool,
    ) -> Result<bool> {
        let Some(mut sealed) = locked(&self.state).inherited_login.clone() else { return Ok(false) };
        let Some(secret) = sealed.open(presented) else { return Ok(false) };
        if presented.is_some() {
            // This process's own children must present the PIN too.
            Arc::make_mut(&mut sealed).without_pin = None;
        }
        let words = match (only_if_changed, sealed.password_version) {
            (false, _) => vec![0, CKU_USER],
            (true, Some(version)) => vec![0, CKU_USER, version],
            (true, None) => return Ok(false),
        };
        let request = build_request_with_input(Function::RestoreLogin, words, &secret);
        let mut call = Call::new(Function::RestoreLogin, request, session);
        for _ in 0..MAX_HOSTS {
            let code = self.call(&mut call, &mut |_| Ok(()))?;
            if code == CKR_OK {
                let login = ClientLogin {
                    secret: Some(secret.clone()),
                    sealed: Some(sealed),
                    ..ClientLogin::new(CKU_USER)
                };
                return locked(&self.state).set_login(call.application, login).map(|()| true);
            } else if !self.avoids_lagging_host(code, call.application) {
                break;
            }
        }
        Ok(false)
    }

    /// Turns to another host if the user or their password has not been replicated to this one yet, or its clock is ahead.
    fn avoids_lagging_host(&self, code: CK_RV, application: u64) -> bool {
        if !matches!(code, CKR_PENDING | CKR_FUNCTION_FAILED) {
            return false;
        }
        let has_other = self.hosts.try_avoid(application);
        if !has_other {
            // No host is better than the others.
            self.hosts.stop_avoiding();
        }
        has_other
    }

    /// Checks that the client's sessions and login state allow this login. These checks do not send the PIN, so they
    /// are safe to retry.
    fn check_may_log_in(&self, session: Option<u64>, user_type: CK_USER_TYPE) -> Result<()> {
        self.verify_login(session, None)?;
        // An SO login needs all read-only server-side sessions closed, including those that are being opened.
        let _sessions = (user_type == CKU_SO).then(|| self.recovery.lock_all_sessions());
        let mut state = locked(&self.state);
        match state.user_type() {
            Some(present) if present == user_type => return Err(Error::UserAlreadyLoggedIn),
            Some(_) => return Err(Error::UserAnotherAlreadyLoggedIn),
            None if state.has_lost_login => state.end_private_operations(),
            None => {}
        }
        if user_type == CKU_SO {
            if state.sessions.values().any(|session| session.flags & CKF_RW_SESSION == 0) {
                return Err(Error::SessionReadOnlyExists);
            }
            let read_only = state.spare.extract_if(.., |(flags, _)| *flags & CKF_RW_SESSION == 0);
            let read_only = read_only.map(|(_, remote)| remote).collect();
            drop(state);
            self.close_remote_sessions(read_only);
        }
        Ok(())
    }

    /// Implements C_SetPIN and C_InitPIN. A PIN change may replace the user's keys, so the client also fetches a new
    /// secret for restoring the login on other hosts.
    pub(crate) fn change_pin(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let _login_guard = locked(&self.login_change);
        let login = locked(&self.state).login.clone();
        match login {
            Some(login) => self.call_and_store_login_secret(call, deliver, login, None),
            None => self.call(call, deliver),
        }
    }

    /// Makes a call that logs in or changes a PIN, and fetches the secret for restoring that login in the same round
    /// trip. With `presented`, forked children can resume the login.
    fn call_and_store_login_secret(
        &self,
        call: &mut Call<'_>,
        deliver: OutputCallback<'_>,
        mut login: ClientLogin,
        presented: Option<PresentedPin<'_>>,
    ) -> Result<CK_RV> {
        call.follow_up = Some(Request {
            wants_trailer: true,
            ..build_request(Function::KeepLogin, vec![0, PLACEHOLDER_BUFFER_ADDRESS], 0)
        });
        let code = self.call(call, deliver)?;
        if code != CKR_OK {
            return Ok(code);
        }
        let kept = Response::parse(&call.follow_up_response).ok().filter(|response| response.code == CKR_OK);
        let output_at = |address| kept.as_ref()?.output_at(address);
        login.secret = output_at(0).map(<[u8]>::to_vec);
        if let Some((presented, secret)) = presented.zip(output_at(0)) {
            let version = output_at(PLACEHOLDER_BUFFER_ADDRESS)
                .and_then(<[u8]>::first_chunk)
                .copied()
                .map(u64::from_le_bytes);
            login.sealed = SealedLogin::new(presented, secret, version).ok().map(Arc::new);
        }
        let mut state = locked(&self.state);
        state.set_login(call.application, login)?;
        let resealed =
            kept.iter().flat_map(|response| &response.trailer).flat_map(|trailer| &trailer.objects);
        state.store_objects(
            call,
            resealed
                .map(|object| ReportedObject::from_encrypted_copy(object, self.check_allocation))
                .collect(),
            true,
        );
        Ok(CKR_OK)
    }

    /// Makes a host's login state match the program's: ends any outdated login there, then restores the current login.
    /// `id` identifies this client's state on that host. The caller must hold that host's recovery lock.
    pub(crate) fn sync_login_to_host(&self, id: u64) -> AttemptResult<()> {
        let (application, login) = {
            let mut state = locked(&self.state);
            if state.is_login_in_sync(id) {
                return Ok(());
            }
            (*state.application(id).ok_or(CallError::ApplicationEnded)?, state.login.clone())
        };
        let to = Destination::Application(id);
        if application
            .login
            .is_some_and(|remote| login.as_ref().is_none_or(|login| Some(remote) < login.first_number))
        {
            self.send_cleanup(
                id,
                &[build_request(Function::C_Logout, vec![application.anchor_session], 0)],
                |_| {},
            )?;
            locked(&self.state).set_application_login(id, None);
        }
        let Some(login) = login else { return Ok(()) };
        let words = vec![application.anchor_session, login.user_type];
        let code = match &login.secret {
            Some(secret) => {
                self.send_request(to, &build_request_with_input(Function::RestoreLogin, words, secret))?
            }
            None => CKR_USER_NOT_LOGGED_IN,
        };
        if self.avoids_lagging_host(code, id) {
            return Err(CallError::ApplicationEnded);
        }
        let mut state = locked(&self.state);
        match code {
            CKR_OK => state.set_application_login(id, Some(login.number)),
            // The host still has the login from before a PIN change. That login remains valid, so just record it as
            // current.
            CKR_USER_ALREADY_LOGGED_IN => {
                state.application(id).into_iter().for_each(|remote| remote.login = Some(login.number));
            }
            // A transient failure, such as a lack of resources. A retry may succeed.
            CKR_FUNCTION_FAILED | CKR_HOST_MEMORY | CKR_DEVICE_MEMORY | CKR_DEVICE_ERROR | CKR_PENDING => {
                self.hosts.stop_avoiding();
                return Err(CallError::Unreachable(Error::of(code)));
            }
            _ if state.login.as_ref().is_some_and(|now| now.number == login.number) => {
                state.end_login(true);
                log::warn!("{LOGIN_LOST_MESSAGE}");
            }
            _ => {}
        }
        Ok(())
    }

    /// Ends the login in the client and at every host that has it.
    fn log_out_everywhere(&self, is_lost: bool) {
        locked(&self.state).end_login(is_lost);
        let _sessions = self.recovery.keep_sessions_open();
        for host in 0..self.hosts.pools.len() {
            // Take the lock first, because another thread may be restoring the login on this host.
            let _host = self.recovery.lock_host(host);
            let application = locked(&self.state).applications[host];
            let Some(application) = application.filter(|one| one.login.is_some()) else { continue };
            // Ignore errors: a failure means that the host has already discarded this client's state, including the
            // login.
            let _ = self.sync_login_to_host(application.id).inspect_err(CallError::log);
        }
        self.hosts.pools.iter().for_each(ConnectionPool::close_resumable_login_connections);
    }

    /// Implements C_Logout. Does not wait for unreachable services.
    pub(crate) fn log_out(&self) -> Result<CK_RV> {
        let _login_guard = locked(&self.login_change);
        let mut state = locked(&self.state);
        state.inherited_login = None;
        if state.login.is_none() && !state.has_lost_login {
            return Err(Error::UserNotLoggedIn);
        }
        drop(state);
        self.log_out_everywhere(false);
        Ok(CKR_OK)
    }

    /// If the program is logged in, checks with a host that the login is still valid. An officer may have ended it.
    pub(crate) fn verify_login(&self, session: Option<u64>, host: Option<HostIndex>) -> Result<()> {
        let Some(before) = locked(&self.state).login.as_ref().map(|login| login.number) else {
            return Ok(());
        };
        let mut call = Call::new(Function::C_GetSessionInfo, build_session_info_request(0), session);
        call.host = host;
        let mut is_public = false;
        self.call(&mut call, &mut |response| {
            is_public = is_public_session_response(response);
            Ok(())
        })?;
        if is_public {
            self.mark_login_lost(before);
        }
        Ok(())
    }

    /// Like [`Slot::verify_login`], but for C_GetSessionInfo, which programs call often and rely on during an outage.
    /// It sends a request only when a check is due, never retries, and keeps the login if no host responds promptly.
    pub(crate) fn verify_login_if_due(&self, session: u64) {
        let (number, applications) = {
            let state = &mut *locked(&self.state);
            let Some(login) = state.login.as_mut().filter(|login| login.check.is_due()) else { return };
            login.check = LoginCheckSchedule::from_now();
            (login.number, state.applications)
        };
        let (start, mut is_public) = (Instant::now(), None);
        let mut read = |response: &Response<'_>| {
            is_public = Some(is_public_session_response(response));
            Ok(())
        };
        let is_usable = |application: &RemoteApplication| {
            application.login == Some(number)
                && self.hosts.has_application(application.id)
                && !self.hosts.selector.must_leave(host_index_of_application(application.id))
        };
        let connected = applications.into_iter().flatten().find(is_usable);
        if let Some(application) = connected {
            let (host, mut message) = (host_index_of_application(application.id), MessageWriter::default());
            build_session_info_request(application.anchor_session).write(&mut message);
            let accepted =
                self.hosts.accepted_availability(self.hosts.selector.view(host), Tolerance::RunningWork);
            let query = RequestBatch { messages: message.written(), count: 1, accepted };
            self.hosts.pools[host].send_query(application.id, query, LOGIN_CHECK_TIMEOUT, |answer| {
                read(&Response::parse(answer?)?)
            });
        }
        // No connected host has the program's login, for example after a restart or a fork. Restore the login on a
        // healthy host to find out whether it is still valid.
        if !connected.as_ref().is_some_and(is_usable)
            && let Some(host) = self.hosts.selector.find_healthy_host()
        {
            let mut call =
                Call::new(Function::C_GetSessionInfo, build_session_info_request(0), Some(session));
            let _ = self
                .attempt_call(
                    &mut call,
                    Route { host, needs_objects: false, tolerance: Tolerance::RunningWork },
                    &mut read,
                )
                .inspect_err(CallError::log);
        }
        if is_public == Some(true) {
            self.mark_login_lost(number);
        } else if let Some(login) = &mut locked(&self.state).login {
            login.check = LoginCheckSchedule::from_now();
            if is_public.is_none() {
                login.check.not_before +=
                    (start.elapsed() * LOGIN_CHECK_BACKOFF_FACTOR).max(BUSY_LOGIN_CHECK_INTERVAL);
            }
        }
    }

    /// Ends the login with this sequence number on all hosts, after one host has reported that it is no longer valid.
    /// Does nothing if another thread has logged in again since.
    fn mark_login_lost(&self, number: u64) {
        if locked(&self.state).login.as_ref().is_some_and(|login| login.number == number) {
            self.log_out_everywhere(true);
        }
    }
}

fn build_session_info_request(remote_session: u64) -> Request<'static> {
    build_request(
        Function::C_GetSessionInfo,
        vec![remote_session, PLACEHOLDER_BUFFER_ADDRESS],
        size_of::<CK_SESSION_INFO>(),
    )
}

fn is_public_session_response(session_info: &Response<'_>) -> bool {
    let info = session_info.output_at(PLACEHOLDER_BUFFER_ADDRESS).unwrap_or_default();
    let state = info.get(std::mem::offset_of!(CK_SESSION_INFO, state)..).and_then(<[u8]>::first_chunk);
    matches!(
        state.map(|state| u64::from_le_bytes(*state)),
        Some(CKS_RO_PUBLIC_SESSION | CKS_RW_PUBLIC_SESSION)
    )
}

pub(super) const LOGIN_LOST_MESSAGE: &str = "the login has ended: it expired, an officer ended it, or the user was locked, deleted or given new keys; log in \
 again, or restart the program";

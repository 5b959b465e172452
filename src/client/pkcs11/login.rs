//! The program's login. The client keeps a secret that restores it at any host, without the PIN.

use crate::pkcs11::connection::{Missed, Service, host_of};
use crate::pkcs11::function::Function;
use crate::pkcs11::hosts::To;
use crate::pkcs11::objects::Reported;
use crate::pkcs11::recovery::{Application, Attempt, SCRATCH, request, request_with};
use crate::pkcs11::response::Response;
use crate::pkcs11::routing::Route;
use crate::pkcs11::slot::{Call, Deliver, Slot, State};
use crate::protocol::{CATCHING_UP, Request, Writer};
use cryptoki_sys::*;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;

/// Who is logged in, for all sessions.
#[derive(Clone)]
pub(crate) struct Login {
    /// CKU_SO or CKU_USER.
    user_type: CK_USER_TYPE,
    /// What restores the login. `None`: the service keeps no logins.
    secret: Option<Vec<u8>>,
    /// Counts the program's logins from 1. A new PIN counts as one.
    number: u64,
    /// The number that it had before any new PIN.
    first_number: u64,
    check: CheckSchedule,
}

/// C_GetSessionInfo asks about the login if no call was answered for this long.
pub const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A busy program asks less often: its calls with private keys report the end of the login themselves.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// After a check without a response, the next one waits for this multiple of the time lost.
const CHECK_BACKOFF: u32 = 16;

/// When C_GetSessionInfo next asks a host whether the login has ended.
#[derive(Clone, Copy)]
struct CheckSchedule {
    last_check: Instant,
    last_response: Instant,
    not_before: Instant,
}

impl CheckSchedule {
    fn from_now() -> CheckSchedule {
        let now = Instant::now();
        CheckSchedule { last_check: now, last_response: now, not_before: now }
    }

    fn is_due(&self) -> bool {
        let now = Instant::now();
        let due = (self.last_response + IDLE_CHECK_INTERVAL).min(self.last_check + BUSY_CHECK_INTERVAL);
        now >= due.max(self.not_before)
    }
}

impl State {
    /// Notes that a host has answered one of the program's calls.
    pub(crate) fn postpone_login_check(&mut self) {
        if let Some(login) = &mut self.login {
            let now = Instant::now();
            (login.check.last_response, login.check.not_before) = (now, now);
        }
    }

    pub(crate) fn user_type(&self) -> Option<CK_USER_TYPE> {
        self.login.as_ref().map(|login| login.user_type)
    }

    /// Whether an application has the program's present login, or has none as the program.
    pub(crate) fn has_login(&mut self, application: u64) -> bool {
        let own = self.login.as_ref().map(|login| login.number);
        self.application(application).and_then(|application| application.login) == own
    }

    /// Ends the login, and the private session objects with it. `is_lost`: the program did not ask for this. Its private
    /// operations then stay, so that their next call can report it.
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

    /// Notes that an application's login was replaced. It has dropped what was private under the earlier one.
    fn set_login_at(&mut self, id: u64, number: Option<u64>) {
        let Some(application) = self.application(id) else { return };
        let had_login = std::mem::replace(&mut application.login, number).is_some();
        self.objects.login_changed_at(id, had_login);
        for session in self.sessions.values_mut().filter(|session| had_login && session.host == host_of(id)) {
            let left = session.operations.make_pending(session.operations.private());
            session.cancel_at_host(left);
        }
    }
}

impl Slot {
    /// C_Login and C_LoginUser.
    pub(crate) fn log_in(&self, call: &mut Call<'_>, deliver: Deliver<'_>) -> Result<CK_RV> {
        if call.function.is_context_login(&call.request.words) {
            let code = self.call(call, deliver)?;
            if code == CKR_PIN_LOCKED {
                // That logs the user out, at the other hosts too.
                self.log_out_everywhere(false);
            }
            return Ok(code);
        }
        let _one_at_a_time = locked(&self.login_change);
        let user_type = call.request.words.get(1).copied().unwrap_or_default();
        if call.argument_error.is_none() && matches!(user_type, CKU_SO | CKU_USER) {
            self.check_may_log_in(call.session, user_type)?;
        }
        self.call_and_keep_login(call, deliver, user_type, None)
    }

    /// Makes the checks that depend on the client's sessions. They need no PIN, so they can be retried.
    fn check_may_log_in(&self, session: Option<u64>, user_type: CK_USER_TYPE) -> Result<()> {
        self.verify_login(session, None)?;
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
            let spare = std::mem::take(&mut state.spare);
            drop(state);
            spare.into_iter().for_each(|(_, remote)| self.close_remote(remote));
        }
        Ok(())
    }

    /// C_SetPIN and C_InitPIN. A new PIN may bring new keys, which the secret of the login must restore too.
    pub(crate) fn change_pin(&self, call: &mut Call<'_>, deliver: Deliver<'_>) -> Result<CK_RV> {
        let _one_at_a_time = locked(&self.login_change);
        let login = locked(&self.state).login.as_ref().map(|login| (login.user_type, login.first_number));
        match login {
            Some((user_type, first)) => self.call_and_keep_login(call, deliver, user_type, Some(first)),
            None => self.call(call, deliver),
        }
    }

    /// Makes a call, and asks for the secret of the resulting login in the same round trip. `first_number`: that of the login
    /// that continues, if it is no new one.
    fn call_and_keep_login(
        &self,
        call: &mut Call<'_>,
        deliver: Deliver<'_>,
        user_type: CK_USER_TYPE,
        first_number: Option<u64>,
    ) -> Result<CK_RV> {
        call.follow_up = Some(Request { wants_trailer: true, ..request(Function::KeepLogin, vec![0], 0) });
        let code = self.call(call, deliver)?;
        if code != CKR_OK {
            return Ok(code);
        }
        let kept = Response::parse(&call.follow_up_response).ok().filter(|response| response.code == CKR_OK);
        let secret = kept.as_ref().and_then(|response| response.output_at(0)).map(<[u8]>::to_vec);
        let mut state = locked(&self.state);
        state.logins += 1;
        let number = state.logins;
        if let Some(application) = state.application(call.application) {
            application.login = Some(number);
        }
        // Another thread may have closed all sessions meanwhile.
        if state.sessions.is_empty() {
            return Err(Error::SessionHandleInvalid);
        }
        state.objects.login_changed_at(call.application, false);
        let (first_number, check) = (first_number.unwrap_or(number), CheckSchedule::from_now());
        state.login = Some(Login { user_type, secret, number, first_number, check });
        state.has_lost_login = false;
        let sealed_again =
            kept.iter().flat_map(|response| &response.trailer).flat_map(|trailer| &trailer.objects);
        state.store_objects(
            call,
            sealed_again.map(|object| Reported::of(object, self.room_for)).collect(),
            true,
        );
        Ok(CKR_OK)
    }

    /// Gives an application the program's present login, if the service agrees, and ends any other there. The caller holds
    /// `recovery`.
    pub(crate) fn update_login(&self, id: u64) -> Attempt<()> {
        let (application, login) = {
            let mut state = locked(&self.state);
            if state.has_login(id) {
                return Ok(());
            }
            (*state.application(id).ok_or(Missed::Ended)?, state.login.clone())
        };
        let to = To::Application(id);
        if application
            .login
            .is_some_and(|there| login.as_ref().is_none_or(|login| there < login.first_number))
        {
            self.ask(to, &request(Function::C_Logout, vec![application.anchor], 0))?;
            locked(&self.state).set_login_at(id, None);
        }
        let Some(login) = login else { return Ok(()) };
        let words = vec![application.anchor, login.user_type];
        let code = match &login.secret {
            Some(secret) => self.ask(to, &request_with(Function::RestoreLogin, words, secret))?,
            None => CKR_USER_NOT_LOGGED_IN,
        };
        let mut state = locked(&self.state);
        match code {
            CKR_OK => state.set_login_at(id, Some(login.number)),
            // The login continues there under its new PIN.
            CKR_USER_ALREADY_LOGGED_IN => {
                state.application(id).into_iter().for_each(|there| there.login = Some(login.number));
            }
            // The host does not know the user or their password yet.
            CKR_PENDING if self.hosts.has_other(host_of(id)) => {
                self.hosts.give_up(id, CATCHING_UP);
                return Err(Missed::Ended);
            }
            // The service is short of something, and may agree the next time.
            CKR_FUNCTION_FAILED | CKR_HOST_MEMORY | CKR_DEVICE_MEMORY | CKR_DEVICE_ERROR | CKR_PENDING => {
                return Err(Missed::Absent(Error::of(code)));
            }
            _ if state.login.as_ref().is_some_and(|now| now.number == login.number) => {
                state.end_login(true);
                let _ = Error::UserNotLoggedIn.because(LOGIN_LOST);
            }
            _ => {}
        }
        Ok(())
    }

    /// Ends the login here, and at all hosts that have it.
    fn log_out_everywhere(&self, is_lost: bool) {
        locked(&self.state).end_login(is_lost);
        let _recovery = locked(&self.recovery);
        let applications = locked(&self.state).applications;
        for application in applications.into_iter().flatten().filter(|one| one.login.is_some()) {
            // If this fails, the application has ended.
            let _ = self.update_login(application.id);
        }
        self.hosts.services().for_each(Service::forget_login);
    }

    /// C_Logout. It waits for no service that is away.
    pub(crate) fn log_out(&self) -> Result<CK_RV> {
        let _one_at_a_time = locked(&self.login_change);
        let state = locked(&self.state);
        if state.login.is_none() && !state.has_lost_login {
            return Err(Error::UserNotLoggedIn);
        }
        drop(state);
        self.log_out_everywhere(false);
        Ok(CKR_OK)
    }

    /// Asks a host whether the program is still logged in, if it was. An officer may have ended the login.
    pub(crate) fn verify_login(&self, session: Option<u64>, host: Option<usize>) -> Result<()> {
        let Some(before) = locked(&self.state).login.as_ref().map(|login| login.number) else {
            return Ok(());
        };
        let mut call = Call::new(Function::C_GetSessionInfo, session_info_request(0), session);
        call.host = host;
        let mut is_public = false;
        self.call(&mut call, &mut |response| {
            is_public = shows_no_login(response);
            Ok(())
        })?;
        if is_public {
            self.lose_login(before);
        }
        Ok(())
    }

    /// As [`Slot::verify_login`], for C_GetSessionInfo: programs call that often, and rely on it during an outage. So this asks
    /// only when a check is due, never retries, and keeps the login if no host answers promptly.
    pub(crate) fn refresh_login(&self, session: u64) {
        let (number, applications) = {
            let state = &mut *locked(&self.state);
            let Some(login) = state.login.as_mut().filter(|login| login.check.is_due()) else { return };
            login.check = CheckSchedule::from_now();
            (login.number, state.applications)
        };
        let (begun, mut is_public) = (Instant::now(), None);
        let mut read = |response: &Response<'_>| {
            is_public = Some(shows_no_login(response));
            Ok(())
        };
        let is_usable =
            |application: &Application| application.login == Some(number) && self.hosts.has(application.id);
        let connected = applications.into_iter().flatten().find(is_usable);
        if let Some(application) = connected
            && let Some(service) = self.hosts.services().nth(host_of(application.id))
        {
            let mut message = Writer::default();
            session_info_request(application.anchor).write(&mut message);
            service.query(application.id, message.written(), CHECK_TIMEOUT, |answer| {
                read(&Response::parse(answer?)?)
            });
        }
        // After a restart or a fork, restoring the login shows whether it is valid.
        if !connected.as_ref().is_some_and(is_usable)
            && let Some(host) = self.hosts.responsive()
        {
            let mut call = Call::new(Function::C_GetSessionInfo, session_info_request(0), Some(session));
            let _ = self.attempt(&mut call, Route { host, needs_objects: false }, &mut read);
        }
        if is_public == Some(true) {
            self.lose_login(number);
        } else if let Some(login) = &mut locked(&self.state).login {
            login.check = CheckSchedule::from_now();
            if is_public.is_none() {
                login.check.not_before += (begun.elapsed() * CHECK_BACKOFF).max(BUSY_CHECK_INTERVAL);
            }
        }
    }

    /// Ends the login with this number, which a host no longer has. Another thread may have logged in meanwhile.
    fn lose_login(&self, number: u64) {
        if locked(&self.state).login.as_ref().is_some_and(|login| login.number == number) {
            self.log_out_everywhere(true);
        }
    }
}

fn session_info_request(remote_session: u64) -> Request<'static> {
    request(Function::C_GetSessionInfo, vec![remote_session, SCRATCH], size_of::<CK_SESSION_INFO>())
}

fn shows_no_login(session_info: &Response<'_>) -> bool {
    let info = session_info.output_at(SCRATCH).unwrap_or_default();
    let state = info.get(std::mem::offset_of!(CK_SESSION_INFO, state)..).and_then(<[u8]>::first_chunk);
    matches!(
        state.map(|state| u64::from_le_bytes(*state)),
        Some(CKS_RO_PUBLIC_SESSION | CKS_RW_PUBLIC_SESSION)
    )
}

const LOGIN_LOST: &str = "the login has ended: by an officer or its time limit, or because the user got new keys, or was locked \
    or deleted; log in again, or restart the program";

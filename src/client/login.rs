//! The login of a program, which comes back after its service ended, and goes along to other hosts.

use crate::connection::{Missed, Service, host_of};
use crate::error::{Error, Result};
use crate::hosts::To;
use crate::lock::locked;
use crate::protocol::{self, CATCHING_UP, Given, KEEP_LOGIN, LOG_IN_AGAIN, Request};
use crate::recovery::{PLACE, request};
use crate::sessions::Twin;
use crate::slot::{Call, Slot, State};
use cryptoki_sys::*;
use std::result::Result as Outcome;

/// Who is logged in, for all sessions.
#[derive(Clone)]
pub struct Login {
    /// CKU_SO or CKU_USER.
    pub user_type: CK_USER_TYPE,
    /// What brings the login back. `None`: the service keeps no logins.
    secret: Option<Vec<u8>>,
    /// Counts the program's logins from 1. A new password counts as one.
    number: u64,
    /// The number that it had before any new password.
    began_as: u64,
}

impl State {
    /// The login ended. `is_lost`: not by the program, which must hear of it.
    fn end_login(&mut self, is_lost: bool) {
        (self.login, self.has_lost_login) = (None, is_lost);
        self.objects.retain(|object| !object.is_of_login);
    }

    /// The number of the login that an application has.
    fn login_in(&self, application: u64) -> Option<u64> {
        self.logins_at[host_of(application)].filter(|(its, _)| *its == application).map(|(_, number)| number)
    }

    /// Whether an application has the program's present login, or none as the program.
    pub(crate) fn has_login(&self, application: u64) -> bool {
        self.login_in(application) == self.login.as_ref().map(|login| login.number)
    }
}

impl Slot {
    /// C_Login and C_LoginUser. The service keeps the login for this program.
    pub fn log_in(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let user_type = call.request.words.get(1).copied().unwrap_or_default();
        if user_type == CKU_CONTEXT_SPECIFIC {
            call.function.is_of_operation = true;
            let code = self.call(call, take)?;
            if code == CKR_PIN_LOCKED {
                // That logs the user out, at the other hosts too.
                self.log_out_everywhere(true);
            }
            return Ok(code);
        }
        // Whoever is logged in needs no PIN for this answer, so it can be asked for again.
        self.look_for_login(call.session, None)?;
        let lengths =
            call.request.words.iter().skip(3).step_by(2).fold(0, |sum: u64, one| sum.saturating_add(*one));
        // Arguments that make no sense have their own answer.
        let is_sound = lengths == call.request.content() as u64;
        if let Some(present) = &locked(&self.state).login
            && is_sound
        {
            let is_same = present.user_type == user_type;
            return Err(if is_same { Error::UserAlreadyLoggedIn } else { Error::UserAnotherAlreadyLoggedIn });
        }
        if user_type == CKU_SO {
            let (all, can_write) = self.session_counts();
            if all > can_write {
                return Err(Error::SessionReadOnlyExists);
            }
            let spare = std::mem::take(&mut locked(&self.state).spare);
            spare.into_iter().for_each(|(_, twin)| self.close(twin));
        }
        let code = self.call_and_keep(call, take)?;
        if code == CKR_OK {
            self.keep(call, user_type, None);
        }
        Ok(code)
    }

    /// C_SetPIN and C_InitPIN: a new password may bring new keys, which the login that is kept must have, too.
    pub fn change_pin(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let login = locked(&self.state).login.clone();
        let Some(login) = login else { return self.call(call, take) };
        let code = self.call_and_keep(call, take)?;
        if code == CKR_OK {
            self.keep(call, login.user_type, Some(login.began_as));
        }
        Ok(code)
    }

    fn call_and_keep(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        call.also = vec![request(KEEP_LOGIN, vec![0], 0)];
        self.call(call, take)
    }

    /// Remembers who is logged in, with the service's secret. `began_as`: the login that goes on, if it is no new one.
    fn keep(&self, call: &Call<'_>, user_type: CK_USER_TYPE, began_as: Option<u64>) {
        let kept = call.answers.first().and_then(|answer| protocol::answered(answer).ok());
        let secret =
            kept.filter(|(code, _)| *code == CKR_OK).and_then(|(_, pieces)| Some(pieces.first()?.1.to_vec()));
        let mut state = locked(&self.state);
        state.logins += 1;
        let number = state.logins;
        let login = Login { user_type, secret, number, began_as: began_as.unwrap_or(number) };
        (state.login, state.has_lost_login) = (Some(login), false);
        state.logins_at[host_of(call.application)] = Some((call.application, number));
    }

    /// Gives the application of a twin the program's present login, if the service agrees, and ends any other there. The caller
    /// holds `coming_back`.
    pub(crate) fn bring_login(&self, twin: Twin) -> Outcome<(), Missed> {
        let (to, host) = (To::Application(twin.application), host_of(twin.application));
        let (there, login) = {
            let state = locked(&self.state);
            if state.has_login(twin.application) {
                return Ok(());
            }
            (state.login_in(twin.application), state.login.clone())
        };
        if there.is_some_and(|there| login.as_ref().is_none_or(|login| there < login.began_as)) {
            self.ask(to, &request("C_Logout", vec![twin.handle], 0))?;
            locked(&self.state).logins_at[host] = None;
        }
        let Some(login) = login else { return Ok(()) };
        let code = match &login.secret {
            None => CKR_USER_NOT_LOGGED_IN,
            Some(secret) => {
                let secret = Given { address: PLACE, length: secret.len(), content: Some(secret) };
                self.ask(to, &Request::new(LOG_IN_AGAIN, vec![twin.handle, login.user_type], vec![secret]))?.1
            }
        };
        let mut state = locked(&self.state);
        match code {
            CKR_OK | CKR_USER_ALREADY_LOGGED_IN => {
                state.logins_at[host] = Some((twin.application, login.number))
            }
            // The host does not know the user or their password yet.
            CKR_PENDING if self.hosts.has_other(host) => {
                self.hosts.give_up(twin.application, CATCHING_UP);
                return Err(Missed::Ended);
            }
            // The service is short of something, and may agree the next time.
            CKR_FUNCTION_FAILED | CKR_HOST_MEMORY | CKR_DEVICE_MEMORY | CKR_DEVICE_ERROR | CKR_PENDING => {
                return Err(Missed::Absent(Error::of(code)));
            }
            _ if state.login.as_ref().is_some_and(|now| now.number == login.number) => state.end_login(true),
            _ => {}
        }
        Ok(())
    }

    /// Ends the login here, and at all hosts that have it.
    fn log_out_everywhere(&self, is_lost: bool) {
        locked(&self.state).end_login(is_lost);
        let _others_wait = locked(&self.coming_back);
        let applications = locked(&self.state).logins_at;
        for (application, _) in applications.into_iter().flatten() {
            let twin = {
                let state = locked(&self.state);
                let twins = state.sessions.values().flat_map(|session| &session.twins);
                twins
                    .chain(state.spare.iter().map(|(_, twin)| twin))
                    .find(|twin| twin.application == application)
                    .copied()
            };
            match twin {
                // If this fails, the application has ended.
                Some(twin) => drop(self.bring_login(twin)),
                // The login ended there with the last session.
                None => locked(&self.state).logins_at[host_of(application)] = None,
            }
        }
        self.hosts.services().for_each(Service::forget_login);
    }

    /// C_Logout. Also succeeds while the service is away.
    pub fn log_out(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let was_in = locked(&self.state).login.is_some();
        let returned = self.call(call, take);
        if returned.is_ok() {
            let mut state = locked(&self.state);
            state.end_login(false);
            state.logins_at[host_of(call.application)] = None;
        }
        self.log_out_everywhere(false);
        match returned {
            Ok(CKR_OK | CKR_USER_NOT_LOGGED_IN) | Err(Error::DeviceRemoved | Error::DeviceError)
                if was_in =>
            {
                Ok(CKR_OK)
            }
            returned => returned,
        }
    }

    /// Asks the service whether the program is still logged in, if it was. An officer may have ended that. `host`: the
    /// one to ask.
    pub(crate) fn look_for_login(&self, session: Option<u64>, host: Option<usize>) -> Result<()> {
        let Some(before) = locked(&self.state).login.as_ref().map(|login| login.number) else {
            return Ok(());
        };
        let info = request("C_GetSessionInfo", vec![0, PLACE], size_of::<CK_SESSION_INFO>());
        let mut call = Call::new(info, session, None);
        (call.keeps_answer, call.host) = (true, host);
        if self.call(&mut call, &|answer| Ok(protocol::answered(answer)?.0))? != CKR_OK {
            return Ok(());
        }
        let pieces = protocol::answered(&call.answer).map(|(_, pieces)| pieces).unwrap_or_default();
        let there = pieces.first().and_then(|(_, info)| info.get(8..)?.first_chunk());
        let is_public = matches!(
            there.map(|state| u64::from_le_bytes(*state)),
            Some(CKS_RO_PUBLIC_SESSION | CKS_RW_PUBLIC_SESSION)
        );
        let mut state = locked(&self.state);
        // Another thread may have logged in meanwhile.
        if is_public && state.login.as_ref().is_some_and(|login| login.number == before) {
            state.end_login(true);
            state.logins_at[host_of(call.application)] = None;
            drop(state);
            self.log_out_everywhere(true);
        }
        Ok(())
    }
}

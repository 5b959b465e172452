//! Login, logout and PIN changes. All of an application's sessions on a slot share one login state.

use super::library::Library;
use super::password_file;
use super::slot::LocalSlot;
use super::state::OpenSession;
use cryptoki_sys::*;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::token::Role;
use strongroom_token::{Access, InheritedLogin, Login, NewSecondFactor, Token};

fn role_for_user_type(user_type: u64) -> Result<Role> {
    match user_type {
        CKU_SO => Ok(Role::Officer),
        CKU_USER => Ok(Role::User),
        _ => Err(Error::UserTypeInvalid),
    }
}

/// After a failed login whose PIN had no `NAME:` prefix, adds the reason that the attempt counted against the default user.
/// Otherwise another user who forgets the prefix could unknowingly lock out the default user.
fn explain_omitted_user_name(token: &Token, role: Role, pin: &[u8], error: Error) -> Error {
    let config = token.config();
    let default = if role == Role::Officer { &config.default_officer } else { &config.default_user };
    let users = token.users().unwrap_or_default();
    let has_name = users.iter().any(|user| pin.starts_with(format!("{}:", user.name).as_bytes()));
    let has_others = users.iter().any(|user| user.role == role && user.name != *default);
    if has_others && !has_name {
        let hint = format!(
            "login failed: the PIN has no user name, so it was checked as {default}'s password, and was wrong; to \
             log in as another user, use the PIN format NAME:PASSWORD"
        );
        return strongroom_store::report_setup_error(error, hint);
    }
    error
}

fn resume_or_log_in(
    inherited: Option<&InheritedLogin>,
    token: &Token,
    name: Option<&str>,
    pin: &[u8],
) -> Result<Arc<Login>> {
    let Some(inherited) = inherited else { return token.log_in(Role::User, name, pin) };
    let resume = || inherited.resume(token, name, Some(pin));
    match resume()?.map_or_else(|| token.log_in(Role::User, name, pin), Ok) {
        // The password may have changed just now.
        Err(error) if error == Error::PinIncorrect => resume()?.ok_or(error),
        result => result,
    }
}

impl Library {
    /// Implements C_Login and C_LoginUser. `user_type` is a CKU_ constant, and `name` is the user name passed to
    /// C_LoginUser.
    pub fn login(&self, session: u64, user_type: u64, name: Option<&str>, pin: &[u8]) -> Result<()> {
        let session = self.session(session)?;
        if user_type == CKU_CONTEXT_SPECIFIC {
            return self.context_specific_login(session, pin);
        }
        let role = role_for_user_type(user_type)?;
        let result = self.authenticate_and_set_login(session, role, || {
            let token = &session.slot.token;
            match role {
                Role::User => resume_or_log_in(session.slot.inherited_login().as_ref(), token, name, pin),
                _ => token.log_in(role, name, pin),
            }
        });
        result.map_err(|error| match (error.code(), name) {
            (Code::PinIncorrect, None) => explain_omitted_user_name(&session.slot.token, role, pin, error),
            _ => error,
        })
    }

    /// Implements a login as CKU_USER without a name or a PIN. Returns `None` unless the session's slot has a password file.
    pub fn login_without_pin(&self, session: u64) -> Option<Result<()>> {
        let session = self.session(session).ok()?;
        let LocalSlot { token, password: Some(source), .. } = session.slot else { return None };
        Some(self.authenticate_and_set_login(session, Role::User, || {
            let inherited = session.slot.inherited_login();
            let log_in = |pin: &[u8]| resume_or_log_in(inherited.as_ref(), token, None, pin);
            let resume =
                || inherited.as_ref().map_or(Ok(None), |inherited| inherited.resume(token, None, None));
            let login = password_file::log_in_with(source, log_in, resume)?;
            login.is_without_pin.store(true, Ordering::Relaxed);
            Ok(login)
        }))
    }

    /// Logs in the named user for the administration API. Unlike C_Login, it also accepts an auditor.
    pub(crate) fn login_with_role(
        &self,
        session: u64,
        role: Role,
        name: &str,
        password: &[u8],
    ) -> Result<()> {
        let session = self.session(session)?;
        self.authenticate_and_set_login(session, role, || {
            session.slot.token.log_in(role, Some(name), password)
        })
    }

    /// Calls `authenticate`, and makes its result the slot's login. No lock is held during `authenticate`, because
    /// password hashing is slow. The slot's login and sessions are therefore checked again afterwards.
    fn authenticate_and_set_login(
        &self,
        session: OpenSession,
        role: Role,
        authenticate: impl FnOnce() -> Result<Arc<Login>>,
    ) -> Result<()> {
        let slot = session.slot;
        if slot.valid_login().is_none() {
            self.log_out_if(session, Login::has_ended);
        }
        let already_logged_in_error = |existing: &Login| match existing.role == role {
            true => Error::UserAlreadyLoggedIn,
            false => Error::UserAnotherAlreadyLoggedIn,
        };
        let read_only = || {
            let counts = slot.counts.read();
            if role == Role::Officer && counts.all > counts.read_write {
                Err(Error::SessionReadOnlyExists)
            } else {
                Ok(())
            }
        };
        slot.login.read().as_ref().map_or(Ok(()), |existing| Err(already_logged_in_error(existing)))?;
        read_only()?;
        let login = authenticate()?;
        let mut current = slot.login.write();
        let refused = match &*current {
            Some(existing) => Some(already_logged_in_error(existing)),
            // Fail if the session was closed during the password check. Otherwise the slot could stay logged in with no
            // open session.
            None if !session.is_open() => Some(Error::SessionHandleInvalid),
            None => read_only().err(),
        };
        if let Some(error) = refused {
            slot.token.end_unused_login(&login);
            return Err(error);
        }
        *current = Some(login);
        slot.token.on_login_changed();
        drop(current);
        slot.forget_inherited_login();
        Ok(())
    }

    /// Calls `keep` with the token and the current login, so that `keep` can save the login for another service process
    /// to resume. Returns `UserNotLoggedIn` if there is no login.
    pub fn make_login_resumable<T>(
        &self,
        session: u64,
        keep: impl FnOnce(&Token, &Login) -> Result<T>,
    ) -> Result<T> {
        let slot = self.session(session)?.slot;
        let login = slot.login.read().clone().ok_or(Error::UserNotLoggedIn)?;
        keep(&slot.token, &login)
    }

    /// Returns the names of the logged-in users.
    pub fn logged_in_users(&self) -> Vec<String> {
        let login = |slot: &&'static LocalSlot| slot.login.read().clone().filter(|login| !login.has_ended());
        self.slots.read().iter().filter_map(login).map(|login| login.name.clone()).collect()
    }

    /// Logs in without a PIN by resuming an earlier login. `authenticate` must verify and return that login.
    pub fn resume_login(
        &self,
        session: u64,
        user_type: u64,
        authenticate: impl FnOnce(&Token) -> Result<Arc<Login>>,
    ) -> Result<()> {
        let (session, role) = (self.session(session)?, role_for_user_type(user_type)?);
        self.authenticate_and_set_login(session, role, || {
            let login = authenticate(&session.slot.token)?;
            if login.role == role { Ok(login) } else { Err(Error::UserNotLoggedIn) }
        })
    }

    /// Ends the logins that match the predicate, in one slot or in all, and returns how many were ended.
    pub(super) fn end_logins(&self, only_slot: Option<u64>, should_end: &dyn Fn(&Login) -> bool) -> usize {
        let mut slots = self.slots.read().clone();
        slots.retain(|slot| only_slot.is_none_or(|id| id == slot.id));
        let ended = slots.iter().filter(|slot| {
            let login = slot.login.read().clone().filter(|login| !login.has_ended() && should_end(login));
            login.is_some_and(|login| {
                login.end();
                slot.token.on_login_changed();
                true
            })
        });
        ended.count()
    }

    /// Ends the slot's login if it matches the predicate, and also ends the operations that depend on that login.
    /// Returns whether a login was ended.
    fn log_out_if(&self, session: OpenSession, should_end: impl FnOnce(&Login) -> bool) -> bool {
        let ended = session.slot.log_out_if(|login, _| login.is_some_and(should_end));
        if ended {
            // Operations with private keys end with the login.
            for handle in self.sessions.handles(Some(session.slot.id)) {
                // A session that is being closed has nothing left to end.
                if let Ok(mut state) = self.lock_session_state(handle) {
                    state.operations.end_private_key_operations();
                }
            }
        }
        ended
    }

    pub fn logout(&self, session: u64) -> Result<()> {
        let session = self.session(session)?;
        session.slot.forget_inherited_login();
        if self.log_out_if(session, |_| true) { Ok(()) } else { Err(Error::UserNotLoggedIn) }
    }

    pub fn init_pin(&self, session: u64, pin: &[u8]) -> Result<()> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        session.slot.token.init_pin(session.access(&login), pin)
    }

    pub fn set_pin(&self, session: u64, old: &[u8], new: &[u8]) -> Result<()> {
        self.change_password(session, old, new, false).map(drop)
    }

    /// Changes the password, like C_SetPIN. The user's other logins are ended if `end_logins` is set, or if a temporary
    /// password is replaced. Returns whether the other logins were ended.
    pub fn change_password(&self, session: u64, old: &[u8], new: &[u8], end_logins: bool) -> Result<bool> {
        self.change_credential(session, |token, access| token.change_password(access, old, new, end_logins))
    }

    /// Sets or removes the logged-in user's second factor, as [`Token::set_second_factor`] does.
    pub fn set_second_factor(
        &self,
        session: u64,
        current: &[u8],
        new: Option<NewSecondFactor<'_>>,
    ) -> Result<()> {
        self.change_credential(session, |token, access| token.set_second_factor(access, current, new))
            .map(drop)
    }

    /// Runs a change that may replace the user's login, and returns whether it did.
    fn change_credential(
        &self,
        session: u64,
        change: impl FnOnce(&Token, Access<'_>) -> Result<Option<Arc<Login>>>,
    ) -> Result<bool> {
        let session = self.session(session)?;
        let slot = session.slot;
        let login = slot.login.read().clone();
        let renewed = change(&slot.token, session.access(&login))?;
        let Some(renewed) = renewed else { return Ok(false) };
        // The change gave the user new keys, and so a new login. Install that login, unless another thread has
        // replaced the slot's login in the meantime.
        let mut current = slot.login.write();
        let same = |login: &Arc<Login>| current.as_ref().is_some_and(|existing| Arc::ptr_eq(existing, login));
        if login.as_ref().is_some_and(same) {
            *current = Some(renewed);
            slot.token.on_login_changed();
        }
        Ok(true)
    }

    /// C_Login(CKU_CONTEXT_SPECIFIC): re-authenticates the operation that is waiting for it. `PinLocked` also logs the
    /// user out, as PKCS#11 3.2 specifies for CKA_ALWAYS_AUTHENTICATE.
    fn context_specific_login(&self, session: OpenSession, pin: &[u8]) -> Result<()> {
        if !session.state()?.operations.awaits_login() {
            return Err(Error::OperationNotInitialized);
        }
        let login = session.slot.login.read().clone().ok_or(Error::UserNotLoggedIn)?;
        let confirmed = session.slot.token.reauthenticate(&login, pin);
        if confirmed == Err(Error::PinLocked) {
            self.log_out_if(session, |now| std::ptr::eq(now, &*login));
        }
        confirmed?;
        // Fail if another login replaced the slot's login during the password check, because the password was verified
        // only for the old one.
        let now = session.slot.login.read();
        if !now.as_ref().is_some_and(|now| Arc::ptr_eq(now, &login)) {
            return Err(Error::UserNotLoggedIn);
        }
        session.state()?.operations.apply_context_specific_login();
        Ok(())
    }
}

#[cfg(test)]
mod tests;

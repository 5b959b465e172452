//! Lets a forked child resume its parent's login after C_Initialize, although the password has changed since.

use crate::audit_log::logins::AuthenticationMethod;
use crate::records::login::{CorrectPassword, seconds_since_boot};
use crate::records::user::ReadUsers;
use crate::records::user_keys::UserKeys;
use crate::{Login, Role, Token};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::ReadRecords;

/// What a child keeps of the login. Whatever would have ended that login prevents its resumption.
#[derive(Clone)]
pub struct InheritedLogin {
    token: Id,
    user: Id,
    logouts: u64,
    last_lock: u64,
    authenticated_at: u64,
    /// Only if the parent gave no PIN. Otherwise the password cache has them, encrypted under that PIN.
    keys: Option<UserKeys>,
    replaced_password: Option<CorrectPassword>,
}

impl InheritedLogin {
    pub fn of(login: &Login) -> Option<InheritedLogin> {
        (login.role == Role::User && !login.has_ended()).then(|| InheritedLogin {
            token: login.token,
            user: login.user,
            logouts: login.logouts,
            last_lock: login.last_lock,
            authenticated_at: login.authenticated_at,
            keys: login.is_without_pin.load(Ordering::Relaxed).then(|| login.keys.clone()),
            replaced_password: login.replaced_password.get().cloned(),
        })
    }

    /// Returns `None` unless the caller presents what the parent did, and the login is still valid. It also does so for a
    /// `pin` that is still right, because that makes a login of its own.
    pub fn resume(
        &self,
        token: &Token,
        name: Option<&str>,
        pin: Option<&[u8]>,
    ) -> Result<Option<Arc<Login>>> {
        let store = token.store()?;
        let (user, password) = match (name, pin) {
            (_, None) => (store.user(self.user)?, None),
            (Some(name), Some(_)) => (store.user_named(name)?, pin),
            (None, Some(pin)) => match token.split_pin(&store, pin)? {
                (None, password) => (token.default_user(&store, Role::User)?, Some(password)),
                (named, password) => (named, Some(password)),
            },
        };
        let Some(user) = user.filter(|user| user.header.id == self.user) else { return Ok(None) };
        if store.token_id() != self.token || user.last_lock.unwrap_or_default() > self.last_lock {
            return Ok(None);
        }
        let keys = match password {
            Some(password) => token.verifiers.read().keys_of_replaced_password(
                &user,
                password,
                self.replaced_password.as_ref(),
            ),
            None => self.keys.clone(),
        };
        let Some(keys) = keys else { return Ok(None) };
        let age = Duration::from_secs(seconds_since_boot().wrapping_sub(self.authenticated_at));
        match token.restore_login(
            &store,
            self.user,
            keys,
            age,
            Some(self.logouts),
            AuthenticationMethod::ResumableLogin,
        ) {
            Err(error) if error == Error::UserNotLoggedIn => {
                error.log();
                Ok(None)
            }
            Err(error) => Err(error),
            Ok(login) => {
                if let Some(password) = &self.replaced_password {
                    login.replaced_password.get_or_init(|| password.clone());
                }
                Ok(Some(login))
            }
        }
    }
}

//! Password changes by users themselves, and the listing of users.

use crate::audit::{Event, Note};
use crate::store::{Kind, ReadRecords};
use crate::token::people::new_keys;
use crate::token::records::client;
use crate::token::records::login::still_good;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::Stretch;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token, UserInfo};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;

impl Token {
    /// C_SetPIN: changes the password of the logged-in user, or of the default user in a public session. Both PINs may
    /// start with the user's `name:`. If the change renews the user's keys (`key_renewal.rs`), earlier logins end and
    /// the replacement login is returned.
    pub fn set_pin(&self, access: Access<'_>, old: &[u8], new: &[u8]) -> Result<Option<Arc<Login>>> {
        self.change_password(access, old, new, false)
    }

    /// Like `set_pin`. With `end_logins` the user's keys are always renewed, because that ends logins everywhere, even
    /// in processes and on hosts that run an older version of this library.
    pub fn change_password(
        &self,
        access: Access<'_>,
        old: &[u8],
        new: &[u8],
        end_logins: bool,
    ) -> Result<Option<Arc<Login>>> {
        if !access.write {
            return Err(Error::SessionReadOnly);
        }
        let (login, new) = self.prove_present(access, old, new)?;
        self.change_own(&login, new, end_logins)
    }

    /// Verifies the old password. Returns the resulting login, and the new password without its `name:` prefix.
    pub(in crate::token) fn prove_present<'a>(
        &self,
        access: Access<'_>,
        old: &[u8],
        new: &'a [u8],
    ) -> Result<(Arc<Login>, &'a [u8])> {
        let role = access.login.map_or(Role::User, |login| login.role);
        let store = self.store()?;
        let (named, old_password) = self.admitted_in(&store, old)?;
        let (name, who) = match (access.login, named) {
            (Some(login), Some(user)) if user.header.id != login.user => return Err(Error::PinIncorrect),
            (Some(login), _) => (login.name.clone(), Some(login.user.to_string())),
            (None, Some(user)) => (user.name, Some(user.header.id.to_string())),
            (None, None) => (self.config.default_user.clone(), None),
        };
        let prefix = [name.as_bytes(), b":"].concat();
        let new = new.strip_prefix(&prefix[..]).unwrap_or(new);
        Ok((self.authenticate(role, who.as_deref(), old_password, None)?, new))
    }

    /// Changes the user's own password. Fails with `PinIncorrect` if an officer reset the password or deleted the user
    /// after the old password was verified: the officer's later change wins.
    pub(in crate::token) fn change_own(
        &self,
        login: &Arc<Login>,
        new: &[u8],
        end_logins: bool,
    ) -> Result<Option<Arc<Login>>> {
        let store = self.store()?;
        self.check_password(new)?;
        let stretch = Stretch::fresh(self.config.kdf)?;
        let kek = stretch.kek(new, &store.pepper())?;
        let policy = store.reset_policy()?;
        let renewed = self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, login).map_err(|error| match error {
                Error::UserNotLoggedIn => Error::PinIncorrect,
                other => other,
            })?;
            let user = change.user(login.user)?.filter(|user| user.credential == login.credential);
            let mut user = user.ok_or(Error::PinIncorrect)?;
            login.earlier.follow(user.earlier_keys.clone());
            // The user may have different keys on another host, and objects encrypted for them may arrive here before
            // the keys do.
            let may_wait = change.member_id().is_some() || !user.earlier_keys.unlinked.is_empty();
            let renewed = new_keys::own_password(change, policy, &mut user, login, end_logins)?;
            user.set_password(stretch, &kek, renewed.as_ref().unwrap_or(&login.keys))?;
            if renewed.is_some() {
                client::count_logout(change, login.user)?;
            }
            let logouts = client::logouts_of(change, login.user)?;
            user.save(change)?;
            let mut note = Note::of(Event::PasswordChanged).user(user.person());
            let renewed = renewed
                .map(|keys| Arc::new(Login::new(change.token_id(), user, keys).after_logouts(logouts)));
            if let Some(next) = &renewed {
                note = new_keys::move_objects(change, login, next, may_wait)?.noted_in(note);
            }
            change.audit(Some(login), note)?;
            Ok(renewed)
        })?;
        let Some(next) = renewed else { return Ok(None) };
        self.index_for_change().forget_opened(true);
        // The password change stands even if the new login is already invalid because of a concurrent change to the
        // user.
        Ok(self.let_in(&store, next).ok())
    }

    pub fn users(&self) -> Result<Vec<UserInfo>> {
        let store = self.store()?;
        let policy = store.reset_policy()?;
        let mut users = Vec::new();
        for row in store.load_all(Kind::User)? {
            users.push(self.user_info(policy, store.opened_user(&row.record)?));
        }
        users.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(users)
    }

    /// One user, by name.
    pub fn user(&self, name: &str) -> Result<Option<UserInfo>> {
        let store = self.store()?;
        let policy = store.reset_policy()?;
        Ok(store.user_named(name)?.map(|user| self.user_info(policy, user)))
    }

    fn user_info(&self, policy: ResetPolicy, user: User) -> UserInfo {
        let shares = matches!(policy, ResetPolicy::Quorum { .. }) && user.role == Role::Officer;
        UserInfo {
            part: shares.then_some(user.part),
            id: user.header.id,
            locked: user.failures >= self.config.max_failures,
            failures: if user.is_barred() { self.config.max_failures } else { user.failures },
            given: new_keys::is_given(policy, &user),
            name: user.name,
            role: user.role,
        }
    }
}

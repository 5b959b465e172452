//! Whom an application may log in as. A service asks this before it tries a password, so that a client cannot lock users
//! who are not its own by guessing.

use crate::audit::Process;
use crate::store::Store;
use crate::token::Token;
use crate::token::people::failures::Source;
use crate::token::records::user::{ReadUsers, User};
use std::sync::atomic::Ordering;
use strongroom_base::error::{Error, Result};
use strongroom_model::token::Role;

impl Token {
    /// From now on, this application may log in as these people only. Nobody in the list: as anybody.
    pub fn admit_only(&self, people: &[String]) {
        *self.admitted.write() = people.to_vec();
    }

    /// Whether this application is that of a service's client which has no rights on the token's file. Such a one makes no
    /// token, also where none is yet: it would be its officer.
    pub fn is_strangers(&self) -> bool {
        self.is_strangers.load(Ordering::Relaxed)
    }

    /// The client runs as the service's own account, or as root: it could make the file itself.
    pub fn is_of_the_house(&self) {
        self.is_strangers.store(false, Ordering::Relaxed);
    }

    /// Whether this application may log in as the user.
    pub fn admits(&self, name: &str) -> bool {
        let admitted = self.admitted.read();
        admitted.is_empty() || admitted.iter().any(|one| one == name)
    }

    /// The source that wrong passwords for this user count against, if they must not lock the user. A caller of a service
    /// can lock only an officer who is named among its users: otherwise it could shut out the one who would revoke it.
    pub(in crate::token) fn failure_source(&self, user: &User) -> Option<Source> {
        if user.role == Role::Officer { self.officer_failure_source(&user.name) } else { None }
    }

    pub(in crate::token) fn officer_failure_source(&self, name: &str) -> Option<Source> {
        Source::of_caller().filter(|_| !self.admitted.read().iter().any(|one| one == name))
    }

    /// `ActionProhibited` if this application may not log in as the user.
    pub(in crate::token) fn may_log_in_as(&self, name: &str) -> Result<()> {
        if self.admits(name) {
            return Ok(());
        }
        let process = Process::this();
        let list = if process.client.is_some() { "`strongroom serve clients`" } else { "[[service.client]]" };
        Err(Error::ActionProhibited.because(format_args!("{process} may not log in as {name}: see {list}")))
    }

    /// The user whom a PIN without a name belongs to: the slot's default user or officer. If the application may not
    /// log in as that one, the first one as whom it may.
    pub(in crate::token) fn usual_user(&self, store: &Store, role: Role) -> Result<Option<User>> {
        let default = match role {
            Role::User => &self.config.default_user,
            _ => &self.config.default_officer,
        };
        let admitted = self.admitted.read().clone();
        if admitted.is_empty() || admitted.contains(default) {
            return store.user_named(default);
        }
        for name in &admitted {
            if let Some(user) = store.user_named(name)?.filter(|user| user.role == role) {
                return Ok(Some(user));
            }
        }
        Ok(None)
    }
}

//! An open session and its state.

use super::running::Operations;
use super::slot::Slot;
use super::table::Table;
use crate::audit::Note;
use crate::token::{Access, KeyUse, Login, UsableKey};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_model::mechanism::Key;
use strongroom_model::mechanism::approval::{self, Service, Unapproved};
use strongroom_model::object::Object;
use strongroom_model::token::Handle;

/// An open session. It is small enough to be copied, so a call needs no reference counting.
#[derive(Clone, Copy)]
pub(super) struct Session {
    pub handle: u64,
    pub slot: &'static Slot,
    pub write: bool,
    /// Where the session's state is.
    pub table: &'static Table<State>,
}

/// The state of a session: its running operations and its search.
#[derive(Default)]
pub(super) struct State {
    /// The session that this state belongs to; `None` while the cell is free.
    pub session: Option<Session>,
    pub operations: Operations,
    /// Handles found and not yet fetched, the next one last.
    pub search: Option<Vec<Handle>>,
    /// The last operation was an approved service (FIPS 140-3). Kept up to date only where [`Session::is_judged`].
    pub approved: bool,
}

impl State {
    pub fn session(&self) -> Result<Session> {
        self.session.ok_or(Error::SessionHandleInvalid)
    }

    /// Checks that a call's mechanism is on, and records whether the call is an approved service. A slot with
    /// `approved_only` refuses all others.
    pub fn judge(&mut self, service: &Service<'_>) -> Result<()> {
        let session = self.session()?;
        let allowed = session.slot.token.allowed();
        service.mechanism.check_on(allowed, 0)?;
        if !session.is_judged() {
            return Ok(());
        }
        let verdict = service.check();
        self.approved = verdict.is_ok();
        if allowed.is_approved_only() { verdict.map_err(Unapproved::refused) } else { Ok(()) }
    }
}

impl Session {
    /// Locks the session's state again.
    pub fn state(&self) -> Result<MutexGuard<'static, State>> {
        self.table.lock(self.handle)
    }

    /// Whether the session is still open; waits for no lock.
    pub fn is_open(&self) -> bool {
        self.table.is_open(self.handle)
    }

    /// Stores what a call made that began with the login `began`. `UserNotLoggedIn` if that login ended meanwhile:
    /// private objects would outlive the logout. `SessionHandleInvalid` if the session was closed meanwhile.
    pub fn store<T: AsRef<[Object]>, U>(
        &self,
        began: &Option<Arc<Login>>,
        objects: T,
        store: impl FnOnce(Access<'_>, T) -> Result<U>,
    ) -> Result<U> {
        let login = self.slot.login.read();
        let same = |began: &Arc<Login>| login.as_ref().is_some_and(|login| Arc::ptr_eq(login, began));
        if !began.as_ref().is_none_or(same) {
            return Err(Error::UserNotLoggedIn);
        }
        if self.is_judged() && objects.as_ref().iter().any(|object| approval::object(object).is_err()) {
            self.state()?.approved = false;
        }
        let stored = store(self.access(began), objects)?;
        if !self.is_open() {
            self.slot.token.close_session(self.handle);
            return Err(Error::SessionHandleInvalid);
        }
        Ok(stored)
    }

    /// Stores new objects, all or none, as [`Token::insert_all`] does. Errors also from [`Session::store`].
    pub fn insert(
        &self,
        began: &Option<Arc<Login>>,
        objects: Vec<Object>,
        note: &dyn Fn() -> Note,
    ) -> Result<Vec<Handle>> {
        match <[Object; 1]>::try_from(objects) {
            Ok([object]) if !object.is_token() => Ok(vec![self.insert_one(began, object, note)?]),
            objects => {
                let objects = objects.map_or_else(|all| all, Vec::from);
                self.store(began, objects, |access, objects| {
                    self.slot.token.insert_all(access, objects, note)
                })
            }
        }
    }

    /// [`Session::insert`] for one object.
    pub fn insert_one(
        &self,
        began: &Option<Arc<Login>>,
        object: Object,
        note: &dyn Fn() -> Note,
    ) -> Result<Handle> {
        if object.is_token() {
            return self.insert(began, vec![object], note)?.first().copied().ok_or(Error::GeneralError);
        }
        self.store(began, [object], |access, [object]| self.slot.token.insert_in_memory(access, object))
    }

    /// Whether calls of this session are checked for approval (FIPS 140-3). Only where the answer is needed,
    /// because the check costs time in every operation.
    pub fn is_judged(&self) -> bool {
        strongroom_crypto::IS_FIPS_BUILD || self.slot.token.allowed().is_approved_only()
    }

    /// [`State::judge`] for this session.
    pub fn judge(&self, service: &Service<'_>) -> Result<()> {
        if self.is_judged() {
            return self.state()?.judge(service);
        }
        service.mechanism.check_on(self.slot.token.allowed(), 0)
    }

    /// [`Token::key_for_use`] with the slot's login. Records whether the use is an approved service.
    pub fn key_for_use<'a>(
        &self,
        login: &'a Option<Arc<Login>>,
        handle: Handle,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.judged(self.slot.token.key_for_use(self.access(login), handle, wanted), wanted)
    }

    /// The same with [`Token::key_again`].
    pub fn key_again<'a>(
        &self,
        login: &'a Option<Arc<Login>>,
        key: Arc<Key>,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.judged(self.slot.token.key_again(self.access(login), key, wanted), wanted)
    }

    fn judged<'a>(&self, found: Result<UsableKey<'a>>, wanted: &KeyUse<'_>) -> Result<UsableKey<'a>> {
        if self.is_judged() {
            let key = found.as_deref().ok();
            self.state()?.approved = key.is_some_and(|key| wanted.service(Some(key)).check().is_ok());
        }
        found
    }

    /// This session's access with the slot's login.
    pub fn access<'a>(&self, login: &'a Option<Arc<Login>>) -> Access<'a> {
        Access { login: login.as_ref(), write: self.write, session: self.handle }
    }
}

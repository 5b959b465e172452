//! An open session and its state.

use super::running::SessionOperations;
use super::slot::LocalSlot;
use super::table::SessionTable;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_model::mechanism::Key;
use strongroom_model::mechanism::approval::{self, ApprovalFailure, FipsService};
use strongroom_model::object::Object;
use strongroom_model::token::Handle;
use strongroom_token::audit::PendingAuditEntry;
use strongroom_token::{Access, KeyUse, Login, UsableKey};

/// An open session. It is small enough to be copied, so a call needs no reference counting.
#[derive(Clone, Copy)]
pub(super) struct OpenSession {
    pub handle: u64,
    pub slot: &'static LocalSlot,
    pub write: bool,
    /// Whether the session serves the typed calls, to which a slot's `defaults` do not apply.
    pub is_typed: bool,
    /// The table that holds the session's state.
    pub table: &'static SessionTable<SessionState>,
}

/// The mutable state of a session: its active operations and its object search.
#[derive(Default)]
pub(super) struct SessionState {
    /// The session that this state belongs to, or `None` while this entry of the session table is unused.
    pub session: Option<OpenSession>,
    pub operations: SessionOperations,
    /// Search results not yet returned, in reverse order.
    pub search: Option<Vec<Handle>>,
    /// Whether the last operation was a FIPS 140-3 approved service. Maintained only if [`OpenSession::tracks_fips_approval`].
    pub approved: bool,
}

impl SessionState {
    pub(crate) fn session(&self) -> Result<OpenSession> {
        self.session.ok_or(Error::SessionHandleInvalid)
    }

    /// Checks that a call's mechanism is enabled, and records whether the call is approved under FIPS 140-3. If the
    /// slot is configured with `approved_only`, an unapproved call is rejected.
    pub(crate) fn check_fips_approval(&mut self, service: &FipsService<'_>) -> Result<()> {
        let session = self.session()?;
        let allowed = session.slot.token.relaxed_rules();
        service.mechanism.check_enabled(allowed, 0)?;
        if !session.tracks_fips_approval() {
            return Ok(());
        }
        let verdict = service.check();
        self.approved = verdict.is_ok();
        if allowed.is_approved_only() { verdict.map_err(ApprovalFailure::into_error) } else { Ok(()) }
    }
}

impl OpenSession {
    /// Locks and returns this session's mutable state. Returns `SessionHandleInvalid` if the session has been closed.
    pub(crate) fn state(&self) -> Result<MutexGuard<'static, SessionState>> {
        self.table.lock(self.handle)
    }

    /// Returns whether the session is still open. Takes no lock.
    pub(crate) fn is_open(&self) -> bool {
        self.table.is_open(self.handle)
    }

    /// Stores newly created objects through the given closure. `initial_login` is the login under which the creating
    /// call began. Returns `UserNotLoggedIn` if that login has ended, so that private objects cannot outlive a logout.
    /// Returns `SessionHandleInvalid` if the session was closed.
    pub(crate) fn store_new_objects<T: AsRef<[Object]>, U>(
        &self,
        initial_login: &Option<Arc<Login>>,
        objects: T,
        store_new_objects: impl FnOnce(Access<'_>, T) -> Result<U>,
    ) -> Result<U> {
        let login = self.slot.login.read();
        let same = |initial_login: &Arc<Login>| {
            login.as_ref().is_some_and(|login| Arc::ptr_eq(login, initial_login))
        };
        if !initial_login.as_ref().is_none_or(same) {
            return Err(Error::UserNotLoggedIn);
        }
        if self.tracks_fips_approval()
            && objects.as_ref().iter().any(|object| approval::object(object).is_err())
        {
            self.state()?.approved = false;
        }
        let stored = store_new_objects(self.access(initial_login), objects)?;
        if !self.is_open() {
            self.slot.token.close_session(self.handle);
            return Err(Error::SessionHandleInvalid);
        }
        Ok(stored)
    }

    /// Stores new objects atomically and returns their handles. Fails if the caller logged out or the session was
    /// closed after the creating call began.
    pub(crate) fn insert(
        &self,
        initial_login: &Option<Arc<Login>>,
        objects: Vec<Object>,
        audit_entry: &dyn Fn() -> PendingAuditEntry,
    ) -> Result<Vec<Handle>> {
        match <[Object; 1]>::try_from(objects) {
            Ok([object]) if !object.is_token() => {
                Ok(vec![self.insert_one(initial_login, object, audit_entry)?])
            }
            objects => {
                let objects = objects.map_or_else(|all| all, Vec::from);
                self.store_new_objects(initial_login, objects, |access, objects| {
                    self.slot.token.insert_all(access, objects, audit_entry)
                })
            }
        }
    }

    /// Stores a single new object. See [`OpenSession::insert`].
    pub(crate) fn insert_one(
        &self,
        initial_login: &Option<Arc<Login>>,
        object: Object,
        audit_entry: &dyn Fn() -> PendingAuditEntry,
    ) -> Result<Handle> {
        if object.is_token() {
            return self
                .insert(initial_login, vec![object], audit_entry)?
                .first()
                .copied()
                .ok_or(Error::GeneralError);
        }
        self.store_new_objects(initial_login, [object], |access, [object]| {
            self.slot.token.insert_session_object(access, object)
        })
    }

    /// Returns whether this session's calls are checked for FIPS 140-3 approval. The check is skipped where its result
    /// is not needed, because it slows every operation.
    #[inline(always)]
    pub(crate) fn tracks_fips_approval(&self) -> bool {
        strongroom_crypto::IS_FIPS_BUILD || self.slot.token.relaxed_rules().is_approved_only()
    }

    /// Checks that a call's mechanism is enabled, and tracks its FIPS 140-3 approval if required. See
    /// [`SessionState::check_fips_approval`].
    pub(crate) fn check_fips_approval(&self, service: &FipsService<'_>) -> Result<()> {
        if self.tracks_fips_approval() {
            return self.state()?.check_fips_approval(service);
        }
        service.mechanism.check_enabled(self.slot.token.relaxed_rules(), 0)
    }

    /// Looks up a key with `Token::key_for_use` under the slot's login, and records whether the use is a
    /// FIPS-approved service.
    pub(crate) fn key_for_use<'a>(
        &self,
        login: &'a Option<Arc<Login>>,
        handle: Handle,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.record_fips_approval(self.slot.token.key_for_use(self.access(login), handle, wanted), wanted)
    }

    /// Revalidates a cached key with `Token::authorize_cached_key`, and records whether the use is a FIPS-approved
    /// service.
    pub(crate) fn recheck_key<'a>(
        &self,
        login: &'a Option<Arc<Login>>,
        key: Arc<Key>,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.record_fips_approval(
            self.slot.token.authorize_cached_key(self.access(login), key, wanted),
            wanted,
        )
    }

    fn record_fips_approval<'a>(
        &self,
        found: Result<UsableKey<'a>>,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        if self.tracks_fips_approval() {
            let key = found.as_deref().ok();
            self.state()?.approved = key.is_some_and(|key| wanted.as_fips_service(Some(key)).check().is_ok());
        }
        found
    }

    /// Returns this session's access rights under the given login.
    pub(crate) fn access<'a>(&self, login: &'a Option<Arc<Login>>) -> Access<'a> {
        Access { login: login.as_ref(), write: self.write, session: self.handle }
    }
}

//! The cache of decrypted objects, and its invalidation. Every object lookup sees other processes' commits immediately;
//! key operations see them within [`MAX_CACHE_AGE_MS`].
//!
//! Before an object is used or changed, every record in its bucket of the state digest is authenticated, so that no older
//! row can stand in for it or for its restrictions. Searches and reads of attributes skip that.

use crate::objects::handles::HandleTarget;
use crate::objects::size_limit::{check_memory, decrypt_within_limit};
use crate::objects::trusted;
use crate::policy::{self, Operation};
use crate::records::class::{flip_user_and_counter_id, is_mark_record, is_restrictions_record};
use crate::records::login::open_data_key;
use crate::records::object::DecryptedObject;
use crate::records::shared_cache::{CachedRecord, cache_weight};
use crate::records::user_keys;
use crate::{Access, Login, Token};
use cryptoki_sys::CKO_SECRET_KEY;
use rustix::time::{ClockId, clock_gettime};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Template;
use strongroom_model::token::{Handle, MAX_CACHE_AGE_MS};
use strongroom_store::{BodyKey, BucketCheck, RecordKind, Store, in_turn_if_large};

/// The maximum cache age, in milliseconds, when an operation is initialised. It is shorter than `MAX_CACHE_AGE_MS`, so
/// that the next call, which uses the key, rarely has to check the file again.
const MAX_CACHE_AGE_AT_INIT_MS: u64 = MAX_CACHE_AGE_MS / 2;

/// Reads the kernel's coarse monotonic clock. It is accurate to a few milliseconds, and costs a quarter as much as the
/// precise clock.
#[inline(always)]
fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

/// Returns whether using a key may count towards its nonce limit. Each application has its own count, so that one cannot
/// exhaust a key for the others.
fn counts_nonces(key: &Key) -> bool {
    key.class() == CKO_SECRET_KEY
}

/// Returns whether a change of this record outdates other cached objects. A mark may withdraw the trust in any of them.
pub(super) fn may_restrict_other_records(id: Id) -> bool {
    is_restrictions_record(id) || is_mark_record(id)
}

impl DecryptedObject {
    /// Returns whether the caller may see this object.
    pub(super) fn is_visible_to(&self, login: Option<&Arc<Login>>) -> bool {
        policy::may_see(login, true, self.grantee != Id::NONE)
            && (self.grantee == Id::NONE || login.is_some_and(|login| login.user == self.grantee))
    }
}

impl CachedRecord {
    /// Returns whether the caller may see this object, and it has passed `check`.
    fn serves(&self, login: Option<&Arc<Login>>, check: BucketCheck) -> bool {
        self.check >= check && self.opened.is_visible_to(login)
    }
}

impl Token {
    /// Invalidates cached objects that other processes have changed since the last check.
    pub(crate) fn refresh_cache(&self, store: &Store) -> Result<()> {
        self.refresh_cache_at_version(store, store.data_version()?)
    }

    /// Like `refresh_cache`, for a caller that has already read the file's data `version`.
    pub(crate) fn refresh_cache_at_version(&self, store: &Store, version: i64) -> Result<()> {
        let was_stale = !self.is_cache_fresh();
        self.invalidate_changed_records(store, version)?;
        if was_stale {
            // Purging deleted data from SQLite's write-ahead log may block while other processes use the token file.
            // The next cache refresh picks up any changes that they make in the meantime.
            store.purge_deleted_data(Duration::ZERO);
        }
        Ok(())
    }

    fn invalidate_changed_records(&self, store: &Store, version: i64) -> Result<()> {
        if self.index.read().version == Some(version) {
            self.last_poll_ms.store(now_ms(), Ordering::Relaxed);
            return Ok(());
        }
        if self.index.read().file != Some(store.instance_id()) {
            // Another application in this process may have opened a different token file at the same path.
            let mut index = self.lock_handles_for_change();
            if index.file.replace(store.instance_id()).is_some() {
                index.clear_token_objects();
            }
            index.init_handle_key(store);
        }
        let seen = self.index.read().change_log_position;
        let changes = match store.changes_since(seen) {
            Ok(changes) => changes,
            Err(error) => {
                // Another process may have reinitialised the token. Drop the store, so that the next call reopens it.
                self.replace_store(None);
                return Err(error);
            }
        };
        let all = changes.reset || seen == u64::MAX;
        let is_changed = |user| {
            // An auditor's record has the kind `Object`.
            let counter = flip_user_and_counter_id(user);
            let records =
                [(RecordKind::User, user), (RecordKind::Object, user), (RecordKind::Object, counter)];
            all || records.iter().any(|record| changes.records.contains(record))
        };
        self.end_invalid_logins(store, is_changed)?;
        let is_of_restrictions =
            |(kind, id): &(RecordKind, Id)| *kind == RecordKind::Object && may_restrict_other_records(*id);
        let restrictions = changes.records.iter().any(is_of_restrictions);
        let mut index = self.lock_handles_for_change();
        if all || restrictions {
            index.invalidate_restrictions();
        }
        for (kind, id) in changes.records {
            if kind == RecordKind::Object {
                index.evict(id);
            }
        }
        index.change_log_position = changes.upto;
        index.version = Some(version);
        self.last_poll_ms.store(now_ms(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns a record decrypted for the caller, from the cache or the file. Returns `None` if it does not exist or
    /// the caller may not see it.
    pub(crate) fn open_record(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        id: Id,
    ) -> Result<Option<DecryptedObject>> {
        Ok(self.open_cached_record(store, login, id, BucketCheck::AllRecords)?.map(|cached| cached.opened))
    }

    /// Like [`Token::open_record`], but also returns the fields by which searches order their results.
    pub(super) fn open_cached_record(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        id: Id,
        check: BucketCheck,
    ) -> Result<Option<CachedRecord>> {
        let (before, cached_record) = {
            let index = self.index.read();
            ((index.version, self.key_cache_generation()), index.cached_record(id).cloned())
        };
        // A record cached by another login is decrypted again, since that login may have different keys.
        if let Some(cached_record) = cached_record.filter(|cached_record| cached_record.serves(login, check))
        {
            return Ok(Some(cached_record));
        }
        let shared = self.view_shared_cache(store, login)?;
        let hit = shared.as_ref().and_then(|shared| shared.get(id));
        let cached = match hit.filter(|hit| hit.serves(login, check)) {
            Some(hit) => hit,
            None => {
                let load = |max_length| self.load_and_decrypt(store, login, id, check, max_length);
                let Some(cached) = in_turn_if_large(load)? else { return Ok(None) };
                let cached = CachedRecord { is_shared: shared.is_some(), ..cached };
                shared.as_ref().inspect(|shared| shared.insert(&cached));
                cached
            }
        };
        let mut index = self.index.write();
        // Do not cache the result if the file was refreshed or changed in the meantime: it may be stale.
        if (index.version, self.key_cache_generation()) == before {
            match &shared {
                Some(shared) => {
                    index.add_to_working_set(cached.clone(), &mut shared.cache.contents.write().handles)?
                }
                None => index.cache(id, cached.clone()),
            }
        }
        Ok(Some(cached))
    }

    fn load_and_decrypt(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        id: Id,
        check: BucketCheck,
        max_length: usize,
    ) -> Result<Option<CachedRecord>> {
        let grantee = login.map_or(Id::NONE, |login| login.user);
        let Some((record, row, wrapped)) = store.load_with_key(id, grantee, check, max_length)? else {
            return Ok(None);
        };
        let header = record.header;
        let private = header.owner != Id::NONE;
        if !policy::may_see(login, true, private) {
            return Ok(None);
        }
        let has_own_data_key = wrapped.as_deref().is_some_and(user_keys::is_self_wrapped);
        let object = match (login, wrapped) {
            (_, _) if !private => decrypt_within_limit(store, &record, BodyKey::Seal)?,
            (Some(login), Some(wrapped)) => {
                decrypt_within_limit(store, &record, BodyKey::Data(&open_data_key(login, id, &wrapped)?))?
            }
            _ => return Ok(None),
        };
        let object = trusted::apply_trust(store, &header, object)?;
        let Some(object) = self.apply_restrictions(store, login, &header, object, check)? else {
            return Ok(None);
        };
        let key = Arc::new(Key::new(object));
        let opened = DecryptedObject { header, grantee: if private { grantee } else { Id::NONE }, key };
        Ok(Some(CachedRecord {
            opened,
            row,
            weight: cache_weight(&record),
            has_own_data_key,
            is_shared: false,
            check,
        }))
    }

    /// Returns the object's current state, including other processes' commits. Fails with `ObjectHandleInvalid` if it
    /// is gone or the caller may not see it. The result cannot be passed to a mechanism: use [`Token::key_for_use`] for
    /// that.
    pub fn object(&self, access: Access<'_>, handle: Handle) -> Result<impl Deref<Target = Key> + use<>> {
        self.resolve_to_describe(access, handle).map(|(_, key)| self.join_for_reading(access, handle, key))
    }

    /// Finds the record for a handle that is not in the handle table. It may have been issued by another host or a
    /// previous service instance, or to the parent process. A handle does not reveal its id, so unless the user's
    /// shared cache knows it, all visible records get their handles.
    fn discover_handle(&self, access: Access<'_>, handle: Handle) -> Result<Option<Id>> {
        let store = self.refresh_and_get_store()?;
        let list_all = || self.find_candidate_ids(&store, access, &Template::new());
        if !self.index.read().is_stable(handle) {
            return Ok(None);
        }
        if let Some(shared) = self.view_shared_cache(&store, access.login)? {
            let (id, complete_at) = {
                let directory = &shared.cache.contents.read().handles;
                (directory.id(handle), directory.complete_at)
            };
            if id.is_some() || complete_at == Some(shared.position) {
                return Ok(id);
            }
            let all = list_all()?;
            let mut index = self.index.write();
            let directory = &mut shared.cache.contents.write().handles;
            all.into_iter().try_for_each(|id| index.get_or_share_handle(id, directory).map(drop))?;
            directory.complete_at = Some(shared.position);
            return Ok(directory.id(handle));
        }
        let user = access.login.map_or(Id::NONE, |login| login.user);
        let (version, is_undiscovered) = {
            let index = self.index.read();
            (index.version, index.may_be_undiscovered_record(handle, user))
        };
        if is_undiscovered {
            let all = list_all()?;
            self.index.write().assign_handles(all, version, user)?;
        }
        match self.index.read().target(handle) {
            Some(HandleTarget::Token { id, .. }) => Ok(Some(*id)),
            _ => Ok(None),
        }
    }

    /// Resolves a handle to its record and its object. The record is `None` for an in-memory object. A session copy
    /// is returned as it is stored: see [`Token::join_with_original`].
    pub(crate) fn resolve_handle(
        &self,
        access: Access<'_>,
        handle: Handle,
    ) -> Result<(Option<DecryptedObject>, Arc<Key>)> {
        self.resolve_with_check(access, handle, BucketCheck::AllRecords)
    }

    /// Like [`Token::resolve_handle`], but only for reading attributes. It also works beside a damaged record.
    pub(super) fn resolve_to_describe(
        &self,
        access: Access<'_>,
        handle: Handle,
    ) -> Result<(Option<DecryptedObject>, Arc<Key>)> {
        self.resolve_with_check(access, handle, BucketCheck::StoredElements)
    }

    fn resolve_with_check(
        &self,
        access: Access<'_>,
        handle: Handle,
        check: BucketCheck,
    ) -> Result<(Option<DecryptedObject>, Arc<Key>)> {
        let known = match self.index.read().target(handle) {
            Some(HandleTarget::Session { key, .. }) => {
                let seen = policy::may_see(access.login, key.is_token(), key.is_private());
                return if seen { Ok((None, Arc::clone(key))) } else { Err(Error::ObjectHandleInvalid) };
            }
            Some(HandleTarget::Token { id, .. }) => Some(*id),
            None => None,
        };
        let id = match known {
            Some(id) => id,
            None => self.discover_handle(access, handle)?.ok_or(Error::ObjectHandleInvalid)?,
        };
        let store = self.refresh_and_get_store()?;
        match self.open_cached_record(&store, access.login, id, check)? {
            Some(CachedRecord { opened, .. }) => {
                let key = Arc::clone(&opened.key);
                Ok((Some(opened), key))
            }
            None => Err(Error::ObjectHandleInvalid),
        }
    }

    /// Like [`Token::resolve_handle`] for a token object, but with the cache age that the use of a key allows.
    pub(super) fn resolve_recent(&self, access: Access<'_>, handle: Handle) -> Result<DecryptedObject> {
        if let Some(HandleTarget::Token { open: Some(cached), .. }) = self.index.read().target(handle)
            && self.is_cache_fresh()
            && cached.serves(access.login, BucketCheck::AllRecords)
        {
            return Ok(cached.opened.clone());
        }
        self.resolve_handle(access, handle)?.0.ok_or(Error::ObjectHandleInvalid)
    }

    /// Like [`Token::resolve_handle`], but also checks that the caller may perform `operation`. Fails with the errors of
    /// `policy::check_object_permission`, including `SessionReadOnly`.
    pub(crate) fn resolve_and_authorize(
        &self,
        access: Access<'_>,
        operation: Operation,
        handle: Handle,
    ) -> Result<(Option<DecryptedObject>, Arc<Key>)> {
        let (found, key) = self.resolve_handle(access, handle)?;
        policy::check_object_permission(access, operation, &key, found.as_ref())?;
        Ok((found, key))
    }

    /// Checks that the caller may perform `operation` on an object. Fails with `ObjectHandleInvalid`, or with the
    /// errors of `policy::check_object_permission`.
    pub fn authorize(&self, access: Access<'_>, operation: Operation, handle: Handle) -> Result<()> {
        self.resolve_and_authorize(access, operation, handle).map(drop)
    }

    /// Returns whether a key looked up at `generation` may be reused without refreshing the cache.
    #[inline(always)]
    pub fn is_cached_key_valid(&self, key: &Key, generation: u64) -> bool {
        generation == self.key_cache_generation() && (!key.depends_on_token_file() || self.is_cache_fresh())
    }

    /// Returns the milliseconds since this process last checked the file for changes.
    #[inline(always)]
    fn cache_age_ms(&self) -> u64 {
        now_ms().saturating_sub(self.last_poll_ms.load(Ordering::Relaxed))
    }

    /// Whether this process checked the file for changes recently enough to begin an operation.
    #[inline(always)]
    pub fn is_cache_fresh(&self) -> bool {
        self.cache_age_ms() <= MAX_CACHE_AGE_AT_INIT_MS
    }

    /// Returns whether an active operation may keep using a private or token key that was looked up at `generation`.
    #[inline(always)]
    pub fn can_continue_operation(&self, generation: u64) -> bool {
        generation == self.key_cache_generation() && self.cache_age_ms() <= MAX_CACHE_AGE_MS
    }

    /// Returns the key for a handle, from the cache if the file was checked within the last 50 ms. Fails with
    /// `KeyHandleInvalid`, with `UserNotLoggedIn` if the login has ended, or with policy errors. Usage is not checked
    /// here: see [`Token::key_for_use`].
    pub(crate) fn key(&self, access: Access<'_>, handle: Handle) -> Result<Arc<Key>> {
        self.get_and_inspect_key(access, handle, |_, _| ()).map(|(key, ())| key)
    }

    /// Like [`Token::key`], but also returns the result of calling `inspect` on the key.
    pub(super) fn get_and_inspect_key<T>(
        &self,
        access: Access<'_>,
        handle: Handle,
        inspect: impl Fn(&Key, Option<&DecryptedObject>) -> T,
    ) -> Result<(Arc<Key>, T)> {
        if access.login.is_some() && !self.is_cache_fresh() {
            // In-memory keys must also become unusable when their user's login ends.
            self.refresh_and_get_store()?;
        }
        let check = |key: &Arc<Key>, found: Option<&DecryptedObject>| {
            policy::check_object_permission(access, policy::operation_for_key_use(key), key, found)?;
            if key.is_suspended() {
                let reason = format_args!(
                    "key {} is suspended, either by its owner or by a restore because the key may have been \
                     stolen",
                    key.id()
                );
                return Err(Error::KeyFunctionNotPermitted.because(reason));
            }
            Ok((Arc::clone(key), inspect(key, found)))
        };
        match self.index.read().target(handle) {
            Some(HandleTarget::Session { key, .. })
                if !key.is_session_copy()
                    && policy::may_see(access.login, key.is_token(), key.is_private()) =>
            {
                return check(key, None);
            }
            Some(HandleTarget::Token { open: Some(cached), .. })
                if self.is_cache_fresh()
                    && cached.serves(access.login, BucketCheck::AllRecords)
                    && !(cached.is_shared && counts_nonces(&cached.opened.key)) =>
            {
                return check(&cached.opened.key, Some(&cached.opened));
            }
            _ => {}
        }
        let resolved = self.resolve_handle(access, handle);
        let joined =
            resolved.and_then(|(found, key)| Ok((found, self.join_with_original(access, handle, key)?)));
        let (found, key) = joined.map_err(|error| match error.code() {
            // If the login has ended, report that instead of `KeyHandleInvalid`, which would suggest that the key does
            // not exist.
            Code::ObjectHandleInvalid => match access.login.filter(|login| login.has_ended()) {
                Some(login) => login.build_login_ended_error(),
                None => error.recode(Code::KeyHandleInvalid),
            },
            _ => error,
        })?;
        if self.is_application && found.is_some() && counts_nonces(&key) {
            check_memory(key.object().encoded_length())?;
            let own = self.index.write().unshare_key(handle, &key);
            return check(&own, found.as_ref());
        }
        check(&key, found.as_ref())
    }
}

//! The cache of decrypted objects, and its invalidation. Every object lookup sees other processes' commits immediately;
//! key operations see them within [`MAX_CACHE_AGE_MS`].

use crate::store::{BodyKey, Kind, ReadRecords, Store};
use crate::token::objects::handles::{Cached, Place};
use crate::token::objects::{restrictions, trusted};
use crate::token::policy::{self, Operation};
use crate::token::records::login::open_data_key;
use crate::token::records::object::Opened;
use crate::token::records::{client, user_keys};
use crate::token::{Access, Login, Token};
use rustix::time::{ClockId, clock_gettime};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::restrictions::keep;
use strongroom_model::object::{Object, Template, version};
use strongroom_model::token::Handle;

/// How long after the last check for changes a cached key may still be used, in milliseconds.
const FRESH_MS: u64 = 50;

/// The same limit for starting an operation. It is shorter, so that the following call, which uses the key, rarely has
/// to check again.
const FRESH_TO_BEGIN_MS: u64 = FRESH_MS / 2;

/// Reads the kernel's coarse monotonic clock. It is accurate to a few milliseconds, and costs a quarter as much as the
/// precise clock.
fn now_ms() -> u64 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

impl Opened {
    /// Returns whether the caller may see this object.
    pub(super) fn seen_by(&self, login: Option<&Arc<Login>>) -> bool {
        policy::may_see(login, true, self.holder != Id::NONE)
            && (self.holder == Id::NONE || login.is_some_and(|login| login.user == self.holder))
    }
}

impl Token {
    /// Invalidates cached objects that other processes have changed since the last check.
    pub(in crate::token) fn look(&self, store: &Store) -> Result<()> {
        self.look_at(store, store.data_version()?)
    }

    /// Like `refresh_cache`, for a caller that has already read the file's data `version`.
    pub(in crate::token) fn look_at(&self, store: &Store, version: i64) -> Result<()> {
        let first = !self.is_fresh();
        self.take_changes(store, version)?;
        if first {
            // This may block on other processes. The next refresh picks up whatever they change in the meantime.
            store.tidy(Duration::ZERO);
        }
        Ok(())
    }

    fn take_changes(&self, store: &Store, version: i64) -> Result<()> {
        if self.index.read().version == Some(version) {
            self.looked.store(now_ms(), Ordering::Relaxed);
            return Ok(());
        }
        if self.index.read().file != Some(store.number()) {
            // Another application in this process may have opened a different token file at the same path.
            let mut index = self.index_for_change();
            if index.file.replace(store.number()).is_some() {
                index.forget_token();
            }
            index.name_by(store);
        }
        let seen = self.index.read().seen;
        let changes = match store.changes(seen) {
            Ok(changes) => changes,
            Err(error) => {
                // Another process may have reinitialised the token. Drop the store, so that the next call reopens it.
                self.replace_store(None);
                return Err(error);
            }
        };
        let all = changes.reset || seen == u64::MAX;
        let is_changed = |user| {
            let records = [(Kind::User, user), (Kind::Object, client::mirrored(user))];
            all || records.iter().any(|record| changes.records.contains(record))
        };
        self.end_logins(store, is_changed)?;
        let is_of_restrictions =
            |(kind, id): &(Kind, Id)| *kind == Kind::Object && restrictions::is_record(*id);
        let restrictions = changes.records.iter().any(is_of_restrictions);
        let mut index = self.index_for_change();
        if all || restrictions {
            index.forget_restrictions();
        }
        for (kind, id) in changes.records {
            if kind == Kind::Object {
                index.forget(id);
            }
        }
        index.seen = changes.upto;
        index.version = Some(version);
        self.looked.store(now_ms(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns a record decrypted for the caller, from the cache or the file. Returns `None` if it does not exist or
    /// the caller may not see it.
    pub(in crate::token) fn open_record(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        id: Id,
    ) -> Result<Option<Opened>> {
        Ok(self.open_cached(store, login, id)?.map(|cached| cached.opened))
    }

    /// Like [`Token::open_record`], but also returns the fields by which searches order their results.
    pub(super) fn open_cached(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        id: Id,
    ) -> Result<Option<Cached>> {
        let (before, known) = {
            let index = self.index.read();
            ((index.version, self.generation()), index.opened(id).cloned())
        };
        // A record cached by another login is decrypted again, since that login may have different keys.
        if let Some(known) = known.filter(|known| known.opened.seen_by(login)) {
            return Ok(Some(known));
        }
        let holder = login.map_or(Id::NONE, |login| login.user);
        let Some((record, row, wrapped)) = store.load_with_key(Kind::Object, id, holder)? else {
            return Ok(None);
        };
        let header = record.header;
        let private = header.owner != Id::NONE;
        if !policy::may_see(login, true, private) {
            return Ok(None);
        }
        let has_own_data_key = wrapped.as_deref().is_some_and(user_keys::is_own);
        let body = match (login, wrapped) {
            (_, _) if !private => store.open_body(&record, BodyKey::Seal)?,
            (Some(login), Some(wrapped)) => {
                store.open_body(&record, BodyKey::Data(&open_data_key(login, id, &wrapped)?))?
            }
            _ => return Ok(None),
        };
        let object = trusted::seen(store, &header, Object::decode(&body)?)?;
        let Some(object) = self.restricted(store, login, (&header, object))? else { return Ok(None) };
        let key = Arc::new(Key::new(object));
        let opened = Opened { header, holder: if private { holder } else { Id::NONE }, key };
        let cached = Cached { opened, row, has_own_data_key };
        let mut index = self.index.write();
        // Do not cache the result if the file was refreshed or changed in the meantime: it may be stale.
        if (index.version, self.generation()) == before {
            index.keep(id, cached.clone());
        }
        Ok(Some(cached))
    }

    /// Returns the object's current state, including other processes' commits. Fails with `ObjectHandleInvalid` if it
    /// is gone or the caller may not see it. The result cannot be passed to a mechanism: use [`Token::key_for_use`] for
    /// that.
    pub fn object(&self, access: Access<'_>, handle: Handle) -> Result<impl Deref<Target = Key> + use<>> {
        self.resolve(access, handle).map(|(_, key)| key)
    }

    /// Assigns handles to all visible records, in order to resolve a handle issued by another process: a previous
    /// service instance, or the parent process.
    fn meet(&self, access: Access<'_>, handle: Handle) -> Result<()> {
        let store = self.looked()?;
        let user = access.login.map_or(Id::NONE, |login| login.user);
        let version = {
            let index = self.index.read();
            if !index.may_be_of_record(handle, user) {
                return Ok(());
            }
            index.version
        };
        let all = self.candidates(&store, access, &Template::new())?;
        self.index.write().meet(all, version, user)
    }

    /// Resolves a handle to its record and its object. The record is `None` for an in-memory object.
    pub(in crate::token) fn resolve(
        &self,
        access: Access<'_>,
        handle: Handle,
    ) -> Result<(Option<Opened>, Arc<Key>)> {
        let mut has_met = false;
        let id = loop {
            match self.index.read().place(handle) {
                None if has_met => return Err(Error::ObjectHandleInvalid),
                None => has_met = true,
                Some(Place::Session { key, .. }) => {
                    let seen = policy::may_see(access.login, key.is_token(), key.is_private());
                    return if seen { Ok((None, Arc::clone(key))) } else { Err(Error::ObjectHandleInvalid) };
                }
                Some(Place::Token { id, .. }) => break *id,
            }
            self.meet(access, handle)?;
        };
        let store = self.looked()?;
        match self.open_record(&store, access.login, id)? {
            Some(opened) => {
                let key = Arc::clone(&opened.key);
                Ok((Some(opened), key))
            }
            None => Err(Error::ObjectHandleInvalid),
        }
    }

    /// Like [`Token::resolve`], but also checks that the caller may perform `operation`. Fails with policy errors, or
    /// `SessionReadOnly`.
    pub(in crate::token) fn resolve_for(
        &self,
        access: Access<'_>,
        operation: Operation,
        handle: Handle,
    ) -> Result<(Option<Opened>, Arc<Key>)> {
        let (found, key) = self.resolve(access, handle)?;
        policy::may(access, operation, &key, found.as_ref())?;
        Ok((found, key))
    }

    /// Checks that the caller may perform `operation` on an object. Fails with `ObjectHandleInvalid`, or policy errors.
    pub fn may(&self, access: Access<'_>, operation: Operation, handle: Handle) -> Result<()> {
        self.resolve_for(access, operation, handle).map(drop)
    }

    /// Returns whether a key looked up at `generation` may be reused without refreshing the cache.
    pub fn still_valid(&self, key: &Key, generation: u64) -> bool {
        generation == self.generation() && (!(key.is_token() || key.is_private()) || self.is_fresh())
    }

    /// Returns the milliseconds since this process last checked the file for changes.
    fn look_age(&self) -> u64 {
        now_ms().saturating_sub(self.looked.load(Ordering::Relaxed))
    }

    /// Whether this process checked the file for changes recently enough to begin an operation.
    pub fn is_fresh(&self) -> bool {
        self.look_age() <= FRESH_TO_BEGIN_MS
    }

    /// Returns whether an active operation may keep using a private or token key that was looked up at `generation`.
    pub fn may_go_on(&self, generation: u64) -> bool {
        generation == self.generation() && self.look_age() <= FRESH_MS
    }

    /// Returns the key for a handle, from the cache if the file was checked within the last 50 ms. Fails with
    /// `KeyHandleInvalid`, with `UserNotLoggedIn` if the login has ended, or with policy errors. Usage is not checked
    /// here: see [`Token::key_for_use`].
    pub(in crate::token) fn key(&self, access: Access<'_>, handle: Handle) -> Result<Arc<Key>> {
        self.key_and(access, handle, |_, _| ()).map(|(key, ())| key)
    }

    /// Applies the original key's current restrictions to a session copy, and fails if the original is no longer
    /// usable. `as_created` is the copy before any such restrictions.
    pub(super) fn follow_original(
        &self,
        access: Access<'_>,
        (original, made): (Handle, &Key),
        copy: Handle,
    ) -> Result<()> {
        let original = self.key(access, original)?;
        let mut object = made.object().clone();
        keep(original.object(), &mut object);
        version::keep_retired(original.object(), &mut object);
        let is_so = match self.index.read().place(copy) {
            Some(Place::Session { key, .. }) => object == *key.object(),
            _ => return Err(Error::KeyHandleInvalid),
        };
        if !is_so {
            self.index_for_change().restrict_copy(copy, Arc::new(made.changed(object)));
        }
        Ok(())
    }

    /// Links a session copy to its original. A copy that is a token object is an independent key, and is not linked.
    pub fn copied(&self, original: Handle, copy: Handle) {
        self.index.write().link(original, copy);
    }

    /// Like [`Token::key`], but also returns the result of calling `inspect` on the key.
    pub(super) fn key_and<T>(
        &self,
        access: Access<'_>,
        handle: Handle,
        ask: impl Fn(&Key, Option<&Opened>) -> T,
    ) -> Result<(Arc<Key>, T)> {
        if access.login.is_some() && !self.is_fresh() {
            // In-memory keys must also become unusable when their user's login ends.
            self.looked()?;
        }
        let may = |key: &Arc<Key>, found: Option<&Opened>| {
            policy::may(access, policy::using(key), key, found)?;
            if key.is_suspended() {
                let why = format_args!(
                    "key {} is suspended, by its owner or by a restore because it may be stolen",
                    key.id()
                );
                return Err(Error::KeyFunctionNotPermitted.because(why));
            }
            Ok((Arc::clone(key), ask(key, found)))
        };
        let original = self.index.read().original(handle);
        if let Some((original, made)) = original {
            self.follow_original(access, (original, &made), handle)?;
        }
        match self.index.read().place(handle) {
            Some(Place::Session { key, .. })
                if policy::may_see(access.login, key.is_token(), key.is_private()) =>
            {
                return may(key, None);
            }
            Some(Place::Token { open: Some(cached), .. })
                if self.is_fresh() && cached.opened.seen_by(access.login) =>
            {
                return may(&cached.opened.key, Some(&cached.opened));
            }
            _ => {}
        }
        let (found, key) = self.resolve(access, handle).map_err(|error| match error {
            // Report the ended login, or the caller would think that the key is missing.
            Error::ObjectHandleInvalid => {
                let ended = access.login.filter(|login| login.ended());
                ended.map_or(Error::KeyHandleInvalid, |login| login.refused())
            }
            other => other,
        })?;
        may(&key, found.as_ref())
    }
}

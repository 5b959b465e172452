//! The handle table: maps PKCS#11 object handles to records and session objects, and caches decrypted records.

use crate::objects::profile;
use crate::records::shared_cache::{
    CachedRecord, HandleDirectory, MAX_CACHED_RECORDS, SharedCache, has_capacity,
};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::RangeInclusive;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::hash::KeyedHmac;
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::token::Handle;
use strongroom_store::{ReadRecords, Store};

/// A fast, non-cryptographic hasher (about a nanosecond). It suffices for handles and ids, which are small numbers or
/// random bytes.
#[derive(Default)]
pub(crate) struct HandleHasher(u64);

impl Hasher for HandleHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        words.iter().for_each(|word| self.write_u64(u64::from_le_bytes(*word)));
        rest.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }
    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
    }
}

/// Maximum number of records that an application keeps at hand while it has a shared cache, at about 200 bytes each.
/// Using any other record costs a check of the file's data version.
const MAX_WORKING_SET: usize = 512;

/// A hash map keyed by object handle.
type HandleMap<T> = HashMap<u64, T, BuildHasherDefault<HandleHasher>>;
type HandlesById = HashMap<Id, Handle, BuildHasherDefault<HandleHasher>>;

/// The pseudo session handle that owns the built-in objects of [`profile`]. No real session has this handle.
pub(crate) const BUILT_IN_OBJECTS_SESSION: u64 = 0;

/// The object that a handle refers to.
pub(crate) enum HandleTarget {
    /// A record in the token file. `open` caches the decrypted record while it is known to be current. It is boxed
    /// because most records are never cached.
    Token { id: Id, open: Option<Box<CachedRecord>> },
    /// An in-memory object, belonging to `session` or to [`BUILT_IN_OBJECTS_SESSION`].
    Session { session: u64, key: Arc<Key> },
}

/// A session copy that was joined with its original, and everything that the result depends on.
#[derive(Clone)]
pub(super) struct JoinedCopy {
    pub copy: Arc<Key>,
    pub original: Arc<Key>,
    pub is_owner: bool,
    pub key: Arc<Key>,
}

impl JoinedCopy {
    pub(super) fn is_of(&self, copy: &Arc<Key>, original: &Arc<Key>, is_owner: bool) -> bool {
        Arc::ptr_eq(&self.copy, copy) && Arc::ptr_eq(&self.original, original) && self.is_owner == is_owner
    }
}

/// How handles are assigned to records.
enum HandleScheme {
    /// Handles are assigned sequentially, in the order in which this process first sees the records.
    Sequential,
    /// Handles are derived from the record's id and a token secret, so that they are the same in every process and on
    /// every host. Holds the HMAC key for the derivation, or `None` until the token is open.
    Stable(Option<Box<KeyedHmac>>),
}

/// The bit that marks a handle as derived from a record's id, and so identical in all processes. Sequential handles
/// stay far below it.
const STABLE_HANDLE_BIT: Handle = 1 << 62;
/// The bit that marks a session object's handle as derived from an idempotency key.
pub(super) const IDEMPOTENT_HANDLE_BIT: Handle = 1 << 61;

/// All handles of a token in this process.
pub(crate) struct HandleTable {
    last: Handle,
    scheme: HandleScheme,
    entries: HandleMap<HandleTarget>,
    by_id: HandlesById,
    /// The session and handle of every in-memory object, so that neither a search nor closing a session has to scan all
    /// entries.
    in_memory: BTreeSet<(u64, Handle)>,
    /// The session copies of token keys as they were last used, so that their keys are not parsed for each use.
    joined_copies: HandleMap<JoinedCopy>,
    /// Sessions whose writes complete once committed on this host, without waiting for the cluster.
    local_commit_sessions: BTreeSet<u64>,
    /// Sessions whose changes apply to only one version of a key.
    single_version_sessions: BTreeSet<u64>,
    /// The cached ids of all restrictions records, if they have been loaded.
    pub(crate) restriction_ids: Option<Arc<HashSet<Id>>>,
    /// The sum of the weights of the cached decrypted records.
    cached_weight: usize,
    /// The number of records that were taken from a shared cache since those were last evicted.
    working_set_size: usize,
    /// The change log position up to which `entries` is current. `version` is the file's data version at that point.
    pub(crate) change_log_position: u64,
    pub version: Option<i64>,
    /// The instance id of the token file that this table belongs to. See [`strongroom_store::Store::instance_id`].
    pub file: Option<u32>,
    /// The token file's data version and the user id for which all visible records have already been assigned handles.
    handles_assigned_for: Option<(i64, Id)>,
}

impl HandleTable {
    /// Creates a table without the built-in objects.
    pub(crate) fn empty() -> HandleTable {
        HandleTable {
            last: 0,
            scheme: HandleScheme::Sequential,
            entries: HandleMap::default(),
            by_id: HandlesById::default(),
            in_memory: BTreeSet::new(),
            joined_copies: HandleMap::default(),
            local_commit_sessions: BTreeSet::new(),
            single_version_sessions: BTreeSet::new(),
            restriction_ids: None,
            cached_weight: 0,
            working_set_size: 0,
            change_log_position: u64::MAX,
            version: None,
            file: None,
            handles_assigned_for: None,
        }
    }

    /// Creates a table with the built-in objects, whose handles start at 1.
    pub(crate) fn new() -> HandleTable {
        HandleTable::empty().with_built_in_objects()
    }

    /// Creates a table in which a stored object's handle is derived from its id. Handles of in-memory objects start
    /// after `last`, so that a handle from a previous client is invalid for the next one. Built-in objects have the
    /// same handles in every table.
    pub(crate) fn with_stable_handles(last: Handle) -> HandleTable {
        let index = HandleTable::new();
        HandleTable { last: last.max(index.last), scheme: HandleScheme::Stable(None), ..index }
    }

    fn with_built_in_objects(mut self) -> HandleTable {
        for object in profile::create_built_in_objects() {
            self.add_session_object(BUILT_IN_OBJECTS_SESSION, Arc::new(Key::new(object)), None);
        }
        self
    }

    /// Derives the key for stable handles from the token's secret.
    pub(crate) fn init_handle_key(&mut self, store: &Store) {
        if let HandleScheme::Stable(key @ None) = &mut self.scheme {
            *key = Some(Box::new(KeyedHmac::new(&store.derived_secret(b"object handles"))));
        }
    }

    /// Returns whether `handle` has the form of a handle that is derived from a record's id.
    pub(crate) fn is_stable(&self, handle: Handle) -> bool {
        matches!(self.scheme, HandleScheme::Stable(_)) && handle & STABLE_HANDLE_BIT != 0
    }

    /// Returns whether `handle` could belong to a record that this process has not seen yet.
    pub(crate) fn may_be_undiscovered_record(&self, handle: Handle, user: Id) -> bool {
        self.is_stable(handle)
            && (self.version.is_none()
                || self.handles_assigned_for != self.version.map(|version| (version, user)))
    }

    /// Assigns handles to `records`, which must list every record that `user` can see in this `version` of the file.
    pub(crate) fn assign_handles(&mut self, records: Vec<Id>, version: Option<i64>, user: Id) -> Result<()> {
        self.reserve_for_records(&records)?;
        for id in records {
            self.get_or_assign_handle(id);
        }
        self.handles_assigned_for = version.map(|version| (version, user));
        Ok(())
    }

    /// Returns the last sequential handle assigned.
    pub(crate) fn last_sequential_handle(&self) -> Handle {
        self.last
    }

    pub(crate) fn target(&self, handle: Handle) -> Option<&HandleTarget> {
        self.entries.get(&handle)
    }

    /// Returns a record's decrypted form, if it is cached.
    pub(crate) fn cached_record(&self, id: Id) -> Option<&CachedRecord> {
        match self.entries.get(self.by_id.get(&id)?)? {
            HandleTarget::Token { open, .. } => open.as_deref(),
            HandleTarget::Session { .. } => None,
        }
    }

    /// Reserves capacity for `additional` handles. Fails with `HostMemory`.
    pub(crate) fn reserve(&mut self, additional: usize) -> Result<()> {
        let entries = self.entries.try_reserve(additional);
        entries.and_then(|()| self.by_id.try_reserve(additional)).map_err(|_| Error::HostMemory)
    }

    /// Reserves capacity for those of `records` that have no handle yet.
    pub(crate) fn reserve_for_records(&mut self, records: &[Id]) -> Result<()> {
        if self.by_id.is_empty() {
            return self.reserve(records.len());
        }
        self.reserve(records.iter().filter(|id| !self.by_id.contains_key(id)).count())
    }

    fn next_sequential_handle(&mut self) -> Handle {
        self.last += 1;
        self.last
    }

    /// Adds a session object. `preferred` is the handle derived from the request's idempotency key, if any.
    pub(crate) fn add_session_object(
        &mut self,
        session: u64,
        key: Arc<Key>,
        preferred: Option<Handle>,
    ) -> Handle {
        let preferred =
            preferred.map(|preferred| (preferred % IDEMPOTENT_HANDLE_BIT) | IDEMPOTENT_HANDLE_BIT);
        let free = preferred.filter(|preferred| !self.entries.contains_key(preferred));
        let handle = free.unwrap_or_else(|| self.next_sequential_handle());
        self.entries.insert(handle, HandleTarget::Session { session, key });
        self.in_memory.insert((session, handle));
        handle
    }

    /// Returns a record's handle, assigning one if necessary.
    pub(crate) fn get_or_assign_handle(&mut self, id: Id) -> Handle {
        if let Some(handle) = self.by_id.get(&id) {
            return *handle;
        }
        self.assign_handle(id, self.derive_unused_handle(id))
    }

    fn assign_handle(&mut self, id: Id, stable: Option<Handle>) -> Handle {
        let handle = stable.unwrap_or_else(|| self.next_sequential_handle());
        self.by_id.insert(id, handle);
        self.entries.insert(handle, HandleTarget::Token { id, open: None });
        handle
    }

    /// Returns a record's stable handle, unless handles are sequential or another object in this table has it.
    fn derive_unused_handle(&self, id: Id) -> Option<Handle> {
        let HandleScheme::Stable(Some(key)) = &self.scheme else { return None };
        let named = key.sha256(&[&id.0]).first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
        Some((named % STABLE_HANDLE_BIT) | STABLE_HANDLE_BIT)
            .filter(|handle| !self.entries.contains_key(handle))
    }

    /// Returns a record's handle, and lists it in the user's shared `directory` instead of this table.
    pub(crate) fn get_or_share_handle(&mut self, id: Id, directory: &mut HandleDirectory) -> Result<Handle> {
        let own = self.by_id.get(&id).copied();
        if let Some(shared) = directory.handle(id) {
            return Ok(own.unwrap_or(shared));
        }
        let stable =
            own.or_else(|| self.derive_unused_handle(id)).filter(|handle| handle & STABLE_HANDLE_BIT != 0);
        match stable {
            Some(handle) if directory.insert(handle, id)? => Ok(handle),
            // Two records have the same stable handle, or the token's secret is not loaded yet.
            _ => Ok(own.unwrap_or_else(|| self.assign_handle(id, None))),
        }
    }

    /// Appends the handles of these records to `handles`, which has capacity for them.
    pub(crate) fn append_handles(
        &mut self,
        records: &[Id],
        shared: Option<&SharedCache>,
        handles: &mut Vec<Handle>,
    ) -> Result<()> {
        if let Some(shared) = shared {
            let directory = &mut shared.contents.write().handles;
            for id in records {
                handles.push(self.get_or_share_handle(*id, directory)?);
            }
            return Ok(());
        }
        let known = handles.len();
        handles.extend(records.iter().map_while(|id| self.by_id.get(id).copied()));
        let rest = &records[handles.len() - known..];
        self.reserve_for_records(rest)?;
        handles.extend(rest.iter().map(|id| self.get_or_assign_handle(*id)));
        Ok(())
    }

    /// Caches a record that was decrypted for use. If the cache is full, evicts half of it first.
    pub(crate) fn cache(&mut self, id: Id, opened: CachedRecord) {
        if self.cached_weight + opened.weight > MAX_CACHED_RECORDS {
            let mut stays = false;
            self.evict_if(|_| {
                stays = !stays;
                !stays
            });
        }
        let handle = self.get_or_assign_handle(id);
        let fits = opened.is_ordinary_key_in_use() || has_capacity(self.cached_weight, &opened);
        self.set_cached(handle, fits.then_some(opened));
    }

    /// Keeps a record from the user's shared cache at hand. If too many are, forgets them first, with their handles:
    /// the shared `directory` has those.
    pub(crate) fn add_to_working_set(
        &mut self,
        record: CachedRecord,
        directory: &mut HandleDirectory,
    ) -> Result<()> {
        if self.working_set_size >= MAX_WORKING_SET {
            self.evict_working_set(directory);
        }
        let id = record.opened.header.id;
        self.get_or_share_handle(id, directory)?;
        self.cache(id, record);
        self.working_set_size += 1;
        Ok(())
    }

    fn evict_working_set(&mut self, directory: &HandleDirectory) {
        self.evict_if(|cached| cached.is_shared);
        self.entries.retain(|handle, target| match target {
            HandleTarget::Token { id, open: None } if directory.id(*handle) == Some(*id) => {
                self.by_id.remove(id);
                false
            }
            _ => true,
        });
        (self.working_set_size, self.handles_assigned_for) = (0, None);
    }

    /// Returns a copy of a record's `key` that no other application has. If the record is cached, so is the copy.
    pub(crate) fn unshare_key(&mut self, handle: Handle, key: &Arc<Key>) -> Arc<Key> {
        let copy = || Arc::new(Key::new(key.object().clone()));
        match self.entries.get_mut(&handle) {
            Some(HandleTarget::Token { open: Some(cached), .. }) if Arc::ptr_eq(&cached.opened.key, key) => {
                if std::mem::take(&mut cached.is_shared) {
                    cached.opened.key = copy();
                }
                Arc::clone(&cached.opened.key)
            }
            _ => copy(),
        }
    }

    /// Caches a record that a search decrypted, unless the cache is full. Nothing is evicted, because a search larger
    /// than the cache would then evict every record before it could be reused.
    pub(crate) fn cache_if_not_full(&mut self, id: Id, opened: CachedRecord) {
        if has_capacity(self.cached_weight, &opened) {
            self.cache(id, opened);
        }
    }

    fn set_cached(&mut self, handle: Handle, opened: Option<CachedRecord>) {
        if let Some(HandleTarget::Token { open, .. }) = self.entries.get_mut(&handle) {
            self.cached_weight = self.cached_weight + opened.as_ref().map_or(0, |new| new.weight)
                - open.as_ref().map_or(0, |old| old.weight);
            *open = opened.map(Box::new);
        }
    }

    /// Evicts the cached records for which `should_evict` returns true.
    fn evict_if(&mut self, mut should_evict: impl FnMut(&CachedRecord) -> bool) {
        for target in self.entries.values_mut() {
            if let HandleTarget::Token { open, .. } = target
                && let Some(evicted) = open.take_if(|cached| should_evict(cached))
            {
                self.cached_weight -= evicted.weight;
            }
        }
    }

    pub(crate) fn replace_session_object(&mut self, handle: Handle, new: Arc<Key>) {
        if let Some(HandleTarget::Session { key, .. }) = self.entries.get_mut(&handle) {
            *key = new;
        }
    }

    pub(crate) fn remove(&mut self, handle: Handle) {
        match self.entries.remove(&handle) {
            Some(HandleTarget::Token { id, open }) => {
                self.cached_weight -= open.map_or(0, |cached| cached.weight);
                self.by_id.remove(&id);
            }
            Some(HandleTarget::Session { session, .. }) => {
                // The map is nearly always empty, and `remove` would hash the handle even then.
                if !self.joined_copies.is_empty() {
                    self.joined_copies.remove(&handle);
                }
                self.in_memory.remove(&(session, handle));
            }
            None => {}
        }
    }

    pub(super) fn joined_copy(&self, handle: Handle) -> Option<&JoinedCopy> {
        self.joined_copies.get(&handle)
    }

    pub(super) fn set_joined_copy(&mut self, handle: Handle, joined: Option<JoinedCopy>) {
        match joined.filter(|_| self.entries.contains_key(&handle)) {
            Some(joined) => self.joined_copies.insert(handle, joined),
            None => self.joined_copies.remove(&handle),
        };
    }

    /// Session objects and built-in objects, each with its session and its handle.
    pub(crate) fn session_objects(&self) -> impl Iterator<Item = (u64, Handle, &Arc<Key>)> {
        self.in_memory.iter().filter_map(|(session, handle)| match self.entries.get(handle) {
            Some(HandleTarget::Session { key, .. }) => Some((*session, *handle, key)),
            _ => None,
        })
    }

    /// Returns whether a session has any objects or settings in this table.
    pub(crate) fn has_session(&self, session: u64) -> bool {
        self.in_memory.range(Self::session_key_range(session)).next().is_some()
            || self.is_local_commit(session)
            || self.is_single_version(session)
    }

    pub(crate) fn set_local_commit(&mut self, session: u64) {
        self.local_commit_sessions.insert(session);
    }

    pub(crate) fn is_local_commit(&self, session: u64) -> bool {
        self.local_commit_sessions.contains(&session)
    }

    pub(crate) fn set_single_version(&mut self, session: u64) {
        self.single_version_sessions.insert(session);
    }

    pub(crate) fn clear_single_version(&mut self, session: u64) {
        self.single_version_sessions.remove(&session);
    }

    pub(crate) fn is_single_version(&self, session: u64) -> bool {
        self.single_version_sessions.contains(&session)
    }

    fn session_key_range(session: u64) -> RangeInclusive<(u64, Handle)> {
        (session, 0)..=(session, Handle::MAX)
    }

    /// Drops the objects and settings of a closed session.
    pub(crate) fn drop_session(&mut self, session: u64) {
        self.local_commit_sessions.remove(&session);
        self.single_version_sessions.remove(&session);
        let entries = &mut self.entries;
        self.in_memory.extract_if(Self::session_key_range(session), |_| true).for_each(|(_, handle)| {
            entries.remove(&handle);
        });
        self.shrink();
    }

    /// Releases memory after objects were removed, since a map never shrinks by itself.
    fn shrink(&mut self) {
        let entries = &self.entries;
        self.joined_copies.retain(|copy, _| entries.contains_key(copy));
        if self.entries.capacity() / 8 > self.entries.len() + 1024 {
            self.entries.shrink_to_fit();
        }
    }

    /// Drops the session objects, in any session, for which `should_drop` returns true.
    pub(crate) fn drop_session_objects_if(&mut self, should_drop: impl Fn(&Key) -> bool) {
        let entries = &mut self.entries;
        self.in_memory.retain(|(session, handle)| match entries.get(handle) {
            Some(HandleTarget::Session { key, .. })
                if *session != BUILT_IN_OBJECTS_SESSION && should_drop(key) =>
            {
                entries.remove(handle);
                false
            }
            _ => true,
        });
        self.shrink();
    }

    /// Evicts one record from the cache.
    pub(crate) fn evict(&mut self, id: Id) {
        if let Some(handle) = self.by_id.get(&id) {
            self.set_cached(*handle, None);
        }
    }

    /// Evicts all cached records, or only the private ones.
    pub(crate) fn evict_all(&mut self, private_only: bool) {
        self.evict_if(|cached| !private_only || cached.opened.grantee != Id::NONE);
    }

    /// Clears the cache of decrypted objects after a key's restrictions (such as a suspension) changed, because cached
    /// keys may carry outdated ones.
    pub(crate) fn invalidate_restrictions(&mut self) {
        self.restriction_ids = None;
        self.evict_all(false);
    }

    /// Removes all records, after the token was reinitialised.
    pub(crate) fn clear_token_objects(&mut self) {
        self.entries.retain(|_, target| matches!(target, HandleTarget::Session { .. }));
        self.cached_weight = 0;
        self.by_id.clear();
        self.restriction_ids = None;
        self.change_log_position = u64::MAX;
        self.version = None;
        self.handles_assigned_for = None;
        if let HandleScheme::Stable(key) = &mut self.scheme {
            *key = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::object::DecryptedObject;
    use strongroom_store::{RecordHeader, RecordKind, RowId};

    /// Scans all records three times, and returns the number of cache misses in the last scan.
    fn count_cache_misses(index: &mut HandleTable, records: u128) -> usize {
        let key = Arc::new(Key::new(profile::create_built_in_objects().next().unwrap()));
        let mut missed = 0;
        for _ in 0..3 {
            missed = 0;
            for id in (0..records).map(|number| Id(number.to_le_bytes())) {
                if index.cached_record(id).is_none() {
                    missed += 1;
                    let header = RecordHeader {
                        kind: RecordKind::Object,
                        id,
                        version: 1,
                        epoch: 1,
                        author: Id::NONE,
                        owner: Id::NONE,
                        flags: 0,
                    };
                    let opened = DecryptedObject { header, grantee: Id::NONE, key: Arc::clone(&key) };
                    index.cache_if_not_full(
                        id,
                        CachedRecord {
                            opened,
                            row: RowId::default(),
                            weight: 1,
                            has_own_data_key: false,
                            is_shared: false,
                            check: strongroom_store::BucketCheck::AllRecords,
                        },
                    );
                }
            }
        }
        missed
    }

    #[test]
    fn large_search_misses_only_records_beyond_cache_capacity() {
        let mut index = HandleTable::empty();
        let capacity = MAX_CACHED_RECORDS as u128;
        assert_eq!(count_cache_misses(&mut index, capacity), 0);
        assert_eq!(count_cache_misses(&mut index, capacity + 1000), 1000);
        // Even when the cache is full, `cache` stores a record that is used for an operation, and `cached_weight` stays
        // correct.
        let some = index.cached_record(Id(5_u128.to_le_bytes())).cloned().unwrap();
        index.cache(Id((capacity + 5).to_le_bytes()), some);
        assert!(index.cached_record(Id((capacity + 5).to_le_bytes())).is_some());
        assert_eq!(index.cached_weight, MAX_CACHED_RECORDS / 2 + 1);
        index.evict_all(true);
        assert_eq!(index.cached_weight, MAX_CACHED_RECORDS / 2 + 1, "these are public");
        index.evict_all(false);
        assert_eq!(index.cached_weight, 0);
    }
}

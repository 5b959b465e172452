//! The decrypted objects and the handles that the programs of one user share in a service.
//!
//! Only logins own a cache, and only logins with the same keys share one. It is unreachable without the user's
//! password, and it is wiped when the last of those logins ends. `objects/cache_view.rs` keeps it up to date.

use crate::records::login::Login;
use crate::records::object::DecryptedObject;
use cryptoki_sys::{CKO_PRIVATE_KEY, CKO_SECRET_KEY};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Mutex, Rank, RwLock};
use strongroom_crypto::guarded::heap::{self, quota};
use strongroom_model::Id;
use strongroom_model::token::Handle;
use strongroom_store::{BucketCheck, Record, RowId};

/// The capacity of a cache in ordinary records, which is 128 MiB. Other records are decrypted on each use.
pub(crate) const MAX_CACHED_RECORDS: usize = 1 << 16;
/// The memory of an ordinary decrypted record, in bytes.
const ORDINARY_RECORD_BYTES: usize = 2 << 10;
/// No algorithm's key weighs more, unless its attributes are unusually long.
const MAX_WEIGHT_OF_ORDINARY_KEY: usize = 8;

/// Returns how many ordinary records take as much memory as this one does when it is decrypted.
pub(crate) fn cache_weight(record: &Record) -> usize {
    1 + record.body.len() / ORDINARY_RECORD_BYTES
}

/// Returns whether a cache whose records weigh `used` may take one more. A cache must not exhaust an account's quota, so
/// nothing is added once half of that is in use.
pub(crate) fn has_capacity(used: usize, record: &CachedRecord) -> bool {
    used + record.weight <= MAX_CACHED_RECORDS && quota::is_half_unused()
}

/// The size of a cache, about 1 MiB, from which its memory is returned to the system when it is dropped.
const MIN_RECORDS_TO_RELEASE: usize = 512;

/// A decrypted record, with what a search needs to order it without reading the file again.
#[derive(Clone)]
pub(crate) struct CachedRecord {
    pub opened: DecryptedObject,
    pub row: RowId,
    /// See [`cache_weight`].
    pub weight: usize,
    /// Whether the object's data key was wrapped by the user who is reading it. If so, that user created the object,
    /// and it cannot have been given to them by another user. False for a public object.
    pub(crate) has_own_data_key: bool,
    /// Whether other applications may hold the same [`DecryptedObject::key`].
    pub(crate) is_shared: bool,
    /// How the record and its restrictions were verified. The weaker check only serves to find and describe the object.
    pub(crate) check: BucketCheck,
}

impl CachedRecord {
    /// Such a key is cached even if memory is short, because it counts its nonces.
    pub(crate) fn is_ordinary_key_in_use(&self) -> bool {
        self.check == BucketCheck::AllRecords
            && self.weight <= MAX_WEIGHT_OF_ORDINARY_KEY
            && matches!(self.opened.key.class(), CKO_SECRET_KEY | CKO_PRIVATE_KEY)
    }
}

/// The shared caches of all users who are logged in to a token.
pub(crate) struct SharedCaches(Mutex<HashMap<CacheOwner, Weak<SharedCache>>>);

/// The token's id, the user's id and the user's public key.
type CacheOwner = (Id, Id, [u8; 32]);

impl SharedCaches {
    pub(crate) fn new() -> SharedCaches {
        SharedCaches(Mutex::new(Rank::Store, HashMap::new()))
    }

    /// Returns the cache that `login` shares with the user's other logins, or `None` if the login has ended.
    pub(crate) fn of(&self, login: &Login) -> Option<Arc<SharedCache>> {
        if let Some(cache) = &*login.shared_cache.lock() {
            return Some(Arc::clone(cache));
        }
        let mut caches = self.0.lock();
        let mut own = login.shared_cache.lock();
        // `Login::end` sets the flag before it takes this lock, so an ended login never keeps a cache.
        if login.has_ended() {
            return None;
        }
        caches.retain(|_, cache| cache.strong_count() > 0);
        let shared = caches.entry((login.token, login.user, login.keys.public)).or_default();
        let cache = shared.upgrade().unwrap_or_else(|| {
            let contents = RwLock::new(Rank::Leaf, CacheContents::default());
            Arc::new(SharedCache { contents, bulk_load: std::sync::Mutex::new(()) })
        });
        *shared = Arc::downgrade(&cache);
        Some(Arc::clone(own.insert(cache)))
    }
}

pub(crate) struct SharedCache {
    pub contents: RwLock<CacheContents>,
    /// Held while a search decrypts many records, so that programs that start together decrypt them only once. It has
    /// no rank: it is taken before all of the token's locks, and its holder takes no lock of a slot or session.
    pub bulk_load: std::sync::Mutex<()>,
}

impl Drop for SharedCache {
    fn drop(&mut self) {
        let contents = std::mem::take(&mut *self.contents.write());
        if contents.records.capacity() >= MIN_RECORDS_TO_RELEASE {
            drop(contents);
            heap::release_free_memory();
        }
    }
}

/// A state of a token file's records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FilePosition {
    /// See [`strongroom_store::Store::instance_id`].
    pub file: u32,
    pub change_log_position: u64,
}

#[derive(Default)]
pub(crate) struct CacheContents {
    /// The state of the file that `records` reflects, and the file's data version when that was last confirmed.
    pub current: Option<(FilePosition, i64)>,
    /// Incremented whenever `current` moves to another position.
    pub generation: u64,
    records: HashMap<Id, CachedRecord>,
    /// The sum of the records' weights.
    weight: usize,
    pub handles: HandleDirectory,
}

impl CacheContents {
    pub(crate) fn get(&self, id: Id) -> Option<&CachedRecord> {
        self.records.get(&id)
    }

    /// Caches a record if it fits, and charges it to the calling account.
    pub(crate) fn insert(&mut self, record: &CachedRecord) {
        let id = record.opened.header.id;
        let is_better = self.get(id).is_none_or(|cached| cached.check < record.check);
        if is_better && has_capacity(self.weight, record) && self.records.try_reserve(1).is_ok() {
            self.remove(id);
            self.weight += record.weight;
            self.records.insert(id, record.clone());
        }
    }

    pub(crate) fn remove(&mut self, id: Id) {
        self.weight -= self.records.remove(&id).map_or(0, |removed| removed.weight);
    }

    pub(crate) fn clear(&mut self) {
        self.records.clear();
        self.weight = 0;
    }

    /// Evicts every other record if the cache is too full for this one.
    pub(crate) fn evict_if_full(&mut self, record: &CachedRecord) {
        if self.weight + record.weight > MAX_CACHED_RECORDS {
            let mut stays = false;
            self.records.retain(|_, _| {
                stays = !stays;
                stays
            });
            self.weight = self.records.values().map(|cached| cached.weight).sum();
        }
    }
}

/// The handles of stored objects, which are derived from their ids. It only saves work: a handle that is missing here
/// is found again by listing the user's objects.
#[derive(Default)]
pub(crate) struct HandleDirectory {
    ids: HashMap<Handle, Id>,
    handles: HashMap<Id, Handle>,
    /// The state of the file in which the directory had all objects that the user can see.
    pub complete_at: Option<FilePosition>,
    /// How many changes the listed objects have had. This is an upper bound on the number of destroyed ones.
    change_count: usize,
}

impl HandleDirectory {
    pub(crate) fn id(&self, handle: Handle) -> Option<Id> {
        self.ids.get(&handle).copied()
    }

    pub(crate) fn handle(&self, id: Id) -> Option<Handle> {
        self.handles.get(&id).copied()
    }

    /// Adds a handle, unless another object has it. Returns whether it was added. Fails with `HostMemory`.
    pub(crate) fn insert(&mut self, handle: Handle, id: Id) -> Result<bool> {
        if self.id(handle).is_some_and(|other| other != id) {
            return Ok(false);
        }
        self.ids.try_reserve(1).and_then(|()| self.handles.try_reserve(1)).map_err(|_| Error::HostMemory)?;
        self.ids.insert(handle, id);
        self.handles.insert(id, handle);
        Ok(true)
    }

    /// Notes that an object was modified or destroyed. The directory starts afresh when half of it may be obsolete.
    pub(crate) fn note_change(&mut self, id: Id) {
        const MIN_CHANGES: usize = 1024;
        self.change_count += usize::from(self.handles.contains_key(&id));
        if self.change_count > MIN_CHANGES.max(self.ids.len() / 2) {
            *self = HandleDirectory::default();
        }
    }
}

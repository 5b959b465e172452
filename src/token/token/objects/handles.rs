//! The handle table: maps PKCS#11 object handles to records and session objects, and caches decrypted records.

use crate::store::{ReadRecords, RowId, Store};
use crate::token::objects::profile;
use crate::token::records::object::Opened;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::RangeInclusive;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::hash::KeyedHmac;
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::token::Handle;

/// A fast, non-cryptographic hasher (about a nanosecond). It suffices for handles and ids, which are small numbers or
/// random bytes.
#[derive(Default)]
pub struct HandleHasher(u64);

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

/// Maximum number of decrypted records in the cache, at about 2 KiB each. Other records are decrypted on each use.
const MOST_OPEN: usize = 1 << 16;

/// A map by handle.
type HandleMap<T> = HashMap<u64, T, BuildHasherDefault<HandleHasher>>;
type Handles = HashMap<Id, Handle, BuildHasherDefault<HandleHasher>>;

/// The session number of the built-in objects of [`profile`]. No real session has it.
pub const BUILT_IN: u64 = 0;

/// A decrypted record, with what a search needs to order it without reading the file again.
#[derive(Clone)]
pub struct Cached {
    pub opened: Opened,
    pub row: RowId,
    /// Whether the user wrapped the data key themselves, which proves that nobody else planted the object. False for a
    /// public object.
    pub has_own_data_key: bool,
}

/// The object that a handle refers to.
pub enum Place {
    /// A record in the token file, with its decrypted form while that is known to be current. The form is boxed because
    /// most records never have one.
    Token { id: Id, open: Option<Box<Cached>> },
    /// An in-memory object, belonging to `session` or to [`BUILT_IN_SESSION`].
    Session { session: u64, key: Arc<Key> },
}

/// How handles are assigned to records.
enum Naming {
    /// Sequentially, in the order in which this process first sees the records.
    Counted,
    /// Derived from the record's id and a token secret, so that a handle is the same in every process and on every
    /// host. `None` until the token is open.
    Lasting(Option<Box<KeyedHmac>>),
}

/// The bit that marks a stable record handle. Sequential handles stay far below it.
const OF_RECORD: Handle = 1 << 62;
/// The bit that marks a session object's handle as derived from an idempotency key.
pub(super) const OF_REQUEST: Handle = 1 << 61;

/// All handles of a token in this process.
pub struct Index {
    last: Handle,
    naming: Naming,
    places: HandleMap<Place>,
    by_id: Handles,
    /// The session and handle of every in-memory object, so that neither a search nor closing a session has to scan all
    /// entries.
    in_memory: BTreeSet<(u64, Handle)>,
    /// In-memory copies of token keys, each with its original's handle and the copy as created.
    copies: HandleMap<(Handle, Arc<Key>)>,
    /// Sessions whose writes complete once committed on this host, without waiting for the cluster.
    local: BTreeSet<u64>,
    /// Sessions whose changes apply to only one version of a key.
    single: BTreeSet<u64>,
    /// The cached ids of all restrictions records, if they have been loaded.
    pub restricted: Option<Arc<HashSet<Id>>>,
    /// The number of cached decrypted records.
    opened: usize,
    /// The change log position up to which `entries` is current. `version` is the file's data version at that point.
    pub seen: u64,
    pub version: Option<i64>,
    /// Identifies the file that this table belongs to: see [`crate::store::Store::number`].
    pub file: Option<u32>,
    /// The file version and user for which all visible records already have handles.
    met: Option<(i64, Id)>,
}

impl Index {
    /// Creates a table without the built-in objects.
    pub fn empty() -> Index {
        Index {
            last: 0,
            naming: Naming::Counted,
            places: HandleMap::default(),
            by_id: Handles::default(),
            in_memory: BTreeSet::new(),
            copies: HandleMap::default(),
            local: BTreeSet::new(),
            single: BTreeSet::new(),
            restricted: None,
            opened: 0,
            seen: u64::MAX,
            version: None,
            file: None,
            met: None,
        }
    }

    /// Creates a table with the built-in objects, whose handles start at 1.
    pub fn new() -> Index {
        Index::empty().with_profile()
    }

    /// Creates a table with stable handles. Handles of in-memory objects start after `last`, so that a handle from a
    /// finished application is invalid in the next one. Built-in objects have the same handles in every table.
    pub fn lasting(last: Handle) -> Index {
        let index = Index::new();
        Index { last: last.max(index.last), naming: Naming::Lasting(None), ..index }
    }

    fn with_profile(mut self) -> Index {
        for object in profile::objects() {
            self.add_session(BUILT_IN, Arc::new(Key::new(object)), None);
        }
        self
    }

    /// Derives the key for stable handles from the token's secret.
    pub fn name_by(&mut self, store: &Store) {
        if let Naming::Lasting(key @ None) = &mut self.naming {
            *key = Some(Box::new(KeyedHmac::new(&store.derived_secret(b"object handles"))));
        }
    }

    /// Returns whether `handle` could belong to a record that this process has not seen yet.
    pub fn may_be_of_record(&self, handle: Handle, user: Id) -> bool {
        let is_lasting = matches!(self.naming, Naming::Lasting(_)) && handle & OF_RECORD != 0;
        is_lasting && (self.version.is_none() || self.met != self.version.map(|version| (version, user)))
    }

    /// Assigns handles to `records`, which must be all that `user` can see in this `version` of the file.
    pub fn meet(&mut self, records: Vec<Id>, version: Option<i64>, user: Id) -> Result<()> {
        self.reserve_for(&records)?;
        for id in records {
            self.handle(id);
        }
        self.met = version.map(|version| (version, user));
        Ok(())
    }

    /// Returns the last sequential handle assigned.
    pub fn last(&self) -> Handle {
        self.last
    }

    pub fn place(&self, handle: Handle) -> Option<&Place> {
        self.places.get(&handle)
    }

    /// Returns a record's decrypted form, if it is cached.
    pub fn opened(&self, id: Id) -> Option<&Cached> {
        match self.places.get(self.by_id.get(&id)?)? {
            Place::Token { open, .. } => open.as_deref(),
            Place::Session { .. } => None,
        }
    }

    /// Reserves capacity for `more` handles. Fails with `HostMemory`.
    pub fn reserve(&mut self, more: usize) -> Result<()> {
        let places = self.places.try_reserve(more);
        places.and_then(|()| self.by_id.try_reserve(more)).map_err(|_| Error::HostMemory)
    }

    /// Reserves capacity for those of `records` that have no handle yet.
    pub fn reserve_for(&mut self, records: &[Id]) -> Result<()> {
        if self.by_id.is_empty() {
            return self.reserve(records.len());
        }
        self.reserve(records.iter().filter(|id| !self.by_id.contains_key(id)).count())
    }

    fn next(&mut self) -> Handle {
        self.last += 1;
        self.last
    }

    /// Adds a session object. `preferred` is the handle derived from the request's idempotency key, if any.
    pub fn add_session(&mut self, session: u64, key: Arc<Key>, wanted: Option<Handle>) -> Handle {
        let wanted = wanted.map(|wanted| (wanted % OF_REQUEST) | OF_REQUEST);
        let free = wanted.filter(|wanted| !self.places.contains_key(wanted));
        let handle = free.unwrap_or_else(|| self.next());
        self.places.insert(handle, Place::Session { session, key });
        self.in_memory.insert((session, handle));
        handle
    }

    /// Returns a record's handle, assigning one if necessary.
    pub fn handle(&mut self, id: Id) -> Handle {
        if let Some(handle) = self.by_id.get(&id) {
            return *handle;
        }
        let lasting = match &self.naming {
            Naming::Lasting(Some(key)) => {
                let named = key.sha256(&[&id.0]).first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
                Some((named % OF_RECORD) | OF_RECORD).filter(|handle| !self.places.contains_key(handle))
            }
            _ => None,
        };
        let handle = lasting.unwrap_or_else(|| self.next());
        self.by_id.insert(id, handle);
        self.places.insert(handle, Place::Token { id, open: None });
        handle
    }

    /// Appends the handles of these records to `handles`, which has capacity for them.
    pub fn append_handles(&mut self, records: &[Id], handles: &mut Vec<Handle>) -> Result<()> {
        let known = handles.len();
        handles.extend(records.iter().map_while(|id| self.by_id.get(id).copied()));
        let rest = &records[handles.len() - known..];
        self.reserve_for(rest)?;
        handles.extend(rest.iter().map(|id| self.handle(*id)));
        Ok(())
    }

    /// Caches a record that was decrypted for use. If the cache is full, evicts half of it first.
    pub fn keep(&mut self, id: Id, opened: Cached) {
        if self.opened >= MOST_OPEN {
            let mut stays = false;
            self.forget_if(|_| {
                stays = !stays;
                !stays
            });
        }
        let handle = self.handle(id);
        self.set_open(handle, Some(opened));
    }

    /// Caches a record that a search decrypted, unless the cache is full. Otherwise a large search would evict each
    /// record before it was used again.
    pub fn keep_found(&mut self, id: Id, opened: Cached) {
        if self.opened < MOST_OPEN {
            self.keep(id, opened);
        }
    }

    fn set_open(&mut self, handle: Handle, opened: Option<Cached>) {
        if let Some(Place::Token { open, .. }) = self.places.get_mut(&handle) {
            self.opened = self.opened + usize::from(opened.is_some()) - usize::from(open.is_some());
            *open = opened.map(Box::new);
        }
    }

    /// Evicts the cached records for which `should_evict` returns true.
    fn forget_if(&mut self, mut goes: impl FnMut(&Opened) -> bool) {
        for place in self.places.values_mut() {
            if let Place::Token { open, .. } = place
                && open.as_deref().is_some_and(|cached| goes(&cached.opened))
            {
                *open = None;
                self.opened -= 1;
            }
        }
    }

    pub fn set_session(&mut self, handle: Handle, new: Arc<Key>) {
        if let Some((_, made)) = self.copies.get_mut(&handle) {
            *made = Arc::clone(&new);
        }
        self.restrict_copy(handle, new);
    }

    /// Replaces a session copy with a restricted form, without changing the record of how it was created.
    pub fn restrict_copy(&mut self, handle: Handle, new: Arc<Key>) {
        if let Some(Place::Session { key, .. }) = self.places.get_mut(&handle) {
            *key = new;
        }
    }

    pub fn remove(&mut self, handle: Handle) {
        match self.places.remove(&handle) {
            Some(Place::Token { id, open }) => {
                self.opened -= usize::from(open.is_some());
                self.by_id.remove(&id);
            }
            Some(Place::Session { session, .. }) => {
                self.copies.remove(&handle);
                self.in_memory.remove(&(session, handle));
            }
            None => {}
        }
    }

    /// Records that an in-memory object is a copy of a token key, directly or through another copy.
    pub fn link(&mut self, original: Handle, copy: Handle) {
        let original = self.original(original).map_or(original, |(original, _)| original);
        if let (Some(Place::Token { .. }), Some(Place::Session { key, .. })) =
            (self.place(original), self.place(copy))
        {
            let made = Arc::clone(key);
            self.copies.insert(copy, (original, made));
        }
    }

    /// For an in-memory copy, returns the handle of the original token key, and the copy as created.
    pub fn original(&self, copy: Handle) -> Option<(Handle, Arc<Key>)> {
        self.copies.get(&copy).cloned()
    }

    /// Whether a key in memory is a copy of a key in the file.
    pub fn is_copy(&self, key: &Key) -> bool {
        self.copies.values().any(|(_, made)| made.id() == key.id())
    }

    /// Session objects and built-in objects, each with its session and its handle.
    pub fn sessions(&self) -> impl Iterator<Item = (u64, Handle, &Arc<Key>)> {
        self.in_memory.iter().filter_map(|(session, handle)| match self.places.get(handle) {
            Some(Place::Session { key, .. }) => Some((*session, *handle, key)),
            _ => None,
        })
    }

    /// Returns whether a session has any objects or settings in this table.
    pub fn has_session(&self, session: u64) -> bool {
        self.in_memory.range(Self::objects_of(session)).next().is_some()
            || self.is_local(session)
            || self.is_single(session)
    }

    pub fn set_local(&mut self, session: u64) {
        self.local.insert(session);
    }

    pub fn is_local(&self, session: u64) -> bool {
        self.local.contains(&session)
    }

    pub fn set_single(&mut self, session: u64) {
        self.single.insert(session);
    }

    pub fn is_single(&self, session: u64) -> bool {
        self.single.contains(&session)
    }

    fn objects_of(session: u64) -> RangeInclusive<(u64, Handle)> {
        (session, 0)..=(session, Handle::MAX)
    }

    /// Drops the objects and settings of a closed session.
    pub fn drop_session(&mut self, session: u64) {
        self.local.remove(&session);
        self.single.remove(&session);
        let places = &mut self.places;
        self.in_memory.extract_if(Self::objects_of(session), |_| true).for_each(|(_, handle)| {
            places.remove(&handle);
        });
        self.give_back();
    }

    /// Releases memory after objects were removed, since a map never shrinks by itself.
    fn give_back(&mut self) {
        let places = &self.places;
        self.copies.retain(|copy, _| places.contains_key(copy));
        if self.places.capacity() / 8 > self.places.len() + 1024 {
            self.places.shrink_to_fit();
        }
    }

    /// Drops the session objects, in any session, for which `should_drop` returns true.
    pub fn drop_sessions(&mut self, gone: impl Fn(&Key) -> bool) {
        let places = &mut self.places;
        self.in_memory.retain(|(session, handle)| match places.get(handle) {
            Some(Place::Session { key, .. }) if *session != BUILT_IN && gone(key) => {
                places.remove(handle);
                false
            }
            _ => true,
        });
        self.give_back();
    }

    /// Evicts one record from the cache.
    pub fn forget(&mut self, id: Id) {
        if let Some(handle) = self.by_id.get(&id) {
            self.set_open(*handle, None);
        }
    }

    /// Evicts all cached records, or only the private ones.
    pub fn forget_opened(&mut self, private_only: bool) {
        self.forget_if(|opened| !private_only || opened.holder != Id::NONE);
    }

    /// Clears the cache after restrictions changed, since cached keys may have outdated ones.
    pub fn forget_restrictions(&mut self) {
        self.restricted = None;
        self.forget_opened(false);
    }

    /// Removes all records, after the token was reinitialised.
    pub fn forget_token(&mut self) {
        self.places.retain(|_, place| matches!(place, Place::Session { .. }));
        self.opened = 0;
        self.by_id.clear();
        self.restricted = None;
        self.seen = u64::MAX;
        self.version = None;
        self.met = None;
        if let Naming::Lasting(key) = &mut self.naming {
            *key = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Header, Kind};

    /// Scans all records three times, and returns the number of cache misses in the last scan.
    fn missed(index: &mut Index, records: u128) -> usize {
        let key = Arc::new(Key::new(profile::objects().next().unwrap()));
        let mut missed = 0;
        for _ in 0..3 {
            missed = 0;
            for id in (0..records).map(|number| Id(number.to_le_bytes())) {
                if index.opened(id).is_none() {
                    missed += 1;
                    let header = Header {
                        kind: Kind::Object,
                        id,
                        version: 1,
                        epoch: 1,
                        author: Id::NONE,
                        owner: Id::NONE,
                        flags: 0,
                    };
                    let opened = Opened { header, holder: Id::NONE, key: Arc::clone(&key) };
                    index.keep_found(id, Cached { opened, row: RowId::default(), has_own_data_key: false });
                }
            }
        }
        missed
    }

    #[test]
    fn a_search_of_very_many_opens_only_those_for_which_there_is_no_room() {
        let mut index = Index::empty();
        let most = MOST_OPEN as u128;
        assert_eq!(missed(&mut index, most), 0);
        assert_eq!(missed(&mut index, most + 1000), 1000);
        // A record that is actually used is still cached, and the count stays correct.
        let some = index.opened(Id(5_u128.to_le_bytes())).cloned().unwrap();
        index.keep(Id((most + 5).to_le_bytes()), some);
        assert!(index.opened(Id((most + 5).to_le_bytes())).is_some());
        assert_eq!(index.opened, MOST_OPEN / 2 + 1);
        index.forget_opened(true);
        assert_eq!(index.opened, MOST_OPEN / 2 + 1, "these are public");
        index.forget_opened(false);
        assert_eq!(index.opened, 0);
    }
}

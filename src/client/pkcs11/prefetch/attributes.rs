//! The cache of prefetched attributes, and the read-ahead that decides which objects to fetch next.

use super::CACHE_LIFETIME;
use std::collections::{HashMap, VecDeque};
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_model::object::{AttributeType, Value};
use strongroom_protocol::prefetch::{MAX_BATCH_LENGTH, MAX_OBJECTS, ObjectAttributes};

const MAX_CACHED_OBJECTS: usize = 4 * MAX_OBJECTS;
const MAX_CACHE_LENGTH: usize = 4 * MAX_BATCH_LENGTH;

/// The number of objects to prefetch for each object that the program has read since the last prefetch. It bounds the
/// work that is wasted on objects that the program never reads.
const READ_AHEAD_FACTOR: usize = 8;
/// The number of searches whose results are remembered.
const MAX_RESULT_LISTS: usize = 4;
/// The number of results that are remembered of the latest search.
const MAX_LATEST_RESULTS: usize = 1 << 20;
/// The number of results that are remembered of each earlier search.
const MAX_EARLIER_RESULTS: usize = 1 << 12;
/// How far the read-ahead looks for a handle in a list of results, from its last position and from the start.
const MAX_SCAN_DISTANCE: usize = 1 << 12;

struct CachedObject {
    attributes: ObjectAttributes,
    received: Instant,
    was_read: bool,
}

impl CachedObject {
    fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.received) < CACHE_LIFETIME
    }
}

/// The results of a search, which predict the order in which the program reads objects.
struct ResultList {
    handles: Vec<u64>,
    /// The index at which the last prefetch began.
    position: usize,
}

impl ResultList {
    /// Moves to `handle`, and returns the results from there on.
    fn seek(&mut self, handle: u64) -> Option<&[u64]> {
        let scan = |start| (start..self.handles.len()).take(MAX_SCAN_DISTANCE);
        self.position = scan(self.position).chain(scan(0)).find(|index| self.handles[*index] == handle)?;
        Some(&self.handles[self.position..])
    }
}

#[derive(Default)]
pub(super) struct AttributeCache {
    objects: HashMap<u64, CachedObject>,
    /// The latest search comes first.
    result_lists: VecDeque<ResultList>,
    /// The number of cached objects that the program has read since the last prefetch.
    objects_read: usize,
    /// The object whose absence from the cache caused the last prefetch.
    last_miss: Option<u64>,
    /// Whether the program has read no attribute since a search that found something.
    only_searches: bool,
}

impl AttributeCache {
    /// Discards all attributes. The search results stay, because they are only a prediction.
    pub(super) fn clear(&mut self) {
        self.objects.clear();
    }

    /// Returns one result for each of `kinds`, or `None` if the cache cannot answer for all of them.
    pub(super) fn get(
        &mut self,
        handle: u64,
        kinds: &[AttributeType],
        now: Instant,
    ) -> Option<Vec<Result<Value>>> {
        self.only_searches = false;
        let object = self.objects.get_mut(&handle).filter(|object| object.is_fresh(now))?;
        self.objects_read += usize::from(!std::mem::replace(&mut object.was_read, true));
        kinds.iter().map(|kind| object.attributes.get(*kind)).collect()
    }

    /// Chooses the objects to prefetch with a C_GetAttributeValue request for `handle`. Returns `None` if the object is
    /// cached, which means that the program asks for a withheld attribute.
    pub(super) fn choose_batch(&mut self, handle: u64, now: Instant) -> Option<Vec<u64>> {
        if self.objects.get(&handle).is_some_and(|object| object.is_fresh(now)) {
            return None;
        }
        let wanted = std::mem::take(&mut self.objects_read).saturating_mul(READ_AHEAD_FACTOR);
        let is_polling = self.last_miss.replace(handle) == Some(handle);
        let count = if is_polling { 1 } else { wanted.clamp(1, MAX_OBJECTS) };
        let following = self.result_lists.iter_mut().find_map(|list| list.seek(handle));
        Some(following.map_or_else(|| vec![handle], |handles| handles[..count.min(handles.len())].to_vec()))
    }

    /// Returns whether a new search should prefetch its first result. It should not if the program ignored the
    /// attributes after its previous search, as one does that polls for a label.
    pub(super) fn begin_search(&mut self) -> bool {
        !std::mem::replace(&mut self.only_searches, true)
    }

    /// Remembers the results of a search, and discards their cached attributes. What a program reads about an object is
    /// then never older than the search that found it.
    pub(super) fn record_search(&mut self, found: &[u64]) {
        self.only_searches &= !found.is_empty();
        if found.len() > MAX_CACHED_OBJECTS {
            self.clear();
        } else {
            found.iter().for_each(|handle| drop(self.objects.remove(handle)));
        }
        let (found, mut handles) = (&found[..found.len().min(MAX_LATEST_RESULTS)], Vec::new());
        if found.len() < 2 || handles.try_reserve_exact(found.len()).is_err() {
            return;
        }
        handles.extend_from_slice(found);
        self.result_lists.truncate(MAX_RESULT_LISTS - 1);
        self.result_lists.retain(|list| list.handles.len() <= MAX_EARLIER_RESULTS);
        self.result_lists.push_front(ResultList { handles, position: 0 });
    }

    /// Stores a batch that arrived at the time `received`.
    pub(super) fn insert(&mut self, AttributeBatch(batch): AttributeBatch, received: Instant) {
        self.objects.retain(|_, object| object.is_fresh(received));
        let cached = self.objects.values().map(|object| &object.attributes);
        let all = cached.chain(batch.iter().map(|(_, attributes)| attributes));
        if self.objects.len() + batch.len() > MAX_CACHED_OBJECTS
            || all.map(ObjectAttributes::encoded_length).sum::<usize>() > MAX_CACHE_LENGTH
        {
            self.clear();
        }
        for (handle, attributes) in batch {
            self.objects.insert(handle, CachedObject { attributes, received, was_read: false });
        }
    }
}

/// The validated objects of one response.
#[derive(Default)]
pub(super) struct AttributeBatch(Vec<(u64, ObjectAttributes)>);

impl AttributeBatch {
    /// Validates the objects in a response. `requested` is the number that the client asked for.
    pub(super) fn parse(objects: &[(u64, &[u8])], requested: usize) -> Result<AttributeBatch> {
        let length: usize = objects.iter().map(|(_, encoded)| encoded.len()).sum();
        if objects.len() > requested || length > MAX_BATCH_LENGTH {
            return Err(Error::DataInvalid);
        }
        let parse = |(handle, encoded): &(u64, &[u8])| Ok((*handle, ObjectAttributes::parse(encoded)?));
        objects.iter().map(parse).collect::<Result<_>>().map(AttributeBatch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cryptoki_sys::CKA_LABEL;
    use strongroom_protocol::native::MessageWriter;
    use strongroom_protocol::prefetch::{MAX_VALUE_LENGTH, PrefetchedAttribute};

    fn batch(handles: &[u64], label_length: usize) -> AttributeBatch {
        let mut encoded = MessageWriter::default();
        PrefetchedAttribute::Value(&vec![b'a'; label_length]).write(CKA_LABEL, &mut encoded);
        let objects: Vec<_> = handles.iter().map(|handle| (*handle, encoded.written())).collect();
        AttributeBatch::parse(&objects, handles.len()).expect("a valid batch")
    }

    /// Reads a label as a program would. Returns the number of objects that this prefetched.
    fn read(cache: &mut AttributeCache, handle: u64, now: Instant) -> usize {
        if cache.get(handle, &[CKA_LABEL], now).is_some() {
            return 0;
        }
        let handles = cache.choose_batch(handle, now).expect("a batch");
        cache.insert(batch(&handles, 1), now);
        assert!(cache.get(handle, &[CKA_LABEL], now).is_some());
        handles.len()
    }

    #[test]
    fn read_ahead_grows_with_use_and_stays_bounded_for_a_million_results() {
        let (mut cache, now) = (AttributeCache::default(), Instant::now());
        cache.record_search(&Vec::from_iter(0..1_000_000));
        let sizes = (0..10_000).map(|handle| read(&mut cache, handle, now)).filter(|size| *size > 0);
        let sizes: Vec<_> = sizes.collect();
        assert_eq!(sizes[..3], [1, 8, 64]);
        assert!(sizes[3..].iter().all(|size| *size == MAX_OBJECTS), "{sizes:?}");
        assert!(cache.objects.len() <= MAX_CACHED_OBJECTS);
        cache.record_search(&[1, 2]);
        assert_eq!(cache.result_lists.len(), 1, "the long list was kept");
    }

    #[test]
    fn polling_one_object_prefetches_no_others() {
        let (mut cache, start) = (AttributeCache::default(), Instant::now());
        cache.record_search(&Vec::from_iter(0..100));
        for round in 0..5 {
            assert_eq!(read(&mut cache, 7, start + CACHE_LIFETIME * round), 1);
        }
    }

    #[test]
    fn total_length_is_bounded() {
        let (mut cache, now) = (AttributeCache::default(), Instant::now());
        for first in (0..600).step_by(30) {
            cache.insert(batch(&Vec::from_iter(first..first + 30), MAX_VALUE_LENGTH), now);
            assert!(cache.objects.len() * MAX_VALUE_LENGTH <= MAX_CACHE_LENGTH);
        }
    }
}

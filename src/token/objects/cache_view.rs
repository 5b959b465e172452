//! One call's access to the cache that a user's programs share in a service.
//!
//! The cache follows the file's change log on its own, and catches up whenever a view is created. A hit is therefore as
//! current as a read of the file, whatever the other programs have or have not seen.

use super::cache::may_restrict_other_records;
use crate::records::shared_cache::{CachedRecord, FilePosition, SharedCache};
use crate::{Login, Token};
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{RecordKind, Store};

pub(super) struct CacheView {
    pub cache: Arc<SharedCache>,
    pub position: FilePosition,
    /// The cache's generation when the view was created, if the calling application was at the same position. An
    /// application that is behind may not know of a restriction yet, and must not share what it decrypts.
    writable_at: Option<u64>,
}

impl Token {
    /// Returns the cache of the caller's user. There is none outside a service, or without a valid login.
    pub(super) fn shared_cache(&self, login: Option<&Arc<Login>>) -> Option<Arc<SharedCache>> {
        self.shared_caches.of(login.filter(|_| self.is_application)?)
    }

    /// Brings the cache of the caller's user up to date, and returns a view of it.
    pub(super) fn view_shared_cache(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
    ) -> Result<Option<CacheView>> {
        let Some(cache) = self.shared_cache(login) else { return Ok(None) };
        let (position, generation) = catch_up(&cache, store)?;
        let index = self.index.read();
        let is_level =
            (index.file, index.change_log_position) == (Some(position.file), position.change_log_position);
        Ok(Some(CacheView { cache, position, writable_at: is_level.then_some(generation) }))
    }
}

/// Evicts the records that changed since the last call. Returns the cache's new position and generation.
fn catch_up(cache: &SharedCache, store: &Store) -> Result<(FilePosition, u64)> {
    let (file, version) = (store.instance_id(), store.data_version()?);
    loop {
        let (current, generation) = {
            let contents = cache.contents.read();
            (contents.current.filter(|(position, _)| position.file == file), contents.generation)
        };
        let seen = match current {
            Some((position, confirmed)) if confirmed == version => return Ok((position, generation)),
            _ => current.map(|(position, _)| position),
        };
        let changes = store.changes_since(seen.map_or(u64::MAX, |seen| seen.change_log_position))?;
        let position = FilePosition { file, change_log_position: changes.upto };
        let mut contents = cache.contents.write();
        if contents.generation != generation {
            // Another thread has moved the cache, so these changes do not start at its position.
            continue;
        }
        if seen.is_none() || changes.reset {
            contents.clear();
            contents.handles = Default::default();
        }
        for (_, id) in changes.records.into_iter().filter(|(kind, _)| *kind == RecordKind::Object) {
            if may_restrict_other_records(id) {
                contents.clear();
            }
            contents.remove(id);
            contents.handles.note_change(id);
        }
        contents.generation += u64::from(seen != Some(position));
        contents.current = Some((position, version));
        return Ok((position, contents.generation));
    }
}

impl CacheView {
    pub(super) fn get(&self, id: Id) -> Option<CachedRecord> {
        let contents = self.cache.contents.read();
        contents.current.filter(|(position, _)| position.file == self.position.file)?;
        contents.get(id).cloned()
    }

    /// Shares a record that was decrypted for use. If the cache is full, evicts half of it first.
    pub(super) fn insert(&self, record: &CachedRecord) {
        self.cache.contents.write().evict_if_full(record);
        self.insert_if_not_full(record);
    }

    /// Shares a record that was decrypted after this view was created, unless the cache has moved on since: the record
    /// may be older than a change that the cache has already processed.
    pub(super) fn insert_if_not_full(&self, record: &CachedRecord) {
        let mut contents = self.cache.contents.write();
        if self.writable_at == Some(contents.generation) {
            contents.insert(record);
        }
    }
}

#[cfg(test)]
mod tests;

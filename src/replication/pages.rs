//! Paginated reads of all keys under a prefix in etcd, in key order. Used for catching up, comparing and re-encrypting.

use super::etcd_client::{EtcdClient, EtcdError, Result};
use super::etcd_messages::KeyValue;

/// The default number of records per page.
pub(crate) const PAGE_SIZE: i64 = 2_000;

/// A paginated read in progress.
pub(crate) struct Paginator {
    prefix: Vec<u8>,
    /// The first key of the next page. `None` after the last page.
    from: Option<Vec<u8>>,
    /// The page size. It is reduced when a page is too large for one response.
    limit: i64,
    since: i64,
    /// The etcd revision at which all pages are read. If it is 0, each page is read at the latest revision.
    revision: i64,
    read: u64,
}

pub(crate) struct Page {
    pub values: Vec<KeyValue>,
    /// The number of etcd keys read so far, including this page. Like `total`, it also counts keys that
    /// `modified_since` filters out.
    pub read: u64,
    pub total: u64,
}

impl Paginator {
    /// Starts reading all keys under `prefix`.
    pub(crate) fn new(prefix: Vec<u8>, limit: i64) -> Paginator {
        Paginator { from: Some(prefix.clone()), prefix, limit, since: 0, revision: 0, read: 0 }
    }

    /// Reads the values as of `revision`. If etcd compacts that revision, continues with the current values.
    pub(crate) fn at_revision(self, revision: i64) -> Paginator {
        Paginator { revision, ..self }
    }

    /// Restricts the read to values that were modified at `revision` or later.
    pub(crate) fn modified_since(self, revision: i64) -> Paginator {
        Paginator { since: revision, ..self }
    }

    /// Whether there is another page.
    pub(crate) fn has_more(&self) -> bool {
        self.from.is_some()
    }

    /// Reads the next page. Returns `None` after the last one.
    pub(crate) async fn next_page(&mut self, client: &mut EtcdClient) -> Result<Option<Page>> {
        let Some(from) = &self.from else { return Ok(None) };
        // Let etcd filter by revision only for the first page, and filter later pages locally. etcd's filter scans all
        // remaining keys, which would be slow if repeated for every page.
        let since = if self.read == 0 { self.since } else { 0 };
        let found = loop {
            match client.get_range(&self.prefix, from, self.limit, since, self.revision).await {
                Err(EtcdError::ResponseTooLarge) if self.limit > 1 => self.limit = (self.limit / 8).max(1),
                // The requested revision was compacted during the read, so continue at the latest revision.
                Err(EtcdError::Compacted) if self.revision > 0 => self.revision = 0,
                response => break response?,
            }
        };
        self.from = found.kvs.last().filter(|_| found.more).map(|last| [&last.key[..], &[0]].concat());
        let total = self.read + found.count as u64;
        self.read += found.kvs.len() as u64;
        let mut values = found.kvs;
        values.retain(|kv| kv.mod_revision >= self.since);
        Ok(Some(Page { values, read: self.read, total }))
    }
}

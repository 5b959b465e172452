//! Reads everything below a prefix in etcd, page by page in the order of keys. Used to catch up, to compare, and to
//! encrypt values anew.

use super::engine::{Engine, Fault, Result};
use super::etcd::KeyValue;

/// Records on a page.
pub const PAGE: i64 = 2_000;

/// A reading that is under way.
pub struct Pages {
    prefix: Vec<u8>,
    /// Where the next page begins. `None`: there is none.
    from: Option<Vec<u8>>,
    /// Values on a page. Reduced when a page is too long for one answer.
    limit: i64,
    since: i64,
    /// The revision whose values are read. 0: each page has the values of the moment when it is read.
    revision: i64,
    read: u64,
}

pub struct Page {
    pub values: Vec<KeyValue>,
    /// With this page, `read` of `all` keys are read. Both numbers include keys that did not change.
    pub read: u64,
    pub all: u64,
}

impl Pages {
    /// Everything below `prefix`.
    pub fn of(prefix: Vec<u8>, limit: i64) -> Pages {
        Pages { from: Some(prefix.clone()), prefix, limit, since: 0, revision: 0, read: 0 }
    }

    /// Reads the values of `revision`, as long as etcd has them in its history. After that, reads the present ones.
    pub fn at(self, revision: i64) -> Pages {
        Pages { revision, ..self }
    }

    /// Reads only what changed from this revision on.
    pub fn since(self, revision: i64) -> Pages {
        Pages { since: revision, ..self }
    }

    /// Whether there is another page.
    pub fn more(&self) -> bool {
        self.from.is_some()
    }

    /// `None`: there is no other page.
    pub async fn next(&mut self, engine: &mut Engine) -> Result<Option<Page>> {
        let Some(from) = &self.from else { return Ok(None) };
        // When etcd selects by revision, it reads all keys that follow, and does so again for each page. So etcd
        // selects only for the first page; the later pages are filtered here.
        let since = if self.read == 0 { self.since } else { 0 };
        let found = loop {
            match engine.range((&self.prefix, from), self.limit, since, self.revision).await {
                Err(Fault::TooMuch) if self.limit > 1 => self.limit = (self.limit / 8).max(1),
                // Somebody compacted etcd's history while we read.
                Err(Fault::Compacted) if self.revision > 0 => self.revision = 0,
                answer => break answer?,
            }
        };
        self.from = found.kvs.last().filter(|_| found.more).map(|last| [&last.key[..], &[0]].concat());
        let all = self.read + found.count as u64;
        self.read += found.kvs.len() as u64;
        let mut values = found.kvs;
        values.retain(|kv| kv.mod_revision >= self.since);
        Ok(Some(Page { values, read: self.read, all }))
    }
}

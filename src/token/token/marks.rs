//! Read-your-writes tokens. A client that made a change at one host presents the change's tokens to the next host,
//! which waits until it has replicated that change.

use super::Token;
use super::cluster::majority::pause;
use crate::store::{Done, Header, Kind, ReadRecords, RecordRow, Store};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_client::protocol::{CATCHING_UP, MOST_MARKS};
use strongroom_model::Id;

/// The length of a write token in bytes: the record id, then the fields that decide conflicts, most significant first.
pub const MARK: usize = 16 + 4 + 1 + 4 + 8;

/// The write token of any change outside a cluster. Another service on the same file already has the change, and only
/// needs to refresh its caches.
const IN_THE_FILE: [u8; MARK] = [0; MARK];

thread_local! {
    /// The write tokens of this thread's changes, while they are being collected. It has no destructor, because other
    /// libraries may still call this one during thread exit.
    static MARKS: RefCell<ManuallyDrop<Option<Vec<u8>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Returns the write token of a record version. A version that supersedes it never has a smaller token.
pub fn mark(header: &Header) -> Vec<u8> {
    let is_gone = header.kind == Kind::Gone;
    let (returns, strictness) = (header.returns().to_be_bytes(), header.strictness().to_be_bytes());
    [&header.id.0[..], &returns, &[is_gone.into()], &strictness, &header.version.to_be_bytes()].concat()
}

/// Runs `f`, and returns its result with the write tokens of the last records that it changed.
pub fn of_changes<T>(work: impl FnOnce() -> T) -> (T, Vec<u8>) {
    MARKS.with_borrow_mut(|marks| **marks = Some(Vec::new()));
    let done = work();
    let mut marks = MARKS.with_borrow_mut(|marks| marks.take()).unwrap_or_default();
    marks.drain(..marks.len().saturating_sub(MOST_MARKS / MARK * MARK));
    (done, marks)
}

/// Records the write tokens of a change made by this thread, if [`collect_write_tokens`] is running.
pub(super) fn note(done: &Done) {
    MARKS.with_borrow_mut(|marks| match &mut **marks {
        Some(marks) if done.changed_alone => marks.extend(IN_THE_FILE),
        Some(marks) => marks.extend(done.pending.iter().flat_map(mark)),
        None => {}
    });
}

impl Token {
    /// Waits until this host has the changes that these write tokens identify, and makes them visible to this
    /// application. Fails with `Pending` on timeout.
    pub fn catch_up(&self, marks: &[u8]) -> Result<()> {
        let has = |store: &Store, wanted: &[u8; MARK]| {
            let id = Id(wanted.first_chunk().copied().unwrap_or_default());
            let is_new_enough = |row: RecordRow| mark(&row.record.header)[..] >= wanted[..];
            Ok(*wanted == IN_THE_FILE || store.whole(id)?.is_some_and(is_new_enough))
        };
        self.wait_for(marks.as_chunks().0, has)
    }

    /// Waits until `has` is true for each item. Otherwise like [`Token::catch_up`].
    pub(super) fn wait_for<T>(&self, all: &[T], has: impl Fn(&Store, &T) -> Result<bool>) -> Result<()> {
        let (store, begun) = (self.store()?, Instant::now());
        // A standalone host receives no changes, so there is nothing to wait for.
        for one in if store.member_id()?.is_some() { all } else { &[] } {
            while !has(&store, one)? {
                if begun.elapsed() > CATCHING_UP {
                    return Err(Error::Pending);
                }
                std::thread::sleep(pause(begun.elapsed()));
            }
        }
        self.look(&store)
    }
}

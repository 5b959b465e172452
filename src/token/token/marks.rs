//! Marks of changes. A program that changed something at one host shows the marks to the next, which waits until it has the
//! change, too.

use super::Token;
use super::cluster::majority::pause;
use crate::store::{Done, Header, Kind, ReadRecords, RecordRow, Store};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_client::protocol::{CATCHING_UP, MOST_MARKS};
use strongroom_model::Id;

/// The bytes of a mark: a record's id, and then what decides which of two versions stays, the weightiest first.
pub const MARK: usize = 16 + 4 + 1 + 4 + 8;

/// The mark of any change outside a cluster. Another service with the same file has that change, and only needs to look.
const IN_THE_FILE: [u8; MARK] = [0; MARK];

thread_local! {
    /// The marks of what this thread changes, while somebody wants them. Without a destructor: other libraries may still call
    /// this one while a thread ends.
    static MARKS: RefCell<ManuallyDrop<Option<Vec<u8>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// The mark of a version of a record. A version that takes its place has no smaller one.
pub fn mark(header: &Header) -> Vec<u8> {
    let is_gone = header.kind == Kind::Gone;
    let (returns, strictness) = (header.returns().to_be_bytes(), header.strictness().to_be_bytes());
    [&header.id.0[..], &returns, &[is_gone.into()], &strictness, &header.version.to_be_bytes()].concat()
}

/// Runs `work`, and returns the marks of the last records that it changed.
pub fn of_changes<T>(work: impl FnOnce() -> T) -> (T, Vec<u8>) {
    MARKS.with_borrow_mut(|marks| **marks = Some(Vec::new()));
    let done = work();
    let mut marks = MARKS.with_borrow_mut(|marks| marks.take()).unwrap_or_default();
    marks.drain(..marks.len().saturating_sub(MOST_MARKS / MARK * MARK));
    (done, marks)
}

/// Adds the marks of a change that this thread made, if [`of_changes`] wants them.
pub(super) fn note(done: &Done) {
    MARKS.with_borrow_mut(|marks| match &mut **marks {
        Some(marks) if done.changed_alone => marks.extend(IN_THE_FILE),
        Some(marks) => marks.extend(done.pending.iter().flat_map(mark)),
        None => {}
    });
}

impl Token {
    /// Waits until this host has what these marks name, and lets this application see it. `Pending` if that takes too long.
    pub fn catch_up(&self, marks: &[u8]) -> Result<()> {
        let has = |store: &Store, wanted: &[u8; MARK]| {
            let id = Id(wanted.first_chunk().copied().unwrap_or_default());
            let is_new_enough = |row: RecordRow| mark(&row.record.header)[..] >= wanted[..];
            Ok(*wanted == IN_THE_FILE || store.whole(id)?.is_some_and(is_new_enough))
        };
        self.wait_for(marks.as_chunks().0, has)
    }

    /// Waits until `has` is true of each item. As [`Token::catch_up`] otherwise.
    pub(super) fn wait_for<T>(&self, all: &[T], has: impl Fn(&Store, &T) -> Result<bool>) -> Result<()> {
        let (store, begun) = (self.store()?, Instant::now());
        // Nothing comes to a host that is in no cluster.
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

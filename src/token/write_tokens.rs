//! Read-your-writes tokens. A client that made a change at one host presents the change's tokens to the next host,
//! which waits until it has replicated that change.

use super::Token;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_protocol::native::{CATCH_UP_TIMEOUT, MAX_WRITE_TOKEN_LENGTH};
use strongroom_store::{
    ReadRecords, RecordHeader, RecordKind, RecordRow, ReplicationWait, Store, WriteEffects,
};

/// The length of a read-your-writes token in bytes: the record id, then the header fields that decide replication
/// conflicts, most significant first.
pub(crate) const WRITE_TOKEN_LENGTH: usize = 16 + 4 + 1 + 4 + 8;

/// The write token for every change on a host that is not in a cluster. A constant is enough, because another service
/// that uses the same file already has the change and only needs to refresh its caches.
const STANDALONE_WRITE_TOKEN: [u8; WRITE_TOKEN_LENGTH] = [0; WRITE_TOKEN_LENGTH];

thread_local! {
    /// The write tokens of this thread's changes, while they are being collected. The variable has no destructor,
    /// because other libraries may still call into Strongroom while the thread exits.
    static COLLECTED_TOKENS: RefCell<ManuallyDrop<Option<Vec<u8>>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

/// Returns the read-your-writes token of a record version. A later version of the same record never has a smaller
/// token.
pub(crate) fn encode_write_token(header: &RecordHeader) -> Vec<u8> {
    let is_gone = header.kind == RecordKind::Gone;
    let (restore_count, strictness) =
        (header.restore_count().to_be_bytes(), header.strictness().to_be_bytes());
    [&header.id.0[..], &restore_count, &[is_gone.into()], &strictness, &header.version.to_be_bytes()].concat()
}

/// Runs `f`, and returns its result with the read-your-writes tokens of the last records that it changed.
pub fn collect_write_tokens<T>(f: impl FnOnce() -> T) -> (T, Vec<u8>) {
    COLLECTED_TOKENS.with_borrow_mut(|write_tokens| **write_tokens = Some(Vec::new()));
    let result = f();
    let mut write_tokens =
        COLLECTED_TOKENS.with_borrow_mut(|write_tokens| write_tokens.take()).unwrap_or_default();
    write_tokens.drain(
        ..write_tokens.len().saturating_sub(MAX_WRITE_TOKEN_LENGTH / WRITE_TOKEN_LENGTH * WRITE_TOKEN_LENGTH),
    );
    (result, write_tokens)
}

/// Records the write tokens of a change made by this thread, if [`collect_write_tokens`] is running.
pub(super) fn record_change(result: &WriteEffects) {
    COLLECTED_TOKENS.with_borrow_mut(|write_tokens| match &mut **write_tokens {
        Some(write_tokens) if result.changed_standalone => write_tokens.extend(STANDALONE_WRITE_TOKEN),
        // A client keeps only its latest tokens, which must therefore cover its earlier changes.
        Some(write_tokens) => {
            write_tokens.extend(result.pending.iter().chain(&result.overtaken).flat_map(encode_write_token))
        }
        None => {}
    });
}

impl Token {
    /// Waits until this host has the changes that these write tokens identify, and makes them visible to this
    /// application. Fails with `Pending` on timeout.
    pub fn wait_for_write_tokens(&self, write_tokens: &[u8]) -> Result<()> {
        let has = |store: &Store, wanted: &[u8; WRITE_TOKEN_LENGTH]| {
            let id = Id(wanted.first_chunk().copied().unwrap_or_default());
            let is_new_enough = |row: RecordRow| encode_write_token(&row.record.header)[..] >= wanted[..];
            Ok(*wanted == STANDALONE_WRITE_TOKEN || store.full_record(id)?.is_some_and(is_new_enough))
        };
        self.wait_until_replicated(write_tokens.as_chunks().0, has)
    }

    /// Waits until `has` returns true for every item, then refreshes the caches. Fails with `Pending` on timeout, like
    /// [`Token::wait_for_write_tokens`].
    pub(super) fn wait_until_replicated<T>(
        &self,
        all: &[T],
        has: impl Fn(&Store, &T) -> Result<bool>,
    ) -> Result<()> {
        let (store, deadline) = (self.store()?, Instant::now() + CATCH_UP_TIMEOUT);
        let mut wait = ReplicationWait::new(self.path());
        // A standalone host receives no changes, so there is nothing to wait for.
        for one in if store.member_id()?.is_some() { all } else { &[] } {
            while !has(&store, one)? {
                if !wait.pause(deadline) {
                    return Err(Error::Pending);
                }
            }
        }
        self.refresh_cache(&store)
    }
}

//! The operation journal: the requests that built a session's active operations. Replaying them in a new session on any
//! host rebuilds those operations after a restart, a failover or a fork. Deferred requests also wait here until their
//! operation's next call.
//!
//! Each entry belongs to one operation. Each operation is replayed separately, when the program next uses it.

use strongroom_protocol::function::OperationSet;

/// The maximum total size, in bytes, of the requests recorded for one cryptographic operation. An operation that
/// exceeds it cannot be rebuilt after a failover.
const MAX_JOURNAL_BYTES: usize = 64 << 10;

#[derive(Clone, Default)]
pub(crate) struct OperationJournal {
    entries: Vec<JournalEntry>,
    /// The operations whose requests were not all recorded, and which therefore cannot be rebuilt after a failover.
    truncated: OperationSet,
}

#[derive(Clone)]
pub(crate) struct JournalEntry {
    pub operation: OperationSet,
    pub message: Vec<u8>,
    /// A checksum ([`response_checksum`]) of the response that the program received for this request. `None` means that
    /// the response was CKR_OK without output.
    pub response: Option<u64>,
    /// Whether the session's current host has executed this request.
    pub is_sent: bool,
    /// The combined size in bytes of this entry and all earlier entries of the same operation.
    total: usize,
}

/// Returns a checksum of a response, to compare it with the response to a replayed request. A mismatch means that the
/// replay did not rebuild the same operation, for example because the token chose a different IV.
pub(crate) fn response_checksum(body: &[u8]) -> u64 {
    let (words, rest) = body.as_chunks::<8>();
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    let all = words.chain(rest.iter().map(|byte| u64::from(*byte)));
    all.fold(body.len() as u64, |sum, word| (sum ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31))
}

impl OperationJournal {
    pub(crate) fn truncated(&self) -> OperationSet {
        self.truncated
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.entries.iter().any(|entry| !entry.is_sent && entry.response.is_none())
    }

    /// Returns whether another request of `length` bytes can be recorded for `operation` without exceeding
    /// `MAX_JOURNAL_BYTES`.
    pub(crate) fn has_capacity(&self, operation: OperationSet, length: usize) -> bool {
        operation & self.truncated == 0 && self.journaled_bytes(operation) + length <= MAX_JOURNAL_BYTES
    }

    fn journaled_bytes(&self, operation: OperationSet) -> usize {
        self.entries.iter().rfind(|entry| entry.operation == operation).map_or(0, |entry| entry.total)
    }

    /// Records a request that the host has executed. `response` is the response body, or `None` for CKR_OK without
    /// output.
    pub(crate) fn record(&mut self, operation: OperationSet, message: &[u8], response: Option<&[u8]>) {
        if self.has_capacity(operation, message.len()) {
            self.push(operation, message.to_vec(), response.map(response_checksum), true);
        } else {
            self.truncate(operation);
        }
    }

    /// Records a request that has not been sent yet. The caller must have checked [`OperationJournal::has_capacity`].
    pub(crate) fn defer(&mut self, operation: OperationSet, message: Vec<u8>) {
        self.push(operation, message, None, false);
    }

    fn push(&mut self, operation: OperationSet, message: Vec<u8>, response: Option<u64>, is_sent: bool) {
        let total = self.journaled_bytes(operation) + message.len();
        self.entries.push(JournalEntry { operation, message, response, is_sent, total });
    }

    /// Marks these operations as impossible to replay, and discards their recorded requests except the `C_*Init`
    /// request. [`OperationJournal::rewind`] needs that request to make a message-based operation replayable again.
    pub(crate) fn truncate(&mut self, operations: OperationSet) {
        self.keep_only_init_request(operations);
        self.truncated |= operations;
    }

    /// Discards an operation's recorded requests except its `C_*Init` request. Between two messages, that request alone
    /// is enough to rebuild a message-based operation.
    pub(crate) fn rewind(&mut self, operation: OperationSet) {
        self.truncated &= !self.keep_only_init_request(operation);
    }

    /// Removes all but the first entry (the Init request) of these operations. Returns the operations for which an
    /// entry was kept.
    fn keep_only_init_request(&mut self, operations: OperationSet) -> OperationSet {
        let mut found = 0;
        self.entries.retain(|entry| {
            let is_later = entry.operation & found != 0;
            found |= entry.operation & operations;
            !is_later
        });
        found
    }

    /// Discards the recorded requests of operations that have ended.
    pub(crate) fn remove(&mut self, operations: OperationSet) {
        self.entries.retain(|entry| entry.operation & operations == 0);
        self.truncated &= !operations;
    }

    /// Returns the recorded requests of the given operations, oldest first.
    pub(crate) fn entries_for(
        &mut self,
        operations: OperationSet,
    ) -> impl Iterator<Item = &mut JournalEntry> {
        self.entries.iter_mut().filter(move |entry| entry.operation & operations != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cryptoki_sys::{CKF_MESSAGE_SIGN, CKF_SIGN};

    #[test]
    fn long_message_does_not_affect_other_operations_or_later_messages() {
        let mut journal = OperationJournal::default();
        journal.record(CKF_SIGN, b"init", None);
        journal.record(CKF_MESSAGE_SIGN, b"init", None);
        journal.record(CKF_MESSAGE_SIGN, b"begin", None);
        journal.record(CKF_MESSAGE_SIGN, &[0; MAX_JOURNAL_BYTES], None);
        assert_eq!(journal.truncated(), CKF_MESSAGE_SIGN);
        assert!(
            journal.has_capacity(CKF_SIGN, MAX_JOURNAL_BYTES - 4)
                && !journal.has_capacity(CKF_SIGN, MAX_JOURNAL_BYTES - 3)
        );
        journal.rewind(CKF_MESSAGE_SIGN);
        assert_eq!((journal.truncated(), journal.entries_for(CKF_MESSAGE_SIGN).count()), (0, 1));
    }
}

//! The record store: encrypted records in one SQLite file. It deals in bytes, ids and versions, and is independent of
//! PKCS#11.
//!
//! Guarantees:
//! * A `write` that returned `Ok` is on disk, and survives `kill -9` and power failure. A failed `write` changes
//!   nothing.
//! * A record that was modified or forged outside the store is never returned. One that was deleted or rolled back is
//!   detected by `verify` and by [`ReadRecords::load_current`], and by other reads unless the change was disguised.
//! * Many processes may have the same file open.
//!
//! docs/specification/file-format.md describes the format, and `format.rs` defines its version.

mod account_generation;
mod acl;
mod audit_table;
mod auditor_records;
mod bucket_check;
mod bucket_list;
mod bucket_proof;
mod bulk_read;
mod busy;
mod change;
mod change_log;
mod checkpoints;
mod connection;
mod connector;
mod digest;
mod digest_snapshot;
mod earlier_rows;
mod encoding;
mod encryption;
mod events;
mod export;
mod file_system;
mod format;
mod group_commit;
mod hard_links;
mod inspection;
mod key_ring;
mod key_slot;
mod known_damage;
mod large_records;
mod leftover_wal;
pub mod library_claim;
mod lineage;
mod location;
pub mod merge;
mod new_file;
mod open_buckets;
mod opening;
mod outbox;
mod partial_export;
mod preview;
pub mod process_lock;
mod provider;
mod read_records;
mod reader;
mod record;
mod record_size;
mod repair;
mod replica;
mod reserve;
mod restored;
mod seals;
mod search;
mod side_files;
pub mod sync_lock;
pub mod sync_time;
mod temp_file;
mod unlinked_wal;
mod verified_digest;
mod verify;
mod vfs;

#[cfg(test)]
mod tests;

pub use crate::bulk_read::{IndexEntry, ObjectOutline};
pub use acl::copy_acl;
pub use audit_table::AuditLine;
pub use auditor_records::AUDITOR_OWNER;
pub use bucket_check::{BucketFindings, DamagedRecord, RecordRepair};
use bucket_proof::{BucketProof, RowElements};
pub use bulk_read::{MAX_BATCH_BYTES, skip_if_tampered};
pub use busy::{other_processes_using, with_one_busy_timeout, with_short_busy_timeout};
pub use change::{WriteEffects, WriteTransaction};
use checkpoints::CheckpointState;
pub use checkpoints::keep_wal_until_close;
pub use connection::{FORK_LOCK, reopen_if_stuck_read_only};
use connector::Connector;
pub use connector::become_service;
pub use digest::bucket_number_of;
pub use digest_snapshot::DigestSnapshot;
pub use earlier_rows::RowFingerprint;
use encryption::StoreKeys;
pub use events::ReplicationWait;
pub use export::{ExportVerifier, ExportedRow, RecordRow, TokenIdentity};
pub use format::FORMAT_MARKER_ID;
use group_commit::WriteConnection;
pub use key_ring::{KeyRing, ReencryptCursor};
pub use key_slot::{KeySlotKey, UnlockedKeySlot};
pub use known_damage::KnownDamage;
pub use large_records::in_turn_if_large;
pub use leftover_wal::WalRemedy;
pub use location::{
    is_reported, report_setup_error, report_why_unusable, set_printing_despite_log, warn_once,
};
pub use new_file::{create_directory, create_file, open_side_file, read_side_file};
pub use outbox::{OutboxMark, OutboxPriority};
pub use partial_export::{ExportGaps, PartialExportVisitor};
pub use provider::{
    SealProvider, check_key_material, explain_kubernetes_mode, forbidden_mode_bits, passphrase,
};
use read_records::RecordSource;
pub use read_records::{BucketCheck, ReadRecords};
use reader::ReadConnection;
pub use record::{BodyKey, IndexTerm, Record, RecordHeader, RecordKind};
use record::{HEADER_COLUMNS, read_header_from_row};
pub use repair::BucketRepair;
pub use replica::{ReplicationOutcome, ReplicationPosition, StoredProgress};
pub use reserve::free_disk_space;
use rusqlite::Connection;
pub use seals::{SealInfo, SealRotation, SealState};
pub use search::RowId;
use search::{find, select_record, select_record_with_row_id};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use strongroom_base::error::Result;
use strongroom_base::lock::{Mutex, locked};
use strongroom_base::path::parent_directory;
use strongroom_crypto::Secret;
use strongroom_model::Id;
pub use temp_file::{Draft, create_anonymous_file, sync_parent_directory};
pub use unlinked_wal::is_sole_user_of_unlinked_wal;
use verified_digest::VerifiedDigest;
#[cfg(any(test, feature = "testing"))]
pub use vfs::work_counter::WorkCounter;
pub use vfs::{assume_descriptors_stay_open, with_one_descriptor_check};

/// The records changed since a given position in the change log.
#[derive(Clone, Debug, Default)]
pub struct ChangeSet {
    /// The current position in the change log. Pass it to the next call.
    pub upto: u64,
    pub records: Vec<(RecordKind, Id)>,
    /// Whether the change log has been pruned beyond the requested position. The caller must then discard all cached
    /// records.
    pub reset: bool,
}

/// A record, its SQLite row ID, and its encryption key wrapped for the requested user (`None` if that user has no
/// access).
pub(crate) type RecordWithKey = (Record, RowId, Option<Vec<u8>>);

/// The durability of a transaction that has returned `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// Survives `kill -9` and power failure.
    Durable,
    /// The commit is not synced to disk, but survives `kill -9`. A power failure may lose the latest commits, always
    /// from the end. Use this for data that can be fetched again.
    Ordered,
}

/// The result of checking a whole token file's integrity with `Store::verify`.
#[derive(Clone, Debug, Default)]
pub struct IntegrityReport {
    pub records: u64,
    /// Number of audit log entries.
    pub audit_entries: u64,
    /// One message per problem found; empty if the file is intact.
    pub faults: Vec<String>,
}

/// Attempt limit for a read that has to restart because other processes changed the file.
const MAX_READ_ATTEMPTS: u32 = 100;

/// The placeholder for `Store::confirmed_version` while no SQLite `data_version` has been confirmed.
const NO_DATA_VERSION: i64 = -1;

/// Returns the next value of a process-wide counter of opened connections.
fn next_connection_serial() -> u32 {
    static CONNECTIONS_OPENED: AtomicU32 = AtomicU32::new(0);
    CONNECTIONS_OPENED.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
}

/// An open token file.
pub struct Store {
    keys: StoreKeys,
    reader: Mutex<Option<ReadConnection>>,
    writer: Mutex<Option<WriteConnection>>,
    /// Number of threads waiting to write.
    waiting_writers: AtomicU32,
    /// See [`busy::WriteWait`].
    are_writes_blocked: AtomicBool,
    /// The serial number of the read connection ([`next_connection_serial`]).
    reader_serial: AtomicU32,
    /// An ID that distinguishes this `Store` from every other one that the process has opened.
    instance_id: u32,
    /// The value of [`Store::data_version`] when the file was last checked for reinitialisation by another process, or
    /// [`NO_DATA_VERSION`].
    confirmed_version: AtomicI64,
    /// Locked only briefly, and only under [`FORK_LOCK`].
    checkpoints: std::sync::Mutex<CheckpointState>,
    /// Whether a long run of commits is expected, so that the WAL is checkpointed less often. Set by
    /// [`Store::set_bulk_mode`].
    bulk_mode: AtomicBool,
    /// Whether [`Store::list_private_objects`] has run.
    has_listed_objects: AtomicBool,
    /// This field is declared after the connections so that it is dropped after them. Dropping the connector releases
    /// this process's claim on the token file.
    connector: Connector,
}

impl Store {
    pub fn read_only(&self) -> bool {
        self.connector.read_only()
    }

    /// Returns an id that differs from that of every store opened earlier in this process.
    pub fn instance_id(&self) -> u32 {
        self.instance_id
    }

    /// Runs `f` in one read transaction. `f` may run again if another process changes the file during the read, which
    /// SQLite cannot prevent for some read-only connections.
    fn read<T>(&self, mut f: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        self.with_reader(|reader| reader.read(&mut f))
    }

    /// Runs `attempt` on the read connection. If `attempt` returns `None`, or the application has closed the
    /// connection's file descriptors, reopens the connection and retries.
    fn with_reader<T>(&self, mut attempt: impl FnMut(&ReadConnection) -> Option<Result<T>>) -> Result<T> {
        let _gate = FORK_LOCK.read();
        let mut slot = self.reader.lock();
        for _ in 0..MAX_READ_ATTEMPTS {
            slot.take_if(|reader| reader.has_externally_closed_descriptors());
            if slot.is_none() {
                *slot = Some(self.connector.reader()?);
                self.reader_serial.store(next_connection_serial(), Ordering::Relaxed);
            }
            if let Some(reader) = slot.as_ref()
                && let Some(result) = attempt(reader)
                && (result.is_ok() || !reader.has_externally_closed_descriptors())
            {
                return result.inspect_err(|error| self.keys.damage.note_error(error));
            }
            // Close the old connection before opening a new one, because POSIX locks belong to the process rather than
            // to a connection.
            *slot = None;
        }
        Err(self.connector.build_too_many_retries_error())
    }

    /// Closes the read connection if it was opened read-only, since it would prevent this process from writing.
    pub fn close_read_only_reader(&self) {
        if self.connector.is_reader_read_only() {
            *self.reader.lock() = None;
        }
    }

    fn load_verified_record(
        &self,
        connection: &Connection,
        kind: RecordKind,
        id: Id,
        check: BucketCheck,
        max_length: usize,
    ) -> Result<Option<(Record, RowId)>> {
        let record = select_record_with_row_id(connection, kind, id, max_length)?;
        let compute = |(record, stored, _): &(Record, _, _)| {
            digest::compute_element(connection, &self.keys, record)
                .map(|computed| RowElements { computed, stored: *stored })
        };
        let elements = record.as_ref().map(compute).transpose()?;
        self.prove_bucket(connection, id, check)?.check(connection, &self.keys, Some(kind), id, elements)?;
        Ok(record.map(|(record, _, row)| (record, row)))
    }

    fn load_verified_row(&self, connection: &Connection, id: Id) -> Result<Option<RecordRow>> {
        let proof = self.prove_bucket(connection, id, BucketCheck::OwnElement)?;
        replica::load_verified_row_by_id(connection, &self.keys, &proof, id)
    }

    fn prove_bucket(&self, connection: &Connection, id: Id, check: BucketCheck) -> Result<BucketProof> {
        self.verified_digest(connection)?.prove(connection, &self.keys, digest::bucket_number_of(id), check)
    }

    /// Returns the state digest that the read transaction on `connection` sees.
    fn verified_digest(&self, connection: &Connection) -> Result<MutexGuard<'_, VerifiedDigest>> {
        let root = digest::StateRow::load(connection, &self.keys)?.root;
        let mut digest = locked(&self.keys.reader_digest);
        digest.update_to(connection, &self.keys, root)?;
        Ok(digest)
    }

    /// Loads and verifies an object. Also returns its SQLite row ID, and its encryption key wrapped for the user
    /// `grantee`. `max_length` comes from [`in_turn_if_large`].
    pub fn load_with_key(
        &self,
        id: Id,
        grantee: Id,
        check: BucketCheck,
        max_length: usize,
    ) -> Result<Option<RecordWithKey>> {
        self.read(|connection| {
            let record = self.load_verified_record(connection, RecordKind::Object, id, check, max_length)?;
            record
                .map(|(record, row)| Ok((record, row, read_records::load_key(connection, id, grantee)?)))
                .transpose()
        })
    }

    /// Returns a user's private objects in two lists, each sorted by [`RowId`]. The first list has the objects that the
    /// user owns and whose wrapped data key is `own_length` bytes long. The second list has the rest of the user's
    /// objects, and the objects that are indexed for the user under the search term `shared`.
    pub fn list_private_objects(
        &self,
        user: Id,
        own_length: usize,
        shared: &IndexTerm,
    ) -> Result<(Vec<Id>, Vec<Id>)> {
        // Most programs list once. Fresh memory for all pages would take them longer than reading the pages.
        let is_first = !self.has_listed_objects.swap(true, Ordering::Relaxed);
        self.read(|connection| {
            let list = || search::list_private_objects(connection, &self.keys, user, own_length, shared);
            if is_first { reader::with_small_page_cache(connection, list) } else { list() }
        })
    }

    /// Returns the IDs of the records that have all the search `terms` in one of the `scopes` (per-user indexes). For
    /// large results, it is twice as fast as `find`, which returns headers.
    pub fn find_ids(&self, kind: RecordKind, scopes: &[Id], terms: &[IndexTerm]) -> Result<Vec<Id>> {
        self.read(|connection| find(connection, &self.keys, kind, scopes, terms))
    }

    /// Returns a value that changes whenever any process commits to the token file, and after a fork.
    pub fn data_version(&self) -> Result<i64> {
        let unchanged = {
            let _gate = FORK_LOCK.read();
            self.reader.lock().as_ref().and_then(ReadConnection::unchanged_data_version)
        };
        let version = unchanged.map_or_else(|| self.with_reader(ReadConnection::data_version), Ok)?;
        // SQLite's `data_version` counter restarts with each connection, so a value could repeat after a fork. The
        // connection's serial number in the upper 32 bits prevents that.
        Ok((i64::from(self.reader_serial.load(Ordering::Relaxed)) << 32) | version)
    }

    /// Returns whether the file still holds the token that was opened. Another process may have reinitialised it.
    pub fn still_holds_opened_token(&self) -> Result<bool> {
        self.current_version().map(|version| version.is_some())
    }

    /// Like [`Store::data_version`], but returns `None` if the file no longer holds the token that was opened.
    pub fn current_version(&self) -> Result<Option<i64>> {
        let version = self.data_version()?;
        if self.confirmed_version.load(Ordering::Acquire) == version {
            return Ok(Some(version));
        }
        let token = self.with_reader(|reader| {
            reader.read_statement(|connection| connection::read_meta(connection, "token"))
        })?;
        let same = token.is_some_and(|id| id == self.keys.token.0);
        self.confirmed_version.store(if same { version } else { NO_DATA_VERSION }, Ordering::Release);
        Ok(same.then_some(version))
    }

    /// Returns the records changed after position `since`. With `u64::MAX`, returns only the current position.
    pub fn changes_since(&self, since: u64) -> Result<ChangeSet> {
        let changes = self.read(|connection| change_log::change_set(connection, &self.keys, since))?;
        // A change that damage has blocked is logged, but leaves its bucket's sum, for which the remembered list still counts.
        for digest in [&self.keys.reader_digest, &self.keys.writer_digest] {
            locked(digest).forget_lists(&changes);
        }
        Ok(changes)
    }

    /// Verifies the whole file against the state digest. Never modifies the file.
    pub fn verify(&self) -> Result<IntegrityReport> {
        self.verify_with_progress(&mut |_, _| {})
    }

    /// Like [`Store::verify`], calling `progress` with the number of records verified and the total. It uses a separate
    /// connection, so that the other threads of a service can read meanwhile.
    pub fn verify_with_progress(&self, progress: &mut dyn FnMut(u64, u64)) -> Result<IntegrityReport> {
        self.read_separately(|connection| verify::verify(connection, &self.keys, progress))
    }

    /// Like `read`, on a connection of its own, which holds up no other thread and has nothing in its cache.
    fn read_separately<T>(&self, mut f: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        let _gate = FORK_LOCK.read();
        for _ in 0..MAX_READ_ATTEMPTS {
            if let Some(result) = self.connector.reader()?.read(&mut f) {
                return result.inspect_err(|error| self.keys.damage.note_error(error));
            }
        }
        Err(self.connector.build_too_many_retries_error())
    }

    pub fn known_damage(&self) -> KnownDamage {
        self.keys.damage.read()
    }

    /// Closes the SQLite connections so that a forked child inherits none. They are reopened on next use. The caller
    /// must hold the write lock on [`FORK_LOCK`].
    pub fn close_for_fork(&self) {
        self.checkpoint_unlinked_wal_before_close();
        connection::close_without_checkpoint(self.reader.lock().take().map(ReadConnection::into_connection));
        connection::close_without_checkpoint(self.writer.lock().take().map(|writer| writer.connection));
    }
}

impl RecordSource for Store {
    fn keys(&self) -> &StoreKeys {
        &self.keys
    }

    fn with_connection<T>(&self, f: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        self.read(f)
    }

    fn load_full_record(&self, id: Id) -> Result<Option<RecordRow>> {
        self.read(|connection| self.load_verified_row(connection, id))
    }

    fn load_with_check(&self, kind: RecordKind, id: Id, check: BucketCheck) -> Result<Option<Record>> {
        let loaded =
            self.read(|connection| self.load_verified_record(connection, kind, id, check, usize::MAX))?;
        Ok(loaded.map(|(record, _)| record))
    }
}

impl ReadRecords for Store {
    fn decrypt_body(&self, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
        self.ensure_epoch_loaded(record)?;
        let ring = self.keys.ring();
        encryption::decrypt_record(&self.keys, record, key).or_else(|error| {
            // Decryption failed, so reload the token's keys and retry. Another process may have replaced them by
            // restoring a backup.
            self.refresh().map_err(|again| again.after(error.clone()))?;
            if std::ptr::eq(ring, self.keys.ring()) {
                return Err(error);
            }
            encryption::decrypt_record(&self.keys, record, key)
        })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // If the WAL file was deleted while in use, checkpoint it now. Its commits would be lost when the last
        // connection closes.
        self.checkpoint_unlinked_wal_before_close();
        self.checkpoint_before_close();
        self.close_connections_and_refill_reserve();
    }
}

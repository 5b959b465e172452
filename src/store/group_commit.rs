//! Group commit: writes run one at a time, and concurrent ones share a commit.
//!
//! Syncing a commit takes much longer than the write itself. So a thread that finishes its write while others are
//! queued leaves the transaction open, and the next thread adds to it. The last one commits for all. Every thread
//! returns only after that commit, so no write is visible or acknowledged before it is on disk.

use super::busy::WriteWait;
use super::checkpoints::CommitContents;
use super::connection::{self, FORK_LOCK, sql_error};
use super::lineage::LineageUpdate;
use super::{CommitMode, Store, WriteTransaction, change, vfs};
use rusqlite::Connection;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{MutexGuard, locked};

/// Maximum number of writes in one commit.
const MAX_GROUP_SIZE: u32 = 64;

/// A caller's write. It is boxed, so that the code around it is compiled once, and not for each caller.
type BoxedWrite<'a> = Box<dyn FnOnce(&mut WriteTransaction<'_>) -> Result<()> + 'a>;

/// The SQLite write connection, and the writes in its open transaction that are waiting for a shared commit.
pub(crate) struct WriteConnection {
    pub connection: Connection,
    open_group: Option<CommitGroup>,
}

/// The writes in the open transaction, which are waiting to be committed.
struct CommitGroup {
    write_count: u32,
    contents: CommitContents,
    lineage: LineageUpdate,
    signal: Arc<CommitSignal>,
}

/// Delivers the result of a shared commit to all threads whose writes it contains.
#[derive(Default)]
struct CommitSignal {
    result: Mutex<Option<Result<()>>>,
    ready: Condvar,
}

/// A write that has been added to the shared transaction, but may not be committed yet.
struct AppliedWrite {
    effects: change::WriteEffects,
    signal: Arc<CommitSignal>,
}

/// Guard for a write in progress. Dropping it rolls the write back, unless `succeeded` is set.
struct RollbackGuard<'a> {
    writer: &'a mut WriteConnection,
    succeeded: bool,
}

/// A thread's exclusive access to the write connection. Dropping it commits the open transaction, unless another thread
/// is waiting to add its own write and commit both.
struct WriterGuard<'a> {
    store: &'a Store,
    slot: MutexGuard<'a, Option<WriteConnection>>,
}

impl CommitSignal {
    fn complete(&self, result: Result<()>) {
        *locked(&self.result) = Some(result);
        self.ready.notify_all();
    }

    fn wait(&self) -> Result<()> {
        let mut result = locked(&self.result);
        loop {
            if let Some(result) = &*result {
                return result.clone();
            }
            result = self.ready.wait(result).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl WriteConnection {
    fn execute_sql(&self, command: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(command)?.execute([]).map(drop)
    }

    /// Runs one write in the shared transaction, and begins that transaction if necessary. A failed write is rolled
    /// back without affecting the other writes in the transaction.
    fn apply_write(
        &mut self,
        mode: CommitMode,
        wait: WriteWait<'_>,
        f: impl FnOnce(&Connection) -> Result<change::WriteEffects>,
    ) -> Result<AppliedWrite> {
        let begin = if self.open_group.is_none() { "BEGIN IMMEDIATE" } else { "SAVEPOINT one" };
        wait.take_write_lock(|| self.execute_sql(begin))?;
        let mut guard = RollbackGuard { writer: self, succeeded: false };
        let connection = &guard.writer.connection;
        let is_first = guard.writer.open_group.is_none();
        let lineage = is_first.then(|| LineageUpdate::begin(connection)).transpose()?;
        let effects = f(connection)?;
        if !is_first {
            guard.writer.execute_sql("RELEASE one").map_err(sql_error)?;
        }
        guard.succeeded = true;
        drop(guard);
        if let Some(lineage) = lineage {
            let contents = CommitContents::default();
            self.open_group = Some(CommitGroup { write_count: 0, contents, lineage, signal: Arc::default() });
        }
        let group = self.open_group.as_mut().ok_or(Error::GeneralError)?;
        group.write_count += 1;
        group.contents.has_deletion |= effects.removed;
        group.contents.is_durable |= mode == CommitMode::Durable;
        Ok(AppliedWrite { effects, signal: Arc::clone(&group.signal) })
    }
}

impl Drop for RollbackGuard<'_> {
    fn drop(&mut self) {
        if self.succeeded {
            return;
        }
        if self.writer.open_group.is_none() {
            let _ = self.writer.execute_sql("ROLLBACK");
        } else if self
            .writer
            .execute_sql("ROLLBACK TO one")
            .and_then(|()| self.writer.execute_sql("RELEASE one"))
            .is_err()
        {
            // The savepoint is gone, because on a full disk SQLite rolls back the whole transaction. Fail the other
            // threads' writes in it too.
            let _ = self.writer.execute_sql("ROLLBACK");
            if let Some(group) = self.writer.open_group.take() {
                group.signal.complete(Err(Error::DeviceMemory));
            }
        }
    }
}

impl WriterGuard<'_> {
    fn writer(&mut self) -> Result<&mut WriteConnection> {
        let revoked = self.slot.take_if(|writer| vfs::is_revoked(&writer.connection));
        if let Some(group) = revoked.and_then(|writer| writer.open_group) {
            group.signal.complete(Err(Error::DeviceError
                .because("the application closed the token file's descriptor during a write to that file")));
        }
        if self.slot.is_none() {
            self.store.notice_empty_wal();
            *self.slot =
                Some(WriteConnection { connection: self.store.connector.writer()?, open_group: None });
        }
        self.slot.as_mut().ok_or(Error::GeneralError)
    }

    /// Commits the shared transaction, and reports the result to every thread that has a write in it.
    fn commit(&mut self) {
        let Some(writer) = &mut *self.slot else { return };
        let Some(group) = writer.open_group.take() else { return };
        let commit_result = group
            .lineage
            .finish(&writer.connection)
            .and_then(|()| writer.execute_sql("COMMIT").map_err(sql_error));
        if commit_result.is_ok() {
            super::events::announce();
            self.store.checkpoint_after_commit(&mut writer.connection, group.contents);
        } else {
            let _ = writer.execute_sql("ROLLBACK");
        }
        group.signal.complete(commit_result);
    }
}

impl Drop for WriterGuard<'_> {
    fn drop(&mut self) {
        let group = self.slot.as_ref().and_then(|writer| writer.open_group.as_ref());
        let has_capacity = group.is_some_and(|group| group.write_count < MAX_GROUP_SIZE);
        if !has_capacity || self.store.waiting_writers.load(Ordering::SeqCst) == 0 {
            self.commit();
        }
    }
}

impl Store {
    /// Runs `f` in one transaction, which is durable on `Ok` and has no effect on `Err`. Returns `TokenWriteProtected`
    /// if the store is read-only, `DeviceMemory` if the disk is full, and `DeviceRemoved` if the file was removed or
    /// replaced.
    pub fn write<T>(&self, f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>) -> Result<T> {
        self.write_with_durability(CommitMode::Durable, f).map(|(result, _)| result)
    }

    /// Like `write`, with a choice of durability. Also returns the write's side effects.
    pub fn write_with_durability<T>(
        &self,
        commit: CommitMode,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<(T, change::WriteEffects)> {
        let mut result = None;
        let effects =
            self.run_write(commit, Box::new(|change| f(change).map(|value| result = Some(value))))?;
        Ok((result.ok_or(Error::GeneralError)?, effects))
    }

    fn run_write(&self, commit: CommitMode, f: BoxedWrite<'_>) -> Result<change::WriteEffects> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.connector.check_not_moved()?;
        let _gate = FORK_LOCK.read();
        self.prepare_to_write()?;
        let f = |connection: &Connection| {
            change::run_in_transaction(connection, &self.keys, f).map(|((), effects)| effects)
        };
        let changed = match commit {
            CommitMode::Durable => self.write_grouped(f),
            CommitMode::Ordered => self.write_unsynced(f),
        };
        Ok(changed.inspect_err(|error| self.keys.damage.note_error(error))?.effects)
    }

    /// Takes the write connection. Only a durable write can share its holder's commit.
    fn lock_writer(&self, mode: CommitMode) -> Result<(WriterGuard<'_>, WriteWait<'_>)> {
        let mut wait = WriteWait::begin(self.connector.resolved_path(), &self.are_writes_blocked);
        // Behind a stuck writer, each thread must poll, so that it can give up in time. So those that have queued before the first
        // timeout get the connection first, and then poll too.
        let try_lock =
            || (self.waiting_writers.load(Ordering::SeqCst) == 0).then(|| self.writer.try_lock()).flatten();
        loop {
            if let Some(slot) = wait.poll_while_blocked(try_lock)? {
                return Ok((WriterGuard { store: self, slot }, wait));
            }
            let joining = u32::from(mode == CommitMode::Durable);
            self.waiting_writers.fetch_add(joining, Ordering::SeqCst);
            let guard = WriterGuard { store: self, slot: self.writer.lock() };
            self.waiting_writers.fetch_sub(joining, Ordering::SeqCst);
            if !self.are_writes_blocked.load(Ordering::Relaxed) {
                return Ok((guard, wait));
            }
        }
    }

    fn write_grouped(
        &self,
        f: impl FnOnce(&Connection) -> Result<change::WriteEffects>,
    ) -> Result<AppliedWrite> {
        let (mut writer_guard, wait) = self.lock_writer(CommitMode::Durable)?;
        let changed = writer_guard.writer()?.apply_write(CommitMode::Durable, wait, f)?;
        drop(writer_guard);
        changed.signal.wait().map(|()| changed)
    }

    fn write_unsynced(
        &self,
        f: impl FnOnce(&Connection) -> Result<change::WriteEffects>,
    ) -> Result<AppliedWrite> {
        let (mut writer_guard, wait) = self.lock_writer(CommitMode::Ordered)?;
        // Commit other threads' pending writes before turning off syncing, because those writes must be synced to disk.
        writer_guard.commit();
        let writer = writer_guard.writer()?;
        connection::set_synchronous(&writer.connection, false)?;
        connection::set_checkpoint_threshold(&writer.connection, self.bulk_mode.load(Ordering::Relaxed))?;
        let changed = writer.apply_write(CommitMode::Ordered, wait, f);
        writer_guard.commit();
        let connection = &writer_guard.writer()?.connection;
        if let Err(error) = connection::set_synchronous(connection, true) {
            // Syncing could not be re-enabled, so close this connection. The next write opens a new one with syncing
            // enabled.
            drop(writer_guard.slot.take());
            return Err(error);
        }
        let changed = changed?;
        changed.signal.wait()?;
        if changed.effects.audit_appended {
            // Sync after all if audit entries were appended. Other processes may already have read them, so they must
            // survive a power failure.
            connection::sync_wal(connection)?;
        }
        Ok(changed)
    }

    /// Turns bulk mode on or off. In bulk mode, unsynced ([`CommitMode::Ordered`]) commits let the WAL grow larger
    /// between checkpoints, which speeds up a long series of writes.
    pub fn set_bulk_mode(&self, bulk: bool) {
        self.bulk_mode.store(bulk, Ordering::Relaxed);
    }
}

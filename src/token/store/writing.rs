//! Group commit: writes run one at a time, and concurrent ones share a commit.
//!
//! Syncing a commit takes much longer than the write itself. So a thread that finishes its write while others are
//! queued leaves the transaction open, and the next thread adds to it. The last one commits for all. Every thread
//! returns only after that commit, so no write is visible or acknowledged before it is on disk.

use super::connection::{self, GATE, sql};
use super::{Change, Commit, NO_TRACES, OTHERS, OURS, READERS, Store, Sum, busy, change, vfs};
use rusqlite::Connection;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{MutexGuard, locked};

/// Maximum number of writes in one commit.
const TOGETHER: u32 = 64;

/// The write connection and its uncommitted group.
pub struct Writer {
    pub connection: Connection,
    open: Option<Group>,
}

/// The writes in the open transaction, which are waiting to be committed.
struct Group {
    members: u32,
    /// The root of the state digest before the first change and after the last.
    roots: (Sum, Sum),
    removed: bool,
    end: Arc<End>,
}

/// The result of a group's commit, for which its threads wait.
#[derive(Default)]
struct End {
    result: Mutex<Option<Result<()>>>,
    known: Condvar,
}

/// One write that has been applied to a group, and may not be committed yet.
struct Changed<T> {
    result: T,
    done: change::Done,
    end: Arc<End>,
}

/// Guard for a write in progress. Rolls it back on drop unless `kept` is set.
struct Step<'a> {
    writer: &'a mut Writer,
    kept: bool,
}

/// A thread's exclusive access to the writer. Dropping it commits the open transaction, unless a queued thread will do
/// so.
struct Turn<'a> {
    store: &'a Store,
    slot: MutexGuard<'a, Option<Writer>>,
}

impl End {
    fn tell(&self, result: Result<()>) {
        *locked(&self.result) = Some(result);
        self.known.notify_all();
    }

    fn wait(&self) -> Result<()> {
        let mut result = locked(&self.result);
        loop {
            if let Some(result) = *result {
                return result;
            }
            result = self.known.wait(result).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Writer {
    fn run(&self, command: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(command)?.execute([]).map(drop)
    }

    /// Applies a write to the open group, or starts a new group. A failed write is rolled back without affecting the
    /// others in the group.
    fn change<T>(
        &mut self,
        work: impl FnOnce(&Connection) -> Result<(T, change::Done)>,
    ) -> Result<Changed<T>> {
        let begun = self.run(if self.open.is_none() { "BEGIN IMMEDIATE" } else { "SAVEPOINT one" });
        begun.map_err(|error| busy::named(&self.connection, error))?;
        let mut step = Step { writer: self, kept: false };
        let (result, done) = work(&step.writer.connection)?;
        if step.writer.open.is_some() {
            step.writer.run("RELEASE one").map_err(sql)?;
        }
        step.kept = true;
        drop(step);
        let new = || Group { members: 0, roots: done.roots, removed: false, end: Arc::default() };
        let group = self.open.get_or_insert_with(new);
        group.members += 1;
        group.roots.1 = done.roots.1;
        group.removed |= done.removed;
        Ok(Changed { result, done, end: Arc::clone(&group.end) })
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if self.writer.open.is_none() {
            let _ = self.writer.run("ROLLBACK");
        } else if self.writer.run("ROLLBACK TO one").and_then(|()| self.writer.run("RELEASE one")).is_err() {
            // On a full disk SQLite rolls back the whole transaction, including the group's other writes.
            let _ = self.writer.run("ROLLBACK");
            if let Some(group) = self.writer.open.take() {
                group.end.tell(Err(Error::DeviceMemory));
            }
        }
    }
}

impl Turn<'_> {
    fn writer(&mut self) -> Result<&mut Writer> {
        let revoked = self.slot.take_if(|writer| vfs::is_revoked(&writer.connection));
        if let Some(group) = revoked.and_then(|writer| writer.open) {
            group
                .end
                .tell(Err(Error::DeviceError.because("the program closed the token's file during a change")));
        }
        if self.slot.is_none() {
            if self.store.link.log_is_empty() {
                let _ = self.store.traces.compare_exchange(
                    OTHERS,
                    NO_TRACES,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
            }
            *self.slot = Some(Writer { connection: self.store.link.writer()?, open: None });
        }
        self.slot.as_mut().ok_or(Error::GeneralError)
    }

    /// Commits the open group and reports the result to its threads.
    fn commit(&mut self) {
        let Some(writer) = &mut *self.slot else { return };
        let Some(group) = writer.open.take() else { return };
        let committed = writer.run("COMMIT").map_err(sql);
        if committed.is_ok() {
            self.store.committed(&mut writer.connection, &group);
        } else {
            let _ = writer.run("ROLLBACK");
        }
        group.end.tell(committed);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let group = self.slot.as_ref().and_then(|writer| writer.open.as_ref());
        let has_room = group.is_some_and(|group| group.members < TOGETHER);
        if !has_room || self.store.coming.load(Ordering::SeqCst) == 0 {
            self.commit();
        }
    }
}

impl Store {
    /// Runs `f` in one transaction, which is durable on `Ok` and has no effect on `Err`. Returns `TokenWriteProtected`
    /// if the store is read-only, `DeviceMemory` if the disk is full, and `DeviceRemoved` if the file was removed or
    /// replaced.
    pub fn write<T>(&self, work: impl FnOnce(&mut Change<'_>) -> Result<T>) -> Result<T> {
        self.write_as(Commit::Durable, work).map(|(result, _)| result)
    }

    /// Like `write`, with a choice of durability. Also returns the write's side effects.
    pub fn write_as<T>(
        &self,
        commit: Commit,
        work: impl FnOnce(&mut Change<'_>) -> Result<T>,
    ) -> Result<(T, change::Done)> {
        if self.read_only() {
            return Err(Error::TokenWriteProtected);
        }
        self.link.in_place()?;
        let _gate = GATE.read();
        self.prepare_to_write()?;
        let work = |connection: &Connection| change::make(connection, &self.keys, work);
        let changed = match commit {
            Commit::Durable => self.change_together(work)?,
            Commit::InOrder => self.change_in_order(work)?,
        };
        Ok((changed.result, changed.done))
    }

    fn change_together<T>(
        &self,
        work: impl FnOnce(&Connection) -> Result<(T, change::Done)>,
    ) -> Result<Changed<T>> {
        self.coming.fetch_add(1, Ordering::SeqCst);
        let slot = self.writer.lock();
        self.coming.fetch_sub(1, Ordering::SeqCst);
        let mut turn = Turn { store: self, slot };
        let changed = turn.writer()?.change(work)?;
        drop(turn);
        changed.end.wait().map(|()| changed)
    }

    fn change_in_order<T>(
        &self,
        work: impl FnOnce(&Connection) -> Result<(T, change::Done)>,
    ) -> Result<Changed<T>> {
        let mut turn = Turn { store: self, slot: self.writer.lock() };
        // Other threads' writes in the open transaction need a synced commit.
        turn.commit();
        let writer = turn.writer()?;
        connection::wait_for_disk(&writer.connection, false)?;
        connection::let_log_grow(&writer.connection, self.many.load(Ordering::Relaxed))?;
        let changed = writer.change(work);
        turn.commit();
        let connection = &turn.writer()?.connection;
        if let Err(error) = connection::wait_for_disk(connection, true) {
            // The next write opens a new connection, which syncs its commits.
            drop(turn.slot.take());
            return Err(error);
        }
        let changed = changed?;
        changed.end.wait()?;
        if changed.done.entered {
            // The new audit entries may already have been read, so they must survive a power failure.
            connection::sync_log(connection)?;
        }
        Ok(changed)
    }

    fn committed(&self, connection: &mut Connection, group: &Group) {
        let mut proven = self.proven.lock();
        if *proven == Some(group.roots.0) {
            *proven = Some(group.roots.1);
        }
        drop(proven);
        if group.removed {
            self.traces.store(OURS, Ordering::Relaxed);
        }
        self.tidy_with(connection, if group.removed { READERS } else { Duration::ZERO });
        self.save_change(connection);
    }

    /// Declares whether more [`Commit::InOrder`] commits follow immediately. If so, the WAL may grow larger and is
    /// checkpointed less often.
    pub fn expect_more(&self, many: bool) {
        self.many.store(many, Ordering::Relaxed);
    }

    /// Purges deleted data that had to stay in the WAL while readers were active. If this process deleted it, waits up
    /// to `wait` for readers. With nothing to purge, this costs one atomic load and a check that the WAL has not been
    /// unlinked.
    pub fn tidy(&self, wait: Duration) {
        self.keep_log();
        if self.traces.load(Ordering::Relaxed) == NO_TRACES {
            return;
        }
        let _gate = GATE.read();
        if let Some(writer) = self.writer.lock().as_mut().filter(|writer| writer.open.is_none()) {
            self.tidy_with(&mut writer.connection, wait);
        }
    }

    fn tidy_with(&self, connection: &mut Connection, wait: Duration) {
        let wait = match self.traces.load(Ordering::Relaxed) {
            NO_TRACES => return,
            OURS => wait,
            _ => Duration::ZERO,
        };
        if connection::truncate_log(connection, wait) {
            self.traces.store(NO_TRACES, Ordering::Relaxed);
        }
    }
}

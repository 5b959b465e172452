//! Encrypted records in one SQLite file. Knows bytes, ids and versions; nothing of PKCS#11.
//!
//! Contract: a `write` that returned Ok is on disk, and survives kill -9 and a loss of power. A `write` that failed
//! changed nothing. A record that was altered, dropped, added or replaced by an older copy is noticed when it is read
//! and by `verify`, and never served. Many processes may have the same file open. docs/file-format.md describes the
//! format, and `format.rs` has its version.

mod bulk_read;
mod busy;
mod bytes;
mod change;
mod connection;
mod digest;
mod draft;
mod file_system;
mod format;
mod last_close;
mod log;
mod lost_log;
pub mod merge;
mod new_file;
pub mod one_copy;
mod opening;
mod place;
pub mod process_lock;
mod provider;
mod read_records;
mod reader;
mod real_path;
mod record;
mod reopening;
mod replica;
mod reserve;
mod restored;
mod ring;
mod rows;
mod seal;
mod seals;
mod search;
pub mod sync_lock;
mod verify;
mod vfs;
mod wrapping;
mod writing;

#[cfg(test)]
mod tests;

pub use bulk_read::unless_altered;
pub use busy::{briefly, users_of};
pub use change::{Change, Done};
pub use connection::{GATE, expecting_full_disk, io as file_error};
pub use draft::sync_folder;
pub use log::{Line, Log};
pub use lost_log::holds_removed_log_alone;
pub use new_file::{make_file, make_folder};
pub use place::refused;
pub use provider::{Provider, forbidden_bits, passphrase};
pub use read_records::ReadRecords;
pub use real_path::real_path;
pub use record::{BodyKey, Header, Kind, Record, Term};
pub use replica::{Fate, OutboxMark, Position};
pub use reserve::free_space;
pub use ring::{Mark, Ring};
pub use rows::{Check, Identity, RecordRow, Row};
pub use seals::{Rotation, SealInfo, SealState};
pub use search::RowId;
use strongroom_base::path::folder_of;
use strongroom_model::Id;
pub use wrapping::{Opened, Wrapping};

use digest::Sum;
use read_records::Source;
use reader::Reader;
use record::{HEADER, header};
use reopening::Link;
use rusqlite::Connection;
use seal::Keys;
use search::{find, select, select_with_row};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicU32, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::Mutex;
use strongroom_crypto::Secret;
use writing::Writer;

/// What changed since some point.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Pass this to the next call.
    pub upto: u64,
    pub records: Vec<(Kind, Id)>,
    /// The change log does not reach back to that point: discard everything that was cached.
    pub reset: bool,
}

/// A record, its row, and its data key as wrapped for one holder, if there is one.
pub type RecordWithKey = (Record, RowId, Option<Vec<u8>>);

/// What a transaction survives once it has returned Ok.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commit {
    /// kill -9 and the loss of power.
    Durable,
    /// kill -9. A loss of power may undo the last commits of this kind. It never undoes a commit and keeps a later one,
    /// of whatever kind. For data that is also kept elsewhere, and can be read from there again.
    InOrder,
}

/// What `verify` found.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub records: u64,
    /// Entries of the audit log.
    pub entries: u64,
    /// One sentence per fault; empty when all is well.
    pub faults: Vec<String>,
}

/// How long a removal waits for readers to finish: only then can SQLite's log be emptied of what was removed.
const READERS: Duration = Duration::from_millis(50);

const NO_TRACES: u8 = 0;
/// A process that was killed may have left removed data in the log. No write waits for readers to clear it.
const OTHERS: u8 = 1;
/// This process removed data that is still in the log, for example because somebody was reading.
const OURS: u8 = 2;

/// How often a read starts over because other processes changed the file meanwhile.
const LOOKS: u32 = 100;

/// No data version.
const NEVER: i64 = -1;

/// Counts the connections that this process opens.
fn next_opening() -> u32 {
    static OPENINGS: AtomicU32 = AtomicU32::new(0);
    OPENINGS.fetch_add(1, Ordering::Relaxed).wrapping_add(1)
}

/// An open token file.
pub struct Store {
    keys: Keys,
    reader: Mutex<Option<Reader>>,
    writer: Mutex<Option<Writer>>,
    /// How many threads wait for their turn to write.
    coming: AtomicU32,
    /// The root of the state digest that was last compared with all buckets.
    proven: Mutex<Option<Sum>>,
    /// The number of the reading connection ([`next_opening`]).
    opening: AtomicU32,
    /// Tells apart the files that a process opens one after the other.
    number: u32,
    /// The data version at which the file was last seen to hold the token that was opened, or [`NEVER`].
    current: AtomicI64,
    /// Whether SQLite's log may still hold removed data: [`NO_TRACES`], [`OTHERS`], [`OURS`].
    traces: AtomicU8,
    /// Set by [`Store::expect_more`].
    many: AtomicBool,
    /// Declared after the connections, so that it is dropped after them: it ends this process's claim to the file.
    link: Link,
}

impl Store {
    pub fn read_only(&self) -> bool {
        self.link.read_only()
    }

    /// Differs from the number of any file that this process opened before.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Runs `work` on the reading connection, in one read transaction. Runs it again if another process changed the
    /// file meanwhile and SQLite could not keep that from the reader.
    fn read<T>(&self, mut work: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        self.with_reader(|reader| reader.read(&mut work))
    }

    /// Runs `look` on the reading connection. While it gives `None`, the connection is closed and opened again. So is
    /// one whose descriptors the program has closed.
    fn with_reader<T>(&self, mut look: impl FnMut(&Reader) -> Option<Result<T>>) -> Result<T> {
        let _gate = GATE.read();
        let mut slot = self.reader.lock();
        for _ in 0..LOOKS {
            slot.take_if(|reader| reader.is_revoked());
            if slot.is_none() {
                *slot = Some(self.link.reader()?);
                self.opening.store(next_opening(), Ordering::Relaxed);
            }
            if let Some(reader) = slot.as_ref()
                && let Some(seen) = look(reader)
                && (seen.is_ok() || !reader.is_revoked())
            {
                return seen;
            }
            // Closed before the next one is opened: POSIX locks belong to the process, and do not tell its connections
            // apart.
            *slot = None;
        }
        Err(self.link.never_at_rest())
    }

    /// Closes a reading connection that was opened read-only. It would keep this process from writing.
    pub fn stop_reading_only(&self) {
        if self.link.reads_only() {
            *self.reader.lock() = None;
        }
    }

    fn load_in(&self, connection: &Connection, kind: Kind, id: Id) -> Result<Option<(Record, RowId)>> {
        let record = select_with_row(connection, kind, id)?;
        let bucket = digest::check_bucket(connection, id)?;
        self.check_root(connection)?;
        let Some((record, element, row)) = record else {
            digest::check_absent(connection, kind, id)?;
            return Ok(None);
        };
        bucket.check_contains(id, &element)?;
        digest::check_element(connection, &self.keys, &record, &element)?;
        Ok(Some((record, row)))
    }

    /// Compares the root of the state digest with all buckets, unless this root was the last one compared.
    fn check_root(&self, connection: &Connection) -> Result<()> {
        let root = digest::State::load(connection, &self.keys)?.root;
        if *self.proven.lock() != Some(root) {
            if digest::sum_of_buckets(connection, &self.keys)? != root {
                return Err(
                    Error::DeviceError.because("the state digest does not match: the token file was altered")
                );
            }
            *self.proven.lock() = Some(root);
        }
        Ok(())
    }

    /// As `load`, together with the record's row and the data key as wrapped for a holder.
    pub fn load_with_key(&self, kind: Kind, id: Id, holder: Id) -> Result<Option<RecordWithKey>> {
        self.read(|connection| {
            let record = self.load_in(connection, kind, id)?;
            record
                .map(|(record, row)| Ok((record, row, change::load_key(connection, id, holder)?)))
                .transpose()
        })
    }

    /// A user's private objects in two lists, each by [`RowId`]. The first has those that the user owns and whose wrapped
    /// data key is `own_length` bytes long. The second has the user's other objects, and those with the term `shared`.
    pub fn objects_of(&self, user: Id, own_length: usize, shared: &Term) -> Result<(Vec<Id>, Vec<Id>)> {
        self.read(|connection| search::objects_of(connection, &self.keys, user, own_length, shared))
    }

    /// As `find`, but gives only the ids. Takes half the time when there are very many.
    pub fn ids(&self, kind: Kind, scopes: &[Id], terms: &[Term]) -> Result<Vec<Id>> {
        self.read(|connection| find(connection, &self.keys, kind, scopes, terms))
    }

    /// A number that changes with every commit to the file, by whatever process, and with a fork. Takes 2 microseconds.
    pub fn data_version(&self) -> Result<i64> {
        let version = self.with_reader(Reader::data_version)?;
        // SQLite counts in 32 bits and starts again with each connection, so after a fork its number alone could
        // repeat.
        Ok((i64::from(self.opening.load(Ordering::Relaxed)) << 32) | version)
    }

    /// Whether the file still holds the token that was opened: another process may have made it anew.
    pub fn is_current(&self) -> Result<bool> {
        self.current_version().map(|version| version.is_some())
    }

    /// As [`Store::data_version`]; `None` if the file no longer holds the token that was opened.
    pub fn current_version(&self) -> Result<Option<i64>> {
        let version = self.data_version()?;
        if self.current.load(Ordering::Acquire) == version {
            return Ok(Some(version));
        }
        let token = self.read(|connection| connection::meta(connection, "token"))?;
        let same = token.is_some_and(|id| id == self.keys.token.0);
        self.current.store(if same { version } else { NEVER }, Ordering::Release);
        Ok(same.then_some(version))
    }

    /// The records that changed after `since`. With `u64::MAX`, only the present point.
    pub fn changes(&self, since: u64) -> Result<Changes> {
        self.read(|connection| change::changes(connection, &self.keys, since))
    }

    /// Reads everything and compares it with the state digest. Never changes the file.
    pub fn verify(&self) -> Result<Report> {
        self.verify_watched(&mut |_, _| {})
    }

    /// As [`Store::verify`]. Calls `watch` with the number of records done and the number of all records.
    pub fn verify_watched(&self, watch: &mut dyn FnMut(u64, u64)) -> Result<Report> {
        self.read(|connection| verify::verify(connection, &self.keys, watch))
    }

    /// Closes the connections so that a fork inherits none; the next use opens them again. The
    /// caller holds [`GATE`] for writing.
    pub fn suspend(&self) {
        self.save_log_at_end();
        connection::close_quickly(self.reader.lock().take().map(Reader::into_connection));
        connection::close_quickly(self.writer.lock().take().map(|writer| writer.connection));
    }
}

impl Source for Store {
    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn look<T>(&self, work: impl FnMut(&Connection) -> Result<T>) -> Result<T> {
        self.read(work)
    }

    fn is_changed(&self, _: Kind, _: Id) -> bool {
        false
    }
}

impl ReadRecords for Store {
    fn load(&self, kind: Kind, id: Id) -> Result<Option<Record>> {
        Ok(self.read(|connection| self.load_in(connection, kind, id))?.map(|(record, _)| record))
    }

    fn open_body(&self, record: &Record, key: BodyKey<'_>) -> Result<Secret> {
        self.know_epoch_of(record)?;
        let ring = self.keys.ring();
        seal::open(&self.keys, record, key).or_else(|error| {
            // Another process may have restored a backup that has another secret for the same epoch.
            self.refresh()?;
            if std::ptr::eq(ring, self.keys.ring()) {
                return Err(error);
            }
            seal::open(&self.keys, record, key)
        })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // While the connections are open: a log whose name was removed would be lost with the last of them.
        self.save_log_at_end();
        self.refill_reserve();
    }
}

//! The row `lineage` of `meta`, which shows in constant time that a WAL continues its token file.
//!
//! SQLite applies a WAL to whatever database has its name. So each commit records its own version, and the version that
//! the token file had by itself when the WAL was last checkpointed completely. The row is not authenticated: it guards
//! against file tools, and the state digest against tampering. It never shows that a WAL is foreign, because older
//! builds do not maintain it.

use super::connection::{read_meta, sql_error};
use super::vfs;
use rusqlite::Connection;
use strongroom_base::error::Result;

/// Identifies one state of a token file.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct FileVersion {
    /// The number of commits, which tells apart those that leave the state row unchanged.
    commits: u64,
    /// The end of the state row's MAC.
    state: [u8; 16],
}

impl FileVersion {
    const LENGTH: usize = 24;

    fn parse(bytes: &[u8; FileVersion::LENGTH]) -> Option<FileVersion> {
        let (commits, state) = bytes.split_first_chunk()?;
        Some(FileVersion { commits: u64::from_le_bytes(*commits), state: state.try_into().ok()? })
    }

    fn to_bytes(self) -> Vec<u8> {
        [&self.commits.to_le_bytes()[..], &self.state].concat()
    }
}

/// What a connection reads from the row.
struct Lineage {
    current: FileVersion,
    /// The version that the commits in the WAL build on. It is unknown after an older build has written.
    base: Option<FileVersion>,
}

impl Lineage {
    fn read(connection: &Connection) -> Result<Lineage> {
        let state = read_state_tag(connection)?;
        let row = read_meta(connection, "lineage")?.unwrap_or_default();
        let mut versions = row.as_chunks().0.iter().filter_map(FileVersion::parse);
        let recorded = versions.next().unwrap_or_default();
        let base = versions.next().filter(|_| recorded.state == state);
        Ok(Lineage { current: FileVersion { state, ..recorded }, base })
    }
}

fn read_state_tag(connection: &Connection) -> Result<[u8; 16]> {
    Ok(read_meta(connection, "state")?.and_then(|row| row.last_chunk().copied()).unwrap_or_default())
}

/// Returns whether the row shows that the WAL begins or ends at the state of the token file. `alone` reads the token
/// file without the WAL, and `with_wal` reads both.
pub(crate) fn proves_continuation(alone: &Connection, with_wal: &Connection) -> bool {
    let (Ok(file), Ok(wal)) = (Lineage::read(alone), Lineage::read(with_wal)) else { return false };
    wal.current == file.current || wal.base == Some(file.current)
}

/// The row as it was when a write transaction began.
pub(crate) struct LineageUpdate {
    before: Lineage,
    changed_rows_before: u64,
}

impl LineageUpdate {
    /// Call this when the transaction has the write lock, and has changed nothing yet.
    pub(crate) fn begin(connection: &Connection) -> Result<LineageUpdate> {
        let mut before = Lineage::read(connection)?;
        if vfs::is_wal_checkpointed(connection) {
            before.base = Some(before.current);
        }
        Ok(LineageUpdate { before, changed_rows_before: connection.total_changes() })
    }

    /// Call this just before the commit. A transaction that has changed nothing still writes nothing.
    pub(crate) fn finish(&self, connection: &Connection) -> Result<()> {
        if connection.total_changes() == self.changed_rows_before { Ok(()) } else { self.write(connection) }
    }

    pub(crate) fn write(&self, connection: &Connection) -> Result<()> {
        let commits = self.before.current.commits.wrapping_add(1);
        let mut row = FileVersion { commits, state: read_state_tag(connection)? }.to_bytes();
        row.extend(self.before.base.iter().flat_map(|base| base.to_bytes()));
        let query =
            "INSERT INTO meta (name, value) VALUES ('lineage', ?1) ON CONFLICT DO UPDATE SET value = ?1";
        connection
            .prepare_cached(query)
            .and_then(|mut insert| insert.execute([row]))
            .map(drop)
            .map_err(sql_error)
    }
}

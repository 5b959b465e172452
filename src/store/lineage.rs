//! The row `lineage` of `meta`, which shows in constant time that a WAL continues its token file.
//!
//! SQLite applies a WAL to whatever database has its name. So each commit records its own version, and the version that
//! the token file had by itself when the WAL was last checkpointed completely. The row is not authenticated: it guards
//! against file tools, and the state digest against tampering. It never shows that a WAL is foreign, because older
//! builds do not maintain it.

use super::connection::sql_error;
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
    /// Returns the version at the start of `bytes`, and the rest.
    fn split(bytes: &[u8]) -> Option<(FileVersion, &[u8])> {
        let (commits, rest) = bytes.split_first_chunk()?;
        let (state, rest) = rest.split_first_chunk()?;
        Some((FileVersion { commits: u64::from_le_bytes(*commits), state: *state }, rest))
    }

    fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.commits.to_le_bytes());
        bytes[8..].copy_from_slice(&self.state);
        bytes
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
        // Every commit pays for this and for `LineageUpdate::write`, so each is one statement.
        let query = "SELECT (SELECT value FROM meta WHERE name = 'state'), (SELECT value FROM meta WHERE name = 'lineage')";
        let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
        let rows = statement.query_row([], |row| {
            let (state, lineage) = (row.get_ref(0)?.as_blob(), row.get_ref(1)?.as_blob());
            Ok(Lineage::parse(state.unwrap_or_default(), lineage.unwrap_or_default()))
        });
        rows.map_err(sql_error)
    }

    fn parse(state_row: &[u8], row: &[u8]) -> Lineage {
        let state = state_row.last_chunk().copied().unwrap_or_default();
        let (recorded, rest) = FileVersion::split(row).unwrap_or_default();
        let base = FileVersion::split(rest).map(|(base, _)| base).filter(|_| recorded.state == state);
        Lineage { current: FileVersion { state, ..recorded }, base }
    }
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
        let commits = self.before.current.commits.wrapping_add(1).to_le_bytes();
        let base = self.before.base.map(FileVersion::to_bytes);
        let base = base.as_ref().map_or(&[][..], |base| base);
        let query = "INSERT INTO meta (name, value) VALUES ('lineage', CAST(?1 || \
                     coalesce((SELECT substr(value, -16) FROM meta WHERE name = 'state'), zeroblob(16)) || ?2 AS BLOB)) \
                     ON CONFLICT DO UPDATE SET value = excluded.value";
        connection
            .prepare_cached(query)
            .and_then(|mut insert| insert.execute((commits, base)))
            .map(drop)
            .map_err(sql_error)
    }
}

//! Reads objects' headers and index entries without their bodies. Nothing here is verified against the state digest, so
//! the results suit statistics, and must not decide about access.

use super::connection::sql_error;
use super::export::read_search_terms;
use super::{HEADER_COLUMNS, Id, IndexTerm, RecordHeader, RecordKind, Store, change, read_header_from_row};
use rusqlite::params;
use strongroom_base::error::Result;

/// The keyed hash under which a search term is stored for one user.
pub type IndexEntry = [u8; 16];

/// The parts of an object's record that are not encrypted.
pub struct ObjectOutline {
    pub header: RecordHeader,
    pub index_entries: Vec<IndexEntry>,
}

impl Store {
    /// Returns the hash under which `term` is stored in the index of the user `scope`.
    pub fn index_entry(&self, scope: Id, term: &IndexTerm) -> IndexEntry {
        self.keys.index_entry(scope, term)
    }

    /// Returns up to `limit` object ids in ascending order, starting after the id `after`.
    pub fn object_ids_after(&self, after: Id, limit: usize) -> Result<Vec<Id>> {
        let query = "SELECT id FROM records WHERE kind = ? AND id > ? ORDER BY id LIMIT ?";
        self.read(|connection| {
            change::query_ids(connection, query, params![RecordKind::Object as u8, after.0, limit as i64])
        })
    }

    /// Returns the outline of each object in one transaction, or `None` for an id that has no record.
    pub fn object_outlines(&self, ids: &[Id]) -> Result<Vec<Option<ObjectOutline>>> {
        let query = format!("SELECT {HEADER_COLUMNS} FROM records WHERE kind = ? AND id = ?");
        self.read(|connection| {
            let mut select = connection.prepare_cached(&query).map_err(sql_error)?;
            let outline = |id: &Id| {
                let mut rows = select.query(params![RecordKind::Object as u8, id.0]).map_err(sql_error)?;
                let Some(row) = rows.next().map_err(sql_error)? else { return Ok(None) };
                let header = read_header_from_row(row)?;
                Ok(Some(ObjectOutline { header, index_entries: read_search_terms(connection, *id)? }))
            };
            ids.iter().map(outline).collect()
        })
    }
}

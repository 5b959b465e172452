//! Record lookup: by kind and id, or by search terms in the blind index.
//!
//! A search does not decrypt records. A corrupt object is therefore still listed, and the error appears when an
//! application uses it.

use super::connection::{query_ids, sql_error};
use super::digest::DigestSum;
use super::encryption::StoreKeys;
use super::record::{HEADER_COLUMNS, read_header_from_row};
use super::{Id, IndexTerm, Record, RecordHeader, RecordKind, WriteTransaction};
use rusqlite::{Connection, OptionalExtension, Row, params};
use std::collections::HashSet;
use strongroom_base::error::{Cause, Error, Result};

/// SQLite's rowid of a record, which reflects the order in which records were added to this file. It does not change
/// when the record is modified. Rowids are not authenticated, and differ between the hosts of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowId(pub(super) i64);

impl WriteTransaction<'_> {
    /// Finds the record ids with this prefix. The result is not authenticated until the record is loaded.
    pub fn find_ids_with_prefix(&self, kind: RecordKind, prefix: &[u8]) -> Result<Vec<Id>> {
        let padded_prefix =
            |filler: u8| -> [u8; 16] { std::array::from_fn(|at| prefix.get(at).copied().unwrap_or(filler)) };
        let query = "SELECT id FROM records WHERE kind = ? AND id BETWEEN ? AND ?";
        query_ids(self.connection, query, params![kind as u8, padded_prefix(0), padded_prefix(0xff)])
    }
}

impl super::WriteTransaction<'_> {
    /// Returns the objects that are indexed under this hash of a search term.
    pub fn find_by_index_entry(&self, entry: &super::IndexEntry) -> Result<Vec<Id>> {
        super::connection::query_ids(self.connection, "SELECT object FROM terms WHERE term = ?", [entry])
    }
}

/// Reads a record and its stored HMAC (digest element) from the `records` table, without verifying them.
pub(super) fn select_record(
    connection: &Connection,
    kind: RecordKind,
    id: Id,
) -> Result<Option<(Record, DigestSum)>> {
    Ok(select_record_with_row_id(connection, kind, id, usize::MAX)?
        .map(|(record, element, _)| (record, element)))
}

/// Fails with [`Cause::LargeRecord`] if the body is longer than `max_length`.
pub(super) fn select_record_with_row_id(
    connection: &Connection,
    kind: RecordKind,
    id: Id,
    max_length: usize,
) -> Result<Option<(Record, DigestSum, RowId)>> {
    let query =
        format!("SELECT {HEADER_COLUMNS}, body, element, rowid FROM records WHERE kind = ? AND id = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    let read = |row: &rusqlite::Row<'_>| {
        if row.get_ref(7)?.as_blob().is_ok_and(|body| body.len() > max_length) {
            return Ok(Err(Error::HostMemory.caused_by(Cause::LargeRecord, "the record is large")));
        }
        let (body, element, row_id) = (row.get(7)?, row.get(8)?, RowId(row.get(9)?));
        Ok(read_header_from_row(row).map(|header| (Record { header, body }, element, row_id)))
    };
    statement.query_row(params![kind as u8, id.0], read).optional().map_err(sql_error)?.transpose()
}

/// The headers of all records of a kind.
pub(super) fn list_headers(connection: &Connection, kind: RecordKind) -> Result<Vec<RecordHeader>> {
    let query = format!("SELECT {HEADER_COLUMNS} FROM records WHERE kind = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql_error)?;
    let mut rows = statement.query([kind as u8]).map_err(sql_error)?;
    let mut headers = Vec::new();
    while let Some(row) = rows.next().map_err(sql_error)? {
        headers.push(read_header_from_row(row)?);
    }
    Ok(headers)
}

/// What a search returns for each matching record: its header, or only its id.
pub(super) trait SearchResult: Sized {
    const COLUMNS: &str;
    /// Returns the `SELECT … FROM` part of a search by indexed terms. The table alias `t0` stands for the first search
    /// term.
    fn term_query() -> String;
    fn read(row: &Row<'_>) -> Result<Self>;
}

pub(super) enum SearchHit {
    Record(RecordHeader),
    /// The term belongs to a record of another kind, or to one whose row is lost.
    NoRow(Id),
}

impl SearchResult for SearchHit {
    const COLUMNS: &str = HEADER_COLUMNS;
    fn term_query() -> String {
        format!(
            "SELECT {HEADER_COLUMNS}, object FROM terms t0 LEFT JOIN records r ON r.kind = ?1 AND r.id = t0.object"
        )
    }
    fn read(row: &Row<'_>) -> Result<SearchHit> {
        match row.get::<_, Option<i64>>(0).map_err(sql_error)? {
            Some(_) => read_header_from_row(row).map(SearchHit::Record),
            None => row.get(7).map(|id| SearchHit::NoRow(Id(id))).map_err(sql_error),
        }
    }
}

impl SearchResult for Id {
    const COLUMNS: &str = "id";
    /// Selects only object IDs from the search index. It does not filter by record kind, because callers already know
    /// which kind has the search term.
    fn term_query() -> String {
        "SELECT object FROM terms t0".to_owned()
    }
    fn read(row: &Row<'_>) -> Result<Id> {
        row.get(0).map(Id).map_err(sql_error)
    }
}

/// Returns the records of a kind that have all the search `terms` in one of the `scopes` (per-user indexes). Without
/// terms, returns the records that each scope owns, in [`RowId`] order.
pub(super) fn find<T: SearchResult>(
    connection: &Connection,
    keys: &StoreKeys,
    kind: RecordKind,
    scopes: &[Id],
    terms: &[IndexTerm],
) -> Result<Vec<T>> {
    let query = match terms.len() {
        0 => ["SELECT ", T::COLUMNS, " FROM records WHERE kind = ?1 AND owner = ?2 ORDER BY rowid"].concat(),
        // SQLite looks up the first term and filters by the rest. Each hashed term includes its scope.
        count => {
            let filters =
                " AND EXISTS (SELECT 1 FROM terms WHERE term = ? AND object = t0.object)".repeat(count - 1);
            [&T::term_query(), " WHERE t0.term = ?2", &filters].concat()
        }
    };
    let (mut statement, mut found) = (connection.prepare_cached(&query).map_err(sql_error)?, Vec::new());
    statement.raw_bind_parameter(1, kind as u8).map_err(sql_error)?;
    for scope in scopes {
        let hashes = terms.iter().map(|term| keys.index_entry(*scope, term));
        for (number, value) in (2usize..).zip(hashes.chain(terms.is_empty().then_some(scope.0))) {
            statement.raw_bind_parameter(number, value).map_err(sql_error)?;
        }
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next().map_err(sql_error)? {
            // The result may be very large. If memory runs out, fail the search instead of aborting the application.
            found.try_reserve(1).map_err(|_| Error::HostMemory)?;
            found.push(T::read(row)?);
        }
    }
    Ok(found)
}

/// A pair of SQL queries that together list a user's objects. There are two equivalent pairs, `OWNER_INDEX_QUERY_PLAN`
/// and `TABLE_SCAN_QUERY_PLAN`, and the faster one depends on how many objects the user owns.
struct ObjectListingQueries {
    /// Selects the ids of the user's objects in rowid order. They are returned as one comma-separated value, because
    /// one row per id would be 25% slower. Users own no records other than objects.
    owned: &'static str,
    /// Selects the objects whose encryption key, as wrapped for user `?1`, is not `?2` bytes long. The result includes
    /// every such object that the user owns, and may include objects of other owners.
    other_key_length: &'static str,
}

/// The queries that list a user's objects through the owner index, and so skip other users' rows.
const OWNER_INDEX_QUERY_PLAN: ObjectListingQueries = ObjectListingQueries {
    owned: "SELECT group_concat(id) FROM records INDEXED BY records_by_owner WHERE kind = 3 AND owner = ?",
    other_key_length: "SELECT r.id FROM records r CROSS JOIN keys k ON k.object = r.id AND k.holder = ?1 \
        WHERE r.kind = 3 AND r.owner = ?1 AND length(k.wrapped) <> ?2",
};

/// The queries that list a user's objects by scanning the `records` and `keys` tables. For a user who owns every
/// object, this is more than twice as fast as `OWNER_INDEX_QUERY_PLAN`.
const TABLE_SCAN_QUERY_PLAN: ObjectListingQueries = ObjectListingQueries {
    owned: "SELECT group_concat(id) FROM records NOT INDEXED WHERE owner = ?",
    other_key_length: "SELECT object FROM keys WHERE length(wrapped) <> ?2 AND +holder = ?1",
};

/// Estimates whether the user owns most records, by sampling a few evenly spaced rows. An exact count would make the
/// listing a third slower.
fn owns_most_records(connection: &Connection, user: Id) -> Result<bool> {
    const SAMPLE_COUNT: i64 = 3;
    let query = "SELECT owner FROM records WHERE rowid > (SELECT max(rowid) FROM records) / ?1 * ?2 LIMIT 1";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut owned = 0;
    for sample in 1..=SAMPLE_COUNT {
        let is_user = |row: &Row<'_>| Ok(row.get_ref(0)?.as_bytes().is_ok_and(|owner| owner == user.0));
        let is_owned =
            statement.query_row([SAMPLE_COUNT + 1, sample], is_user).optional().map_err(sql_error)?;
        owned += i64::from(is_owned == Some(true));
    }
    Ok(owned > SAMPLE_COUNT / 2)
}

/// Runs the query [`ObjectListingQueries::owned`], and splits its comma-separated result into ids.
fn query_concatenated_ids(connection: &Connection, query: &str, user: Id) -> Result<Vec<Id>> {
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut rows = statement.query([user.0]).map_err(sql_error)?;
    let Some(row) = rows.next().map_err(sql_error)? else { return Ok(Vec::new()) };
    // The column is NULL if the user has no objects, which is treated as an empty list.
    let bytes = row.get_ref(0).map_err(sql_error)?.as_bytes().unwrap_or_default();
    let (with_commas, last) = bytes.as_chunks::<17>();
    let mut found = Vec::new();
    found.try_reserve_exact(with_commas.len() + 1).map_err(|_| Error::HostMemory)?;
    found.extend(with_commas.iter().map(|[id @ .., _comma]| Id(*id)));
    if !bytes.is_empty() {
        found.push(Id::from_bytes(last)?);
    }
    Ok(found)
}

/// Implements [`super::Store::list_private_objects`].
pub(super) fn list_private_objects(
    connection: &Connection,
    keys: &StoreKeys,
    user: Id,
    own_length: usize,
    shared: &IndexTerm,
) -> Result<(Vec<Id>, Vec<Id>)> {
    let plan =
        if owns_most_records(connection, user)? { TABLE_SCAN_QUERY_PLAN } else { OWNER_INDEX_QUERY_PLAN };
    let mut owned = query_concatenated_ids(connection, plan.owned, user)?;
    let other_key_length = query_ids(connection, plan.other_key_length, params![user.0, own_length as i64])?;
    let mut others = find(connection, keys, RecordKind::Object, &[user], std::slice::from_ref(shared))?;
    if !other_key_length.is_empty() {
        let other_key_length: HashSet<Id> = other_key_length.into_iter().collect();
        others.extend(owned.extract_if(.., |id| other_key_length.contains(id)));
    }
    Ok((owned, sort_by_row_id(connection, others)?))
}

/// Sorts objects by [`RowId`], and drops ids that have no record.
fn sort_by_row_id(connection: &Connection, objects: Vec<Id>) -> Result<Vec<Id>> {
    if objects.is_empty() {
        return Ok(objects);
    }
    let query = "SELECT rowid FROM records WHERE kind = ? AND id = ?";
    let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
    let mut rows = Vec::new();
    rows.try_reserve_exact(objects.len()).map_err(|_| Error::HostMemory)?;
    for id in objects {
        let row = statement.query_row(params![RecordKind::Object as u8, id.0], |row| row.get(0)).optional();
        rows.extend(row.map_err(sql_error)?.map(|row| (RowId(row), id)));
    }
    rows.sort_unstable();
    rows.dedup();
    Ok(rows.into_iter().map(|(_, id)| id).collect())
}

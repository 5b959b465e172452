//! Finding records: one by kind and id, many by the blind index.
//!
//! A search opens no record. So a damaged object is listed, too, and reports its damage when a program uses it.

use super::connection::sql;
use super::record::{HEADER, header};
use super::seal::Keys;
use super::{Header, Id, Kind, Record, Term};
use crate::error::{Error, Result};
use rusqlite::{Connection, OptionalExtension, Row, params};

/// A record with its stored element of the state digest.
pub(super) fn select(connection: &Connection, kind: Kind, id: Id) -> Result<Option<(Record, Vec<u8>)>> {
    let query = format!("SELECT {HEADER}, body, element FROM records WHERE kind = ? AND id = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql)?;
    let read = |row: &rusqlite::Row<'_>| Ok((header(row), row.get(7)?, row.get(8)?));
    let row = statement.query_row(params![kind as u8, id.0], read).optional().map_err(sql)?;
    row.map(|(header, body, element)| Ok((Record { header: header?, body }, element))).transpose()
}

/// The headers of all records of a kind.
pub(super) fn list(connection: &Connection, kind: Kind) -> Result<Vec<Header>> {
    let query = format!("SELECT {HEADER} FROM records WHERE kind = ?");
    let mut statement = connection.prepare_cached(&query).map_err(sql)?;
    let mut rows = statement.query([kind as u8]).map_err(sql)?;
    let mut headers = Vec::new();
    while let Some(row) = rows.next().map_err(sql)? {
        headers.push(header(row)?);
    }
    Ok(headers)
}

/// What a search gives of each record that it finds.
pub(super) trait Found: Sized {
    const COLUMNS: &str;
    /// The beginning of a query by terms, of which `t0` is the first.
    fn by_term() -> String {
        // CROSS JOIN keeps SQLite's planner from starting anywhere but at the first term.
        format!(
            "SELECT {} FROM terms t0 CROSS JOIN records r ON r.kind = ?1 AND r.id = t0.object",
            Self::COLUMNS
        )
    }
    fn read(row: &Row<'_>) -> Result<Self>;
}

impl Found for Header {
    const COLUMNS: &str = HEADER;
    fn read(row: &Row<'_>) -> Result<Header> {
        header(row)
    }
}

impl Found for Id {
    const COLUMNS: &str = "id";
    /// The kind is not checked: callers know what kind of record has the term.
    fn by_term() -> String {
        "SELECT object FROM terms t0".to_owned()
    }
    fn read(row: &Row<'_>) -> Result<Id> {
        row.get(0).map_err(sql)
    }
}

/// As [`super::Store::find`].
pub(super) fn find<T: Found>(
    connection: &Connection,
    keys: &Keys,
    kind: Kind,
    scopes: &[Id],
    terms: &[Term],
) -> Result<Vec<T>> {
    let mut found = Vec::new();
    for scope in scopes {
        let hashes: Vec<_> = terms.iter().map(|term| keys.term(*scope, term)).collect();
        search(connection, kind, *scope, &hashes, &mut found)?;
    }
    Ok(found)
}

/// Adds the records that have all these hashed terms. SQLite looks up the first one, and filters by the rest. Without
/// hashes: the records of an owner. (A hash includes its scope, so it needs no owner beside it.)
pub(super) fn search<T: Found>(
    connection: &Connection,
    kind: Kind,
    owner: Id,
    hashes: &[[u8; 16]],
    found: &mut Vec<T>,
) -> Result<()> {
    let mut query = format!("SELECT {} FROM records r WHERE kind = ?1 AND owner = ?2", T::COLUMNS);
    let mut values: Vec<rusqlite::types::Value> = vec![i64::from(kind as u8).into()];
    if let Some(rest) = hashes.len().checked_sub(1) {
        query = T::by_term() + " WHERE t0.term = ?2";
        for number in 0..rest {
            let parameter = number + 3;
            query += &format!(
                " AND EXISTS (SELECT 1 FROM terms WHERE term = ?{parameter} AND object = t0.object)"
            );
        }
    } else {
        values.push(owner.0.to_vec().into());
    }
    let mut statement = connection.prepare_cached(&query).map_err(sql)?;
    values.extend(hashes.iter().map(|hash| hash.to_vec().into()));
    let mut rows = statement.query(rusqlite::params_from_iter(values)).map_err(sql)?;
    while let Some(row) = rows.next().map_err(sql)? {
        // There may be very many records. If memory runs out, the search fails and the program goes on.
        found.try_reserve(1).map_err(|_| Error::HostMemory)?;
        found.push(T::read(row)?);
    }
    Ok(())
}

//! Removes an object whose record fails authentication, and so keeps the others in its bucket from being used.

use super::digest::{self, DigestSum};
use super::{Id, RecordHeader, RecordKind, Store, StoreKeys, WriteTransaction, select_record};
use rusqlite::Connection;
use strongroom_base::error::{Error, Result};

/// Returns the header and the stored element of an object, if its content does not match that element.
fn load_damaged(
    connection: &Connection,
    keys: &StoreKeys,
    id: Id,
) -> Result<Option<(RecordHeader, DigestSum)>> {
    let Some((record, stored)) = select_record(connection, RecordKind::Object, id)? else { return Ok(None) };
    let stored = DigestSum::from_bytes(&stored)?;
    Ok((digest::compute_element(connection, keys, &record)? != stored).then_some((record.header, stored)))
}

impl Store {
    /// Returns the header of a damaged object, which is not authentic. Returns `None` if it is intact or absent.
    pub fn find_damaged_object(&self, id: Id) -> Result<Option<RecordHeader>> {
        self.read(|connection| Ok(load_damaged(connection, &self.keys, id)?.map(|(header, _)| header)))
    }
}

impl WriteTransaction<'_> {
    /// Removes a damaged object from this file alone: it leaves no tombstone, and is not replicated.
    ///
    /// Its stored element is taken on trust. If the row was forged to disguise older rows, those become current.
    pub fn discard_damaged_object(&mut self, id: Id) -> Result<()> {
        let (_, element) = load_damaged(self.connection, self.keys, id)?.ok_or(Error::ArgumentsBad)?;
        self.check_bucket(id)?.ok_or(Error::GeneralError)?.check_contains(id, &element.to_bytes())?;
        self.erase_record_rows(RecordKind::Object, id)?;
        self.connection
            .execute("DELETE FROM outbox WHERE id = ?", [id.0])
            .map_err(super::connection::sql_error)?;
        self.update_digest(RecordKind::Object, id, element, DigestSum::default())
    }
}

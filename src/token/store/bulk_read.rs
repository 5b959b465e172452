//! Reads many records at once. Each is checked like one that is read alone, but what they share is checked once.
//!
//! A record that is read alone is compared with its whole bucket of the state digest. Among 100,000 records a bucket
//! has 24 of them. If a list did this for each record, its time would grow faster than the token.

use super::rows::{keys_of, terms_of};
use super::search::select_with_row;
use super::{Id, Kind, ReadRecords, RecordRow, RowId, Store, digest};
use rusqlite::Connection;
use strongroom_base::error::{Error, Result};

/// How many records are read in one transaction. A deletion waits for readers, and should not have to wait for a whole
/// list.
const AT_ONCE: usize = 1000;

/// The result of reading one record.
type Loaded = Result<Option<(RecordRow, RowId)>>;

impl Store {
    /// Passes the records of a kind with these ids to `take`, in the order of their buckets: `None` for one that is not
    /// there, `DeviceError` for one that was altered, as [`Store::load`] does.
    pub fn load_many(
        &self,
        kind: Kind,
        mut ids: Vec<Id>,
        take: &mut dyn FnMut(Id, Loaded) -> Result<()>,
    ) -> Result<()> {
        ids.sort_unstable_by_key(|id| (digest::bucket(*id), id.0));
        let mut checked = None;
        for some in ids.chunks(AT_ONCE) {
            // `take` may read the file, too: it is called after the transaction.
            let rows = self.read(|connection| {
                self.check_root(connection)?;
                // Others may have written since the last transaction.
                checked = None;
                let row = |id: &Id| self.one_of_many(connection, kind, *id, &mut checked);
                Ok(some.iter().map(row).collect::<Vec<_>>())
            })?;
            some.iter().zip(rows).try_for_each(|(id, row)| take(*id, row))?;
        }
        Ok(())
    }

    /// `checked`: the bucket that was compared last, and whether it was whole.
    fn one_of_many(
        &self,
        connection: &Connection,
        kind: Kind,
        id: Id,
        checked: &mut Option<(u16, Result<digest::Bucket>)>,
    ) -> Loaded {
        let number = digest::bucket(id);
        checked.take_if(|(last, _)| *last != number);
        let (_, bucket) = checked.get_or_insert_with(|| (number, digest::check_bucket(connection, id)));
        let bucket = bucket.as_ref().map_err(|error| *error)?;
        let Some((record, element, row_id)) = select_with_row(connection, kind, id)? else {
            digest::check_absent(connection, kind, id)?;
            return Ok(None);
        };
        bucket.check_contains(id, &element)?;
        let row = RecordRow { keys: keys_of(connection, id)?, terms: terms_of(connection, id)?, record };
        digest::check_element_of(&self.keys, &row, &element)?;
        Ok(Some((row, row_id)))
    }

    /// All records of a kind; `DeviceError` if one was altered.
    pub fn load_all(&self, kind: Kind) -> Result<Vec<RecordRow>> {
        let ids = self.list(kind)?.into_iter().map(|header| header.id).collect();
        let mut rows = Vec::new();
        self.load_many(kind, ids, &mut |_, row| {
            rows.extend(row?.map(|(row, _)| row));
            Ok(())
        })?;
        Ok(rows)
    }
}

/// For lists: leaves out a record that was altered, while any other error ends the list.
pub fn unless_altered<T>(row: Result<Option<T>>) -> Result<Option<T>> {
    match row {
        Err(Error::DeviceError) => Ok(None),
        other => other,
    }
}

//! Lets a caller compare the objects before and after a write transaction, without knowing which ones it will change.

use super::connection::sql_error;
use super::{Id, ReadRecords, Record, RecordKind, RecordRow, WriteTransaction, restored};
use std::collections::{BTreeMap, HashMap};
use strongroom_base::error::Result;

/// Identifies the whole content of a record's row: its header, body, wrapped keys and search terms.
pub type RowFingerprint = [u8; 32];

impl WriteTransaction<'_> {
    /// From now on, remembers each record of the kind `Object` as it was before its first change.
    pub fn keep_earlier_rows(&mut self) {
        self.earlier_rows.get_or_insert_default();
    }

    /// Returns what was remembered, and stops. `None` stands for a record that did not exist.
    pub fn take_earlier_rows(&mut self) -> BTreeMap<Id, Option<RecordRow>> {
        self.earlier_rows.take().unwrap_or_default()
    }

    /// Call this before a record changes.
    pub(super) fn remember_row(&mut self, kind: RecordKind, id: Id, exists: bool) -> Result<()> {
        if kind == RecordKind::Object
            && self.earlier_rows.as_ref().is_some_and(|rows| !rows.contains_key(&id))
        {
            let row = if exists { self.full_record(id)? } else { None };
            self.earlier_rows.get_or_insert_default().insert(id, row);
        }
        Ok(())
    }

    /// Returns those of `others` that differ from this file's records of the kind `Object`, or that it lacks, each with whether it exists. Call it before any
    /// record is changed.
    pub fn find_differing_objects(&self, others: &HashMap<Id, RowFingerprint>) -> Result<Vec<(Id, bool)>> {
        let mut differing: HashMap<Id, bool> = others.keys().map(|id| (*id, false)).collect();
        let mut statement = self
            .connection
            .prepare_cached("SELECT id, element FROM records WHERE kind = ?")
            .map_err(sql_error)?;
        let mut rows = statement.query([RecordKind::Object as u8]).map_err(sql_error)?;
        while let Some(row) = rows.next().map_err(sql_error)? {
            let Ok(id) = row.get(0).map(Id) else { continue };
            // A damaged row differs.
            if row.get::<_, RowFingerprint>(1).is_ok_and(|element| others.get(&id) == Some(&element)) {
                differing.remove(&id);
            } else if let Some(exists) = differing.get_mut(&id) {
                *exists = true;
            }
        }
        Ok(differing.into_iter().collect())
    }

    /// Returns a record as its owner wrote it, without the layer of encryption that a restore or an officer's change has added.
    pub fn unwrap_record(&self, record: &Record) -> Result<Record> {
        Ok(restored::inner_record(self.keys, record)?.unwrap_or_else(|| record.clone()))
    }
}

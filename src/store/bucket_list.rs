//! A bucket's list: the header and element of each record in one bucket of the state digest, under one HMAC.
//!
//! With a list, a read authenticates only the record that it wants, and a damaged record stops no other. A list counts
//! only for the sum that the authenticated root yields. It is derived data: releases before 0.7.0 do not update it, and a
//! reader who finds none that fits recomputes the bucket. Never add an entry that this process has not authenticated.

use super::connection::sql_error;
use super::digest::DigestSum;
use super::encryption::{StoreKeys, encode_record_header};
use super::{Id, RecordHeader, RecordKind, format};
use rusqlite::{Connection, params};
use strongroom_base::error::{Error, Result};
use subtle::ConstantTimeEq;

const HEADER_LENGTH: usize = 65;
/// A header begins with the record's kind and id.
const NAME_LENGTH: usize = 17;

/// A record's encoded header, followed by its element.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListEntry([u8; HEADER_LENGTH + 32]);

impl ListEntry {
    pub(crate) fn new(header: &RecordHeader, element: DigestSum) -> ListEntry {
        let mut entry = [0; _];
        entry[..HEADER_LENGTH].copy_from_slice(&encode_record_header(header));
        entry[HEADER_LENGTH..].copy_from_slice(&element.to_bytes());
        ListEntry(entry)
    }

    pub(crate) fn header(&self) -> Result<RecordHeader> {
        RecordHeader::from_bytes(self.0.first_chunk().ok_or(Error::GeneralError)?)
    }

    pub(crate) fn element(&self) -> DigestSum {
        self.0.last_chunk().map(DigestSum::from_array).unwrap_or_default()
    }
}

/// Authentic entries of one bucket, sorted by kind and id.
#[derive(Clone, Default)]
pub(crate) struct BucketList {
    entries: Vec<ListEntry>,
    sum: DigestSum,
}

impl BucketList {
    pub(crate) fn entries(&self) -> &[ListEntry] {
        &self.entries
    }

    /// The sum of the elements. The list is current if this is the bucket's authenticated sum.
    pub(crate) fn sum(&self) -> DigestSum {
        self.sum
    }

    fn search(&self, kind: RecordKind, id: Id) -> std::result::Result<usize, usize> {
        let mut name = [kind as u8; NAME_LENGTH];
        name[1..].copy_from_slice(&id.0);
        self.entries.binary_search_by(|entry| entry.0[..NAME_LENGTH].cmp(&name))
    }

    pub(crate) fn get(&self, kind: RecordKind, id: Id) -> Option<&ListEntry> {
        self.search(kind, id).ok().map(|position| &self.entries[position])
    }

    /// Finds the record with this id, whatever its kind.
    pub(crate) fn get_by_id(&self, id: Id) -> Option<&ListEntry> {
        self.entries.iter().find(|entry| entry.0[1..NAME_LENGTH] == id.0)
    }

    /// Replaces a record's entry, or with `None` removes it. So no record counts twice, which matters because enough
    /// genuine elements can be combined to any sum.
    pub(crate) fn set(&mut self, kind: RecordKind, id: Id, entry: Option<ListEntry>) {
        let position = match self.search(kind, id) {
            Ok(position) => {
                self.sum = self.sum.minus(self.entries.remove(position).element());
                position
            }
            Err(position) => position,
        };
        if let Some(entry) = entry {
            self.sum = self.sum.plus(entry.element());
            self.entries.insert(position, entry);
        }
    }

    /// Reads the stored list, which may be stale. Returns `None` if it is missing or fails authentication. That includes
    /// a file without the table, and SQLite's errors, which the caller meets again if they concern the records too.
    pub(crate) fn read(connection: &Connection, keys: &StoreKeys, bucket: u16) -> Option<BucketList> {
        let mut select = connection.prepare_cached("SELECT list FROM lists WHERE bucket = ?").ok()?;
        let mut rows = select.query([bucket]).ok()?;
        let row = rows.next().ok()??.get_ref(0).ok()?.as_blob().ok()?;
        let (encoded, mac) = row.split_last_chunk::<32>()?;
        let entries: Vec<_> = encoded.as_chunks().0.iter().copied().map(ListEntry).collect();
        let sum = entries.iter().map(ListEntry::element).fold(DigestSum::default(), DigestSum::plus);
        bool::from(compute_mac(keys, bucket, sum, encoded).ct_eq(mac)).then_some(BucketList { entries, sum })
    }

    /// Stores the list. An empty bucket has no row.
    pub(crate) fn save(&self, connection: &Connection, keys: &StoreKeys, bucket: u16) -> Result<()> {
        let prepare = |query| {
            connection.prepare_cached(query).or_else(|_| {
                format::create_list_table(connection)?;
                connection.prepare_cached(query).map_err(sql_error)
            })
        };
        if self.entries.is_empty() {
            return prepare("DELETE FROM lists WHERE bucket = ?")?
                .execute([bucket])
                .map(drop)
                .map_err(sql_error);
        }
        let mut row = Vec::with_capacity(size_of_val(&self.entries[..]) + 32);
        self.entries.iter().for_each(|entry| row.extend_from_slice(&entry.0));
        row.extend_from_slice(&compute_mac(keys, bucket, self.sum, &row));
        let mut insert = prepare("INSERT OR REPLACE INTO lists VALUES (?, ?)")?;
        insert.execute(params![bucket, row]).map(drop).map_err(sql_error)
    }
}

fn compute_mac(keys: &StoreKeys, bucket: u16, sum: DigestSum, entries: &[u8]) -> [u8; 32] {
    keys.list.sha256(&[&bucket.to_le_bytes(), &sum.to_bytes(), entries])
}

//! Read access to records, common to the store and to open write transactions.

use super::connection::{query_ids, read_meta, sql_error};
use super::encryption::StoreKeys;
use super::search::{SearchHit, find, list_headers};
use super::{BodyKey, Id, IndexTerm, Record, RecordHeader, RecordKind, RecordRow};
use rusqlite::{Connection, OptionalExtension, params};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// The low-level access that [`ReadRecords`] is built on. Sealed: it cannot be named outside `store`.
pub trait RecordSource {
    fn keys(&self) -> &StoreKeys;
    /// Runs `f` on a connection, in one transaction. `f` may be called more than once.
    fn with_connection<T>(&self, f: impl FnMut(&Connection) -> Result<T>) -> Result<T>;
    fn load_full_record(&self, id: Id) -> Result<Option<RecordRow>>;
    fn load_with_check(&self, kind: RecordKind, id: Id, check: BucketCheck) -> Result<Option<Record>>;
}

/// How a read verifies the other records in a bucket of the state digest, if that has no current list. The greater check
/// is stronger, and a list is as strong as any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketCheck {
    /// They are not looked at.
    OwnElement,
    /// Their stored elements must add up. This is quick, and a damaged key leaves its neighbours readable.
    StoredElements,
    /// Each is authenticated, so that none can disguise the removal or rollback of the record that is read.
    AllRecords,
}

impl BucketCheck {
    pub(super) fn for_kind(kind: RecordKind) -> BucketCheck {
        if kind == RecordKind::Object { BucketCheck::StoredElements } else { BucketCheck::AllRecords }
    }
}

/// Read access to records, implemented by [`Store`](super::Store) for committed data and by
/// [`WriteTransaction`](super::WriteTransaction) for a transaction's own view.
pub trait ReadRecords: RecordSource {
    /// Reads a record and verifies it against the state digest. Returns `DeviceError` if the record was tampered with.
    /// For every kind but `Object`, it gives the guarantee of [`ReadRecords::load_current`].
    fn load(&self, kind: RecordKind, id: Id) -> Result<Option<Record>> {
        self.load_with_check(kind, id, BucketCheck::for_kind(kind))
    }

    /// Reads a record of kind `Object` that controls access to the token, such as the list of approvers. No other row
    /// can disguise that it was removed or replaced with an older version.
    fn load_current(&self, id: Id) -> Result<Option<Record>> {
        self.load_with_check(RecordKind::Object, id, BucketCheck::AllRecords)
    }

    /// Decrypts a record's body. Returns `DeviceError` if decryption fails.
    fn decrypt_body(&self, record: &Record, key: BodyKey<'_>) -> Result<Secret>;

    /// The id assigned when the token was created. Reinitialisation changes it.
    fn token_id(&self) -> Id {
        self.keys().token
    }

    /// Derives a token-specific secret for `purpose`. Rotating the cluster keys does not change it.
    fn derived_secret(&self, purpose: &[u8]) -> Secret {
        self.keys().derive_secret(purpose)
    }

    /// Loads the record with this ID, whatever its kind, together with its wrapped keys and search terms, and verifies
    /// its HMAC.
    fn full_record(&self, id: Id) -> Result<Option<RecordRow>> {
        self.load_full_record(id)
    }

    /// The headers of all records of a kind.
    fn list(&self, kind: RecordKind) -> Result<Vec<RecordHeader>> {
        self.with_connection(|connection| list_headers(connection, kind))
    }

    /// The authenticated headers of all deleted records of a kind. It reads the tombstones of every kind.
    fn list_tombstones(&self, kind: RecordKind) -> Result<Vec<RecordHeader>> {
        let mut tombstones = self.list(RecordKind::Gone)?;
        tombstones.retain(|header| header.is_tombstone_of(kind));
        let loaded =
            tombstones.iter().filter_map(|header| self.load(RecordKind::Gone, header.id).transpose());
        loaded.map(|record| Ok(record?.header)).collect()
    }

    /// The IDs of the cluster's present members, and then those of the removed ones.
    fn list_present_and_removed_members(&self) -> Result<Vec<Id>> {
        let all = [self.list(RecordKind::Member)?, self.list_tombstones(RecordKind::Member)?];
        Ok(all.iter().flatten().map(|header| header.id).collect())
    }

    /// Returns the headers of the records of a kind that have all search `terms` in one of the `scopes` (per-user
    /// indexes). With no terms, returns all records in those scopes. Put the most selective term first. The index holds
    /// only hashes, so the caller must check the terms again on the decrypted object.
    fn find(&self, kind: RecordKind, scopes: &[Id], terms: &[IndexTerm]) -> Result<Vec<RecordHeader>> {
        let hits = self.with_connection(|connection| find(connection, self.keys(), kind, scopes, terms))?;
        let mut headers = Vec::new();
        headers.try_reserve_exact(hits.len()).map_err(|_| Error::HostMemory)?;
        for hit in hits {
            match hit {
                SearchHit::Record(header) => headers.push(header),
                // This fails if the record should be there.
                SearchHit::NoRow(id) => headers.extend(self.load(kind, id)?.map(|record| record.header)),
            }
        }
        Ok(headers)
    }

    /// Returns whether an object is indexed under a search term for the user `scope`. A match is also verified against
    /// the integrity digest, to detect a term injected into the file.
    fn has_term(&self, object: Id, scope: Id, term: &IndexTerm) -> Result<bool> {
        let has = self.with_connection(|connection| {
            let query = "SELECT 1 FROM terms WHERE term = ? AND object = ?";
            let mut statement = connection.prepare_cached(query).map_err(sql_error)?;
            statement.exists(params![self.keys().index_entry(scope, term), object.0]).map_err(sql_error)
        })?;
        Ok(has && self.load(RecordKind::Object, object)?.is_some())
    }

    /// Returns the hash under which `term` is stored in the index of the user `scope`.
    fn index_entry(&self, scope: Id, term: &IndexTerm) -> crate::IndexEntry {
        self.keys().index_entry(scope, term)
    }

    /// Returns whether an already loaded record is indexed under a search term for the user `scope`. The record may
    /// come from another file of the same token.
    fn row_has_term(&self, row: &RecordRow, scope: Id, term: &IndexTerm) -> bool {
        row.terms.contains(&self.index_entry(scope, term))
    }

    /// Returns the users who have an object's data key, sorted by id.
    fn grantees(&self, object: Id) -> Result<Vec<Id>> {
        let query = "SELECT holder FROM keys WHERE object = ? ORDER BY holder";
        self.with_connection(|connection| query_ids(connection, query, [object.0]))
    }

    /// Returns the IDs of the objects whose encryption key is wrapped for the user `grantee`. This scans the wrapped
    /// keys of all objects.
    fn objects_granted_to(&self, grantee: Id) -> Result<Vec<Id>> {
        self.with_connection(|connection| {
            query_ids(connection, "SELECT object FROM keys WHERE holder = ?", [grantee.0])
        })
    }

    /// Loads an object's encryption key (data key), wrapped for the user `grantee`. Returns `None` if that user has no
    /// access.
    fn load_key(&self, object: Id, grantee: Id) -> Result<Option<Vec<u8>>> {
        self.with_connection(|connection| load_key(connection, object, grantee))
    }

    /// Returns whether the current version of this record has yet to be replicated.
    fn is_awaiting_replication(&self, id: Id) -> Result<bool> {
        self.with_connection(|connection| {
            let mut in_outbox =
                connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql_error)?;
            in_outbox.exists([id.0]).map_err(sql_error)
        })
    }

    /// Reads a value stored with [`WriteTransaction::set_local_value`](super::WriteTransaction::set_local_value).
    fn local_value(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.with_connection(|connection| read_meta(connection, name))
    }
}

pub(crate) fn load_key(connection: &Connection, object: Id, grantee: Id) -> Result<Option<Vec<u8>>> {
    let mut statement = connection
        .prepare_cached("SELECT wrapped FROM keys WHERE object = ? AND holder = ?")
        .map_err(sql_error)?;
    statement.query_row(params![object.0, grantee.0], |row| row.get(0)).optional().map_err(sql_error)
}

//! Read access to records, common to the store and to open write transactions.

use super::connection::{meta, sql};
use super::replica::whole_of;
use super::seal::Keys;
use super::search::{find, list};
use super::{BodyKey, Header, Id, Kind, Record, RecordRow, Term, change, digest};
use rusqlite::{Connection, params};
use strongroom_base::error::Result;
use strongroom_crypto::Secret;

/// The low-level access that [`ReadRecords`] is built on. Sealed: it cannot be named outside `store`.
pub trait Source {
    fn keys(&self) -> &Keys;
    /// Runs `f` on a connection, in one transaction. `f` may be called more than once.
    fn look<T>(&self, work: impl FnMut(&Connection) -> Result<T>) -> Result<T>;
    /// Returns whether the transaction has modified this record, in which case its digest element is not yet computed.
    fn is_changed(&self, kind: Kind, id: Id) -> bool;
}

/// Reads records: from the file ([`Store`](super::Store)), or as a transaction sees them ([`Change`](super::Change)).
pub trait ReadRecords: Source {
    /// Reads a record and checks it against the state digest. `DeviceError` if it was altered.
    fn load(&self, kind: Kind, id: Id) -> Result<Option<Record>>;

    /// Decrypts a record's body. Returns `DeviceError` if decryption fails.
    fn open_body(&self, record: &Record, key: BodyKey<'_>) -> Result<Secret>;

    /// The id assigned when the token was created. Reinitialisation changes it.
    fn token_id(&self) -> Id {
        self.keys().token
    }

    /// Derives a token-specific secret for `purpose`. It is the same in all epochs.
    fn derived_secret(&self, purpose: &[u8]) -> Secret {
        self.keys().derived(purpose)
    }

    /// Loads the record with this id, of any kind, with its wrapped keys and terms, and verifies it against its digest
    /// element.
    fn whole(&self, id: Id) -> Result<Option<RecordRow>> {
        let Some((whole, element)) = self.look(|connection| whole_of(connection, id))? else {
            return Ok(None);
        };
        if !self.is_changed(whole.record.header.kind, id) {
            digest::check_element_of(self.keys(), &whole, &element)?;
        }
        Ok(Some(whole))
    }

    /// The headers of all records of a kind.
    fn list(&self, kind: Kind) -> Result<Vec<Header>> {
        self.look(|connection| list(connection, kind))
    }

    /// Returns the headers of the records of a kind that have all `terms` in one of the `scopes`. With no terms,
    /// returns all records in those scopes. Put the most selective term first. The blind index holds only hashes, so
    /// the caller must check the terms again on the decrypted object.
    fn find(&self, kind: Kind, scopes: &[Id], terms: &[Term]) -> Result<Vec<Header>> {
        self.look(|connection| find(connection, self.keys(), kind, scopes, terms))
    }

    /// Returns whether an object has a term in a scope. A match is also verified against the state digest, to detect a
    /// term injected into the file.
    fn has_term(&self, object: Id, scope: Id, term: &Term) -> Result<bool> {
        let has = self.look(|connection| {
            let query = "SELECT 1 FROM terms WHERE term = ? AND object = ?";
            let mut statement = connection.prepare_cached(query).map_err(sql)?;
            statement.exists(params![self.keys().term(scope, term), object.0]).map_err(sql)
        })?;
        Ok(has && self.load(Kind::Object, object)?.is_some())
    }

    /// Returns whether an already loaded record, from this or another file of the token, has a term in a scope.
    fn row_has_term(&self, row: &RecordRow, scope: Id, term: &Term) -> bool {
        row.terms.contains(&self.keys().term(scope, term))
    }

    /// Returns the users who have an object's data key, sorted by id.
    fn holders(&self, object: Id) -> Result<Vec<Id>> {
        let query = "SELECT holder FROM keys WHERE object = ? ORDER BY holder";
        self.look(|connection| change::ids(connection, query, [object.0]))
    }

    /// Returns the objects whose data key `grantee` has. Scans the data keys of all objects.
    fn held_by(&self, holder: Id) -> Result<Vec<Id>> {
        self.look(|connection| {
            change::ids(connection, "SELECT object FROM keys WHERE holder = ?", [holder.0])
        })
    }

    /// Loads an object's data key, wrapped for `grantee`.
    fn load_key(&self, object: Id, holder: Id) -> Result<Option<Vec<u8>>> {
        self.look(|connection| change::load_key(connection, object, holder))
    }

    /// Returns whether the current version of this record has yet to be replicated.
    fn is_pending(&self, id: Id) -> Result<bool> {
        self.look(|connection| {
            let mut waits = connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql)?;
            waits.exists([id.0]).map_err(sql)
        })
    }

    /// Reads a value stored with [`Change::set_local`](super::Change::set_local).
    fn local(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.look(|connection| meta(connection, name))
    }
}

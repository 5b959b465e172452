//! What can be read of a token, both from its open file and in a transaction.

use super::connection::{meta, sql};
use super::replica::whole_of;
use super::seal::Keys;
use super::search::{find, list};
use super::{BodyKey, Header, Id, Kind, Record, RecordRow, Term, change, digest};
use rusqlite::{Connection, params};
use strongroom_base::error::Result;
use strongroom_crypto::Secret;

/// What [`ReadRecords`] builds on. Only `store` can name it.
pub trait Source {
    fn keys(&self) -> &Keys;
    /// Runs `work` on a connection, in one transaction. It may run more than once.
    fn look<T>(&self, work: impl FnMut(&Connection) -> Result<T>) -> Result<T>;
    /// Whether the transaction changed this record. Its element in the state digest is then not computed yet.
    fn is_changed(&self, kind: Kind, id: Id) -> bool;
}

/// Reads records: from the file ([`Store`](super::Store)), or as a transaction sees them ([`Change`](super::Change)).
pub trait ReadRecords: Source {
    /// Reads a record and checks it against the state digest. `DeviceError` if it was altered.
    fn load(&self, kind: Kind, id: Id) -> Result<Option<Record>>;

    /// Decrypts a body. `DeviceError` if it does not decrypt.
    fn open_body(&self, record: &Record, key: BodyKey<'_>) -> Result<Secret>;

    /// The id given when the token was made; changes when it is initialised anew.
    fn token_id(&self) -> Id {
        self.keys().token
    }

    /// A secret that only this token has, separate for each `purpose` and the same in all epochs.
    fn derived_secret(&self, purpose: &[u8]) -> Secret {
        self.keys().derived(purpose)
    }

    /// The record with this id, whatever its kind, after it was compared with its element.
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

    /// Headers of the records of a kind that have all these terms in one of the scopes. Without terms: all records that
    /// belong to one of the scopes. Put the most selective term first. The blind index holds only hashes, so check the
    /// terms again on the decrypted object.
    fn find(&self, kind: Kind, scopes: &[Id], terms: &[Term]) -> Result<Vec<Header>> {
        self.look(|connection| find(connection, self.keys(), kind, scopes, terms))
    }

    /// Whether an object has a term in a scope. If it has, the record is checked against the state digest too, so that
    /// a term that somebody added to the file is noticed.
    fn has_term(&self, object: Id, scope: Id, term: &Term) -> Result<bool> {
        let has = self.look(|connection| {
            let query = "SELECT 1 FROM terms WHERE term = ? AND object = ?";
            let mut statement = connection.prepare_cached(query).map_err(sql)?;
            statement.exists(params![self.keys().term(scope, term), object.0]).map_err(sql)
        })?;
        Ok(has && self.load(Kind::Object, object)?.is_some())
    }

    /// Whether a record that was read whole, here or in another file of the token, has a term in a scope.
    fn row_has_term(&self, row: &RecordRow, scope: Id, term: &Term) -> bool {
        row.terms.contains(&self.keys().term(scope, term))
    }

    /// The users who hold an object's data key, in the order of their ids.
    fn holders(&self, object: Id) -> Result<Vec<Id>> {
        let query = "SELECT holder FROM keys WHERE object = ? ORDER BY holder";
        self.look(|connection| change::ids(connection, query, [object.0]))
    }

    /// The objects whose data key `holder` has. Reads the data keys of all objects.
    fn held_by(&self, holder: Id) -> Result<Vec<Id>> {
        self.look(|connection| {
            change::ids(connection, "SELECT object FROM keys WHERE holder = ?", [holder.0])
        })
    }

    /// The data key of an object as wrapped for a holder.
    fn load_key(&self, object: Id, holder: Id) -> Result<Option<Vec<u8>>> {
        self.look(|connection| change::load_key(connection, object, holder))
    }

    /// Whether the other members of the cluster still lack the present version of this record.
    fn is_pending(&self, id: Id) -> Result<bool> {
        self.look(|connection| {
            let mut waits = connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql)?;
            waits.exists([id.0]).map_err(sql)
        })
    }

    /// A value of [`Change::set_local`](super::Change::set_local).
    fn local(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.look(|connection| meta(connection, name))
    }
}

//! Replication state in the file of a cluster member: the member id, and the outbox of changes not yet replicated.
//!
//! This module does no networking. While `meta` has a `peer` row, each transaction adds the records that it changed to
//! the outbox. A deleted record leaves a small encrypted tombstone (kind `Gone`), so that no host resurrects it.
//! Conflict resolution is up to the caller of [`Change::apply_remote`].

use super::connection::{meta, sql};
use super::rows::{keys_of, terms_of};
use super::seal::{self, Keys};
use super::{Change, HEADER, Header, Id, Kind, ReadRecords, Record, RecordRow, Ring, Store, change, header};
use rusqlite::{Connection, OptionalExtension, params};
use std::collections::HashSet;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_model::config::SlotConfig;

/// How many local changes that lost a conflict are remembered.
const OVERRULED: i64 = 1_000;

/// The position in etcd up to which a member has applied the other members' writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The id of the etcd cluster. Revisions of different clusters are not comparable.
    pub engine: u64,
    pub revision: i64,
}

/// The id of this file's member, if the file is in a cluster.
pub(super) fn member_id(connection: &Connection) -> Result<Option<Id>> {
    let Some(row) = meta(connection, "peer")? else { return Ok(None) };
    Id::from_bytes(&row).map(Some)
}

/// Builds a query for the record with a given id, of any kind. It uses the primary key, so it stays fast in a large
/// file.
fn of_id(columns: &str) -> String {
    let kinds = Kind::ALL.map(|kind| (kind as u8).to_string()).join(", ");
    format!("SELECT {columns} FROM records WHERE kind IN ({kinds}) AND id = ?")
}

/// The header of the record with this id, whatever its kind.
pub(super) fn present(connection: &Connection, id: Id) -> Result<Option<Header>> {
    let mut statement = connection.prepare_cached(&of_id(HEADER)).map_err(sql)?;
    let found = statement.query_row([id.0], |row| Ok(header(row))).optional();
    found.map_err(sql)?.transpose()
}

/// Loads the record with this id, and its stored digest element.
pub(super) fn whole_of(connection: &Connection, id: Id) -> Result<Option<(RecordRow, Vec<u8>)>> {
    let mut statement =
        connection.prepare_cached(&of_id(&format!("{HEADER}, body, element"))).map_err(sql)?;
    let read = |row: &rusqlite::Row<'_>| Ok((header(row), row.get(7)?, row.get::<_, Vec<u8>>(8)?));
    let Some((header, body, element)) = statement.query_row([id.0], read).optional().map_err(sql)? else {
        return Ok(None);
    };
    super::digest::check_indexed(connection, id, &element)?;
    let record = Record { header: header?, body };
    let whole = RecordRow { record, keys: keys_of(connection, id)?, terms: terms_of(connection, id)? };
    Ok(Some((whole, element)))
}

/// Loads the record with this id, and verifies it against its digest element.
fn checked(connection: &Connection, keys: &Keys, id: Id) -> Result<Option<RecordRow>> {
    let Some((whole, element)) = whole_of(connection, id)? else { return Ok(None) };
    super::digest::check_element_of(keys, &whole, &element)?;
    Ok(Some(whole))
}

/// Returns whether the keys and terms are sorted and free of duplicates, as they are in the file.
fn in_order(row: &RecordRow) -> bool {
    row.keys.is_sorted_by(|one, next| one.0 < next.0) && row.terms.is_sorted_by(|one, next| one < next)
}

impl Change<'_> {
    /// The author id for new writes: this member, or the token itself outside a cluster.
    pub fn author(&self) -> Id {
        self.member.unwrap_or(self.keys.token)
    }

    /// The id of this member, if the file is in a cluster.
    pub fn member_id(&self) -> Option<Id> {
        self.member
    }

    /// Makes this file a cluster member, and queues all existing records for replication.
    pub fn enlist(&mut self, member: Id) -> Result<()> {
        self.set_local("peer", &member.0)?;
        self.member = Some(member);
        let all = "INSERT OR IGNORE INTO outbox (id) SELECT id FROM records";
        self.connection.execute(all, []).map_err(sql)?;
        Ok(())
    }

    /// Takes this file out of its cluster, deleting its replication state and outbox.
    pub fn disband(&mut self) -> Result<()> {
        for query in [
            "DELETE FROM meta WHERE name IN ('peer', 'position', 'witness')",
            "DELETE FROM outbox",
            "DELETE FROM overruled",
        ] {
            self.connection.execute(query, []).map_err(sql)?;
        }
        self.member = None;
        Ok(())
    }

    /// Marks the rest of this transaction as applying replicated changes, which are not added to the outbox.
    pub fn from_members(&mut self) {
        self.outgoing = false;
    }

    /// Returns whether the record qualifies for a bulk insert, provided that its id is new.
    fn is_plain(&self, new: &RecordRow) -> bool {
        in_order(new) && !self.touched_ids.contains(&(new.record.header.kind, new.record.header.id))
    }

    /// Inserts those of another member's records whose ids are new to this file, and returns their ids.
    pub fn adopt_unknown<'r>(
        &mut self,
        rows: impl IntoIterator<Item = &'r RecordRow>,
    ) -> Result<HashSet<Id>> {
        let (mut ids, mut new) = (HashSet::new(), Vec::new());
        for row in rows {
            let id = row.record.header.id;
            if self.is_plain(row) && !ids.contains(&id) && present(self.connection, id)?.is_none() {
                ids.insert(id);
                new.push(row);
            }
        }
        self.insert_whole(&new)?;
        Ok(ids)
    }

    /// Replaces the record with this id by another member's, regardless of versions.
    pub fn adopt(&mut self, new: &RecordRow) -> Result<()> {
        let Header { kind, id, .. } = new.record.header;
        // The record may be a user's logout counter, so invalidate cached account data.
        self.people.1 = true;
        match present(self.connection, id)? {
            // The row itself is replaced below, and keeps its rowid.
            Some(old) if old.kind == kind => {
                self.touch(kind, id)?;
                self.erase_keys_and_terms(id)?;
            }
            Some(old) => {
                self.touch(old.kind, id)?;
                self.erase(old.kind, id)?;
            }
            None if self.is_plain(new) => return self.insert_whole(&[new]),
            None => {}
        }
        self.touch(kind, id)?;
        self.insert(&new.record.header, &new.record.body)?;
        for (holder, wrapped) in &new.keys {
            self.put_key(id, *holder, wrapped)?;
        }
        let mut statement =
            self.connection.prepare_cached("INSERT OR IGNORE INTO terms VALUES (?, ?)").map_err(sql)?;
        for term in &new.terms {
            statement.execute(params![term, id.0]).map_err(sql)?;
        }
        Ok(())
    }

    /// Writes the tombstone for a deleted record.
    pub(super) fn put_gone(&mut self, old: Header) -> Result<()> {
        let header = Header {
            kind: Kind::Gone,
            version: old.version + 1,
            author: self.author(),
            owner: Id::NONE,
            flags: old.flags_when_gone(),
            ..old
        };
        let header = Header { epoch: self.keys.epoch_of_new(&header), ..header };
        self.touch(Kind::Gone, old.id)?;
        let body = seal::seal(self.keys, &header, super::BodyKey::Seal, b"")?;
        self.insert(&header, &body)
    }

    /// Adds a record to the outbox for replication, unless it is already there.
    pub fn send(&mut self, id: Id) -> Result<()> {
        let mut statement =
            self.connection.prepare_cached("INSERT OR IGNORE INTO outbox (id) VALUES (?)").map_err(sql)?;
        statement.execute([id.0]).map_err(sql)?;
        Ok(())
    }

    /// Marks a record as replicated. It leaves the outbox unless it has since changed locally.
    pub fn sent(&mut self, what: &RecordRow) -> Result<()> {
        let id = what.record.header.id;
        if self.is_still(what)? {
            self.connection
                .prepare_cached("DELETE FROM outbox WHERE id = ?")
                .and_then(|mut statement| statement.execute([id.0]))
                .map_err(sql)?;
        }
        Ok(())
    }

    /// Returns whether the stored record with this id is identical to `expected`, or absent. Compares digest elements.
    fn is_still(&mut self, what: &RecordRow) -> Result<bool> {
        let id = what.record.header.id;
        if Kind::ALL.iter().any(|kind| self.touched_ids.contains(&(*kind, id))) {
            return Ok(self.whole(id)?.is_none_or(|now| now == *what));
        }
        let mut statement = self.connection.prepare_cached(&of_id("element")).map_err(sql)?;
        let stored: Option<Vec<u8>> =
            statement.query_row([id.0], |row| row.get(0)).optional().map_err(sql)?;
        let element = super::digest::element_of(self.keys, what)?.to_bytes();
        Ok(stored.is_none_or(|stored| stored == element))
    }

    /// Records that this host's changes to a record, up to `version`, lost a conflict to another member's version.
    pub fn overruled(&mut self, id: Id, version: u64) -> Result<()> {
        let run = |query: &str, values: &[&dyn rusqlite::ToSql]| {
            self.connection.prepare_cached(query).map_err(sql)?.execute(values).map_err(sql)
        };
        run("DELETE FROM outbox WHERE id = ?", &[&id.0])?;
        run("INSERT OR REPLACE INTO overruled (id, version) VALUES (?, ?)", &[&id.0, &(version as i64)])?;
        let kept = self.connection.last_insert_rowid() - OVERRULED;
        run("DELETE FROM overruled WHERE number <= ?", &[&kept])?;
        Ok(())
    }

    /// Records that all writes of other members up to this position have been applied.
    pub fn set_position(&mut self, position: Position) -> Result<()> {
        let row = [position.engine.to_le_bytes(), position.revision.to_le_bytes()].concat();
        self.set_local("position", &row)
    }

    /// Returns whether this transaction has changes to replicate.
    pub fn has_news(&self) -> bool {
        self.member.is_some() && self.outgoing && !(self.touched_ids.is_empty() && self.pending.is_empty())
    }

    /// Puts a changed record into the outbox, if the file is in a cluster.
    pub(super) fn note_outgoing(&mut self, header: Header) -> Result<()> {
        if self.member.is_none() || !self.outgoing {
            return Ok(());
        }
        let mut forget = self.connection.prepare_cached("DELETE FROM overruled WHERE id = ?").map_err(sql)?;
        forget.execute([header.id.0]).map_err(sql)?;
        self.send(header.id)?;
        self.pending.push(header);
        Ok(())
    }
}

/// The end of the outbox at a point in time. The default value represents an empty outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutboxMark(i64);

/// The replication status of a set of local changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// At least one change has not been confirmed yet.
    Pending,
    /// All changes have been replicated.
    Sent,
    /// At least one change lost a conflict and was discarded.
    Overruled,
}

impl Store {
    /// Like `create`, for a replica of an existing token with this id and key ring.
    pub fn create_from(
        config: &SlotConfig,
        token: Id,
        ring: Ring,
        first: impl FnOnce(&mut Change<'_>) -> Result<()>,
    ) -> Result<Store> {
        Self::create_with(config, Keys::of_new_file(token, ring)?, first)
    }

    /// Computes what `derived_secret` returns for the token with this id and key ring.
    pub fn secret_of(token: Id, ring: &Ring, purpose: &[u8]) -> Secret {
        // `derived` does not use the file key, so any key will do for it.
        Keys::new(token, ring.root.clone(), ring.clone()).derived(purpose)
    }

    /// The id of this file's member, if the file is in a cluster.
    pub fn member_id(&self) -> Result<Option<Id>> {
        self.read(member_id)
    }

    pub fn position(&self) -> Result<Position> {
        let row = self.read(|connection| meta(connection, "position"))?.unwrap_or_default();
        let Some((engine, revision)) = row.split_first_chunk::<8>() else { return Ok(Position::default()) };
        let revision = revision.try_into().map(i64::from_le_bytes).unwrap_or_default();
        Ok(Position { engine: u64::from_le_bytes(*engine), revision })
    }

    /// Returns up to `limit` of the oldest unreplicated records whose ids pass the `include` filter.
    pub fn outgoing(&self, most: usize, waits: impl Fn(Id) -> bool) -> Result<Vec<RecordRow>> {
        self.read(|connection| {
            let mut out = Vec::new();
            if member_id(connection)?.is_none() {
                return Ok(out);
            }
            let mut statement =
                connection.prepare_cached("SELECT id FROM outbox ORDER BY number").map_err(sql)?;
            let mut rows = statement.query([]).map_err(sql)?;
            while out.len() < most
                && let Some(row) = rows.next().map_err(sql)?
            {
                let id = row.get(0).map(Id).map_err(sql)?;
                if waits(id) {
                    out.extend(checked(connection, &self.keys, id)?);
                }
            }
            Ok(out)
        })
    }

    /// Returns the number of records not yet replicated.
    pub fn pending(&self) -> Result<u64> {
        self.pending_of(OutboxMark(i64::MAX))
    }

    /// Returns the current end of the outbox.
    pub fn outbox_mark(&self) -> Result<OutboxMark> {
        self.read(|connection| {
            let last = "SELECT coalesce(max(number), 0) FROM outbox";
            Ok(OutboxMark(connection.query_row(last, [], |row| row.get(0)).map_err(sql)?))
        })
    }

    /// Counts the records that were in the outbox at `mark` and are still there. Unlike `pending_count`, this reaches
    /// zero even under continuous writes.
    pub fn pending_of(&self, mark: OutboxMark) -> Result<u64> {
        self.read(|connection| {
            if member_id(connection)?.is_none() {
                return Ok(0);
            }
            let count = "SELECT count(*) FROM outbox WHERE number <= ?";
            let count = connection.query_row(count, [mark.0], |row| row.get::<_, i64>(0));
            Ok(count.map_err(sql)? as u64)
        })
    }

    /// Returns the replication status of these records, up to these versions.
    pub fn fate(&self, changed: &[Header]) -> Result<Fate> {
        self.read(|connection| {
            let mut waits = connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql)?;
            let mut lost = connection
                .prepare_cached("SELECT 1 FROM overruled WHERE id = ? AND version >= ?")
                .map_err(sql)?;
            for header in changed {
                if lost.exists(params![header.id.0, header.version as i64]).map_err(sql)? {
                    return Ok(Fate::Overruled);
                }
                if waits.exists([header.id.0]).map_err(sql)? {
                    return Ok(Fate::Pending);
                }
            }
            Ok(Fate::Sent)
        })
    }

    /// Ids of all records.
    pub fn all_ids(&self) -> Result<Vec<Id>> {
        self.read(|connection| change::ids(connection, "SELECT id FROM records", []))
    }

    /// The root of the state digest and the number of records. They are equal on members that have the same records.
    pub fn summary(&self) -> Result<([u8; 32], u64)> {
        self.read(|connection| {
            let state = super::digest::State::load(connection, &self.keys)?;
            Ok((state.root.to_bytes(), state.records))
        })
    }

    /// Encrypts a message for the members that have the given epoch, or for all members if the epoch is `None`. Each
    /// purpose uses a separate key.
    pub fn seal_for(&self, purpose: (&str, Option<u32>), associated: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
        seal::seal_for(&self.keys, purpose, associated, plain)
    }

    /// Decrypts the output of `seal_for`. Returns `None` if decryption fails.
    pub fn open_for(&self, purpose: (&str, Option<u32>), associated: &[u8], sealed: &[u8]) -> Option<Secret> {
        seal::open_for(&self.keys, purpose, associated, sealed)
    }
}

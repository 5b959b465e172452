//! Replication state in the file of a cluster member: the member id, and the outbox of changes not yet replicated.
//!
//! This module does no networking. While `meta` has a `peer` row, each transaction adds the records that it changed to
//! the outbox. A deleted record leaves a small encrypted tombstone (kind `Gone`), so that no host resurrects it.
//! Conflict resolution is up to the caller of [`WriteTransaction::apply_remote`].

use super::bucket_proof::{BucketProof, RowElements};
use super::connection::{query_ids, read_meta, sql_error};
use super::digest::DigestSum;
use super::encryption::{self, StoreKeys};
use super::export::{read_search_terms, read_wrapped_keys};
use super::{
    BucketCheck, HEADER_COLUMNS, Id, KeyRing, MAX_BATCH_BYTES, ReadRecords, Record, RecordHeader, RecordKind,
    RecordRow, Store, WriteTransaction, read_header_from_row,
};
use rusqlite::{Connection, OptionalExtension, params};
use std::collections::HashSet;
use strongroom_base::error::{Cause, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::SlotConfig;

/// The maximum number of entries in the `overruled` table, which lists local changes that lost a conflict.
const MAX_LOST_CONFLICT_ENTRIES: i64 = 1_000;

/// The position in etcd up to which a member has applied the other members' writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationPosition {
    /// The id of the etcd cluster. Revisions of different clusters are not comparable.
    pub etcd_cluster_id: u64,
    pub revision: i64,
}

/// What the file says about how far its host has read. It is not authenticated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredProgress {
    /// Its revision is that of the last record that was applied.
    pub position: ReplicationPosition,
    /// The generation of that etcd, or 0 if it is unknown or not managed.
    pub generation: u64,
}

/// Returns this host's cluster member ID as stored in the token file, or `None` if the token is not in a cluster.
pub(super) fn member_id(connection: &Connection) -> Result<Option<Id>> {
    let Some(row) = read_meta(connection, "peer")? else { return Ok(None) };
    Id::from_bytes(&row).map(Some)
}

/// Builds a query for the record with a given id, of any kind. It uses the primary key, so it stays fast in a large
/// file.
pub(super) fn build_select_by_id_query(columns: &str) -> String {
    let kinds = RecordKind::ALL.map(|kind| (kind as u8).to_string()).join(", ");
    format!("SELECT {columns} FROM records WHERE kind IN ({kinds}) AND id = ?")
}

/// The header of the record with this id, whatever its kind.
pub(super) fn load_header_by_id(connection: &Connection, id: Id) -> Result<Option<RecordHeader>> {
    let mut statement =
        connection.prepare_cached(&build_select_by_id_query(HEADER_COLUMNS)).map_err(sql_error)?;
    let found = statement.query_row([id.0], |row| Ok(read_header_from_row(row))).optional();
    found.map_err(sql_error)?.transpose()
}

/// Loads the record with this ID, whatever its kind. Returns it together with its stored HMAC (digest element), which
/// the caller must verify.
pub(super) fn load_row_by_id(connection: &Connection, id: Id) -> Result<Option<(RecordRow, DigestSum)>> {
    let mut statement = connection
        .prepare_cached(&build_select_by_id_query(&format!("{HEADER_COLUMNS}, body, element")))
        .map_err(sql_error)?;
    let read = |row: &rusqlite::Row<'_>| Ok((read_header_from_row(row), row.get(7)?, row.get(8)?));
    let Some((header, body, element)) = statement.query_row([id.0], read).optional().map_err(sql_error)?
    else {
        return Ok(None);
    };
    let record = Record { header: header?, body };
    let record_row = RecordRow {
        record,
        keys: read_wrapped_keys(connection, id)?,
        terms: read_search_terms(connection, id)?,
    };
    Ok(Some((record_row, element)))
}

/// Loads the record with this ID, whatever its kind, and verifies it against the `proof` of its bucket.
pub(super) fn load_verified_row_by_id(
    connection: &Connection,
    keys: &StoreKeys,
    proof: &BucketProof,
    id: Id,
) -> Result<Option<RecordRow>> {
    let found = load_row_by_id(connection, id)?;
    let elements = found.as_ref().map(|(row, stored)| RowElements::of_row(keys, row, *stored)).transpose()?;
    proof.check(connection, keys, None, id, elements)?;
    Ok(found.map(|(row, _)| row))
}

/// Returns whether a record's wrapped keys and search terms are sorted and free of duplicates, as the token file stores
/// them.
fn is_canonically_sorted(row: &RecordRow) -> bool {
    row.keys.is_sorted_by(|one, next| one.0 < next.0) && row.terms.is_sorted_by(|one, next| one < next)
}

impl WriteTransaction<'_> {
    /// Returns the ID to record as the author of new writes: this host's cluster member ID, or the token's ID if it is
    /// not in a cluster.
    pub fn author(&self) -> Id {
        self.member.unwrap_or(self.keys.token)
    }

    /// Returns this host's cluster member ID, or `None` if the token is not in a cluster.
    pub fn member_id(&self) -> Option<Id> {
        self.member
    }

    /// Makes this file a cluster member, and queues all existing records for replication.
    pub fn join_cluster(&mut self, member: Id) -> Result<()> {
        self.set_local_value("peer", &member.0)?;
        self.member = Some(member);
        let all = "INSERT OR IGNORE INTO outbox (id) SELECT id FROM records";
        self.connection.execute(all, []).map_err(sql_error)?;
        Ok(())
    }

    /// Makes this token standalone again, by deleting its cluster member ID, its replication position and its queue of
    /// unreplicated changes.
    pub fn leave_cluster(&mut self) -> Result<()> {
        for query in [
            "DELETE FROM meta WHERE name IN ('peer', 'position', 'witness', 'epoch-conflict', 'generation')",
            "DELETE FROM meta WHERE name LIKE 'sent-%'",
            "DELETE FROM outbox",
            "DELETE FROM overruled",
        ] {
            self.connection.execute(query, []).map_err(sql_error)?;
        }
        self.member = None;
        self.pending.clear();
        Ok(())
    }

    /// Stops queueing this transaction's changes for replication. Use it when applying changes that came from other
    /// cluster members.
    pub fn skip_outbox(&mut self) {
        self.outgoing = false;
    }

    /// Returns whether a record can take the fast bulk insert path: its keys and search terms are sorted, and this
    /// transaction has not touched it. The caller must also check that its ID is new.
    fn can_bulk_insert(&self, new: &RecordRow) -> bool {
        is_canonically_sorted(new)
            && !self.modified_ids.contains(&(new.record.header.kind, new.record.header.id))
    }

    /// Returns whether no record has this id. One that has lost its row is not new.
    fn is_new(&self, id: Id) -> Result<bool> {
        let proof = self.prove_bucket(id, BucketCheck::OwnElement)?;
        let is_listed = matches!(proof, BucketProof::List(list) if list.get_by_id(id).is_some());
        Ok(!is_listed && load_header_by_id(self.connection, id)?.is_none())
    }

    /// Inserts the replicated records that this file does not have yet, and returns their ids.
    pub fn insert_new_remote_records<'r>(
        &mut self,
        rows: impl IntoIterator<Item = &'r RecordRow>,
    ) -> Result<HashSet<Id>> {
        let (mut ids, mut new) = (HashSet::new(), Vec::new());
        for row in rows {
            let id = row.record.header.id;
            if self.can_bulk_insert(row) && !ids.contains(&id) && self.is_new(id)? {
                ids.insert(id);
                new.push(row);
            }
        }
        self.bulk_insert(&new)?;
        Ok(ids)
    }

    /// Replaces the local record by the version from another member, without comparing version numbers.
    pub fn apply_remote(&mut self, new: &RecordRow) -> Result<()> {
        let RecordHeader { kind, id, .. } = new.record.header;
        // Invalidate cached account data for every replicated record, because an object record may hold a user's logout
        // counter.
        self.account_generation.1 = true;
        match load_header_by_id(self.connection, id)? {
            // A record of the same kind exists. Delete only its wrapped keys and search terms: its row is overwritten
            // below, which preserves its rowid.
            Some(old) if old.kind == kind => {
                self.mark_modified(kind, id)?;
                self.erase_keys_and_terms(id)?;
            }
            Some(old) => {
                self.mark_modified(old.kind, id)?;
                self.erase_record_rows(old.kind, id)?;
            }
            None if self.can_bulk_insert(new) => return self.bulk_insert(&[new]),
            None => self.erase_keys_and_terms(id)?,
        }
        self.mark_modified(kind, id)?;
        self.insert_record_row(&new.record.header, &new.record.body)?;
        for (grantee, wrapped) in &new.keys {
            self.put_key(id, *grantee, wrapped)?;
        }
        let mut statement =
            self.connection.prepare_cached("INSERT OR IGNORE INTO terms VALUES (?, ?)").map_err(sql_error)?;
        for term in &new.terms {
            statement.execute(params![term, id.0]).map_err(sql_error)?;
        }
        Ok(())
    }

    /// Writes the tombstone for a deleted record.
    pub(super) fn put_tombstone(&mut self, old: RecordHeader) -> Result<()> {
        let header = RecordHeader {
            kind: RecordKind::Gone,
            version: old.version + 1,
            author: self.author(),
            owner: Id::NONE,
            flags: old.tombstone_flags(),
            ..old
        };
        let header = RecordHeader { epoch: self.keys.epoch_for_write(&header), ..header };
        self.mark_modified(RecordKind::Gone, old.id)?;
        let body = encryption::encrypt_record(self.keys, &header, super::BodyKey::Seal, b"")?;
        self.insert_record_row(&header, &body)
    }

    /// Removes a record from the replication queue (outbox) after `expected` was sent. If the record has changed
    /// locally since then, it stays queued.
    pub fn mark_replicated(&mut self, expected: &RecordRow) -> Result<()> {
        match self.is_stored_record_unchanged(expected)? {
            true => self.remove_from_outbox(expected.record.header.id),
            false => Ok(()),
        }
    }

    /// Returns `true` if the stored record is identical to `expected`, or if no record with that ID exists.
    fn is_stored_record_unchanged(&mut self, expected: &RecordRow) -> Result<bool> {
        let id = expected.record.header.id;
        if RecordKind::ALL.iter().any(|kind| self.modified_ids.contains(&(*kind, id))) {
            return Ok(self.full_record(id)?.is_none_or(|now| now == *expected));
        }
        let mut statement =
            self.connection.prepare_cached(&build_select_by_id_query("element")).map_err(sql_error)?;
        let stored: Option<Vec<u8>> =
            statement.query_row([id.0], |row| row.get(0)).optional().map_err(sql_error)?;
        let element = super::digest::compute_row_element(self.keys, expected)?.to_bytes();
        // The full check is for a record whose stored element is damaged, which would otherwise be sent forever.
        Ok(stored.is_none_or(|stored| stored == element)
            || self.full_record(id).is_ok_and(|now| now.as_ref() == Some(expected)))
    }

    /// Records that this host's changes to a record, up to `version`, lost a conflict to another member's version.
    pub fn record_lost_conflict(&mut self, id: Id, version: u64) -> Result<()> {
        let run = |query: &str, values: &[&dyn rusqlite::ToSql]| {
            self.connection.prepare_cached(query).map_err(sql_error)?.execute(values).map_err(sql_error)
        };
        run("DELETE FROM outbox WHERE id = ?", &[&id.0])?;
        run("INSERT OR REPLACE INTO overruled (id, version) VALUES (?, ?)", &[&id.0, &(version as i64)])?;
        let kept = self.connection.last_insert_rowid() - MAX_LOST_CONFLICT_ENTRIES;
        run("DELETE FROM overruled WHERE number <= ?", &[&kept])?;
        Ok(())
    }

    /// Stores the etcd revision up to which this host has applied the other members' writes.
    pub fn set_replication_position(&mut self, position: ReplicationPosition) -> Result<()> {
        let row = [position.etcd_cluster_id.to_le_bytes(), position.revision.to_le_bytes()].concat();
        self.set_local_value("position", &row)
    }

    /// Stores the generation of an etcd cluster. It counts only while the position is one in that cluster.
    pub fn set_generation(&mut self, etcd_cluster_id: u64, generation: u64) -> Result<()> {
        self.set_local_value("generation", &[etcd_cluster_id, generation].map(u64::to_le_bytes).concat())
    }

    /// Returns whether this transaction has changes to replicate.
    pub fn has_outgoing_changes(&self) -> bool {
        self.member.is_some() && self.outgoing && !(self.modified_ids.is_empty() && self.pending.is_empty())
    }

    /// Adds a changed record to the replication queue (outbox), if the token is in a cluster and the change originated
    /// on this host.
    pub(super) fn queue_for_replication(&mut self, header: RecordHeader) -> Result<()> {
        if self.member.is_none() || !self.outgoing {
            return Ok(());
        }
        self.check_record_size(&header)?;
        let mut forget =
            self.connection.prepare_cached("DELETE FROM overruled WHERE id = ?").map_err(sql_error)?;
        forget.execute([header.id.0]).map_err(sql_error)?;
        self.pending.push(header);
        Ok(())
    }
}

/// The replication status of a set of local changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationOutcome {
    /// At least one change has not been confirmed yet.
    Pending,
    /// All changes have been replicated.
    Replicated,
    /// At least one change lost a conflict and was discarded.
    Overruled,
}

impl Store {
    /// Creates the token file for a new replica of an existing token, which has this ID and these secrets (`ring`).
    pub fn create_replica(
        config: &SlotConfig,
        token: Id,
        ring: KeyRing,
        populate: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<Store> {
        Self::create_with_keys(config, StoreKeys::for_new_file(token, ring)?, populate)
    }

    /// Derives the secret for `purpose` from a token's ID and key ring, without opening a token file. The result equals
    /// that of `derived_secret` on an open store.
    pub fn derive_secret(token: Id, ring: &KeyRing, purpose: &[u8]) -> Secret {
        // `derive_secret` does not use the file key, so the root secret is passed as a placeholder for that key.
        StoreKeys::new(token, ring.root.clone(), ring.clone()).derive_secret(purpose)
    }

    /// Returns this host's cluster member ID, or `None` if the token is not in a cluster.
    pub fn member_id(&self) -> Result<Option<Id>> {
        self.read(member_id)
    }

    pub fn position(&self) -> Result<ReplicationPosition> {
        let row = self.read(|connection| read_meta(connection, "position"))?.unwrap_or_default();
        let Some((etcd_cluster_id, revision)) = row.split_first_chunk::<8>() else {
            return Ok(ReplicationPosition::default());
        };
        let revision = revision.try_into().map(i64::from_le_bytes).unwrap_or_default();
        Ok(ReplicationPosition { etcd_cluster_id: u64::from_le_bytes(*etcd_cluster_id), revision })
    }

    pub fn read_progress(&self) -> Result<StoredProgress> {
        let mut position = self.position()?;
        // The position also counts the members' statuses. The witness is a record, but may be one that this host has sent.
        let witness = self.local_value("witness")?.and_then(|row| row.first_chunk().copied());
        position.revision = position.revision.min(witness.map_or(0, i64::from_le_bytes));
        let row = self.local_value("generation")?.unwrap_or_default();
        let generation =
            row.strip_prefix(&position.etcd_cluster_id.to_le_bytes()).and_then(|rest| rest.try_into().ok());
        Ok(StoredProgress { position, generation: generation.map_or(0, u64::from_le_bytes) })
    }

    /// Returns the next `limit` unreplicated records whose ids pass the `include` filter, and fewer if they are large.
    pub fn list_unreplicated_records(
        &self,
        limit: usize,
        include: impl Fn(Id) -> bool,
    ) -> Result<Vec<RecordRow>> {
        self.read_outbox(limit, |_, id| Ok(include(id)))
    }

    /// Like [`Store::list_unreplicated_records`], but reads each record's header for the filter.
    pub fn list_unreplicated_records_by_header(
        &self,
        limit: usize,
        include: impl Fn(&RecordHeader) -> bool,
    ) -> Result<Vec<RecordRow>> {
        self.read_outbox(limit, |connection, id| {
            Ok(load_header_by_id(connection, id)?.is_some_and(|header| include(&header)))
        })
    }

    /// A queued user comes before each object that is encrypted for them, whatever their places in the queue. The object
    /// may need keys that only that record has, and replaces the version that other hosts can read.
    ///
    /// A damaged record stays queued, and holds back nothing but the objects of a damaged user.
    fn read_outbox(
        &self,
        limit: usize,
        include: impl Fn(&Connection, Id) -> Result<bool>,
    ) -> Result<Vec<RecordRow>> {
        self.read(|connection| {
            let (mut out, mut bytes) = (Vec::new(), 0);
            if member_id(connection)?.is_none() {
                return Ok(out);
            }
            let mut statement =
                connection.prepare_cached("SELECT id FROM outbox ORDER BY number").map_err(sql_error)?;
            let mut rows = statement.query([]).map_err(sql_error)?;
            let mut in_outbox =
                connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql_error)?;
            let (mut seen, mut damaged) = (HashSet::new(), HashSet::new());
            let load = |id, damaged: &mut HashSet<Id>| match self.load_verified_row(connection, id) {
                Err(error) if error.is(Cause::DamagedRecord) => {
                    damaged.insert(id);
                    Ok(None)
                }
                loaded => loaded,
            };
            while out.len() < limit
                && bytes < MAX_BATCH_BYTES
                && let Some(row) = rows.next().map_err(sql_error)?
            {
                let id = row.get(0).map(Id).map_err(sql_error)?;
                if !include(connection, id)? || !seen.insert(id) {
                    continue;
                }
                let Some(record) = load(id, &mut damaged)? else { continue };
                for &(user, _) in &record.keys {
                    if seen.insert(user)
                        && in_outbox.exists([user.0]).map_err(sql_error)?
                        && include(connection, user)?
                    {
                        out.extend(load(user, &mut damaged)?);
                    }
                }
                if !record.keys.iter().any(|(user, _)| damaged.contains(user)) {
                    bytes += record.record.body.len();
                    out.push(record);
                }
            }
            out.truncate(limit);
            Ok(out)
        })
    }

    /// Returns whether the record versions in `changed` have been replicated, are still pending, or lost a conflict.
    pub fn replication_outcome(&self, changed: &[RecordHeader]) -> Result<ReplicationOutcome> {
        self.read(|connection| {
            let mut in_outbox =
                connection.prepare_cached("SELECT 1 FROM outbox WHERE id = ?").map_err(sql_error)?;
            let mut lost = connection
                .prepare_cached("SELECT 1 FROM overruled WHERE id = ? AND version >= ?")
                .map_err(sql_error)?;
            // The last record is sent last. Without this, each check of a large change would read all that were sent.
            let last = changed.last().filter(|_| changed.len() > 1000);
            for header in last.into_iter().chain(changed) {
                if lost.exists(params![header.id.0, header.version as i64]).map_err(sql_error)? {
                    return Ok(ReplicationOutcome::Overruled);
                }
                if in_outbox.exists([header.id.0]).map_err(sql_error)? {
                    return Ok(ReplicationOutcome::Pending);
                }
            }
            Ok(ReplicationOutcome::Replicated)
        })
    }

    /// Ids of all records.
    pub fn all_ids(&self) -> Result<Vec<Id>> {
        self.read(|connection| query_ids(connection, "SELECT id FROM records", []))
    }

    /// Returns the token file's integrity hash (the state digest root) and its number of records. Cluster members that
    /// hold the same records return the same values.
    pub fn digest_summary(&self) -> Result<([u8; 32], u64)> {
        self.read(|connection| {
            let state = super::digest::StateRow::load(connection, &self.keys)?;
            Ok((state.root.to_bytes(), state.records))
        })
    }

    /// Encrypts a message for other cluster members. `purpose` is a key derivation label and an optional epoch
    /// (generation of cluster keys). With an epoch, only members that have its secret can decrypt; with `None`, all
    /// members can.
    pub fn encrypt_for_members(
        &self,
        purpose: &str,
        epoch: Option<u32>,
        associated: &[u8],
        plain: &[u8],
    ) -> Result<Vec<u8>> {
        encryption::encrypt_for_purpose(&self.keys, purpose, epoch, associated, plain)
    }

    /// Decrypts the output of `encrypt_for_members`. Returns `None` if decryption fails.
    pub fn decrypt_from_member(
        &self,
        purpose: &str,
        epoch: Option<u32>,
        associated: &[u8],
        sealed: &[u8],
    ) -> Option<Secret> {
        encryption::decrypt_for_purpose(&self.keys, purpose, epoch, associated, sealed)
    }
}

//! Selective restore: an officer restores individual records over a newer version or a tombstone. They get a higher
//! version, so they win conflict resolution on every member.
//!
//! Layout of a header's `flags`, from the highest bit: restore count (12 bits), double-encryption flag (1), strictness
//! (19).
//!
//! The header is authenticated together with the body, and only grantees can decrypt a private object's body. An
//! officer therefore cannot re-encrypt such a body with a new header. Instead, the old header and encrypted body are
//! encrypted a second time, under the token's own key and with the new header. The next update by a grantee removes the
//! outer layer.

use super::encryption::{self, StoreKeys};
use super::key_ring::uses_epoch_key;
use super::{
    BodyKey, Id, ReadRecords, Record, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction, replica,
};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

const RESTORE_COUNT_SHIFT: u32 = 20;
const MAX_RESTORE_COUNT: u32 = u32::MAX >> RESTORE_COUNT_SHIFT;
const DOUBLE_ENCRYPTED_FLAG: u32 = 1 << 19;
const STRICTNESS_MASK: u32 = DOUBLE_ENCRYPTED_FLAG - 1;
/// Length of an encoded header in bytes.
const HEADER_LENGTH: usize = 65;

impl RecordHeader {
    /// Returns how often an officer has restored this record from a backup. In a replication conflict, the version with
    /// the higher count wins.
    pub fn restore_count(&self) -> u32 {
        self.flags >> RESTORE_COUNT_SHIFT
    }

    /// Returns a number that ranks how restricted this version of the record is, for example by a lockout. In a
    /// replication conflict, the more restricted version wins. The number decreases only if an officer restores the
    /// record.
    pub fn strictness(&self) -> u32 {
        self.flags & STRICTNESS_MASK
    }

    pub fn set_strictness(&mut self, strictness: u32) {
        self.flags = self.flags & !STRICTNESS_MASK | strictness.min(STRICTNESS_MASK);
    }

    /// Returns whether this is the tombstone of a record of this kind.
    pub fn is_tombstone_of(&self, kind: RecordKind) -> bool {
        self.kind == RecordKind::Gone && self.strictness() == kind as u32
    }

    /// Returns the flags for this record's tombstone.
    pub(super) fn tombstone_flags(&self) -> u32 {
        self.restore_count() << RESTORE_COUNT_SHIFT | self.kind as u32
    }

    /// Returns whether the body has a second encryption layer, which is added when an officer restores a private object
    /// without being able to decrypt it. Cluster key rotation never re-encrypts this outer layer.
    pub(super) fn is_double_encrypted(&self) -> bool {
        self.flags & DOUBLE_ENCRYPTED_FLAG != 0
    }

    pub(super) fn without_double_encryption(self) -> RecordHeader {
        RecordHeader { flags: self.flags & !DOUBLE_ENCRYPTED_FLAG, ..self }
    }
}

/// Removes the outer encryption layer that a restore adds to a private object, and returns the original record. Returns
/// `None` if there is no such layer, and `DeviceError` if the record was tampered with.
pub(super) fn inner_record(keys: &StoreKeys, record: &Record) -> Result<Option<Record>> {
    let outer = record.header;
    if !outer.is_double_encrypted() {
        return Ok(None);
    }
    let plain = encryption::decrypt_outer_layer(keys, record, BodyKey::Seal)?;
    let inner_record = plain.split_first_chunk::<HEADER_LENGTH>();
    let inner_record =
        inner_record.and_then(|(header, body)| Some((RecordHeader::from_bytes(header).ok()?, body)));
    let same = |header: &RecordHeader| {
        (header.kind, header.id, header.owner) == (outer.kind, outer.id, outer.owner)
            && !header.is_double_encrypted()
    };
    match inner_record.filter(|(header, _)| same(header)) {
        Some((header, body)) => Ok(Some(Record { header, body: body.to_vec() })),
        None => Err(Error::DeviceError.because(format_args!(
            "restored record {} is corrupt: the record nested in it does not match its header",
            outer.id
        ))),
    }
}

impl WriteTransaction<'_> {
    /// Restores a record, replacing the current one with its id. In a cluster, or over a tombstone, its restore count
    /// and version are increased so that it wins conflict resolution. Returns `ActionProhibited` after 4,095 restores.
    pub fn restore_record(&mut self, row: &RecordRow) -> Result<()> {
        let header = row.record.header;
        match replica::load_header_by_id(self.connection, header.id)? {
            Some(now) if self.member_id().is_some() || now.kind == RecordKind::Gone => {
                let restore_count = now.restore_count().max(header.restore_count()) + 1;
                let restored =
                    self.with_new_version(row, now.version.max(header.version) + 1, restore_count)?;
                self.apply_remote(&restored)
            }
            _ => self.import_record(row),
        }
    }

    /// Increments the version of a private object without decrypting it. Call this after changing who can access the
    /// object, or its search terms, so that the change wins over other cluster members' unchanged copies.
    pub fn bump_version(&mut self, id: Id) -> Result<()> {
        let Some(row) = self.full_record(id)? else { return Ok(()) };
        let header = row.record.header;
        let bumped = self.with_new_version(&row, header.version + 1, header.restore_count())?;
        self.mark_modified(header.kind, id)?;
        // The second encryption adds a few bytes, which must not let a large object block an officer.
        self.check_record_size(&header)?;
        self.insert_record_row(&bumped.record.header, &bumped.record.body)?;
        self.note_record_size(header.kind, id)
    }

    /// Returns the record with a new version and restore count, decryptable by the same users as before.
    fn with_new_version(&self, row: &RecordRow, version: u64, restore_count: u32) -> Result<RecordRow> {
        let old_header = row.record.header;
        if restore_count > MAX_RESTORE_COUNT {
            return Err(Error::ActionProhibited.because(format_args!(
                "record {} has already been restored {MAX_RESTORE_COUNT} times, which is the limit",
                old_header.id
            )));
        }
        let private = old_header.content_kind() == RecordKind::Object && old_header.owner != Id::NONE;
        let double_encrypted_flag = if private { DOUBLE_ENCRYPTED_FLAG } else { 0 };
        let flags = restore_count << RESTORE_COUNT_SHIFT | double_encrypted_flag | old_header.strictness();
        let epoch = self.keys.epoch_for_write(&old_header);
        let header = RecordHeader { version, epoch, author: self.author(), flags, ..old_header };
        let plain = if private {
            let inside = inner_record(self.keys, &row.record)?;
            let Record { header, body } = inside.as_ref().unwrap_or(&row.record);
            [&header.to_bytes()[..], body].concat().into()
        } else {
            encryption::decrypt_record(self.keys, &row.record, BodyKey::Seal)?
        };
        let body = encryption::encrypt_record(self.keys, &header, BodyKey::Seal, &plain)?;
        Ok(RecordRow { record: Record { header, body }, ..row.clone() })
    }
}

impl Store {
    /// Returns whether both files belong to the same token: same id and same root secret.
    pub fn is_clone_of(&self, other: &Store) -> bool {
        self.keys.token == other.keys.token && self.keys.ring().root == other.keys.ring().root
    }

    /// Re-encrypts a record that came from another file of the same token, under this file's current cluster key.
    /// `open` decrypts the original. Private objects, and records that already use that key, are returned unchanged.
    /// The output is deterministic.
    pub fn reencrypt_for_current_epoch(
        &self,
        row: &RecordRow,
        open: impl FnOnce(&Record) -> Result<Secret>,
    ) -> Result<RecordRow> {
        let old_header = row.record.header;
        let epoch = self.keys.epoch_for_write(&old_header);
        let is_decryptable = || old_header.epoch == epoch && self.is_decryptable(&row.record);
        if !uses_epoch_key(&old_header) || is_decryptable() {
            return Ok(row.clone());
        }
        let header = RecordHeader { epoch, ..old_header };
        let body = encryption::encrypt_record_deterministic(&self.keys, &header, &open(&row.record)?)?;
        Ok(RecordRow { record: Record { header, body }, ..row.clone() })
    }

    fn is_decryptable(&self, record: &Record) -> bool {
        encryption::try_decrypt_record(&self.keys, record).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merge::{MergeOutcome, resolve_conflict};
    use strongroom_model::config::SlotConfig;

    /// Creates a cluster member's store with one private object. Returns the directory, the store, the object's data
    /// key and its row.
    fn create_store_with_private_object() -> (tempfile::TempDir, Store, Secret, RecordRow) {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        let (id, owner, key) = (Id([5; 16]), Id([6; 16]), Secret::random(32).unwrap());
        let header =
            RecordHeader { kind: RecordKind::Object, id, version: 1, epoch: 1, author: id, owner, flags: 3 };
        let row = store
            .write(|change| {
                change.join_cluster(Id([1; 16]))?;
                change.put(header, BodyKey::Data(&key), b"body", &[(1, vec![2])])?;
                change.put_key(id, owner, &[9; 60])?;
                change.full_record(id)
            })
            .unwrap()
            .unwrap();
        (directory, store, key, row)
    }

    #[test]
    fn restored_record_wins_over_tombstone_and_decrypts() {
        let (_directory, store, key, row) = create_store_with_private_object();
        let id = row.record.header.id;
        for restore_count in 1..=3 {
            store.write(|change| change.remove(RecordKind::Object, id)).unwrap();
            let gone = store.full_record(id).unwrap().unwrap();
            assert!(gone.record.header.is_tombstone_of(RecordKind::Object));
            assert_eq!(
                resolve_conflict(Some(&gone), &row),
                MergeOutcome::KeepLocal,
                "by itself it stays destroyed"
            );
            store.write(|change| change.restore_record(&row)).unwrap();
            let back = store.full_record(id).unwrap().unwrap();
            assert_eq!(resolve_conflict(Some(&gone), &back), MergeOutcome::TakeRemote);
            assert_eq!(
                (back.record.header.restore_count(), back.record.header.strictness()),
                (restore_count, 3)
            );
            assert_eq!((&back.keys, &back.terms), (&row.keys, &row.terms));
            assert_eq!(&store.decrypt_body(&back.record, BodyKey::Data(&key)).unwrap()[..], b"body");
            assert!(store.decrypt_body(&back.record, BodyKey::Data(&Secret::random(32).unwrap())).is_err());
            // Updating the restored record removes the outer encryption layer. The result is an ordinary record, which
            // the next iteration destroys.
            let next = RecordHeader { version: back.record.header.version + 1, ..back.record.header };
            store.write(|change| change.put(next, BodyKey::Data(&key), b"new", &[])).unwrap();
            let changed = store.full_record(id).unwrap().unwrap();
            assert_eq!(resolve_conflict(Some(&back), &changed), MergeOutcome::TakeRemote);
            assert_eq!(&store.decrypt_body(&changed.record, BodyKey::Data(&key)).unwrap()[..], b"new");
        }
        assert!(store.verify().unwrap().faults.is_empty());
    }

    #[test]
    fn outer_encryption_authenticates_header_and_does_not_nest() {
        let (_directory, store, key, row) = create_store_with_private_object();
        let id = row.record.header.id;
        store.write(|change| change.restore_record(&row)).unwrap();
        let once = store.full_record(id).unwrap().unwrap();
        store.write(|change| change.restore_record(&once)).unwrap();
        let again = store.full_record(id).unwrap().unwrap();
        assert_eq!(again.record.body.len(), once.record.body.len());
        assert_eq!(resolve_conflict(Some(&once), &again), MergeOutcome::TakeRemote);
        assert_eq!(&store.decrypt_body(&again.record, BodyKey::Data(&key)).unwrap()[..], b"body");
        for alter in [
            |header: &mut RecordHeader| header.version += 1,
            |header: &mut RecordHeader| header.flags ^= 1 << RESTORE_COUNT_SHIFT,
            |header: &mut RecordHeader| header.flags ^= DOUBLE_ENCRYPTED_FLAG,
            |header: &mut RecordHeader| header.owner = Id([7; 16]),
        ] {
            let mut record = again.record.clone();
            alter(&mut record.header);
            assert!(store.decrypt_body(&record, BodyKey::Data(&key)).is_err());
        }
        let mut at_limit = again.clone();
        at_limit.record.header.flags |= MAX_RESTORE_COUNT << RESTORE_COUNT_SHIFT;
        assert_eq!(store.write(|change| change.restore_record(&at_limit)), Err(Error::ActionProhibited));
    }

    #[test]
    fn added_grantee_replicates_after_version_bump() {
        let (_directory, store, key, row) = create_store_with_private_object();
        let id = row.record.header.id;
        let more = |change: &mut WriteTransaction<'_>| change.put_key(id, Id([8; 16]), &[8; 80]);
        store.write(more).unwrap();
        assert_eq!(
            resolve_conflict(Some(&row), &store.full_record(id).unwrap().unwrap()),
            MergeOutcome::KeepLocal,
            "alone it does not"
        );
        store.write(|change| change.bump_version(id)).unwrap();
        let now = store.full_record(id).unwrap().unwrap();
        assert_eq!(resolve_conflict(Some(&row), &now), MergeOutcome::TakeRemote);
        assert_eq!(now.keys.len(), 2);
        assert_eq!(&store.decrypt_body(&now.record, BodyKey::Data(&key)).unwrap()[..], b"body");
    }
}

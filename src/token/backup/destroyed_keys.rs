//! Keeps the keys that a cluster has destroyed out of a merge, although the backup has versions of them that the cluster
//! never had.
//!
//! A public key is left out if its private half is, because alone it would encrypt what nobody can decrypt. Its own
//! earlier versions do not count: a living private key needs it even if those were destroyed. So a public key whose
//! private half the backup lacks is restored.

use crate::objects::restrictions::SeriesIndex;
use crate::objects::rotation::undecrypted::PrivateKeyRecord;
use crate::records::class::RecordClass;
use crate::records::object::decode_or_empty;
use cryptoki_sys::CKO_PUBLIC_KEY;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{Object, version};
use strongroom_store::{BodyKey, ReadRecords, RecordRow, Store};

pub(super) struct DestroyedKeys {
    keys: SeriesIndex<Vec<Id>>,
    left_out: Vec<PrivateKeyRecord>,
    /// The public keys that rotations have made. Their private halves may come later in the backup.
    held_back: Vec<(RecordRow, Object)>,
}

impl DestroyedKeys {
    pub(super) fn new(keys: SeriesIndex<Vec<Id>>) -> DestroyedKeys {
        DestroyedKeys { keys, left_out: Vec::new(), held_back: Vec::new() }
    }

    /// Returns the record if it may be stored now.
    pub(super) fn screen(&mut self, store: &Store, row: RecordRow) -> Result<Option<RecordRow>> {
        if self.keys.is_empty() || RecordClass::of(&row.record.header) != RecordClass::Object {
            return Ok(Some(row));
        }
        if row.record.header.owner == Id::NONE {
            let object = decode_or_empty(&store.decrypt_body(&row.record, BodyKey::Seal)?);
            if object.class() == CKO_PUBLIC_KEY && version::number(&object) > 1 {
                self.held_back.push((row, object));
                return Ok(None);
            }
        }
        if self.keys.find(store, &row).is_none() {
            return Ok(Some(row));
        }
        self.left_out.push(PrivateKeyRecord { row, opened: None });
        Ok(None)
    }

    /// Returns the records that remain to be stored, and the number of those that were left out.
    pub(super) fn finish(self, store: &Store) -> (Vec<RecordRow>, u64) {
        let is_orphan =
            |public: &Object| self.left_out.iter().any(|key| key.has_public_key_of(store, public));
        let (orphans, others): (Vec<_>, Vec<_>) =
            self.held_back.into_iter().partition(|(_, public)| is_orphan(public));
        (others.into_iter().map(|(row, _)| row).collect(), (self.left_out.len() + orphans.len()) as u64)
    }
}

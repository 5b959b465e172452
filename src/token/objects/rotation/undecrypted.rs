//! Inspects private keys that the caller cannot decrypt, using only record headers and the blind index. This serves
//! officers, and the `strongroom doctor` command, which does not log in.

use crate::objects::certified_rotation::extract_public_key_attribute;
use crate::objects::restrictions::list_restricted_key_ids;
use crate::records::object::{DecryptedObject, owner_of, series_term};
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{AttributeType, Object, Value, search, version};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, RecordRow, Store};

/// The bit that mirrors `CKA_STRONGROOM_RETIRED` in a record header's `strictness` field (its priority in replication
/// conflicts). It is part of the file format.
const RETIRED_STRICTNESS_BIT: u32 = 1 << 6;

/// Returns whether the header of a key version's record marks it as retired. A version without this mark can still be
/// retired by a separate record that tracks the key's active version.
pub(crate) fn is_retired(header: &RecordHeader) -> bool {
    header.strictness() & RETIRED_STRICTNESS_BIT != 0
}

/// Returns the headers of one owner's versions of a key, unordered. `series` is the id of the first version.
pub(crate) fn version_headers(store: &Store, owner: Id, series: Id) -> Result<Vec<RecordHeader>> {
    let mut ids = store.find_ids(RecordKind::Object, &[owner], &[series_term(series)])?;
    // Add the key's first version explicitly. If it was restored from a backup made before the key was rotated, it is
    // not indexed as a version of this key, and the search misses it.
    if !ids.contains(&series) {
        ids.insert(0, series);
    }
    let records = ids.into_iter().filter_map(|id| store.load(RecordKind::Object, id).transpose());
    records.map(|record| record.map(|record| record.header)).collect()
}

/// Returns the id of the first version of a record's key. Returns `None` if the key was never rotated, or if its first
/// version is gone and no restrictions record names it.
pub(crate) fn find_first_version_id(store: &Store, row: &RecordRow) -> Result<Option<Id>> {
    let owner = row.record.header.owner;
    let candidates = store.find_ids(RecordKind::Object, &[owner], &[])?.into_iter();
    let is_first = |first: &Id| store.row_has_term(row, owner, &series_term(*first));
    Ok(candidates.chain(list_restricted_key_ids(store)?).find(is_first))
}

/// The record of a private key, and its attributes if the caller can decrypt them.
pub(crate) struct PrivateKeyRecord {
    pub row: RecordRow,
    pub opened: Option<DecryptedObject>,
}

impl Token {
    /// Loads a private key's record. Returns `None` if there is no private key with this id.
    pub(crate) fn load_private_key_record(
        &self,
        store: &Store,
        access: Access<'_>,
        id: Id,
    ) -> Result<Option<PrivateKeyRecord>> {
        let Some(row) = store.full_record(id)?.filter(|row| row.record.header.kind == RecordKind::Object)
        else {
            return Ok(None);
        };
        let key = PrivateKeyRecord { row, opened: None };
        if !key.is_indexed_under(store, (CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))) {
            return Ok(None);
        }
        Ok(Some(PrivateKeyRecord { opened: self.open_record(store, access.login, id)?, ..key }))
    }
}

impl PrivateKeyRecord {
    pub(crate) fn id(&self) -> Id {
        self.row.record.header.id
    }

    pub(crate) fn owner(&self) -> Id {
        self.opened.as_ref().map_or(self.row.record.header.owner, owner_of)
    }

    /// The id of the key's first version.
    pub(crate) fn series(&self, store: &Store) -> Result<Id> {
        let series = match &self.opened {
            Some(opened) => Id::parse(&version::series(opened.key.object())),
            None => find_first_version_id(store, &self.row)?,
        };
        Ok(series.unwrap_or(self.id()))
    }

    pub(crate) fn is_retired(&self) -> bool {
        let by_header = is_retired(&self.row.record.header);
        self.opened.as_ref().map_or(by_header, |opened| version::is_retired(opened.key.object()))
    }

    /// Returns whether a certificate or public key belongs to this key. The blind index has no public value for
    /// post-quantum keys, so unless such a key is decrypted, CKA_ID is compared instead.
    pub(crate) fn has_public_key_of(&self, store: &Store, object: &Object) -> bool {
        match (extract_public_key_attribute(object), &self.opened) {
            (Some(value), _) => self.is_indexed_under(store, value),
            (None, Some(opened)) => version::has_same_public_key(opened.key.object(), object),
            (None, None) => self.has_name_of(store, object, CKA_ID),
        }
    }

    /// Whether this key was stored with the same CKA_LABEL or CKA_ID as an object. An empty name matches nothing.
    pub(crate) fn has_name_of(&self, store: &Store, object: &Object, name: AttributeType) -> bool {
        self.is_indexed_under(store, (name, Value::Bytes(object.bytes(name).to_vec())))
    }

    fn is_indexed_under(&self, store: &Store, attribute: (AttributeType, Value)) -> bool {
        let owner = self.row.record.header.owner;
        search::search_terms_for_template(&vec![attribute])
            .iter()
            .any(|term| store.row_has_term(&self.row, owner, term))
    }
}

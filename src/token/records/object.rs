//! Stored objects in decrypted form, and lookups of their owner and key versions.

use std::sync::Arc;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SERIES,
};
use strongroom_model::object::source::ObjectSource;
use strongroom_store::{IndexTerm, ReadRecords, Record, RecordHeader, RecordKind, RecordRow};

/// A stored token object in decrypted form.
#[derive(Clone)]
pub(crate) struct DecryptedObject {
    pub header: RecordHeader,
    /// The user whose keys decrypted the object, or [`Id::NONE`] for a public object. A private object is served only
    /// to this user.
    pub(crate) grantee: Id,
    pub key: Arc<Key>,
}

impl DecryptedObject {
    /// Loads the record that this object was read from, unless it is gone. Fails with [`Cause::Conflict`] if it has changed.
    /// The version alone does not show that: another host's record may have replaced it, which can have the same version,
    /// and even hold another key.
    pub(crate) fn load_unchanged_record(&self, records: &impl ReadRecords) -> Result<Option<Record>> {
        let revision =
            |header: &RecordHeader| (header.version, header.author, header.owner, header.strictness());
        match records.load(RecordKind::Object, self.header.id)? {
            Some(record) if revision(&record.header) != revision(&self.header) => Err(build_conflict_error()),
            record => Ok(record),
        }
    }
}

/// The error for an object that has changed or vanished since it was read.
pub(crate) fn build_conflict_error() -> Error {
    Error::FunctionFailed
        .caused_by(Cause::Conflict, "the object was modified concurrently by another process")
}

/// Returns the owner of a private object, or the creator of a public object. For a public object, `open` is called to
/// decrypt the record's body.
pub(crate) fn record_owner(record: &Record, open: impl FnOnce(&Record) -> Result<Secret>) -> Result<Id> {
    if record.header.owner != Id::NONE {
        return Ok(record.header.owner);
    }
    Ok(public_object_creator(&decode_or_empty(&open(record)?)))
}

/// Decodes a public object for a restore. One that cannot be decoded is unusable, and must not stop the others, so it
/// counts as having no attributes.
pub(crate) fn decode_or_empty(body: &[u8]) -> Object {
    Object::decode(body).unwrap_or_else(|_| Object::new(Vec::new()))
}

/// Returns the user who created a public object, or `Id::NONE` if it names none.
pub(crate) fn public_object_creator(object: &Object) -> Id {
    object.bytes(CKA_STRONGROOM_OWNER).try_into().map_or(Id::NONE, Id)
}

/// Returns the index term shared by all versions of the key whose first version is `first`. The first version gets this
/// term only when a second one is created.
pub(crate) fn series_term(first: Id) -> IndexTerm {
    (CKA_STRONGROOM_SERIES, first.to_string().into_bytes())
}

/// Whether an object is a version of the key whose first version has this id.
pub(crate) fn is_version_of(records: &impl ReadRecords, row: &RecordRow, first: Id) -> bool {
    let RecordHeader { id, owner, .. } = row.record.header;
    id == first || records.row_has_term(row, owner, &series_term(first))
}

/// The owner of a private object, or the creator of a public one.
pub(crate) fn owner_of(opened: &DecryptedObject) -> Id {
    match opened.header.owner {
        Id::NONE => public_object_creator(opened.key.object()),
        owner => owner,
    }
}

pub(crate) fn source_of(opened: &DecryptedObject) -> ObjectSource<Id> {
    source_with_owner(owner_of(opened), opened.key.object())
}

pub(crate) fn source_with_owner(owner: Id, object: &Object) -> ObjectSource<Id> {
    ObjectSource::new(owner, object.bytes(CKA_STRONGROOM_GIVEN_BY).try_into().ok().map(Id))
}

/// Returns all scopes (partitions) of the blind search index: one for each user, and `Id::NONE` for public objects.
pub(crate) fn list_index_scopes(records: &impl ReadRecords) -> Result<Vec<Id>> {
    Ok(records.list(RecordKind::User)?.into_iter().map(|user| user.id).chain([Id::NONE]).collect())
}

/// Returns the headers of a key's versions, possibly with duplicates.
pub(crate) fn load_version_headers(
    records: &impl ReadRecords,
    scopes: &[Id],
    series: Id,
) -> Result<Vec<RecordHeader>> {
    let mut version_headers = records.find(RecordKind::Object, scopes, &[series_term(series)])?;
    // Ignore load errors, so that a damaged record can still be replaced from the backup.
    version_headers.extend(
        records
            .load(RecordKind::Object, series)
            .inspect_err(Error::log)
            .ok()
            .flatten()
            .map(|first| first.header),
    );
    Ok(version_headers)
}

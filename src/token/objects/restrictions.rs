//! Stores the restrictions that an owner places on a key, in a mergeable record that applies to all its versions on all
//! hosts.
//!
//! A key's own record is encrypted for its grantees, so hosts cannot merge concurrent changes to it: one change wins
//! the conflict and the other is discarded, along with any restriction in it. Each key that was ever restricted
//! therefore has a second record (`object/restrictions.rs`), which every host can decrypt and merge, and which is
//! applied whenever the key is read. It outlives the key, so a key restored from a backup is as restricted as before.
//!
//! The record's body is the id of the key's first version, followed by [`Restrictions::encode`].
//!
//! Older builds replicate these records, but enforce only the key's attributes. A stricter attribute written by such a
//! build overrides the record: see [`reconciled_marker_term`].

mod foreign;
mod lookup;

pub(crate) use foreign::{
    absorb, decrypt_row, find_changed_key, list_deletions_of_absent_key, select_for_keys, would_change,
};
pub(crate) use lookup::{AllRestrictions, SeriesIndex};

use crate::records::class::{RecordClass, restrictions_record_id};
use crate::records::host;
use crate::records::object::{
    DecryptedObject, list_index_scopes, load_version_headers, owner_of, record_owner,
};
use crate::{Login, Token};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::since_epoch;
use strongroom_model::Id;
use strongroom_model::object::attribute::{CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES};
use strongroom_model::object::restrictions::{Restrictions, StatementAuthor, has_reversible_restriction};
use strongroom_model::object::{Object, version};
use strongroom_store::{
    BodyKey, BucketCheck, ExportVerifier, IndexTerm, ReadRecords, Record, RecordHeader, RecordKind,
    RecordRow, Store, WriteTransaction,
};

/// The derivation label for the key that encrypts restrictions records. The key is derived from the token's root
/// secret, so it does not change when the cluster key is rotated.
const KEY_DERIVATION_LABEL: &[u8] = b"restrictions";

/// Returns the search index term that marks a key as restored from a backup.
///
/// Such a key version may have been retired and renamed after the backup, while its restored record is still indexed
/// under the old name. Every search therefore examines keys with this mark. The mark is stored for each user who has
/// access, and the owner's next change to the key removes it.
pub(crate) fn restored_marker_term() -> IndexTerm {
    (CKA_STRONGROOM_RETIRED, b"returned".to_vec())
}

/// Returns the search index term that marks a key as reconciled. A key's restrictions are stored both in its attributes
/// and in a separate restrictions record. The mark means that the record is up to date and takes precedence.
///
/// Each write replaces a key's index terms, so the mark disappears when an older Strongroom version changes the key.
pub(crate) fn reconciled_marker_term() -> IndexTerm {
    (CKA_STRONGROOM_RETIRED, b"reconciled".to_vec())
}

/// Returns whether a key that is about to be written should get [`reconciled_marker_term`]. A key with no restrictions in its
/// attributes does not need it.
pub(crate) fn should_mark_key_as_reconciled(
    change: &WriteTransaction<'_>,
    header: &RecordHeader,
    object: &Object,
) -> Result<bool> {
    let Some(series) =
        has_reversible_restriction(object).then(|| first_version_id(object, header.id)).flatten()
    else {
        return Ok(false);
    };
    let entry = RestrictionsRecord::load(change, restrictions_record_id(series))?;
    let is_stricter =
        entry.is_some_and(|(_, entry)| entry.restrictions.has_stricter_attribute(object, header.id.0));
    Ok(!is_stricter || change.has_term(header.id, header.owner, &reconciled_marker_term())?)
}

/// Returns the id of the key's first version, or `None` unless the object is a private or secret key stored in the
/// token file.
pub(crate) fn first_version_id(object: &Object, id: Id) -> Option<Id> {
    version::is_rotatable_key(object).then(|| Id::parse(&version::series(object)).unwrap_or(id))
}

/// Returns the id that a key's restrictions record has, or would have. `id` is that of the key's own record.
pub(super) fn record_id_for_key(object: &Object, id: Id) -> Option<Id> {
    first_version_id(object, id).map(restrictions_record_id)
}

/// The restrictions of a key, and the id of its first version.
#[derive(Clone, PartialEq, Eq)]
struct RestrictionsRecord {
    series: Id,
    restrictions: Restrictions,
}

impl RestrictionsRecord {
    fn decode(id: Id, body: &[u8]) -> Result<RestrictionsRecord> {
        let split = body.split_first_chunk();
        let read = split.and_then(|(series, rest)| Some((Id(*series), Restrictions::decode_stored(rest)?)));
        let read = read.filter(|(series, _)| restrictions_record_id(*series) == id);
        let (series, restrictions) = read.ok_or_else(|| {
            Error::DeviceError.because(format_args!(
                "restrictions record {id} was written by a newer Strongroom version, or is damaged"
            ))
        })?;
        Ok(RestrictionsRecord { series, restrictions })
    }

    fn decrypt(records: &impl ReadRecords, record: &Record) -> Result<RestrictionsRecord> {
        let key = records.derived_secret(KEY_DERIVATION_LABEL);
        RestrictionsRecord::decode(record.header.id, &records.decrypt_body(record, BodyKey::Data(&key))?)
    }

    fn load(records: &impl ReadRecords, id: Id) -> Result<Option<(RecordHeader, RestrictionsRecord)>> {
        let Some(record) = records.load(RecordKind::Object, id)? else { return Ok(None) };
        let entry = RestrictionsRecord::decrypt(records, &record)?;
        Ok(Some((record.header, entry)))
    }

    fn first_header(&self, author: Id) -> RecordHeader {
        let (kind, id, owner) = (
            RecordKind::Object,
            restrictions_record_id(self.series),
            RecordClass::Restrictions.reserved_owner(),
        );
        RecordHeader { kind, id, version: 1, epoch: 1, author, owner, flags: 0 }
    }

    fn encode(&self) -> Result<Vec<u8>> {
        Ok([&self.series.0[..], &self.restrictions.encode().ok_or(Error::AttributeValueInvalid)?].concat())
    }

    fn save(&self, change: &mut WriteTransaction<'_>, before: Option<RecordHeader>) -> Result<()> {
        let new = self.first_header(change.token_id());
        let header = before.map_or(new, |before| RecordHeader { version: before.version + 1, ..before });
        change.put(header, BodyKey::Data(&change.derived_secret(KEY_DERIVATION_LABEL)), &self.encode()?, &[])
    }
}

/// Builds the record that a partial backup has in place of a key's damaged restrictions.
pub(crate) fn build_stand_in(store: &Store, series: Id) -> Result<RecordRow> {
    let stand_in = RestrictionsRecord { series, restrictions: Restrictions::stand_in(Id::random()?.0) };
    let (header, key) = (stand_in.first_header(store.token_id()), store.derived_secret(KEY_DERIVATION_LABEL));
    let body = store.encrypt_body_with(&header, BodyKey::Data(&key), &stand_in.encode()?)?;
    Ok(RecordRow { record: Record { header, body }, keys: Vec::new(), terms: Vec::new() })
}

/// Updates the restrictions of the key that `found` is a version of, but only for the versions that have its owner. Does
/// nothing for objects that have no versions.
pub(crate) fn update_for_owner(
    change: &mut WriteTransaction<'_>,
    found: &DecryptedObject,
    edit: impl FnOnce(&mut Restrictions, StatementAuthor),
) -> Result<()> {
    let object = found.key.object();
    let Some(series) = first_version_id(object, found.header.id) else { return Ok(()) };
    let owner = owner_of(found);
    let DividedKey { own, foreign } = DividedKey::load(change, object, series, owner)?.unwrap_or_default();
    update_except(change, series, &foreign, |restrictions, author| {
        own.iter().for_each(|version| restrictions.record_last_owner(author, version.0, owner.0));
        edit(restrictions, author);
    })
}

/// The versions of a key that has, or has had, several owners at once.
#[derive(Default)]
struct DividedKey {
    own: Vec<Id>,
    /// It includes the deleted versions whose last owner is known.
    foreign: Vec<Id>,
}

impl DividedKey {
    /// Sorts the versions from the point of view of `owner`. Returns `None` if nobody else is involved.
    fn load(
        change: &WriteTransaction<'_>,
        object: &Object,
        series: Id,
        owner: Id,
    ) -> Result<Option<DividedKey>> {
        let restrictions = load_for_series(change, series)?.unwrap_or_default();
        // A first version from a backup may lack the attribute.
        if object.bytes(CKA_STRONGROOM_SERIES).is_empty() && !restrictions.was_rotated() {
            return Ok(None);
        }
        DividedKey::sort(change, &restrictions, series, owner)
    }

    fn sort(
        change: &WriteTransaction<'_>,
        restrictions: &Restrictions,
        series: Id,
        owner: Id,
    ) -> Result<Option<DividedKey>> {
        let mut own = Vec::new();
        let mut foreign: Vec<Id> = restrictions.versions_of_others(owner.0).map(Id).collect();
        for header in load_version_headers(change, &list_index_scopes(change)?, series)? {
            let group = if find_owner(change, &header) == Some(owner) { &mut own } else { &mut foreign };
            group.push(header.id);
        }
        if foreign.is_empty() {
            return Ok(None);
        }
        foreign.retain(|version| !own.contains(version));
        Ok(Some(DividedKey { own, foreign }))
    }

    fn record(self, change: &mut WriteTransaction<'_>, series: Id, owner: Id) -> Result<()> {
        update(change, series, |restrictions, author| {
            self.own.iter().for_each(|version| restrictions.record_last_owner(author, version.0, owner.0));
        })
    }
}

/// Records which versions of `found`'s key belong to `owner`, if others belong to somebody else. Then the other owners
/// do not decide about these versions while they are deleted.
pub(super) fn record_versions_of(
    change: &mut WriteTransaction<'_>,
    found: &DecryptedObject,
    owner: Id,
) -> Result<()> {
    let object = found.key.object();
    let Some(series) = first_version_id(object, found.header.id) else { return Ok(()) };
    DividedKey::load(change, object, series, owner)?.map_or(Ok(()), |key| key.record(change, series, owner))
}

/// Like [`record_versions_of`] for all keys of a user, without decrypting them. Skips damaged records.
pub(super) fn record_all_versions_of(change: &mut WriteTransaction<'_>, owner: Id) -> Result<()> {
    for header in change.find(RecordKind::Object, &[RecordClass::Restrictions.reserved_owner()], &[])? {
        if let Ok(Some((_, record))) = RestrictionsRecord::load(change, header.id).inspect_err(Error::log)
            && record.restrictions.was_rotated()
            && let Some(key) = DividedKey::sort(change, &record.restrictions, record.series, owner)?
        {
            key.record(change, record.series, owner)?;
        }
    }
    Ok(())
}

/// Like [`update`], but changes nothing for the versions in `foreign`.
pub(crate) fn update_except(
    change: &mut WriteTransaction<'_>,
    series: Id,
    foreign: &[Id],
    edit: impl FnOnce(&mut Restrictions, StatementAuthor),
) -> Result<()> {
    update(change, series, |restrictions, author| {
        let before = restrictions.clone();
        edit(restrictions, author);
        foreign.iter().for_each(|version| restrictions.keep_version_unchanged(author, &before, version.0));
    })
}

/// Returns `None` for a damaged public object.
pub(crate) fn find_owner(records: &impl ReadRecords, header: &RecordHeader) -> Option<Id> {
    if header.owner != Id::NONE {
        return Some(header.owner);
    }
    let record = records.load(RecordKind::Object, header.id).inspect_err(Error::log).ok()??;
    record_owner(&record, |record| records.decrypt_body(record, BodyKey::Seal)).inspect_err(Error::log).ok()
}

/// Changes the restrictions of the key whose first version has this id.
pub(crate) fn update(
    change: &mut WriteTransaction<'_>,
    series: Id,
    edit: impl FnOnce(&mut Restrictions, StatementAuthor),
) -> Result<()> {
    let (before, mut entry) = match RestrictionsRecord::load(change, restrictions_record_id(series))? {
        // A stand-in may not have known the whole id of the first version.
        Some((header, entry)) => (Some(header), RestrictionsRecord { series, ..entry }),
        None => (None, RestrictionsRecord { series, restrictions: Restrictions::default() }),
    };
    let now = since_epoch().as_millis() as u64;
    let unchanged = entry.clone();
    edit(
        &mut entry.restrictions,
        StatementAuthor { host: host::load_or_generate_identity(change)?.id.0, now },
    );
    if entry == unchanged { Ok(()) } else { entry.save(change, before) }
}

/// Filters out the users whose access to this key version was revoked.
pub(crate) fn without_revoked_users(
    change: &mut WriteTransaction<'_>,
    object: &Object,
    id: Id,
    users: BTreeSet<Id>,
) -> Result<BTreeSet<Id>> {
    let restrictions = match first_version_id(object, id) {
        Some(series) => RestrictionsRecord::load(change, restrictions_record_id(series))?
            .map(|(_, entry)| entry.restrictions),
        None => None,
    };
    let is_revoked =
        |user: &Id| restrictions.as_ref().is_some_and(|entry| entry.is_share_revoked(user.0, id.0));
    Ok(users.into_iter().filter(|user| !is_revoked(user)).collect())
}

/// Returns the id of the version that the last rotation activated, if one is recorded. `series` is the id of the key's
/// first version.
pub(crate) fn active_version(records: &impl ReadRecords, series: Id) -> Result<Option<Id>> {
    Ok(load_for_series(records, series)?.and_then(|restrictions| restrictions.active_version_id()).map(Id))
}

/// Returns the restrictions of the key whose first version has this id, if it has any.
pub(crate) fn load_for_series(records: &impl ReadRecords, series: Id) -> Result<Option<Restrictions>> {
    Ok(RestrictionsRecord::load(records, restrictions_record_id(series))?
        .map(|(_, entry)| entry.restrictions))
}

/// Returns a key's restrictions, with proof that no newer ones were removed from the file.
fn load_current(store: &Store, object: &Object, id: Id) -> Result<Option<Restrictions>> {
    let Some(id) = record_id_for_key(object, id) else { return Ok(None) };
    let Some(record) = store.load_current(id)? else { return Ok(None) };
    Ok(Some(RestrictionsRecord::decrypt(store, &record)?.restrictions))
}

/// Returns the id of the first version of the key that the restrictions record `id` belongs to.
pub(crate) fn series_of_record(records: &impl ReadRecords, id: Id) -> Result<Option<Id>> {
    Ok(RestrictionsRecord::load(records, id)?.map(|(_, entry)| entry.series))
}

/// The ids of the first versions of all keys that have restrictions.
pub(crate) fn list_restricted_key_ids(records: &impl ReadRecords) -> Result<Vec<Id>> {
    load_restrictions_rows(records)?
        .iter()
        .map(|row| Ok(RestrictionsRecord::decrypt(records, &row.record)?.series))
        .collect()
}

/// Returns all restrictions records in the file.
pub(crate) fn load_restrictions_rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let headers = records.find(RecordKind::Object, &[RecordClass::Restrictions.reserved_owner()], &[])?;
    let restrictions_rows = headers.into_iter().map(|header| records.full_record(header.id));
    restrictions_rows.filter_map(Result::transpose).collect()
}

/// Returns the restrictions of all keys, by the id of each key's first version.
pub(crate) fn load_all(records: &impl ReadRecords) -> Result<BTreeMap<Id, Restrictions>> {
    decrypt_restrictions_by_key(records, &load_restrictions_rows(records)?)
}

pub(super) fn is_unreadable(records: &impl ReadRecords, found: &DecryptedObject) -> Result<bool> {
    let Some(series) = first_version_id(found.key.object(), found.header.id) else { return Ok(false) };
    Ok(load_for_series(records, series)?.is_some_and(|one| one.is_unreadable_for(found.header.id.0)))
}

/// Returns the existing key versions that an unreadable record restricts (`Restrictions::decode_stored`).
pub(crate) fn find_unreadable(records: &impl ReadRecords) -> Result<BTreeSet<Id>> {
    let mut found = BTreeSet::new();
    for (series, restrictions) in load_all(records)?.into_iter().filter(|(_, one)| one.is_unreadable()) {
        let versions = load_version_headers(records, &list_index_scopes(records)?, series)?;
        found.extend(versions.iter().map(|one| one.id).filter(|id| restrictions.is_unreadable_for(id.0)));
    }
    Ok(found)
}

/// Decodes a backup's record as a restore does. Returns its key's id if the record is unreadable.
pub(crate) fn check_exported_record(backup: &ExportVerifier, record: &Record) -> Result<Option<Id>> {
    let body = backup.decrypt_with_derived_key(record, KEY_DERIVATION_LABEL)?;
    let RestrictionsRecord { series, restrictions } = RestrictionsRecord::decode(record.header.id, &body)?;
    Ok(restrictions.is_unreadable().then_some(series))
}

/// Tells an operator about a key whose restrictions are unreadable.
pub fn describe_unreadable_restrictions(key: impl std::fmt::Display) -> String {
    format!(
        "The restrictions of key {key} cannot be read, so it is suspended, unshared and unextractable. Its owner runs \
         `strongroom key resume {key}`, and then checks its dates and sharing. If the owner was deleted, an officer \
         deletes it with C_DestroyObject."
    )
}

/// Decrypts restrictions records of this token. Returns a map from the id of each key's first version to the key's
/// restrictions.
pub(crate) fn decrypt_restrictions_by_key(
    records: &impl ReadRecords,
    rows: &[RecordRow],
) -> Result<BTreeMap<Id, Restrictions>> {
    rows.iter()
        .map(|row| {
            RestrictionsRecord::decrypt(records, &row.record).map(|entry| (entry.series, entry.restrictions))
        })
        .collect()
}

/// Applies a key's restrictions to its version `id`. `is_reconciled` says whether that has [`reconciled_marker_term`].
pub(crate) fn apply(
    restrictions: &Restrictions,
    object: &mut Object,
    id: Id,
    is_reconciled: impl FnOnce() -> Result<bool>,
) -> Result<()> {
    if restrictions.has_stricter_attribute(object, id.0) && !is_reconciled()? {
        restrictions.apply_but_keep_stricter_attributes(object, id.0);
    } else {
        restrictions.apply(object, id.0);
    }
    Ok(())
}

impl Token {
    /// Returns the ids of all restrictions records. The result is cached until restrictions change.
    pub(super) fn restriction_record_ids(&self, store: &Store) -> Result<Arc<HashSet<Id>>> {
        if let Some(unchanged) = &self.index.read().restriction_ids {
            return Ok(Arc::clone(unchanged));
        }
        let (before, all): (_, Arc<HashSet<Id>>) = (
            self.key_cache_generation(),
            Arc::new(
                store
                    .find_ids(RecordKind::Object, &[RecordClass::Restrictions.reserved_owner()], &[])?
                    .into_iter()
                    .collect(),
            ),
        );
        let mut index = self.index.write();
        if self.key_cache_generation() == before {
            index.restriction_ids = Some(Arc::clone(&all));
        }
        Ok(all)
    }

    /// Returns a key's restrictions, if it has any.
    pub(super) fn load_key_restrictions(
        &self,
        store: &Store,
        object: &Object,
        id: Id,
    ) -> Result<Option<Restrictions>> {
        let Some(series) = first_version_id(object, id) else { return Ok(None) };
        let id = restrictions_record_id(series);
        if !self.restriction_record_ids(store)?.contains(&id) {
            return Ok(None);
        }
        Ok(RestrictionsRecord::load(store, id)?.map(|(_, entry)| entry.restrictions))
    }

    /// Applies the key's restrictions record to an object. Returns `None` if the owner has revoked this user's access.
    pub(crate) fn apply_restrictions(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        header: &RecordHeader,
        mut object: Object,
        check: BucketCheck,
    ) -> Result<Option<Object>> {
        let entry = match check {
            BucketCheck::OwnElement | BucketCheck::StoredElements => {
                self.load_key_restrictions(store, &object, header.id)?
            }
            BucketCheck::AllRecords => load_current(store, &object, header.id)?,
        };
        let Some(entry) = entry else {
            return Ok(Some(object));
        };
        let is_shared = |login: &&Arc<Login>| header.owner != Id::NONE && header.owner != login.user;
        if login.filter(is_shared).is_some_and(|login| entry.is_share_revoked(login.user.0, header.id.0)) {
            return Ok(None);
        }
        let is_reconciled = || store.has_term(header.id, header.owner, &reconciled_marker_term());
        apply(&entry, &mut object, header.id, is_reconciled)?;
        Ok(Some(object))
    }

    /// Filters out the grantees whose access to the key was revoked.
    pub(crate) fn filter_unrevoked_grantees(
        &self,
        object: &Object,
        id: Id,
        grantees: Vec<Id>,
    ) -> Result<Vec<Id>> {
        let Some(entry) = self.load_key_restrictions(&*self.store()?, object, id)? else {
            return Ok(grantees);
        };
        Ok(grantees.into_iter().filter(|grantee| !entry.is_share_revoked(grantee.0, id.0)).collect())
    }
}

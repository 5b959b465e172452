//! Updates public keys and certificates after a restore has changed the active version of their key pair.
//!
//! Restoring one user or one key does not restore public objects. Applications match those objects to the private key
//! by label and CKA_ID. So the public objects of the active and pending versions get back their names from the backup,
//! and those of the previously active version are retired. An officer cannot decrypt the private key, but can test its
//! attributes in the blind index.

use super::active_versions::ChangedKey;
use super::contents::{self, BackupContents};
use super::notices::RestoreNotices;
use crate::backup::restore::BackupInput;
use crate::objects::sharing;
use crate::records::class::RecordClass;
use crate::records::object::{decode_or_empty, public_object_creator, source_with_owner};
use cryptoki_sys::*;
use std::collections::BTreeMap;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::attribute::{AttributeType, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_RETIRED};
use strongroom_model::object::{Object, Value, search, version};
use strongroom_store::{
    BodyKey, ExportedRow, IndexTerm, ReadRecords, RecordHeader, RecordKind, WriteTransaction,
};

const PUBLIC_OBJECT_CLASSES: [CK_OBJECT_CLASS; 2] = [CKO_PUBLIC_KEY, CKO_CERTIFICATE];

/// The attributes of a public key that change when it is retired, in addition to its label and `CKA_ID`.
const RETIREMENT_ATTRIBUTES: [AttributeType; 5] =
    [CKA_STRONGROOM_RETIRED, CKA_END_DATE, CKA_ENCRYPT, CKA_WRAP, CKA_ENCAPSULATE];

fn class_index_term(class: CK_OBJECT_CLASS) -> IndexTerm {
    (CKA_CLASS, class.to_le_bytes().to_vec())
}

/// An active or pending version of a key pair.
struct KeyPairVersion {
    private: RecordHeader,
    number: Option<u64>,
    /// This version's public keys and certificates, as stored in the backup.
    in_backup: BTreeMap<Id, Object>,
}

impl KeyPairVersion {
    /// Returns whether the private key and `object` have the same value for an attribute. Always false for attributes
    /// that are not indexed.
    fn has_same_attribute_value(
        &self,
        change: &WriteTransaction<'_>,
        object: &Object,
        kind: AttributeType,
    ) -> Result<bool> {
        let Some(term) = search::index_terms_for_object(object).into_iter().find(|(of, _)| *of == kind)
        else {
            return Ok(false);
        };
        change.has_term(self.private.id, self.private.owner, &term)
    }

    /// Returns whether the public key or certificate `object` belongs to this private key. Assumes that a key rotation
    /// renamed either both of them or neither.
    fn matches_public_object(&self, change: &WriteTransaction<'_>, object: &Object) -> Result<bool> {
        let value = version::pair_identifying_attribute(object.key_type());
        let is_indexed = object.class() == CKO_PUBLIC_KEY && value != CKA_PUBLIC_KEY_INFO;
        self.has_same_attribute_value(change, object, if is_indexed { value } else { CKA_ID })
    }

    /// Returns the object in the backup that supplies this version's public key, label and `CKA_ID`. The owner's
    /// objects come first, and among them a public key comes before a certificate.
    fn reference_object(&self) -> Option<&Object> {
        self.in_backup.values().min_by_key(|object| {
            let source = source_with_owner(public_object_creator(object), object);
            let owner = &self.private.owner;
            (source.owner() != owner, !source.is_stored_by(owner), object.class() != CKO_PUBLIC_KEY)
        })
    }

    /// Returns whether a public key or certificate in the current token belongs to this version of the key pair. A
    /// matching CKA_ID does not identify the active version, because each rotation moves that CKA_ID to the new
    /// version.
    fn contains_object(
        &self,
        change: &WriteTransaction<'_>,
        id: Id,
        object: &Object,
        is_active: bool,
    ) -> Result<bool> {
        let info = object.bytes(CKA_PUBLIC_KEY_INFO);
        if self.in_backup.contains_key(&id) {
            return Ok(true);
        }
        match self.reference_object() {
            Some(reference_object) => {
                Ok(!info.is_empty() && reference_object.bytes(CKA_PUBLIC_KEY_INFO) == info)
            }
            None if !is_active => self.matches_public_object(change, object),
            None => {
                let renamed = self.strip_version_suffix(object);
                Ok(renamed != *object && self.matches_public_object(change, &renamed)?)
            }
        }
    }

    /// Returns a copy of `object` without the `.vN` suffix that retirement added to its label and `CKA_ID`.
    fn strip_version_suffix(&self, object: &Object) -> Object {
        let mut renamed = object.clone();
        let suffix = self.number.map(|number| format!(".v{number}"));
        for kind in version::NAME_ATTRIBUTES {
            if let Some(name) =
                suffix.as_ref().and_then(|suffix| object.bytes(kind).strip_suffix(suffix.as_bytes()))
            {
                renamed.set(kind, Value::Bytes(name.to_vec()));
            }
        }
        renamed
    }

    /// Returns `object` with the attributes that it had before it was retired. `clashes` means that the object has the
    /// same label or `CKA_ID` as the active version, although it belongs to a different version.
    fn undo_retirement(&self, id: Id, object: &Object, clashes: bool) -> Object {
        let mut updated = self.strip_version_suffix(object);
        if version::is_retired(object) {
            updated.set(CKA_STRONGROOM_RETIRED, Value::Bool(false));
        }
        let backed_up = self.in_backup.get(&id);
        if let Some(named) = backed_up.or(self.reference_object().filter(|_| clashes)) {
            copy_attributes(named, &mut updated, &version::NAME_ATTRIBUTES);
        }
        if let Some(backed_up) = backed_up.filter(|_| version::is_retired(object)) {
            copy_attributes(backed_up, &mut updated, &RETIREMENT_ATTRIBUTES);
        }
        updated
    }
}

fn copy_attributes(from: &Object, to: &mut Object, kinds: &[AttributeType]) {
    for kind in kinds {
        match from.get(*kind) {
            Some(value) => to.set(*kind, value.clone()),
            None => drop(to.take(*kind)),
        }
    }
}

/// A key pair whose active version changed.
struct ChangedKeyPair {
    active: KeyPairVersion,
    pending: Vec<KeyPairVersion>,
    previous_number: u64,
}

impl ChangedKeyPair {
    /// Loads the private key versions of `key`. Returns `None` if `key` is a secret key.
    fn load(change: &WriteTransaction<'_>, key: &ChangedKey) -> Result<Option<ChangedKeyPair>> {
        let mut versions = Vec::new();
        for (id, number) in &key.current {
            let Some(private) = change.load(RecordKind::Object, *id)?.map(|record| record.header) else {
                continue;
            };
            if change.has_term(*id, private.owner, &class_index_term(CKO_PRIVATE_KEY))? {
                versions.push(KeyPairVersion { private, number: *number, in_backup: BTreeMap::new() });
            }
        }
        let mut versions = versions.into_iter();
        let previous_number = key.previous_number;
        Ok(versions.next().map(|active| ChangedKeyPair {
            active,
            pending: versions.collect(),
            previous_number,
        }))
    }

    /// Returns whether `public` is the public key of another version of this key pair, and still has to be retired.
    fn is_superseded(&self, change: &WriteTransaction<'_>, public: &Object) -> Result<bool> {
        let owner = self.active.private.owner;
        if version::is_retired(public) || owner != Id::NONE && public.bytes(CKA_STRONGROOM_OWNER) != owner.0 {
            return Ok(false);
        }
        let mut known = self.pending.iter().chain([&self.active]).flat_map(|one| one.in_backup.values());
        let number = version::number(public);
        Ok(known.any(|other| version::series(other) == version::series(public))
            || number == self.previous_number
                && self.active.has_same_attribute_value(change, public, CKA_ID)?)
    }

    /// Renames, reinstates or retires this pair's public objects. `objects` has all public keys, followed by all
    /// certificates.
    fn rename_public_objects(
        &self,
        change: &mut WriteTransaction<'_>,
        objects: &mut [(RecordHeader, Object)],
    ) -> Result<()> {
        // The public keys retired so far, with their version numbers.
        let mut superseded: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        for (header, object) in objects {
            let has_active_id = self.active.has_same_attribute_value(change, object, CKA_ID)?;
            let mut updated = None;
            for (position, one) in [&self.active].into_iter().chain(&self.pending).enumerate() {
                if updated.is_none() && one.contains_object(change, header.id, object, position == 0)? {
                    // A version that went from active back to pending still has the label and `CKA_ID` of the active
                    // version, so check for a name clash.
                    let renamed = one.strip_version_suffix(object);
                    let clashes = position > 0
                        && (self.active.has_same_attribute_value(change, &renamed, CKA_ID)?
                            || self.active.has_same_attribute_value(change, &renamed, CKA_LABEL)?);
                    updated = Some(one.undo_retirement(header.id, object, clashes));
                }
            }
            let info = object.bytes(CKA_PUBLIC_KEY_INFO);
            let updated = match updated {
                Some(updated) => updated,
                None if object.class() == CKO_CERTIFICATE => {
                    let number =
                        superseded.get(info).copied().or(has_active_id.then_some(self.previous_number));
                    let mut renamed = object.clone();
                    number.into_iter().for_each(|number| version::add_version_suffix(&mut renamed, number));
                    renamed
                }
                None if self.is_superseded(change, object)? => {
                    superseded.extend((!info.is_empty()).then(|| (info.to_vec(), version::number(object))));
                    version::retire(object)
                }
                None => continue,
            };
            if updated != *object {
                sharing::rewrite_public_object(change, header.id, &updated)?;
                *object = updated;
            }
        }
        Ok(())
    }
}

/// Returns all non-private public keys, followed by all non-private certificates. Skips damaged ones.
fn load_public_objects(change: &WriteTransaction<'_>) -> Result<Vec<(RecordHeader, Object)>> {
    let open = |header: RecordHeader| {
        let record = change.load(RecordKind::Object, header.id).inspect_err(Error::log).ok()??;
        Some((
            header,
            Object::decode(&change.decrypt_body(&record, BodyKey::Seal).inspect_err(Error::log).ok()?)
                .ok()?,
        ))
    };
    let mut all = Vec::new();
    for class in PUBLIC_OBJECT_CLASSES {
        all.extend(
            change
                .find(RecordKind::Object, &[Id::NONE], &[class_index_term(class)])?
                .into_iter()
                .filter_map(open),
        );
    }
    Ok(all)
}

/// Renames the public keys and certificates that belong to `keys`. If any of `keys` is a key pair, the backup is read
/// again.
pub(super) fn update_for_restored_keys(
    change: &mut WriteTransaction<'_>,
    BackupInput { path, secrets }: BackupInput<'_>,
    first_pass: &BackupContents,
    keys: &[ChangedKey],
) -> Result<()> {
    let mut pairs = Vec::new();
    for key in keys {
        pairs.extend(ChangedKeyPair::load(change, key)?);
    }
    if pairs.is_empty() {
        return Ok(());
    }
    let second_pass =
        contents::read_and_verify_backup(path, secrets, &mut |_, _| {}, &mut |read_state, row| {
            let ExportedRow::Record(row) = row else { return Ok(()) };
            let header = row.record.header;
            let has_class =
                |class: &CK_OBJECT_CLASS| read_state.check.has_term(row, &class_index_term(*class));
            if RecordClass::of(&header) != RecordClass::Object
                || header.owner != Id::NONE
                || !PUBLIC_OBJECT_CLASSES.iter().any(has_class)
            {
                return Ok(());
            }
            let object = decode_or_empty(&read_state.check.decrypt_body(&row.record)?);
            for one in pairs.iter_mut().flat_map(|pair| pair.pending.iter_mut().chain([&mut pair.active])) {
                if !version::is_retired(&object) && one.matches_public_object(change, &object)? {
                    one.in_backup.insert(header.id, object.clone());
                }
            }
            Ok(())
        })?;
    second_pass.check_unchanged(first_pass)?;
    let mut objects = load_public_objects(change)?;
    pairs.iter().try_for_each(|pair| pair.rename_public_objects(change, &mut objects))
}

/// Adds each key's label to the restore's warnings. An officer cannot read a private key's label, so it is taken from
/// the matching public key or certificate, if there is one.
pub(super) fn add_labels_to_notices(
    change: &WriteTransaction<'_>,
    keys: &[ChangedKey],
    notices: &mut RestoreNotices,
) -> Result<()> {
    let objects = if keys.is_empty() { Vec::new() } else { load_public_objects(change)? };
    for key in keys {
        let Some(ChangedKeyPair { active, .. }) = ChangedKeyPair::load(change, key)? else { continue };
        for (_, object) in &objects {
            if active.matches_public_object(change, object)?
                && active.has_same_attribute_value(change, object, CKA_LABEL)?
            {
                notices.keys[key.notice_index].label =
                    Some(String::from_utf8_lossy(object.bytes(CKA_LABEL)).into_owned());
                break;
            }
        }
    }
    Ok(())
}

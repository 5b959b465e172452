//! Copies a private key's related objects, its public keys and certificates, to a clone.
//!
//! They are copied after the key, and never make its replication fail. The clone's existing related objects are then
//! updated: otherwise an outdated certificate would keep the label and CKA_ID by which programs pair it with the active
//! version. Every step is idempotent, so replicating again repairs a clone after an interruption.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::restrictions::active_version;
use crate::objects::rotation::retire_object;
use crate::objects::rotation::undecrypted::{PrivateKeyRecord, is_retired, version_headers};
use crate::policy::{self, Operation};
use crate::record_import::ImportOutcome;
use crate::records::object::{DecryptedObject, owner_of, source_of};
use crate::rights::RegainedRight;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use cryptoki_sys::*;
use std::collections::BTreeSet;
use std::time::SystemTime;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::object::family::{KeyFamily, KeyVersion};
use strongroom_model::object::{Object, Value, certificate, version};
use strongroom_model::{Id, x509};
use strongroom_store::{ReadRecords, RecordKind, Store};

/// The result of copying a public key or a certificate to a clone (an independent copy of this token).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelatedObjectOutcome {
    Copied,
    Unchanged,
    /// The object was not copied, because the destination token has since changed, renewed or destroyed its own copy.
    NewerAtClone,
    /// The object was not copied, because the caller is not allowed to copy it or its owner does not exist in the
    /// destination token.
    Refused,
    /// The destination token's certificate was destroyed, because a renewed one was copied.
    Replaced,
    /// The destination token's object was given the label and CKA_ID of the retired key version to which it belongs.
    Renamed,
}

/// A public key or a certificate of a replicated key.
pub struct RelatedObject {
    pub id: Id,
    pub class: u64,
    pub label: String,
    pub outcome: RelatedObjectOutcome,
    pub regained: Vec<RegainedRight>,
}

impl RelatedObject {
    fn new(opened: &DecryptedObject, outcome: RelatedObjectOutcome) -> RelatedObject {
        let label = String::from_utf8_lossy(opened.key.object().bytes(CKA_LABEL)).into_owned();
        RelatedObject {
            id: opened.header.id,
            class: opened.key.class(),
            label,
            outcome,
            regained: Vec::new(),
        }
    }
}

impl Token {
    /// Copies the public keys and certificates of replicated keys to the token `to`. `replicated` lists the records
    /// that are now identical in both tokens; only the private keys among them are considered.
    pub fn replicate_related_objects(
        &self,
        access: Access<'_>,
        replicated: &[Id],
        to: &Token,
        destination: Access<'_>,
    ) -> Result<Vec<RelatedObject>> {
        let store = self.store()?;
        let mut keys = Vec::new();
        for id in replicated {
            keys.extend(self.load_private_key_record(&store, access, *id)?);
        }
        let mut report = Vec::new();
        for key in &keys {
            let at_clone = to.find_public_keys_and_certificates(destination, key)?;
            // Collect the objects that only the destination token has. They exist if either token renewed a certificate
            // after the two diverged.
            let mut unknown = Vec::new();
            for clone_object in at_clone {
                if store.load(RecordKind::Object, clone_object.header.id)?.is_none() {
                    unknown.push(clone_object);
                }
            }
            for source_object in self.find_public_keys_and_certificates(access, key)? {
                if !replicated.contains(&source_object.header.id) {
                    report.extend(self.replicate_related_object(
                        access,
                        &source_object,
                        &mut unknown,
                        to,
                        destination,
                    )?);
                }
            }
        }
        let all_series: BTreeSet<(Id, Id)> =
            keys.iter().map(|key| Ok((key.owner(), key.series(&store)?))).collect::<Result<_>>()?;
        for (owner, series) in all_series {
            report.extend(to.rename_outdated_objects(destination, owner, series)?);
        }
        Ok(report)
    }

    /// Copies one object to the clone. If it is a certificate, also destroys the certificates in `only_at_clone` that
    /// it replaces.
    fn replicate_related_object(
        &self,
        access: Access<'_>,
        source_object: &DecryptedObject,
        only_at_clone: &mut Vec<DecryptedObject>,
        to: &Token,
        destination: Access<'_>,
    ) -> Result<Vec<RelatedObject>> {
        let (id, store) = (source_object.header.id, to.store()?);
        let is_renewed_at_clone = only_at_clone.iter().any(|clone_object| {
            is_renewal_of(clone_object, source_object) && !is_renewal_of(source_object, clone_object)
        });
        if is_renewed_at_clone && store.load(RecordKind::Object, id)?.is_none() {
            return Ok(vec![RelatedObject::new(source_object, RelatedObjectOutcome::NewerAtClone)]);
        }
        let mut regained = Vec::new();
        let prepared =
            self.prepare_copies(&self.begin_transfer(access, to, destination)?, access, destination, &[id]);
        let outcome = match prepared.as_deref() {
            Ok([copy]) if copy.result == ImportOutcome::Imported => {
                regained = self.replicate_records(access, &[id], to, destination)?.regained;
                RelatedObjectOutcome::Copied
            }
            Ok([copy]) if copy.result == ImportOutcome::Unchanged => RelatedObjectOutcome::Unchanged,
            Ok(_) => RelatedObjectOutcome::NewerAtClone,
            Err(error) if matches!(error.code(), Code::ActionProhibited | Code::ObjectHandleInvalid) => {
                error.log();
                RelatedObjectOutcome::Refused
            }
            Err(error) => return Err(error.clone()),
        };
        let mut report = vec![RelatedObject { regained, ..RelatedObject::new(source_object, outcome) }];
        if outcome == RelatedObjectOutcome::Copied {
            let may_destroy = |clone_object: &DecryptedObject| {
                clone_object.key.object().flag(CKA_DESTROYABLE)
                    && policy::check_object_permission(
                        destination,
                        Operation::Destroy,
                        &clone_object.key,
                        Some(clone_object),
                    )
                    .is_ok()
            };
            for clone_object in only_at_clone.extract_if(.., |clone_object| {
                is_renewal_of(source_object, clone_object) && may_destroy(clone_object)
            }) {
                to.destroy_records(destination, std::slice::from_ref(&clone_object))?;
                to.lock_handles_for_change().evict(clone_object.header.id);
                report.push(RelatedObject::new(&clone_object, RelatedObjectOutcome::Replaced));
            }
        }
        Ok(report)
    }

    /// Returns a key's certificates, regardless of their owner, and the matching public keys that belong to the key's
    /// owner.
    fn find_public_keys_and_certificates(
        &self,
        access: Access<'_>,
        key: &PrivateKeyRecord,
    ) -> Result<Vec<DecryptedObject>> {
        let store = self.refresh_and_get_store()?;
        let public_value = key.opened.as_ref().map(|opened| {
            let kind = version::pair_identifying_attribute(opened.key.key_type());
            (kind, Value::Bytes(opened.key.object().bytes(kind).to_vec()))
        });
        let public_keys =
            self.find_and_decrypt_token_objects(access, CKO_PUBLIC_KEY, public_value.as_ref())?;
        let mut objects = Vec::new();
        for object in public_keys.chain(self.find_and_decrypt_token_objects(access, CKO_CERTIFICATE, None)?) {
            let object = object?;
            let may_belong = object.key.class() == CKO_CERTIFICATE || owner_of(&object) == key.owner();
            if may_belong && key.has_public_key_of(&store, object.key.object()) {
                objects.push(object);
            }
        }
        Ok(objects)
    }

    /// Renames certificates and public keys of inactive versions that still have the active version's label or CKA_ID,
    /// as a rotation on this token would have done.
    fn rename_outdated_objects(
        &self,
        access: Access<'_>,
        owner: Id,
        series: Id,
    ) -> Result<Vec<RelatedObject>> {
        let (store, login) = (self.refresh_and_get_store()?, access.login.ok_or(Error::UserNotLoggedIn)?);
        let family = version_headers(&store, owner, series)?;
        let recorded = active_version(&*store, series)?.map(|id| id.0);
        let versions = family.iter().map(|header| KeyVersion {
            id: header.id.0,
            number: None,
            is_marked_retired: is_retired(header),
        });
        let Some(active) = KeyFamily::find_active_id(recorded, versions).map(Id) else {
            return Ok(Vec::new());
        };
        let Some(active) = self.load_private_key_record(&store, access, active)? else {
            return Ok(Vec::new());
        };
        let mut renamed = Vec::new();
        for header in family.iter().filter(|header| header.id != active.id()) {
            let Some(key) = self.load_private_key_record(&store, access, header.id)? else { continue };
            let objects = self.find_public_keys_and_certificates(access, &key)?;
            // An officer cannot decrypt the private key, and so reads the version number from the public key. Only a
            // key's first version can lack a number.
            let number = key.opened.iter().chain(&objects).map(|one| version::number(one.key.object())).max();
            for object in
                objects.iter().filter(|one| has_outdated_name(&store, one.key.object(), &key, &active))
            {
                self.write(&store, WriteDurability::AsConfigured, |change| {
                    let audit_entry =
                        PendingAuditEntry::of(Event::Modify).detail("attributes", "CKA_LABEL CKA_ID");
                    change.audit(access.login, audit_entry.object(object.header.id))?;
                    retire_object(change, login, object, number.unwrap_or(1))
                })?;
                self.lock_handles_for_change().evict(object.header.id);
                renamed.push(RelatedObject::new(object, RelatedObjectOutcome::Renamed));
            }
        }
        Ok(renamed)
    }
}

/// Returns whether an object of the inactive version `key` still has the active version's label or CKA_ID.
fn has_outdated_name(
    store: &Store,
    object: &Object,
    key: &PrivateKeyRecord,
    active: &PrivateKeyRecord,
) -> bool {
    // Check the label only for retired versions, because the certificate of a pending version may legitimately have the
    // active version's label already.
    let has_old_label = key.is_retired() && active.has_name_of(store, object, CKA_LABEL);
    !version::is_retired(object)
        && !active.has_public_key_of(store, object)
        && (has_old_label || active.has_name_of(store, object, CKA_ID))
}

/// Returns whether certificate `new` is a renewal of `old`, where both belong to the same key. A renewal is valid now,
/// has the same subject, and was not issued before `old`. CA certificates from different issuers are
/// cross-certificates, and do not replace each other. Another user's certificate renews nothing.
fn is_renewal_of(new: &DecryptedObject, old: &DecryptedObject) -> bool {
    if !source_of(new).belongs_with(&source_of(old)) {
        return false;
    }
    let (new, old) = (new.key.object(), old.key.object());
    let not_before =
        |object: &Object| x509::validity_period(object.bytes(CKA_VALUE)).map(|[not_before, _]| not_before);
    let is_same = |kind| new.bytes(kind) == old.bytes(kind);
    [new, old].iter().all(|object| object.class() == CKO_CERTIFICATE)
        && is_same(CKA_SUBJECT)
        && (is_same(CKA_ISSUER) || !x509::may_be_ca(old.bytes(CKA_VALUE)))
        && certificate::CertificateStatus::of(new.bytes(CKA_VALUE), SystemTime::now())
            == certificate::CertificateStatus::Valid
        && not_before(new).zip(not_before(old)).is_some_and(|(new, old)| new >= old)
}

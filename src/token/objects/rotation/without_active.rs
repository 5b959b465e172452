//! Rotates a key whose active version was deleted, leaving only retired versions.
//!
//! The retired version is never reactivated. It only serves as the prototype for a new version, which is active
//! immediately.

use super::{
    Activation, ObjectRotation, generate_next_key_pair, generate_next_secret_key, record_succession,
    retire_object,
};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::versions::limit_foreign_objects;
use crate::policy::{self, Operation, attacks};
use crate::records::object::DecryptedObject;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::key_state::date_days_from_now;
use strongroom_model::object::attribute::CKA_STRONGROOM_VERSION;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::object::{Object, Value, version};
use strongroom_model::token::RotatedKey;
use strongroom_store::{ReadRecords, RecordKind};

/// Pairs of (usage that retirement removes, usage that retirement keeps) for secret and public keys. If a retired key
/// has the second usage, it is assumed to have had the first.
const USAGE_COUNTERPARTS: [(u64, u64); 3] =
    [(CKA_ENCRYPT, CKA_DECRYPT), (CKA_WRAP, CKA_UNWRAP), (CKA_SIGN, CKA_VERIFY)];

/// Builds a template for a new key version from a retired one. Removes the `.vN` suffix from its label and `CKA_ID`,
/// and clears the end date that retirement set.
fn build_template_from_retired_key(retired: &Object) -> Object {
    let mut key = retired.clone();
    let suffix = format!(".v{}", version::number(retired));
    for kind in version::NAME_ATTRIBUTES {
        if let Some(name) = retired.bytes(kind).strip_suffix(suffix.as_bytes()) {
            key.set(kind, Value::Bytes(name.to_vec()));
        }
    }
    if version::is_expired(retired, date_days_from_now(2)) {
        key.set(CKA_END_DATE, Value::Date(None));
    }
    key
}

/// If the prototype `key` comes from a version that was retired while still pending, replaces its temporary label and
/// `CKA_ID` with the key's real ones. The `CKA_ID` comes from the newest version in `family` that was once active.
fn adopt_key_names(key: &mut Object, family: &[DecryptedObject]) {
    let Some(label) = version::strip_pending_suffix(key.bytes(CKA_LABEL)).map(<[u8]>::to_vec) else { return };
    key.set(CKA_LABEL, Value::Bytes(label));
    let mut earlier = family.iter().rev().map(|object| build_template_from_retired_key(object.key.object()));
    if let Some(active) =
        earlier.find(|object| version::strip_pending_suffix(object.bytes(CKA_LABEL)).is_none())
    {
        version::copy_cka_id_from_replaced_key(key, &active);
    }
}

/// Restores the usage flags that retirement removed from `key` and `public`, the templates for a new key version. The
/// removed flags are not stored, so they are inferred from the remaining ones.
fn infer_usages(key: &mut Object, public: Option<&mut Object>) {
    let grant = |object: &mut Object, usage, is_implied: bool| {
        if is_implied {
            object.set(usage, Value::Bool(true));
        }
    };
    if key.class() == CKO_SECRET_KEY {
        for (removed, kept) in USAGE_COUNTERPARTS {
            let is_implied = key.flag(kept);
            grant(key, removed, is_implied);
        }
        return;
    }
    let was_signing_only =
        ![CKA_DECRYPT, CKA_UNWRAP, CKA_DERIVE, CKA_DECAPSULATE].iter().any(|usage| key.flag(*usage));
    let can_sign = !matches!(key.key_type(), Some(CKK_DH | CKK_EC_MONTGOMERY | CKK_ML_KEM));
    let verifies = public.as_ref().map(|public| public.flag(CKA_VERIFY));
    // A public key verifies by default, which says nothing about a pair for key transport.
    let only_unwraps = key.flag(CKA_UNWRAP) && !key.flag(CKA_DECRYPT) && !key.flag(CKA_DERIVE);
    grant(key, CKA_SIGN, can_sign && !only_unwraps && (was_signing_only || verifies.unwrap_or(true)));
    if let Some(public) = public {
        for (removed, kept) in
            [(CKA_ENCRYPT, CKA_DECRYPT), (CKA_WRAP, CKA_UNWRAP), (CKA_ENCAPSULATE, CKA_DECAPSULATE)]
        {
            grant(public, removed, key.flag(kept));
        }
    }
}

impl Token {
    /// Creates a new active version. Fails with `ActionProhibited` unless `newest` is the key's newest version and the
    /// key has no active one.
    pub(super) fn rotate_without_active(
        &self,
        access: Access<'_>,
        newest: DecryptedObject,
        compromised: bool,
    ) -> Result<RotatedKey> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let (store, old_id) = (self.store()?, newest.header.id);
        let key_restrictions =
            self.load_key_restrictions(&store, newest.key.object(), old_id)?.unwrap_or_default();
        self.check_no_active_version(access, &newest, &key_restrictions)?;
        let number = 1 + key_restrictions.highest_version_number().max(version::number(newest.key.object()));
        let mut key = build_template_from_retired_key(newest.key.object());
        let family = self.find_key_versions(access, newest.key.object())?;
        adopt_key_names(&mut key, &family);
        key_restrictions.apply_end_date(&mut key, old_id.0);
        let (mut rotations, orphans) = if key.class() == CKO_SECRET_KEY {
            infer_usages(&mut key, None);
            (
                vec![ObjectRotation::new(
                    Some(newest),
                    generate_next_secret_key(self.relaxed_rules(), &key, login)?,
                )?],
                Vec::new(),
            )
        } else {
            let public_keys = self.find_public_keys(access, &newest.key)?;
            let mut public =
                public_keys.first().map(|object| build_template_from_retired_key(object.key.object()));
            public.iter_mut().for_each(|public| adopt_key_names(public, &family));
            infer_usages(&mut key, public.as_mut());
            let orphans = self.find_orphaned_public_objects(access, &key, public.as_ref())?;
            let (mut public, mut private) =
                generate_next_key_pair(self.relaxed_rules(), public.as_ref(), &key, login)?;
            [&mut public, &mut private]
                .into_iter()
                .for_each(|object| version::copy_cka_id_from_replaced_key(object, &key));
            (vec![ObjectRotation::new(Some(newest), private)?, ObjectRotation::new(None, public)?], orphans)
        };
        for rotation in &mut rotations {
            rotation.new.set(CKA_STRONGROOM_VERSION, Value::Ulong(number));
            attacks::check_new_object(self.relaxed_rules(), &rotation.new)?;
        }
        let audit_entry =
            PendingAuditEntry::of(Event::Rotate).detail("from", old_id).detail("version", number);
        let audit_entry =
            rotations.iter().fold(audit_entry, |audit_entry, rotation| audit_entry.object(rotation.id));
        let audit_entry =
            audit_entry.with_new_keys(rotations.iter().map(|rotation| (rotation.id, &rotation.new)));
        let [ObjectRotation { old: Some(old), id, new }, ..] = &rotations[..] else {
            return Err(Error::GeneralError);
        };
        let activation = Activation::Immediate { compromised };
        self.write(&store, WriteDurability::AsConfigured, |change| {
            self.require_rotation_approval(change, login, old, &orphans, activation)?;
            let audit_entry = audit_entry.with_key_approvers(change, [old.key.object()])?;
            change.audit(access.login, audit_entry)?;
            record_succession(change, old, new, *id, Some(activation))?;
            let deleted = key_restrictions.active().map_or(number - 1, |active| active.number);
            orphans.iter().try_for_each(|orphan| retire_object(change, login, orphan, deleted))?;
            rotations.iter().try_for_each(|rotation| rotation.store(change, login, activation))
        })?;
        let mut index = self.lock_handles_for_change();
        index.invalidate_restrictions();
        orphans.iter().chain([old]).for_each(|old| index.evict(old.header.id));
        let public = rotations.get(1).map(|rotation| index.get_or_assign_handle(rotation.id));
        Ok(RotatedKey { key: index.get_or_assign_handle(*id), public, version: number })
    }

    fn check_no_active_version(
        &self,
        access: Access<'_>,
        newest: &DecryptedObject,
        key_restrictions: &Restrictions,
    ) -> Result<()> {
        let family = self.find_key_versions(access, newest.key.object())?;
        // An active version may exist that the caller cannot see, because another user owns it and has not shared it.
        let invisible_id = key_restrictions
            .active_version_id()
            .map(Id)
            .filter(|id| family.iter().all(|object| object.header.id != *id));
        let has_invisible_active_version = invisible_id
            .map(|id| self.store()?.load(RecordKind::Object, id))
            .transpose()?
            .flatten()
            .is_some();
        let is_newest = family.last().is_some_and(|last| last.header.id == newest.header.id);
        if has_invisible_active_version
            || !is_newest
            || !family.iter().all(|object| version::is_retired(object.key.object()))
        {
            return Err(Error::ActionProhibited.because("a newer version has replaced this one"));
        }
        Ok(())
    }

    /// Returns the public keys and certificates that belonged to deleted versions of a key, and still have its label or
    /// `CKA_ID`. `key` and `public` are the templates for the new version.
    fn find_orphaned_public_objects(
        &self,
        access: Access<'_>,
        key: &Object,
        public: Option<&Object>,
    ) -> Result<Vec<DecryptedObject>> {
        let id = (CKA_ID, Value::Bytes(key.bytes(CKA_ID).to_vec()));
        let with_id = |class| self.find_and_decrypt_token_objects(access, class, Some(&id));
        let mut orphans =
            public.map(|public| self.find_key_versions(access, public)).transpose()?.unwrap_or_default();
        // If another private key has this `CKA_ID`, the public objects with that id may belong to it, so they are not
        // treated as orphans.
        let is_id_free =
            !key.bytes(CKA_ID).is_empty() && with_id(CKO_PRIVATE_KEY)?.next().transpose()?.is_none();
        if is_id_free {
            orphans.extend(limit_foreign_objects(access, with_id(CKO_PUBLIC_KEY)?)?);
        }
        orphans.retain(|object| {
            !version::is_retired(object.key.object())
                && policy::check_object_permission(access, Operation::Rotate, &object.key, Some(object))
                    .is_ok()
        });
        for orphan in orphans.clone() {
            orphans.extend(self.find_certificates(access, &orphan.key)?);
        }
        if is_id_free {
            orphans.extend(limit_foreign_objects(access, with_id(CKO_CERTIFICATE)?)?);
        }
        orphans.sort_by_key(|object| object.header.id);
        orphans.dedup_by_key(|object| object.header.id);
        Ok(orphans)
    }
}

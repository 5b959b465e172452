//! Key rotation, which replaces a key with a new version, and key suspension.
//!
//! A rotation is one transaction. The old version, public and private key alike, loses the usages that protect new
//! data. The new version is created and shared with the same users. It has fresh key material, so anyone who could once
//! use or read the old key gains nothing against the new one.
//!
//! Pending versions, which wait for a certificate, are also created here. `certified_rotation.rs` activates them.

mod pairing;
pub(crate) mod pending;
mod plan;
pub(crate) mod undecrypted;
mod without_active;

use crate::audit::{Event, PendingAuditEntry, format_audit_timestamp};
use crate::audit_log::WriteAuditLog;
use crate::objects::sharing::{self, SharingChange};
use crate::objects::versions::{belongs_with_key, is_pending_successor_of};
use crate::objects::{closed, restrictions};
use crate::policy::{self, Operation, attacks};
use crate::records::object::DecryptedObject;
use crate::records::user::ReadUsers;
use crate::transaction::{WriteDurability, retry_on_conflict};
use crate::{Access, Login, Token};
use cryptoki_sys::*;
use plan::{NamedVersion, OtherVersion, RotationPlan, plan_rotation};
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::ec::Curve;
use strongroom_crypto::{Hash, random};
use strongroom_model::Id;
use strongroom_model::config::AllowedSwitches;
use strongroom_model::key_state::date_days_from_now;
use strongroom_model::mechanism::{self, Key, KeyMaterial, Mechanism, Params, import, rsa_weakness};
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_MADE_AT, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_VERSION,
};
use strongroom_model::object::family::ActiveVersion;
use strongroom_model::object::restrictions::ListedVersion;
use strongroom_model::object::template::{ObjectBuilder, Origin};
use strongroom_model::object::{Object, Template, Value, version};
use strongroom_model::token::{Handle, RotatedKey};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// Whether a new version is active immediately or pending.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activation {
    /// The new version is active, and the old one is retired immediately. `compromised` means that the old key may have
    /// leaked, so a restore must not put it back into use.
    Immediate { compromised: bool },
    /// The new key version is pending: it has a temporary label, and the old version stays in use until the new one is
    /// activated.
    Pending,
}

/// The old and new version of one object in a rotation. A new public key may have no predecessor.
struct ObjectRotation {
    old: Option<DecryptedObject>,
    id: Id,
    new: Object,
}

/// Returns the current time as a value for CKA_STRONGROOM_MADE_AT.
pub(crate) fn creation_timestamp() -> Value {
    Value::Bytes(format_audit_timestamp(SystemTime::now()).into_bytes())
}

/// Separates CKA_STRONGROOM_SUSPENDED from the other changes. Fails with `TemplateInconsistent` if it occurs twice.
pub(crate) fn split_suspension(changes: Template) -> Result<(Option<Value>, Template)> {
    let (mut suspended, rest): (Template, Template) =
        changes.into_iter().partition(|(kind, _)| *kind == CKA_STRONGROOM_SUSPENDED);
    match suspended.len() {
        0 | 1 => Ok((suspended.pop().map(|(_, value)| value), rest)),
        _ => Err(Error::TemplateInconsistent),
    }
}

/// Suspends or resumes a key. Returns the audit entry, or `None` if nothing changed.
pub(crate) fn suspend(object: &mut Object, value: &Value) -> Result<Option<PendingAuditEntry>> {
    let Value::Bool(suspended) = value else { return Err(Error::AttributeValueInvalid) };
    if object.flag(CKA_STRONGROOM_SUSPENDED) == *suspended {
        return Ok(None);
    }
    object.set(CKA_STRONGROOM_SUSPENDED, value.clone());
    Ok(Some(PendingAuditEntry::of(if *suspended { Event::Suspend } else { Event::Resume })))
}

/// Builds the audit entry for a change to a key's start or end date.
pub(crate) fn validity_audit_entry(object: &Object) -> PendingAuditEntry {
    let day = |kind| match object.get(kind) {
        Some(Value::Date(Some(date))) => String::from_utf8_lossy(date).into_owned(),
        _ => "-".to_owned(),
    };
    PendingAuditEntry::of(Event::Validity)
        .detail("from", day(CKA_START_DATE))
        .detail("until", day(CKA_END_DATE))
}

/// Returns the mechanism that generates keys of this type, if it is enabled on this host.
fn generation_mechanism(
    allowed: AllowedSwitches,
    key_type: u64,
    can_generate: fn(&Mechanism) -> bool,
) -> Result<&'static Mechanism> {
    let found = mechanism::all().find(|row| can_generate(row) && row.keys.contains(&key_type));
    let found = found
        .ok_or_else(|| Error::KeyTypeInconsistent.because("no mechanism generates keys of this type"))?;
    found.check_enabled(allowed, CKF_GENERATE).map(|()| found)
}

/// Builds the new version's object from generated material. The caller adds the version attributes.
fn build_generated_object(
    builder: ObjectBuilder,
    mut material: KeyMaterial,
    mechanism: &Mechanism,
) -> Result<Object> {
    material.push((CKA_KEY_GEN_MECHANISM, Value::Ulong(mechanism.id)));
    builder.complete(material)
}

fn new_builder(template: Template, login: &Arc<Login>) -> Result<ObjectBuilder> {
    ObjectBuilder::new(Origin::Generated, None, None, template, policy::caller_role(Some(login)))
}

/// Generates the next version of a secret key.
fn generate_next_secret_key(allowed: AllowedSwitches, old: &Object, login: &Arc<Login>) -> Result<Object> {
    let mechanism =
        generation_mechanism(allowed, old.key_type().unwrap_or_default(), |row| row.generate.is_some())?;
    let generate = mechanism.generate.ok_or(Error::MechanismInvalid)?;
    let mut template = version::next_version_template(old, date_days_from_now(0))?;
    // A closed key has no CKA_VALUE to measure, and always has CKA_VALUE_LEN.
    if let Some(length) = old.value_length() {
        template.retain(|(kind, _)| *kind != CKA_VALUE_LEN);
        template.push((CKA_VALUE_LEN, Value::Ulong(length as u64)));
    }
    let builder = new_builder(template, login)?;
    let secret = generate(Params::None, builder.attributes())?;
    let material = import::build_secret_key_attributes(old.key_type().unwrap_or_default(), secret)?;
    let mut new = build_generated_object(builder, material.into(), mechanism)?;
    let mut id = [0; 20];
    random::fill(&mut id)?;
    version::mark_as_next_version(old, &mut new, &id);
    Ok(new)
}

/// Generates the next version of a key pair, as (public, private). By convention both get the SHA-1 of the public value
/// as their CKA_ID.
fn generate_next_key_pair(
    allowed: AllowedSwitches,
    public: Option<&Object>,
    private: &Object,
    login: &Arc<Login>,
) -> Result<(Object, Object)> {
    let key_type = private.key_type().unwrap_or_default();
    let mechanism = generation_mechanism(allowed, key_type, |row| row.generate_pair.is_some())?;
    let generate = mechanism.generate_pair.ok_or(Error::MechanismInvalid)?;
    let mut template = match public {
        Some(public) => version::next_version_template(public, date_days_from_now(0))?,
        None => {
            let key = vec![(CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
            [key, version::public_key_template(private)].concat()
        }
    };
    if key_type == CKK_RSA {
        // The owner can replace the public key without approval. A weak key's successor gets the default, 65537.
        let is_weak = rsa_weakness::find_rsa_key_weakness(private).is_some();
        let exponent = if is_weak { &[1, 0, 1] } else { private.bytes(CKA_PUBLIC_EXPONENT) };
        template.retain(|(kind, _)| *kind != CKA_PUBLIC_EXPONENT);
        template.push((CKA_PUBLIC_EXPONENT, Value::Bytes(exponent.to_vec())));
    }
    // Only the drop-in creates keys with explicit parameters, so the successor names its curve.
    if let Some(curve) = Curve::from_explicit_params(private.bytes(CKA_EC_PARAMS)) {
        template.retain(|(kind, _)| *kind != CKA_EC_PARAMS);
        template.push((CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec())));
    }
    let public_builder = new_builder(template, login)?;
    let mut private_template = version::next_version_template(private, date_days_from_now(0))?;
    // An imported Diffie-Hellman key may have a length that cannot be generated.
    private_template.retain(|(kind, _)| *kind != CKA_VALUE_BITS);
    let private_builder = new_builder(private_template, login)?;
    let (public_material, private_material) =
        generate(Params::None, public_builder.attributes(), private_builder.attributes())?;
    let mut new_public = build_generated_object(public_builder, public_material, mechanism)?;
    let mut new_private = build_generated_object(private_builder, private_material, mechanism)?;
    let value = match version::pair_identifying_attribute(private.key_type()) {
        CKA_PUBLIC_KEY_INFO => CKA_VALUE,
        value => value,
    };
    let id = Hash::Sha1.digest(new_public.bytes(value));
    version::mark_as_next_version(public.unwrap_or(private), &mut new_public, &id);
    version::mark_as_next_version(private, &mut new_private, &id);
    // Both keys of a pair have the same version number. If the old version had no public key object, the new public key
    // is not linked to any earlier version.
    new_public.set(CKA_STRONGROOM_VERSION, Value::Ulong(version::number(&new_private)));
    if public.is_none() {
        new_public.take(CKA_STRONGROOM_SERIES);
    }
    Ok((new_public, new_private))
}

fn describe_other_version(named: &Object, other: &DecryptedObject) -> OtherVersion {
    let (object, belongs) = (other.key.object(), belongs_with_key(other, named));
    OtherVersion {
        is_predecessor: belongs && is_pending_successor_of(named, object),
        is_successor: belongs && is_pending_successor_of(object, named),
        is_usable: !version::is_retired(object) || version::is_retired_key_in_grace_period(object),
    }
}

impl Token {
    /// Replaces the caller's private or secret key with a new version, along with its public key.
    ///
    /// * `ActionProhibited`: the key is not the caller's or not a token object, or it was replaced by a newer version
    ///   that still exists.
    /// * `KeyTypeInconsistent`: it is a public key.
    /// * `KeySizeRange`: keys of this size can no longer be generated.
    /// * `AttributeReadOnly`: the usages left to the retired version would conflict with its earlier ones
    ///   ([`attacks::check_attribute_change`]).
    pub fn rotate(&self, access: Access<'_>, key: Handle) -> Result<RotatedKey> {
        self.create_key_version(access, key, Activation::Immediate { compromised: true })
    }

    /// As [`Token::rotate`], for a key that is not suspected to be compromised.
    pub fn rotate_routinely(&self, access: Access<'_>, key: Handle) -> Result<RotatedKey> {
        self.create_key_version(access, key, Activation::Immediate { compromised: false })
    }

    /// Creates a new version, and retries if another process changes the key at the same time.
    pub(crate) fn create_key_version(
        &self,
        access: Access<'_>,
        key: Handle,
        activation: Activation,
    ) -> Result<RotatedKey> {
        retry_on_conflict(|| self.try_create_key_version(access, key, activation))
    }

    fn try_create_key_version(
        &self,
        access: Access<'_>,
        handle: Handle,
        activation: Activation,
    ) -> Result<RotatedKey> {
        let (found, key) = self.resolve_and_authorize(access, Operation::Rotate, handle)?;
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let found = found.ok_or(Error::ActionProhibited)?;
        let mut others = self.find_own_key_versions(access, key.object())?;
        others.retain(|other| other.header.id != found.header.id);
        let named = NamedVersion {
            is_secret_key: key.class() == CKO_SECRET_KEY,
            is_retired: version::is_retired(key.object()),
        };
        let described: Vec<_> =
            others.iter().map(|other| describe_other_version(key.object(), other)).collect();
        let (also_retired, inherits_id) = match plan_rotation(activation, named, &described)? {
            RotationPlan::ReplaceRetired { compromised } => {
                return self.rotate_without_active(access, found, compromised);
            }
            RotationPlan::KeepPending(index) => return self.build_rotation_result(access, &others[index]),
            RotationPlan::AddPending => (None, false),
            RotationPlan::Replace { also_retired, inherits_id } => {
                self.check_may_retire(key.object())?;
                (Some(also_retired), inherits_id)
            }
        };
        let number = self.next_version_number(&found, &others)?;
        let (mut rotations, further_public_keys) = self.generate_next_version(access, login, found, &key)?;
        let mut replaced = Vec::new();
        match also_retired {
            None => self.label_as_pending(access, &key, &mut rotations)?,
            Some(indexes) => {
                replaced.extend(further_public_keys);
                replaced.extend(self.find_certificates(access, &key)?);
                for (_, other) in others.into_iter().enumerate().filter(|(index, _)| indexes.contains(index))
                {
                    self.check_may_retire(other.key.object())?;
                    replaced.extend(self.unretired_public_keys(access, &other.key)?);
                    replaced.push(other);
                }
            }
        }
        for rotation in &mut rotations {
            rotation.new.set(CKA_STRONGROOM_VERSION, Value::Ulong(number));
            if inherits_id {
                version::copy_cka_id_from_replaced_key(&mut rotation.new, key.object());
            }
            attacks::check_new_object(self.relaxed_rules(), &rotation.new)?;
        }
        let audit_entry =
            PendingAuditEntry::of(Event::Rotate).detail("from", key.id()).detail("version", number);
        self.store_version(access, login, audit_entry, &rotations, activation, &replaced)?;
        let mut index = self.index.write();
        let mut handles = rotations.iter().map(|rotation| index.get_or_assign_handle(rotation.id));
        let key = handles.next().ok_or(Error::GeneralError)?;
        Ok(RotatedKey { key, public: handles.next(), version: number })
    }

    fn check_may_retire(&self, key: &Object) -> Result<()> {
        attacks::check_attribute_change(self.relaxed_rules(), key, &version::retire(key))
    }

    /// No number is ever reused, whether of a pending version or of an active one that was deleted or dropped.
    fn next_version_number(&self, named: &DecryptedObject, others: &[DecryptedObject]) -> Result<u64> {
        let restrictions =
            self.load_key_restrictions(&*self.store()?, named.key.object(), named.header.id)?;
        let highest_recorded = restrictions.map_or(1, |restrictions| restrictions.highest_version_number());
        let existing = others.iter().chain([named]).map(|one| version::number(one.key.object()));
        Ok(1 + existing.fold(highest_recorded.max(1), u64::max))
    }

    fn label_as_pending(
        &self,
        access: Access<'_>,
        key: &Key,
        rotations: &mut [ObjectRotation],
    ) -> Result<()> {
        for rotation in rotations {
            let mut label = rotation.new.bytes(CKA_LABEL).to_vec();
            // Java puts the label on the certificate and not on the key, so fall back to the certificate's label.
            if label.is_empty()
                && let Some(certificate) = self.find_certificates(access, key)?.first()
            {
                label = certificate.key.object().bytes(CKA_LABEL).to_vec();
            }
            rotation.new.set(CKA_LABEL, Value::Bytes(self.pending_version_label(access, &label)?));
        }
        Ok(())
    }

    /// Stores the new version and retires what it replaces, in one transaction.
    fn store_version(
        &self,
        access: Access<'_>,
        login: &Arc<Login>,
        audit_entry: PendingAuditEntry,
        rotations: &[ObjectRotation],
        activation: Activation,
        replaced: &[DecryptedObject],
    ) -> Result<()> {
        let audit_entry = if activation == Activation::Pending {
            audit_entry.detail("begins", "beside")
        } else {
            audit_entry
        };
        let audit_entry =
            rotations.iter().fold(audit_entry, |audit_entry, rotation| audit_entry.object(rotation.id));
        let audit_entry =
            audit_entry.with_new_keys(rotations.iter().map(|rotation| (rotation.id, &rotation.new)));
        let [ObjectRotation { old: Some(old), id, new }, ..] = rotations else {
            return Err(Error::GeneralError);
        };
        self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            self.require_rotation_approval(change, login, old, replaced, activation)?;
            let audit_entry = audit_entry.with_key_approvers(change, [old.key.object()])?;
            change.audit(access.login, audit_entry)?;
            record_succession(change, old, new, *id, Some(activation))?;
            let number = version::number(old.key.object());
            replaced.iter().try_for_each(|other| retire_object(change, login, other, number))?;
            rotations.iter().try_for_each(|rotation| rotation.store(change, login, activation))
        })?;
        let mut index = self.lock_handles_for_change();
        index.invalidate_restrictions();
        let old_objects = rotations.iter().filter_map(|rotation| rotation.old.as_ref());
        old_objects.chain(replaced).for_each(|old| index.evict(old.header.id));
        Ok(())
    }

    /// Generates the next version's objects, private or secret key first. Also returns any additional public keys of
    /// the old version.
    fn generate_next_version(
        &self,
        access: Access<'_>,
        login: &Arc<Login>,
        found: DecryptedObject,
        key: &Key,
    ) -> Result<(Vec<ObjectRotation>, Vec<DecryptedObject>)> {
        match key.class() {
            CKO_SECRET_KEY => {
                let next = generate_next_secret_key(self.relaxed_rules(), key.object(), login)?;
                Ok((vec![ObjectRotation::new(Some(found), next)?], Vec::new()))
            }
            CKO_PRIVATE_KEY => {
                let mut public_keys = self.unretired_public_keys(access, key)?;
                let first = if public_keys.is_empty() { None } else { Some(public_keys.remove(0)) };
                let old = first.as_ref().map(|opened| opened.key.object());
                let (public, private) =
                    generate_next_key_pair(self.relaxed_rules(), old, key.object(), login)?;
                Ok((
                    vec![ObjectRotation::new(Some(found), private)?, ObjectRotation::new(first, public)?],
                    public_keys,
                ))
            }
            _ => Err(Error::KeyTypeInconsistent),
        }
    }
}

/// Records in the key's restrictions that a new version succeeds `old`. This retires all earlier versions, including
/// any restored from a backup later. `activation` is how the version was just created, or `None` when a pending version
/// is being activated.
pub(super) fn record_succession(
    change: &mut WriteTransaction<'_>,
    old: &DecryptedObject,
    new: &Object,
    id: Id,
    activation: Option<Activation>,
) -> Result<()> {
    // A pending version loses the users that its predecessor lacks, but a backup may still hold their grants.
    let mut dropped_users = change.grantees(id)?;
    let kept_users = change.grantees(old.header.id)?;
    dropped_users.retain(|user| !kept_users.contains(user));
    restrictions::update_for_owner(change, old, |key_restrictions, author| {
        let active = ActiveVersion { number: version::number(new), id: id.0 };
        match activation {
            Some(Activation::Immediate { compromised }) => {
                key_restrictions.rotate_immediately(author, active, compromised)
            }
            Some(Activation::Pending) => {}
            None => key_restrictions.finish_rotation(author, active),
        }
        let was_activated = activation != Some(Activation::Pending);
        key_restrictions
            .list_version(author, ListedVersion { number: active.number, id: id.0, was_activated });
        // A rotation lifts no revocation: neither the predecessor's, nor one that the version had while it was pending.
        let mut revoked = key_restrictions.revoked_users(old.header.id.0);
        if activation.is_none() {
            revoked.extend(key_restrictions.revoked_users(id.0));
            revoked.extend(dropped_users.iter().map(|user| user.0));
        }
        key_restrictions.inherit(author, old.header.id.0, id.0);
        for user in &revoked - &key_restrictions.revoked_users(id.0) {
            key_restrictions.record_sharing(author, user, false, Some(id.0));
        }
        key_restrictions.adopt_version_attributes(author, new, id.0);
        if activation.is_none() {
            key_restrictions.pin_version_attributes(author, new, id.0);
        }
        if was_activated && !version::is_retired(old.key.object()) {
            key_restrictions.pin_end_date(author, old.key.object(), old.header.id.0);
        }
    })
}

/// Retires a key, or renames a certificate, that belongs to the superseded version `number`.
pub(crate) fn retire_object(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    old: &DecryptedObject,
    number: u64,
) -> Result<()> {
    let mut object = old.key.object().clone();
    match old.key.class() {
        CKO_CERTIFICATE => version::add_version_suffix(&mut object, number),
        _ => object = version::retire_immediately(&object),
    }
    rewrite_object(change, login, old, &object, &[])
}

/// Writes the next revision of a record that was read earlier. Fails with a conflict if another process changed
/// it first.
pub(crate) fn rewrite_object(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    old: &DecryptedObject,
    next: &Object,
    sharing_changes: &[SharingChange],
) -> Result<()> {
    old.load_unchanged_record(change)?;
    let header = RecordHeader { version: old.header.version + 1, ..old.header };
    sharing::write_object(change, login, header, next, sharing_changes)
}

/// Returns the users that an object is shared with, excluding its owner.
pub(crate) fn shared_users(change: &mut WriteTransaction<'_>, header: &RecordHeader) -> Result<Vec<Id>> {
    let mut users = Vec::new();
    for grantee in change.grantees(header.id)? {
        if grantee != header.owner && change.user(grantee)?.is_some() {
            users.push(grantee);
        }
    }
    Ok(users)
}

impl ObjectRotation {
    fn new(old: Option<DecryptedObject>, mut new: Object) -> Result<ObjectRotation> {
        let id = Id::random()?;
        new.set(CKA_UNIQUE_ID, Value::Bytes(id.to_string().into_bytes()));
        new.set(CKA_STRONGROOM_MADE_AT, creation_timestamp());
        Ok(ObjectRotation { old, id, new })
    }

    /// Writes the old and the new version. Fails with a conflict if another process changed the old one first.
    fn store(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        activation: Activation,
    ) -> Result<()> {
        let mut shared = Vec::new();
        if let Some(old) = &self.old {
            shared = shared_users(change, &old.header)?;
            let object = old.key.object();
            let next = match activation {
                Activation::Immediate { .. } => version::retire_immediately(object),
                Activation::Pending => version::with_version_series_id(object),
            };
            rewrite_object(change, login, old, &next, &[])?;
        }
        let mut new = self.new.clone();
        match &self.old {
            Some(old) => closed::close_next_version(change, self.id, &mut new, old)?,
            None => closed::close_new_key(change, self.id, &mut new)?,
        }
        if !new.is_private() {
            new.set(CKA_STRONGROOM_OWNER, Value::Bytes(login.user.0.to_vec()));
        }
        let (kind, id, author) = (RecordKind::Object, self.id, change.token_id());
        let header = RecordHeader { kind, id, version: 1, epoch: 1, author, owner: Id::NONE, flags: 0 };
        sharing::write_object(change, login, header, &new, &[SharingChange::ShareWith(shared)])
    }
}

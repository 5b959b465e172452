//! Two-phase rotation of key pairs: the new version stays pending until it has a certificate, and then becomes active.
//!
//! Peers know a key pair by its certificate or public key, and a server that finds a new key next to an old certificate
//! fails to start. So the old key keeps signing, under its label, until the owner imports a certificate for the new
//! version or confirms that one exists elsewhere. Even then the old key can sign until the end of the next day, because
//! running programs keep the certificate that they loaded. A certificate that is expired, not yet valid or unreadable
//! does not finish a rotation.
//!
//! No attribute marks a version as pending. It is pending while an earlier version in its series is not
//! CKA_STRONGROOM_RETIRED. Every build understands that rule, which matters because a cluster can mix builds.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::restrictions::{first_version_id, load_for_series};
use crate::objects::rotation::{Activation, record_succession, retire_object, rewrite_object, shared_users};
use crate::objects::sharing::SharingChange;
use crate::objects::versions::certificate_search_template;
use crate::policy::{Operation, attacks};
use crate::records::object::{DecryptedObject, source_of};
use crate::records::user::ReadUsers;
use crate::transaction::{WriteDurability, retry_on_conflict};
use crate::{Access, Token};
use cryptoki_sys::*;
use std::collections::BTreeSet;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::der::{OCTET_STRING, element};
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_model::approval::acts;
use strongroom_model::key_state::date_days_from_now;
use strongroom_model::object::certificate::{CertificateStatus, strip_validity_suffix};
use strongroom_model::object::{AttributeType, Object, Value, restrictions, version};
use strongroom_model::token::{Handle, RotatedKey};
use strongroom_store::{ReadRecords, WriteTransaction};

/// Returns the modulus or EC point of a certificate or public key, encoded as in the private key's attributes. Returns
/// `None` for other key types.
pub(super) fn extract_public_key_attribute(object: &Object) -> Option<(AttributeType, Value)> {
    match pkcs8::decode_public(object.bytes(CKA_PUBLIC_KEY_INFO))? {
        PublicKey::Rsa(key) => Some((CKA_MODULUS, Value::Bytes(key.modulus))),
        PublicKey::Ec(_, point) | PublicKey::Edwards(_, point) => {
            Some((CKA_EC_POINT, Value::Bytes(element(OCTET_STRING, &[&point]))))
        }
        _ => None,
    }
}

/// Returns an attribute by which to search for a certificate's private key.
fn private_key_search_attribute(certificate: &Object) -> Option<(AttributeType, Value)> {
    extract_public_key_attribute(certificate).or_else(|| {
        let info = certificate.bytes(CKA_PUBLIC_KEY_INFO);
        let id = match pkcs8::decode_public(info) {
            // Rotation sets the `CKA_ID` of a new key pair version to the SHA-1 hash of its public key.
            Some(_) => Hash::Sha1.digest(pkcs8::public_bits(info)?).to_vec(),
            None => certificate.bytes(CKA_ID).to_vec(),
        };
        (!id.is_empty()).then_some((CKA_ID, Value::Bytes(id)))
    })
}

/// Returns the present status of a certificate, or `None` for another object.
fn certificate_status(object: &Object) -> Option<CertificateStatus> {
    (object.class() == CKO_CERTIFICATE)
        .then(|| CertificateStatus::of(object.bytes(CKA_VALUE), SystemTime::now()))
}

/// Returns the `CKA_ID` values that programs commonly derive from a certificate's key: the SHA-1 hash of the public
/// key, or (as NSS does) of the RSA modulus. Any other `CKA_ID` is assumed to be chosen by the user.
fn compute_conventional_key_ids(certificate: &Object) -> Vec<Vec<u8>> {
    let info = certificate.bytes(CKA_PUBLIC_KEY_INFO);
    let modulus = match pkcs8::decode_public(info) {
        Some(PublicKey::Rsa(key)) => Some(key.modulus),
        _ => None,
    };
    let values = [pkcs8::public_bits(info).map(<[u8]>::to_vec), modulus];
    values.into_iter().flatten().map(|value| Hash::Sha1.digest(&value)).collect()
}

/// Returns the names of the users who can use a key version, including its owner.
fn list_user_names(change: &WriteTransaction<'_>, version: &DecryptedObject) -> Result<BTreeSet<String>> {
    let id = version.header.id;
    let series = first_version_id(version.key.object(), id).unwrap_or(id);
    let recorded = load_for_series(change, series)?.unwrap_or_default();
    let mut names = BTreeSet::new();
    for grantee in change.grantees(id)? {
        if !recorded.is_share_revoked(grantee.0, id.0) {
            names.extend(change.user(grantee)?.map(|user| user.name));
        }
    }
    Ok(names)
}

/// A private key with its public keys and certificates.
struct KeyPairObjects {
    key: DecryptedObject,
    others: Vec<DecryptedObject>,
}

impl KeyPairObjects {
    fn all(&self) -> impl Iterator<Item = &DecryptedObject> {
        std::iter::once(&self.key).chain(&self.others)
    }

    fn label(&self) -> &[u8] {
        self.key.key.object().bytes(CKA_LABEL)
    }

    /// Returns the label that `object`, part of the new key version, inherits from the object of the same class in this
    /// (old) version. Returns `None` if `object` keeps its current label. `pending_label` is the new key's temporary
    /// label from before its activation.
    fn inherited_label(&self, object: &Object, pending_label: &[u8]) -> Option<Vec<u8>> {
        let plain_label = |object: &Object| {
            let label = object.bytes(CKA_LABEL);
            let text = str::from_utf8(label).ok().filter(|_| object.class() == CKO_CERTIFICATE);
            text.map_or(label, |text| strip_validity_suffix(text).as_bytes()).to_vec()
        };
        let same = self.all().find(|one| one.key.class() == object.class());
        let follows_key = object.class() == CKO_PUBLIC_KEY || plain_label(object) == pending_label;
        same.map(|one| plain_label(one.key.object())).or(follows_key.then(|| self.label().to_vec()))
    }

    fn has_valid_certificate(&self) -> bool {
        self.all().any(|one| certificate_status(one.key.object()) == Some(CertificateStatus::Valid))
    }
}

impl Token {
    /// Creates a pending version of a key pair. The old version keeps signing and keeps its label. If a pending version
    /// already exists, returns that one, or for a secret key fails with `ActionProhibited`. Other errors are as for
    /// [`Token::rotate`].
    pub fn prepare_rotation(&self, access: Access<'_>, key: Handle) -> Result<RotatedKey> {
        self.create_key_version(access, key, Activation::Pending)
    }

    /// Activates a key's pending version, which takes over the old version's labels and is shared with the same users.
    /// The old version can sign until the end of the next day. Fails with `ActionProhibited` if the caller does not own
    /// the key, or no version is pending.
    pub fn finish_rotation(&self, access: Access<'_>, key: Handle) -> Result<RotatedKey> {
        retry_on_conflict(|| self.try_finish_rotation(access, key))
    }

    fn try_finish_rotation(&self, access: Access<'_>, handle: Handle) -> Result<RotatedKey> {
        let (found, key) = self.resolve_and_authorize(access, Operation::Rotate, handle)?;
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        if version::is_retired(key.object()) {
            return Err(Error::ActionProhibited.because("this version is retired: its rotation is finished"));
        }
        let next = self.pending_versions_of(access, key.object())?.pop().ok_or(Error::ActionProhibited)?;
        let old = self.collect_key_pair_objects(access, found.ok_or(Error::ActionProhibited)?)?;
        let new = self.collect_key_pair_objects(access, next)?;
        let (from, to) = (version::number(key.object()), version::number(new.key.key.object()));
        let retired = version::retire_with_grace_period(key.object(), date_days_from_now(1));
        attacks::check_attribute_change(self.relaxed_rules(), key.object(), &retired)?;
        let lost_users = self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            self.require_keys_approval(change, login, [&old.key, &new.key], &acts::KEY_ROTATE, |act| {
                let how = format!("activate the pending version {to}, and retire version {from}");
                act.with("how", super::closed::describe_rotation(&how, &[&old.key, &new.key]))
            })?;
            let audit_entry =
                PendingAuditEntry::of(Event::Rotate).detail("from", key.id()).detail("version", to);
            change.audit(access.login, audit_entry.object(new.key.header.id))?;
            let users_before = &list_user_names(change, &old.key)? | &list_user_names(change, &new.key)?;
            let users = SharingChange::ShareWith(shared_users(change, &old.key.header)?);
            rewrite_object(change, login, &old.key, &retired, &[])?;
            for other in &old.others {
                match other.key.class() {
                    CKO_PUBLIC_KEY => {
                        let retired =
                            version::retire_with_grace_period(other.key.object(), date_days_from_now(1));
                        rewrite_object(change, login, other, &retired, &[])?;
                    }
                    _ => retire_object(change, login, other, from)?,
                }
            }
            for one in new.all() {
                // The new version must not inherit an end date that has already passed.
                let mut object = version::clear_expired_end_date(one.key.object(), date_days_from_now(0));
                if let Some(mut label) = old.inherited_label(&object, new.label()) {
                    if new.has_valid_certificate() && !label.is_empty() {
                        label.extend(
                            certificate_status(&object)
                                .map_or("", CertificateStatus::label_suffix)
                                .as_bytes(),
                        );
                    }
                    object.set(CKA_LABEL, Value::Bytes(label));
                }
                version::copy_cka_id_from_replaced_key(&mut object, key.object());
                if one.header.id != new.key.header.id {
                    rewrite_object(change, login, one, &object, &[])?;
                    continue;
                }
                // Restrictions placed on the old version in the meantime also apply to the new one.
                restrictions::copy_stricter_restrictions(
                    &version::clear_expired_end_date(key.object(), date_days_from_now(0)),
                    &mut object,
                );
                record_succession(change, &old.key, &object, one.header.id, None)?;
                rewrite_object(change, login, one, &object, std::slice::from_ref(&users))?;
            }
            Ok(&users_before - &list_user_names(change, &new.key)?)
        })?;
        {
            let mut index = self.lock_handles_for_change();
            index.invalidate_restrictions();
            old.all().chain(new.all()).for_each(|one| index.evict(one.header.id));
        }
        for name in lost_users {
            log::warn!(
                "{name} could use only one of the two versions, and cannot use the new one: to allow that, run \
                 `strongroom key share KEY {name} --only`"
            );
        }
        self.build_rotation_result(access, &new.key)
    }

    /// Returns the handles and version number of a key version, for its owner.
    pub(crate) fn build_rotation_result(
        &self,
        access: Access<'_>,
        version: &DecryptedObject,
    ) -> Result<RotatedKey> {
        let public = self.unretired_public_keys(access, &version.key)?;
        let mut index = self.index.write();
        Ok(RotatedKey {
            key: index.get_or_assign_handle(version.header.id),
            public: public.first().map(|public_key| index.get_or_assign_handle(public_key.header.id)),
            version: version::number(version.key.object()),
        })
    }

    /// Gives a new certificate its key's CKA_ID, by which programs match the two. A user-chosen id is left unchanged.
    pub(crate) fn assign_certificate_id(&self, access: Access<'_>, certificate: &mut Object) -> Result<()> {
        let (id, computed) = (certificate.bytes(CKA_ID), compute_conventional_key_ids(certificate));
        if !id.is_empty() && !computed.iter().any(|computed| computed == id) {
            return Ok(());
        }
        let Some(term) = private_key_search_attribute(certificate).filter(|(kind, _)| *kind != CKA_ID) else {
            return Ok(());
        };
        // The private key comes first, because any user can store its public key under another id.
        for class in [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
            for key in self.find_and_decrypt_token_objects(access, class, Some(&term))? {
                let key = key?.key;
                let id = key.object().bytes(CKA_ID);
                // SoftHSM2 chooses no id, so the drop-in does only where a rotation has chosen the key's.
                if !id.is_empty() && (self.config.drop_in.is_none() || version::number(key.object()) > 1) {
                    certificate.set(CKA_ID, Value::Bytes(id.to_vec()));
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Activates any pending versions that these new certificates certify. The certificates are already stored, so
    /// errors are only logged; `strongroom key rotate --finish` can complete the rotation later.
    pub(crate) fn activate_certified_keys(&self, access: Access<'_>, certificates: &[Object]) {
        for certificate in certificates {
            if let Err(error) = self.activate_key_for_certificate(access, certificate) {
                error.log();
                log::warn!(
                    "the certificate was imported, but its pending key version could not be activated: {}",
                    error.name()
                );
            }
        }
    }

    fn activate_key_for_certificate(&self, access: Access<'_>, certificate: &Object) -> Result<()> {
        let Some(term) = private_key_search_attribute(certificate) else { return Ok(()) };
        for key in self.find(access, &vec![(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)), term])? {
            if let Some(before) = self.find_predecessor(access, key)? {
                if self.resolve_handle(access, before)?.1.is_closed() {
                    log::warn!(
                        "the certificate's key is closed, so it stays a pending version until its approvers have signed \
                         `strongroom quorum request key rotate KEY --finish`"
                    );
                } else if certificate_status(certificate) == Some(CertificateStatus::Valid) {
                    self.finish_rotation(access, before)?;
                } else {
                    // Log at info level: the CLI prints warnings and already reports this case, so a warning would
                    // appear twice.
                    log::info!("the certificate is not valid today, so its key stays a pending version");
                }
                continue;
            }
            let key = self.resolve_handle(access, key)?.1;
            if self.has_active_predecessor(access, &key)? {
                log::warn!(
                    "{} is still pending: its owner can activate it with `strongroom key rotate KEY --finish`",
                    String::from_utf8_lossy(key.object().bytes(CKA_LABEL))
                );
            }
        }
        Ok(())
    }

    /// Returns whether the token has a certificate for a private key. Any user can import such a certificate, so the
    /// result must not be used to decide whether to activate a pending version.
    pub fn has_certificate(&self, access: Access<'_>, key: Handle) -> Result<bool> {
        let (_, key) = self.resolve_handle(access, key)?;
        let id = (CKA_ID, Value::Bytes(key.object().bytes(CKA_ID).to_vec()));
        let certificate = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)), id];
        let by_id = !key.object().bytes(CKA_ID).is_empty() && !self.find(access, &certificate)?.is_empty();
        let by_key =
            certificate_search_template(&key).map(|wanted| self.find(access, &wanted)).transpose()?;
        Ok(by_id || by_key.is_some_and(|found| !found.is_empty()))
    }

    fn collect_key_pair_objects(&self, access: Access<'_>, key: DecryptedObject) -> Result<KeyPairObjects> {
        let mut others = self.unretired_public_keys(access, &key.key)?;
        others.extend(self.find_certificates(access, &key.key)?);
        Ok(KeyPairObjects { key, others })
    }

    /// Returns a label for the pending version of a key labelled `label`. Only the caller's own objects can take one, or
    /// another user could keep the label that a script expects.
    pub(crate) fn pending_version_label(&self, access: Access<'_>, label: &[u8]) -> Result<Vec<u8>> {
        if label.is_empty() {
            return Ok(Vec::new());
        }
        let mut candidate = [label, b".next"].concat();
        for number in 2.. {
            let found = self.find(access, &vec![(CKA_LABEL, Value::Bytes(candidate.clone()))])?;
            // A search returns the caller's own objects first.
            let Some(first) = found.first() else { break };
            let (stored, _) = self.resolve_to_describe(access, *first)?;
            if stored
                .zip(access.login)
                .is_some_and(|(stored, login)| !source_of(&stored).is_stored_by(&login.user))
            {
                break;
            }
            candidate = [label, format!(".next-{number}").as_bytes()].concat();
        }
        Ok(candidate)
    }
}

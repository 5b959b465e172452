//! Renewal of a user's keys when they replace a temporary password.
//!
//! Someone who set a user's password, and has the token file and the seal key, may have copied the user keys and every
//! data key that those unwrap. So the first password that the user chooses generates new user keys, in the same
//! transaction. The user's own objects get new data keys. Data keys of objects shared with the user are rewrapped for
//! the new keys and flagged, so that the owner's next change to such an object replaces its data key too.
//!
//! With reset policy `keeps`, users do not have the reset key. They escrow their new keys under its public key, which
//! is in the token record.

use crate::Login;
use crate::audit::PendingAuditEntry;
use crate::objects::sharing::{self, rekey_required_term, rewrapped_term};
use crate::objects::trusted;
use crate::records::login::open_data_key;
use crate::records::resets::ShareholderStatus;
use crate::records::user::User;
use crate::records::user_keys::{UserKeys, encrypt_data_key_for};
use crate::resets::reset_key::{self, ResetKey};
use crate::resets::{approvals, shareholders};
use std::sync::Arc;
use strongroom_base::error::{Error, Result, succeeds_without_logging};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Object;
use strongroom_model::token::Role;
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// Returns whether the user's password is temporary, that is, set by someone else. For an officer under the password
/// reset policy `quorum`, the answer is stored in `shareholder_status`.
pub(crate) fn has_temporary_password(policy: ResetPolicy, user: &User) -> bool {
    match (policy, user.role) {
        (ResetPolicy::Quorum { .. }, Role::Officer) => {
            user.shareholder_status == ShareholderStatus::TemporaryPassword
        }
        _ => user.has_temporary_password,
    }
}

/// Updates a user's encryption keys when the user chooses a new password. If the previous password was temporary, or
/// `end_logins` is set, generates new keys, escrows them as the password reset policy requires, and returns them.
/// Returns `None` if the keys are unchanged.
///
/// If escrow is not possible, the keys are unchanged and the password still counts as temporary; with `end_logins` this
/// fails with `ActionProhibited`.
pub(crate) fn renew_keys_on_password_change(
    change: &mut WriteTransaction<'_>,
    policy: ResetPolicy,
    user: &mut User,
    login: &Login,
    end_logins: bool,
) -> Result<Option<UserKeys>> {
    let is_temporary = has_temporary_password(policy, user);
    let renews = is_temporary || end_logins;
    let keys = if renews { UserKeys::random()? } else { login.keys.clone() };
    let is_escrowed = match (policy, user.role) {
        // An auditor's keys protect nothing, so they are never escrowed.
        (_, Role::Auditor) => true,
        (ResetPolicy::Keeps, _) if renews => escrow_new_user_keys(change, user, login, &keys)?,
        // This user has no escrowed keys: the account was restored from a backup, and that backup's reset key (the
        // escrow key for password resets) no longer exists. Escrow the keys now.
        (ResetPolicy::Keeps, Role::User) if user.escrowed_keys.is_empty() => {
            succeeds_without_logging(|| reset_key::escrow_to_public_key(change, user, &keys))
        }
        (ResetPolicy::Quorum { threshold }, Role::User) => {
            match approvals::distribute_shares(change, user, &keys, threshold) {
                Ok(()) => true,
                // The password change must succeed even if too few officers are available to hold the Shamir shares
                // that escrow the new keys.
                Err(Error::ActionProhibited) if !end_logins => false,
                Err(error) => return Err(error),
            }
        }
        (ResetPolicy::Quorum { threshold }, Role::Officer) if is_temporary => {
            user.shareholder_status = shareholders::status_after_password_change(change, threshold)?;
            true
        }
        _ => true,
    };
    if end_logins && !is_escrowed {
        let reason = "has no usable reset key; to end all logins, have another officer reset the password";
        return Err(approvals::build_prohibited_error(&user.name, reason));
    }
    if !(renews && is_escrowed) {
        return Ok(None);
    }
    user.has_temporary_password = false;
    user.mark_keys_renewed();
    let holds_shares =
        !is_temporary && user.role == Role::Officer && matches!(policy, ResetPolicy::Quorum { .. });
    if change.member_id().is_some() || holds_shares {
        // Keep the user's old keys recoverable, because data may still be encrypted for them. Another host may use the
        // old keys until it receives this change. Also, an officer holds Shamir shares for resetting other users'
        // passwords, and each share stays encrypted for the officer's old keys until that user gets a new password.
        let earlier = user.earlier_keys.decrypt_history(login.user, &login.keys);
        user.earlier_keys.record_key_renewal(login.user, &login.keys, &earlier, &keys.public)?;
    }
    Ok(Some(keys))
}

/// Escrows the user's new keys, so that officers can reset the password without data loss (reset policy `keeps`).
/// Returns false if the user is an officer whose copy of the reset key (the escrow key) cannot be decrypted.
fn escrow_new_user_keys(
    change: &mut WriteTransaction<'_>,
    user: &mut User,
    login: &Login,
    keys: &UserKeys,
) -> Result<bool> {
    if user.role == Role::Officer {
        let Some(secret) = login.current_reset_key(user) else {
            log::warn!(
                "officer {} has no usable reset key, so their encryption keys were not renewed",
                user.name
            );
            return Ok(false);
        };
        ResetKey { secret, key_id: user.reset_key_id }.grant_to_officer(user, &keys.public)?;
        return Ok(true);
    }
    reset_key::escrow_to_public_key(change, user, keys)?;
    Ok(true)
}

/// The numbers of objects re-encrypted for a user's new keys.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReencryptionCounts {
    pub own: usize,
    pub shared: usize,
}

impl ReencryptionCounts {
    /// Adds the key renewal and these counts to an audit entry.
    pub(crate) fn add_to_audit_entry(&self, audit_entry: PendingAuditEntry) -> PendingAuditEntry {
        audit_entry.detail("keys", "renewed").detail("objects", self.own).detail("shares", self.shared)
    }
}

/// Re-encrypts all of a user's objects from the old keys to the new keys, which must already be in the user record.
///
/// Fails with `DeviceError` if an object is corrupt. The whole change is then rolled back, because an object left under
/// the old keys could never be decrypted again. With `skip_unreadable`, objects encrypted for keys that this host does
/// not have yet are skipped instead.
pub(crate) fn reencrypt_objects(
    change: &mut WriteTransaction<'_>,
    old: &Login,
    new: &Arc<Login>,
    skip_unreadable: bool,
) -> Result<ReencryptionCounts> {
    let mut counts = ReencryptionCounts::default();
    for id in change.objects_granted_to(old.user)? {
        match reencrypt_object(change, old, new, id, &mut counts) {
            Err(Error::DeviceError) if skip_unreadable => {}
            other => other?,
        }
    }
    Ok(counts)
}

/// Re-encrypts one object from the keys of `old` to those of `new`.
pub(crate) fn reencrypt_object(
    change: &mut WriteTransaction<'_>,
    old: &Login,
    new: &Arc<Login>,
    id: Id,
    counts: &mut ReencryptionCounts,
) -> Result<()> {
    let user_id = old.user;
    let (Some(record), Some(wrapped)) = (change.load(RecordKind::Object, id)?, change.load_key(id, user_id)?)
    else {
        return Ok(());
    };
    let data_key = open_data_key(old, id, &wrapped)?;
    if record.header.owner == user_id {
        let object = Object::decode(&change.decrypt_body(&record, BodyKey::Data(&data_key))?)?;
        let object = trusted::apply_trust(change, &record.header, object)?;
        let next = RecordHeader { version: record.header.version + 1, ..record.header };
        sharing::write_with_new_data_key(change, new, next, &object)?;
        counts.own += 1;
    } else {
        change.remove_key(id, user_id)?;
        // Another user owns this object. Wrap its data key with the public-key form used for grantees, so that the
        // object is still recognised as shared.
        change.put_key(id, user_id, &encrypt_data_key_for(&new.keys.public, id, user_id, &data_key)?)?;
        let terms = [rekey_required_term(), rewrapped_term(user_id, &new.keys.public)];
        change.add_terms(id, record.header.owner, &terms)?;
        counts.shared += 1;
    }
    Ok(())
}

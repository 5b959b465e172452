//! The rotation policy: decides whether a key's new version is pending or active, and reports the outcome.
//!
//! Programs hold data that the old version encrypted, and others know a key pair by its certificate or public key, which
//! may be in a file outside the token. So by default the old version stays active and the new one is pending.
//!
//! The token runs this policy as the single call `rotate_key`. It is written against the other [`Calls`], so that a client
//! can run it for an older service that lacks that call.

use super::attributes::{read_bool_attribute, read_bytes, read_display_name, read_text, read_value};
use super::key_stores;
use crate::admin::calls::Calls;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::key_state::date_days_from_now;
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SUSPENDED, Value,
};
use strongroom_model::rotation::{
    KeyVersionNames, NewVersionState, RotationMode, RotationOutcome, RotationReport,
};
use strongroom_model::token::{Handle, RotatedKey};

/// Implements [`Calls::rotate_key`] with the other calls of `token`.
pub fn decide_and_rotate(token: &dyn Calls, key: Handle, mode: RotationMode) -> Result<RotationOutcome> {
    if let Some(store) = key_stores::find_kms_store_using_credential(token, key)? {
        return Ok(RotationOutcome::KeyIsKmsCredential { store });
    }
    if read_bool_attribute(token, key, CKA_STRONGROOM_RETIRED)? {
        return rotate_retired_version(token, key, mode);
    }
    if let Some(active) = token.predecessor(key)? {
        return Ok(RotationOutcome::KeyIsPending { active: read_display_name(token, active)? });
    }
    let rotated = match (mode, token.successor(key)?) {
        (RotationMode::RetireNow, _) => token.rotate(key),
        (RotationMode::Finish, None) => return Ok(RotationOutcome::NoPendingVersion),
        (RotationMode::Finish, Some(_)) => token.finish_rotation(key),
        // A secret key already has a pending version. Report that instead of success, so that a scheduled rotation job
        // notices that nothing was rotated.
        (RotationMode::Routine { .. }, Some(pending)) if !is_key_pair(token, key)? => {
            return Ok(RotationOutcome::HasPendingVersion { pending: read_display_name(token, pending)? });
        }
        // The key pair's new version stays pending even if the token has a certificate for it. A certificate proves
        // nothing here, because any user can create one.
        (RotationMode::Routine { .. }, Some(_)) => token.prepare_rotation(key),
        (RotationMode::Routine { is_public_key_in_use }, None) => {
            match needs_pending_version(token, key)?.or(is_public_key_in_use) {
                Some(true) => token.prepare_rotation(key),
                Some(false) => token.rotate_routinely(key),
                None => return Ok(RotationOutcome::NeedsPublicKeyUse),
            }
        }
    };
    report_rotation(token, key, &rotated?, true)
}

/// Rotates a key starting from one of its retired versions. The token allows this only if the key's active version was
/// deleted, and `key` is the newest remaining version.
fn rotate_retired_version(token: &dyn Calls, key: Handle, mode: RotationMode) -> Result<RotationOutcome> {
    let rotated = match mode {
        RotationMode::Routine { .. } => token.rotate_routinely(key),
        RotationMode::RetireNow => token.rotate(key),
        RotationMode::Finish => return Ok(RotationOutcome::KeyIsRetired),
    };
    // For a closed key, the refusal may be for lack of approval, and its reason must reach the user.
    let is_closed = || read_bytes(token, key, CKA_STRONGROOM_APPROVERS).is_ok_and(|lines| !lines.is_empty());
    match rotated {
        Err(error) if error == Error::ActionProhibited && !is_closed() => {
            error.log();
            Ok(RotationOutcome::KeyIsRetired)
        }
        rotated => report_rotation(token, key, &rotated?, false),
    }
}

/// Returns whether a rotation must create the key's new version as pending instead of active. Returns `None` if the
/// user must decide, which is the case for a signing key that has no certificate in the token.
fn needs_pending_version(token: &dyn Calls, key: Handle) -> Result<Option<bool>> {
    if !is_key_pair(token, key)? {
        // The AWS KMS proxy decrypts with the version that encrypted, so its keys can be rotated at once.
        return Ok(Some(!key_stores::is_used_by_kms(token, key)?));
    }
    Ok((!read_bool_attribute(token, key, CKA_SIGN)? || token.is_certified(key)?).then_some(true))
}

fn is_key_pair(token: &dyn Calls, key: Handle) -> Result<bool> {
    Ok(read_value(token, key, CKA_CLASS)? == Value::Ulong(CKO_PRIVATE_KEY))
}

/// Builds the report of a rotation, which describes the old and the new key version. `was_active` is false if `old` was
/// already retired before the rotation.
fn report_rotation(
    token: &dyn Calls,
    old: Handle,
    rotated: &RotatedKey,
    was_active: bool,
) -> Result<RotationOutcome> {
    let (new, today) = (rotated.key, date_days_from_now(0));
    let (is_key_pair, old_end_date) = (is_key_pair(token, old)?, read_end_date(token, old)?);
    let state = if read_bool_attribute(token, old, CKA_STRONGROOM_RETIRED)? {
        let is_in_grace_period = old_end_date >= Some(today) && can_protect_new_data(token, old)?;
        let grace_period_end = old_end_date.filter(|_| is_in_grace_period);
        NewVersionState::Active { grace_period_end, replaces_active_version: was_active }
    } else {
        NewVersionState::Pending { has_certificate: is_key_pair && token.is_certified(new)? }
    };
    Ok(RotationOutcome::Rotated(RotationReport {
        old: read_key_version_names(token, old)?,
        new: read_key_version_names(token, new)?,
        version: rotated.version,
        state,
        is_key_pair,
        is_suspended: read_bool_attribute(token, new, CKA_STRONGROOM_SUSPENDED)?,
        replaces_expired_version: old_end_date.is_some_and(|end| end < today)
            && read_end_date(token, new)?.is_none(),
        // Private keys have no CKA_TRUSTED attribute, so a read error counts as false.
        was_trusted: read_bool_attribute(token, old, CKA_TRUSTED).unwrap_or(false),
    }))
}

fn read_key_version_names(token: &dyn Calls, key: Handle) -> Result<KeyVersionNames> {
    Ok(KeyVersionNames {
        display_name: read_display_name(token, key)?,
        key_id: read_bytes(token, key, CKA_ID)?,
        unique_id: read_text(token, key, CKA_UNIQUE_ID)?,
    })
}

fn read_end_date(token: &dyn Calls, key: Handle) -> Result<Option<[u8; 8]>> {
    match read_value(token, key, CKA_END_DATE)? {
        Value::Date(date) => Ok(date),
        _ => Ok(None),
    }
}

/// Returns whether a key can sign, encrypt, wrap or encapsulate.
fn can_protect_new_data(token: &dyn Calls, key: Handle) -> Result<bool> {
    let usages = vec![CKA_SIGN, CKA_SIGN_RECOVER, CKA_ENCRYPT, CKA_WRAP, CKA_ENCAPSULATE];
    Ok(token.attributes(key, usages)?.contains(&Ok(Value::Bool(true))))
}

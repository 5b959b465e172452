//! Key escrow under the token's reset key R (policy `keeps`). Users' keys are encrypted under R and every officer can
//! decrypt R, so a forgotten password loses no keys. Officers' keys are never escrowed: otherwise a deleted officer
//! could decrypt the next reset key.
//!
//! Deleting an officer rotates the reset key. Partitioned hosts may each rotate it, or write a user record
//! concurrently, so each record identifies its reset key and officers retain the earlier ones. When an officer logs in,
//! keys escrowed under an earlier reset key are moved to the current one (`accounts/reconciliation.rs`). That repair
//! never encrypts to a stored reset public key, and never gives an officer a reset key: anyone who can write the file
//! could have planted that public key or that officer.

use crate::Login;
use crate::records::earlier_keys::UnlinkedKeys;
use crate::records::resets::{RESET_PUBLIC_KEY_FIELD, ResetKeyId};
use crate::records::token::{ReadTokenRecord, WriteTokenRecord};
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::{self, UserKeys};
use crate::resets::approvals;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Value;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, RecordKind, WriteTransaction};

/// How many earlier reset keys (escrow keys for password resets) an officer keeps.
const MAX_FORMER_RESET_KEYS: usize = 16;

pub(crate) struct ResetKey {
    pub secret: Secret,
    pub key_id: ResetKeyId,
}

impl ResetKey {
    /// Generates a token's first reset key, under which users' keys are escrowed for password resets.
    pub(crate) fn generate_first() -> Result<ResetKey> {
        Ok(ResetKey { secret: Secret::random(32)?, key_id: ResetKeyId::default() })
    }

    fn generate_next(key_id: ResetKeyId) -> Result<ResetKey> {
        let secret = Secret::random(32)?;
        let key_id = key_id.next(user_keys::reset_public_key(&secret));
        Ok(ResetKey { secret, key_id })
    }

    /// Stores the reset key in an officer's record, encrypted to their public key. An officer's own keys are never
    /// escrowed: a holder of the reset key could copy them, and use them to decrypt the next reset key.
    pub(crate) fn grant_to_officer(&self, officer: &mut User, public: &[u8; 32]) -> Result<()> {
        let former =
            std::mem::replace(&mut officer.reset_key, UserKeys::encrypt_reset_key(public, &self.secret)?);
        let key_id = std::mem::replace(&mut officer.reset_key_id, self.key_id);
        officer.keep_former_reset_key(key_id, former);
        Ok(())
    }

    /// Escrows a user's keys under this reset key (the escrow key for password resets).
    ///
    /// Wrapping keys with the secret reset key marks them as authentic. Keys that were previously encrypted only to a
    /// reset public key are not known to be authentic, so they are again encrypted to the public key.
    pub(crate) fn escrow_user_keys(&self, user: &mut User, keys: &UserKeys) -> Result<()> {
        let is_authenticated =
            user.escrowed_keys.is_empty() || user_keys::is_under_reset_key(&user.escrowed_keys);
        user.escrowed_keys = match is_authenticated {
            true => keys.wrap_for_reset(&self.secret)?,
            false => keys.encrypt_for_reset(&user_keys::reset_public_key(&self.secret))?,
        };
        user.reset_key_id = self.key_id;
        Ok(())
    }

    /// Recovers a user's escrowed keys. Fails with `ActionProhibited` if they are under another reset key, and with
    /// `DeviceError` if decryption fails.
    pub(crate) fn recover_keys(&self, user: &User) -> Result<UserKeys> {
        UserKeys::unwrap_for_reset(&self.secret, &user.escrowed_keys, user.public).map_err(|_| {
            if user.reset_key_id == self.key_id {
                return Error::DeviceError.because(format_args!("{}'s escrowed keys cannot be decrypted for the password reset", user.name));
            }
            Error::ActionProhibited.because(format_args!(
                "{}'s keys are encrypted under a different reset key than this officer has: either a change from \
                 another host has not been replicated yet, or another officer has that key and can pass it on by \
                 resetting this officer's password",
                user.name
            ))
        })
    }
}

impl Login {
    /// Decrypts a reset key (the escrow key for password resets) that was encrypted for this officer. Returns `None` if
    /// none of the officer's keys decrypts it.
    fn decrypt_stored_reset_key(&self, record: &User, sealed: &[u8]) -> Option<Secret> {
        let take = |keys: &UserKeys| keys.decrypt_reset_key(sealed).ok();
        // Try the officer's earlier keys too: a host that had not yet received the officer's new keys may have
        // encrypted the reset key for the old ones.
        take(&self.keys)
            .or_else(|| record.earlier_keys.decrypt_history(self.user, &self.keys).iter().find_map(take))
    }

    /// Decrypts the current reset key (the escrow key for password resets) from the officer's record.
    pub(crate) fn current_reset_key(&self, record: &User) -> Option<Secret> {
        self.decrypt_stored_reset_key(record, &record.reset_key)
    }

    pub(crate) fn former_reset_keys(&self, record: &User) -> Vec<ResetKey> {
        let open = |(key_id, sealed): &(ResetKeyId, Vec<u8>)| {
            self.decrypt_stored_reset_key(record, sealed).map(|secret| ResetKey { secret, key_id: *key_id })
        };
        record.former_reset_keys.iter().filter_map(open).collect()
    }
}

impl User {
    /// Returns whether the user's current keys were wrapped with one of these secret reset keys, which proves that they
    /// are authentic.
    pub(crate) fn is_authenticated_by(&self, reset: &[ResetKey]) -> bool {
        let opens = |reset: &ResetKey| {
            UserKeys::unwrap_for_reset(&reset.secret, &self.escrowed_keys, self.public).is_ok()
        };
        user_keys::is_under_reset_key(&self.escrowed_keys) && reset.iter().any(opens)
    }

    /// Adds recoverable earlier keys to the user's key history like [`User::link_keys_using_reset_key`], but only if a reset
    /// key authenticates the user's current keys. Otherwise this is left to the user's next login.
    pub(crate) fn link_if_authenticated(&mut self, reset: &[ResetKey]) -> Result<bool> {
        if self.is_authenticated_by(reset) { self.link_keys_using_reset_key(reset) } else { Ok(false) }
    }

    /// Decrypts the user's unlinked earlier keys with these reset keys, and re-encrypts them for the user's current
    /// keys. Returns whether any were decrypted. Call this only on an officer's explicit request, because anyone who
    /// can write the file could have replaced the user's current keys.
    pub(crate) fn link_keys_using_reset_key(&mut self, reset: &[ResetKey]) -> Result<bool> {
        let open = |one: &UnlinkedKeys| {
            let with = |reset: &ResetKey| {
                UserKeys::unwrap_for_reset(&reset.secret, &one.escrowed_keys, one.public).ok()
            };
            reset.iter().find_map(with)
        };
        let found: Vec<UserKeys> = self.earlier_keys.unlinked.iter().filter_map(open).collect();
        found
            .iter()
            .try_for_each(|keys| self.earlier_keys.link_recovered_keys(self.header.id, &self.public, keys))?;
        Ok(!found.is_empty())
    }

    /// Stores an earlier reset key in an officer's record, in addition to the current one.
    pub(crate) fn keep_former_reset_key(&mut self, key_id: ResetKeyId, sealed: Vec<u8>) {
        let known =
            key_id == self.reset_key_id || self.former_reset_keys.iter().any(|(one, _)| *one == key_id);
        if !known && !sealed.is_empty() {
            self.former_reset_keys.push((key_id, sealed));
            self.former_reset_keys.sort_by_key(|(key_id, _)| std::cmp::Reverse(*key_id));
            self.former_reset_keys.truncate(MAX_FORMER_RESET_KEYS);
        }
    }
}

/// Decrypts the reset key (the escrow key for password resets) from the officer's record. Fails with `UserNotLoggedIn`
/// if the officer's keys cannot decrypt it.
pub(crate) fn load_reset_key(change: &mut WriteTransaction<'_>, officer: &Login) -> Result<ResetKey> {
    let user = change.user(officer.user)?.ok_or(Error::UserNotLoggedIn)?;
    let secret = officer.current_reset_key(&user).ok_or(Error::UserNotLoggedIn)?;
    Ok(ResetKey { secret, key_id: user.reset_key_id })
}

/// Escrows a user's keys for password resets by encrypting them to the escrow public key in the token record. No secret
/// is needed.
pub(crate) fn escrow_to_public_key(
    change: &mut WriteTransaction<'_>,
    user: &mut User,
    keys: &UserKeys,
) -> Result<()> {
    let (_, fields) = change.token_record()?;
    let public = fields.bytes(RESET_PUBLIC_KEY_FIELD).try_into();
    let public = public.map_err(|_| {
        Error::DeviceError.because(
            "the token's public reset key, which escrows users' keys for password resets, is not available",
        )
    })?;
    user.escrowed_keys = keys.encrypt_for_reset(public)?;
    user.reset_key_id = ResetKeyId::of(&fields);
    Ok(())
}

/// Stores the public key of the first reset key in the token record.
pub(crate) fn store_reset_public_key(change: &mut WriteTransaction<'_>, reset: &Secret) -> Result<()> {
    change.set_token_field(
        RESET_PUBLIC_KEY_FIELD,
        Some(Value::Bytes(user_keys::reset_public_key(reset).to_vec())),
    )
}

/// Prepares the deletion of an officer, so that no secret they may have copied protects later data. With policy
/// `keeps`, this rotates the reset key and escrows every user's keys under the new one, which takes seconds for ten
/// thousand users.
pub(crate) fn prepare_officer_deletion(
    change: &mut WriteTransaction<'_>,
    acting: &Login,
    deleted_officer: &User,
    policy: ResetPolicy,
) -> Result<()> {
    match policy {
        ResetPolicy::Quorum { threshold } => approvals::withdraw_officer(change, deleted_officer, threshold),
        ResetPolicy::Destroys => Ok(()),
        ResetPolicy::Keeps => {
            let old = load_reset_key(change, acting)?;
            let (header, mut fields) = change.token_record()?;
            if old.key_id < ResetKeyId::of(&fields) {
                return Err(Error::ActionProhibited.because(format_args!(
                    "officer {} has an outdated reset key: another officer can provide the current one by \
                     resetting that officer's password",
                    acting.name
                )));
            }
            let new = ResetKey::generate_next(old.key_id)?;
            new.key_id.write_to(&mut fields);
            change.put_token_record(header, &fields)?;
            for header in change.list(RecordKind::User)? {
                match change.user(header.id)?.filter(|user| user.header.id != deleted_officer.header.id) {
                    Some(user) => move_to_new_reset_key(change, user, &old, &new)?,
                    None => continue,
                }
            }
            Ok(())
        }
    }
}

fn move_to_new_reset_key(
    change: &mut WriteTransaction<'_>,
    mut user: User,
    old: &ResetKey,
    new: &ResetKey,
) -> Result<()> {
    if user.role == Role::Officer {
        let public = user.public;
        new.grant_to_officer(&mut user, &public)?;
    } else {
        user.link_if_authenticated(std::slice::from_ref(old))?;
        match old.recover_keys(&user) {
            Ok(keys) => new.escrow_user_keys(&mut user, &keys)?,
            Err(_) => {
                log::warn!(
                    "{}'s escrowed keys cannot be decrypted, so they were not moved to the new reset key",
                    user.name
                )
            }
        }
    }
    user.save(change)
}

/// Moves a user record imported from a backup or another cluster to the current reset key (policy `keeps`). `old` is
/// the source's reset key, if known. Returns whether the record changed; the caller saves it.
///
/// An officer receives the current reset key. A user's keys are escrowed under it; if they cannot be decrypted, their
/// escrow is removed, because a former officer may have kept the old reset key.
pub(crate) fn rekey_imported_user(
    change: &mut WriteTransaction<'_>,
    acting: &Login,
    policy: ResetPolicy,
    old: Option<&Secret>,
    user: &mut User,
) -> Result<bool> {
    if policy != ResetPolicy::Keeps {
        return Ok(false);
    }
    let new = load_reset_key(change, acting)?;
    let other = user.reset_key_id != new.key_id;
    if user.role == Role::Officer {
        let other = other || old.is_none_or(|old| *old != new.secret);
        if other {
            let public = user.public;
            new.grant_to_officer(user, &public)?;
        }
        return Ok(other);
    }
    if user.escrowed_keys.is_empty() {
        return Ok(false);
    }
    if new.recover_keys(user).is_ok() {
        user.reset_key_id = new.key_id;
        return Ok(other);
    }
    match old.and_then(|old| UserKeys::unwrap_for_reset(old, &user.escrowed_keys, user.public).ok()) {
        Some(keys) => new.escrow_user_keys(user, &keys)?,
        None => {
            log::warn!(
                "{}: officer {} does not have the reset key that protects this user's keys, so no officer can \
                 reset the password until {0} changes it",
                user.name,
                acting.name
            );
            user.escrowed_keys.clear();
        }
    }
    Ok(true)
}

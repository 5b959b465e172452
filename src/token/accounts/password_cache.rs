//! The per-process password cache, which lets all but a user's first login skip Argon2id.

use crate::accounts::failures::FailureCounter;
use crate::audit::failure_source::FailureSource;
use crate::audit_log::logins::RecentAuditEvents;
use crate::records::login::{CorrectPassword, Login};
use crate::records::user::{FailureTag, User};
use crate::records::user_keys::{self, KdfParams, UserKeys};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_crypto::hash::Hmac;
use strongroom_model::Id;

/// How many wrong passwords are remembered for each user.
const MAX_CACHED_WRONG_PASSWORDS: usize = 8;

/// Caches correct passwords: each user's KEK, with the credential version that it belongs to. The KEK is encrypted
/// under a key derived from the password and a random per-process key.
#[derive(Default)]
pub(crate) struct PasswordCache {
    process_key: Option<Secret>,
    correct_passwords: HashMap<Id, CorrectPassword>,
    /// The KEKs of the most recent wrong passwords, so that a retry loop with a stale PIN does not run Argon2id each
    /// time.
    wrong_passwords: HashMap<Id, VecDeque<(KdfParams, Vec<u8>)>>,
    /// Each user's encrypted keys and public key, once verified to match.
    verified_keys: HashMap<Id, (Vec<u8>, [u8; 32])>,
    logins: Vec<Weak<Login>>,
    /// Failed logins that could not be written to the token file yet.
    unwritten: HashMap<UnwrittenFailuresKey, Vec<FailureTag>>,
    /// Each user's logout counter (incremented to invalidate all of their logins), with the token file's data version
    /// at the time of reading.
    pub(crate) logouts: HashMap<Id, (i64, u64)>,
    pub(crate) recent: RecentAuditEvents,
}

/// Identifies a group of failed logins that are not stored yet: the user id, the `strictness` value in the user's
/// record header, and the source of the attempts. An unlock or a new password changes `strictness`, so earlier failures
/// no longer count.
type UnwrittenFailuresKey = (Id, u32, Option<FailureSource>);

fn unwritten_failures_key(counter: &FailureCounter) -> UnwrittenFailuresKey {
    (counter.user.header.id, counter.user.header.strictness(), counter.source())
}

impl PasswordCache {
    /// Clears all cached passwords. Logins stay registered, so that they can still be ended.
    pub(crate) fn clear_passwords(&mut self) {
        *self = PasswordCache { logins: std::mem::take(&mut self.logins), ..PasswordCache::default() };
    }

    fn derive_cache_key(process_key: &Secret, user: Id, password: &[u8]) -> Secret {
        Secret::from(&Hmac::sha256(process_key, &[&user.0, password])[..])
    }

    /// Returns the cached KEK, if this password was verified before and has not been changed since.
    pub(crate) fn cached_kek(&self, user: &User, password: &[u8]) -> Option<Secret> {
        let known = self.correct_passwords.get(&user.header.id)?;
        if known.credential_version != user.credential_version {
            return None;
        }
        self.unseal_kek(user, password, &known.sealed_kek)
    }

    fn unseal_kek(&self, user: &User, password: &[u8], sealed: &[u8]) -> Option<Secret> {
        let key = Self::derive_cache_key(self.process_key.as_ref()?, user.header.id, password);
        user_keys::unwrap(&key, b"verifier", sealed).ok()
    }

    /// Returns the user's keys of that time, if this is a login's password and it has been changed since. `replaced` is
    /// that login's `replaced_password`.
    pub(super) fn keys_of_replaced_password(
        &self,
        user: &User,
        password: &[u8],
        replaced: Option<&CorrectPassword>,
    ) -> Option<UserKeys> {
        let known = replaced
            .or(self.correct_passwords.get(&user.header.id))
            .filter(|known| known.wrapped_keys != user.wrapped_keys)?;
        let kek = self.unseal_kek(user, password, &known.sealed_kek)?;
        UserKeys::unwrap(&kek, &known.wrapped_keys).ok()
    }

    /// Returns the cached KEK of a wrong password, for the user's current salt and KDF cost.
    pub(crate) fn cached_kek_for_wrong_password(&self, user: &User, password: &[u8]) -> Option<Secret> {
        let key = Self::derive_cache_key(self.process_key.as_ref()?, user.header.id, password);
        let mut current =
            self.wrong_passwords.get(&user.header.id)?.iter().filter(|one| one.0 == user.kdf_params);
        current.find_map(|(_, sealed)| user_keys::unwrap(&key, b"verifier", sealed).ok())
    }

    /// Caches a correct password. Returns true unless this process has already cached the user's current password.
    pub(crate) fn cache_correct_password(
        &mut self,
        user: &User,
        password: &[u8],
        kek: &Secret,
    ) -> Result<bool> {
        let known = CorrectPassword {
            credential_version: user.credential_version,
            sealed_kek: self.encrypt_kek(user, password, kek)?,
            wrapped_keys: user.wrapped_keys.clone(),
        };
        let Some(before) = self.correct_passwords.insert(user.header.id, known) else { return Ok(true) };
        for login in self.logins().iter().filter(|login| login.user == user.header.id) {
            login.replaced_password.get_or_init(|| before.clone());
        }
        Ok(before.credential_version != user.credential_version)
    }

    pub(crate) fn cache_wrong_password(&mut self, user: &User, password: &[u8], kek: &Secret) -> Result<()> {
        let sealed = self.encrypt_kek(user, password, kek)?;
        let wrong = self.wrong_passwords.entry(user.header.id).or_default();
        wrong.push_front((user.kdf_params, sealed));
        wrong.truncate(MAX_CACHED_WRONG_PASSWORDS);
        Ok(())
    }

    fn encrypt_kek(&mut self, user: &User, password: &[u8], kek: &Secret) -> Result<Vec<u8>> {
        let process_key = match &mut self.process_key {
            Some(process_key) => process_key,
            none => none.insert(Secret::random(32)?),
        };
        user_keys::wrap(&Self::derive_cache_key(process_key, user.header.id, password), b"verifier", kek)
    }

    /// Decrypts the user's keys with the KEK of the correct password.
    pub(crate) fn decrypt_user_keys(&self, user: &User, kek: &Secret) -> Result<UserKeys> {
        match self.verified_keys.get(&user.header.id) {
            Some((wrapped, public)) if *wrapped == user.wrapped_keys && *public == user.public => {
                UserKeys::unwrap_with_public_key(kek, wrapped, *public)
            }
            _ => {
                UserKeys::unwrap(kek, &user.wrapped_keys).and_then(|keys| keys.check_public_key(&user.public))
            }
        }
    }

    /// Records that a user's encrypted keys match the public key in their record.
    pub(crate) fn mark_keys_verified(&mut self, user: &User) {
        self.verified_keys.insert(user.header.id, (user.wrapped_keys.clone(), user.public));
    }

    /// The logins that are still in use.
    pub(crate) fn logins(&self) -> Vec<Arc<Login>> {
        self.logins.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn register_login(&mut self, login: &Arc<Login>) {
        self.logins.retain(|login| login.strong_count() > 0);
        self.logins.push(Arc::downgrade(login));
    }

    /// Removes and returns the failed logins that have not been written to the token file yet.
    pub(super) fn take_unwritten_failures(&mut self, counter: &FailureCounter) -> Vec<FailureTag> {
        self.unwritten.remove(&unwritten_failures_key(counter)).unwrap_or_default()
    }

    pub(super) fn count_unwritten_failures(&self, counter: &FailureCounter) -> usize {
        self.unwritten.get(&unwritten_failures_key(counter)).map_or(0, Vec::len)
    }

    pub(super) fn add_unwritten_failures(
        &mut self,
        counter: &FailureCounter,
        tags: impl IntoIterator<Item = FailureTag>,
    ) {
        for tag in tags.into_iter().filter(|tag| !counter.is_already_counted(*tag)) {
            let unwritten = self.unwritten.entry(unwritten_failures_key(counter)).or_default();
            if !unwritten.contains(&tag) {
                unwritten.push(tag);
            }
        }
    }
}

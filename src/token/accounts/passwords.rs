//! Password verification: PIN formats, counting of failed logins, and lockout. `docs/specification/passwords.md` describes the rules
//! for users.

use crate::accounts::administrators::Refusal;
use crate::accounts::failures::{self, FailureCounter};
use crate::audit::{AuditPrincipal, Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::audit_log::logins::{AuthenticationMethod, build_login_failed_entry};
use crate::records::login::{audit_principal, check_login_valid};
use crate::records::user::{FailureTag, ReadUsers, User};
use crate::records::user_keys::UserKeys;
use crate::transaction::{WriteDurability, is_transient_write_error};
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, Store, WriteTransaction, sync_lock};

/// A password attempt after key derivation. It holds the key-encryption key (KEK) derived from the password, and any
/// earlier user keys that the password decrypts.
pub(super) struct PasswordAttempt {
    pub(crate) kek: Secret,
    /// Older keys of the user that this password decrypts, for example from a partitioned host. They are "unlinked":
    /// not yet encrypted under the user's current keys.
    unlinked: Vec<UserKeys>,
    /// Whether this is the user's first correct password in this process.
    first: bool,
    /// Whether the KEK came from the cache, so that no time was spent in the KDF.
    from_cache: bool,
}

/// The result of checking a password inside a transaction.
enum PasswordVerdict {
    Correct(UserKeys),
    Wrong,
    /// The password is wrong, and the same password has already been counted as a failure.
    Repeated,
    /// The password is one of the user's former passwords: it decrypts older user keys that the current keys do not
    /// give access to yet. It is not a guess, so it does not count as a failure.
    Former,
    /// The password was changed or the user was locked while this attempt was being checked.
    Changed,
}

impl Token {
    /// Splits a PIN of the form `user:password`. If the prefix is not the name of an existing user, the whole PIN is
    /// the password.
    pub(crate) fn split_pin<'a>(&self, store: &Store, pin: &'a [u8]) -> Result<(Option<User>, &'a [u8])> {
        let Some((name, password)) = self.split_at_colon(pin) else {
            return Ok((None, pin));
        };
        let Ok(name) = std::str::from_utf8(name) else { return Ok((None, pin)) };
        Ok(match store.user_named(name)? {
            Some(user) => (Some(user), password),
            None => (None, pin),
        })
    }

    /// A PIN of the drop-in never names a user, because it was chosen for SoftHSM2.
    pub(super) fn split_at_colon<'a>(&self, pin: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let colon = pin.iter().position(|byte| *byte == b':').filter(|_| self.config.drop_in.is_none())?;
        Some((&pin[..colon], &pin[colon + 1..]))
    }

    /// Returns the PIN of a user with this password. It names the user, so that a colon inside the password is not mistaken
    /// for the separator, except in the drop-in.
    pub fn format_pin(&self, user: &str, password: &[u8]) -> Secret {
        match self.config.drop_in {
            Some(_) => Secret::from(password),
            None => Secret::from([user.as_bytes(), b":", password].concat()),
        }
    }

    pub(super) fn strip_user_name<'a>(&self, pin: &'a [u8], user: &str) -> &'a [u8] {
        self.split_at_colon(pin)
            .filter(|(name, _)| *name == user.as_bytes())
            .map_or(pin, |(_, password)| password)
    }

    /// Like [`Token::split_pin`], for authentication. A user who is not on the calling client's allowlist is treated as
    /// nonexistent, so that a client cannot enumerate users.
    pub(super) fn split_pin_for_login<'a>(
        &self,
        store: &Store,
        pin: &'a [u8],
    ) -> Result<(Option<User>, &'a [u8])> {
        Ok(match self.split_pin(store, pin)? {
            (Some(user), _) if !self.is_user_allowed(&user.name) => (None, pin),
            named => named,
        })
    }

    /// Logs a user in. A wrong password is counted in the store. Fails with `PinIncorrect`, `PinLocked` or
    /// `UserPinNotInitialized`.
    ///
    /// Without `name`, the PIN may have the form `user:password`. If the prefix is not an existing user's name, the
    /// whole PIN is taken as the password of the slot's default user.
    pub fn log_in(&self, role: Role, name: Option<&str>, pin: &[u8]) -> Result<Arc<Login>> {
        let login = self.authenticate(role, name, pin, Some(Event::Login))?;
        self.run_post_login_tasks(&login)?;
        Ok(login)
    }

    /// Recovers older keys of the logged-in user that are protected by a former password, for example after a restore
    /// or a network partition. They are re-encrypted under the user's current keys.
    ///
    /// Fails with `PinIncorrect` if the former password decrypts no keys. Fails with `ActionProhibited` while the
    /// current password is temporary, because the person who set it must not obtain the older keys.
    pub fn link_keys_by_former_password(&self, access: Access<'_>, former: &[u8]) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let store = self.store()?;
        let user = store.user(login.user)?.ok_or(Error::UserNotLoggedIn)?;
        if user.has_temporary_password {
            return Err(Error::ActionProhibited.because(
                "the current password is a temporary one that someone else set: choose one of your own first",
            ));
        }
        let found = self.decrypt_unlinked_keys(&store, &user, former);
        if found.is_empty() {
            // A wrong guess does not count towards lockout, but must leave a trace.
            let reason = "this former password does not decrypt any data that needs to be recovered";
            return self.reject_login(&store, &user, Error::PinIncorrect.because(reason));
        }
        self.write(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, login)?;
            let mut user = change.user(login.user)?.ok_or(Error::UserNotLoggedIn)?;
            found.iter().try_for_each(|keys| {
                user.earlier_keys.link_recovered_keys(login.user, &login.keys.public, keys)
            })?;
            user.save(change)?;
            change.audit(
                Some(login),
                PendingAuditEntry::of(Event::FormerPasswordUsed).user(user.audit_principal()),
            )
        })?;
        self.end_invalid_logins(&store, |changed| changed == login.user)?;
        self.repair_after_login(&store, login);
        Ok(())
    }

    /// Verifies the password without running the post-login tasks. Success is audited as `event`; if that is `None`,
    /// the caller audits it as part of its own operation.
    pub(crate) fn authenticate(
        &self,
        role: Role,
        name: Option<&str>,
        pin: &[u8],
        event: Option<Event>,
    ) -> Result<Arc<Login>> {
        let (store, seen) = self.store_with_version()?;
        if let Some(name) = name.filter(|name| Id::parse(name.as_bytes()).is_none()) {
            // The error is the same whether or not the user exists, so a client cannot enumerate users outside its
            // allowlist.
            if let Err(reason) = self.check_user_allowed(name) {
                return match store.user_named(name)? {
                    Some(user) => self.reject_login(&store, &user, reason),
                    None => self.reject_unknown_user(&store, name, reason),
                };
            }
        }
        let (user, password) = match name {
            Some(name) => (store.user_named(name)?.filter(|user| self.is_user_allowed(&user.name)), pin),
            None => match self.split_pin_for_login(&store, pin)? {
                (Some(user), password) => (Some(user), password),
                (None, password) => {
                    let Some(user) = self.default_user(&store, role)? else {
                        self.record_unnamed_login(&store, pin)?;
                        return Err(Error::UserPinNotInitialized);
                    };
                    self.check_pin_with_unknown_name(&store, &user, password)?;
                    (Some(user), password)
                }
            },
        };
        let user = match user {
            Some(user) if user.role == role => user,
            Some(other) => return self.reject_login(&store, &other, Error::PinIncorrect),
            None => return self.reject_unknown_user(&store, name.unwrap_or_default(), Error::PinIncorrect),
        };
        let keys = self.verify_password(&store, &user, password, event)?;
        let logouts = self.cached_logout_count(&store, seen, user.header.id)?;
        let login = Login::new(store.token_id(), user, keys).with_logout_count(logouts);
        self.register_login_at_version(&store, Arc::new(login), Some(seen))
    }

    /// Audits a login from a client that names nobody with the wanted role. The password is not tested.
    fn record_unnamed_login(&self, store: &Store, pin: &[u8]) -> Result<()> {
        if !self.allowed_users.read().is_empty() {
            let named = self.split_pin(store, pin)?.0.map(|user| user.audit_principal());
            self.record_refusal("", Some("C_Login"), Refusal::NotNamed.name(), |entry| {
                named.into_iter().fold(entry, PendingAuditEntry::user)
            });
        }
        Ok(())
    }

    /// Registers a login, so that this process ends it when the user is deleted or gets new keys. Fails with
    /// `PinIncorrect` if either has already happened since the password was verified.
    pub(crate) fn register_login(&self, store: &Store, login: Arc<Login>) -> Result<Arc<Login>> {
        self.register_login_at_version(store, login, None)
    }

    /// Like `register_login`. `seen` is the token file's data version at the time when the user record was read; `None`
    /// forces a new check of the record.
    fn register_login_at_version(
        &self,
        store: &Store,
        login: Arc<Login>,
        seen: Option<i64>,
    ) -> Result<Arc<Login>> {
        self.verifiers.write().register_login(&login);
        // Now that the login is registered, any later change that invalidates it will end it. Check here for changes
        // made before the registration.
        if seen != Some(store.data_version()?) {
            self.end_invalid_logins(store, |changed| changed == login.user)?;
        }
        if login.has_ended() { Err(Error::PinIncorrect) } else { Ok(login) }
    }

    /// Implements C_Login(CKU_CONTEXT_SPECIFIC) by verifying the logged-in user's password again. Fails with
    /// `PinLocked` if the user is locked, including when this attempt causes the lockout.
    pub fn reauthenticate(&self, login: &Login, pin: &[u8]) -> Result<()> {
        let store = self.store()?;
        let user = store.user(login.user)?.ok_or(Error::PinIncorrect)?;
        let password = self.strip_user_name(pin, &login.name);
        match self.verify_password(&store, &user, password, None) {
            Err(error) if error == Error::PinIncorrect => {
                let user = store.user(login.user)?;
                let locked = user.is_some_and(|user| user.is_locked(self.config.max_failures));
                Err(if locked { error.recode(Code::PinLocked) } else { error })
            }
            result => result.map(drop),
        }
    }

    /// Verifies a password, which is an encoded [`Credential`], and returns the user's keys. Fails with `PinIncorrect` or
    /// `PinLocked`.
    ///
    /// The KDF runs first. It is slow, but holds no lock and writes nothing, so a process killed or stopped during it
    /// blocks nobody. A short transaction then compares, counts and commits, and the result is returned only after the
    /// commit. So even concurrent processes cannot test more than `max_failures` wrong passwords.
    ///
    /// An attacker who stops this process between comparison and commit may learn an uncounted result. But that
    /// attacker can also read the file key from its memory, and guess offline at the cost of Argon2id.
    pub(crate) fn verify_password(
        &self,
        store: &Store,
        user: &User,
        password: &[u8],
        event: Option<Event>,
    ) -> Result<UserKeys> {
        self.check_user_allowed(&user.name)?;
        let (id, source) = (user.header.id, self.failure_source(user));
        let counter = |user| FailureCounter::new(store, user, source, self.config.max_failures);
        let reload = || counter(store.user(id)?.ok_or(Error::PinIncorrect)?);
        let mut now = counter(user.clone())?;
        loop {
            if now.is_limit_reached() {
                return self.reject_login(store, &now.user, build_lockout_error(&now));
            }
            let credential = Credential::parse(password);
            self.check_second_factor(store, &now.user, credential)?;
            if credential.password.is_empty() {
                return self.reject_login(store, &now.user, Error::PinIncorrect.because("the PIN is empty"));
            }
            let (kdf_params, attempt) =
                (now.user.kdf_params, self.derive_password_kek(store, &now.user, password)?);
            if !attempt.from_cache {
                now = reload()?;
            }
            if now.user.kdf_params != kdf_params || now.is_limit_reached() {
                continue;
            }
            let (user, name) = (&now.user, &now.user.name);
            let opened = self.verifiers.read().decrypt_user_keys(user, &attempt.kek);
            let verdict = match opened {
                Ok(keys) if self.can_accept_without_writing(store, &now, &attempt) => {
                    if !attempt.from_cache {
                        self.verifiers.write().mark_keys_verified(user);
                    }
                    if event.is_some() {
                        self.record_login(store, user, AuthenticationMethod::Password, attempt.first)?;
                    }
                    return Ok(keys);
                }
                _ if store.read_only() => {
                    let reason = "the token's file cannot be written, so the wrong password was not counted";
                    return Err(Error::PinIncorrect.because(format_args!("user {name}: {reason}")));
                }
                Err(_)
                    if attempt.unlinked.is_empty()
                        && now.is_already_counted(failures::derive_wrong_password_tag(&attempt.kek)) =>
                {
                    PasswordVerdict::Repeated
                }
                _ => self.check_password_and_count_failure(store, &now, &attempt, event)?,
            };
            match verdict {
                PasswordVerdict::Correct(keys) => {
                    if attempt.from_cache && event.is_some() {
                        self.record_login(store, user, AuthenticationMethod::Password, false)?;
                    }
                    return Ok(keys);
                }
                PasswordVerdict::Wrong if !attempt.from_cache => {
                    return Err(Error::PinIncorrect.because(format_args!("user {name}")));
                }
                PasswordVerdict::Wrong | PasswordVerdict::Repeated => {
                    return self.reject_login(
                        store,
                        user,
                        Error::PinIncorrect.because(format_args!("user {name}")),
                    );
                }
                PasswordVerdict::Former => {
                    return Err(Error::PinIncorrect.because(format_args!(
                        "user {name}: this is an old password, from a backup or a partitioned host; to recover \
                         the data that it protects, run `strongroom user former-password --user {name}` and log \
                         in with the current password"
                    )));
                }
                PasswordVerdict::Changed => now = reload()?,
            }
        }
    }

    /// Derives the KEK from a password, or takes it from this process's cache.
    pub(super) fn derive_password_kek(
        &self,
        store: &Store,
        user: &User,
        password: &[u8],
    ) -> Result<PasswordAttempt> {
        let opens = |kek: &Secret| UserKeys::can_unwrap(kek, &user.wrapped_keys);
        let known = self.verifiers.read().cached_kek(user, password);
        // Use the cached KEK only if it still unwraps the user's keys. If another host set the same password with a
        // different salt, the password is still correct but derives a different KEK.
        if let Some(kek) = known.filter(opens) {
            return Ok(PasswordAttempt { kek, unlinked: Vec::new(), first: false, from_cache: true });
        }
        // Skip the cache of wrong passwords if the user has unlinked keys (older keys still protected by a former
        // password), because this password may be the one that decrypts them.
        let known = self.verifiers.read().cached_kek_for_wrong_password(user, password);
        if let Some(kek) = known.filter(|kek| user.earlier_keys.unlinked.is_empty() && !opens(kek)) {
            return Ok(PasswordAttempt { kek, unlinked: Vec::new(), first: false, from_cache: true });
        }
        let kek =
            user.kdf_params.for_attempt(password, self.config.kdf).derive_kek(password, &store.pepper())?;
        let first = match opens(&kek) {
            true => self.verifiers.write().cache_correct_password(user, password, &kek)?,
            false => self.verifiers.write().cache_wrong_password(user, password, &kek).map(|()| false)?,
        };
        Ok(PasswordAttempt {
            kek,
            unlinked: self.decrypt_unlinked_keys(store, user, password),
            first,
            from_cache: false,
        })
    }

    /// Returns those of the user's unlinked keys (older keys still protected by a former password) that `password`
    /// decrypts. The result is empty while the current password is temporary, because the person who set it must not
    /// obtain these keys.
    pub(crate) fn decrypt_unlinked_keys(&self, store: &Store, user: &User, password: &[u8]) -> Vec<UserKeys> {
        if user.has_temporary_password || user.earlier_keys.unlinked.is_empty() {
            return Vec::new();
        }
        let pepper = store.pepper();
        user.earlier_keys
            .unlinked
            .iter()
            .filter_map(|one| one.decrypt_with_password(password, &pepper))
            .collect()
    }

    /// Returns whether a correct password can be accepted without writing the user record. This is always so for a
    /// read-only token file. Failures are not counted there, because anyone who can write-protect the file can also
    /// copy it.
    fn can_accept_without_writing(
        &self,
        store: &Store,
        counter: &FailureCounter,
        attempt: &PasswordAttempt,
    ) -> bool {
        if store.read_only() {
            return true;
        }
        if counter.count() > 0 || !attempt.unlinked.is_empty() || !store.can_record_failed_login() {
            return false;
        }
        let mut verifiers = self.verifiers.write();
        let unwritten = verifiers.take_unwritten_failures(counter);
        let is_below_limit = unwritten.len() < self.config.max_failures as usize;
        verifiers.add_unwritten_failures(counter, unwritten.into_iter().filter(|_| !is_below_limit));
        is_below_limit
    }

    /// Compares a password with the user's record and counts it, in one transaction.
    fn check_password_and_count_failure(
        &self,
        store: &Store,
        before: &FailureCounter,
        attempt: &PasswordAttempt,
        event: Option<Event>,
    ) -> Result<PasswordVerdict> {
        let unwritten = self.verifiers.write().take_unwritten_failures(before);
        let result = self.write_failure_count(store, |change| {
            let user = change.user(before.user.header.id)?.ok_or(Error::PinIncorrect)?;
            let mut now = FailureCounter::new(change, user, before.source(), self.config.max_failures)?;
            if now.user.kdf_params != before.user.kdf_params || now.is_limit_reached() {
                return Ok(PasswordVerdict::Changed);
            }
            for tag in &unwritten {
                now.add(*tag);
            }
            let verdict = if now.is_limit_reached() {
                PasswordVerdict::Changed
            } else {
                compare_password(&mut now, attempt)?
            };
            if now.is_user_locked() {
                now.user.lock();
            }
            now.user.save(change)?;
            now.save_local_failures(change)?;
            let person = now.user.audit_principal();
            let audit_entry = match verdict {
                // This process has already audited an attempt with this password, so write no entry here. The caller
                // writes a rate-limited one, because logins with a stale PIN and with the correct PIN may alternate
                // indefinitely.
                _ if attempt.from_cache => None,
                PasswordVerdict::Correct(_) => {
                    event.map(|event| PendingAuditEntry::of(event).with_actor(Some(person.clone())))
                }
                PasswordVerdict::Wrong => Some(build_login_failed_entry(person.clone(), Code::PinIncorrect)),
                PasswordVerdict::Repeated | PasswordVerdict::Former | PasswordVerdict::Changed => None,
            };
            audit_entry.map_or(Ok(()), |audit_entry| change.append_audit_entry(audit_entry))?;
            if matches!(&verdict, PasswordVerdict::Correct(keys) if keys.public != before.user.public) {
                change.append_audit_entry(PendingAuditEntry::of(Event::KeysAltered).user(person.clone()))?;
            }
            if now.is_limit_reached() {
                let audit_entry = PendingAuditEntry::of(Event::Locked).user(person);
                change.append_audit_entry(if now.is_user_locked() {
                    audit_entry
                } else {
                    audit_entry.detail("only", "caller")
                })?;
            }
            Ok(verdict)
        });
        result.or_else(|error| self.check_password_without_writing(before, attempt, unwritten, event, error))
    }

    /// Runs a transaction that counts failed logins, using reserved disk space if necessary: a full disk must neither
    /// block logins nor allow unlimited guesses. `f` may run several times.
    ///
    /// Fails with `DeviceMemory` when the reserve is exhausted too. `f` must therefore save the user record for any
    /// password, so that correct and wrong ones need the same space and the error does not distinguish them.
    pub(super) fn write_failure_count<T>(
        &self,
        store: &Store,
        mut f: impl FnMut(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        if store.refill_disk_reserve() {
            match self.write(store, WriteDurability::OnDisk, &mut f) {
                // SQLite may report a full disk or an exceeded quota as any of these errors, so retry with the reserved
                // space.
                Err(error)
                    if matches!(
                        error.code(),
                        Code::DeviceMemory | Code::DeviceError | Code::TokenWriteProtected
                    ) => {}
                other => return other,
            }
        }
        let counted = store.write_from_reserve(f);
        match &counted {
            Ok(_) => {
                log::warn!("the disk is full: a login attempt was counted, but not recorded in the audit log")
            }
            Err(error) if *error == Error::DeviceMemory => {
                log::error!(
                    "the disk is full, and nobody can log in, because failed logins cannot be counted"
                );
            }
            Err(_) => {}
        }
        sync_lock::notify_changes(&self.config.path);
        counted
    }

    /// Decides a login attempt when the failure count cannot be written.
    ///
    /// If even the reserved disk space is exhausted, correct and wrong passwords get the same error. If another process
    /// has the file locked, a correct password is accepted, while a wrong one gets the error and is counted later. This
    /// tells the caller whether a guess was right, so after `max_failures` wrong passwords, a correct password gets the
    /// error too.
    fn check_password_without_writing(
        &self,
        counter: &FailureCounter,
        attempt: &PasswordAttempt,
        mut unwritten: Vec<FailureTag>,
        event: Option<Event>,
        error: Error,
    ) -> Result<PasswordVerdict> {
        let user = &counter.user;
        let can_count_later = is_transient_write_error(&error) && error != Error::DeviceMemory;
        let is_below_limit = counter.count() as usize + unwritten.len() < self.config.max_failures as usize;
        match UserKeys::unwrap(&attempt.kek, &user.wrapped_keys)
            .and_then(|keys| keys.check_public_key(&user.public))
        {
            Ok(keys) if can_count_later && is_below_limit => {
                error.log();
                if event.is_some() && !attempt.from_cache {
                    self.pending_login_counts.write().record_event(
                        user.header.id,
                        user.audit_principal(),
                        true,
                    );
                }
                Ok(PasswordVerdict::Correct(keys))
            }
            keys => {
                unwritten.extend(
                    (can_count_later && is_below_limit && keys.is_err())
                        .then(|| failures::derive_wrong_password_tag(&attempt.kek)),
                );
                self.verifiers.write().add_unwritten_failures(counter, unwritten);
                Err(error)
            }
        }
    }
}

/// The error for an attempt after too many wrong passwords.
fn build_lockout_error(counter: &FailureCounter) -> Error {
    if counter.is_user_locked() {
        return Error::PinLocked;
    }
    Error::PinLocked.because(format_args!(
        "too many wrong passwords for {0} came from this client or account. {0} is not locked. To allow further \
         attempts, an officer runs `strongroom user unlock {0}` from elsewhere",
        counter.user.name
    ))
}

impl User {
    pub(crate) fn audit_principal(&self) -> AuditPrincipal {
        audit_principal(self.header.id, &self.name, self.role)
    }
}

/// Compares a password with a user record, and updates the failure count.
///
/// A correct password authenticates the user's keys. In that case this function also repairs the stored public key if
/// it was altered. It also re-encrypts, under the current keys, any older keys that the password decrypts. Neither is
/// done for a former password, which proves nothing about the current keys.
fn compare_password(counter: &mut FailureCounter, attempt: &PasswordAttempt) -> Result<PasswordVerdict> {
    Ok(match UserKeys::unwrap(&attempt.kek, &counter.user.wrapped_keys) {
        Ok(keys) => {
            counter.reset();
            let user = &mut counter.user;
            if user.public != keys.public {
                user.public = keys.public;
                user.mark_keys_renewed();
            }
            for earlier in &attempt.unlinked {
                user.earlier_keys.link_recovered_keys(user.header.id, &keys.public, earlier)?;
            }
            PasswordVerdict::Correct(keys)
        }
        Err(_) if !attempt.unlinked.is_empty() => PasswordVerdict::Former,
        Err(_) if counter.add(failures::derive_wrong_password_tag(&attempt.kek)) => PasswordVerdict::Wrong,
        Err(_) => PasswordVerdict::Repeated,
    })
}

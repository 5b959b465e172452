//! Password verification: PIN formats, counting of failed logins, and lockout. `docs/passwords.md` describes the rules
//! for users.

use crate::audit::{Event, Note, Person};
use crate::store::{Change, ReadRecords, Store, expecting_full_disk, sync_lock};
use crate::token::people::failures::{self, FailureCounter};
use crate::token::people::login_audit::{Proof, refusal};
use crate::token::records::login::{person, still_good};
use crate::token::records::user::{FailureTag, ReadUsers, User};
use crate::token::records::user_keys::UserKeys;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::token::Role;

/// A password attempt: the derived KEK, and the unlinked keys that the password decrypts.
pub(super) struct Tried {
    pub kek: Secret,
    /// Unlinked keys from a partitioned host that are protected by this password.
    unlinked: Vec<UserKeys>,
    /// Whether this is the user's first correct password in this process.
    first: bool,
    /// Whether the KEK came from the cache, so that no time was spent in the KDF.
    recalled: bool,
}

/// The result of checking a password inside a transaction.
enum Verdict {
    Right(UserKeys),
    Wrong,
    /// Wrong, and already counted.
    Repeated,
    /// A former password that protects unlinked keys. It is not a guess, so it is not counted.
    Former,
    /// The password was changed or the user was locked in the meantime.
    Changed,
}

impl Token {
    /// Splits `user:password` when the prefix is a user's name. Otherwise all of it is a password.
    pub(in crate::token) fn named_in<'a>(
        &self,
        store: &Store,
        pin: &'a [u8],
    ) -> Result<(Option<User>, &'a [u8])> {
        let colon = pin.iter().position(|byte| *byte == b':');
        let Some((name, password)) = colon.map(|at| (&pin[..at], &pin[at + 1..])) else {
            return Ok((None, pin));
        };
        let Ok(name) = std::str::from_utf8(name) else { return Ok((None, pin)) };
        Ok(match store.user_named(name)? {
            Some(user) => (Some(user), password),
            None => (None, pin),
        })
    }

    /// Like [`Token::split_pin`], for authentication. A user that this application may not log in as is treated as
    /// nonexistent, so that a client cannot enumerate users.
    pub(super) fn admitted_in<'a>(&self, store: &Store, pin: &'a [u8]) -> Result<(Option<User>, &'a [u8])> {
        Ok(match self.named_in(store, pin)? {
            (Some(user), _) if !self.admits(&user.name) => (None, pin),
            named => named,
        })
    }

    /// Logs a user in. A wrong password is counted in the store (`PinIncorrect`, `PinLocked`, `UserPinNotInitialized`).
    /// Without `name`, the PIN may be `user:password`; a prefix that is no user's name belongs to the password of the
    /// slot's default user.
    pub fn log_in(&self, role: Role, name: Option<&str>, pin: &[u8]) -> Result<Arc<Login>> {
        let login = self.authenticate(role, name, pin, Some(Event::Login))?;
        self.after_login(&login)?;
        Ok(login)
    }

    /// Decrypts the keys protected by a former password, from a backup or a partitioned host, and links them to the
    /// logged-in user's keys. Fails with `PinIncorrect` if there are none. Fails with `ActionProhibited` while the
    /// current password is temporary, because the person who set it must not obtain these keys.
    pub fn recall(&self, access: Access<'_>, former: &[u8]) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let store = self.store()?;
        let user = store.user(login.user)?.ok_or(Error::UserNotLoggedIn)?;
        if user.given {
            return Err(Error::ActionProhibited
                .because("the current password is a temporary one that someone else set: choose one of your own first"));
        }
        let found = self.astray_by(&store, &user, former);
        if found.is_empty() {
            return Err(Error::PinIncorrect.because("no data is waiting to be recovered with this password"));
        }
        self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, login)?;
            let mut user = change.user(login.user)?.ok_or(Error::UserNotLoggedIn)?;
            found.iter().try_for_each(|keys| user.earlier_keys.link(login.user, &login.keys.public, keys))?;
            user.save(change)
        })?;
        self.end_logins(&store, |changed| changed == login.user)?;
        self.mend(&store, login);
        Ok(())
    }

    /// Verifies the password without running the post-login tasks. Success is audited as `event`; if that is `None`,
    /// the caller audits it as part of its own operation.
    pub(in crate::token) fn authenticate(
        &self,
        role: Role,
        name: Option<&str>,
        pin: &[u8],
        event: Option<Event>,
    ) -> Result<Arc<Login>> {
        let (store, seen) = self.store_as_of()?;
        if let Some(name) = name.filter(|name| Id::named(name.as_bytes()).is_none()) {
            // The error is the same whether or not the user exists, so a client cannot enumerate users outside its
            // allowlist.
            if let Err(why) = self.may_log_in_as(name) {
                return match store.user_named(name)? {
                    Some(user) => self.refuse(&store, &user, why),
                    None => self.refuse_name(&store, name, why),
                };
            }
        }
        let (user, password) = match name {
            Some(name) => (store.user_named(name)?.filter(|user| self.admits(&user.name)), pin),
            None => match self.admitted_in(&store, pin)? {
                (Some(user), password) => (Some(user), password),
                (None, password) => {
                    let user = self.usual_user(&store, role)?.ok_or(Error::UserPinNotInitialized)?;
                    self.is_his(&store, &user, password)?;
                    (Some(user), password)
                }
            },
        };
        let user = match user {
            Some(user) if user.role == role => user,
            Some(other) => return self.refuse(&store, &other, Error::PinIncorrect),
            None => return self.refuse_name(&store, name.unwrap_or_default(), Error::PinIncorrect),
        };
        let keys = self.prove(&store, &user, password, event)?;
        let logouts = self.logouts_of(&store, seen, user.header.id)?;
        let login = Login::new(store.token_id(), user, keys).after_logouts(logouts);
        self.let_in_as_of(&store, Arc::new(login), Some(seen))
    }

    /// Registers a login, so that this process ends it when the user is deleted or gets other keys. `PinIncorrect` if that
    /// happened meanwhile.
    pub(in crate::token) fn let_in(&self, store: &Store, login: Arc<Login>) -> Result<Arc<Login>> {
        self.let_in_as_of(store, login, None)
    }

    /// Like `register_login`. `seen` is the file version at which the user record was read.
    fn let_in_as_of(&self, store: &Store, login: Arc<Login>, seen: Option<i64>) -> Result<Arc<Login>> {
        self.verifiers.write().give(&login);
        // From now on, any thread that notices such a change ends this login. Check for earlier changes here.
        if seen != Some(store.data_version()?) {
            self.end_logins(store, |changed| changed == login.user)?;
        }
        if login.ended() { Err(Error::PinIncorrect) } else { Ok(login) }
    }

    /// C_Login(CKU_CONTEXT_SPECIFIC): checks the password of the user who is logged in once more. `PinLocked` as soon
    /// as the user is locked, also by this very attempt.
    pub fn confirm(&self, login: &Login, pin: &[u8]) -> Result<()> {
        let prefix = [login.name.as_bytes(), b":"].concat();
        let store = self.store()?;
        let user = store.user(login.user)?.ok_or(Error::PinIncorrect)?;
        let password = pin.strip_prefix(&prefix[..]).unwrap_or(pin);
        match self.prove(&store, &user, password, None) {
            Err(Error::PinIncorrect) => {
                let user = store.user(login.user)?;
                let locked = user.is_some_and(|user| user.failures >= self.config.max_failures);
                Err(if locked { Error::PinLocked } else { Error::PinIncorrect })
            }
            proved => proved.map(drop),
        }
    }

    /// Verifies a password and returns the user's keys. Fails with `PinIncorrect` or `PinLocked`.
    ///
    /// The KDF runs first. It is slow, but holds no lock and writes nothing, so a process killed or stopped during it
    /// blocks nobody. A short transaction then compares, counts and commits, and the result is returned only after the
    /// commit. So even concurrent processes cannot test more than `max_failures` wrong passwords.
    ///
    /// An attacker who stops this process between comparison and commit may learn an uncounted result. But that
    /// attacker can also read the file key from its memory, and guess offline at the cost of Argon2id.
    pub(in crate::token) fn prove(
        &self,
        store: &Store,
        user: &User,
        password: &[u8],
        event: Option<Event>,
    ) -> Result<UserKeys> {
        self.may_log_in_as(&user.name)?;
        let (id, source) = (user.header.id, self.failure_source(user));
        let counter = |user| FailureCounter::new(store, user, source, self.config.max_failures);
        let reload = || counter(store.user(id)?.ok_or(Error::PinIncorrect)?);
        let mut now = counter(user.clone())?;
        loop {
            if now.is_exhausted() {
                return self.refuse(store, &now.user, locked(&now));
            }
            if password.is_empty() {
                return self.refuse(store, &now.user, Error::PinIncorrect.because("the PIN is empty"));
            }
            let (stretch, tried) = (now.user.stretch, self.try_password(store, &now.user, password)?);
            if !tried.recalled {
                now = reload()?;
            }
            if now.user.stretch != stretch || now.is_exhausted() {
                continue;
            }
            let (user, name) = (&now.user, &now.user.name);
            let opened = self.verifiers.read().open(user, &tried.kek);
            let verdict = match opened {
                Ok(keys) if self.needs_no_count(store, &now, &tried) => {
                    if !tried.recalled {
                        self.verifiers.write().has_opened(user);
                    }
                    if event.is_some() {
                        self.record_login(store, user, Proof::Password, tried.first)?;
                    }
                    return Ok(keys);
                }
                _ if store.read_only() => {
                    let why = "the token's file cannot be written, so the wrong password was not counted";
                    return Err(Error::PinIncorrect.because(format_args!("user {name}: {why}")));
                }
                Err(_) if tried.unlinked.is_empty() && now.has_counted(failures::tag(&tried.kek)) => {
                    Verdict::Repeated
                }
                _ => self.judge(store, &now, &tried, event)?,
            };
            match verdict {
                Verdict::Right(keys) => {
                    if tried.recalled && event.is_some() {
                        self.record_login(store, user, Proof::Password, false)?;
                    }
                    return Ok(keys);
                }
                Verdict::Wrong if !tried.recalled => {
                    return Err(Error::PinIncorrect.because(format_args!("user {name}")));
                }
                Verdict::Wrong | Verdict::Repeated => {
                    return self.refuse(
                        store,
                        user,
                        Error::PinIncorrect.because(format_args!("user {name}")),
                    );
                }
                Verdict::Former => {
                    return Err(Error::PinIncorrect.because(format_args!(
                        "user {name}: this is a former password, from a backup or a partitioned host; with the \
                         current one, `strongroom user former-password --user {name}` recovers what was encrypted \
                         for it"
                    )));
                }
                Verdict::Changed => now = reload()?,
            }
        }
    }

    /// Derives the KEK from a password, or takes it from this process's cache.
    pub(super) fn try_password(&self, store: &Store, user: &User, password: &[u8]) -> Result<Tried> {
        let opens = |kek: &Secret| UserKeys::opens(kek, &user.keys);
        let known = self.verifiers.read().recall(user, password);
        // Two hosts may have set the same password independently. It is then correct, but derives a different KEK.
        if let Some(kek) = known.filter(opens) {
            return Ok(Tried { kek, unlinked: Vec::new(), first: false, recalled: true });
        }
        // A password that is wrong now may still open unlinked keys.
        let known = self.verifiers.read().recall_wrong(user, password);
        if let Some(kek) = known.filter(|kek| user.earlier_keys.unlinked.is_empty() && !opens(kek)) {
            return Ok(Tried { kek, unlinked: Vec::new(), first: false, recalled: true });
        }
        let kek = user.stretch.kek(password, &store.pepper())?;
        let first = match opens(&kek) {
            true => self.verifiers.write().remember(user, password, &kek)?,
            false => self.verifiers.write().remember_wrong(user, password, &kek).map(|()| false)?,
        };
        Ok(Tried { kek, unlinked: self.astray_by(store, user, password), first, recalled: false })
    }

    /// Returns this user's unlinked keys that the password decrypts. Returns none while the current password is
    /// temporary, because the person who set it must not obtain these keys.
    pub(in crate::token) fn astray_by(&self, store: &Store, user: &User, password: &[u8]) -> Vec<UserKeys> {
        if user.given || user.earlier_keys.unlinked.is_empty() {
            return Vec::new();
        }
        let pepper = store.pepper();
        user.earlier_keys.unlinked.iter().filter_map(|one| one.unlock(password, &pepper)).collect()
    }

    /// Returns whether a correct password can be accepted without writing the user record. Nothing is counted in a
    /// read-only file: anyone who can write-protect it can also copy it.
    fn needs_no_count(&self, store: &Store, counter: &FailureCounter, tried: &Tried) -> bool {
        if store.read_only() {
            return true;
        }
        if counter.count() > 0 || !tried.unlinked.is_empty() || !store.has_room_to_count() {
            return false;
        }
        let mut verifiers = self.verifiers.write();
        let unwritten = verifiers.take_unwritten(counter);
        let few = unwritten.len() < self.config.max_failures as usize;
        verifiers.add_unwritten(counter, unwritten.into_iter().filter(|_| !few));
        few
    }

    /// Compares a password with the user's record and counts it, in one transaction.
    fn judge(
        &self,
        store: &Store,
        before: &FailureCounter,
        tried: &Tried,
        event: Option<Event>,
    ) -> Result<Verdict> {
        let unwritten = self.verifiers.write().take_unwritten(before);
        let judged = self.write_count(store, |change| {
            let user = change.user(before.user.header.id)?.ok_or(Error::PinIncorrect)?;
            let mut now = FailureCounter::new(change, user, before.source(), self.config.max_failures)?;
            if now.user.stretch != before.user.stretch || now.is_exhausted() {
                return Ok(Verdict::Changed);
            }
            for tag in &unwritten {
                now.add(*tag);
            }
            let verdict = if now.is_exhausted() { Verdict::Changed } else { compare(&mut now, tried)? };
            if now.is_user_locked() {
                now.user.lock();
            }
            now.user.save(change)?;
            now.save_local(change)?;
            let person = now.user.person();
            let note = match verdict {
                // This process has already audited this password. A stale PIN and a correct one may alternate
                // indefinitely, so the caller rate-limits their entries.
                _ if tried.recalled => None,
                Verdict::Right(_) => event.map(|event| Note::of(event).by(Some(person.clone()))),
                Verdict::Wrong => Some(refusal(person.clone(), Error::PinIncorrect)),
                Verdict::Repeated | Verdict::Former | Verdict::Changed => None,
            };
            note.map_or(Ok(()), |note| change.enter(note))?;
            if matches!(&verdict, Verdict::Right(keys) if keys.public != before.user.public) {
                change.enter(Note::of(Event::KeysAltered).user(person.clone()))?;
            }
            if now.is_exhausted() {
                let note = Note::of(Event::Locked).user(person);
                change.enter(if now.is_user_locked() { note } else { note.detail("only", "caller") })?;
            }
            Ok(verdict)
        });
        judged.or_else(|error| self.judge_unwritten(before, tried, unwritten, event, error))
    }

    /// Runs a transaction that counts failed logins, using reserved disk space if necessary: a full disk must neither
    /// block logins nor allow unlimited guesses. `f` may run several times.
    ///
    /// Fails with `DeviceMemory` when the reserve is exhausted too. `f` must therefore save the user record for any
    /// password, so that correct and wrong ones need the same space and the error does not distinguish them.
    fn write_count<T>(&self, store: &Store, mut work: impl FnMut(&mut Change<'_>) -> Result<T>) -> Result<T> {
        if store.renew_reserve() {
            match expecting_full_disk(|| self.write(store, Durable::OnDisk, &mut work)) {
                // SQLite and quotas may report a full disk as one of these.
                Err(Error::DeviceMemory | Error::DeviceError | Error::TokenWriteProtected) => {}
                other => return other,
            }
        }
        let counted = expecting_full_disk(|| store.write_from_reserve(work));
        match &counted {
            Ok(_) => {
                log::warn!("the disk is full: a login attempt was counted, but not recorded in the audit log")
            }
            Err(Error::DeviceMemory) => {
                log::error!("the disk is full, and nobody can log in: a wrong password could not be counted");
            }
            Err(_) => {}
        }
        sync_lock::ring(&self.config.path);
        counted
    }

    /// Decides a login attempt whose count cannot be written now. If even the reserved disk space is exhausted, correct
    /// and wrong passwords get the same error. While another process has the file locked, a correct password is
    /// accepted; a wrong one gets the error and is counted later. That distinguishes them, so after `max_failures`
    /// wrong passwords both get the error.
    fn judge_unwritten(
        &self,
        counter: &FailureCounter,
        tried: &Tried,
        mut unwritten: Vec<FailureTag>,
        event: Option<Event>,
        error: Error,
    ) -> Result<Verdict> {
        let user = &counter.user;
        let later = cannot_write_now(error) && error != Error::DeviceMemory;
        let few = counter.count() as usize + unwritten.len() < self.config.max_failures as usize;
        match UserKeys::unwrap(&tried.kek, &user.keys).and_then(|keys| keys.with(&user.public)) {
            Ok(keys) if later && few => {
                if event.is_some() && !tried.recalled {
                    self.repeats.write().count(user.header.id, user.person(), true);
                }
                Ok(Verdict::Right(keys))
            }
            keys => {
                unwritten.extend((later && few && keys.is_err()).then(|| failures::tag(&tried.kek)));
                self.verifiers.write().add_unwritten(counter, unwritten);
                Err(error)
            }
        }
    }
}

/// The error for an attempt after too many wrong passwords.
fn locked(counter: &FailureCounter) -> Error {
    if counter.is_user_locked() {
        return Error::PinLocked;
    }
    Error::PinLocked.because(format_args!(
        "too many wrong passwords for {0} came from this client or account. {0} is not locked. To let it try again, \
         run `strongroom user unlock {0}` on the host",
        counter.user.name
    ))
}

/// Returns whether a write error is transient: another process has the file locked, the disk is full, or it became
/// read-only.
pub(super) fn cannot_write_now(error: Error) -> bool {
    matches!(error, Error::FunctionFailed | Error::DeviceMemory | Error::TokenWriteProtected)
}

impl User {
    pub(in crate::token) fn person(&self) -> Person {
        person(self.header.id, &self.name, self.role)
    }
}

/// Compares a password with a user record, and updates the failure count. A correct password authenticates the user's
/// keys, so this also repairs an altered public key and links the unlinked keys that it decrypts. A former password
/// proves nothing about the current keys.
fn compare(counter: &mut FailureCounter, tried: &Tried) -> Result<Verdict> {
    Ok(match UserKeys::unwrap(&tried.kek, &counter.user.keys) {
        Ok(keys) => {
            counter.reset();
            let user = &mut counter.user;
            if user.public != keys.public {
                user.public = keys.public;
                user.renew();
            }
            for earlier in &tried.unlinked {
                user.earlier_keys.link(user.header.id, &keys.public, earlier)?;
            }
            Verdict::Right(keys)
        }
        Err(_) if !tried.unlinked.is_empty() => Verdict::Former,
        Err(_) if counter.add(failures::tag(&tried.kek)) => Verdict::Wrong,
        Err(_) => Verdict::Repeated,
    })
}

//! Resumable logins, which let a local client restore its login after a service restart without the PIN.
//!
//! The client receives a secret, and the user's keys are stored encrypted under it in a file next to the token. Neither
//! is useful without the other. The secret exists only in memory, so a reboot makes the file useless. The file stays
//! with the service so that an officer can end the login by removing it.
//!
//! The service removes the file when the client logs out or exits. After a service restart it is unknown whether other
//! processes, such as a web server's later workers, have the secret, so such a file stays until the next reboot.

use super::login_audit::Proof;
use crate::store::{ReadRecords, Store};
use crate::token::records::client;
use crate::token::records::login::now;
use crate::token::records::user::ReadUsers;
use crate::token::records::user_keys::UserKeys;
use crate::token::{Login, Token};
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Hash, Secret, derive};
use strongroom_model::Id;

/// The length of the user's keys at the end of a login file, encrypted as in the user record. They follow a plaintext
/// header: the boot id, the user id, then the login time (seconds since boot) and the user's logout counter, both u64
/// big-endian. Files written by build 02bb76b have no counter.
const KEYS_LENGTH: usize = 12 + 64 + 16;

/// Returns the kernel's boot id, which changes at every reboot.
pub fn boot_id() -> io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Id::named(text.trim().as_bytes()).map(|id| id.0).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// Returns the user that a login file belongs to, or `None` if the file is truncated or from an earlier boot.
fn user(file: &[u8], boot: &[u8]) -> Option<Id> {
    Some(Id(*file.strip_prefix(boot)?.first_chunk()?))
}

/// Derives the key that encrypts the user's keys. It is bound to the file's header and to this token.
fn key(secret: &[u8], store: &Store, head: &[u8]) -> Secret {
    derive::hkdf_sha256(&store.token_id().0, secret, &[b"strongroom kept login", head].concat(), 32)
}

impl Token {
    fn folder_of_logins(&self) -> PathBuf {
        self.config.path.with_extension("logins")
    }

    fn file_of_login(&self, secret: &[u8]) -> PathBuf {
        self.folder_of_logins().join(strongroom_base::format::hex(&Hash::Sha256.digest(secret)[..16]))
    }

    /// Saves a login so that the client can resume it after this process exits. Returns the secret for resuming it, and
    /// the path of the file to remove when it is no longer needed.
    pub fn keep_login(&self, login: &Login) -> Result<(Secret, PathBuf)> {
        if login.ended() {
            return Err(Error::UserNotLoggedIn);
        }
        let secret = Secret::random(32)?;
        let store = self.store()?;
        let written = || {
            let numbers = [login.since.to_be_bytes(), login.logouts.to_be_bytes()];
            let head = [&boot_id()?[..], &login.user.0, numbers.as_flattened()].concat();
            let keys = login
                .keys
                .wrap(&key(&secret, &store, &head))
                .map_err(|error| io::Error::other(error.name()))?;
            let made = DirBuilder::new().mode(0o700).create(self.folder_of_logins());
            made.or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })?;
            let mut file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(self.file_of_login(&secret))?;
            file.write_all(&[head, keys].concat())
        };
        let folder = self.folder_of_logins();
        let failed = |error: io::Error| {
            Error::FunctionFailed.because(format_args!(
                "{}: {error}; programs that are logged in must log in again after the service restarts",
                folder.display()
            ))
        };
        written().map_err(failed)?;
        let file = self.file_of_login(&secret);
        if login.ended() {
            // The logout may have scanned the directory before this file existed.
            let _ = std::fs::remove_file(file);
            return Err(Error::UserNotLoggedIn);
        }
        Ok((secret, file))
    }

    /// Removes stale login files, and all those of the user `ended`.
    pub fn tidy_kept(&self, ended: Option<Id>) {
        let Ok(boot) = boot_id() else { return };
        for file in std::fs::read_dir(self.folder_of_logins()).into_iter().flatten().flatten() {
            let user = std::fs::read(file.path()).ok().and_then(|content| user(&content, &boot));
            if user.is_none() || user == ended {
                let _ = std::fs::remove_file(file.path());
            }
        }
    }

    /// Resumes a saved login from its secret. Fails with `UserNotLoggedIn` if the login is no longer valid: the user
    /// was deleted, locked or logged out, has new keys, or logged in more than `max_age` ago.
    pub fn log_in_again(&self, secret: &[u8], most: Option<Duration>) -> Result<Arc<Login>> {
        let store = self.store()?;
        let file = std::fs::read(self.file_of_login(secret)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::UserNotLoggedIn,
            // For example too many open files, when all clients reconnect at once.
            _ => Error::FunctionFailed.because(error),
        })?;
        let (head, keys) = file.split_last_chunk::<KEYS_LENGTH>().ok_or(Error::UserNotLoggedIn)?;
        let mut numbers = head.as_chunks().0.iter().skip(4).copied().map(u64::from_be_bytes);
        let (since, logouts) = (numbers.next().ok_or(Error::UserNotLoggedIn)?, numbers.next());
        let boot = boot_id().map_err(|_| Error::UserNotLoggedIn)?;
        let age = Duration::from_secs(now().saturating_sub(since));
        let is_late = most.is_some_and(|most| age >= most);
        let id = user(&file, &boot).filter(|_| !is_late).ok_or(Error::UserNotLoggedIn)?;
        let keys = UserKeys::unwrap(&key(secret, &store, head), keys).map_err(|_| Error::UserNotLoggedIn)?;
        self.come_back(&store, (id, keys), (age, logouts), Proof::KeptLogin)
    }

    /// Restores the login of a user who gave their password `age` ago, and had these keys and this logout counter then.
    /// `UserNotLoggedIn` if that login has ended.
    pub(super) fn come_back(
        &self,
        store: &Store,
        (id, keys): (Id, UserKeys),
        (age, logouts): (Duration, Option<u64>),
        proof: Proof,
    ) -> Result<Arc<Login>> {
        let user = store.user(id)?.ok_or(Error::UserNotLoggedIn)?;
        self.may_log_in_as(&user.name)?;
        let logouts = match logouts {
            Some(logouts) => logouts,
            // Build 02bb76b saved this login, and the service was upgraded since. Any lock with a timestamp happened
            // after that.
            None if user.last_lock.unwrap_or_default() == 0 => client::logouts_of(store, id)?,
            None => return Err(Error::UserNotLoggedIn),
        };
        let mut login = Login::new(store.token_id(), user.clone(), keys).after_logouts(logouts);
        login.since = now().wrapping_sub(age.as_secs());
        let login = self.let_in(store, Arc::new(login)).map_err(|error| match error {
            Error::PinIncorrect => Error::UserNotLoggedIn,
            other => other,
        })?;
        self.record_login(store, &user, proof, false)?;
        self.after_login(&login)?;
        Ok(login)
    }
}

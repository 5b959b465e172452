//! Logins that a program has back after its service ended, without the PIN.
//!
//! The program gets a secret, and the user's keys lie encrypted under it in a file beside the token. Neither is worth anything
//! alone. The file is of no use after a restart of the machine, which ends every program. The secret is only in memory, so it
//! is gone then. The file is not at the program, so that an officer can end the login by removing it.
//!
//! A service removes the file when its program logs out or ends. After the service itself ended, nobody knows whether other
//! processes have the secret, such as a web server's next workers. Such a file stays until the machine is restarted.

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

/// A file begins with a plaintext header: the machine's boot id, the user's id, the time of the login (seconds since the boot)
/// and the user's logout counter, both big-endian u64. Files of 02bb76b have no counter. The user's keys follow, encrypted as
/// in their record, with this length.
const KEYS_LENGTH: usize = 12 + 64 + 16;

/// Names the time until the machine is restarted.
pub fn boot_id() -> io::Result<[u8; 16]> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Id::named(text.trim().as_bytes()).map(|id| id.0).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// The user whom a file is for. `None` if it is of no use any more.
fn user(file: &[u8], boot: &[u8]) -> Option<Id> {
    Some(Id(*file.strip_prefix(boot)?.first_chunk()?))
}

/// What the user's keys are encrypted under. It only opens them together with this head, at this token.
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

    /// Keeps a login for a program beyond the end of this process. Returns the secret that brings it back, and the file that can
    /// be removed when nobody needs it any more.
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
                "{}: {error}; programs that are logged in must log in again after the service ended",
                folder.display()
            ))
        };
        written().map_err(failed)?;
        let file = self.file_of_login(&secret);
        if login.ended() {
            // Whoever ended it may have looked for files before this one was there.
            let _ = std::fs::remove_file(file);
            return Err(Error::UserNotLoggedIn);
        }
        Ok((secret, file))
    }

    /// Forgets the logins that were kept and are of no use any more, and those of this user.
    pub fn tidy_kept(&self, ended: Option<Id>) {
        let Ok(boot) = boot_id() else { return };
        for file in std::fs::read_dir(self.folder_of_logins()).into_iter().flatten().flatten() {
            let user = std::fs::read(file.path()).ok().and_then(|content| user(&content, &boot));
            if user.is_none() || user == ended {
                let _ = std::fs::remove_file(file.path());
            }
        }
    }

    /// Logs a user in again by the secret of a login that was kept, if that login would go on. `UserNotLoggedIn` if it would
    /// not: the user is gone, was locked or logged out, has new keys, or they logged in longer ago than `most`.
    pub fn log_in_again(&self, secret: &[u8], most: Option<Duration>) -> Result<Arc<Login>> {
        let store = self.store()?;
        let file = std::fs::read(self.file_of_login(secret)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::UserNotLoggedIn,
            // Such as too many open files, when all programs come back at once.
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
            // 02bb76b kept the login, and the service was updated since. Any lock that has a time is later.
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

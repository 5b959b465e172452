//! Resumable logins, which let a local client restore its login after a service restart without the PIN.
//!
//! The client receives a secret, and the user's keys are stored encrypted under it in a file next to the token. Neither
//! is useful without the other. The secret exists only in memory, so a reboot makes the file useless. The file stays
//! with the service so that an officer can end the login by removing it.
//!
//! The service removes the file when the client logs out or exits. After a service restart it is unknown whether other
//! processes, such as a web server's later workers, have the secret, so such a file stays until the next reboot.

use crate::audit_log::logins::AuthenticationMethod;
use crate::records::client;
use crate::records::login::seconds_since_boot;
use crate::records::user::ReadUsers;
use crate::records::user_keys::UserKeys;
use crate::{Login, Token};
use std::ffi::OsStr;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::directory::{HeldDirectory, HeldPath};
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::{Hash, Secret, derive};
use strongroom_model::Id;
use strongroom_store::sync_time::boot_id;
use strongroom_store::{ReadRecords, Store};

/// The length of the encrypted user keys at the end of a saved-login file. They are encrypted as in the user record.
///
/// A plaintext header precedes them: the boot id, the user id, the login time (seconds since boot, u64 big-endian) and
/// the user's logout counter (u64 big-endian). Files written by an old release (build 02bb76b) have no counter.
const ENCRYPTED_KEYS_LENGTH: usize = 12 + 64 + 16;

fn is_login_file_name(name: &OsStr) -> bool {
    name.len() == 32 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
}

/// Returns the user that a login file belongs to, or `None` if the file is truncated or from an earlier boot.
fn parse_login_file_user(file: &[u8], boot: &[u8]) -> Option<Id> {
    Some(Id(*file.strip_prefix(boot)?.first_chunk()?))
}

/// Derives the key that encrypts the user's keys in a saved-login file. It is bound to that file's header and to this
/// token.
fn derive_login_file_key(secret: &[u8], store: &Store, header: &[u8]) -> Secret {
    derive::hkdf_sha256(&store.token_id().0, secret, &[b"strongroom kept login", header].concat(), 32)
}

/// Fails with `UserNotLoggedIn` if the user's password still has this version. A forked child asks for that, because it
/// prefers a login of its own, but must not try a stale PIN.
pub(super) fn check_password_replaced(store: &Store, user: Id, version: Option<u64>) -> Result<()> {
    if version.is_some() && store.user(user)?.map(|user| user.credential_version) == version {
        return Err(Error::UserNotLoggedIn);
    }
    Ok(())
}

impl Token {
    fn login_directory(&self) -> PathBuf {
        self.config.path.with_extension("logins")
    }

    fn login_file_path(&self, secret: &[u8]) -> PathBuf {
        self.login_directory().join(strongroom_base::format::hex(&Hash::Sha256.digest(secret)[..16]))
    }

    /// Saves a login so that the client can resume it after this process exits. Returns the secret for resuming it, and
    /// the path of the file to remove when it is no longer needed.
    pub fn save_resumable_login(&self, login: &Login) -> Result<(Secret, PathBuf)> {
        if login.has_ended() {
            return Err(Error::UserNotLoggedIn);
        }
        let secret = Secret::random(32)?;
        let store = self.store()?;
        let write_file = || {
            let numbers = [login.authenticated_at.to_be_bytes(), login.logouts.to_be_bytes()];
            let header = [&boot_id()?[..], &login.user.0, numbers.as_flattened()].concat();
            let keys = login
                .keys
                .wrap(&derive_login_file_key(&secret, &store, &header))
                .map_err(|error| io::Error::other(error.name()))?;
            let created = DirBuilder::new().mode(0o700).create(self.login_directory());
            created.or_else(
                |error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) },
            )?;
            let held = HeldPath::of_name(&self.login_file_path(&secret))?;
            let mut file = held.open(OpenOptions::new().write(true).create_new(true).mode(0o600))?;
            file.write_all(&[header, keys].concat())
        };
        let directory = self.login_directory();
        let failed = |error: io::Error| {
            Error::FunctionFailed.because(format_args!(
                "{}: {error}; programs that are logged in must log in again after the service restarts",
                directory.display()
            ))
        };
        write_file().map_err(failed)?;
        let file = self.login_file_path(&secret);
        if login.has_ended() {
            // A concurrent logout may have removed the user's login files before this one was written, so remove it
            // here.
            let _ = std::fs::remove_file(file);
            return Err(Error::UserNotLoggedIn);
        }
        Ok((secret, file))
    }

    /// Removes saved-login files that are unreadable or from an earlier boot. If `ended` names a user, also removes all
    /// of that user's saved-login files.
    pub fn prune_resumable_logins(&self, ended: Option<Id>) {
        let Ok(boot) = boot_id() else { return };
        // Root may be doing this in the service's directory.
        let Ok(directory) = HeldDirectory::open(&self.login_directory()) else { return };
        for name in directory.list().unwrap_or_default().into_iter().filter(|name| is_login_file_name(name)) {
            let content = strongroom_store::read_side_file(&directory.join(&name));
            let user = content.ok().and_then(|content| parse_login_file_user(&content, &boot));
            if user.is_none() || user == ended {
                let _ = std::fs::remove_file(directory.join(name));
            }
        }
    }

    /// Resumes a saved login from its secret. Fails with `UserNotLoggedIn` if the login is no longer valid: the user
    /// was deleted, locked or logged out, has new keys, or logged in more than `max_age` ago.
    pub fn resume_login(
        &self,
        secret: &[u8],
        max_age: Option<Duration>,
        replaced_version: Option<u64>,
    ) -> Result<Arc<Login>> {
        let store = self.store()?;
        let file = std::fs::read(self.login_file_path(secret)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::UserNotLoggedIn,
            // Other errors may be temporary, for example too many open files when all clients reconnect at once.
            _ => Error::FunctionFailed.because(error),
        })?;
        let (header, keys) =
            file.split_last_chunk::<ENCRYPTED_KEYS_LENGTH>().ok_or(Error::UserNotLoggedIn)?;
        let mut numbers = header.as_chunks().0.iter().skip(4).copied().map(u64::from_be_bytes);
        let (since, logouts) = (numbers.next().ok_or(Error::UserNotLoggedIn)?, numbers.next());
        let boot = boot_id().map_err(|_| Error::UserNotLoggedIn)?;
        let age = Duration::from_secs(seconds_since_boot().saturating_sub(since));
        let is_expired = max_age.is_some_and(|max_age| age >= max_age);
        let id = parse_login_file_user(&file, &boot).filter(|_| !is_expired).ok_or(Error::UserNotLoggedIn)?;
        let keys = UserKeys::unwrap(&derive_login_file_key(secret, &store, header), keys)
            .map_err(|_| Error::UserNotLoggedIn)?;
        check_password_replaced(&store, id, replaced_version)?;
        self.restore_login(&store, id, keys, age, logouts, AuthenticationMethod::ResumableLogin)
    }

    /// Restores a login without the password. `age` is the time since the user entered the password, and `keys` and
    /// `logouts` are the user's keys and logout counter at that time. Fails with `UserNotLoggedIn` if the login has
    /// since been ended.
    pub(super) fn restore_login(
        &self,
        store: &Store,
        id: Id,
        keys: UserKeys,
        age: Duration,
        logouts: Option<u64>,
        proof: AuthenticationMethod,
    ) -> Result<Arc<Login>> {
        let user = store.user(id)?.ok_or(Error::UserNotLoggedIn)?;
        self.check_user_allowed(&user.name)?;
        let logouts = match logouts {
            Some(logouts) => logouts,
            // An old release (build 02bb76b) saved this login without a logout counter. Only newer releases set
            // `last_lock`. So if `last_lock` is set, the user was locked after this login, and the login is invalid.
            None if user.last_lock.unwrap_or_default() == 0 => client::logout_count(store, id)?,
            None => return Err(Error::UserNotLoggedIn),
        };
        let mut login = Login::new(store.token_id(), user.clone(), keys).with_logout_count(logouts);
        login.authenticated_at = seconds_since_boot().wrapping_sub(age.as_secs());
        let login = self.register_login(store, Arc::new(login)).map_err(|error| match error.code() {
            Code::PinIncorrect => error.recode(Code::UserNotLoggedIn),
            _ => error,
        })?;
        self.record_login(store, &user, proof, false)?;
        self.run_post_login_tasks(&login)?;
        Ok(login)
    }
}

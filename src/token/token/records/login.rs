//! An authenticated login: the user, the keys that their password decrypted, and the checks that it is still valid.

use crate::audit::Person;
use crate::store::{Change, ReadRecords, Store};
use crate::token::records::earlier_keys::EarlierKeys;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::UserKeys;
use crate::token::records::{client, host};
use rustix::time::{ClockId, clock_gettime};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::token::Role;

/// An authenticated user with their decrypted keys, which are wiped on drop.
pub struct Login {
    pub user: Id,
    pub name: String,
    pub role: Role,
    /// The token's id at login. Reinitialising the token invalidates the login.
    pub(in crate::token) token: Id,
    /// The process that logged in. A forked child inherits its parent's login.
    pub(in crate::token) process: u32,
    /// The version of the user's credentials that was verified.
    pub(in crate::token) credential: u64,
    pub(in crate::token) keys: UserKeys,
    /// Keys that this user had earlier.
    pub(in crate::token) earlier: OpenedEarlierKeys,
    /// When the user entered the password, on the [`now`] clock. Wraps around if that was before this machine booted.
    pub(in crate::token) since: u64,
    /// The user's logout counter at login. The login ends once the stored counter is greater.
    pub(in crate::token) logouts: u64,
    /// [`User::last_lock`] at the login. Two partitioned hosts may raise the logout counter to the same value.
    pub(in crate::token) last_lock: u64,
    /// Set when the login has ended, for example because the user was deleted. The policy then treats the caller as not
    /// logged in.
    pub(in crate::token) ended: AtomicBool,
    /// Whether the reason for the end of the login has been logged.
    pub(in crate::token) explained: AtomicBool,
    /// The value of [`Change::people`] when this login was last validated against the user record, or 0 if never.
    pub(in crate::token) compared: AtomicU64,
}

/// Returns the seconds since boot. This clock is unaffected by changes to the system time, and is the same for all
/// processes.
pub fn now() -> u64 {
    clock_gettime(ClockId::Boottime).tv_sec as u64
}

impl Login {
    /// Creates a login to the token with this id, for a user whose password was verified.
    pub(in crate::token) fn new(token: Id, user: User, keys: UserKeys) -> Login {
        Login {
            user: user.header.id,
            name: user.name,
            role: user.role,
            token,
            process: std::process::id(),
            credential: user.credential,
            keys,
            last_lock: user.last_lock.unwrap_or_default(),
            earlier: OpenedEarlierKeys::of(user.earlier_keys),
            since: now(),
            logouts: 0,
            ended: AtomicBool::new(false),
            explained: AtomicBool::new(false),
            compared: AtomicU64::new(0),
        }
    }

    /// Sets the value of the user's logout counter that this login begins with.
    pub(in crate::token) fn after_logouts(mut self, logouts: u64) -> Login {
        self.logouts = logouts;
        self
    }

    /// Returns a login as the appliance user, for operations that run while no user is logged in.
    pub(in crate::token) fn of_host(store: &Store) -> Result<Arc<Login>> {
        let known = host::load(store).ok().flatten();
        Ok(Arc::new(Login {
            earlier: OpenedEarlierKeys::default(),
            user: known.map_or(Id::NONE, |appliance| appliance.id),
            name: host::NAME.to_owned(),
            role: Role::Appliance,
            token: store.token_id(),
            process: std::process::id(),
            credential: 0,
            // The appliance user can decrypt nothing, so it gets random keys.
            keys: UserKeys::random()?,
            since: now(),
            logouts: 0,
            last_lock: 0,
            ended: AtomicBool::new(false),
            explained: AtomicBool::new(false),
            compared: AtomicU64::new(0),
        }))
    }

    /// Returns the time since the user entered the password.
    pub fn age(&self) -> Duration {
        Duration::from_secs(now().wrapping_sub(self.since))
    }

    pub fn ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    pub fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    /// Returns the error for using keys after the login has ended. The reason is logged only once, because a server may
    /// retry on every connection.
    pub(in crate::token) fn refused(&self) -> Error {
        if self.explained.swap(true, Ordering::Relaxed) {
            return Error::UserNotLoggedIn;
        }
        Error::UserNotLoggedIn.because(format_args!(
            "the login of {} ended: an officer ended it, it expired, or the user got new keys with a password, \
             was locked or was deleted; log in again, or restart the program",
            self.name
        ))
    }
}

impl Login {
    /// Keys that this user had earlier, newest first.
    pub(in crate::token) fn earlier(&self) -> Arc<[UserKeys]> {
        let earlier_keys = match &*self.earlier.0.lock() {
            (_, Some(open)) => return Arc::clone(open),
            (earlier_keys, None) => earlier_keys.clone(),
        };
        let open: Arc<[UserKeys]> = earlier_keys.open(self.user, &self.keys).into();
        let mut now = self.earlier.0.lock();
        if now.0 == earlier_keys {
            now.1 = Some(Arc::clone(&open));
        }
        open
    }
}

impl Login {
    pub(in crate::token) fn person(&self) -> Person {
        person(self.user, &self.name, self.role)
    }
}

/// The earlier keys of a user who is logged in. They are decrypted when a data key first needs them.
pub struct OpenedEarlierKeys(Mutex<(EarlierKeys, Option<Arc<[UserKeys]>>)>);

impl Default for OpenedEarlierKeys {
    fn default() -> OpenedEarlierKeys {
        OpenedEarlierKeys::of(EarlierKeys::default())
    }
}

impl OpenedEarlierKeys {
    pub fn of(earlier_keys: EarlierKeys) -> OpenedEarlierKeys {
        OpenedEarlierKeys(Mutex::new(Rank::Leaf, (earlier_keys, None)))
    }

    /// Updates the key history after a change to the user record, which may list more earlier keys.
    pub fn follow(&self, earlier_keys: EarlierKeys) {
        let mut now = self.0.lock();
        if now.0 != earlier_keys {
            *now = (earlier_keys, None);
        }
    }
}

/// Whether a login is still valid: the user has the same keys, and was neither locked by an officer nor logged out since.
/// `logouts` is the user's logout counter.
pub fn goes_on(user: &User, logouts: u64, login: &Login) -> bool {
    let was_locked = user.is_barred() || user.last_lock.unwrap_or_default() > login.last_lock;
    user.public == login.keys.public && logouts <= login.logouts && !was_locked
}

/// Checks within a transaction that a login is still valid. Fails with `UserNotLoggedIn` if it is not, or if the token
/// was reinitialised.
pub fn still_good(change: &mut Change<'_>, login: &Login) -> Result<()> {
    let people = change.people().unwrap_or(0);
    if login.token == change.token_id() && people != 0 && login.compared.load(Ordering::Acquire) == people {
        return Ok(());
    }
    let (user, logouts) = (change.user(login.user)?, client::logouts_of(change, login.user)?);
    if login.token == change.token_id() && user.is_some_and(|user| goes_on(&user, logouts, login)) {
        login.compared.store(people, Ordering::Release);
        Ok(())
    } else {
        Err(Error::UserNotLoggedIn)
    }
}

/// Unwraps an object's data key with the user's current or earlier keys.
pub fn open_data_key(login: &Login, object: Id, wrapped: &[u8]) -> Result<Secret> {
    let open = |keys: &UserKeys| keys.open_data_key(object, login.user, wrapped).ok();
    open(&login.keys).or_else(|| login.earlier().iter().find_map(open)).ok_or_else(|| {
        Error::DeviceError.because(format_args!(
            "the data key of object {object} cannot be decrypted with the keys of {0}; if it was encrypted for a \
             former password, from a backup or a partitioned host, run `strongroom user former-password --user \
             {0}`",
            login.name
        ))
    })
}

/// Returns a user's identity in the form used by audit entries.
pub(in crate::token) fn person(id: Id, name: &str, role: Role) -> Person {
    Person { name: name.to_owned(), id: id.to_string(), role: role.short().to_owned() }
}

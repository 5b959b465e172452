//! The crypto users whose key stores the proxy serves. Each is a separate PKCS#11 application on the same token, with
//! its own login, sessions and keys.
//!
//! Key stores, key lists and credentials are cached for [`CACHE_TTL`], so that a change in the token, possibly made by
//! another host of the cluster, takes effect quickly.

use crate::repeats::Accepted;
use crate::signature::signing_key;
use crate::store::{ListedKey, Store, View};
use cryptoki_sys::*;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::problem::Problem;
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::config::{KmsAllowed, may_use};
use strongroom_model::mechanism::{self, Params};
use strongroom_token::Token;
use strongroom_token::session::application::{Application, Host};
use strongroom_token::session::{Library, Output};

/// How long data read from the token is cached.
const FRESH: Duration = Duration::from_secs(1);
/// The minimum interval between login attempts.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

/// Supplies a user's password for each login.
pub trait PasswordSource: Send + Sync {
    fn read(&self) -> std::result::Result<Secret, Problem>;

    /// Returns instructions for giving the proxy a changed password, as a sentence without a full stop.
    fn remedy(&self) -> String;
}

/// The cached key stores, and when they were read from the token.
#[derive(Default)]
struct Seen {
    at: Option<Instant>,
    stores: Vec<Arc<ServedStore>>,
}

/// The last login attempt, and its password if that was rejected. A rejected password is not retried, because that
/// would lock the user out.
#[derive(Default)]
struct LastLogin {
    at: Option<Instant>,
    wrong: Option<Secret>,
    /// The last error that was logged, so that it is not logged again.
    complaint: String,
}

pub struct Account {
    pub user: String,
    password: Box<dyn PasswordSource>,
    application: Application<'static>,
    slot: u64,
    /// The pool of idle sessions.
    sessions: Mutex<Vec<u64>>,
    seen: Mutex<Seen>,
    last_login: Mutex<LastLogin>,
    /// The replay cache for requests to this user's key stores.
    pub accepted: Accepted,
    /// The rules for which AWS principals may use which keys.
    allowed: Vec<KmsAllowed>,
}

/// A key store, with its caches of signing keys and key lookups.
pub struct ServedStore {
    pub store: Store,
    /// Cached SigV4 signing keys by access key ID, each with the date for which it was derived.
    signing: Mutex<HashMap<String, (String, Arc<Secret>)>>,
    /// Cached keys by key ID, each with the time of its lookup.
    keys: Mutex<HashMap<String, (Instant, Arc<ListedKey>)>>,
}

impl Account {
    /// Creates an account that is not logged in yet.
    pub fn new(
        host: &'static Host,
        slot: u64,
        (user, password): (String, Box<dyn PasswordSource>),
        allowed: Vec<KmsAllowed>,
    ) -> Result<Account> {
        let application = host.application()?;
        application.initialize()?;
        let (sessions, seen, last_login, accepted) = Default::default();
        Ok(Account { user, password, application, slot, sessions, seen, last_login, accepted, allowed })
    }

    /// Checks whether an AWS principal may use the given key of a key store.
    pub fn lets_use(&self, store: &str, key: &str, principal: Option<&str>) -> bool {
        may_use(&self.allowed, (store, key), principal.unwrap_or_default())
    }

    pub fn library(&self) -> &'static Library {
        self.application.library()
    }

    pub fn token(&self) -> Result<&'static Token> {
        self.library().token(self.slot)
    }

    /// Logs in with this password.
    pub fn log_in(&self, password: &Secret) -> Result<()> {
        let name = Some(&*self.user);
        let logged_in = self.with_session(|session| self.library().login(session, CKU_USER, name, password));
        let mut last = self.last_login.lock();
        last.at = Some(Instant::now());
        last.wrong = (logged_in == Err(Error::PinIncorrect)).then(|| password.clone());
        logged_in
    }

    pub fn password(&self) -> std::result::Result<Secret, Problem> {
        self.password.read()
    }

    /// Whether the user is currently logged out.
    pub fn is_logged_out(&self) -> bool {
        matches!(self.library().logged_in(self.slot), Ok(None))
    }

    /// Logs in again after the login has ended, because the user's password changed or the user was deleted and
    /// restored.
    fn log_in_again(&self) -> Result<()> {
        let wrong = {
            let mut last = self.last_login.lock();
            if last.at.is_some_and(|at| at.elapsed() < LOGIN_PAUSE) {
                return Err(Error::UserNotLoggedIn);
            }
            last.at = Some(Instant::now());
            last.wrong.clone()
        };
        if self.token()?.user(&self.user)?.is_none() {
            let user = &self.user;
            return self.stay_out(&format!(
                "there is no such user any more. Restore {user} (`strongroom backup restore FILE --only-user \
                 {user}`); or, after a rename, put the new name into [[kms.user]] and restart this service"
            ));
        }
        let password = match self.password() {
            Ok(password) => password,
            Err(failure) => return self.stay_out(&failure.to_line(&[])),
        };
        if wrong.as_ref() == Some(&password) {
            return Err(Error::UserNotLoggedIn);
        }
        match self.log_in(&password) {
            Ok(()) => {
                self.last_login.lock().complaint.clear();
                log::warn!("{} is logged in again", self.user);
                Ok(())
            }
            Err(Error::PinIncorrect) => {
                self.stay_out(&format!("the user has another password now. {}", self.password.remedy()))
            }
            Err(error) => self.stay_out(&format!("{}. {}", error.cause(), error.remedy())),
        }
    }

    /// Logs why requests from KMS fail, unless the same reason was logged last, and returns `UserNotLoggedIn`.
    fn stay_out(&self, why: &str) -> Result<()> {
        let mut last = self.last_login.lock();
        if last.complaint != why {
            log::error!("AWS KMS gets errors for the key stores of {}: {why}", self.user);
            last.complaint = why.to_owned();
        }
        Err(Error::UserNotLoggedIn)
    }

    /// Runs `f` with a session from the pool, opening a new one if none is idle.
    pub fn with_session<T>(&self, work: impl FnOnce(u64) -> Result<T>) -> Result<T> {
        let free = self.sessions.lock().pop();
        let session = match free {
            Some(session) => session,
            None => self.library().open_session(self.slot, true)?,
        };
        let done = work(session);
        if !matches!(done, Err(Error::SessionHandleInvalid)) {
            self.sessions.lock().push(session);
        }
        done
    }

    /// Runs `f` with this user's view of the token, logging in again if necessary.
    pub fn with_view<T>(&self, work: impl Fn(&View) -> Result<T>) -> Result<T> {
        let (library, token) = (self.library(), self.token()?);
        loop {
            let Some(login) = library.logged_in(self.slot)? else {
                self.log_in_again()?;
                continue;
            };
            let view = |session| View { library, token, login: Arc::clone(&login), session };
            let done = self.with_session(|session| work(&view(session)));
            // After a logout the token appears to have no stores or keys, so `f` may have returned a wrong result.
            // Retry in that case.
            if !login.ended() {
                return done;
            }
        }
    }

    /// Returns the user's key stores, cached for at most [`CACHE_TTL`].
    pub fn stores(&self) -> Result<Vec<Arc<ServedStore>>> {
        let mut seen = self.seen.lock();
        if seen.at.is_none_or(|at| at.elapsed() > FRESH) {
            let stores = self.with_view(View::stores)?;
            let old = std::mem::take(&mut seen.stores);
            let kept = |store: Store| {
                let same = old.iter().find(|served| served.store == store).cloned();
                same.unwrap_or_else(|| Arc::new(ServedStore::new(store)))
            };
            seen.stores = stores.into_iter().map(kept).collect();
            seen.at = Some(Instant::now());
        }
        Ok(seen.stores.clone())
    }

    /// Closes all sessions and logs out.
    pub fn close(&self) {
        let _ = self.application.finalize();
    }
}

impl ServedStore {
    fn new(store: Store) -> ServedStore {
        ServedStore { store, signing: Mutex::default(), keys: Mutex::default() }
    }

    /// Returns the SigV4 signing key for an access key ID and a date, or `None` if the store has no such credentials.
    pub fn signing_key(
        &self,
        account: &Account,
        access_key_id: &str,
        day: &str,
    ) -> Result<Option<Arc<Secret>>> {
        let settings = &self.store.settings;
        if !settings.credentials.iter().any(|id| id == access_key_id) {
            return Ok(None);
        }
        if let Some((of, key)) = self.signing.lock().get(access_key_id)
            && of == day
        {
            return Ok(Some(Arc::clone(key)));
        }
        let of_day = account.with_view(|view| {
            let key = view.credentials(&self.store.name, access_key_id)?.first().copied();
            let key = key.ok_or(Error::KeyHandleInvalid)?;
            let mechanism = mechanism::find(CKM_SHA256_HMAC)?;
            view.library.start(view.session, Purpose::Sign, mechanism, &mut Params::None, Some(key))?;
            let mut of_day = Secret::zeroed(32);
            let mut output = Output { buffer: Some(&mut of_day), length: 0 };
            view.library.one_shot(view.session, Purpose::Sign, day.as_bytes(), &mut output)?;
            Ok(of_day)
        })?;
        let key = Arc::new(signing_key(&of_day, &settings.region));
        self.signing.lock().insert(access_key_id.to_owned(), (day.to_owned(), Arc::clone(&key)));
        Ok(Some(key))
    }

    /// Looks up a key in the store's list, cached for at most [`CACHE_TTL`]. Returns `None` if it is not listed.
    pub fn key(&self, account: &Account, key_id: &str) -> Result<Option<Arc<ListedKey>>> {
        if let Some((at, key)) = self.keys.lock().get(key_id)
            && at.elapsed() < FRESH
        {
            return Ok(Some(Arc::clone(key)));
        }
        let found = account.with_view(|view| view.listed(&self.store, key_id))?.map(Arc::new);
        let mut keys = self.keys.lock();
        match &found {
            Some(key) => drop(keys.insert(key_id.to_owned(), (Instant::now(), Arc::clone(key)))),
            None => drop(keys.remove(key_id)),
        }
        Ok(found)
    }

    /// Checks whether every use of this key is audited. Consults only the cache, so it returns false for an uncached
    /// key.
    pub fn is_audited(&self, key_id: &str) -> bool {
        self.keys.lock().get(key_id).is_some_and(|(_, key)| key.is_audited)
    }

    /// Removes a key from the cache, so that its next use looks it up again.
    pub fn forget(&self, key_id: &str) {
        self.keys.lock().remove(key_id);
    }
}

//! The token users on whose behalf the XKS proxy serves key stores. Each has its own login, PKCS#11 sessions and keys
//! on the same token.
//!
//! Key stores, their keys and their credentials are cached only for [`CACHE_TTL`], so that changes take effect quickly,
//! including those made on other hosts of the cluster.

use crate::replay_cache::SignatureReplayCache;
use crate::signature::derive_signing_key;
use crate::store::{KeyStoreKey, LoggedInUserSession, XksKeyStore};
use cryptoki_sys::*;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::failure::Failure;
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::config::{KmsAccessRule, principal_may_use_key};
use strongroom_model::mechanism::{self, Params};
use strongroom_session::application::{Application, ApplicationHost};
use strongroom_session::{Library, OperationOutput};
use strongroom_token::Token;

/// How long data read from the token is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// The minimum interval between login attempts.
const MIN_LOGIN_INTERVAL: Duration = Duration::from_secs(5);

/// Supplies a user's password for each login.
pub trait LoginPasswordSource: Send + Sync {
    fn read(&self) -> std::result::Result<Secret, Failure>;

    /// Returns instructions for giving the proxy a changed password, as a sentence without a full stop.
    fn remedy(&self) -> String;
}

/// The cached key stores, and when they were read from the token.
#[derive(Default)]
struct StoreCache {
    loaded_at: Option<Instant>,
    stores: Vec<Arc<ServedStore>>,
}

/// The state of the proxy's last login attempt. It remembers a rejected password, because retrying that password would
/// lock the user out.
#[derive(Default)]
struct LastLogin {
    attempted_at: Option<Instant>,
    rejected_password: Option<Secret>,
    /// The last error that was logged, so that it is not logged again.
    logged_error: String,
}

pub struct XksAccount {
    pub user: String,
    password: Box<dyn LoginPasswordSource>,
    application: Application<'static>,
    slot: u64,
    /// The pool of idle sessions.
    sessions: Mutex<Vec<u64>>,
    store_cache: Mutex<StoreCache>,
    last_login: Mutex<LastLogin>,
    /// The replay cache for requests to this user's key stores.
    pub(crate) replay_cache: SignatureReplayCache,
    /// The rules for which AWS principals may use which keys.
    access_rules: Vec<KmsAccessRule>,
}

/// A key store, with its caches of signing keys and key lookups.
pub struct ServedStore {
    pub store: XksKeyStore,
    /// Cached SigV4 signing keys by access key ID.
    signing_keys: Mutex<HashMap<String, CachedSigningKey>>,
    /// The key store's keys that were recently looked up in the token, by XKS key ID, each with the time of the lookup.
    keys: Mutex<HashMap<String, (Instant, Arc<KeyStoreKey>)>>,
}

impl XksAccount {
    /// Creates an account that is not logged in yet.
    pub fn new(
        host: &'static ApplicationHost,
        slot: u64,
        user: String,
        password: Box<dyn LoginPasswordSource>,
        allowed: Vec<KmsAccessRule>,
    ) -> Result<XksAccount> {
        let application = host.create_application()?;
        application.initialize()?;
        let (sessions, store_cache, last_login, replay_cache) = Default::default();
        Ok(XksAccount {
            user,
            password,
            application,
            slot,
            sessions,
            store_cache,
            last_login,
            replay_cache,
            access_rules: allowed,
        })
    }

    /// Checks whether an AWS principal may use the given key of a key store.
    pub(crate) fn is_key_use_allowed(&self, store: &str, key: &str, principal: Option<&str>) -> bool {
        principal_may_use_key(&self.access_rules, store, key, principal.unwrap_or_default())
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
        last.attempted_at = Some(Instant::now());
        last.rejected_password = (logged_in == Err(Error::PinIncorrect)).then(|| password.clone());
        logged_in
    }

    pub fn password(&self) -> std::result::Result<Secret, Failure> {
        self.password.read()
    }

    /// Whether the user is currently logged out.
    pub(crate) fn is_logged_out(&self) -> bool {
        matches!(self.library().current_login(self.slot), Ok(None))
    }

    /// Tries to log in again, at most once per `MIN_LOGIN_INTERVAL`. The proxy loses its login when the user's password
    /// changes, or when the user is deleted.
    fn log_in_again(&self) -> Result<()> {
        let rejected_password = {
            let mut last = self.last_login.lock();
            if last.attempted_at.is_some_and(|at| at.elapsed() < MIN_LOGIN_INTERVAL) {
                return Err(Error::UserNotLoggedIn);
            }
            last.attempted_at = Some(Instant::now());
            last.rejected_password.clone()
        };
        if self.token()?.user(&self.user)?.is_none() {
            let user = &self.user;
            return self.report_login_failure(&format!(
                "the user no longer exists. Restore {user} (`strongroom backup restore FILE --only-user {user}`); \
                 or, after a rename, put the new name into [[kms.user]] and restart this service"
            ));
        }
        let password = match self.password() {
            Ok(password) => password,
            Err(failure) => return self.report_login_failure(&failure.to_line()),
        };
        if rejected_password.as_ref() == Some(&password) {
            return Err(Error::UserNotLoggedIn);
        }
        match self.log_in(&password) {
            Ok(()) => {
                self.last_login.lock().logged_error.clear();
                log::warn!("{} is logged in again", self.user);
                Ok(())
            }
            Err(error) if error == Error::PinIncorrect => self.report_login_failure(&format!(
                "the user's password has changed. {}",
                self.password.remedy()
            )),
            Err(error) => {
                error.log();
                self.report_login_failure(&format!("{}. {}", error.meaning(), error.remedy()))
            }
        }
    }

    /// Logs why the proxy cannot log in, and returns `UserNotLoggedIn`. The same reason is not logged twice in a row.
    fn report_login_failure(&self, reason: &str) -> Result<()> {
        let mut last = self.last_login.lock();
        if last.logged_error != reason {
            log::error!("AWS KMS requests to the key stores of {} are failing: {reason}", self.user);
            last.logged_error = reason.to_owned();
        }
        Err(Error::UserNotLoggedIn)
    }

    /// Runs `f` with a session from the pool, opening a new one if none is idle.
    pub(crate) fn with_session<T>(&self, f: impl FnOnce(u64) -> Result<T>) -> Result<T> {
        let free = self.sessions.lock().pop();
        let session = match free {
            Some(session) => session,
            None => self.library().open_session(self.slot, true)?,
        };
        let result = f(session);
        if Code::of_result(&result) != Some(Code::SessionHandleInvalid) {
            self.sessions.lock().push(session);
        }
        result
    }

    /// Returns whether an access rule applies to any key of this user.
    pub fn has_key_for(&self, rule: &KmsAccessRule) -> Result<bool> {
        self.with_user_view(|view| {
            let Some(store) = view.stores()?.into_iter().find(|store| store.name == rule.store) else {
                return Ok(false);
            };
            Ok(view.list_key_ids(&store)?.iter().any(|key| rule.applies_to_key(&store.name, key)))
        })
    }

    /// Runs `f` with a logged-in session of this user. If the user was logged out, logs in again first.
    pub(crate) fn with_user_view<T>(&self, f: impl Fn(&LoggedInUserSession) -> Result<T>) -> Result<T> {
        let (library, token) = (self.library(), self.token()?);
        loop {
            let Some(login) = library.current_login(self.slot)? else {
                self.log_in_again()?;
                continue;
            };
            let view = |session| LoggedInUserSession { library, token, login: Arc::clone(&login), session };
            let result = self.with_session(|session| f(&view(session)));
            // If the user was logged out while `f` ran, `f` saw no key stores or keys, and its result may be wrong.
            // Loop to log in and run it again.
            if !login.has_ended() {
                return result;
            }
        }
    }

    /// Returns the user's key stores, cached for at most [`CACHE_TTL`].
    pub fn stores(&self) -> Result<Vec<Arc<ServedStore>>> {
        let mut store_cache = self.store_cache.lock();
        if store_cache.loaded_at.is_none_or(|at| at.elapsed() > CACHE_TTL) {
            let stores = self.with_user_view(LoggedInUserSession::stores)?;
            let old = std::mem::take(&mut store_cache.stores);
            let reuse_cached = |store: XksKeyStore| {
                let same = old.iter().find(|served| served.store == store).cloned();
                same.unwrap_or_else(|| Arc::new(ServedStore::new(store)))
            };
            store_cache.stores = stores.into_iter().map(reuse_cached).collect();
            store_cache.loaded_at = Some(Instant::now());
        }
        Ok(store_cache.stores.clone())
    }

    /// Closes all sessions and logs out.
    pub fn close(&self) {
        let _ = self.application.finalize();
    }
}

struct CachedSigningKey {
    day: String,
    derived_at: Instant,
    key: Arc<Secret>,
}

impl ServedStore {
    fn new(store: XksKeyStore) -> ServedStore {
        ServedStore { store, signing_keys: Mutex::default(), keys: Mutex::default() }
    }

    /// Returns the SigV4 signing key for an access key ID and a date, or `None` if the store has no such credentials.
    pub fn signing_key(
        &self,
        account: &XksAccount,
        access_key_id: &str,
        day: &str,
    ) -> Result<Option<Arc<Secret>>> {
        let settings = &self.store.settings;
        if !settings.credentials.iter().any(|id| id == access_key_id) {
            return Ok(None);
        }
        if let Some(cached) = self.signing_keys.lock().get(access_key_id)
            && cached.day == day
            && cached.derived_at.elapsed() < CACHE_TTL
        {
            return Ok(Some(Arc::clone(&cached.key)));
        }
        let date_key = account.with_user_view(|view| {
            let key = view.find_credential_keys(&self.store.name, access_key_id)?.first().copied();
            let key = key.ok_or(Error::KeyHandleInvalid)?;
            let mechanism = mechanism::find(CKM_SHA256_HMAC)?;
            view.library.start(view.session, Purpose::Sign, mechanism, &mut Params::None, Some(key))?;
            let mut date_key = Secret::zeroed(32);
            let mut output = OperationOutput { buffer: Some(&mut date_key), length: 0 };
            view.library.run_single_part(view.session, Purpose::Sign, day.as_bytes(), &mut output)?;
            Ok(date_key)
        });
        let date_key = match date_key {
            Err(error) if matches!(error.code(), Code::KeyHandleInvalid | Code::KeyFunctionNotPermitted) => {
                error.log();
                return Ok(None);
            }
            other => other?,
        };
        let key = Arc::new(derive_signing_key(&date_key, &settings.region));
        let cached =
            CachedSigningKey { day: day.to_owned(), derived_at: Instant::now(), key: Arc::clone(&key) };
        self.signing_keys.lock().insert(access_key_id.to_owned(), cached);
        Ok(Some(key))
    }

    /// Looks up a key of this key store by its XKS key ID. Returns `None` if the key store has no such key. Keys that
    /// are found are cached for [`CACHE_TTL`].
    pub fn key(&self, account: &XksAccount, key_id: &str) -> Result<Option<Arc<KeyStoreKey>>> {
        if let Some((at, key)) = self.keys.lock().get(key_id)
            && at.elapsed() < CACHE_TTL
        {
            return Ok(Some(Arc::clone(key)));
        }
        let found = account.with_user_view(|view| view.find_listed_key(&self.store, key_id))?.map(Arc::new);
        let mut keys = self.keys.lock();
        match &found {
            Some(key) => drop(keys.insert(key_id.to_owned(), (Instant::now(), Arc::clone(key)))),
            None => drop(keys.remove(key_id)),
        }
        Ok(found)
    }

    /// Returns whether every use of this key is written to the audit log. Only the cache is consulted, so an uncached
    /// key gives false.
    pub(crate) fn is_audited(&self, key_id: &str) -> bool {
        self.keys.lock().get(key_id).is_some_and(|(_, key)| key.is_audited)
    }

    /// Removes a key from the cache, so that its next use looks it up again.
    pub(crate) fn invalidate_key(&self, key_id: &str) {
        self.keys.lock().remove(key_id);
    }
}

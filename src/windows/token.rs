//! A pool of logged-in sessions on the remote token, with retry and failover. Each session serves one call at a time.
//!
//! All sessions connect to the same host, so each sees the objects that the others created. If that host fails, becomes
//! stale or is drained, the sessions go to the host that the selector ranks best.

use crate::{Result, settings, system};
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::error::{self, Error};
use strongroom_base::lock::locked;
use strongroom_client::admin::{Calls, ConnectError, Connection, Placement};
use strongroom_client::cluster::{Affinity, HostSelector};
use strongroom_crypto::Secret;
use strongroom_model::config::{RemoteSlot, windows as windows_config};
use strongroom_model::token::Role;
use windows_sys::Win32::Foundation::*;
use windows_sys::core::HRESULT;

/// How long a call keeps retrying after hosts that were reachable have become unreachable.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between two rounds of connection attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of idle sessions in the pool.
const MAX_IDLE_SESSIONS: usize = 16;

/// The session pool for one remote slot and one PIN.
pub(crate) struct Token {
    slot: RemoteSlot,
    pin: Option<String>,
    selector: Arc<HostSelector>,
    /// The place of the host that the pool's sessions use.
    host: Mutex<Option<usize>>,
    idle: Mutex<Vec<Connection>>,
    /// The connection state. A thread holds this lock while it logs in, so that concurrent threads try a wrong password
    /// only once.
    state: Mutex<ConnectState>,
}

#[derive(Default)]
struct ConnectState {
    /// Set when a host accepts a connection, and cleared when all hosts stay unreachable for [`FAILOVER_TIMEOUT`].
    was_reachable: bool,
    /// Whether the token has rejected the password. If so, the password is not tried again, because repeated attempts
    /// would lock the user out.
    is_password_rejected: bool,
}

/// Whether a call may be retried when the connection is lost and its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    Always,
    Never,
}

impl Token {
    /// Returns the session pool for the configured slot and `pin`. If `pin` is `None`, uses the stored PIN. Session
    /// pools are shared within the process, and outlive the application's CNG handles.
    pub(crate) fn from_config(pin: Option<String>) -> Result<Arc<Token>> {
        static POOLS: Mutex<Vec<Arc<Token>>> = Mutex::new(Vec::new());
        let (slot, stored_pin) = settings::read()?;
        let (pin, mut pools) = (pin.or(stored_pin), locked(&POOLS));
        if let Some(known) = pools.iter().find(|token| token.slot == slot && token.pin == pin) {
            return Ok(Arc::clone(known));
        }
        let selector = Arc::new(HostSelector::new(slot.clone(), Affinity::ConfiguredOrder));
        let (host, idle, state) = (Mutex::default(), Mutex::default(), Mutex::default());
        let token = Arc::new(Token { slot, pin, selector, host, idle, state });
        pools.push(Arc::clone(&token));
        Ok(token)
    }

    /// Returns whether this session pool has a PIN, in which case all its sessions are logged in.
    pub(crate) fn has_pin(&self) -> bool {
        self.pin.is_some()
    }

    /// The path of the file with this client's TLS key.
    pub(crate) fn identity_file(&self) -> Option<&Path> {
        self.slot.identity.as_deref()
    }

    /// Runs `f` in an idle or new session. If the session is lost and `retry` allows it, runs `f` again in a new one.
    pub(crate) fn run<T>(
        &self,
        retry: RetryPolicy,
        f: impl Fn(&Connection) -> error::Result<T>,
    ) -> Result<T> {
        let start_time = Instant::now();
        loop {
            let idle = self.take_idle_session();
            let (was_idle, session) = (idle.is_some(), idle.map_or_else(|| self.connect(), Ok)?);
            let place = session.place();
            let (result, reasons) = error::with_reasons(|| f(&session));
            self.record_move(&session, place);
            reasons.into_iter().for_each(|(_, reason)| system::debug_log(reason));
            // Treat an idle session that is no longer logged in as lost, because an officer may have ended its login.
            let is_lost = session.is_closed() || was_idle && matches!(result, Err(Error::UserNotLoggedIn));
            if is_lost {
                locked(&self.idle).clear();
            }
            if is_lost && retry == RetryPolicy::Always && start_time.elapsed() < FAILOVER_TIMEOUT {
                continue;
            }
            let mut idle = locked(&self.idle);
            // After a PIN error, an operation may still be active and waiting for its context-specific login, so that
            // session is not reused.
            if !is_lost
                && !matches!(result, Err(Error::PinIncorrect | Error::PinLocked))
                && idle.len() < MAX_IDLE_SESSIONS
            {
                idle.push(session);
            }
            return result.map_err(to_hresult);
        }
    }

    /// Performs the context-specific login for the operation that was just started (CKA_ALWAYS_AUTHENTICATE).
    pub(crate) fn confirm(&self, session: &Connection) -> error::Result<()> {
        let (_, password) = self.credentials(session)?;
        if locked(&self.state).is_password_rejected {
            return Err(Error::PinIncorrect);
        }
        let result = session.confirm(password);
        locked(&self.state).is_password_rejected |= result == Err(Error::PinIncorrect);
        result
    }

    /// Takes a session from the pool, after moving it to a better host if its own is stale or draining. Sessions at other
    /// hosts than the pool's are dropped.
    fn take_idle_session(&self) -> Option<Connection> {
        loop {
            let session = locked(&self.idle).pop()?;
            let place = session.place();
            if Some(place) == *locked(&self.host) && session.begin_task().is_ok() {
                self.record_move(&session, place);
                return Some(session);
            }
        }
    }

    /// Makes the pool follow a session that has moved away from the host in place `before`.
    fn record_move(&self, session: &Connection, before: usize) {
        if session.place() != before {
            *locked(&self.host) = Some(session.place());
        }
    }

    /// Opens a session on the best host, which among equally good ones is the host that was used last.
    fn connect(&self) -> Result<Connection> {
        let mut state = locked(&self.state);
        if state.is_password_rejected {
            return Err(NTE_INCORRECT_PASSWORD);
        }
        let start_time = Instant::now();
        loop {
            match self.connect_and_log_in() {
                Ok(session) => {
                    *locked(&self.host) = Some(session.place());
                    state.was_reachable = true;
                    return Ok(session);
                }
                Err(ConnectError::Refused(error)) if error != Error::DeviceRemoved => {
                    state.is_password_rejected = error == Error::PinIncorrect;
                    return Err(to_hresult(error));
                }
                Err(error) => system::debug_log(format_args!("{}: {error:?}", self.slot.display_addresses())),
            }
            if !state.was_reachable || self.selector.is_revoked() || start_time.elapsed() >= FAILOVER_TIMEOUT
            {
                // Later calls fail without waiting, until a host is reachable again.
                state.was_reachable = false;
                return Err(self.unreachable_error());
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Returns the error code for the case that no host could be reached.
    fn unreachable_error(&self) -> HRESULT {
        let is_denied =
            |file: &&Path| File::open(file).is_err_and(|error| windows_config::is_access_denied(&error));
        self.identity_file().filter(is_denied).map_or(NTE_DEVICE_NOT_READY, settings::access_denied)
    }

    fn connect_and_log_in(&self) -> std::result::Result<Connection, ConnectError> {
        let placement = Placement::Best { preferred: *locked(&self.host) };
        let session = Connection::open_with(Arc::clone(&self.selector), placement, |_| Ok(()))?;
        if self.selector.count() > 1 {
            session.use_failover_timeout();
        }
        if self.has_pin() {
            let (name, password) = self.credentials(&session).map_err(ConnectError::Refused)?;
            session.login(Role::User, name, password).map_err(ConnectError::Refused)?;
        }
        Ok(session)
    }

    /// Splits the PIN into user name and password. A PIN without a colon is the password of the default user.
    fn credentials(&self, session: &Connection) -> error::Result<(String, Secret)> {
        let pin = self.pin.as_deref().ok_or(Error::UserNotLoggedIn)?;
        if let Some((name, password)) = pin.split_once(':') {
            let name = name.to_owned();
            // Reject an unknown user name, instead of trying the whole PIN as the default user's password. That attempt
            // could count as a failed login. A password that contains a colon therefore always needs the `NAME:`
            // prefix.
            session.user(name.clone())?.ok_or(Error::PinIncorrect)?;
            return Ok((name, password.as_bytes().into()));
        }
        let default_user = session.default_user(Role::User)?;
        Ok((default_user.ok_or(Error::PinIncorrect)?, pin.as_bytes().into()))
    }
}

/// Maps a token error to an `NTE_` code, and logs the original error.
fn to_hresult(error: Error) -> HRESULT {
    system::debug_log(error.name());
    match error {
        Error::PinIncorrect | Error::PinLenRange => NTE_INCORRECT_PASSWORD,
        Error::UserNotLoggedIn => NTE_SILENT_CONTEXT,
        Error::PinLocked | Error::ActionProhibited | Error::KeyFunctionNotPermitted => NTE_PERM,
        Error::KeyHandleInvalid | Error::ObjectHandleInvalid => NTE_BAD_KEYSET,
        Error::SignatureInvalid | Error::SignatureLenRange => NTE_BAD_SIGNATURE,
        Error::EncryptedDataInvalid | Error::EncryptedDataLenRange => NTE_DECRYPTION_FAILURE,
        Error::DataInvalid | Error::DataLenRange | Error::MechanismParamInvalid => NTE_INVALID_PARAMETER,
        Error::MechanismInvalid | Error::KeySizeRange | Error::FunctionNotSupported => NTE_NOT_SUPPORTED,
        Error::DeviceRemoved | Error::TokenWriteProtected | Error::Pending => NTE_DEVICE_NOT_READY,
        Error::HostMemory | Error::DeviceMemory => NTE_NO_MEMORY,
        _ => NTE_FAIL,
    }
}

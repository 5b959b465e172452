//! A pool of logged-in sessions on the remote token, with retry and failover. Each session serves one call at a time.
//!
//! All sessions connect to the same host, so each sees the objects that the others created. If that host fails, becomes
//! stale or is drained, the sessions go to the host that the selector ranks best.

use crate::{Result, settings, system};
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::error::{self, Code, Error};
use strongroom_base::lock::locked;
use strongroom_client::admin::{ConnectError, Connection, FailedAttempt, Placement, retry};
use strongroom_client::cluster::{Affinity, HostIndex, HostSelector, MAX_OUTAGE_WAIT};
use strongroom_crypto::Secret;
use strongroom_model::config::{RemoteSlot, windows as windows_config};
use strongroom_model::token::Role;
use strongroom_protocol::admin::calls::Calls;
use windows_sys::Win32::Foundation::*;
use windows_sys::core::HRESULT;

/// The longest pause between two attempts. A program is waiting for the call.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// The maximum number of idle sessions in the pool.
const MAX_IDLE_SESSIONS: usize = 16;

type Attempt<T> = std::result::Result<T, FailedAttempt<HRESULT>>;

/// The session pool for one remote slot and one PIN.
pub(crate) struct SessionPool {
    slot: RemoteSlot,
    pin: Option<String>,
    selector: Arc<HostSelector>,
    /// The host that the pool's sessions use.
    host: Mutex<Option<HostIndex>>,
    idle: Mutex<Vec<Connection>>,
    /// Whether the token has rejected the password. If so, it is not tried again, because repeated attempts would lock the
    /// user out. A thread holds this lock while it logs in, so that concurrent threads try a wrong password only once.
    is_password_rejected: Mutex<bool>,
}

/// Whether a call may be retried when the connection is lost and its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    Always,
    Never,
}

impl SessionPool {
    /// Returns the session pool for the configured slot and `pin`. If `pin` is `None`, uses the stored PIN. Session
    /// pools are shared within the process, and outlive the application's CNG handles.
    pub(crate) fn from_config(pin: Option<String>) -> Result<Arc<SessionPool>> {
        static POOLS: Mutex<Vec<Arc<SessionPool>>> = Mutex::new(Vec::new());
        let (slot, stored_pin) = settings::read()?;
        let (pin, mut pools) = (pin.or(stored_pin), locked(&POOLS));
        if let Some(known) = pools.iter().find(|token| token.slot == slot && token.pin == pin) {
            return Ok(Arc::clone(known));
        }
        let selector = Arc::new(HostSelector::new(slot.clone(), Affinity::ConfiguredOrder));
        let (host, idle, is_password_rejected) = (Mutex::default(), Mutex::default(), Mutex::default());
        let token = Arc::new(SessionPool { slot, pin, selector, host, idle, is_password_rejected });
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

    /// Runs `f` in an idle or new session. If the session is lost and `policy` allows it, runs `f` again in a new one.
    pub(crate) fn run<T>(
        &self,
        policy: RetryPolicy,
        f: impl Fn(&Connection) -> error::Result<T>,
    ) -> Result<T> {
        let mut first_failure = None;
        let pause = |error, time| {
            // After an outage of this length, the circuit breaker ends the attempts first.
            let is_overdue = first_failure.get_or_insert_with(Instant::now).elapsed() > MAX_OUTAGE_WAIT;
            if is_overdue {
                return Some(Err(error));
            }
            std::thread::sleep(MAX_PAUSE.min(time));
            None
        };
        retry(|| self.attempt(policy, &f), pause)
    }

    fn attempt<T>(&self, policy: RetryPolicy, f: impl Fn(&Connection) -> error::Result<T>) -> Attempt<T> {
        let idle = self.take_idle_session();
        let (was_idle, session) = (idle.is_some(), idle.map_or_else(|| self.connect(), Ok)?);
        let host = session.host();
        let result = f(&session);
        self.record_move(&session, host);
        // Treat an idle session that is no longer logged in as lost, because an officer may have ended its login.
        let is_lost =
            session.is_closed() || was_idle && Code::of_result(&result) == Some(Code::UserNotLoggedIn);
        // After a PIN error, an operation may still be waiting for its context-specific login.
        let is_reusable =
            !result.as_ref().is_err_and(|error| matches!(error.code(), Code::PinIncorrect | Code::PinLocked));
        let mut idle = locked(&self.idle);
        if is_lost {
            idle.clear();
        } else if is_reusable && idle.len() < MAX_IDLE_SESSIONS {
            idle.push(session);
        }
        let is_repeated = is_lost && policy == RetryPolicy::Always;
        // `f` may have ignored the error of a lost session.
        let result = result.and_then(|value| if is_repeated { Err(Error::DeviceRemoved) } else { Ok(value) });
        result.map_err(|error| FailedAttempt { error: to_hresult(error), is_permanent: !is_repeated })
    }

    /// Performs the context-specific login for the operation that was just started (CKA_ALWAYS_AUTHENTICATE).
    pub(crate) fn confirm(&self, session: &Connection) -> error::Result<()> {
        let (_, password) = self.credentials(session)?;
        if *locked(&self.is_password_rejected) {
            return Err(Error::PinIncorrect);
        }
        let result = session.confirm(password);
        *locked(&self.is_password_rejected) |= result == Err(Error::PinIncorrect);
        result
    }

    /// Takes a session from the pool, after moving it to a better host if its own is stale or draining. Sessions at other
    /// hosts than the pool's are dropped.
    fn take_idle_session(&self) -> Option<Connection> {
        loop {
            let session = locked(&self.idle).pop()?;
            let host = session.host();
            if Some(host) == *locked(&self.host) && session.begin_task().is_ok() {
                self.record_move(&session, host);
                return Some(session);
            }
        }
    }

    /// Makes the pool follow a session that has moved away from the host `before`.
    fn record_move(&self, session: &Connection, before: HostIndex) {
        if session.host() != before {
            *locked(&self.host) = Some(session.host());
        }
    }

    /// Opens a session on the best host, which among equally good ones is the host that was used last.
    fn connect(&self) -> Attempt<Connection> {
        let mut is_password_rejected = locked(&self.is_password_rejected);
        if *is_password_rejected {
            return Err(FailedAttempt { error: NTE_INCORRECT_PASSWORD, is_permanent: true });
        }
        let start = Instant::now();
        let session = self.connect_and_log_in().map_err(|cause| {
            let is_permanent = cause.is_permanent(&self.selector);
            if let (ConnectError::Refused(error), true) = (&cause, is_permanent) {
                *is_password_rejected = *error == Error::PinIncorrect;
                return FailedAttempt { error: to_hresult(error.clone()), is_permanent };
            }
            system::debug_log(format_args!("{}: {cause:?}", self.slot.display_addresses()));
            self.selector.record_outage(self.selector.hosts(), start);
            FailedAttempt { error: self.unreachable_error(), is_permanent: !self.selector.is_worth_waiting() }
        })?;
        self.selector.record_success();
        *locked(&self.host) = Some(session.host());
        Ok(session)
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
        session.use_failover_timeout();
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
    system::debug_log(error.to_line());
    match error.code() {
        Code::PinIncorrect | Code::PinLenRange => NTE_INCORRECT_PASSWORD,
        Code::UserNotLoggedIn => NTE_SILENT_CONTEXT,
        Code::PinLocked | Code::ActionProhibited | Code::KeyFunctionNotPermitted => NTE_PERM,
        Code::KeyHandleInvalid | Code::ObjectHandleInvalid => NTE_BAD_KEYSET,
        Code::SignatureInvalid | Code::SignatureLenRange => NTE_BAD_SIGNATURE,
        Code::EncryptedDataInvalid | Code::EncryptedDataLenRange => NTE_DECRYPTION_FAILURE,
        Code::DataInvalid | Code::DataLenRange | Code::MechanismParamInvalid => NTE_INVALID_PARAMETER,
        Code::MechanismInvalid | Code::KeySizeRange | Code::FunctionNotSupported => NTE_NOT_SUPPORTED,
        Code::DeviceRemoved | Code::TokenWriteProtected | Code::Pending => NTE_DEVICE_NOT_READY,
        Code::HostMemory | Code::DeviceMemory => NTE_NO_MEMORY,
        _ => NTE_FAIL,
    }
}

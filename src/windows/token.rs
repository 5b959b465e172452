//! Sessions on the token, each logged in and used by one call at a time.
//!
//! All go to one host, so each finds what the others made. When that host dies, the call is made again at the next one.

use crate::{Result, settings, system};
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use strongroom_base::error::{self, Error};
use strongroom_base::lock::locked;
use strongroom_client::admin::{Calls, Connection, Unreached};
use strongroom_crypto::Secret;
use strongroom_model::config::{RemoteSlot, windows as place};
use strongroom_model::token::Role;
use windows_sys::Win32::Foundation::*;
use windows_sys::core::HRESULT;

/// How long a call waits for hosts that were there before, and the pause between its tries.
const AWAY: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);
/// So many sessions wait for the next call.
const MOST_IDLE: usize = 16;

/// A slot, and the PIN that opens it.
pub struct Token {
    slot: RemoteSlot,
    pin: Option<String>,
    idle: Mutex<Vec<Connection>>,
    /// Held while a thread logs in, so that a wrong password is tried once.
    way: Mutex<Way>,
}

#[derive(Default)]
struct Way {
    /// The place of the host that answered last.
    host: usize,
    /// One did, and not all were away for long since.
    was_there: bool,
    /// The password was wrong. A server that tried it again would lock its user.
    is_refused: bool,
}

/// Whether a call may be made again when its answer was lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    Freely,
    Never,
}

impl Token {
    /// The token of the configuration, for this PIN or else for the one that is kept. Its sessions outlive the program's handles.
    pub fn configured(pin: Option<String>) -> Result<Arc<Token>> {
        static ALL: Mutex<Vec<Arc<Token>>> = Mutex::new(Vec::new());
        let (slot, kept) = settings::read()?;
        let (pin, mut all) = (pin.or(kept), locked(&ALL));
        if let Some(known) = all.iter().find(|token| token.slot == slot && token.pin == pin) {
            return Ok(Arc::clone(known));
        }
        let token = Arc::new(Token { slot, pin, idle: Mutex::default(), way: Mutex::default() });
        all.push(Arc::clone(&token));
        Ok(token)
    }

    /// Whether its sessions are logged in.
    pub fn has_pin(&self) -> bool {
        self.pin.is_some()
    }

    /// The file with this client's key.
    pub fn identity_file(&self) -> Option<&Path> {
        self.slot.identity.as_deref()
    }

    /// Runs `work` in a session.
    pub fn run<T>(&self, repeat: Repeat, work: impl Fn(&Connection) -> error::Result<T>) -> Result<T> {
        let begun = Instant::now();
        loop {
            let idle = locked(&self.idle).pop();
            let (was_idle, session) = (idle.is_some(), idle.map_or_else(|| self.session(), Ok)?);
            let (done, reasons) = error::with_reasons(|| work(&session));
            reasons.into_iter().for_each(|(_, reason)| system::explain(reason));
            // An officer may have ended the login.
            let is_lost = session.is_over() || was_idle && matches!(done, Err(Error::UserNotLoggedIn));
            if is_lost {
                locked(&self.idle).clear();
            }
            if is_lost && repeat == Repeat::Freely && begun.elapsed() < AWAY {
                continue;
            }
            let mut idle = locked(&self.idle);
            // An operation may still wait for its key's password.
            if !is_lost
                && !matches!(done, Err(Error::PinIncorrect | Error::PinLocked))
                && idle.len() < MOST_IDLE
            {
                idle.push(session);
            }
            return done.map_err(code);
        }
    }

    /// Gives the password once more, for the operation that has just begun.
    pub fn confirm(&self, session: &Connection) -> error::Result<()> {
        let (_, password) = self.user(session)?;
        if locked(&self.way).is_refused {
            return Err(Error::PinIncorrect);
        }
        let confirmed = session.confirm(password);
        locked(&self.way).is_refused |= confirmed == Err(Error::PinIncorrect);
        confirmed
    }

    /// A new session at the first host that answers.
    fn session(&self) -> Result<Connection> {
        let (mut way, count) = (locked(&self.way), self.slot.service.len());
        if way.is_refused {
            return Err(NTE_INCORRECT_PASSWORD);
        }
        let begun = Instant::now();
        loop {
            for host in (way.host..count).chain(0..way.host) {
                match self.session_at(host) {
                    Ok(session) => {
                        (way.host, way.was_there) = (host, true);
                        return Ok(session);
                    }
                    Err(Unreached::Refused(error)) if error != Error::DeviceRemoved => {
                        way.is_refused = error == Error::PinIncorrect;
                        return Err(code(error));
                    }
                    Err(why) => system::explain(format_args!("{}: {why:?}", self.slot.service[host])),
                }
            }
            if !way.was_there || begun.elapsed() >= AWAY {
                // Further calls do not wait, until a host has answered again.
                way.was_there = false;
                return Err(self.unreachable());
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Why no host could be reached.
    fn unreachable(&self) -> HRESULT {
        let is_denied = |file: &&Path| File::open(file).is_err_and(|error| place::is_denial(&error));
        self.identity_file().filter(is_denied).map_or(NTE_DEVICE_NOT_READY, settings::denied)
    }

    fn session_at(&self, host: usize) -> std::result::Result<Connection, Unreached> {
        let session = Connection::open(&self.slot.only_at(&self.slot.service[host]), |_| Ok(()))?;
        if self.slot.service.len() > 1 {
            session.is_one_of_several();
        }
        if self.has_pin() {
            let (name, password) = self.user(&session).map_err(Unreached::Refused)?;
            session.login(Role::User, name, password).map_err(Unreached::Refused)?;
        }
        Ok(session)
    }

    /// The name and the password in the PIN. One without a colon is the usual user's password.
    fn user(&self, session: &Connection) -> error::Result<(String, Secret)> {
        let pin = self.pin.as_deref().ok_or(Error::UserNotLoggedIn)?;
        if let Some((name, password)) = pin.split_once(':') {
            let name = name.to_owned();
            // A wrong name must not count against the usual user, whose password may have a colon only behind their name.
            session.user(name.clone())?.ok_or(Error::PinIncorrect)?;
            return Ok((name, password.as_bytes().into()));
        }
        let usual = session.usual_user(Role::User)?;
        Ok((usual.ok_or(Error::PinIncorrect)?, pin.as_bytes().into()))
    }
}

/// The token's error as Windows names it.
fn code(error: Error) -> HRESULT {
    system::explain(error.name());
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

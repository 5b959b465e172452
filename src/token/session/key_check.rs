//! The key of an operation: looked up when the operation begins, and again while it runs. Meanwhile the key's owner may have
//! suspended or deleted it, ended its sharing, or put a new version in its place; its dates may be over, and its user
//! deleted.
//!
//! Every step of an operation gets the session's state from [`Library::state_for`]. A key that was looked up too long ago
//! is then looked up again with the login of now, as at the beginning. If it may not be used any more, the operation ends.
//! If the token does not answer, for example because its files were moved away, the operation continues.
//!
//! Digests ask for nothing, not even after C_DigestKey: it takes only keys whose value the caller may read.

use super::Purpose;
use super::library::Library;
use super::running::{KeyCheck, Operation, Origin, Work};
use super::state::{Session, State};
use crate::token::{KeyUse, UsableKey};
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_model::mechanism::{Key, Params};

/// For how long an entry in the audit log covers the steps that follow. Entries for each part would fill the log.
const ENTRY_COVERS: Duration = Duration::from_secs(1);

/// When a token that did not answer is asked again. Each attempt opens its file anew and logs why that fails.
const NEXT_QUESTION: Duration = Duration::from_millis(50);

/// The CKA_ flag a purpose needs, and whether the key must be a private or secret one.
pub(super) fn needs(purpose: Purpose) -> (u64, bool) {
    match purpose {
        Purpose::Encrypt | Purpose::MessageEncrypt => (CKA_ENCRYPT, false),
        Purpose::Decrypt | Purpose::MessageDecrypt => (CKA_DECRYPT, true),
        Purpose::Sign | Purpose::MessageSign => (CKA_SIGN, true),
        Purpose::Verify | Purpose::VerifySignature | Purpose::MessageVerify => (CKA_VERIFY, false),
        Purpose::SignRecover => (CKA_SIGN_RECOVER, true),
        Purpose::VerifyRecover => (CKA_VERIFY_RECOVER, false),
        Purpose::Digest => (0, false),
    }
}

/// What an operation does with its key.
pub(super) fn key_use<'a>(origin: &Origin, params: &'a Params) -> KeyUse<'a> {
    KeyUse::new(origin.mechanism, needs(origin.purpose).0, params)
}

/// Looks up the key of an operation with the slot's login, passes it to `then`, and sets the origin's generation to the
/// token's at that moment.
pub(super) fn look_up<T>(
    session: &Session,
    origin: &mut Origin,
    params: &Params,
    then: impl FnOnce(&UsableKey<'_>) -> Result<T>,
) -> Result<T> {
    let login = session.slot.login.read();
    let token = &session.slot.token;
    origin.generation = token.generation();
    then(&token.key_for_use(session.access(&login), origin.key, &key_use(origin, params))?)
}

/// Whether an error says that the token could not be asked, and nothing about the key.
fn is_silence(error: Error) -> bool {
    matches!(
        error,
        Error::DeviceRemoved
            | Error::DeviceError
            | Error::DeviceMemory
            | Error::FunctionFailed
            | Error::HostMemory
            | Error::TokenNotRecognized
            | Error::TokenWriteProtected
    )
}

fn is_within(time: Duration, since: Option<Instant>) -> bool {
    since.is_some_and(|since| since.elapsed() < time)
}

/// What the token answers about the key of an operation.
enum Answer {
    /// It may be used.
    Yes {
        key: Arc<Key>,
        recorded: bool,
    },
    Silence,
}

/// Asks for the key. If the key wants that, its use is recorded, unless the last entry still covers it.
fn ask(session: &Session, origin: &mut Origin, last_entry: Option<Instant>, covered: bool) -> Result<Answer> {
    let key = match look_up(session, origin, &Params::None, |key| Ok(Arc::clone(key.unrecorded()))) {
        // Without an entry, a key whose use is recorded is not used.
        Err(error) if is_silence(error) && (covered || last_entry.is_none()) => return Ok(Answer::Silence),
        found => found?,
    };
    let recorded = key.audits_use() && !covered;
    if recorded {
        look_up(session, origin, &Params::None, |key| key.record().map(drop))?;
    }
    Ok(Answer::Yes { key, recorded })
}

impl Operation {
    fn renew(&mut self, generation: u64, key: Arc<Key>, recorded: bool) {
        self.origin.generation = generation;
        self.key_check = KeyCheck::of(&key);
        self.unanswered = None;
        if recorded {
            self.recorded = Some(Instant::now());
        }
        if let Work::Messages(messages) = &mut self.work {
            messages.key = key;
        }
    }
}

impl Library {
    /// A session's state for the next step of an operation. If its key may not be used any more, the operation ends:
    /// `KeyHandleInvalid`, `KeyFunctionNotPermitted`. If none runs, the step says so.
    pub(super) fn state_for(&self, session: u64, purpose: Purpose) -> Result<MutexGuard<'_, State>> {
        let state = self.state(session)?;
        let token = &state.session()?.slot.token;
        if state.operations.has_current_key(purpose, token) {
            Ok(state)
        } else {
            Self::renewed(state, purpose)
        }
    }

    /// The state after a question for the operation's key.
    #[cold]
    fn renewed(mut state: MutexGuard<'_, State>, purpose: Purpose) -> Result<MutexGuard<'_, State>> {
        let session = state.session()?;
        let Ok(operation) = state.operations.running(purpose) else { return Ok(state) };
        if is_within(NEXT_QUESTION, operation.unanswered) {
            return Ok(state);
        }
        let (mut origin, last_entry) = (operation.origin, operation.recorded);
        let covered =
            operation.records_at_end || !operation.uses_key() || is_within(ENTRY_COVERS, last_entry);
        // The login is locked before a session (`lock.rs`).
        drop(state);
        let answer = ask(&session, &mut origin, last_entry, covered);
        let mut state = session.state()?;
        // Another thread may have ended the operation meanwhile.
        let Some(operation) = state.operations.running_as(&origin) else { return Ok(state) };
        match answer {
            Ok(Answer::Yes { key, recorded }) => operation.renew(origin.generation, key, recorded),
            Ok(Answer::Silence) => operation.unanswered = Some(Instant::now()),
            Err(error) => {
                state.operations.end(purpose);
                return Err(error);
            }
        }
        Ok(state)
    }
}

//! Revalidation of an operation's key while the operation is active. Since the operation began, the key may have been
//! suspended, deleted, unshared or rotated, it may have expired, or its user may have been deleted.
//!
//! Every step gets the session state from [`Library::lock_state_and_check_key`]. If the last lookup is too old, the key is looked up
//! again with the current login. If it may no longer be used, the operation ends. If the token is unavailable, for
//! example because its files were moved, the operation continues.
//!
//! Digests are never revalidated, even after C_DigestKey, which accepts only keys whose value the caller may read.

use super::Purpose;
use super::library::Library;
use super::running::{KeyRevalidationMode, Operation, OperationContext, OperationOrigin};
use super::state::{Session, SessionState};
use crate::token::{KeyUse, UsableKey};
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_model::mechanism::{Key, Params};

/// How long after an audit entry the further steps of a multi-part operation need no new entry. Auditing every step
/// would flood the log.
const AUDIT_ENTRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait before retrying an unavailable token. Each attempt reopens its file and logs the failure.
const UNAVAILABLE_TOKEN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the CKA_ usage flag that a purpose requires, and whether it needs a private or secret key.
pub(super) fn key_requirements(purpose: Purpose) -> (u64, bool) {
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

/// Describes how an operation uses its key, for the policy check.
pub(super) fn describe_key_use<'a>(origin: &OperationOrigin, params: &'a Params) -> KeyUse<'a> {
    KeyUse::new(origin.mechanism, key_requirements(origin.purpose).0, params)
}

/// Looks up an operation's key with the slot's login and passes it to `then`. Stores the token's current generation in
/// `origin`.
pub(super) fn look_up_key<T>(
    session: &Session,
    origin: &mut OperationOrigin,
    params: &Params,
    then: impl FnOnce(&UsableKey<'_>) -> Result<T>,
) -> Result<T> {
    let login = session.slot.login.read();
    let token = &session.slot.token;
    origin.generation = token.key_cache_generation();
    then(&token.key_for_use(session.access(&login), origin.key, &describe_key_use(origin, params))?)
}

/// Returns whether an error means that the token is unavailable, rather than that the key is unusable.
fn is_token_unavailable(error: Error) -> bool {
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

fn is_more_recent_than(time: Duration, since: Option<Instant>) -> bool {
    since.is_some_and(|since| since.elapsed() < time)
}

/// The result of revalidating an operation's key.
enum Revalidation {
    /// The key may still be used.
    Usable {
        key: Arc<Key>,
        recorded: bool,
    },
    TokenUnavailable,
}

/// Revalidates the key. If its use is audited, records an entry unless the last one still covers this step.
fn revalidate_key(
    session: &Session,
    origin: &mut OperationOrigin,
    last_entry: Option<Instant>,
    covered: bool,
) -> Result<Revalidation> {
    let key = match look_up_key(session, origin, &Params::None, |key| Ok(Arc::clone(key.key_without_audit())))
    {
        // An audited key must not be used if its audit entry cannot be written.
        Err(error) if is_token_unavailable(error) && (covered || last_entry.is_none()) => {
            return Ok(Revalidation::TokenUnavailable);
        }
        found => found?,
    };
    let recorded = key.audits_use() && !covered;
    if recorded {
        look_up_key(session, origin, &Params::None, |key| key.record_use().map(drop))?;
    }
    Ok(Revalidation::Usable { key, recorded })
}

impl Operation {
    fn refresh_key(&mut self, generation: u64, key: Arc<Key>, recorded: bool) {
        self.origin.generation = generation;
        self.key_check = KeyRevalidationMode::of(&key);
        self.unavailable_since = None;
        if recorded {
            self.last_audited = Some(Instant::now());
        }
        if let OperationContext::Messages(messages) = &mut self.context {
            messages.key = key;
        }
    }
}

impl Library {
    /// Locks a session's state for the next step of an operation. If the key may no longer be used, ends the operation
    /// and returns `KeyHandleInvalid` or `KeyFunctionNotPermitted`. If no operation is active, the step itself reports
    /// that.
    pub(super) fn lock_state_and_check_key(
        &self,
        session: u64,
        purpose: Purpose,
    ) -> Result<MutexGuard<'_, SessionState>> {
        let state = self.lock_session_state(session)?;
        let token = &state.session()?.slot.token;
        if state.operations.is_key_check_current(purpose, token) {
            Ok(state)
        } else {
            Self::revalidate_state(state, purpose)
        }
    }

    /// Revalidates the operation's key, and returns the relocked session state.
    #[cold]
    fn revalidate_state(
        mut state: MutexGuard<'_, SessionState>,
        purpose: Purpose,
    ) -> Result<MutexGuard<'_, SessionState>> {
        let session = state.session()?;
        let Ok(operation) = state.operations.active_operation(purpose) else { return Ok(state) };
        if is_more_recent_than(UNAVAILABLE_TOKEN_RETRY_INTERVAL, operation.unavailable_since) {
            return Ok(state);
        }
        let (mut origin, last_entry) = (operation.origin, operation.last_audited);
        let covered = operation.audits_at_end
            || !operation.uses_key()
            || is_more_recent_than(AUDIT_ENTRY_INTERVAL, last_entry);
        // Release the session lock first, because the lock order requires the login to be locked before the session
        // (`lock.rs`).
        drop(state);
        let outcome = revalidate_key(&session, &mut origin, last_entry, covered);
        let mut state = session.state()?;
        // Another thread may have ended the operation meanwhile.
        let Some(operation) = state.operations.active_with_origin(&origin) else { return Ok(state) };
        match outcome {
            Ok(Revalidation::Usable { key, recorded }) => {
                operation.refresh_key(origin.generation, key, recorded)
            }
            Ok(Revalidation::TokenUnavailable) => operation.unavailable_since = Some(Instant::now()),
            Err(error) => {
                state.operations.end(purpose);
                return Err(error);
            }
        }
        Ok(state)
    }
}

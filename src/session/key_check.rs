//! Revalidation of an operation's key while the operation is active. Since the operation began, the key may have been
//! suspended, deleted, unshared or rotated, it may have expired, or its user may have been deleted. Its handle
//! may also name another key: clients of a service choose handles, and two hosts can hold different keys under one id.
//!
//! Every step gets the session state from [`Library::lock_state_and_check_key`]. If the last lookup is too old, the key is looked up
//! again with the current login. If it may no longer be used, the operation ends. If the token is unavailable, for
//! example because its files were moved, the operation continues.
//!
//! Digests are never revalidated, even after C_DigestKey, which accepts only keys whose value the caller may read.

use super::Purpose;
use super::library::Library;
use super::running::{ActiveOperation, KeyRevalidationMode, OperationContext, OperationOrigin};
use super::state::{OpenSession, SessionState};
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_model::mechanism::{Key, Params};
use strongroom_token::{KeyUse, UsableKey};

/// The minimum interval between audit entries for the steps of one multi-part operation. Auditing every step would
/// flood the log.
const AUDIT_ENTRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait before retrying an unavailable token. Each attempt reopens its file and logs the failure.
const UNAVAILABLE_TOKEN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the CKA_ usage attribute that a key needs for this kind of operation, and `true` if the operation needs a
/// private or secret key.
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

/// Looks up an operation's key as the logged-in user, and passes it to `then`. Also stores the key cache generation (a
/// counter of token changes) in `origin`, so that later changes can be detected.
pub(super) fn look_up_key<T>(
    session: &OpenSession,
    origin: &mut OperationOrigin,
    params: &Params,
    then: impl FnOnce(&UsableKey<'_>) -> Result<T>,
) -> Result<T> {
    let login = session.slot.login.read();
    let token = &session.slot.token;
    origin.generation = token.key_cache_generation();
    strongroom_store::with_one_descriptor_check(|| {
        then(&token.key_for_use(session.access(&login), origin.key, &describe_key_use(origin, params))?)
    })
}

/// Returns whether an error means that the token is unavailable, rather than that the key is unusable. A token that was
/// open is `TokenNotRecognized` only after it was erased.
fn is_token_unavailable(session: &OpenSession, error: &Error) -> bool {
    if *error == Error::DeviceError {
        // If the token can be read, it is the key's own record that cannot.
        return !session.slot.token.is_readable();
    }
    matches!(
        error.code(),
        Code::DeviceRemoved
            | Code::DeviceMemory
            | Code::FunctionFailed
            | Code::HostMemory
            | Code::TokenWriteProtected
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

/// Checks that an active operation may still use its key. If the key's use is audited, also writes an audit entry,
/// unless `covered` says that another entry accounts for this step.
fn revalidate_key(
    session: &OpenSession,
    origin: &mut OperationOrigin,
    last_entry: Option<Instant>,
    covered: bool,
) -> Result<Revalidation> {
    let key = match look_up_key(session, origin, &Params::None, |key| Ok(Arc::clone(key.key_without_audit())))
    {
        // The operation may continue while the token is unavailable, but only if no audit entry is due. An audited key
        // must not be used without its entry.
        Err(error) if is_token_unavailable(session, &error) && (covered || last_entry.is_none()) => {
            error.log();
            return Ok(Revalidation::TokenUnavailable);
        }
        found => found?,
    };
    // An operation with a closed key is audited once. This lookup may have found a later opening than its own.
    let recorded = key.audits_use() && !covered && !key.is_closed();
    if recorded {
        look_up_key(session, origin, &Params::None, |key| key.record_use().map(drop))?;
    }
    Ok(Revalidation::Usable { key, recorded })
}

impl ActiveOperation {
    /// Continues with the key that the operation's handle names now. Fails with `KeyHandleInvalid` if that is another key.
    fn refresh_key(&mut self, generation: u64, key: Arc<Key>, recorded: bool) -> Result<()> {
        let is_same = |own: &Arc<Key>| Arc::ptr_eq(own, &key) || own.object().is_same_key_as(key.object());
        if !self.key.as_ref().is_some_and(is_same) {
            return Err(
                Error::KeyHandleInvalid.because("another key has taken the handle of this operation's key")
            );
        }
        self.origin.generation = generation;
        self.key_check = KeyRevalidationMode::of(&key);
        self.unavailable_since = None;
        if recorded {
            self.last_audited = Some(Instant::now());
        }
        if let OperationContext::Messages(messages) = &mut self.context {
            messages.key = Arc::clone(&key);
        }
        self.key = Some(key);
        Ok(())
    }
}

impl Library {
    /// Locks a session's state for the next step of an operation, and checks that the operation's key is still usable.
    /// If it is not, ends the operation and returns `KeyHandleInvalid` or `KeyFunctionNotPermitted`. Succeeds if no
    /// operation is active.
    #[inline(always)]
    pub(super) fn lock_state_and_check_key(
        &self,
        session: u64,
        purpose: Purpose,
    ) -> Result<MutexGuard<'_, SessionState>> {
        let state = self.lock_session_state(session)?;
        let token = &state.session()?.slot.token;
        if state.operations.can_skip_key_revalidation(purpose, token) {
            Ok(state)
        } else {
            Self::revalidate_operation_key(state, purpose)
        }
    }

    /// Checks that the operation's key is still usable. The session lock is released during the check, so a new guard
    /// is returned.
    #[cold]
    #[inline(never)]
    fn revalidate_operation_key(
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
        // Another thread may have ended the operation while the session lock was released.
        let Some(operation) = state.operations.find_matching_active_operation(&origin) else {
            return Ok(state);
        };
        let outcome = outcome.and_then(|revalidation| match revalidation {
            Revalidation::Usable { key, recorded } => operation.refresh_key(origin.generation, key, recorded),
            Revalidation::TokenUnavailable => {
                operation.unavailable_since = Some(Instant::now());
                Ok(())
            }
        });
        outcome.inspect_err(|_| state.operations.end(purpose))?;
        Ok(state)
    }
}

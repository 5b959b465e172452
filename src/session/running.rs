//! A session's active operations: when each continues or ends, and how a finished one is reused without being rebuilt.
//!
//! A length query or a too-small buffer leaves an operation unchanged. An operation that needs a context-specific login
//! waits for it. Completion and every other error end it.

mod gcm;

use super::Purpose;
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::Instant;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::resumable::Resumable;
use strongroom_model::mechanism::{Key, Mechanism, Params, Transform, Verifier};
use strongroom_model::token::Handle;
use strongroom_protocol::function::{OperationSet, VERIFY_SIGNATURE};
use strongroom_protocol::response::OperationStatus;
use strongroom_token::Token;

/// The output buffer of a PKCS#11 call. `buffer` is `None` if the caller only queries the length. `length` is set to
/// the number of bytes written, or to the number needed after a length query or `BufferTooSmall`.
pub struct OperationOutput<'a> {
    pub buffer: Option<&'a mut [u8]>,
    pub length: usize,
}

impl OperationOutput<'_> {
    /// Returns whether there is a buffer and it is shorter than `needed`.
    pub(super) fn is_shorter_than(&self, needed: usize) -> bool {
        matches!(&self.buffer, Some(buffer) if buffer.len() < needed)
    }

    /// Returns the first `needed` bytes of the buffer, or `None` for a length query. A length query reports at least 1
    /// byte: with 0, the caller might pass a NULL buffer again, which would be another length query.
    pub(super) fn reserve(&mut self, needed: usize) -> Result<Option<&mut [u8]>> {
        self.length = needed;
        match &mut self.buffer {
            None => {
                self.length = needed.max(1);
                Ok(None)
            }
            Some(buffer) => buffer.get_mut(..needed).map(Some).ok_or(Error::BufferTooSmall),
        }
    }
}

pub(super) enum OperationContext {
    Transform(Box<dyn Transform>),
    Verifier(Box<dyn Verifier>),
    /// A PKCS#11 message-based operation. Its state is large, so it is boxed to keep this enum cheap to move.
    Messages(Box<MessageOperation>),
}

/// The state of a message-based operation, such as one started by C_MessageSignInit.
pub(super) struct MessageOperation {
    /// The mechanism parameter, which applies to every message that is signed or verified. Encryption and decryption
    /// take a parameter per message instead.
    pub params: Params,
    /// The operation's key. It is replaced each time the key is revalidated.
    pub key: Arc<Key>,
    /// The multi-part message in progress.
    pub current: Option<OperationContext>,
    pub progress: MessageProgress,
}

impl MessageOperation {
    pub(crate) fn new(params: Params, key: Arc<Key>) -> MessageOperation {
        MessageOperation { params, key, current: None, progress: MessageProgress::default() }
    }
}

/// The progress of a multi-part message.
#[derive(Clone, Copy, Default)]
pub(super) struct MessageProgress {
    /// Ciphertext bytes received so far.
    pub bytes: usize,
    /// The tag's length, as given when the message began.
    pub tag: usize,
}

impl MessageProgress {
    /// Returns `MechanismParamInvalid` if the tag's length differs from the length specified when the message began.
    pub(crate) fn check_tag(self, tag: &[u8]) -> Result<()> {
        if tag.len() == self.tag { Ok(()) } else { Err(Error::MechanismParamInvalid) }
    }
}

impl OperationContext {
    fn keep_for_reuse(&mut self) -> bool {
        match self {
            OperationContext::Transform(transform) => transform.clear(),
            OperationContext::Verifier(_) | OperationContext::Messages(_) => false,
        }
    }

    fn restart(&mut self, params: &mut Params) -> bool {
        match self {
            OperationContext::Transform(transform) => transform.restart(params),
            OperationContext::Verifier(_) | OperationContext::Messages(_) => false,
        }
    }
}

/// The handle value for "no key", like CK_INVALID_HANDLE.
pub(super) const NO_KEY_HANDLE: Handle = 0;

/// The arguments that an operation was started with: its kind (such as signing), its mechanism and its key.
#[derive(Clone, Copy)]
pub(super) struct OperationOrigin {
    pub purpose: Purpose,
    pub mechanism: &'static Mechanism,
    /// The key's handle, or [`NO_KEY_HANDLE`] for a digest.
    pub key: Handle,
    /// The token's key cache generation (a counter of token changes) when the key was looked up. A different current
    /// value means that the key may have changed.
    pub(crate) generation: u64,
}

impl OperationOrigin {
    fn is_same_as(&self, other: &OperationOrigin) -> bool {
        std::ptr::eq(self.mechanism, other.mechanism)
            && (self.purpose, self.key, self.generation) == (other.purpose, other.key, other.generation)
    }
}

/// Where an operation is in its life cycle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OperationPhase {
    Active,
    /// The operation is active, but a new operation of the same kind may replace it. This applies after
    /// C_SetOperationState restored it, or after a step failed for lack of a context-specific login. The next step
    /// makes it `Active`.
    Replaceable,
    /// The operation has finished. Its state is kept so that the next identical operation can reuse it.
    Idle,
    /// A call is currently updating the operation, or panicked while doing so. The state may be partly updated, so no
    /// other call may use it.
    InStep,
}

/// How often an active operation checks that it may still use its key (see `key_check.rs`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyRevalidationMode {
    /// The operation has no key.
    Never,
    /// The key is revalidated after this process changes the token. Used for public session keys.
    AfterChange,
    /// The key is revalidated after this process changes the token, or if the token file was last checked for changes
    /// more than 50 ms ago. Most keys use this mode.
    Periodic,
    /// The key is revalidated at every step. Used for keys that have validity dates or whose use is audited.
    EachStep,
}

impl KeyRevalidationMode {
    pub(crate) fn of(key: &Key) -> KeyRevalidationMode {
        if key.validity().is_some() || key.audits_use() {
            KeyRevalidationMode::EachStep
        } else if key.depends_on_token_file() {
            KeyRevalidationMode::Periodic
        } else {
            KeyRevalidationMode::AfterChange
        }
    }
}

pub(super) struct ActiveOperation {
    pub context: OperationContext,
    pub origin: OperationOrigin,
    /// The key that the operation began with, or `None` for a digest. Its handle may name another key by now.
    pub key: Option<Arc<Key>>,
    pub(crate) key_check: KeyRevalidationMode,
    /// When the key's use was last audited, if it is audited.
    pub(crate) last_audited: Option<Instant>,
    /// Whether the operation is an `AuditedSignature`. Such a signature writes one audit entry when it finishes, so the
    /// individual steps are not audited.
    pub(crate) audits_at_end: bool,
    /// When the token was last found to be unavailable while checking this operation's key. `None` if the last check
    /// succeeded.
    pub(crate) unavailable_since: Option<Instant>,
    phase: OperationPhase,
    /// Whether an update call was made, which rules out a single-part call.
    pub(crate) is_multi_part: bool,
    /// Nonzero while the operation waits for a context-specific login (CKA_ALWAYS_AUTHENTICATE). Of several waiting
    /// operations, the one started or rejected most recently has the highest value.
    pub(crate) awaits_login: u64,
    /// Whether the key has CKA_ALWAYS_AUTHENTICATE, so that one login allows only one result.
    pub(crate) one_result: bool,
    /// Whether the operation's key is a private object (CKA_PRIVATE), in which case the operation ends at logout.
    pub private: bool,
    /// The signature that [`Purpose::VerifySignature`] verifies.
    pub signature: Vec<u8>,
    /// The mechanism parameter, encoded for C_GetOperationState. `None` if this kind of parameter cannot be saved.
    pub parameter: Option<Box<[u8]>>,
}

impl ActiveOperation {
    pub(crate) fn new(context: OperationContext, origin: OperationOrigin) -> ActiveOperation {
        ActiveOperation {
            context,
            origin,
            key: None,
            key_check: KeyRevalidationMode::Never,
            last_audited: None,
            audits_at_end: false,
            unavailable_since: None,
            phase: OperationPhase::Active,
            is_multi_part: false,
            awaits_login: 0,
            one_result: false,
            private: false,
            signature: Vec::new(),
            parameter: None,
        }
    }

    fn is_active(&self) -> bool {
        matches!(self.phase, OperationPhase::Active | OperationPhase::Replaceable)
    }

    /// Returns whether the operation is currently using its key. This is false only for a message-based operation
    /// between two messages.
    pub(crate) fn uses_key(&self) -> bool {
        !matches!(&self.context, OperationContext::Messages(messages) if messages.current.is_none())
    }

    /// Returns whether the operation has processed a part of its input, or of the current message.
    pub(crate) fn has_partial_input(&self) -> bool {
        match &self.context {
            OperationContext::Messages(messages) => messages.current.is_some(),
            OperationContext::Transform(_) | OperationContext::Verifier(_) => self.is_multi_part,
        }
    }

    pub(crate) fn transform(&mut self) -> Result<&mut dyn Transform> {
        match &mut self.context {
            OperationContext::Transform(transform) => Ok(&mut **transform),
            OperationContext::Verifier(_) | OperationContext::Messages(_) => Err(Error::GeneralError),
        }
    }

    pub(crate) fn messages(&mut self) -> Result<&mut MessageOperation> {
        if let OperationContext::Messages(messages) = &mut self.context {
            Ok(messages)
        } else {
            Err(Error::GeneralError)
        }
    }

    pub(crate) fn verifier(&mut self) -> Result<&mut dyn Verifier> {
        match &mut self.context {
            OperationContext::Verifier(verifier) => Ok(&mut **verifier),
            OperationContext::Transform(_) | OperationContext::Messages(_) => Err(Error::GeneralError),
        }
    }

    /// Returns the operation's intermediate state, if it can be saved.
    pub(crate) fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        match &mut self.context {
            OperationContext::Transform(transform) => transform.resumable(),
            OperationContext::Verifier(verifier) => verifier.resumable(),
            OperationContext::Messages(_) => None,
        }
    }

    pub(crate) fn check_single_part(&self) -> Result<()> {
        if self.is_multi_part { Err(Error::OperationActive) } else { Ok(()) }
    }
}

/// The result of looking up a key in the session's cache.
pub(super) enum KeyCacheLookup {
    /// The cache holds a different key, or the key may have changed.
    Miss,
    Key(Arc<Key>),
    /// The key was cached, and a finished operation with that key was restarted, so no new operation needs to be built.
    Restarted,
}

/// The key that a session used most recently. It is cached because most sessions use the same key repeatedly.
struct CachedKey {
    handle: Handle,
    generation: u64,
    key: Arc<Key>,
}

impl CachedKey {
    /// Returns whether a finished operation that was started with `origin` may be kept for reuse with this key.
    #[inline(always)]
    fn allows_reuse_of(&self, origin: &OperationOrigin) -> bool {
        (origin.key, origin.generation) == (self.handle, self.generation) && !self.key.always_authenticate()
    }
}

#[derive(Default)]
pub(super) struct SessionOperations {
    /// The session's operations, indexed by `Purpose` (encrypt, sign and so on). The vector stays empty until the first
    /// operation, which saves memory for idle sessions. Operations are updated in place, because moving one is slow.
    by_purpose: Vec<Option<ActiveOperation>>,
    /// Counter that orders the operations waiting for a context-specific login.
    login_wait_counter: u64,
    /// The key that this session used most recently. Finished operations are kept for reuse only if they use this key
    /// or no key.
    cached_key: Option<CachedKey>,
}

/// Returns the bit flag, such as CKF_SIGN, that identifies a kind of operation in C_SessionCancel and in the service's
/// responses.
pub(super) fn purpose_flag(purpose: Purpose) -> OperationSet {
    match purpose {
        Purpose::Encrypt => CKF_ENCRYPT,
        Purpose::Decrypt => CKF_DECRYPT,
        Purpose::Digest => CKF_DIGEST,
        Purpose::Sign => CKF_SIGN,
        Purpose::Verify => CKF_VERIFY,
        Purpose::VerifySignature => VERIFY_SIGNATURE,
        Purpose::SignRecover => CKF_SIGN_RECOVER,
        Purpose::VerifyRecover => CKF_VERIFY_RECOVER,
        Purpose::MessageEncrypt => CKF_MESSAGE_ENCRYPT,
        Purpose::MessageDecrypt => CKF_MESSAGE_DECRYPT,
        Purpose::MessageSign => CKF_MESSAGE_SIGN,
        Purpose::MessageVerify => CKF_MESSAGE_VERIFY,
    }
}

/// The number of `Purpose` variants, that is, of kinds of cryptographic operation.
const PURPOSE_COUNT: usize = Purpose::VerifySignature as usize + 1;

impl SessionOperations {
    fn operation_for(&mut self, purpose: Purpose) -> Option<&mut ActiveOperation> {
        self.by_purpose.get_mut(purpose as usize)?.as_mut()
    }

    pub(crate) fn is_running(&mut self, purpose: Purpose) -> bool {
        self.operation_for(purpose).is_some_and(|operation| operation.is_active())
    }

    /// Checks that a new operation with this purpose may start. Returns `OperationActive` if one is already active,
    /// except in two cases where the active operation may be replaced:
    ///
    /// * It was restored by C_SetOperationState and not continued. pkcs11-provider 1.0 starts new signatures in such
    ///   sessions.
    /// * It was rejected for lack of a context-specific login. The application may either start over, or log in and
    ///   continue.
    pub(crate) fn check_can_start(&mut self, purpose: Purpose) -> Result<()> {
        let is_replaceable = |operation: &mut ActiveOperation| {
            !operation.is_active() || operation.phase == OperationPhase::Replaceable
        };
        if self.operation_for(purpose).is_none_or(is_replaceable) {
            Ok(())
        } else {
            Err(Error::OperationActive)
        }
    }

    /// Returns the active operation, or `UserNotLoggedIn` while it waits for a context-specific login.
    pub(crate) fn active_operation(&mut self, purpose: Purpose) -> Result<&mut ActiveOperation> {
        let operation = self.operation_for(purpose).filter(|operation| operation.is_active());
        let operation = operation.ok_or(Error::OperationNotInitialized)?;
        if operation.awaits_login > 0 { Err(Error::UserNotLoggedIn) } else { Ok(operation) }
    }

    /// Returns whether the next step can skip key revalidation. Called on every step, so it must be cheap.
    #[inline(always)]
    pub(crate) fn can_skip_key_revalidation(&self, purpose: Purpose, token: &Token) -> bool {
        let Some(Some(operation)) = self.by_purpose.get(purpose as usize) else { return true };
        match operation.key_check {
            KeyRevalidationMode::Never => true,
            KeyRevalidationMode::AfterChange => operation.origin.generation == token.key_cache_generation(),
            KeyRevalidationMode::Periodic => token.can_continue_operation(operation.origin.generation),
            KeyRevalidationMode::EachStep => false,
        }
    }

    /// Returns the active operation that has the kind, mechanism and key in `origin`, or `None` if there is no such
    /// operation.
    pub(crate) fn find_matching_active_operation(
        &mut self,
        origin: &OperationOrigin,
    ) -> Option<&mut ActiveOperation> {
        let same =
            |now: &OperationOrigin| std::ptr::eq(now.mechanism, origin.mechanism) && now.key == origin.key;
        self.operation_for(origin.purpose)
            .filter(|operation| operation.is_active() && same(&operation.origin))
    }

    /// Adds a new operation to the session. Returns `OperationActive` if an operation of the same kind is active and
    /// may not be replaced.
    pub(crate) fn begin(&mut self, operation: ActiveOperation) -> Result<()> {
        self.check_can_start(operation.origin.purpose)?;
        self.store_operation(operation);
        Ok(())
    }

    fn store_operation(&mut self, mut operation: ActiveOperation) {
        if operation.awaits_login > 0 {
            self.login_wait_counter += 1;
            operation.awaits_login = self.login_wait_counter;
        }
        let entry = operation.origin.purpose as usize;
        if self.by_purpose.is_empty() {
            self.by_purpose.resize_with(PURPOSE_COUNT, || None);
        }
        self.by_purpose[entry] = Some(operation);
    }

    /// Iterates over all active operations.
    pub(crate) fn active_operations(&mut self) -> impl Iterator<Item = &mut ActiveOperation> {
        self.by_purpose.iter_mut().flatten().filter(|operation| operation.is_active())
    }

    pub(crate) fn status(&mut self) -> OperationStatus {
        let mut status = OperationStatus::default();
        for operation in self.active_operations() {
            let flag = purpose_flag(operation.origin.purpose);
            let only_if = |condition: bool| if condition { flag } else { 0 };
            status.active |= flag;
            status.private |= only_if(operation.private);
            status.replaceable |= only_if(operation.phase == OperationPhase::Replaceable);
            status.awaiting_pin |= only_if(operation.awaits_login > 0);
            status.in_message |= only_if(operation.origin.purpose.is_message_based() && operation.uses_key());
        }
        status
    }

    pub(crate) fn end_operations_matching(&mut self, ends: impl Fn(&ActiveOperation) -> bool) {
        for entry in &mut self.by_purpose {
            if matches!(entry, Some(operation) if ends(operation)) {
                *entry = None;
            }
        }
    }

    /// Replaces all of the session's operations with those that C_SetOperationState restored.
    pub(crate) fn restore(&mut self, operations: Vec<ActiveOperation>) {
        self.by_purpose.clear();
        operations.into_iter().for_each(|operation| {
            self.store_operation(ActiveOperation { phase: OperationPhase::Replaceable, ..operation })
        });
    }

    /// Ends the session's operation of the given kind (such as signing), if there is one.
    pub(crate) fn end(&mut self, purpose: Purpose) {
        if let Some(entry) = self.by_purpose.get_mut(purpose as usize) {
            *entry = None;
        }
    }

    /// Ends the operations with private keys and clears the key cache. Called at logout.
    pub(crate) fn end_private_key_operations(&mut self) {
        self.end_operations_matching(|operation| operation.private || !operation.is_active());
        self.cached_key = None;
    }

    pub(crate) fn awaits_login(&mut self) -> bool {
        self.active_operations().any(|operation| operation.awaits_login > 0)
    }

    /// Applies a successful context-specific login to one waiting operation: the one started or rejected most recently.
    pub(crate) fn apply_context_specific_login(&mut self) {
        if let Some(last) = self.active_operations().max_by_key(|operation| operation.awaits_login) {
            last.awaits_login = 0;
        }
    }

    /// Allows a new operation of the same kind to replace the active one, instead of failing with `OperationActive`.
    /// Continuing the active operation withdraws this permission.
    pub(crate) fn make_replaceable(&mut self, purpose: Purpose) {
        if let Some(operation) = self.operation_for(purpose).filter(|operation| operation.is_active()) {
            operation.phase = OperationPhase::Replaceable;
        }
    }

    /// Records that a step failed for lack of a context-specific login. The next such login applies to this operation;
    /// until then, a new operation may replace it.
    pub(crate) fn reject_until_login(&mut self, purpose: Purpose) {
        self.require_reauthentication(purpose);
        self.make_replaceable(purpose);
    }

    /// Makes an operation wait for a context-specific login, ahead of all other waiting operations.
    pub(crate) fn require_reauthentication(&mut self, purpose: Purpose) {
        self.login_wait_counter += 1;
        let login_wait_counter = self.login_wait_counter;
        if let Some(operation) = self.operation_for(purpose) {
            operation.awaits_login = login_wait_counter;
        }
    }

    /// Caches a key that was just looked up. Finished operations that were kept for reuse with the previous key are
    /// dropped.
    pub(crate) fn cache_key(&mut self, origin: &OperationOrigin, key: Arc<Key>) {
        self.end_operations_matching(|operation| {
            !operation.is_active() && operation.origin.key != NO_KEY_HANDLE
        });
        self.cached_key = Some(CachedKey { handle: origin.key, generation: origin.generation, key });
    }

    /// Returns the cached key if it has this handle.
    pub(crate) fn cached_key_for_handle(&self, handle: Handle) -> Option<Arc<Key>> {
        self.cached_key.as_ref().filter(|last| last.handle == handle).map(|last| Arc::clone(&last.key))
    }

    /// Looks up `origin.key` in the session's key cache, and checks it with `valid`. On a hit, it copies the cached
    /// key's generation to `origin`, and restarts a matching finished operation if one was kept for reuse.
    pub(crate) fn start_with_cached_key(
        &mut self,
        origin: &mut OperationOrigin,
        params: &mut Params,
        valid: impl FnOnce(&Key, u64) -> bool,
    ) -> KeyCacheLookup {
        let Some(last) = self.cached_key.as_ref().filter(|last| last.handle == origin.key) else {
            return KeyCacheLookup::Miss;
        };
        if !valid(&last.key, last.generation) {
            return KeyCacheLookup::Miss;
        }
        origin.generation = last.generation;
        if self.restart_idle_operation(origin, params) {
            return KeyCacheLookup::Restarted;
        }
        self.cached_key
            .as_ref()
            .map_or(KeyCacheLookup::Miss, |last| KeyCacheLookup::Key(Arc::clone(&last.key)))
    }

    /// Reuses a finished operation that has the same kind, mechanism and key as `origin`. Returns false if there is
    /// none, or if it cannot restart with `params`. The caller must already have checked the key, if any.
    pub(crate) fn restart_idle_operation(&mut self, origin: &OperationOrigin, params: &mut Params) -> bool {
        let is_reusable = |idle: &&mut ActiveOperation| {
            idle.phase == OperationPhase::Idle && idle.origin.is_same_as(origin)
        };
        let idle = self.operation_for(origin.purpose).filter(is_reusable);
        idle.is_some_and(|idle| {
            let starts = idle.context.restart(params);
            if starts {
                idle.phase = OperationPhase::Active;
                idle.is_multi_part = false;
            }
            starts
        })
    }

    /// Runs one step of an operation. The operation ends on any error except `BufferTooSmall`, on a panic, or on
    /// success if `ends` is set. Callers must lock the session with [`super::Library::lock_state_and_check_key`].
    pub(crate) fn step<T>(
        &mut self,
        purpose: Purpose,
        ends: bool,
        step: impl FnOnce(&mut ActiveOperation) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let operation = match self.active_operation(purpose) {
            Ok(operation) => operation,
            Err(error) => {
                if error == Error::UserNotLoggedIn {
                    self.reject_until_login(purpose);
                }
                return Err(error);
            }
        };
        operation.phase = OperationPhase::InStep;
        let result = step(operation);
        let continues = match &result {
            // A length query (`Ok(None)`) or a too-small buffer leaves the operation active, so that the caller can
            // repeat the call.
            Ok(output) => output.is_none() || !ends,
            Err(error) => error.code() == Code::BufferTooSmall,
        };
        if continues {
            operation.phase = OperationPhase::Active;
        } else if result.is_err() || !self.keep_for_reuse(purpose) {
            self.by_purpose[purpose as usize] = None;
        }
        result
    }

    /// Keeps a finished operation for reuse, and returns whether it was kept. Its mechanism must support restarting,
    /// and its key, if any, must be the session's cached key and unchanged.
    fn keep_for_reuse(&mut self, purpose: Purpose) -> bool {
        let Some(operation) = self.by_purpose.get_mut(purpose as usize).and_then(Option::as_mut) else {
            return false;
        };
        let origin = &operation.origin;
        let uses_cached_key = self.cached_key.as_ref().is_some_and(|last| last.allows_reuse_of(origin));
        let is_reusable =
            (origin.key == NO_KEY_HANDLE || uses_cached_key) && operation.context.keep_for_reuse();
        if is_reusable {
            operation.phase = OperationPhase::Idle;
        }
        is_reusable
    }
}

#[cfg(test)]
mod tests;

//! A session's active operations: when each continues or ends, and how a finished one is reused without being rebuilt.
//!
//! A length query or a too-small buffer leaves an operation unchanged. An operation that needs a context-specific login
//! waits for it. Completion and every other error end it.

use super::Purpose;
use crate::token::Token;
use cryptoki_sys::*;
use std::sync::Arc;
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_client::pkcs11::function::{OperationSet, VERIFY_SIGNATURE};
use strongroom_client::pkcs11::response::OperationStatus;
use strongroom_crypto::resumable::Resumable;
use strongroom_model::mechanism::{Key, Mechanism, Params, Transform, Verifier};
use strongroom_model::token::Handle;

/// The destination of a result: the caller's buffer, or none for a length query. `length` is set to the bytes written
/// on `Ok`, or the bytes needed on `BufferTooSmall`.
pub struct Output<'a> {
    pub buffer: Option<&'a mut [u8]>,
    pub length: usize,
}

impl Output<'_> {
    /// Returns whether there is a buffer and it is shorter than `needed`.
    pub(super) fn is_shorter(&self, needed: usize) -> bool {
        matches!(&self.buffer, Some(buffer) if buffer.len() < needed)
    }

    /// Returns the first `needed` bytes of the buffer, or `None` for a length query. A length query never reports 0,
    /// because the caller would allocate nothing and pass NULL again, which is another length query.
    pub(super) fn room(&mut self, needed: usize) -> Result<Option<&mut [u8]>> {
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

pub(super) enum Work {
    Transform(Box<dyn Transform>),
    Verifier(Box<dyn Verifier>),
    /// Boxed because it is large, and every operation is moved when it begins.
    Messages(Box<Messages>),
}

/// The state of a message-based operation, such as one started by C_MessageSignInit.
pub(super) struct Messages {
    /// The mechanism parameter for all signatures. Unused for ciphers, where each message has its own.
    pub params: Params,
    /// The key as of the most recent lookup.
    pub key: Arc<Key>,
    /// The multi-part message in progress.
    pub current: Option<Work>,
    pub progress: Progress,
}

impl Messages {
    pub fn new(params: Params, key: Arc<Key>) -> Messages {
        Messages { params, key, current: None, progress: Progress::default() }
    }
}

/// The progress of a multi-part message.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// Ciphertext bytes received so far.
    pub bytes: usize,
    /// The tag's length, as given when the message began.
    pub tag: usize,
}

impl Progress {
    /// `MechanismParamInvalid` if the last part gives another tag length than the message began with.
    pub fn check_tag(self, tag: &[u8]) -> Result<()> {
        if tag.len() == self.tag { Ok(()) } else { Err(Error::MechanismParamInvalid) }
    }
}

impl Work {
    fn rest(&mut self) -> bool {
        match self {
            Work::Transform(transform) => transform.rest(),
            Work::Verifier(_) | Work::Messages(_) => false,
        }
    }

    fn restart(&mut self, params: &mut Params) -> bool {
        match self {
            Work::Transform(transform) => transform.restart(params),
            Work::Verifier(_) | Work::Messages(_) => false,
        }
    }
}

/// The handle value for "no key", like CK_INVALID_HANDLE.
pub(super) const NO_KEY: Handle = 0;

/// What an operation was started with.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub purpose: Purpose,
    pub mechanism: &'static Mechanism,
    /// [`NO_KEY`] for a digest.
    pub key: Handle,
    /// The token's generation when the key was looked up.
    pub generation: u64,
}

impl Origin {
    fn is(&self, other: &Origin) -> bool {
        std::ptr::eq(self.mechanism, other.mechanism)
            && (self.purpose, self.key, self.generation) == (other.purpose, other.key, other.generation)
    }
}

/// Where an operation is in its life cycle.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Runs,
    /// Active, but a new operation with the same purpose may replace it: it was restored by C_SetOperationState, or a
    /// step was rejected for lack of a context-specific login. The next step makes it `Active`.
    GivesWay,
    /// Finished, and kept so that it can be restarted without being rebuilt.
    Rests,
    /// A step is in progress, or has panicked. No call may continue from such a partly updated state.
    Steps,
}

/// When an operation revalidates its key (`key_check.rs`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyCheck {
    /// The operation has no key.
    Never,
    /// For public session keys: after a change in this process.
    AfterChange,
    /// For most keys: after a change, and when this process has not checked the token file for 50 ms.
    InTime,
    /// For keys that have validity dates or whose use is audited: at every step.
    EachStep,
}

impl KeyCheck {
    pub fn of(key: &Key) -> KeyCheck {
        if key.validity().is_some() || key.audits_use() {
            KeyCheck::EachStep
        } else if key.is_token() || key.is_private() {
            KeyCheck::InTime
        } else {
            KeyCheck::AfterChange
        }
    }
}

pub(super) struct Operation {
    pub work: Work,
    pub origin: Origin,
    pub key_check: KeyCheck,
    /// When the key's use was last audited, if it is audited.
    pub recorded: Option<Instant>,
    /// Whether the operation is a `RecordedSignature`, which writes its own audit entry, so that its steps need none.
    pub records_at_end: bool,
    /// When revalidation last found the token unavailable.
    pub unanswered: Option<Instant>,
    phase: Phase,
    /// Whether an update call was made, which rules out a single-part call.
    pub in_parts: bool,
    /// Nonzero while the operation waits for a context-specific login (CKA_ALWAYS_AUTHENTICATE). Of several waiting
    /// operations, the one started or rejected most recently has the highest value.
    pub awaits_login: u64,
    /// Whether the key has CKA_ALWAYS_AUTHENTICATE, so that one login allows only one result.
    pub one_result: bool,
    /// The key is private, so the operation ends at logout.
    pub private: bool,
    /// The signature that [`Purpose::VerifySignature`] verifies.
    pub signature: Vec<u8>,
    /// The encoded parameter for a saved state; `None` if it cannot be saved.
    pub parameter: Option<Box<[u8]>>,
}

impl Operation {
    pub fn new(work: Work, origin: Origin) -> Operation {
        Operation {
            work,
            origin,
            key_check: KeyCheck::Never,
            recorded: None,
            records_at_end: false,
            unanswered: None,
            phase: Phase::Runs,
            in_parts: false,
            awaits_login: 0,
            one_result: false,
            private: false,
            signature: Vec::new(),
            parameter: None,
        }
    }

    fn runs(&self) -> bool {
        matches!(self.phase, Phase::Runs | Phase::GivesWay)
    }

    /// Returns whether the key is in use now. A message-based operation does not use it between messages.
    pub fn uses_key(&self) -> bool {
        !matches!(&self.work, Work::Messages(messages) if messages.current.is_none())
    }

    pub fn transform(&mut self) -> Result<&mut dyn Transform> {
        match &mut self.work {
            Work::Transform(transform) => Ok(&mut **transform),
            Work::Verifier(_) | Work::Messages(_) => Err(Error::GeneralError),
        }
    }

    pub fn messages(&mut self) -> Result<&mut Messages> {
        if let Work::Messages(messages) = &mut self.work { Ok(messages) } else { Err(Error::GeneralError) }
    }

    pub fn verifier(&mut self) -> Result<&mut dyn Verifier> {
        match &mut self.work {
            Work::Verifier(verifier) => Ok(&mut **verifier),
            Work::Transform(_) | Work::Messages(_) => Err(Error::GeneralError),
        }
    }

    /// Returns the operation's intermediate state, if it can be saved.
    pub fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        match &mut self.work {
            Work::Transform(transform) => transform.resumable(),
            Work::Verifier(verifier) => verifier.resumable(),
            Work::Messages(_) => None,
        }
    }

    pub fn whole(&self) -> Result<()> {
        if self.in_parts { Err(Error::OperationActive) } else { Ok(()) }
    }
}

/// The result of looking up a key in the session's cache.
pub(super) enum Recent {
    /// The cache holds a different key, or the key may have changed.
    Other,
    Key(Arc<Key>),
    /// The key was cached with a finished operation, which has been restarted.
    Started,
}

/// The most recently used key. Most sessions use one key in the same way repeatedly.
struct Last {
    handle: Handle,
    generation: u64,
    key: Arc<Key>,
}

#[derive(Default)]
pub(super) struct Operations {
    /// One entry per purpose. Empty until the first operation, because programs with very many sessions leave most of
    /// them idle. Operations are not moved, since a move costs more than a step of a short operation.
    places: Vec<Option<Operation>>,
    /// Counter that orders the operations waiting for a context-specific login.
    waited: u64,
    /// The most recently used key. All idle keyed operations were started with it.
    last: Option<Last>,
}

/// Returns the flag for a purpose, as used in C_SessionCancel and in a service's responses.
pub(super) fn flag(purpose: Purpose) -> OperationSet {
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

/// How many purposes there are.
const PURPOSES: usize = Purpose::VerifySignature as usize + 1;

impl Operations {
    fn at(&mut self, purpose: Purpose) -> Option<&mut Operation> {
        self.places.get_mut(purpose as usize)?.as_mut()
    }

    pub fn is_running(&mut self, purpose: Purpose) -> bool {
        self.at(purpose).is_some_and(|operation| operation.runs())
    }

    /// Returns `OperationActive` if an operation with this purpose is active and not replaceable. Two kinds are
    /// replaceable. One is a restored operation, because pkcs11-provider 1.0 starts signatures in sessions where it
    /// restored one and never continued it. The other was rejected for lack of a context-specific login: the
    /// application may either start over, or log in and continue.
    pub fn check_free(&mut self, purpose: Purpose) -> Result<()> {
        let gives_way = |operation: &mut Operation| !operation.runs() || operation.phase == Phase::GivesWay;
        if self.at(purpose).is_none_or(gives_way) { Ok(()) } else { Err(Error::OperationActive) }
    }

    /// Returns the active operation, or `UserNotLoggedIn` while it waits for a context-specific login.
    pub fn running(&mut self, purpose: Purpose) -> Result<&mut Operation> {
        let operation = self.at(purpose).filter(|operation| operation.runs());
        let operation = operation.ok_or(Error::OperationNotInitialized)?;
        if operation.awaits_login > 0 { Err(Error::UserNotLoggedIn) } else { Ok(operation) }
    }

    /// Returns whether the next step can skip key revalidation. Called on every step, so it must be cheap.
    pub fn has_current_key(&self, purpose: Purpose, token: &Token) -> bool {
        let Some(Some(operation)) = self.places.get(purpose as usize) else { return true };
        match operation.key_check {
            KeyCheck::Never => true,
            KeyCheck::AfterChange => operation.origin.generation == token.generation(),
            KeyCheck::InTime => token.may_go_on(operation.origin.generation),
            KeyCheck::EachStep => false,
        }
    }

    /// Returns the active operation with this mechanism and key, unless another thread has ended it.
    pub fn running_as(&mut self, origin: &Origin) -> Option<&mut Operation> {
        let same = |now: &Origin| std::ptr::eq(now.mechanism, origin.mechanism) && now.key == origin.key;
        self.at(origin.purpose).filter(|operation| operation.runs() && same(&operation.origin))
    }

    /// `OperationActive` as for [`Operations::check_free`].
    pub fn begin(&mut self, operation: Operation) -> Result<()> {
        self.check_free(operation.origin.purpose)?;
        self.put(operation);
        Ok(())
    }

    fn put(&mut self, mut operation: Operation) {
        if operation.awaits_login > 0 {
            self.waited += 1;
            operation.awaits_login = self.waited;
        }
        let place = operation.origin.purpose as usize;
        self.places.resize_with(PURPOSES, || None);
        self.places[place] = Some(operation);
    }

    /// Iterates over all active operations.
    pub fn all(&mut self) -> impl Iterator<Item = &mut Operation> {
        self.places.iter_mut().flatten().filter(|operation| operation.runs())
    }

    pub fn status(&mut self) -> OperationStatus {
        let mut status = OperationStatus::default();
        for operation in self.all() {
            let own = flag(operation.origin.purpose);
            let only_if = |is_so: bool| if is_so { own } else { 0 };
            status.active |= own;
            status.private |= only_if(operation.private);
            status.replaceable |= only_if(operation.phase == Phase::GivesWay);
            status.awaiting_pin |= only_if(operation.awaits_login > 0);
            status.in_message |= only_if(operation.origin.purpose.is_over_messages() && operation.uses_key());
        }
        status
    }

    pub fn drop_if(&mut self, ends: impl Fn(&Operation) -> bool) {
        self.places
            .iter_mut()
            .filter(|place| place.as_ref().is_some_and(&ends))
            .for_each(|place| *place = None);
    }

    /// Replaces all operations by restored ones.
    pub fn restore(&mut self, operations: Vec<Operation>) {
        self.places.clear();
        operations
            .into_iter()
            .for_each(|operation| self.put(Operation { phase: Phase::GivesWay, ..operation }));
    }

    /// Ends the operation of this purpose, if there is one.
    pub fn end(&mut self, purpose: Purpose) {
        if let Some(place) = self.places.get_mut(purpose as usize) {
            *place = None;
        }
    }

    /// Ends the operations with private keys and clears the key cache. Called at logout.
    pub fn end_private(&mut self) {
        self.drop_if(|operation| operation.private || !operation.runs());
        self.last = None;
    }

    pub fn awaits_login(&mut self) -> bool {
        self.all().any(|operation| operation.awaits_login > 0)
    }

    /// Applies a successful context-specific login to one waiting operation: the one started or rejected most recently.
    pub fn confirm(&mut self) {
        if let Some(last) = self.all().max_by_key(|operation| operation.awaits_login) {
            last.awaits_login = 0;
        }
    }

    /// Lets the next operation with the same purpose replace this one, unless a step continues it.
    pub fn give_way(&mut self, purpose: Purpose) {
        if let Some(operation) = self.at(purpose).filter(|operation| operation.runs()) {
            operation.phase = Phase::GivesWay;
        }
    }

    /// Rejects a step of an operation that is waiting for a context-specific login. The next such login applies to this
    /// operation.
    pub fn refuse(&mut self, purpose: Purpose) {
        self.ask_again(purpose);
        self.give_way(purpose);
    }

    /// Makes an operation wait for a context-specific login, ahead of all other waiting operations.
    pub fn ask_again(&mut self, purpose: Purpose) {
        self.waited += 1;
        let waited = self.waited;
        if let Some(operation) = self.at(purpose) {
            operation.awaits_login = waited;
        }
    }

    /// Caches a key that was just looked up, and drops idle operations that use other keys.
    pub fn remember(&mut self, origin: &Origin, key: Arc<Key>) {
        self.drop_if(|operation| !operation.runs() && operation.origin.key != NO_KEY);
        self.last = Some(Last { handle: origin.key, generation: origin.generation, key });
    }

    /// Returns the cached key if it has this handle.
    pub fn last_key(&self, handle: Handle) -> Option<Arc<Key>> {
        self.last.as_ref().filter(|last| last.handle == handle).map(|last| Arc::clone(&last.key))
    }

    /// Looks up the origin's key in the cache, and if it is still valid, sets the origin's generation. Also restarts
    /// the idle operation if it has the same origin and accepts the parameters.
    pub fn start_recent(
        &mut self,
        origin: &mut Origin,
        params: &mut Params,
        valid: impl FnOnce(&Key, u64) -> bool,
    ) -> Recent {
        let Some(last) = self.last.as_ref().filter(|last| last.handle == origin.key) else {
            return Recent::Other;
        };
        if !valid(&last.key, last.generation) {
            return Recent::Other;
        }
        origin.generation = last.generation;
        if self.start_again(origin, params) {
            return Recent::Started;
        }
        self.last.as_ref().map_or(Recent::Other, |last| Recent::Key(Arc::clone(&last.key)))
    }

    /// Restarts the idle operation if it has the same origin and accepts the parameters. Does not check the key;
    /// digests, which have none, call this directly.
    pub fn start_again(&mut self, origin: &Origin, params: &mut Params) -> bool {
        let rests = |rested: &&mut Operation| rested.phase == Phase::Rests && rested.origin.is(origin);
        let rested = self.at(origin.purpose).filter(rests);
        rested.is_some_and(|rested| {
            let starts = rested.work.restart(params);
            if starts {
                rested.phase = Phase::Runs;
                rested.in_parts = false;
            }
            starts
        })
    }

    /// Runs one step of an operation, and ends the operation if the life cycle requires it. A panic also ends it, so
    /// that no call continues from a partly updated state. Get the state from [`super::Library::state_for`].
    pub fn step<T>(
        &mut self,
        purpose: Purpose,
        ends: bool,
        step: impl FnOnce(&mut Operation) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let operation = match self.running(purpose) {
            Ok(operation) => operation,
            Err(error) => {
                if error == Error::UserNotLoggedIn {
                    self.refuse(purpose);
                }
                return Err(error);
            }
        };
        operation.phase = Phase::Steps;
        let result = step(operation);
        let goes_on = match &result {
            // `None` is the result of a length query: nothing was done.
            Ok(None) | Err(Error::BufferTooSmall) => true,
            Ok(Some(_)) => !ends,
            Err(_) => false,
        };
        if goes_on {
            operation.phase = Phase::Runs;
        } else if result.is_err() || !self.rest(purpose) {
            self.places[purpose as usize] = None;
        }
        result
    }

    /// Keeps a finished operation for reuse, if its mechanism supports that. It must have no key, or use the cached key
    /// at the same generation.
    fn rest(&mut self, purpose: Purpose) -> bool {
        let Some(operation) = self.places.get_mut(purpose as usize).and_then(Option::as_mut) else {
            return false;
        };
        let origin = &operation.origin;
        let by_last = self.last.as_ref().is_some_and(|last| {
            (origin.key, origin.generation) == (last.handle, last.generation)
                && !last.key.always_authenticate()
        });
        let rests = (origin.key == NO_KEY || by_last) && operation.work.rest();
        if rests {
            operation.phase = Phase::Rests;
        }
        rests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    struct Panics;

    impl Verifier for Panics {
        fn update(&mut self, data: &[u8]) -> Result<()> {
            if data.is_empty() { Ok(()) } else { panic!("on purpose") }
        }
        fn finish(&mut self, _: &[u8]) -> Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_panic_ends_the_operation() {
        let mut operations = Operations::default();
        let work = Work::Verifier(Box::new(Panics));
        let mechanism = strongroom_model::mechanism::find(cryptoki_sys::CKM_SHA256).unwrap();
        let origin = Origin { purpose: Purpose::Verify, mechanism, key: NO_KEY, generation: 0 };
        operations.begin(Operation::new(work, origin)).unwrap();
        let mut update = |data: &[u8]| {
            operations.step(Purpose::Verify, false, |operation| operation.verifier()?.update(data).map(Some))
        };
        assert_eq!(update(b""), Ok(Some(())));
        assert!(catch_unwind(AssertUnwindSafe(|| update(b"x"))).is_err());
        assert_eq!(update(b""), Err(Error::OperationNotInitialized));
    }
}

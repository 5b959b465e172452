//! The running operations of a session: when each continues or ends, and how a finished one starts again without
//! being built anew.
//!
//! A length query and a buffer that is too small leave an operation as it is. A missing password for its key lets it
//! wait. Success and every other error end it.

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

/// Where a result goes: the caller's buffer, or nowhere for a length query. `length` is set on Ok and on
/// `BufferTooSmall`, to the bytes written or needed.
pub struct Output<'a> {
    pub buffer: Option<&'a mut [u8]>,
    pub length: usize,
}

impl Output<'_> {
    /// Whether there is a buffer, with less room than `needed`.
    pub(super) fn is_shorter(&self, needed: usize) -> bool {
        matches!(&self.buffer, Some(buffer) if buffer.len() < needed)
    }

    /// The first `needed` bytes of the buffer; `None` for a length query. A length query never returns 0: the
    /// caller would allocate nothing and pass NULL again, which is another length query.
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

/// An operation over many messages (C_MessageSignInit and its like).
pub(super) struct Messages {
    /// The parameter of each signature. Ciphers have none here: each message brings its own.
    pub params: Params,
    /// As it was looked up the last time.
    pub key: Arc<Key>,
    /// The message that is being processed in parts.
    pub current: Option<Work>,
    pub progress: Progress,
}

impl Messages {
    pub fn new(params: Params, key: Arc<Key>) -> Messages {
        Messages { params, key, current: None, progress: Progress::default() }
    }
}

/// The progress of a message in parts.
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

/// The handle that stands for no key, as in C.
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
    /// Runs, but the next operation with the same purpose may replace it: it was restored by C_SetOperationState, or
    /// refused a step without its key's password. The next step makes it one that runs.
    GivesWay,
    /// Finished, and can start again without being built anew.
    Rests,
    /// In the middle of a step, or the step panicked. No call continues from a half-changed state.
    Steps,
}

/// When an operation asks for its key again (`key_check.rs`).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyCheck {
    /// There is no key.
    Never,
    /// A public key of a session: after a change in this process.
    AfterChange,
    /// Every other key: also when this process has not looked at the token's file for 50 ms.
    InTime,
    /// A key that has dates, or whose use is recorded.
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
    /// When the use of the key was recorded the last time, if it is.
    pub recorded: Option<Instant>,
    /// The work is a `RecordedSignature`, which writes its own entry: its steps need none.
    pub records_at_end: bool,
    /// When the token did not answer the question for the key.
    pub unanswered: Option<Instant>,
    phase: Phase,
    /// Parts were processed, so a one-shot call is no longer possible.
    pub in_parts: bool,
    /// 0 unless the operation waits for the password of a key with CKA_ALWAYS_AUTHENTICATE. If several wait, the
    /// one that began or was refused last has the highest number.
    pub awaits_login: u64,
    /// The key has CKA_ALWAYS_AUTHENTICATE, so one password is for one result.
    pub one_result: bool,
    /// The key is private, so the operation ends at logout.
    pub private: bool,
    /// The signature that [`Purpose::VerifySignature`] verifies.
    pub signature: Vec<u8>,
    /// The parameter as a saved state holds it; `None` if it cannot be saved.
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

    /// Whether it uses its key now. One over messages does not between two of them.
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

    /// The state that changes from part to part, if it can be saved.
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

/// What a session remembers about the key that an operation asks for.
pub(super) enum Recent {
    /// Nothing valid: the operation asks for another key, or the key may have changed.
    Other,
    Key(Arc<Key>),
    /// The key and a finished operation with it, which was started again.
    Started,
}

/// The key used last: most sessions use one key in one way again and again.
struct Last {
    handle: Handle,
    generation: u64,
    key: Arc<Key>,
}

#[derive(Default)]
pub(super) struct Operations {
    /// One place for each purpose; empty until the first operation, because most sessions of a program with very
    /// many start none. Operations stay in their place: moving one costs more than a step of a short one.
    places: Vec<Option<Operation>>,
    /// How many operations that wait for a login have begun so far.
    waited: u64,
    /// The key used last. Finished operations that have a key were started with this one.
    last: Option<Last>,
}

/// The flag that names the operation of a purpose in C_SessionCancel and in a service's responses.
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

    /// `OperationActive` if an operation of this purpose is running. Two kinds give way. pkcs11-provider 1.0 begins
    /// signatures in sessions where it restored one and never continued it. And a program that hears that the key's
    /// password is missing may begin anew, or give the password and go on.
    pub fn check_free(&mut self, purpose: Purpose) -> Result<()> {
        let gives_way = |operation: &mut Operation| !operation.runs() || operation.phase == Phase::GivesWay;
        if self.at(purpose).is_none_or(gives_way) { Ok(()) } else { Err(Error::OperationActive) }
    }

    /// The running operation; `UserNotLoggedIn` while it waits for its key's password.
    pub fn running(&mut self, purpose: Purpose) -> Result<&mut Operation> {
        let operation = self.at(purpose).filter(|operation| operation.runs());
        let operation = operation.ok_or(Error::OperationNotInitialized)?;
        if operation.awaits_login > 0 { Err(Error::UserNotLoggedIn) } else { Ok(operation) }
    }

    /// Whether the next step may use its key as it was looked up. Every step asks this, so it must cost little.
    pub fn has_current_key(&self, purpose: Purpose, token: &Token) -> bool {
        let Some(Some(operation)) = self.places.get(purpose as usize) else { return true };
        match operation.key_check {
            KeyCheck::Never => true,
            KeyCheck::AfterChange => operation.origin.generation == token.generation(),
            KeyCheck::InTime => token.may_go_on(operation.origin.generation),
            KeyCheck::EachStep => false,
        }
    }

    /// The running operation that began with this mechanism and key, if another thread has not ended it.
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

    /// All running operations.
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

    /// Ends the operations with private keys and forgets the key used last: called at logout.
    pub fn end_private(&mut self) {
        self.drop_if(|operation| operation.private || !operation.runs());
        self.last = None;
    }

    pub fn awaits_login(&mut self) -> bool {
        self.all().any(|operation| operation.awaits_login > 0)
    }

    /// The password was right. It confirms one operation: of those that wait, the one that began or was refused last.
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

    /// Refuses a step of an operation that waits for its key's password. The next password is for this one.
    pub fn refuse(&mut self, purpose: Purpose) {
        self.ask_again(purpose);
        self.give_way(purpose);
    }

    /// Makes an operation wait for its key's password, and a password confirm it before all others that wait.
    pub fn ask_again(&mut self, purpose: Purpose) {
        self.waited += 1;
        let waited = self.waited;
        if let Some(operation) = self.at(purpose) {
            operation.awaits_login = waited;
        }
    }

    /// Makes a key that was just looked up the one used last, and drops finished operations with other keys.
    pub fn remember(&mut self, origin: &Origin, key: Arc<Key>) {
        self.drop_if(|operation| !operation.runs() && operation.origin.key != NO_KEY);
        self.last = Some(Last { handle: origin.key, generation: origin.generation, key });
    }

    /// The key used last, if this is its handle.
    pub fn last_key(&self, handle: Handle) -> Option<Arc<Key>> {
        self.last.as_ref().filter(|last| last.handle == handle).map(|last| Arc::clone(&last.key))
    }

    /// Starts the finished operation again if it began in the same way and accepts the parameters. Sets the
    /// origin's generation if the key is the one used last and still valid.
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

    /// Starts the finished operation again if it began in the same way and accepts the parameters. Does not check
    /// the key: digests, which have none, call this directly.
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

    /// Runs one step of an operation, and ends the operation where the life cycle says so. A step that panics ends
    /// it too: no call continues from a half-changed state. The state comes from [`super::Library::state_for`].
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

    /// Keeps a finished operation so that it can start again, if its mechanism supports that. It must have no key,
    /// or the key used last at the same generation.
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

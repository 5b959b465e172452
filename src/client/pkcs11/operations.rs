//! The client's view of one session's cryptographic operations.
//!
//! The service decides what a call does to an operation, and reports the result in each response ([`OperationStatus`]).
//! The client keeps that status, and records the operation's requests in a [`OperationJournal`]. An active operation either
//! exists on the session's host, or is pending replay. In the second case, its recorded requests are resent together
//! with its next call.
//!
//! The requests that `deferral` has answered in advance wait in the journal too.

use crate::pkcs11::accepted_calls::InitArguments;
use crate::pkcs11::attempt::OperationReplay;
use crate::pkcs11::operation_journal::OperationJournal;
use crate::pkcs11::recovery::{PLACEHOLDER_BUFFER_ADDRESS, build_request_with_input};
use crate::pkcs11::slot::Call;
use cryptoki_sys::*;
use strongroom_base::error::Code;
use strongroom_protocol::function::{
    Class, Function, MESSAGE_BASED_OPERATION_FLAGS, OperationSet, OperationStep, VERIFY_SIGNATURE,
};
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::response::{OperationStatus, Response};

const CIPHER_OPERATIONS: OperationSet = CKF_ENCRYPT | CKF_DECRYPT;

/// The operation that the session's latest Init call started.
#[derive(Clone)]
pub(crate) struct StartedOperation {
    kind: OperationSet,
    pub arguments: InitArguments,
    /// Whether the program has made an update call, which rules out a single-part call.
    pub(crate) is_multi_part: bool,
}

/// How easily the operations that exist on a session's host can move to another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mobility {
    /// None is in progress: there are at most message-based operations between two messages.
    Idle,
    Replayable,
    /// Moving would end one of them with an error.
    Fixed,
}

#[derive(Clone, Default)]
pub(crate) struct ClientSessionOperations {
    status: OperationStatus,
    /// The active operations that currently exist on the session's host. Any other active operation must first be
    /// rebuilt there by replaying its requests.
    at_host: OperationSet,
    journal: OperationJournal,
    /// The operations for which the token chose a value, such as an IV. A replay would choose another.
    randomized: OperationSet,
    /// Whether a request of an active operation refers to a session object.
    pub(crate) uses_session_objects: bool,
    /// The value of the slot's key-change counter (`generation`) when `confirmed` was recorded. That field is valid only
    /// while the counter is unchanged.
    generation: u64,
    /// The operations whose keys the service has confirmed to be usable.
    confirmed: OperationSet,
    /// `None` if that operation has ended, or if its arguments cannot be compared.
    started: Option<StartedOperation>,
}

/// The service's response to a call, with the request that caused it.
pub(crate) struct CallResponse<'a> {
    pub code: CK_RV,
    /// The request as it was sent.
    pub message: &'a [u8],
    /// The encoded response, without its trailer (appended metadata).
    pub body: &'a [u8],
    pub status: Option<OperationStatus>,
    /// The value of the slot's key-change counter (`generation`) before the request was sent.
    pub generation: u64,
}

impl Call<'_> {
    /// Returns the operations that this call belongs to, and the step that it performs on them. Returns `(0, None)` if
    /// the call is not part of a cryptographic operation.
    pub(crate) fn operation_step(&self) -> (OperationSet, Option<OperationStep>) {
        match self.function.class() {
            Class::Operation(kinds, operation_step) => (kinds, Some(operation_step)),
            _ => (0, None),
        }
    }

    /// Whether this is a length query: the output buffer, which is the second-to-last argument, is NULL.
    pub(crate) fn is_length_query(&self) -> bool {
        matches!(self.request.words[..], [.., 0, _])
    }

    /// Returns the operations that this call cancels if it succeeds, including operations that currently exist only in
    /// the client.
    fn cancelled_operations(&self) -> OperationSet {
        let argument = self.request.words.get(1).copied().unwrap_or_default();
        match (self.function, self.function.class()) {
            (Function::C_SetOperationState, _) => !0,
            (Function::C_SessionCancel, _) if argument & CKF_VERIFY != 0 => argument | VERIFY_SIGNATURE,
            (Function::C_SessionCancel, _) => argument & !VERIFY_SIGNATURE,
            (_, Class::Operation(operations, OperationStep::Init)) if argument == 0 => operations,
            _ => 0,
        }
    }
}

impl ClientSessionOperations {
    /// Returns the operations that exist on the session's host.
    pub(crate) fn active_on_host(&self) -> OperationSet {
        self.at_host
    }

    /// Returns the operations that a replay cannot rebuild.
    pub(crate) fn irreproducible(&self) -> OperationSet {
        self.journal.truncated() | self.randomized
    }

    pub(crate) fn mobility(&self) -> Mobility {
        let between_messages = MESSAGE_BASED_OPERATION_FLAGS & !self.status.in_message;
        match (self.at_host & self.irreproducible(), self.at_host & !between_messages) {
            (0, 0) => Mobility::Idle,
            (0, _) => Mobility::Replayable,
            _ => Mobility::Fixed,
        }
    }

    pub(crate) fn status(&self) -> OperationStatus {
        self.status
    }

    /// Returns the operation of this kind, if the latest Init call started it and it waits for nothing but input.
    pub(crate) fn started(&self, kind: OperationSet) -> Option<&StartedOperation> {
        let unsettled = self.status.awaiting_pin | self.status.replaceable;
        self.started.as_ref().filter(|started| started.kind == kind && kind & unsettled == 0)
    }

    /// Returns false only if it is certain that no active operation uses this session object.
    pub(crate) fn may_use_session_key(&self, handle: u64) -> bool {
        // C_DigestKey can add further keys to a digest.
        let sole = self.started(self.status.active).filter(|started| started.kind != CKF_DIGEST);
        self.uses_session_objects && sole.is_none_or(|started| started.arguments.key == handle)
    }

    pub(crate) fn private(&self) -> OperationSet {
        self.status.private
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.journal.has_deferred()
    }

    /// Marks operations as missing on the host, so that their next call rebuilds them by replaying their requests.
    /// Returns the subset that existed on the host until now.
    pub(crate) fn mark_pending_replay(&mut self, operations: OperationSet) -> OperationSet {
        self.journal.entries_for(operations).for_each(|entry| entry.is_sent = false);
        let left = self.at_host & operations;
        self.at_host &= !operations;
        left
    }

    /// Ends the given operations in the client. Returns the subset that still exists on the host, and must be cancelled
    /// there.
    pub(crate) fn end(&mut self, operations: OperationSet) -> OperationSet {
        let left = self.at_host & operations;
        if operations & self.status.active != 0 {
            self.status = self.status.restricted_to(!operations);
            self.at_host &= !operations;
            self.confirmed &= !operations;
            self.randomized &= !operations;
            self.started.take_if(|started| started.kind & operations != 0);
            self.journal.remove(operations);
            self.uses_session_objects &= self.status.active != 0;
        }
        left
    }

    /// Forgets the current message of a message-based operation, which can then be replayed whatever that message was.
    fn end_message(&mut self, operation: OperationSet) {
        self.status.in_message &= !operation;
        self.randomized &= !operation;
        self.journal.rewind(operation);
    }

    /// Ends what a call ends in a local token, if one of its operations could not be rebuilt on the host.
    fn end_after_failed_replay(&mut self, call: &Call<'_>, replay: &OperationReplay) {
        let (kinds, _) = call.operation_step();
        match call.argument_error {
            // In a dual-function call such as C_SignEncryptUpdate, a failure of the cipher ends only the cipher
            // operation.
            None => {
                let cipher = kinds & replay.failed & CIPHER_OPERATIONS;
                self.end(if cipher != 0 { cipher } else { kinds });
            }
            Some(Code::ArgumentsBad) if kinds & MESSAGE_BASED_OPERATION_FLAGS == 0 => {
                self.end(kinds);
            }
            Some(Code::ArgumentsBad) if call.function.continues_message() => self.end_message(kinds),
            // The program gets the error of its arguments, so the operation's next call must report the failure.
            Some(_) => {}
        }
    }

    /// Returns a copy of the session's operations, with all of them marked as not yet existing on any host.
    pub(crate) fn snapshot(&self) -> ClientSessionOperations {
        let mut copy = ClientSessionOperations { started: None, confirmed: 0, ..self.clone() };
        copy.mark_pending_replay(!0);
        copy
    }

    /// Replaces the client's record of the operations with `snapshot`, after C_SetOperationState has restored those
    /// operations on the host.
    pub(crate) fn restore(&mut self, snapshot: &ClientSessionOperations) {
        self.journal = snapshot.journal.clone();
        self.journal.entries_for(!0).for_each(|entry| entry.is_sent = true);
        self.uses_session_objects = snapshot.uses_session_objects;
        self.end(!snapshot.status.active);
    }

    /// Returns whether a call adds input to an operation whose key is known to be usable. That is so if the service
    /// accepts the operation's Init call (`is_key_accepted`), or has accepted one of its calls in this `generation`.
    pub(crate) fn accepts_input(&self, call: &Call<'_>, is_key_accepted: bool, generation: u64) -> bool {
        let (kind, step) = call.operation_step();
        let unsettled = self.status.awaiting_pin | self.status.replaceable;
        let is_confirmed = self.generation == generation && self.confirmed & kind & !unsettled != 0;
        step == Some(OperationStep::Absorb) && (is_key_accepted || is_confirmed)
    }

    /// Returns whether a call has valid arguments, and fits into the journal.
    pub(crate) fn can_defer(&self, call: &Call<'_>) -> bool {
        /// An upper bound on the size in bytes of a deferred request, excluding its data.
        const REQUEST_OVERHEAD: usize = 256;
        let length = call.request.input_length() + REQUEST_OVERHEAD;
        call.argument_error.is_none() && self.journal.has_capacity(call.operation_step().0, length)
    }

    /// Records a request that will be sent with its operation's next call. For an Init call, `status` is that of the
    /// new operation, which must be the only one. The caller must have checked [`ClientSessionOperations::can_defer`].
    pub(crate) fn defer(&mut self, call: &Call<'_>, status: Option<OperationStatus>, message: Vec<u8>) {
        self.status = status.unwrap_or(self.status);
        self.uses_session_objects |= call.uses_session_object;
        self.track_started_operation(call);
        self.journal.defer(call.operation_step().0, message);
    }

    /// Updates `started` after an Init call that succeeded, or after any other call of an operation.
    fn track_started_operation(&mut self, call: &Call<'_>) {
        match (call.operation_step(), &mut self.started) {
            ((kind, Some(OperationStep::Init)), started) => {
                let arguments = call.init.clone();
                *started =
                    arguments.map(|arguments| StartedOperation { kind, arguments, is_multi_part: false });
            }
            ((kinds, Some(OperationStep::Absorb | OperationStep::Update)), Some(started)) => {
                started.is_multi_part |= started.kind & kinds != 0;
            }
            _ => {}
        }
    }

    /// Writes the operations' earlier requests that the host has not executed yet, and that must precede this call.
    /// Returns the responses to expect for them.
    pub(crate) fn write_replay(&mut self, call: &Call<'_>, to: &mut MessageWriter) -> OperationReplay {
        let status = self.status;
        // A context-specific login applies to whichever operation most recently asked for a PIN. So replay all
        // operations that await a PIN together, to preserve their order. One that had its PIN asks for it
        // again when it is replayed, so all with private keys precede a new operation.
        let (essential, also) = match call.operation_step() {
            _ if call.cancelled_operations() != 0 => (0, 0),
            (kind, Some(OperationStep::Init)) => {
                (kind & !status.replaceable, (status.awaiting_pin | status.private) & !kind)
            }
            (kinds, Some(_)) => (kinds, status.awaiting_pin),
            _ if call.function == Function::C_GetOperationState => (!0, 0),
            _ if call.function.is_context_login(&call.request.words) && status.awaiting_pin != 0 => {
                (0, status.awaiting_pin)
            }
            _ => (0, !0),
        };
        let operations = (essential | also) & status.active;
        let mut replay = OperationReplay { operations, essential, ..OperationReplay::default() };
        let lost = operations & self.journal.truncated() & !self.at_host;
        // A dual-function call that lacks one of its two operations is refused, and leaves the other as it is.
        if call.function.dual_function_parts().is_some() && essential & !status.active != 0 {
            replay.failed |= lost;
        } else {
            replay.mark_failed(lost, CKR_DEVICE_ERROR);
        }
        for entry in self.journal.entries_for(operations & !lost).filter(|entry| !entry.is_sent) {
            to.raw(&entry.message);
            replay.expected.push((entry.operation, entry.response));
        }
        replay
    }

    /// Updates the operations from the responses to a call and to the requests replayed before it. Returns the
    /// operations that must be cancelled on the host.
    pub(crate) fn update(
        &mut self,
        call: &Call<'_>,
        replay: &OperationReplay,
        outcome: &CallResponse<'_>,
    ) -> OperationSet {
        self.journal.entries_for(replay.operations).for_each(|entry| entry.is_sent = true);
        let replayed = replay.operations & !self.at_host;
        self.at_host |= replayed;
        let (kinds, step) = call.operation_step();
        let is_step = step.is_some_and(|step| step != OperationStep::Init);
        if is_step {
            self.track_started_operation(call);
        }
        // A new `C_*Init` call may overwrite an operation that is marked `replaceable`. The replayed copy on the host
        // lacks that mark, so discard the copy unless this call continues the operation.
        let replaceable = replayed & self.status.replaceable & !self.status.awaiting_pin;
        if replay.error.is_some() || call.argument_error.is_some() && replay.failed & kinds != 0 {
            let stale = self.mark_pending_replay(replay.failed | replaceable | kinds) | kinds;
            if is_step {
                self.end_after_failed_replay(call, replay);
            }
            return stale;
        }
        let reported = outcome.status.unwrap_or_else(|| {
            infer_operation_status(self.status.restricted_to(self.at_host), call, outcome.code)
        });
        let rejected =
            replay.failed | replaceable & reported.active & !affected_operations(call, outcome.code);
        let mut stale = self.mark_pending_replay(rejected);
        self.apply_reported_status(call, reported.restricted_to(!rejected), outcome);
        if is_step && outcome.status.is_none() && outcome.code == CKR_HOST_MEMORY {
            // The service discarded the request as too long, so the operation is still active there. PKCS#11 says that
            // an error ends an operation, so end it in the client and cancel it on the host.
            stale |= self.end(kinds) | kinds;
        }
        stale
    }

    /// Stores the operation status that the host reported. Also records the request for replay, if later calls depend
    /// on it.
    fn apply_reported_status(
        &mut self,
        call: &Call<'_>,
        reported: OperationStatus,
        outcome: &CallResponse<'_>,
    ) {
        let (before, succeeded) = (self.status, outcome.code == CKR_OK);
        let (kinds, step) = call.operation_step();
        let started = if succeeded && step == Some(OperationStep::Init) { kinds } else { 0 };
        let cancelled = if succeeded { call.cancelled_operations() } else { 0 };
        self.end(self.at_host & !reported.active | started | cancelled);
        // Operations that the client did not see start, such as those restored by C_SetOperationState, cannot be
        // replayed.
        let unknown = reported.active & !self.status.active & !started;
        if unknown != 0 {
            self.journal.truncate(unknown);
        }
        self.status = self.status.restricted_to(!reported.active).union(reported);
        self.at_host = reported.active;
        self.uses_session_objects |= call.uses_session_object && self.status.active != 0;
        let continuing = kinds & reported.active;
        if continuing == 0 {
            return;
        }
        let advances = succeeded
            && matches!(step, Some(OperationStep::Init | OperationStep::Absorb | OperationStep::Update));
        let was_refused = outcome.code == CKR_USER_NOT_LOGGED_IN && step != Some(OperationStep::Init);
        let refused = if was_refused { continuing & reported.awaiting_pin } else { 0 };
        // After any call on an operation, even a length query, a new `C_*Init` may no longer replace that operation. So
        // record the first such call, to give a replay the same effect.
        let mut recorded = continuing
            & affected_operations(call, outcome.code)
            & if advances { !0 } else { before.replaceable };
        if continuing & MESSAGE_BASED_OPERATION_FLAGS & !reported.in_message != 0 && started == 0 {
            self.end_message(continuing);
            recorded = 0;
        }
        match call.function.dual_function_parts() {
            Some(halves) => self.record_dual_function_call(halves, recorded | refused, outcome),
            None if recorded | refused != 0 => {
                self.journal.record(kinds, outcome.message, Some(outcome.body))
            }
            None => {}
        }
        if (started != 0 || call.function == Function::C_EncryptMessageBegin)
            && Response::parse(outcome.body).is_ok_and(|response| response.output().next().is_some())
        {
            self.randomized |= continuing;
        }
        if started != 0 {
            self.track_started_operation(call);
        }
        if advances {
            self.confirm_keys(continuing, outcome);
        }
    }

    /// Records a dual-function call, such as C_SignEncryptUpdate, as two separate update requests, so that each
    /// operation can be replayed alone.
    fn record_dual_function_call(
        &mut self,
        halves: [Function; 2],
        operations: OperationSet,
        outcome: &CallResponse<'_>,
    ) {
        let parsed = Request::read(&outcome.message[4..]).ok().zip(Response::parse(outcome.body).ok());
        let Some((request, response)) = parsed else { return self.journal.truncate(operations) };
        let [_, input, input_length, output, _] = request.words[..] else { return };
        for half in halves {
            let Class::Operation(kind, step) = half.class() else { continue };
            let memory = request.memory.clone();
            let update = match (step, halves[0]) {
                _ if kind & operations == 0 => continue,
                (OperationStep::Update, _) => Request::new(half.name(), request.words.clone(), memory),
                (_, Function::C_EncryptUpdate) => {
                    Request::new(half.name(), vec![0, input, input_length], memory)
                }
                _ => {
                    let plaintext = response.output_at(output).unwrap_or_default();
                    build_request_with_input(
                        half,
                        vec![0, PLACEHOLDER_BUFFER_ADDRESS, plaintext.len() as u64],
                        plaintext,
                    )
                }
            };
            let mut message = MessageWriter::default();
            update.write(&mut message);
            let is_silent = step == OperationStep::Absorb && outcome.code == CKR_OK;
            self.journal.record(kind, message.written(), (!is_silent).then_some(outcome.body));
        }
    }

    /// Records that the service has accepted the keys of these operations. The client may then return CKR_OK for later
    /// calls on them without waiting for the service.
    fn confirm_keys(&mut self, kinds: OperationSet, outcome: &CallResponse<'_>) {
        if self.generation != outcome.generation {
            (self.generation, self.confirmed) = (outcome.generation, 0);
        }
        // Later calls may skip the round trip only if the service reported the operation's status. An older service
        // reports none, so the operation could be waiting for a PIN.
        if outcome.status.is_some() {
            self.confirmed |= kinds;
        }
    }
}

/// Returns the operations on which a call had an effect, given its return value `code`. A length query of a
/// dual-function call affects only the cipher operation.
fn affected_operations(call: &Call<'_>, code: CK_RV) -> OperationSet {
    let (kinds, _) = call.operation_step();
    match code {
        CKR_OK if !call.is_length_query() => kinds,
        CKR_OK | CKR_BUFFER_TOO_SMALL if call.function.dual_function_parts().is_some() => {
            kinds & CIPHER_OPERATIONS
        }
        CKR_OK | CKR_BUFFER_TOO_SMALL => kinds,
        _ => 0,
    }
}

/// Infers which operations are active after a call, for older services that do not report it. If in doubt, an operation
/// counts as active, so that the service decides the result of its next call.
fn infer_operation_status(before: OperationStatus, call: &Call<'_>, code: CK_RV) -> OperationStatus {
    /// The operations that nearly always have a private or secret key.
    const PRIVATE_KEY_OPERATIONS: OperationSet =
        CKF_DECRYPT | CKF_SIGN | CKF_SIGN_RECOVER | CKF_MESSAGE_DECRYPT | CKF_MESSAGE_SIGN;
    const SAVEABLE_OPERATIONS: OperationSet = CKF_DIGEST | CKF_SIGN | CKF_VERIFY;
    let started = |active| OperationStatus {
        active,
        private: active & PRIVATE_KEY_OPERATIONS,
        ..OperationStatus::default()
    };
    match (call.function.class(), code) {
        (_, CKR_OK) if call.function == Function::C_SetOperationState => {
            OperationStatus { replaceable: SAVEABLE_OPERATIONS, ..started(SAVEABLE_OPERATIONS) }
        }
        (_, CKR_OK) if call.cancelled_operations() != 0 => before.restricted_to(!call.cancelled_operations()),
        (Class::Operation(kinds, OperationStep::Init), CKR_OK) => {
            before.restricted_to(!kinds).union(started(kinds))
        }
        (Class::Operation(kinds, OperationStep::Final), CKR_OK) => before.restricted_to(!kinds),
        (Class::Operation(kinds, OperationStep::Output), CKR_OK) if !call.is_length_query() => {
            before.restricted_to(!kinds)
        }
        (Class::Operation(kinds, _), CKR_OK) => {
            OperationStatus { replaceable: before.replaceable & !kinds, ..before }
        }
        (Class::Operation(_, OperationStep::Init), _) | (_, CKR_BUFFER_TOO_SMALL) => before,
        (Class::Operation(kinds, _), CKR_USER_NOT_LOGGED_IN) => {
            OperationStatus { replaceable: before.replaceable | kinds & before.active, ..before }
        }
        (Class::Operation(kinds, _), _)
            if kinds.count_ones() == 1 && kinds & MESSAGE_BASED_OPERATION_FLAGS == 0 =>
        {
            if call.function == Function::C_DigestKey { before } else { before.restricted_to(!kinds) }
        }
        _ => before,
    }
}

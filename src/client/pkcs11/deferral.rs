//! Calls that the client answers without a round trip, because `accepted_calls` shows what the service would respond
//! (docs/specification/protocol.md, "Saving round trips"):
//!
//! * An Init call, or a call that adds input to a digest, signature or verification, is sent with its operation's next
//!   call.
//! * A length query is never sent.
//! * The destruction of a data key is sent with the next call (see `destruction`).
//!
//! Only another process or the passing of a date could make the answer wrong. The operation's next call then returns
//! the error. Deferred calls are sent before the program itself changes or destroys their key, or logs in as an officer.

use crate::pkcs11::accepted_calls::{Epoch, InitArguments, OutputQuery};
use crate::pkcs11::recovery::build_request;
use crate::pkcs11::slot::{Call, ClientSlotState, OutputCallback, Slot};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_base::lock::locked;
use strongroom_crypto::Direction;
use strongroom_model::mechanism::{Params, gcm_output_length};
use strongroom_protocol::function::{Class, Function, OperationStep};
use strongroom_protocol::native::MessageWriter;
use strongroom_protocol::response::Response;

/// The return values of an operation's call that cast no doubt on any key.
const CODES_UNRELATED_TO_KEYS: [CK_RV; 11] = [
    CKR_OK,
    CKR_AEAD_DECRYPT_FAILED,
    CKR_BUFFER_TOO_SMALL,
    CKR_DATA_INVALID,
    CKR_DATA_LEN_RANGE,
    CKR_ENCRYPTED_DATA_INVALID,
    CKR_ENCRYPTED_DATA_LEN_RANGE,
    CKR_OPERATION_ACTIVE,
    CKR_OPERATION_NOT_INITIALIZED,
    CKR_SIGNATURE_INVALID,
    CKR_SIGNATURE_LEN_RANGE,
];

/// What the record of accepted calls needs to know about a round trip.
pub(crate) struct Observation<'a> {
    /// The record's epoch and the slot's `generation` counter before the request was sent.
    pub epoch: Epoch,
    pub generation: u64,
    pub code: CK_RV,
    pub(crate) has_replay_failed: bool,
    pub(crate) has_trailer: bool,
    /// The encoded response, if the call left an operation active.
    pub body: &'a [u8],
    /// The handle of a session object that the call created.
    pub created: Option<u64>,
    pub signature_length: Option<u64>,
}

impl Call<'_> {
    /// The total size of the call's input data, in bytes.
    pub fn input_length(&self) -> usize {
        self.request.input_length()
    }

    /// Returns whether the call reports on an operation, or may make the key of one unusable.
    pub(crate) fn must_follow_deferred_calls(&self) -> bool {
        use Function::*;
        match self.function {
            C_DestroyObject | C_SetAttributeValue | C_GetSessionValidationFlags => true,
            // An officer may not use the public secret keys that everybody else may.
            C_Login | C_LoginUser => self.request.words.get(1) == Some(&CKU_SO),
            _ => false,
        }
    }
}

impl ClientSlotState {
    /// If a call is a length query whose answer depends only on its input's length and on the Init call of its
    /// operation, returns that Init call and the kind of query.
    fn classify_length_query(&self, call: &Call<'_>) -> Option<(InitArguments, OutputQuery)> {
        use Function::*;
        let Class::Operation(kind, OperationStep::Output) = call.function.class() else { return None };
        if !call.is_length_query() || call.argument_error.is_some() {
            return None;
        }
        let started = self.sessions.get(&call.session?)?.operations.started(kind)?;
        let query = match call.function {
            C_SignFinal | C_DigestFinal => OutputQuery::Fixed,
            _ if started.is_multi_part => return None,
            C_Sign | C_Digest => OutputQuery::Fixed,
            C_Encrypt | C_Decrypt => OutputQuery::Cipher(*call.request.words.get(2)?),
            _ => return None,
        };
        Some((started.arguments.clone(), query))
    }

    /// Returns the service's answer to a length query, if it is certain.
    fn known_length(&mut self, call: &Call<'_>) -> Option<u64> {
        let (arguments, query) = self.classify_length_query(call)?;
        let accepted = self.accepted_init(&arguments).filter(|accepted| accepted.is_status_reported)?;
        if let (CKM_AES_GCM, Params::Gcm { tag_bits, .. }, OutputQuery::Cipher(input)) =
            (arguments.mechanism, &arguments.parameter, query)
        {
            let encrypts = call.function == Function::C_Encrypt;
            let direction = if encrypts { Direction::Encrypt } else { Direction::Decrypt };
            // The service never reports a length of 0, so its own answer is needed for an empty plaintext.
            if let length @ 1.. = gcm_output_length(direction, tag_bits / 8, input as usize) {
                return Some(length as u64);
            }
        }
        accepted.length(query)
    }

    /// Updates the record of accepted calls after a round trip. The session's operations must be up to date.
    pub(crate) fn learn_from_response(&mut self, call: &Call<'_>, seen: &Observation<'_>) {
        let step = match call.function.class() {
            Class::Operation(_, step) => Some(step),
            _ => None,
        };
        let argument = |index: usize| call.request.words.get(index).copied().unwrap_or_default();
        match (seen.code, step) {
            _ if seen.has_replay_failed => self.accepted.reset(),
            (CKR_OK, _) if self.accepted_calls().epoch() == seen.epoch => self.record_success(call, seen),
            (code, _) if CODES_UNRELATED_TO_KEYS.contains(&code) => {}
            (_, Some(OperationStep::Init)) => self.forget_accepted_inits(argument(2)),
            (CKR_OBJECT_HANDLE_INVALID, None) => self.forget_accepted_inits(argument(1)),
            (_, Some(_)) => self.accepted.reset(),
            (_, None) => {}
        }
    }

    fn record_success(&mut self, call: &Call<'_>, seen: &Observation<'_>) {
        let operations = call.session.and_then(|number| self.sessions.get(&number)).map(|it| &it.operations);
        if let (Some(arguments), Some(operations), Class::Operation(kind, _)) =
            (&call.init, operations, call.function.class())
        {
            let status = operations.status().restricted_to(kind);
            if status.active != 0 {
                self.record_accepted_init(arguments.clone(), status, seen.has_trailer, seen.generation);
            }
            if let Some((length, accepted)) = seen.signature_length.zip(self.accepted_init(arguments)) {
                accepted.record_length(OutputQuery::Fixed, length);
            }
        } else if let (Some(arguments), Some(handle)) = (&call.data_key, seen.created) {
            self.accepted.record_data_key(handle, arguments.clone());
        } else if call.function == Function::C_DestroyObject {
            self.accepted.record_destruction(call.request.words[1]);
        } else if let Some((arguments, query)) = self.classify_length_query(call)
            && let Ok(response) = Response::parse(seen.body)
            && let Some(length) = call.request.words.last().and_then(|address| response.word_at(*address))
            && let Some(accepted) = self.accepted_init(&arguments)
        {
            accepted.record_length(query, length);
        }
    }

    /// Records that a call which creates or changes objects, or logs in, has ended with this result.
    pub(crate) fn record_possible_key_change(&mut self, call: &Call<'_>, returned: &Result<CK_RV>) {
        self.generation += 1;
        // A session object that goes affects no other key, and the record notices that it is gone.
        let destroys = call.function == Function::C_DestroyObject && call.uses_session_object;
        if *returned != Ok(CKR_OK) || !(destroys || call.leaves_keys_unchanged) {
            self.accepted.reset();
        }
    }
}

impl Slot {
    /// Answers a call of an operation without a round trip, if the service's response is certain. Returns whether it
    /// did, in which case the call's return value is CKR_OK.
    pub(crate) fn try_answer_locally(&self, call: &Call<'_>, deliver: OutputCallback<'_>) -> Result<bool> {
        match (call.session, call.function.class()) {
            (Some(number), Class::Operation(_, OperationStep::Init | OperationStep::Absorb)) => {
                self.try_defer_call(number, call)
            }
            (_, Class::Operation(_, OperationStep::Output)) if call.is_length_query() => {
                self.try_answer_length_query(call, deliver)
            }
            _ => Ok(false),
        }
    }

    fn try_defer_call(&self, number: u64, call: &Call<'_>) -> Result<bool> {
        let mut state = locked(&self.state);
        let generation = state.generation;
        let accepted = call.init.as_ref().and_then(|arguments| state.accepted_init(arguments));
        let accepted = accepted.map(|init| (init.status, init.is_status_reported));
        let started = state.session(number)?.operations.started(call.operation_step().0);
        let arguments = started.map(|started| started.arguments.clone());
        let is_key_accepted = arguments.is_some_and(|arguments| {
            state.accepted_init(&arguments).is_some_and(|init| init.is_status_reported)
        });
        let operations = &mut state.session(number)?.operations;
        let is_certain = match accepted {
            Some(_) => operations.status().active == 0,
            None => operations.accepts_input(call, is_key_accepted, generation),
        };
        if !is_certain || !operations.can_defer(call) {
            return Ok(false);
        }
        let mut message = MessageWriter::default();
        message.reserve(call.request.input_length(), self.check_allocation)?;
        call.request.write(&mut message);
        operations.defer(call, accepted.map(|(status, _)| status), message.into_bytes());
        Ok(true)
    }

    fn try_answer_length_query(&self, call: &Call<'_>, deliver: OutputCallback<'_>) -> Result<bool> {
        let length = locked(&self.state).known_length(call);
        let Some((length, address)) = length.zip(call.request.words.last()) else { return Ok(false) };
        let mut response = MessageWriter::default();
        response.word(CKR_OK);
        response.count(1);
        response.word(*address);
        response.bytes(&length.to_le_bytes());
        deliver(&Response::parse(response.written())?)?;
        Ok(true)
    }

    /// Sends the calls that all sessions have buffered but not yet sent. This must happen before the keys that those
    /// calls use are changed or destroyed.
    pub(crate) fn send_deferred_calls(&self) {
        let waiting: Vec<_> = {
            let state = locked(&self.state);
            let waiting = state.program_sessions().filter(|(_, session)| session.operations.has_deferred());
            waiting.map(|(number, session)| (*number, Arc::clone(&session.calls))).collect()
        };
        for (number, calls) in waiting {
            // Skip a session that has a call in progress, because that call sends the session's buffered requests
            // itself.
            let Ok(_exclusive) = calls.try_lock() else { continue };
            let cancel_nothing = build_request(Function::C_SessionCancel, vec![0, 0], 0);
            // Send a no-op request, which carries the buffered calls with it. Ignore errors, because the calls then
            // stay buffered.
            let _ = self
                .call(&mut Call::new(Function::C_SessionCancel, cancel_nothing, Some(number)), &mut |_| {
                    Ok(())
                });
        }
    }
}

//! Sends a call to one host in a single round trip, without retrying, and updates the client's state from the
//! responses.
//!
//! The round trip contains these requests, in order: deferred destructions, cancellations of stale operations, the
//! replay of the call's operation, the call itself, and its follow-up request.
//!
//! Replay of operations: the requests that are sent before a call so that the host has the same active operations as
//! the client. They cancel operations that have ended, and resend recorded requests that the host has not executed.

use crate::cluster::HostIndex;
use crate::pkcs11::accepted_calls::Epoch;
use crate::pkcs11::connection::{CallError, CallOptions};
use crate::pkcs11::deferral::Observation;
use crate::pkcs11::destruction::check_destruction;
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::objects::ReportedObject;
use crate::pkcs11::operation_journal::response_checksum;
use crate::pkcs11::operations::CallResponse;
use crate::pkcs11::recovery::AttemptResult;
use crate::pkcs11::routing::Route;
use crate::pkcs11::sessions::RemoteSession;
use crate::pkcs11::slot::{Call, ClientSlotState, OutputCallback, Slot};
use cryptoki_sys::*;
use smallvec::SmallVec;
use std::cmp::Ordering;
use strongroom_base::AllocationCheck;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::{Class, Function, OperationSet, OperationStep, Retry, VERIFY_SIGNATURE};
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::response::{OperationStatus, Response};

/// The capacity for the deferred Init call that precedes most calls, in bytes.
const DEFERRED_INIT_LENGTH: usize = 256;

/// The state of one round trip: the requests that precede the call, and the responses received so far.
#[derive(Default)]
struct RoundTrip {
    /// The handles of the keys whose deferred destruction this round trip carries.
    destructions: Vec<u64>,
    confirmed_destructions: usize,
    cancellations: usize,
    /// The server-side session, with the stale operations that those requests cancel.
    cancelled: Option<RemoteSession>,
    replay: OperationReplay,
    /// The value of the slot's `generation` counter before anything was sent. The counter changes when keys may have
    /// become unusable, for example at a logout.
    generation: u64,
    /// The epoch of the record of accepted calls before anything was sent.
    epoch: Epoch,
    received: usize,
    code: CK_RV,
    has_trailer: bool,
    status: Option<OperationStatus>,
    /// The body of the call's response, without the trailer (appended metadata). It is kept only if the client may have
    /// to replay the call after a failover, and compare the responses.
    body: Vec<u8>,
    objects: Vec<ReportedObject>,
    signature_length: Option<u64>,
    /// Whether the host has begun an encryption with an all-zero IV, instead of replacing that IV.
    uses_zero_iv: bool,
    /// Why the host has refused the call, or the replay of its operation.
    refusal: Option<Error>,
}

impl RoundTrip {
    /// Returns the number of requests that precede the replay.
    fn cleanup_count(&self) -> usize {
        self.destructions.len() + self.cancellations
    }

    /// Processes the next response. `message` is an error if there was no memory to receive it.
    fn receive_response(
        &mut self,
        message: Result<&[u8]>,
        call: &mut Call<'_>,
        request: &[u8],
        deliver: OutputCallback<'_>,
        check_allocation: AllocationCheck,
    ) -> Result<()> {
        self.received += 1;
        if self.received <= self.destructions.len() {
            self.confirmed_destructions += usize::from(check_destruction(&Response::parse(message?)?)?);
            return Ok(());
        }
        let Some(index) = self.received.checked_sub(self.cleanup_count() + 1) else { return Ok(()) };
        match (index.cmp(&self.replay.expected.len()), message) {
            (Ordering::Less, Ok(message)) => {
                let (response, had_failed) = (Response::parse(message)?, self.replay.error.is_some());
                self.replay.check_response(index, &response)?;
                if !had_failed && self.replay.error.is_some() {
                    self.refusal = Some(response.error());
                }
            }
            (Ordering::Less, Err(error)) => {
                self.replay.mark_failed(self.replay.expected[index].0, error.rv())
            }
            (Ordering::Equal, Ok(message)) => self.receive_call_response(
                &Response::parse(message)?,
                call,
                request,
                deliver,
                check_allocation,
            )?,
            (Ordering::Equal, Err(error)) => self.code = error.rv(),
            (Ordering::Greater, message) => call.follow_up_response = message?.to_vec(),
        }
        Ok(())
    }

    fn receive_call_response(
        &mut self,
        response: &Response<'_>,
        call: &Call<'_>,
        request: &[u8],
        deliver: OutputCallback<'_>,
        check_allocation: AllocationCheck,
    ) -> Result<()> {
        /// The maximum length in bytes of a response that the client keeps to verify a later replay. A longer response
        /// implies a request that is too long to be recorded for replay.
        const MAX_JOURNALED_RESPONSE_LENGTH: usize = 128 << 10;
        if self.replay.error.is_some() {
            return Ok(());
        }
        deliver(response)?;
        self.refusal = (response.code != CKR_OK).then(|| response.error());
        (self.code, self.has_trailer) = (response.code, response.trailer.is_some());
        self.status = response.trailer.as_ref().and_then(|trailer| trailer.status);
        self.signature_length = response.trailer.as_ref().and_then(|trailer| trailer.signature_length);
        self.uses_zero_iv = call.has_zero_iv && self.code == CKR_OK && response.output().next().is_none();
        if self.code == CKR_HOST_MEMORY && !self.has_trailer {
            self.refusal = Some(Error::HostMemory.because(format_args!(
                "the service cannot accept a request of {} bytes; if that exceeds its request_mib, pass the data in \
                 smaller parts",
                request.len()
            )));
        }
        let stays_active = self.status.is_none_or(|status| status.active != 0);
        if call.affects_operations && stays_active && response.body.len() <= MAX_JOURNALED_RESPONSE_LENGTH {
            self.body = response.body.to_vec();
        }
        if response.code == CKR_OK && matches!(call.function.class(), Class::Create | Class::Change) {
            self.objects = ReportedObject::from_response(call, request, response, check_allocation);
        }
        Ok(())
    }
}

impl Slot {
    /// Sends a call to one host, without retrying.
    pub(crate) fn attempt_call(
        &self,
        call: &mut Call<'_>,
        route: Route,
        deliver: OutputCallback<'_>,
    ) -> AttemptResult<CK_RV> {
        let _busy = self.hosts.track_call(route.host);
        let mut exchange = RoundTrip::default();
        let mut messages = MessageWriter::default();
        messages.reserve(call.request.input_length() + DEFERRED_INIT_LENGTH, self.check_allocation)?;
        let (to, first_argument) = match call.session {
            Some(number) => self.prepare_session(call, number, route, &mut exchange, &mut messages)?,
            None => (Destination::Host(route.host), self.config.service_slot),
        };
        let machine = (route.host, self.hosts.pools[route.host].peer());
        call.request.was_sent_elsewhere = call.interrupted.iter().any(|other| *other != machine);
        let start = messages.written().len();
        call.request.write(&mut messages);
        let own = start..messages.written().len();
        call.follow_up.iter().for_each(|request| request.write(&mut messages));
        messages.set_first_argument(first_argument);
        let count =
            exchange.cleanup_count() + exchange.replay.expected.len() + 1 + call.follow_up.iter().len();
        let options = CallOptions {
            // For a call that must not run twice, check that the connection is still open before sending. If it is
            // closed, the request was never sent, and is safe to retry.
            at_most_once: match call.retry() {
                Retry::Always => false,
                Retry::WithSameKey => self.config.uses_tls(),
                Retry::UnlessGone | Retry::OnceElsewhere | Retry::Never => true,
            },
            keeps_login: call.follow_up.as_ref().is_some_and(|next| next.name == Function::KeepLogin.name()),
            tolerance: route.tolerance,
            ..CallOptions::default()
        };
        let own = &messages.written()[own];
        let result = self.hosts.call(to, options, messages.written(), count, |message| {
            exchange.receive_response(message, call, own, deliver, self.check_allocation)
        });
        if !exchange.destructions.is_empty() {
            let are_confirmed = exchange.confirmed_destructions == exchange.destructions.len();
            locked(&self.state).destructions.finish(&exchange.destructions, are_confirmed);
        }
        match (&result, exchange.cancelled.zip(call.session)) {
            (Err(CallError::OutcomeUnknown(_)), _) => call.interrupted.push(machine),
            // The host has executed nothing, and may still have the session.
            (Err(_), Some((cancelled, number))) => {
                locked(&self.state).session(number)?.cancel_later(cancelled)
            }
            _ => {}
        }
        let result = result?;
        call.application = result.application;
        let code = exchange.replay.error_code_if_replay_failed(call).unwrap_or(exchange.code);
        let is_host_specific = |refusal: &Error| {
            code == CKR_KEY_FUNCTION_NOT_PERMITTED && refusal.is(Cause::KeyClosed)
                || code != CKR_OK && refusal.is_damage()
        };
        if exchange.refusal.as_ref().is_some_and(is_host_specific)
            && let Some(other_host) = self.redirect(call, route.host, exchange.replay.operations)?
        {
            return Err(CallError::Redirected { other_host });
        }
        if let Some(refusal) = exchange.refusal.take() {
            // The call may end with the code of an earlier host, at which it is pending.
            call.refusal = Some(call.refusal.take().into_iter().fold(refusal, Error::after));
        }
        let uses_zero_iv = exchange.uses_zero_iv;
        self.update_state_from_round_trip(call, route.host, exchange, own, result.write_token);
        if let Some(number) = call.session.filter(|_| uses_zero_iv) {
            self.claim_zero_iv(number, call.request.words[2])?;
        }
        if call.function == Function::C_DestroyObject && code == CKR_OK && call.uses_session_object {
            self.forget_object(call.request.words[1], call.application);
        }
        if matches!(code, CKR_OBJECT_HANDLE_INVALID | CKR_KEY_HANDLE_INVALID) && route.needs_objects {
            locked(&self.state).objects.retry_refused_objects(call.application);
        }
        // The host says that the user is not logged in, so check whether the login has ended. Skip this for
        // C_GetSessionInfo, because `verify_login` calls that function and would recurse.
        if code == CKR_USER_NOT_LOGGED_IN && call.function != Function::C_GetSessionInfo {
            let _ = self.verify_login(call.session, Some(route.host)).inspect_err(Error::log);
        }
        Ok(code)
    }

    /// Restores the session's state on the host, and writes the requests that precede the call. Returns the call's
    /// destination, and the handle of the server-side session.
    fn prepare_session(
        &self,
        call: &Call<'_>,
        number: u64,
        route: Route,
        exchange: &mut RoundTrip,
        messages: &mut MessageWriter,
    ) -> AttemptResult<(Destination, u64)> {
        let remote = self.prepare_host(number, route).map_err(|missed| match missed {
            // Only the requests that restore the session were interrupted. The program's call has not been sent, so
            // it is safe to retry.
            CallError::OutcomeUnknown(error) => CallError::Unreachable(error),
            missed => missed,
        })?;
        let state = &mut *locked(&self.state);
        (exchange.generation, exchange.epoch) = (state.generation, state.accepted_calls().epoch());
        let has_lost_login = state.has_lost_login;
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        let is_private = |kinds| kinds & session.operations.private() != 0;
        if has_lost_login
            && (call.function.needs_login()
                || matches!(call.function.class(), Class::Operation(kinds, _) if is_private(kinds)))
        {
            return Err(Error::UserNotLoggedIn.because(super::login::LOGIN_LOST_MESSAGE).into());
        }
        // Bind the session to the host that runs its operations. C_SetOperationState is the exception: it goes to the
        // host that saved the state, and rebinds the session only after it succeeds.
        if call.affects_operations && call.function != Function::C_SetOperationState {
            session.move_to_host(route.host);
        }
        let mut stale = 0;
        if call.needs_session_lock() {
            let present =
                session.remote(route.host).filter(|present| present.application == remote.application);
            stale = std::mem::take(&mut present.ok_or(CallError::ApplicationEnded)?.stale);
            exchange.cancelled = (stale != 0).then_some(RemoteSession { stale, ..remote });
        }
        exchange.destructions = state.destructions.write_requests(call, remote.application, messages);
        if stale != 0 {
            for request in build_cancel_requests(stale) {
                request.write(messages);
                exchange.cancellations += 1;
            }
        }
        if call.affects_operations {
            exchange.replay = session.operations.write_replay(call, messages);
        }
        Ok((Destination::Application(remote.application), remote.handle))
    }

    /// Updates the client's state after a round trip. `write_token` identifies what the call changed in the token, if
    /// anything.
    fn update_state_from_round_trip(
        &self,
        call: &mut Call<'_>,
        host: HostIndex,
        exchange: RoundTrip,
        message: &[u8],
        write_token: Vec<u8>,
    ) {
        let RoundTrip { replay, generation, epoch, code, has_trailer, status, body, objects, .. } = exchange;
        let mut state = locked(&self.state);
        state.postpone_login_check();
        // A pending change may never leave its host, so other hosts need not have it.
        if !write_token.is_empty() && code != CKR_PENDING {
            state.changes.add(call.application, write_token);
        }
        let created =
            objects.first().map(|object| object.handle).filter(|_| call.function.class() == Class::Create);
        call.leaves_keys_unchanged |= created.is_some();
        if code == CKR_OK && matches!(call.function.class(), Class::Create | Class::Change) {
            state.store_objects(call, objects, has_trailer);
        }
        state.update_session(
            call,
            host,
            &replay,
            &CallResponse { code, message, body: &body, status, generation },
        );
        let has_replay_failed = replay.failed != 0;
        let seen = Observation {
            epoch,
            generation,
            code,
            has_replay_failed,
            has_trailer,
            body: &body,
            created,
            signature_length: exchange.signature_length,
        };
        state.learn_from_response(call, &seen);
    }
}

impl ClientSlotState {
    /// Updates the call's session and its operations from the response of a host.
    fn update_session(
        &mut self,
        call: &Call<'_>,
        host: HostIndex,
        replay: &OperationReplay,
        response: &CallResponse<'_>,
    ) {
        let code = response.code;
        let Some(session) = call.session.and_then(|number| self.sessions.get_mut(&number)) else { return };
        session.last_host = host;
        if !call.affects_operations || call.function == Function::C_SetOperationState && code != CKR_OK {
            return;
        }
        if call.function == Function::C_SessionCancel
            && code == CKR_OK
            && call.request.words[1] & CKF_FIND_OBJECTS != 0
        {
            session.search_results = None;
        }
        session.move_to_host(host);
        let stale = session.operations.update(call, replay, response);
        session.schedule_cancellation_on_host(stale);
        // Another thread may have found in the meantime that the host has lost this session. In that case, mark the
        // session's operations to be rebuilt by replaying their requests.
        if session.operations.active_on_host() != 0
            && session.remote(host).is_none_or(|now| now.application != call.application)
        {
            session.operations.mark_pending_replay(!0);
        }
    }
}

/// Returns the requests that cancel exactly the operations in `flags`. `flags` may include CKF_FIND_OBJECTS, to end an
/// object search. The caller fills in the session handle.
pub(crate) fn build_cancel_requests(flags: CK_FLAGS) -> impl Iterator<Item = Request<'static>> {
    // C_SessionCancel with CKF_VERIFY would cancel both the C_VerifyInit and the C_VerifySignatureInit operation. To
    // cancel only one, call its Init function with a null mechanism.
    let others = flags & !(CKF_VERIFY | VERIFY_SIGNATURE);
    let request = |flags: CK_FLAGS, function: Function, words: &[u64]| {
        (flags != 0).then(|| Request::new(function.name(), words.to_vec(), Vec::new()))
    };
    let cancel = request(others, Function::C_SessionCancel, &[0, others]);
    let verify = request(flags & CKF_VERIFY, Function::C_VerifyInit, &[0; 3]);
    let verify_signature = request(flags & VERIFY_SIGNATURE, Function::C_VerifySignatureInit, &[0; 5]);
    cancel.into_iter().chain(verify).chain(verify_signature)
}

/// Tracks the earlier requests that are resent before one call to rebuild its operations on a host, and whether that
/// succeeded.
#[derive(Default)]
pub(crate) struct OperationReplay {
    /// The active operations that the host must have for the call.
    pub operations: OperationSet,
    /// The subset of `operations` that the call itself uses. The call fails if one of these cannot be rebuilt.
    pub(crate) essential: OperationSet,
    /// For each resent request: its operation, and the checksum of the expected response. `None` expects CKR_OK without
    /// output.
    pub expected: SmallVec<(OperationSet, Option<u64>), 2>,
    /// The operations that could not be rebuilt.
    pub failed: OperationSet,
    /// The first error from rebuilding an operation that the call itself uses.
    pub error: Option<CK_RV>,
}

impl OperationReplay {
    /// Compares the response to the resent request at `index` with the original response, and marks its operation as
    /// failed if they differ. Returns `DataInvalid` if the response has output although none was expected.
    pub(crate) fn check_response(&mut self, index: usize, response: &Response<'_>) -> Result<()> {
        let (operation, expected) = self.expected[index];
        if expected.is_none() && response.output().next().is_some() {
            return Err(Error::DataInvalid);
        }
        if !expected.map_or(response.code == CKR_OK, |first| first == response_checksum(response.body)) {
            self.mark_failed(
                operation,
                if response.code == CKR_OK { CKR_DEVICE_ERROR } else { response.code },
            );
        }
        Ok(())
    }

    pub(crate) fn mark_failed(&mut self, operations: OperationSet, code: CK_RV) {
        self.failed |= operations;
        if operations & self.essential != 0 {
            self.error.get_or_insert(code);
        }
    }

    /// If the call's operation could not be rebuilt on the host, returns the error code to report instead of the host's
    /// response. Returns `None` if the rebuild succeeded.
    pub(crate) fn error_code_if_replay_failed(&self, call: &Call<'_>) -> Option<CK_RV> {
        let code = self.error?;
        Some(match (call.argument_error, call.function.class()) {
            (Some(error), _) => error.rv(),
            // The program is starting a new operation while the failed one is still active. Report that as a local
            // token would. The failed operation's next call reports the real error.
            (None, Class::Operation(_, OperationStep::Init)) => CKR_OPERATION_ACTIVE,
            (None, _) => code,
        })
    }
}

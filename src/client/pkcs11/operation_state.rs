//! Implements C_GetOperationState and C_SetOperationState for remote slots. OpenSSL's pkcs11-provider calls them for
//! each signature.
//!
//! A host accepts only the states that it saved itself for this client. The client therefore keeps the requests that
//! built the most recent states, so that another host can replay them and save an equivalent state.

use crate::cluster::HostIndex;
use crate::pkcs11::connection::host_index_of_application;
use crate::pkcs11::operations::{ClientSessionOperations, Mobility};
use crate::pkcs11::recovery::{PLACEHOLDER_BUFFER_ADDRESS, build_request_with_input};
use crate::pkcs11::sessions::SCRATCH_SESSION_BIT;
use crate::pkcs11::slot::{Call, OutputCallback, Slot};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MemoryRegion, Request};

const MAX_SAVED_STATES: usize = 16;

/// The buffer size for a saved state, in bytes. It is larger than any state.
const OPERATION_STATE_BUFFER_SIZE: u64 = 8192;

pub(crate) struct SavedOperationState {
    bytes: Vec<u8>,
    /// The application (this client's sessions and login on one host) in which the state was saved. `None` if the
    /// parent process saved the state before a fork.
    application: Option<u64>,
    operations: ClientSessionOperations,
}

impl SavedOperationState {
    /// Returns whether only this application can restore the state.
    pub(crate) fn depends_on(&self, application: u64) -> bool {
        self.application == Some(application) && self.operations.irreproducible() != 0
    }

    pub(crate) fn for_child(&self) -> SavedOperationState {
        SavedOperationState {
            bytes: self.bytes.clone(),
            application: None,
            operations: self.operations.clone(),
        }
    }
}

impl Slot {
    /// Implements C_GetOperationState.
    pub(crate) fn save_state(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        let (address, mut bytes) = (call.request.words.get(1).copied().unwrap_or_default(), None);
        let code = self.call(call, &mut |response| {
            bytes = response.output_at(address).map(<[u8]>::to_vec);
            deliver(response)
        })?;
        if let Some(bytes) = bytes.filter(|_| code == CKR_OK) {
            let mut state = locked(&self.state);
            let operations = state.session(number)?.operations.snapshot();
            if state.saved.len() >= MAX_SAVED_STATES {
                state.saved.pop_front();
            }
            state.saved.push_back(Arc::new(SavedOperationState {
                bytes,
                application: Some(call.application),
                operations,
            }));
        }
        Ok(code)
    }

    /// Implements C_SetOperationState.
    pub(crate) fn restore_state(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        let input = call.request.first_input();
        let saved = locked(&self.state).saved.iter().find(|saved| Some(&*saved.bytes) == input).cloned();
        let Some(saved) = saved else { return self.restore_at_any_host(call, deliver) };
        // A restore that fails leaves the session's operations alone, so those that cannot be replayed must not move.
        let own_host = Some(locked(&self.state).session(number)?)
            .filter(|session| session.operations.mobility() == Mobility::Fixed)
            .map(|session| session.host);
        let is_pinned = saved.operations.uses_session_objects && locked(&self.state).objects_are_pinned;
        let own_host = own_host.filter(|host| !is_pinned && !self.hosts.selector.must_leave(*host));
        let saved_at = saved.application.filter(|id| self.hosts.has_application(*id));
        call.host = saved_at.map(host_index_of_application).or(own_host);
        let mut code = self.call(call, deliver)?;
        if code == CKR_SAVED_STATE_INVALID {
            let (host, bytes) = self.replay_and_save_state(number, &saved, own_host)?;
            let mut words = call.request.words.to_vec();
            words.splice(1..3, [PLACEHOLDER_BUFFER_ADDRESS, bytes.len() as u64]);
            let mut again = Call::new(
                call.function,
                build_request_with_input(call.function, words, &bytes),
                call.session,
            );
            (again.host, again.uses_session_object) = (Some(host), call.uses_session_object);
            code = self.call(&mut again, deliver)?;
            call.refusal = again.refusal;
        }
        if code == CKR_OK {
            locked(&self.state).session(number)?.operations.restore(&saved.operations);
        }
        Ok(code)
    }

    /// Runs C_SetOperationState on each host in turn until one accepts the state. This is the fallback when the client
    /// no longer knows which host saved the state.
    fn restore_at_any_host(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let mut others = self
            .hosts
            .pools
            .iter()
            .filter_map(|service| service.current_application())
            .map(host_index_of_application);
        loop {
            let code = self.call(call, deliver)?;
            call.host =
                others.next().filter(|_| code == CKR_SAVED_STATE_INVALID && self.hosts.selector.count() > 1);
            if call.host.is_none() {
                return Ok(code);
            }
        }
    }

    /// Recreates a saved operation state for session `number`, by replaying its requests in a scratch session and calling
    /// C_GetOperationState. Returns the host's index and the new state.
    fn replay_and_save_state(
        &self,
        number: u64,
        saved: &SavedOperationState,
        host: Option<HostIndex>,
    ) -> Result<(usize, Vec<u8>)> {
        const LENGTH_ADDRESS: u64 = 8;
        let (function, capacity) = (Function::C_GetOperationState, OPERATION_STATE_BUFFER_SIZE.to_le_bytes());
        let buffer = MemoryRegion::output(PLACEHOLDER_BUFFER_ADDRESS, OPERATION_STATE_BUFFER_SIZE as usize);
        let memory = vec![buffer, MemoryRegion::input(LENGTH_ADDRESS, &capacity)];
        let save = Request::new(function.name(), vec![0, PLACEHOLDER_BUFFER_ADDRESS, LENGTH_ADDRESS], memory);
        let scratch = number | SCRATCH_SESSION_BIT;
        let (mut call, mut bytes) = (Call::new(function, save, Some(scratch)), Vec::new());
        call.host = host;
        locked(&self.state).add_scratch_session(number, saved.operations.clone())?;
        let returned = self.call(&mut call, &mut |response| {
            bytes = response.output_at(PLACEHOLDER_BUFFER_ADDRESS).unwrap_or_default().to_vec();
            Ok(())
        });
        self.close_unless_last(scratch)?;
        match returned? {
            CKR_OK => Ok((host_index_of_application(call.application), bytes)),
            // The key handle was valid when the state was saved, so report that the key has changed.
            CKR_KEY_HANDLE_INVALID => Err(call.into_error(CKR_KEY_CHANGED)),
            CKR_DEVICE_ERROR => Err(call.into_error(CKR_SAVED_STATE_INVALID)),
            code => Err(call.into_error(code)),
        }
    }
}

//! Deferred destruction of data keys, which saves envelope encryption a round trip.
//!
//! The client forgets the key and its sealed copy at once, so no recovery brings it back. The host gets the
//! C_DestroyObject in front of the program's next call. Threads use separate connections, and can overtake each other.
//! Until the host has confirmed the destruction, it is therefore repeated in front of every call that could notice the
//! key. That is safe because handles are never reused.

use crate::pkcs11::recovery::build_request;
use crate::pkcs11::slot::{Call, Slot};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_protocol::function::{Class, Function};
use strongroom_protocol::native::MessageWriter;
use strongroom_protocol::response::Response;

/// The maximum number of unconfirmed destructions. A further C_DestroyObject is sent at once, and carries them along.
const MAX_PENDING_DESTRUCTIONS: usize = 64;

struct PendingDestruction {
    /// The application (this client's state on one host) that still has the key.
    application: u64,
    handle: u64,
    /// Whether a round trip that carries this destruction is in progress.
    is_in_flight: bool,
}

#[derive(Default)]
pub(crate) struct PendingDestructions(Vec<PendingDestruction>);

impl Call<'_> {
    /// Returns whether the call's result may depend on whether this object exists. Searches and derivations, for
    /// example, reach objects that are not among their arguments.
    fn may_notice(&self, handle: u64) -> bool {
        let uses_only_its_arguments =
            matches!(self.function.class(), Class::Operation(..)) || self.function == Function::C_UnwrapKey;
        !uses_only_its_arguments || self.request.words.contains(&handle)
    }
}

impl PendingDestructions {
    /// Writes the destructions that must precede a call in an application, and returns their handles. The caller fills
    /// in the session handle, and must pass the handles to [`PendingDestructions::finish`].
    pub(crate) fn write_requests(
        &mut self,
        call: &Call<'_>,
        application: u64,
        to: &mut MessageWriter,
    ) -> Vec<u64> {
        let due = self.0.iter_mut().filter(|pending| {
            pending.application == application && (!pending.is_in_flight || call.may_notice(pending.handle))
        });
        due.map(|pending| {
            pending.is_in_flight = true;
            build_request(Function::C_DestroyObject, vec![0, pending.handle], 0).write(to);
            pending.handle
        })
        .collect()
    }

    /// Records the end of a round trip that carried these destructions. Unconfirmed ones are sent with the next call.
    pub(crate) fn finish(&mut self, handles: &[u64], are_confirmed: bool) {
        self.0.retain_mut(|pending| {
            let was_carried = handles.contains(&pending.handle);
            pending.is_in_flight &= !was_carried;
            !(was_carried && are_confirmed)
        });
    }
}

/// Checks the response to a deferred destruction, and returns whether the key is gone.
///
/// If the host refuses, the result is an error, which makes the client abandon its application there. That destroys the
/// key too, and keeps the response to the following call from the program.
pub(crate) fn check_destruction(response: &Response<'_>) -> Result<bool> {
    match response.code {
        CKR_OK | CKR_OBJECT_HANDLE_INVALID => Ok(true),
        // Another thread has closed the session, so the following call fails too.
        CKR_SESSION_HANDLE_INVALID => Ok(false),
        code => Err(Error::of(code).because("the service could not destroy a session key")),
    }
}

impl Slot {
    /// Answers C_DestroyObject without a round trip, if the service is certain to destroy the object. Returns whether
    /// it did, in which case the call's return value is CKR_OK.
    pub(crate) fn try_defer_destruction(&self, call: &Call<'_>) -> bool {
        let (Function::C_DestroyObject, &[_, handle]) = (call.function, &call.request.words[..]) else {
            return false;
        };
        let state = &mut *locked(&self.state);
        state.destructions.0.retain(|pending| self.hosts.has_application(pending.application));
        if state.destructions.0.len() >= MAX_PENDING_DESTRUCTIONS
            || !state.accepted_calls().is_destroyable(handle)
            || state.sessions.values().any(|session| session.operations.may_use_session_key(handle))
        {
            return false;
        }
        let Some(application) = state.objects.remove_if_on_one_host(handle) else { return false };
        state.accepted.record_destruction(handle);
        state.destructions.0.push(PendingDestruction { application, handle, is_in_flight: false });
        state.generation += 1;
        true
    }
}

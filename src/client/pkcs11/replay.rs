//! Replay of operations: the requests that are sent before a call so that the host has the same active operations as
//! the client. They cancel operations that have ended, and resend recorded requests that the host has not executed.

use crate::pkcs11::operation_journal::response_checksum;
use crate::pkcs11::slot::Call;
use cryptoki_sys::*;
use smallvec::SmallVec;
use strongroom_base::error::{Error, Result};
use strongroom_protocol::function::{Class, Function, OperationSet, OperationStep, VERIFY_SIGNATURE};
use strongroom_protocol::native::Request;
use strongroom_protocol::response::Response;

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
    pub expected: SmallVec<[(OperationSet, Option<u64>); 2]>,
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
            if operation & self.essential != 0 && self.error.is_none() {
                response.log_reasons();
            }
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
            (Some(error), _) => error.code(),
            // The program is starting a new operation while the failed one is still active. Report that as a local
            // token would. The failed operation's next call reports the real error.
            (None, Class::Operation(_, OperationStep::Init)) => CKR_OPERATION_ACTIVE,
            (None, _) => code,
        })
    }
}

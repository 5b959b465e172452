//! Replay of operations: the requests that are sent before a call so that the host has the same active operations as
//! the client. They cancel operations that have ended, and resend the journal entries that the host lacks.

use crate::pkcs11::function::{Class, Function, OperationSet, OperationStep, VERIFY_SIGNATURE};
use crate::pkcs11::journal::fingerprint;
use crate::pkcs11::response::Response;
use crate::pkcs11::slot::Call;
use crate::protocol::Request;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};

/// Returns the requests that cancel exactly the operations in `flags`, which may include the search (CKF_FIND_OBJECTS).
/// The caller fills in the session handle.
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

/// The journal entries that are sent before one call, and the result of replaying them.
#[derive(Default)]
pub(crate) struct Replay {
    /// The active operations that the host must have for the call.
    pub operations: OperationSet,
    /// The subset of `operations` without which the call has no meaningful result.
    pub(crate) essential: OperationSet,
    /// For each entry: its operation, and the expected response fingerprint
    /// ([`crate::pkcs11::journal::JournalEntry::response`]).
    pub expected: Vec<(OperationSet, Option<u64>)>,
    /// The operations that could not be rebuilt.
    pub failed: OperationSet,
    /// The error of the first essential operation that could not be rebuilt.
    pub error: Option<CK_RV>,
}

impl Replay {
    /// Checks the response to the entry with this index. Returns `DataInvalid` if it has unexpected output.
    pub(crate) fn check_response(&mut self, index: usize, response: &Response<'_>) -> Result<()> {
        let (operation, expected) = self.expected[index];
        if expected.is_none() && response.output().next().is_some() {
            return Err(Error::DataInvalid);
        }
        if !expected.map_or(response.code == CKR_OK, |first| first == fingerprint(response.body)) {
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

    /// Returns the error code for a call whose operation could not be rebuilt. The host's response to such a call is
    /// meaningless.
    pub(crate) fn error_for_call(&self, call: &Call<'_>) -> Option<CK_RV> {
        let code = self.error?;
        Some(match (call.argument_error, call.function.class()) {
            (Some(error), _) => error.code(),
            // As with an in-process token, the old operation stays active until its next call reports the error.
            (None, Class::Operation(_, OperationStep::Init)) => CKR_OPERATION_ACTIVE,
            (None, _) => code,
        })
    }
}

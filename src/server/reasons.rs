//! Filters the error details that are sent to clients. The service's log always has the full details.

use super::callers::Caller;
use strongroom_base::error::{Code, Reasons};

/// Returns whether this error is caused by the caller's input, so that its details may be sent to the caller. Other
/// errors may reveal details of the host, such as file paths.
pub fn is_caused_by_caller_input(code: Code) -> bool {
    !matches!(
        code,
        Code::DeviceError
            | Code::DeviceMemory
            | Code::DeviceRemoved
            | Code::FunctionFailed
            | Code::GeneralError
            | Code::HostMemory
            | Code::TokenNotRecognized
            | Code::TokenWriteProtected
    )
}

/// Returns the error details that may be sent to this caller. Root and the service's account get all of them, because
/// they can read the token files anyway.
pub(crate) fn filter_reasons_for_caller<'a>(caller: &Caller, reasons: &'a Reasons) -> Vec<(Code, &'a str)> {
    let shown = |(error, reason): &'a (Code, String)| match *error {
        error if caller.account.is_privileged() => Some((error, &**reason)),
        // Withhold the details of a failed login, because they would reveal which users exist.
        Code::PinIncorrect => None,
        error if is_caused_by_caller_input(error) => Some((error, &**reason)),
        error => Some((error, "see the service's log for the reason")),
    };
    reasons.iter().filter_map(shown).collect()
}

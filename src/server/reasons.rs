//! Which reasons for a refusal a client may know. The service's own log has all of them.

use super::callers::Caller;
use strongroom_base::error::{Error, Reasons};

/// Whether the reasons for this error are about what the caller gave. Those for the others are about the host, such as its files.
pub fn concerns_caller(error: Error) -> bool {
    !matches!(
        error,
        Error::DeviceError
            | Error::DeviceMemory
            | Error::DeviceRemoved
            | Error::FunctionFailed
            | Error::GeneralError
            | Error::HostMemory
            | Error::TokenNotRecognized
            | Error::TokenWriteProtected
    )
}

/// The reasons to send with a refusal. An account that can read the token's files gets all.
pub fn for_caller<'a>(caller: &Caller, reasons: &'a Reasons) -> Vec<(Error, &'a str)> {
    let shown = |(error, reason): &'a (Error, String)| match *error {
        error if caller.account.is_of_the_house() => Some((error, &**reason)),
        // It would tell which users exist.
        Error::PinIncorrect => None,
        error if concerns_caller(error) => Some((error, &**reason)),
        error => Some((error, "the service's log has the reason")),
    };
    reasons.iter().filter_map(shown).collect()
}

//! Decides which reasons of an error a caller may see. The service's log always has all of them.
//!
//! A PKCS#11 call, a typed call of the command, and an administrative request each have their own rule.

use strongroom_base::error::{Code, Error, printable};

/// Returns the reasons for the caller of a PKCS#11 function. A privileged caller, which is root or the service's account,
/// gets all of them, because it can read the token files anyway.
pub(crate) fn filter_for_pkcs11_call(error: &Error, is_privileged: bool) -> Vec<(Code, String)> {
    let shown = error.reasons().iter().filter_map(|reason| match reason.code() {
        code if is_privileged => Some((code, printable(reason.text()))),
        // Withhold the details of a failed login, because they would reveal which users exist.
        Code::PinIncorrect => None,
        code if is_caused_by_caller_input(code) => Some((code, printable(reason.text()))),
        code => Some((code, "see the service's log for the reason".to_owned())),
    });
    shown.collect()
}

/// Returns the reasons for the caller of a typed call: all or none, by the error's own code.
pub(crate) fn filter_for_typed_call(error: &Error, is_logged_in: bool) -> Vec<(Code, String)> {
    let is_shown = is_logged_in && is_caused_by_caller_input(error.code());
    let shown = error.reasons().iter().filter(|_| is_shown);
    shown.map(|reason| (reason.code(), printable(reason.text()))).collect()
}

/// Returns whether the report of an administrative request may have a reason with this code, or a warning without one.
/// `sees_host` is for privileged callers, officers and auditors.
pub fn is_shown_in_report(code: Option<Code>, sees_host: bool) -> bool {
    sees_host || code.is_some_and(is_caused_by_caller_input)
}

/// Other errors may reveal details of the host, such as file paths.
fn is_caused_by_caller_input(code: Code) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    const HOST_CODES: [Code; 8] = [
        Code::DeviceError,
        Code::DeviceMemory,
        Code::DeviceRemoved,
        Code::FunctionFailed,
        Code::GeneralError,
        Code::HostMemory,
        Code::TokenNotRecognized,
        Code::TokenWriteProtected,
    ];

    fn shows_text(reasons: &[(Code, String)]) -> bool {
        reasons.iter().any(|(_, text)| text == "a\\ntext")
    }

    #[test]
    fn each_caller_sees_the_reasons_of_these_codes_only() {
        for &code in Code::ALL {
            let error = Error::new(code).because("a\ntext");
            let is_input = !HOST_CODES.contains(&code);
            assert!(shows_text(&filter_for_pkcs11_call(&error, true)), "{code:?}");
            let shown = filter_for_pkcs11_call(&error, false);
            assert_eq!(shows_text(&shown), is_input && code != Code::PinIncorrect, "{code:?}");
            assert_eq!(shown.is_empty(), code == Code::PinIncorrect, "{code:?}");

            assert_eq!(shows_text(&filter_for_typed_call(&error, true)), is_input, "{code:?}");
            assert_eq!(filter_for_typed_call(&error, false), [], "{code:?}");

            assert!(is_shown_in_report(Some(code), true), "{code:?}");
            assert_eq!(is_shown_in_report(Some(code), false), is_input, "{code:?}");
        }
        assert!(is_shown_in_report(None, true) && !is_shown_in_report(None, false));
    }

    #[test]
    fn another_code_does_not_reveal_the_reason_to_a_program() {
        let error = Error::DeviceError.because("a\ntext").recode(Code::ArgumentsBad);
        assert!(!shows_text(&filter_for_pkcs11_call(&error, false)));
    }
}

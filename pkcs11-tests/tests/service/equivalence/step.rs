//! The steps of a sequence and their outcomes. Both are lines of text, so that a printed sequence can be replayed.

use cryptoki_sys::*;
use std::fmt;

/// One step of a test sequence, as text: a PKCS#11 function or an event, followed by `name=value` arguments. For
/// example: `C_SignInit session=s1 mechanism=hmac key=k2`.
///
/// The argument `as=` names the session, object or output that a step creates. An undefined name stands for an invalid
/// handle or for empty data, so any step can be removed from a sequence.
#[derive(Clone, Debug, PartialEq)]
pub struct Step(pub String);

/// Formats a [`Step`].
macro_rules! step {
    ($($text:tt)*) => { $crate::equivalence::step::Step(format!($($text)*)) };
}
pub(crate) use step;

/// The kinds of operation. A session can run one of each at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Digest,
    Sign,
    Verify,
    Encrypt,
    Decrypt,
    MessageSign,
    MessageVerify,
    MessageEncrypt,
    MessageDecrypt,
}

impl Purpose {
    pub const ALL: [Purpose; 9] = {
        use Purpose::*;
        [Digest, Sign, Verify, Encrypt, Decrypt, MessageSign, MessageVerify, MessageEncrypt, MessageDecrypt]
    };

    /// Returns the flag that cancels this kind of operation in `C_SessionCancel`.
    pub fn flag(self) -> CK_FLAGS {
        match self {
            Purpose::Digest => CKF_DIGEST,
            Purpose::Sign => CKF_SIGN,
            Purpose::Verify => CKF_VERIFY,
            Purpose::Encrypt => CKF_ENCRYPT,
            Purpose::Decrypt => CKF_DECRYPT,
            Purpose::MessageSign => CKF_MESSAGE_SIGN,
            Purpose::MessageVerify => CKF_MESSAGE_VERIFY,
            Purpose::MessageEncrypt => CKF_MESSAGE_ENCRYPT,
            Purpose::MessageDecrypt => CKF_MESSAGE_DECRYPT,
        }
    }
}

impl Step {
    pub fn function(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    /// Returns the value of the named argument, or the empty string if the step has no such argument.
    pub fn get(&self, name: &str) -> &str {
        self.0.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    pub fn has_argument(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Returns the value of the named argument as a number, or 0 if it is missing or not numeric.
    pub fn numeric_argument(&self, name: &str) -> usize {
        self.get(name).parse().unwrap_or(0)
    }

    pub fn without(&self, name: &str) -> Step {
        let kept = self.0.split(' ').filter(|word| word.split_once('=').is_none_or(|(own, _)| own != name));
        Step(kept.collect::<Vec<_>>().join(" "))
    }

    pub fn with(&self, name: &str, value: impl fmt::Display) -> Step {
        step!("{} {name}={value}", self.without(name))
    }

    /// Returns the kinds of operation that this call begins, continues or ends. A dual function has two, and a
    /// non-cryptographic call has none.
    pub fn purposes(&self) -> Vec<Purpose> {
        let function = if self.function() == "probe" { "C_Encrypt" } else { self.function() };
        let is_named = |purpose: &Purpose| {
            let name = format!("{purpose:?}");
            name.starts_with("Message") == function.contains("Message")
                && function.contains(name.trim_start_matches("Message"))
        };
        Purpose::ALL.into_iter().filter(is_named).collect()
    }

    pub fn begins_operation(&self) -> bool {
        self.function() == "probe" || self.function().ends_with("Init") && !self.purposes().is_empty()
    }

    /// Whether the operation is over if this call succeeds.
    pub fn ends_operation(&self) -> bool {
        let function = self.function();
        let is_single_part =
            matches!(function, "C_Digest" | "C_Sign" | "C_Verify" | "C_Encrypt" | "C_Decrypt");
        let is_last = is_single_part || function.ends_with("Final") || function == "probe";
        is_last && self.get("buffer") != "query" || self.get("mechanism") == "null"
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// The result of a step, as text: the name of the return code, then the outputs in a form that can be compared between
/// slots. The results of concurrent background threads follow after ` | `.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome(pub String);

impl Outcome {
    pub fn code(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    pub fn is_ok(&self) -> bool {
        self.code() == "CKR_OK"
    }

    pub fn background_results(&self) -> &str {
        self.0.split_once(" | ").map_or("", |(_, results)| results)
    }
}

pub fn format_return_code(code: CK_RV) -> String {
    macro_rules! names {
        ($($name:ident)*) => {
            match code {
                $($name => stringify!($name).to_owned(),)*
                _ => format!("CKR_{code:#x}"),
            }
        };
    }
    names! {
        CKR_OK CKR_ACTION_PROHIBITED CKR_ARGUMENTS_BAD CKR_ATTRIBUTE_READ_ONLY CKR_ATTRIBUTE_SENSITIVE
        CKR_ATTRIBUTE_TYPE_INVALID CKR_ATTRIBUTE_VALUE_INVALID CKR_BUFFER_TOO_SMALL CKR_CRYPTOKI_ALREADY_INITIALIZED
        CKR_CRYPTOKI_NOT_INITIALIZED CKR_DATA_INVALID CKR_DATA_LEN_RANGE CKR_DEVICE_ERROR CKR_DEVICE_REMOVED
        CKR_ENCRYPTED_DATA_INVALID CKR_ENCRYPTED_DATA_LEN_RANGE CKR_FUNCTION_FAILED CKR_GENERAL_ERROR CKR_HOST_MEMORY
        CKR_KEY_CHANGED CKR_KEY_FUNCTION_NOT_PERMITTED CKR_KEY_HANDLE_INVALID CKR_KEY_INDIGESTIBLE CKR_KEY_NEEDED
        CKR_KEY_NOT_NEEDED CKR_KEY_TYPE_INCONSISTENT CKR_MECHANISM_INVALID CKR_MECHANISM_PARAM_INVALID
        CKR_OBJECT_HANDLE_INVALID CKR_OPERATION_ACTIVE CKR_OPERATION_NOT_INITIALIZED CKR_PIN_INCORRECT
        CKR_SAVED_STATE_INVALID CKR_SESSION_HANDLE_INVALID CKR_SESSION_READ_ONLY CKR_SESSION_READ_ONLY_EXISTS
        CKR_SESSION_READ_WRITE_SO_EXISTS CKR_SIGNATURE_INVALID CKR_SIGNATURE_LEN_RANGE CKR_STATE_UNSAVEABLE
        CKR_TEMPLATE_INCONSISTENT CKR_UNWRAPPING_KEY_HANDLE_INVALID CKR_USER_ALREADY_LOGGED_IN
        CKR_USER_ANOTHER_ALREADY_LOGGED_IN CKR_USER_NOT_LOGGED_IN CKR_WRAPPING_KEY_HANDLE_INVALID
        CKR_AEAD_DECRYPT_FAILED CKR_SESSION_PARALLEL_NOT_SUPPORTED CKR_WRAPPED_KEY_LEN_RANGE
    }
}

//! Error messages that several requests share.

use crate::Failure;
use strongroom_base::error::Error;

/// Converts the error of a change to an account. `unchanged` starts the message, for example "alice was not deleted".
pub fn map_change_error(error: Error, unchanged: &str, min_password_length: usize) -> Failure {
    match error {
        Error::PinLenRange => build_password_length_error(min_password_length),
        Error::ArgumentsBad | Error::ActionProhibited => {
            Failure::new(format!("{unchanged}; nothing was changed."))
        }
        other => other.into(),
    }
}

/// Builds the error for a token that cannot be opened or read. The token logs the underlying cause separately.
pub fn build_unusable_token_error(token: &strongroom_token::Token, error: Error) -> Failure {
    let next = match error {
        Error::DeviceError => error.remedy(),
        _ => "run `strongroom doctor` to check the token's file and seal key.",
    };
    Failure::new(format!("The token {} cannot be used.", token.path().display())).next(next)
}

/// Builds the error for a password that is too short or too long.
pub fn build_password_length_error(min_length: usize) -> Failure {
    Failure::new(format!(
        "A password must have {min_length} to {} bytes; nothing was changed.",
        strongroom_token::MAX_PIN_LENGTH
    ))
    .next("choose another password.")
}

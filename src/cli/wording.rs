//! Messages and descriptions shared by several commands.

#[cfg(unix)]
use crate::context::Context;
#[cfg(unix)]
use crate::output::Failure;
#[cfg(unix)]
use strongroom_base::error::Error;
#[cfg(unix)]
use strongroom_model::config::{ResetPolicy, SealConfig};

/// Formats a count with its noun, such as "1 user" or "2 entries".
pub(crate) fn format_count(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        _ if count == "1" => format!("1 {noun}"),
        Some(stem) => format!("{count} {stem}ies"),
        None => format!("{count} {noun}s"),
    }
}

/// Returns the short name of a password reset policy, such as `keeps` or `quorum of 2`.
#[cfg(unix)]
pub(crate) fn describe_reset_policy(policy: ResetPolicy) -> String {
    match policy {
        ResetPolicy::Keeps => "keeps".into(),
        ResetPolicy::Quorum { threshold } => format!("quorum of {threshold}"),
        ResetPolicy::Destroys => "destroys".into(),
    }
}

/// Describes the secret that unlocks the token's file: a key file, a systemd credential or a passphrase.
#[cfg(unix)]
pub(crate) fn describe_seal(config: &SealConfig) -> String {
    match config {
        SealConfig::KeyFile(path) => format!("key file {}", path.display()),
        SealConfig::Credential { name, .. } => format!("credential {name}"),
        SealConfig::Passphrase(_) => "passphrase".into(),
    }
}

/// Returns the advice to back up the key file, credential or passphrase that unlocks the token.
#[cfg(unix)]
pub(crate) fn format_seal_advice(config: &SealConfig) -> String {
    format!(
        "Keep a copy of its seal {} in a safe place: the token does not open without it.",
        describe_seal(config)
    )
}

/// Converts an error from an administrative change into a CLI error. `unchanged` starts the message, for example "alice
/// was not deleted".
#[cfg(unix)]
pub(crate) fn map_user_change_error(context: &mut Context, error: Error, unchanged: &str) -> Failure {
    match error {
        Error::PinLenRange => {
            build_password_length_error(context.slot().map_or(4, |slot| slot.min_pin_length))
        }
        Error::ArgumentsBad | Error::ActionProhibited => {
            Failure::new(format!("{unchanged}; nothing was changed."))
        }
        other => other.into(),
    }
}

/// Builds the error for a password that is too short or too long.
#[cfg(unix)]
pub(crate) fn build_password_length_error(min_length: usize) -> Failure {
    Failure::new(format!(
        "A password must have {min_length} to {} bytes; nothing was changed.",
        strongroom_token::MAX_PIN_LENGTH
    ))
    .next("choose another password.")
}

#[cfg(test)]
mod tests {
    use super::format_count;

    #[test]
    fn nouns_agree_with_their_count() {
        let counts = [(1, "entry"), (2, "entry"), (0, "day"), (11, "checkpoint")];
        assert_eq!(
            counts.map(|(count, noun)| format_count(count, noun)),
            ["1 entry", "2 entries", "0 days", "11 checkpoints"]
        );
    }
}

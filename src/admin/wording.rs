//! Error messages that several requests share.

use crate::{Failure, failure};
use std::path::Path;
use strongroom_base::error::{Cause, Code, Error};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::path::quoted;

/// Converts the error of a change to an account. `unchanged` starts the message, for example "alice was not deleted".
pub fn map_change_error(error: Error, unchanged: &str, min_password_length: usize) -> Failure {
    error.explain(|code| match code {
        Code::PinLenRange => build_password_length_error(min_password_length),
        Code::ArgumentsBad | Code::ActionProhibited => {
            failure!("{unchanged}; nothing was changed.")
        }
        _ => code.into(),
    })
}

pub(crate) const WAIT_FOR_FIRST_SYNC: &str = "start this host's service or agent, and wait until `strongroom cluster status` shows that it is in sync.";

/// Returns what to do if this host has joined a cluster, and still lacks the token's records. Such a token fails like a
/// damaged one, but must not be restored.
pub fn advise_on_incomplete_token(token: &strongroom_token::Token) -> Option<&'static str> {
    token.awaits_first_sync().then_some(WAIT_FOR_FIRST_SYNC)
}

/// Returns the way out for a token whose file is damaged. A restore over it is none, because that has to read it.
pub fn advise_on_damaged_token(token: &strongroom_token::Token) -> Hint {
    if let Some(advice) = advise_on_incomplete_token(token) {
        return advice.into();
    }
    let first = hint!(
        "on the token's host, stop the programs that use it, and move its files aside: `{shell}`. ",
        shell = format_move_aside(token.path())
    );
    first
        + match token.config().cluster {
            Some(_) => {
                "Then let this host join again, with a line from `strongroom cluster invite NAME --replace` on another \
            member. If there is none, run `strongroom backup restore FILE --new-cluster`."
            }
            None => {
                "Then run `strongroom backup restore FILE`, with --audit-key if you have it, and repeat the later changes, above \
            all locks, suspensions and deletions."
            }
        }
}

/// The name, or the start of the name, of the directory into which a damaged token is moved.
pub const SET_ASIDE_DIRECTORY: &str = "previous-token";

/// Returns a shell command that moves a token's files into a new directory beside them.
pub fn format_move_aside(token: &Path) -> String {
    let mut aside = token.with_file_name(SET_ASIDE_DIRECTORY);
    for number in 2.. {
        if !aside.exists() {
            break;
        }
        aside.set_file_name(format!("{SET_ASIDE_DIRECTORY}-{number}"));
    }
    // The next token shares the seal key, and may replace or delete it.
    let seal = Some(token.with_extension("seal")).filter(|seal| seal.exists());
    let copy = seal.map(|seal| format!(" && cp -p {} {}", quoted(&seal), quoted(&aside))).unwrap_or_default();
    format!(
        "mkdir {aside} && for f in {file} {file}-wal {file}-shm; do [ ! -e \"$f\" ] || mv \"$f\" {aside}; done{copy}",
        file = quoted(token),
        aside = quoted(&aside)
    )
}

pub const TEST_TOKEN_ADVICE: &str = "Use this token through the drop-in for tests, or select a real one.";

/// Builds the error for a token that cannot be opened or read. The token logs the underlying cause separately.
pub fn build_unusable_token_error(token: &strongroom_token::Token, error: Error) -> Failure {
    let (has_damaged_record, is_test_token) =
        (error.is(Cause::DamagedRecord), error.is(Cause::OtherKindOfToken));
    error.explain(|code| {
        let next = match code {
            _ if has_damaged_record => code.remedy().into(),
            _ if is_test_token => TEST_TOKEN_ADVICE.into(),
            Code::DeviceError => advise_on_damaged_token(token),
            _ => "run `strongroom doctor` to check the token's file and seal key.".into(),
        };
        failure!("The token {} cannot be used.", token.path().display()).hint(next)
    })
}

/// Builds the error for a password that is too short or too long.
pub fn build_password_length_error(min_length: usize) -> Failure {
    failure!(
        "A password must have {min_length} to {} bytes; nothing was changed.",
        strongroom_token::MAX_PIN_LENGTH
    )
    .hint("choose another password.")
}

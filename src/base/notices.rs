//! What a command has to mention besides its result. Any layer may add a notice, and only the command prints them.

use crate::error::Code;
use crate::lock::locked;
use crate::text::printable;
use std::fmt::Display;
use std::sync::Mutex;

#[derive(PartialEq)]
pub struct QueuedNotice {
    pub text: String,
    /// Whether a host or its token has written it.
    pub is_from_token: bool,
    /// The code, if the token has continued in spite of an error, such as a damaged record in a search.
    pub code: Option<Code>,
}

/// The notices and warnings of the running command. They are shown after its output, or below its failure.
static NOTICES: Mutex<Vec<QueuedNotice>> = Mutex::new(Vec::new());

/// Queues a notice to print on standard error when the command ends. Use it only for information that scripts reading
/// standard output do not need.
pub fn queue_notice(text: String) {
    locked(&NOTICES).push(QueuedNotice { text, is_from_token: false, code: None });
}

/// Queues a notice or warning of a host or its token.
pub fn queue_token_notice(text: String, code: Option<Code>) {
    locked(&NOTICES).push(QueuedNotice { text, is_from_token: true, code });
}

/// Names a part of an input that the command does not use.
pub fn note_skipped(input: impl Display, part: impl Display) {
    queue_notice(printable(&format!("{input}: skipped {part}.")));
}

/// Says that a command has replaced a setting. Returns `None` if the setting is the same as before.
pub fn describe_change(setting: &str, before: impl Display, after: impl Display) -> Option<String> {
    let [before, after] = [before.to_string(), after.to_string()]
        .map(|value| if value.is_empty() { "none".into() } else { value });
    (before != after).then(|| printable(&format!("Changed {setting} from {before} to {after}.")))
}

/// Queues what [`describe_change`] says.
pub fn note_change(setting: &str, before: impl Display, after: impl Display) {
    describe_change(setting, before, after).into_iter().for_each(queue_notice);
}

pub fn take_notices() -> Vec<QueuedNotice> {
    std::mem::take(&mut *locked(&NOTICES))
}

//! What a command has to mention besides its result. Any layer may add a notice, and only the command prints them.

use crate::lock::locked;
use crate::text::printable;
use std::fmt::Display;
use std::sync::Mutex;

#[derive(PartialEq)]
pub struct QueuedNotice {
    pub text: String,
    /// Whether a host or its token has written it.
    pub is_reason: bool,
}

/// Messages logged while the command ran. They are shown as the causes of a failure, or as notices.
static LOGGED_MESSAGES: Mutex<Vec<QueuedNotice>> = Mutex::new(Vec::new());

/// Queues a notice to print on standard error when the command ends. Use it only for information that scripts reading
/// standard output do not need.
pub fn queue_notice(text: String) {
    locked(&LOGGED_MESSAGES).push(QueuedNotice { text, is_reason: false });
}

/// Queues what a host or its token has logged.
pub fn queue_reason(text: String) {
    locked(&LOGGED_MESSAGES).push(QueuedNotice { text, is_reason: true });
}

/// Names a part of an input that the command does not use.
pub fn note_skipped(input: impl Display, part: impl Display) {
    queue_notice(printable(&format!("{input}: skipped {part}.")));
}

/// Returns whether such a message is waiting to be shown.
pub fn has_logged(matches: impl Fn(&str) -> bool) -> bool {
    locked(&LOGGED_MESSAGES).iter().any(|message| matches(&message.text))
}

pub fn take_notices() -> Vec<QueuedNotice> {
    std::mem::take(&mut *locked(&LOGGED_MESSAGES))
}

/// Takes the reasons, and leaves the command's own notices.
pub fn take_reasons() -> Vec<String> {
    locked(&LOGGED_MESSAGES).extract_if(.., |message| message.is_reason).map(|message| message.text).collect()
}

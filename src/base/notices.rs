//! What a command has to mention besides its result. Any layer may add a notice, and only the command prints them.

use crate::lock::locked;
use std::sync::Mutex;

/// Messages logged while the command ran. They are shown as the causes of a failure, or as notices.
static LOGGED_MESSAGES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Queues a notice to print on standard error when the command ends. Use it only for information that scripts reading
/// standard output do not need.
pub fn queue_notice(text: String) {
    locked(&LOGGED_MESSAGES).push(text);
}

/// Returns whether such a message is waiting to be shown.
pub fn has_logged(matches: impl Fn(&str) -> bool) -> bool {
    locked(&LOGGED_MESSAGES).iter().any(|message| matches(message))
}

pub fn take_notices() -> Vec<String> {
    std::mem::take(&mut *locked(&LOGGED_MESSAGES))
}

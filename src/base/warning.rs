//! Prints warnings to standard error, for users who have no log configured.

use crate::text::printable_lines;
use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_STDERR_CLOSED: AtomicBool = AtomicBool::new(false);

/// Silences standard error for good if it is closed now, because the program's next file will get its number.
#[cfg(unix)]
pub fn notice_closed_stderr() {
    IS_STDERR_CLOSED.fetch_or(rustix::io::fcntl_getfd(std::io::stderr()).is_err(), Ordering::Relaxed);
}

pub fn is_stderr_closed() -> bool {
    IS_STDERR_CLOSED.load(Ordering::Relaxed)
}

/// Prints a warning to standard error. Write errors, such as a full disk or a closed pipe, are ignored; `eprintln!`
/// would panic.
pub fn print_warning(text: impl Display) {
    if !is_stderr_closed() {
        let _ = writeln!(std::io::stderr(), "strongroom: {}", printable_lines(&text.to_string()));
    }
}

/// Writes a message to standard error, ignoring write errors.
pub fn print_stderr(text: impl Display) {
    let _ = std::io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

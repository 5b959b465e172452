//! Prints warnings to standard error, for users who have no log configured.

use crate::text::printable_lines;
use std::fmt::Display;
use std::io::Write;

/// Prints a warning to standard error. Write errors, such as a full disk or a closed pipe, are ignored; `eprintln!`
/// would panic.
pub fn print_warning(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "strongroom: {}", printable_lines(&text.to_string()));
}

/// Writes a message to standard error, ignoring write errors.
pub fn print_stderr(text: impl Display) {
    let _ = std::io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

//! Words on standard error, for whoever started the program and has no log.

use crate::text::printable_lines;
use std::fmt::Display;
use std::io::Write;

/// Says this on standard error. Where that cannot be written, because its disk is full or nobody reads it any more, the words
/// are lost and the program goes on: `eprintln!` would end it.
pub fn complain(text: impl Display) {
    let _ = writeln!(std::io::stderr(), "strongroom: {}", printable_lines(&text.to_string()));
}

//! Interactive prompts on the terminal.

use crate::output::tell;
use std::fmt::Display;
use std::io::{IsTerminal, Write, stderr, stdin};

/// Returns whether standard input is a terminal, so that the user can be prompted.
pub fn is_somebody_there() -> bool {
    stdin().is_terminal()
}

/// Prompts for a line and returns it trimmed. Returns an empty string if nothing can be read.
pub fn answer(question: impl Display) -> String {
    let mut answer = String::new();
    tell(question);
    let read = stderr().flush().and_then(|()| stdin().read_line(&mut answer));
    read.map(|_| answer.trim().to_owned()).unwrap_or_default()
}

/// Prompts for confirmation. Anything but `yes` or `y` counts as no.
pub fn agrees(question: impl Display) -> bool {
    matches!(&*answer(question), "yes" | "y")
}

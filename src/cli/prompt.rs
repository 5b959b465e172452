//! Interactive prompts on the terminal.

use std::fmt::Display;
use std::io::{IsTerminal, Write, stderr, stdin};
use strongroom_base::warning::print_stderr;

/// Returns whether standard input is a terminal, so that the user can be prompted.
pub(crate) fn is_interactive() -> bool {
    stdin().is_terminal()
}

/// Prompts for a line and returns it trimmed. Returns an empty string if nothing can be read.
pub(crate) fn prompt_line(question: impl Display) -> String {
    let mut response = String::new();
    print_stderr(question);
    let read = stderr().flush().and_then(|()| stdin().read_line(&mut response));
    read.map(|_| response.trim().to_owned()).unwrap_or_default()
}

/// Prompts for confirmation. Anything but `yes` or `y` counts as no.
pub(crate) fn confirm(question: impl Display) -> bool {
    matches!(&*prompt_line(question), "yes" | "y")
}

//! Questions to the person at the terminal.

use crate::output::tell;
use std::fmt::Display;
use std::io::{IsTerminal, Write, stderr, stdin};

/// A person is at the terminal, and can answer.
pub fn is_somebody_there() -> bool {
    stdin().is_terminal()
}

/// The answer, without spaces around it. Empty if there is none.
pub fn answer(question: impl Display) -> String {
    let mut answer = String::new();
    tell(question);
    let read = stderr().flush().and_then(|()| stdin().read_line(&mut answer));
    read.map(|_| answer.trim().to_owned()).unwrap_or_default()
}

/// Whether the person says yes. No answer is a no.
pub fn agrees(question: impl Display) -> bool {
    matches!(&*answer(question), "yes" | "y")
}

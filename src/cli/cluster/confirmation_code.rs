//! The confirmation code, which proves to a joining host that the response came from the officer's host.

use crate::cluster::membership::hex_digits_match;
use crate::output::Failure;
use std::io::IsTerminal;
use std::time::Duration;
use strongroom_base::warning::print_stderr;

/// How often the code may be entered. It has 32 bits, so further attempts do not help a forger.
const MAX_ATTEMPTS: usize = 3;
/// How long a further attempt may take without a terminal. A script that keeps its pipe open must not wait forever.
const PIPE_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

fn read_line() -> Option<String> {
    std::io::stdin().lines().next()?.ok()
}

fn read_line_again() -> Option<String> {
    if std::io::stdin().is_terminal() {
        return read_line();
    }
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(read_line()));
    receiver.recv_timeout(PIPE_RETRY_TIMEOUT).ok()?
}

/// Prompts for the code that `cluster approve` showed to the officer, until it matches `expected`. `cleanup` is advice
/// on what the approval has left behind.
pub(super) fn check_code(expected: &str, cleanup: &str) -> Result<(), Failure> {
    print_stderr("Approved. Enter the code that `cluster approve` showed: ");
    let first = read_line().ok_or_else(|| {
        Failure::new("No code was entered; nothing was created.")
            .hint(format!("{cleanup}ask the officer for the confirmation code, and join again."))
    })?;
    let further = std::iter::from_fn(|| {
        print_stderr("That is not the expected code. Enter it again: ");
        read_line_again()
    });
    if std::iter::once(first).chain(further).take(MAX_ATTEMPTS).any(|code| hex_digits_match(&code, expected))
    {
        return Ok(());
    }
    Err(Failure::new("The code does not match the response; nothing was created.").hint(format!(
        "{cleanup}join again. If you entered the code correctly, first find out who wrote to etcd: somebody tried to \
         make this host join a token that they control."
    )))
}

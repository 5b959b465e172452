//! Runs the program of `key open -- COMMAND`. The command outlives it, so that it can close the key.

use crate::output::{Failure, failure};
use std::io::{self, ErrorKind};
use std::process::Command;

/// The exit codes with which a shell reports that a program was not found, or could not be started.
const NOT_FOUND: u8 = 127;
const NOT_EXECUTABLE: u8 = 126;

/// Runs a program to its end, and returns its exit code as a shell would.
pub(super) fn run(mut command: Command) -> Result<u8, Failure> {
    command.env_remove("STRONGROOM_APPROVER_PASSPHRASE");
    wait_for_exit_code(&mut command).map_err(|error| {
        failure!("{} cannot be run: {error}.", command.get_program().display())
            .hint("check the command after `--`.")
            .code(if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE })
    })
}

/// Passes SIGTERM and SIGHUP on to the program. The terminal sends SIGINT and SIGQUIT to both processes.
#[cfg(unix)]
fn wait_for_exit_code(command: &mut Command) -> io::Result<u8> {
    use rustix::process::{Pid, Signal, kill_process};
    use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
    use std::os::unix::process::ExitStatusExt;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);

    let received = Arc::new(AtomicUsize::new(0));
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register_usize(signal, Arc::clone(&received), signal as usize)?;
    }
    let mut child = command.spawn()?;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status.code().unwrap_or(128 + status.signal().unwrap_or_default()) as u8);
        }
        match received.swap(0, Ordering::Relaxed) as i32 {
            SIGTERM => kill_process(Pid::from_child(&child), Signal::TERM)?,
            SIGHUP => kill_process(Pid::from_child(&child), Signal::HUP)?,
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

#[cfg(windows)]
fn wait_for_exit_code(command: &mut Command) -> io::Result<u8> {
    Ok(command.status()?.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}

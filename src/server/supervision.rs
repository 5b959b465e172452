//! Tells the service manager whether restarting a failed service can help.

use strongroom_base::problem::Problem;
use strongroom_model::config::variable;

/// The exit code of a service that another start would not help. Its unit does not start it again then.
pub const STAYS_DOWN: u8 = 78;

/// Set by units that understand [`STAYS_DOWN`] as a configuration error. Without it, such errors have the usual exit code.
pub const SUPERVISED: &str = "STRONGROOM_SUPERVISED";

/// Whether a printed unit runs this process.
pub fn is_supervised() -> bool {
    variable(SUPERVISED).is_some()
}

/// Gives a failure to bind a port the exit code [`STAYS_DOWN`] if the unit's sandbox forbids the port. A port that is in use, or
/// an address that the machine does not have yet, is worth a retry.
pub fn bind_failure(problem: Problem, error: &std::io::Error) -> Problem {
    match error.raw_os_error() {
        Some(libc::EAFNOSUPPORT | libc::EACCES) if is_supervised() => {
            Problem { exit_code: STAYS_DOWN, ..problem }
        }
        _ => problem,
    }
}

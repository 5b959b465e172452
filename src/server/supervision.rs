//! Exit codes that indicate to the service manager whether restarting a failed service can help.

use strongroom_base::failure::Failure;
use strongroom_model::config::variable;

/// The exit code for a failure that a restart would not fix. The systemd unit does not restart the service after it.
pub const EXIT_NO_RESTART: u8 = 78;

/// The environment variable that Strongroom's systemd units set to indicate that they handle [`EXIT_NO_RESTART`]. If it
/// is not set, configuration errors use the ordinary exit code instead.
pub const SUPERVISED_VARIABLE: &str = "STRONGROOM_SUPERVISED";

/// Whether this process runs under a service unit that Strongroom generated.
pub fn is_supervised() -> bool {
    variable(SUPERVISED_VARIABLE).is_some()
}

/// Sets the exit code of a failed `bind` to [`EXIT_NO_RESTART`] if the systemd sandbox forbids the port. Other
/// failures, such as a port in use, keep their exit code, so that systemd restarts the service.
pub fn classify_bind_failure(problem: Failure, error: &std::io::Error) -> Failure {
    match error.raw_os_error() {
        Some(libc::EAFNOSUPPORT | libc::EACCES) if is_supervised() => problem.code(EXIT_NO_RESTART),
        _ => problem,
    }
}

//! Waits for the signals that stop a long-running command.
//!
//! This does not use tokio's `signal` feature. Cargo would enable it in the PKCS#11 library too, where each runtime would
//! then share a process-wide socket pair, and panic once the host program has closed it.

use signal_hook::consts::{SIGINT, SIGTERM};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use tokio::io::AsyncReadExt;

/// Whether nothing waits for a termination signal yet.
static IS_STARTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// If this is a container's first process, makes SIGTERM and SIGINT end it until [`listen_for_termination`] takes over.
/// The kernel discards the signals for which that process has no handler.
pub fn allow_termination_of_first_process() {
    if std::process::id() == 1 {
        for signal in [SIGTERM, SIGINT] {
            // Registration fails only for signals that cannot be caught.
            let _ = signal_hook::flag::register_conditional_shutdown(signal, 0, Arc::clone(&IS_STARTING));
        }
    }
}

/// Installs handlers for SIGTERM and SIGINT at once, and returns a future that completes when either signal arrives. Must be
/// called inside a tokio runtime.
pub(crate) fn listen_for_termination() -> io::Result<impl Future<Output = ()>> {
    let (receiver, sender) = UnixStream::pair()?;
    receiver.set_nonblocking(true)?;
    let mut receiver = tokio::net::UnixStream::from_std(receiver)?;
    for signal in [SIGTERM, SIGINT] {
        signal_hook::low_level::pipe::register(signal, sender.try_clone()?)?;
    }
    IS_STARTING.store(false, Ordering::SeqCst);
    Ok(async move {
        // The signal handlers keep the other end of the socket pair open, so this read completes only when a signal
        // arrives.
        let _ = receiver.read_u8().await;
    })
}

/// Announces a service and reports it as ready, and then waits for a termination signal, or for `failure`.
pub(crate) async fn run_until_signal(
    announce: impl FnOnce(),
    failure: impl Future<Output = io::Error>,
) -> io::Result<()> {
    let termination = listen_for_termination()?;
    announce();
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
    let ended = tokio::select! {
        () = termination => Ok(()),
        error = failure => Err(error),
    };
    let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
    ended
}

//! Detects that the program has closed a tokio runtime's file descriptors, as daemons do when they close all
//! descriptors.
//!
//! Such a runtime can be neither used nor dropped: the program may have reused the descriptors for its own files, which
//! the runtime would then write to and close. tokio does not expose its descriptors, so one canary socket is opened
//! before them and one after. A program that closes a range of descriptors closes the canaries too.

use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;
use strongroom_base::descriptors::DescriptorRegistration;
use strongroom_base::error::{Error, Result};
use tokio::runtime::{Builder, Runtime};

/// Builds a tokio runtime with timers and I/O. Fails if the program has closed the file descriptors of the first
/// runtime in this process.
///
/// tokio creates a socket pair for signals with the first runtime, and every later runtime reads from it. If the
/// program has closed that pair, the descriptor numbers may now refer to the program's own files, and tokio cannot
/// create a new pair.
pub(crate) fn build(builder: &mut Builder) -> Result<Runtime> {
    static FIRST_RUNTIME_CANARY: OnceLock<DescriptorCanary> = OnceLock::new();
    let mut build = || builder.enable_all().build().map_err(|error| Error::HostMemory.because(error));
    match FIRST_RUNTIME_CANARY.get() {
        Some(first) if first.is_intact() => build(),
        Some(_) => Err(Error::TokenWriteProtected.because(
            "this program closed the library's file descriptors, and can no longer reach etcd: run `strongroom \
             agent` on this host, or close the descriptors before C_Initialize",
        )),
        None => {
            let (canary, runtime) = DescriptorCanary::open_around(build)?;
            // tokio's signal socket pair stays open in a forked child. So keep the canary sockets open there too, or
            // the child would conclude that the pair was closed.
            canary.0.iter().for_each(|(entry, _)| entry.keep_open_in_children());
            let _ = FIRST_RUNTIME_CANARY.set(canary);
            Ok(runtime)
        }
    }
}

pub(crate) struct DescriptorCanary(Vec<(DescriptorRegistration, UnixDatagram)>);

impl DescriptorCanary {
    /// Opens one canary socket, calls `open`, and opens a second canary. If the program later closes a range of
    /// descriptors that includes those created by `open`, the closed canaries reveal it.
    pub(crate) fn open_around<T>(open: impl FnOnce() -> Result<T>) -> Result<(DescriptorCanary, T)> {
        let socket = || {
            let socket = UnixDatagram::unbound()
                .and_then(|socket| Ok((DescriptorRegistration::register(&socket)?, socket)));
            socket.map_err(|error| Error::HostMemory.because(error))
        };
        let (before, opened) = (socket()?, open()?);
        Ok((DescriptorCanary(vec![before, socket()?]), opened))
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.0.iter().all(|(entry, socket)| entry.is_same_file(socket))
    }
}

impl Drop for DescriptorCanary {
    fn drop(&mut self) {
        for (entry, socket) in self.0.drain(..) {
            let is_ours = entry.is_same_file(&socket);
            drop(entry);
            if !is_ours {
                std::mem::forget(socket);
            }
        }
    }
}

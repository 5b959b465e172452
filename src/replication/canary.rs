//! Detects that the program has closed a tokio runtime's file descriptors, as daemons do when they close all
//! descriptors.
//!
//! Such a runtime can be neither used nor dropped: the program may have reused the descriptors for its own files, which
//! the runtime would then write to and close. tokio does not expose its descriptors, so one canary socket is opened
//! before them and one after. A program that closes a range of descriptors closes the canaries too.

use std::os::unix::net::UnixDatagram;
use strongroom_base::descriptors::{DescriptorRegistration, avoid_standard_streams, reserve_numbers};
use strongroom_base::error::{Error, Result};
use tokio::runtime::{Builder, Runtime};

/// Builds a tokio runtime with timers and I/O. Without tokio's feature `signal`, it shares no descriptor with another.
pub(crate) fn build(builder: &mut Builder) -> Result<Runtime> {
    let _standard_streams = reserve_numbers(|_| false);
    builder.enable_all().build().map_err(|error| Error::HostMemory.because(error))
}

pub(crate) struct DescriptorCanary(Vec<(DescriptorRegistration, UnixDatagram)>);

impl DescriptorCanary {
    /// Opens one canary socket, calls `open`, and opens a second canary. If the program later closes a range of
    /// descriptors that includes those created by `open`, the closed canaries reveal it.
    pub(crate) fn open_around<T>(open: impl FnOnce() -> Result<T>) -> Result<(DescriptorCanary, T)> {
        let socket = || {
            let socket = UnixDatagram::unbound()
                .and_then(avoid_standard_streams)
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

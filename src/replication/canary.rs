//! Notices that the program has closed the descriptors of a runtime, as a daemon does with all that it finds.
//!
//! Such a runtime can be neither used nor dropped: it would write to, and close, whatever has those numbers now. tokio
//! does not tell its descriptors, so one socket is opened before them and one after. Closing a range hits these, too.

use std::os::unix::net::UnixDatagram;
use std::sync::OnceLock;
use strongroom_base::descriptors::Entry;
use strongroom_base::error::{Error, Result};
use tokio::runtime::{Builder, Runtime};

/// Builds a runtime with timers and sockets, unless the program has closed the descriptors of the first one.
///
/// tokio makes a socket pair for signals with the first runtime of a process, and each later one reads from it. If the
/// program has closed it, that would be a file of the program's, and tokio offers no way to make a new pair.
pub fn build(builder: &mut Builder) -> Result<Runtime> {
    static FIRST: OnceLock<Canary> = OnceLock::new();
    let mut build = || builder.enable_all().build().map_err(|error| Error::HostMemory.because(error));
    match FIRST.get() {
        Some(first) if first.is_intact() => build(),
        Some(_) => Err(Error::TokenWriteProtected.because(
            "this program closed the library's descriptors, and cannot reach etcd any more: run `strongroom agent` \
             on this host, or close them before C_Initialize",
        )),
        None => {
            let (canary, runtime) = Canary::around(build)?;
            // A forked child keeps tokio's pair, too.
            canary.0.iter().for_each(|(entry, _)| entry.leave_to_children());
            let _ = FIRST.set(canary);
            Ok(runtime)
        }
    }
}

pub struct Canary(Vec<(Entry, UnixDatagram)>);

impl Canary {
    /// Watches the descriptors that `open` makes.
    pub fn around<T>(open: impl FnOnce() -> Result<T>) -> Result<(Canary, T)> {
        let socket = || {
            let socket = UnixDatagram::unbound().and_then(|socket| Ok((Entry::of(&socket)?, socket)));
            socket.map_err(|error| Error::HostMemory.because(error))
        };
        let (before, opened) = (socket()?, open()?);
        Ok((Canary(vec![before, socket()?]), opened))
    }

    pub fn is_intact(&self) -> bool {
        self.0.iter().all(|(entry, socket)| entry.is_still(socket))
    }
}

impl Drop for Canary {
    fn drop(&mut self) {
        for (entry, socket) in self.0.drain(..) {
            let is_ours = entry.is_still(&socket);
            drop(entry);
            if !is_ours {
                std::mem::forget(socket);
            }
        }
    }
}

//! Reports the progress of work that holds a snapshot of the token file, without making that work wait for the reader.

use crate::{Failure, Host, notices};
use parking_lot::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_model::audit::AuditProcess;
use strongroom_protocol::admin::requests::backup::Chunk;
use strongroom_protocol::admin::requests::encode;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

impl Host<'_> {
    /// Runs `work` on another thread, and meanwhile sends the progress that it reports as [`Chunk`]s.
    ///
    /// Its audit entries name the client, but not the request's id. It runs to its end even if the reader has gone.
    pub(crate) fn with_progress<T: Send>(
        &mut self,
        work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> T + Send,
    ) -> Result<T, Failure> {
        let progress = &Mutex::new((0, 0));
        let (sender, receiver) = mpsc::channel();
        let client = AuditProcess::client();
        let run = move || {
            let work = || notices::collect(|| work(&mut |done, total| *progress.lock() = (done, total)));
            let _ = sender.send(match client {
                Some(client) => AuditProcess::on_behalf_of(client, work),
                None => work(),
            });
        };
        std::thread::scope(|scope| {
            std::thread::Builder::new().spawn_scoped(scope, run).map_err(|error| match error.kind() {
                std::io::ErrorKind::PermissionDenied => Error::FunctionFailed
                    .because("no thread can start: the seccomp profile must allow clone3"),
                _ => Error::HostMemory.because(error),
            })?;
            loop {
                match receiver.recv_timeout(PROGRESS_INTERVAL) {
                    Ok((result, logged)) => {
                        for notice in logged {
                            notices::add(notice);
                        }
                        return Ok(result);
                    }
                    Err(RecvTimeoutError::Timeout) => {
                        let (done, total) = *progress.lock();
                        self.send(&encode(&Chunk { done, total, data: None }))?;
                    }
                    Err(RecvTimeoutError::Disconnected) => return Err(Error::GeneralError.into()),
                }
            }
        })
    }
}

//! A thread that runs blocking work for the endpoint, one job at a time. However many requests arrive, and however long
//! a disk hangs, the endpoint therefore needs a fixed number of threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use tokio::sync::{mpsc, oneshot};

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Worker(mpsc::Sender<Job>);

impl Worker {
    pub(super) fn spawn(name: &str) -> std::io::Result<Worker> {
        let (sender, mut jobs) = mpsc::channel::<Job>(1);
        std::thread::Builder::new().name(name.into()).spawn(move || {
            while let Some(job) = jobs.blocking_recv() {
                // A panic fails only its own request. The panic hook has reported it.
                let _ = catch_unwind(AssertUnwindSafe(job));
            }
        })?;
        Ok(Worker(sender))
    }

    /// Returns the result of `work`, or `None` if it panicked. It is skipped if the caller stops waiting before its turn.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, result) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        self.0.send(Box::new(job)).await.ok()?;
        result.await.ok()
    }
}

//! Renews the clients that are in use. Each token has a thread for this, because a renewal may wait minutes for another
//! writer, and handshakes and revocations must not.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_model::Id;
use strongroom_store::with_short_busy_timeout;
use strongroom_token::Token;
use strongroom_token::audit::AuditProcess;

/// The clients of one token whose renewal is due.
#[derive(Default)]
pub(crate) struct RenewalQueue {
    /// For each client, a process that is connected as it, and when it was queued.
    due: Mutex<BTreeMap<Id, (AuditProcess, Instant)>>,
    changed: Condvar,
}

impl RenewalQueue {
    /// Queues a client unless it is queued.
    pub(crate) fn request(&self, client: Id, process: &AuditProcess) {
        locked(&self.due).entry(client).or_insert_with(|| (process.clone(), Instant::now()));
        self.changed.notify_all();
    }

    /// Waits for the attempt to renew a queued client, until it has been queued for `timeout`.
    pub(crate) fn wait_for(&self, client: Id, timeout: Duration) {
        let due = locked(&self.due);
        let Some((_, queued_at)) = due.get(&client) else { return };
        let remaining = timeout.saturating_sub(queued_at.elapsed());
        drop(self.changed.wait_timeout_while(due, remaining, |due| due.contains_key(&client)));
    }

    /// A failure is not logged, because a connected client is queued again several times a second. `doctor` reports a
    /// renewal that is overdue.
    pub(crate) fn run(&self, token: &Token) -> ! {
        loop {
            self.renew_queued(|client, process| {
                let renew = || token.renew_client_in_use(client);
                let renew = || with_short_busy_timeout(|| AuditProcess::on_behalf_of(process, renew));
                let _ = catch_unwind(AssertUnwindSafe(renew));
            });
        }
    }

    /// Waits until a client is queued, and then calls `renew` for each that is.
    fn renew_queued(&self, mut renew: impl FnMut(Id, AuditProcess)) {
        let due = self.changed.wait_while(locked(&self.due), |due| due.is_empty());
        let due = due.unwrap_or_else(PoisonError::into_inner).clone();
        for (client, (process, _)) in due {
            renew(client, process);
            locked(&self.due).remove(&client);
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_merged_and_do_not_wait_for_a_stuck_renewal() {
        let (queue, process) = (RenewalQueue::default(), AuditProcess::caller());
        let [first, second] = [1, 2].map(|byte| Id([byte; 16]));
        queue.request(first, &process);
        queue.renew_queued(|client, _| {
            assert_eq!(client, first);
            for client in [first, second, second] {
                queue.request(client, &process);
                queue.wait_for(client, Duration::from_millis(1));
            }
        });
        let mut renewed = Vec::new();
        queue.renew_queued(|client, _| renewed.push(client));
        assert_eq!(renewed, [second]);
    }

    #[test]
    fn wait_ends_after_the_renewal() {
        let (queue, renewed) = (RenewalQueue::default(), Mutex::new(0));
        std::thread::scope(|scope| {
            scope.spawn(|| queue.renew_queued(|_, _| *locked(&renewed) += 1));
            queue.request(Id([1; 16]), &AuditProcess::caller());
            queue.wait_for(Id([1; 16]), Duration::from_secs(600));
            assert_eq!(*locked(&renewed), 1);
        });
    }
}

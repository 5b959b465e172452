//! Remembers each client's latest changes, so that none is executed twice, and a client whose connection broke can ask
//! what became of one.

use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_server::Account;

/// How many finished changes are remembered for each account, and for how long. The audit log answers for older ones.
const MAX_KEPT_CHANGES: usize = 256;
const MAX_KEPT_AGE: Duration = Duration::from_secs(60 * 60);
/// The maximum length of a report that is kept, in bytes.
const MAX_KEPT_REPORT_LENGTH: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Outcomes {
    changes: Mutex<BTreeMap<Account, VecDeque<RememberedChange>>>,
    finished: Condvar,
}

struct RememberedChange {
    id: Id,
    /// `None` while the change is running.
    finished_at: Option<Instant>,
    report: Option<Vec<u8>>,
}

/// A change that is being executed. It counts as finished when this is dropped, also after a panic.
pub(crate) struct RunningChange<'a> {
    outcomes: &'a Outcomes,
    account: &'a Account,
    id: Id,
    report: Option<Vec<u8>>,
}

impl Outcomes {
    /// Returns `None` if the change must not be executed, because it has been, or because its client was told that it was
    /// not.
    pub(crate) fn begin<'a>(&'a self, account: &'a Account, id: Id) -> Option<RunningChange<'a>> {
        let is_new = insert(
            &mut self.changes.lock(),
            account,
            RememberedChange { id, finished_at: None, report: None },
        );
        is_new.then(|| RunningChange { outcomes: self, account, id, report: None })
    }

    /// Waits until a change is not running, prevents it from beginning, and returns its report if that was kept.
    pub(crate) fn settle(&self, account: &Account, id: Id) -> Option<Vec<u8>> {
        let mut changes = self.changes.lock();
        insert(
            &mut changes,
            account,
            RememberedChange { id, finished_at: Some(Instant::now()), report: None },
        );
        loop {
            let change = changes.get(account)?.iter().find(|change| change.id == id)?;
            if change.finished_at.is_some() {
                return change.report.clone();
            }
            self.finished.wait(&mut changes);
        }
    }
}

/// Adds a change unless it is known, and returns whether it did. Forgets old ones.
fn insert(
    all: &mut BTreeMap<Account, VecDeque<RememberedChange>>,
    account: &Account,
    change: RememberedChange,
) -> bool {
    all.retain(|_, changes| {
        changes.retain(|change| change.finished_at.is_none_or(|at| at.elapsed() < MAX_KEPT_AGE));
        !changes.is_empty()
    });
    let changes = all.entry(account.clone()).or_default();
    if changes.iter().any(|known| known.id == change.id) {
        return false;
    }
    if changes.len() >= MAX_KEPT_CHANGES
        && let Some(oldest) = changes.iter().position(|change| change.finished_at.is_some())
    {
        changes.remove(oldest);
    }
    changes.push_back(change);
    true
}

impl RunningChange<'_> {
    pub(crate) fn finish(mut self, report: &[u8]) {
        self.report = (report.len() <= MAX_KEPT_REPORT_LENGTH).then(|| report.to_vec());
    }
}

impl Drop for RunningChange<'_> {
    fn drop(&mut self) {
        let mut changes = self.outcomes.changes.lock();
        if let Some(change) =
            changes.get_mut(self.account).into_iter().flatten().find(|change| change.id == self.id)
        {
            (change.finished_at, change.report) = (Some(Instant::now()), self.report.take());
        }
        self.outcomes.finished.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DESK: Account = Account::Unix(1);
    const OTHER: Account = Account::Unix(2);

    fn id(number: usize) -> Id {
        Id((number as u128).to_be_bytes())
    }

    #[test]
    fn change_runs_once_and_only_its_account_gets_the_report() {
        let outcomes = Outcomes::default();
        outcomes.begin(&DESK, id(1)).unwrap().finish(b"report");
        assert!(outcomes.begin(&DESK, id(1)).is_none());
        assert_eq!(outcomes.settle(&OTHER, id(1)), None);
        assert_eq!(outcomes.settle(&DESK, id(1)), Some(b"report".to_vec()));
    }

    #[test]
    fn change_that_was_denied_never_begins() {
        let outcomes = Outcomes::default();
        assert_eq!(outcomes.settle(&DESK, id(1)), None);
        assert!(outcomes.begin(&DESK, id(1)).is_none());
    }

    #[test]
    fn running_change_is_awaited_and_outlives_the_limit() {
        let outcomes = Outcomes::default();
        let running = outcomes.begin(&DESK, id(0)).unwrap();
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| outcomes.settle(&DESK, id(0)));
            (1..3 * MAX_KEPT_CHANGES).for_each(|number| drop(outcomes.settle(&DESK, id(number))));
            running.finish(b"report");
            assert_eq!(waiting.join().unwrap(), Some(b"report".to_vec()));
        });
        assert_eq!(outcomes.changes.lock()[&DESK].len(), MAX_KEPT_CHANGES);
    }
}

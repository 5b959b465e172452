//! Usage counters per account and program.
//!
//! Each connection has separate counters, so a call costs one atomic increment and threads never contend. The counters
//! are summed when the metrics are read.

use super::callers::Account;
use cryptoki_sys::{CK_RV, CKR_BUFFER_TOO_SMALL, CKR_OK};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The maximum number of programs per account that are counted separately; `MAX_ACCOUNTS` does the same for accounts.
/// The rest are aggregated, so that a client connecting under thousands of names cannot exhaust memory.
const MOST_PROGRAMS: usize = 20;
const MOST_ACCOUNTS: usize = 100;

/// The usage counters of one connection.
pub struct Counts {
    calls: AtomicU64,
    failed: AtomicU64,
    logins: AtomicU64,
    /// The `/proc` stat file that reports the CPU time of the connection's thread.
    thread: Option<PathBuf>,
}

/// The account and program by which usage is aggregated. `None` stands for all accounts or programs that are not
/// counted separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    pub account: Option<Account>,
    pub program: Option<String>,
}

/// A group's total usage since the service started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    /// The number of open connections.
    pub connected: u64,
    pub accepted: u64,
    pub refused: u64,
    /// The number of completed calls. `failed` counts those that returned an error.
    pub calls: u64,
    pub failed: u64,
    pub logins: u64,
    /// The CPU time spent on calls.
    pub busy: Duration,
}

impl Counts {
    /// Creates the counters for a connection served by the current thread.
    pub fn of_this_thread() -> Counts {
        let thread = std::fs::read_link("/proc/thread-self").ok();
        let thread = thread.map(|thread| PathBuf::from("/proc").join(thread).join("stat"));
        let none = || AtomicU64::new(0);
        Counts { calls: none(), failed: none(), logins: none(), thread }
    }

    /// Counts a completed call. `CKR_BUFFER_TOO_SMALL` is a length query, not a failure.
    pub fn answered(&self, name: &str, code: CK_RV) {
        self.calls.fetch_add(1, Relaxed);
        match code {
            CKR_OK if matches!(name, "C_Login" | "C_LoginUser") => self.logins.fetch_add(1, Relaxed),
            CKR_OK | CKR_BUFFER_TOO_SMALL => 0,
            _ => self.failed.fetch_add(1, Relaxed),
        };
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Relaxed)
    }

    /// Returns the CPU time of the connection's thread, with a resolution of 10 ms. Can be called from any thread.
    pub fn busy(&self) -> Duration {
        /// The kernel's clock tick, on all supported platforms.
        const TICK: Duration = Duration::from_millis(10);
        let stat = self.thread.as_ref().and_then(|thread| std::fs::read_to_string(thread).ok());
        // The thread name is in parentheses. Eleven fields follow it, and then the user and system CPU times.
        let rest = stat.as_ref().and_then(|stat| stat.rsplit_once(") "));
        let times = rest.into_iter().flat_map(|(_, rest)| rest.split(' ').skip(11).take(2));
        times.filter_map(|ticks| ticks.parse::<u32>().ok()).map(|ticks| TICK * ticks).sum()
    }
}

/// Returns the exact CPU time of the current thread.
pub fn busy_here() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Numbers {
    /// Adds a connection's counters to the totals.
    pub fn add(&mut self, counts: &Counts, busy: Duration) {
        self.calls += counts.calls();
        self.failed += counts.failed.load(Relaxed);
        self.logins += counts.logins.load(Relaxed);
        self.busy += busy;
    }
}

/// Returns the group under which a program is counted, given the existing groups.
pub fn group(all: &BTreeMap<Group, Numbers>, account: &Account, program: &str) -> Group {
    let own = Group { account: Some(account.clone()), program: Some(program.to_owned()) };
    if all.contains_key(&own) {
        return own;
    }
    let programs = all.keys().filter(|group| group.account == own.account).count();
    let accounts = || all.keys().map(|group| &group.account).collect::<std::collections::BTreeSet<_>>().len();
    match programs {
        0 if accounts() >= MOST_ACCOUNTS => Group { account: None, program: None },
        0..MOST_PROGRAMS => own,
        _ => Group { program: None, ..own },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_without_end_are_counted_together() {
        let mut all = BTreeMap::new();
        for name in 0..1000 {
            for account in [7, 8] {
                let group = group(&all, &Account::Unix(account), &name.to_string());
                all.entry(group).or_insert_with(Numbers::default).accepted += 1;
            }
        }
        let others = Group { account: Some(Account::Unix(7)), program: None };
        assert_eq!((all.len(), all[&others].accepted), (42, 980));
        for account in 1000..2000 {
            let group = group(&all, &Account::Unix(account), "one");
            all.entry(group).or_insert_with(Numbers::default).accepted += 1;
        }
        assert_eq!(all.values().map(|numbers| numbers.accepted).sum::<u64>(), 3000);
        assert_eq!((all.len(), all[&Group { account: None, program: None }].accepted), (141, 902));
        assert_eq!(
            group(&all, &Account::Unix(7), "3").program.as_deref(),
            Some("3"),
            "who has numbers keeps them"
        );
    }

    #[test]
    fn a_thread_knows_how_long_it_worked() {
        let counts = Counts::of_this_thread();
        while busy_here() < Duration::from_millis(50) {}
        let (seen, exact) = (counts.busy(), busy_here());
        assert!(seen >= Duration::from_millis(20) && seen <= exact, "{seen:?} {exact:?}");
    }
}

//! How much each account and program uses a service.
//!
//! A connection has counters of its own. So a call costs an atomic increment, and no thread waits for another one. They are
//! added up when somebody asks.

use super::callers::Account;
use cryptoki_sys::{CK_RV, CKR_BUFFER_TOO_SMALL, CKR_OK};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The most programs that an account has numbers of their own for, and the most accounts. All others are counted together,
/// so that a program that connects under thousands of names takes no memory.
const MOST_PROGRAMS: usize = 20;
const MOST_ACCOUNTS: usize = 100;

/// What one connection did.
pub struct Counts {
    calls: AtomicU64,
    failed: AtomicU64,
    logins: AtomicU64,
    /// Where the kernel says how much processor time the connection's thread took.
    thread: Option<PathBuf>,
}

/// Whose numbers these are. `None`: all accounts, or programs, that have none of their own.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    pub account: Option<Account>,
    pub program: Option<String>,
}

/// What a group's programs did since the service began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    /// Connections that there are now.
    pub connected: u64,
    pub accepted: u64,
    pub refused: u64,
    /// Calls that were answered, and those of them whose answer was an error.
    pub calls: u64,
    pub failed: u64,
    pub logins: u64,
    /// The processor time of their calls.
    pub busy: Duration,
}

impl Counts {
    /// For a connection that this thread answers.
    pub fn of_this_thread() -> Counts {
        let thread = std::fs::read_link("/proc/thread-self").ok();
        let thread = thread.map(|thread| PathBuf::from("/proc").join(thread).join("stat"));
        let none = || AtomicU64::new(0);
        Counts { calls: none(), failed: none(), logins: none(), thread }
    }

    /// Counts a call. A question for a length is no error.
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

    /// The processor time that the thread took, while another thread asks: whole hundredths of a second.
    pub fn busy(&self) -> Duration {
        /// What the kernel counts in, on all machines that this library is built for.
        const TICK: Duration = Duration::from_millis(10);
        let stat = self.thread.as_ref().and_then(|thread| std::fs::read_to_string(thread).ok());
        // The thread's name is in brackets. Twelve fields follow it, and then the time in the program and in the kernel.
        let rest = stat.as_ref().and_then(|stat| stat.rsplit_once(") "));
        let times = rest.into_iter().flat_map(|(_, rest)| rest.split(' ').skip(11).take(2));
        times.filter_map(|ticks| ticks.parse::<u32>().ok()).map(|ticks| TICK * ticks).sum()
    }
}

/// The exact processor time of this thread.
pub fn busy_here() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl Numbers {
    /// Adds what a connection did.
    pub fn add(&mut self, counts: &Counts, busy: Duration) {
        self.calls += counts.calls();
        self.failed += counts.failed.load(Relaxed);
        self.logins += counts.logins.load(Relaxed);
        self.busy += busy;
    }
}

/// The group that a program's numbers go to, among those that there are.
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

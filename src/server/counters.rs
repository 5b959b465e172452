//! Usage counters per account and program.
//!
//! Each connection has separate counters, so a call costs a few atomic increments and threads never contend. The counters
//! are summed when the metrics are read.

use super::call_statistics::{CallKind, CallStatistics};
use super::callers::Account;
use super::drain::SharedTime;
use cryptoki_sys::{CK_RV, CKR_BUFFER_TOO_SMALL, CKR_OK};
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use strongroom_store::sync_time::boot_clock;

/// The maximum number of programs per account that get their own usage counters. Further programs share one counter, so
/// that a client cannot exhaust memory by connecting under thousands of program names.
const MAX_PROGRAMS_PER_ACCOUNT: usize = 20;
const MAX_COUNTED_ACCOUNTS: usize = 100;

/// The usage counters of one connection.
pub struct ConnectionCounters {
    calls: AtomicU64,
    failed: AtomicU64,
    logins: AtomicU64,
    pub(crate) statistics: CallStatistics,
    /// When the running call began. `None` if calls are not timed.
    call_began: Option<SharedTime>,
    /// The `/proc` stat file that reports the CPU time of the connection's thread.
    thread: Option<PathBuf>,
}

/// The account and program by which usage is aggregated. `None` stands for all accounts or programs that are not
/// counted separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsageGroup {
    pub account: Option<Account>,
    pub program: Option<String>,
}

/// The total usage of one account and program since the service started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageTotals {
    /// The number of open connections.
    pub connected: u64,
    pub(crate) accepted: u64,
    pub refused: u64,
    /// The number of completed PKCS#11 calls, including failed ones.
    pub calls: u64,
    pub failed: u64,
    pub logins: u64,
    /// The CPU time spent on calls.
    pub(crate) cpu_time: Duration,
}

impl ConnectionCounters {
    /// Creates the counters for a connection served by the current thread.
    pub(crate) fn for_current_thread() -> ConnectionCounters {
        let thread = std::fs::read_link("/proc/thread-self").ok();
        let thread = thread.map(|thread| PathBuf::from("/proc").join(thread).join("stat"));
        let none = || AtomicU64::new(0);
        let statistics = CallStatistics::default();
        ConnectionCounters {
            calls: none(),
            failed: none(),
            logins: none(),
            statistics,
            call_began: None,
            thread,
        }
    }

    /// Sets whether calls are timed, which costs each of them two clock reads.
    pub(crate) fn with_timing(self, is_timed: bool) -> ConnectionCounters {
        ConnectionCounters { call_began: is_timed.then(SharedTime::default), ..self }
    }

    /// Starts timing the call that the next [`ConnectionCounters::record_call`] counts.
    pub(crate) fn begin_call(&self) {
        if let Some(began) = &self.call_began {
            began.set(Some(boot_clock()));
        }
    }

    /// Counts a completed call. `CKR_BUFFER_TOO_SMALL` is a length query, not a failure.
    pub(crate) fn record_call(&self, kind: CallKind, code: CK_RV) {
        self.calls.fetch_add(1, Relaxed);
        if let Some(began) = self.call_began.as_ref().and_then(SharedTime::take) {
            self.statistics.record_latency(kind, boot_clock().saturating_sub(began));
        }
        if !matches!(code, CKR_OK | CKR_BUFFER_TOO_SMALL) {
            self.failed.fetch_add(1, Relaxed);
            self.statistics.record_error(kind, code);
        } else if kind == CallKind::Login {
            self.logins.fetch_add(1, Relaxed);
        }
    }

    pub fn calls(&self) -> u64 {
        self.calls.load(Relaxed)
    }

    /// Returns the CPU time of the connection's thread, with a resolution of 10 ms. Can be called from any thread.
    pub(crate) fn cpu_time(&self) -> Duration {
        /// The kernel's clock tick, on all supported platforms.
        const CLOCK_TICK: Duration = Duration::from_millis(10);
        let stat = self.thread.as_ref().and_then(|thread| std::fs::read_to_string(thread).ok());
        // In the `stat` file, the thread name is in parentheses. Eleven other fields follow it, and then the user and
        // system CPU times.
        let rest = stat.as_ref().and_then(|stat| stat.rsplit_once(") "));
        let times = rest.into_iter().flat_map(|(_, rest)| rest.split(' ').skip(11).take(2));
        times.filter_map(|ticks| ticks.parse::<u32>().ok()).map(|ticks| CLOCK_TICK * ticks).sum()
    }
}

/// Returns the exact CPU time of the current thread.
pub(crate) fn current_thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl UsageTotals {
    /// Adds a connection's counters to the totals.
    pub fn add(&mut self, counts: &ConnectionCounters, cpu_time: Duration) {
        self.calls += counts.calls();
        self.failed += counts.failed.load(Relaxed);
        self.logins += counts.logins.load(Relaxed);
        self.cpu_time += cpu_time;
    }
}

/// Chooses the metrics group for an account and program. They get their own group, unless `all` already has too many
/// accounts or programs; then they are counted in a shared overflow group.
pub(crate) fn select_usage_group(
    all: &BTreeMap<UsageGroup, UsageTotals>,
    account: &Account,
    program: &str,
) -> UsageGroup {
    let own = UsageGroup { account: Some(account.clone()), program: Some(program.to_owned()) };
    if all.contains_key(&own) {
        return own;
    }
    let programs = all.keys().filter(|group| group.account == own.account).count();
    let accounts = || all.keys().map(|group| &group.account).collect::<std::collections::BTreeSet<_>>().len();
    match programs {
        0 if accounts() >= MAX_COUNTED_ACCOUNTS => UsageGroup { account: None, program: None },
        0..MAX_PROGRAMS_PER_ACCOUNT => own,
        _ => UsageGroup { program: None, ..own },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_programs_and_accounts_are_aggregated() {
        let mut all = BTreeMap::new();
        for name in 0..1000 {
            for account in [7, 8] {
                let group = select_usage_group(&all, &Account::Unix(account), &name.to_string());
                all.entry(group).or_insert_with(UsageTotals::default).accepted += 1;
            }
        }
        let others = UsageGroup { account: Some(Account::Unix(7)), program: None };
        assert_eq!((all.len(), all[&others].accepted), (42, 980));
        for account in 1000..2000 {
            let group = select_usage_group(&all, &Account::Unix(account), "one");
            all.entry(group).or_insert_with(UsageTotals::default).accepted += 1;
        }
        assert_eq!(all.values().map(|numbers| numbers.accepted).sum::<u64>(), 3000);
        assert_eq!((all.len(), all[&UsageGroup { account: None, program: None }].accepted), (141, 902));
        assert_eq!(
            select_usage_group(&all, &Account::Unix(7), "3").program.as_deref(),
            Some("3"),
            "who has numbers keeps them"
        );
    }

    #[test]
    fn thread_cpu_time_is_read_from_proc() {
        let counts = ConnectionCounters::for_current_thread();
        while current_thread_cpu_time() < Duration::from_millis(50) {}
        let (seen, exact) = (counts.cpu_time(), current_thread_cpu_time());
        assert!(seen >= Duration::from_millis(20) && seen <= exact, "{seen:?} {exact:?}");
    }
}

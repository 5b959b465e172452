//! Per-account quotas on memory and concurrent calls, so that one account cannot starve the others. Connection limits
//! are enforced in `clients`.

use super::callers::Account;
use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_crypto::guarded::heap::quota::{
    self, EXEMPT_FROM_TOTAL, LAST_OWNER_WITH_RESERVE, MAX_OWNER, QuotaOwner,
};
use strongroom_crypto::memory_limit;

/// The maximum number of concurrent calls per account and CPU. Further calls wait.
const CONCURRENT_CALLS_PER_CPU: usize = 8;

pub(crate) struct AccountQuota {
    owner: QuotaOwner,
    /// Limits the account's concurrent calls. `None` means that there is no limit.
    permits: Option<Semaphore>,
}

struct Semaphore {
    free: Mutex<usize>,
    freed: Condvar,
}

/// A permit for one running call, released on drop.
pub struct CallPermit<'a>(Option<&'a Semaphore>);

/// The quotas of all accounts that have connected since startup.
#[derive(Default)]
pub(crate) struct AccountQuotas {
    ordinary: BTreeMap<Account, Arc<AccountQuota>>,
    /// The accounts that name an officer. Each has a reserve of memory.
    of_officers: BTreeMap<Account, Arc<AccountQuota>>,
}

impl AccountQuotas {
    /// Returns an account's quota, creating it on first use. The heap can track only about 220 accounts separately, and
    /// 32 that name an officer; any further accounts of either kind share one memory quota.
    pub(crate) fn of(&mut self, account: &Account, names_officer: bool) -> Arc<AccountQuota> {
        let (quotas, first, last) = match names_officer {
            true => (&mut self.of_officers, EXEMPT_FROM_TOTAL + 1, LAST_OWNER_WITH_RESERVE),
            false => (&mut self.ordinary, LAST_OWNER_WITH_RESERVE + 1, MAX_OWNER),
        };
        let next = (first..=last).nth(quotas.len()).unwrap_or(last);
        let new = || {
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let permits =
                Semaphore { free: Mutex::new(CONCURRENT_CALLS_PER_CPU * processors), freed: Condvar::new() };
            Arc::new(AccountQuota { owner: next, permits: Some(permits) })
        };
        Arc::clone(quotas.entry(account.clone()).or_insert_with(new))
    }
}

impl AccountQuota {
    /// Returns the quota for privileged callers (root and the service's own account). It is separate, so other accounts
    /// cannot exhaust it.
    pub(crate) fn privileged() -> AccountQuota {
        AccountQuota { owner: EXEMPT_FROM_TOTAL, permits: None }
    }

    /// Charges this thread's future allocations to the account.
    pub(crate) fn charge_current_thread(&self) {
        quota::set_thread_owner(self.owner);
    }

    /// Waits until the account may begin another call.
    pub(crate) fn acquire_call_permit(&self) -> CallPermit<'_> {
        if let Some(permits) = &self.permits {
            let mut free = permits.free.lock();
            permits.freed.wait_while(&mut free, |free| *free == 0);
            *free -= 1;
        }
        CallPermit(self.permits.as_ref())
    }
}

impl CallPermit<'_> {
    #[cfg(test)]
    pub(crate) fn without_limit() -> CallPermit<'static> {
        CallPermit(None)
    }
}

impl Drop for CallPermit<'_> {
    fn drop(&mut self) {
        if let Some(permits) = self.0 {
            *permits.free.lock() += 1;
            permits.freed.notify_one();
        }
    }
}

/// Limits the total memory of all clients to `mib` MiB, and each account to three quarters of that.
pub(crate) fn limit_memory(mib: u32) {
    let all = (mib as usize) << 20;
    quota::enable(all / 4 * 3, all);
    strongroom_crypto::guarded::heap::limit_free_memory_of_malloc();
}

/// Half of the memory that this host or container has, in MiB.
pub(crate) fn half_of_memory_mib() -> u32 {
    let host = rustix::system::sysinfo();
    let host = host.totalram as u64 * u64::from(host.mem_unit);
    let all = memory_limit::limit().map_or(host, |limit| limit.min(host));
    // Use at least 256 MiB, which leaves space for a few large requests.
    u32::try_from(all >> 21).unwrap_or(u32::MAX).max(256)
}

/// Memory that counts towards the limit for all clients together until this guard is dropped.
pub(crate) struct MemoryCharge(isize);

impl MemoryCharge {
    pub(crate) fn of(bytes: usize) -> MemoryCharge {
        quota::add_to_total(bytes.cast_signed());
        MemoryCharge(bytes.cast_signed())
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        quota::add_to_total(-self.0);
    }
}

/// Returns the lower of RLIMIT_DATA and RLIMIT_AS, in bytes. These limits also count mapped pages that are never used.
fn memory_mapping_limit() -> Option<u64> {
    [Resource::Data, Resource::As].into_iter().filter_map(|resource| getrlimit(resource).current).min()
}

/// Returns how many bytes of memory all clients together may use. This is `memory_mib` (by default half of the host's
/// memory), but at most half of the process's rlimit or cgroup limit.
pub fn usable_memory(memory_mib: Option<u32>) -> u64 {
    let configured = u64::from(memory_mib.unwrap_or_else(half_of_memory_mib)) << 20;
    let limits = memory_mapping_limit().into_iter().chain(memory_limit::limit());
    limits.map(|limit| limit / 2).fold(configured, u64::min)
}

/// Returns how many idle connections, each with a thread, fit into half of the process or cgroup memory limit.
pub(crate) fn max_client_threads(stack_size: usize) -> usize {
    /// The estimated resident memory of an idle connection, in bytes: its buffers and the used part of its stack.
    const RESIDENT_BYTES_PER_CONNECTION: u64 = 80 << 10;
    /// The memory that the service maps when no client is connected, in bytes.
    const BASE_MAPPED_BYTES: u64 = 48 << 20;
    const MIN_THREADS: u64 = 16;
    let mapped = memory_mapping_limit().map(|limit| {
        limit.saturating_sub(BASE_MAPPED_BYTES) / 2 / (stack_size as u64 + RESIDENT_BYTES_PER_CONNECTION)
    });
    let resident = memory_limit::limit().map(|limit| limit / 2 / RESIDENT_BYTES_PER_CONNECTION);
    let threads = mapped.into_iter().chain(resident).min().unwrap_or(u64::MAX);
    usize::try_from(threads.max(MIN_THREADS)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    #[test]
    fn concurrent_calls_are_limited_per_account() {
        let mut quotas = AccountQuotas::default();
        let (busy, other) =
            (quotas.of(&Account::Unix(7), false), quotas.of(&Account::Client("web1".into()), true));
        assert!(Arc::ptr_eq(&busy, &quotas.of(&Account::Unix(7), false)));
        let permits = *busy.permits.as_ref().unwrap().free.lock();
        let (running, peak) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let gate = parking_lot::RwLock::new(());
        std::thread::scope(|scope| {
            // Keeps all permits of `busy` taken until the other accounts have got theirs.
            let _closed = gate.write();
            for _ in 0..3 * permits {
                scope.spawn(|| {
                    let _permit = busy.acquire_call_permit();
                    peak.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
                    drop(gate.read());
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    running.fetch_sub(1, SeqCst);
                });
            }
            while peak.load(SeqCst) < permits {
                std::thread::yield_now();
            }
            drop((other.acquire_call_permit(), AccountQuota::privileged().acquire_call_permit()));
        });
        assert_eq!(peak.into_inner(), permits);
    }
}

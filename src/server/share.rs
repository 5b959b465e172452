//! Per-account quotas on memory and concurrent calls, so that one account cannot starve the others. Connection limits
//! are enforced in `clients`.

use super::callers::Account;
use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_crypto::guarded::heap::owners::{self, HOUSE, LAST, Owner};
use strongroom_crypto::memory_limit;

/// The maximum number of concurrent calls per account and CPU. Further calls wait.
const AT_ONCE: usize = 8;

pub struct Share {
    owner: Owner,
    /// `None`: no limit.
    places: Option<Places>,
}

struct Places {
    free: Mutex<usize>,
    freed: Condvar,
}

/// A permit for one running call, released on drop.
pub struct Turn<'a>(Option<&'a Places>);

/// The quotas of all accounts that have connected since startup.
#[derive(Default)]
pub struct Shares(BTreeMap<Account, Arc<Share>>);

impl Shares {
    /// Returns an account's quota, creating it on first use. Once the memory owner ids run out, further accounts share
    /// the last one.
    pub fn of(&mut self, account: &Account) -> Arc<Share> {
        let next = Owner::try_from(self.0.len() + 1 + usize::from(HOUSE)).unwrap_or(LAST).min(LAST);
        let new = || {
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let places = Places { free: Mutex::new(AT_ONCE * processors), freed: Condvar::new() };
            Arc::new(Share { owner: next, places: Some(places) })
        };
        Arc::clone(self.0.entry(account.clone()).or_insert_with(new))
    }
}

impl Share {
    /// Returns the quota of root and the service's account, which other accounts cannot exhaust.
    pub fn of_the_house() -> Share {
        Share { owner: HOUSE, places: None }
    }

    /// Charges this thread's future allocations to the account.
    pub fn take_memory(&self) {
        owners::work_for(self.owner);
    }

    /// Waits until the account may begin another call.
    pub fn turn(&self) -> Turn<'_> {
        if let Some(places) = &self.places {
            let mut free = places.free.lock();
            places.freed.wait_while(&mut free, |free| *free == 0);
            *free -= 1;
        }
        Turn(self.places.as_ref())
    }
}

impl Turn<'_> {
    #[cfg(test)]
    pub fn without_limit() -> Turn<'static> {
        Turn(None)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(places) = self.0 {
            *places.free.lock() += 1;
            places.freed.notify_one();
        }
    }
}

/// Limits the total memory of all clients to `mib` MiB, and each account to three quarters of that.
pub fn limit_memory(mib: u32) {
    let all = (mib as usize) << 20;
    owners::count(all / 4 * 3, all);
}

/// Half of the memory that this host or container has, in MiB.
pub fn half_of_memory() -> u32 {
    let host = rustix::system::sysinfo();
    let host = host.totalram as u64 * u64::from(host.mem_unit);
    let all = memory_limit::most().map_or(host, |most| most.min(host));
    // The minimum leaves space for a few large requests.
    u32::try_from(all >> 21).unwrap_or(u32::MAX).max(256)
}

/// An amount of memory charged to the clients' total until this value is dropped.
pub struct MemoryCharge(isize);

impl MemoryCharge {
    pub fn of(bytes: usize) -> MemoryCharge {
        owners::add_to_all(bytes.cast_signed());
        MemoryCharge(bytes.cast_signed())
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        owners::add_to_all(-self.0);
    }
}

/// The lowest limit on the memory that this process may map, in bytes. It also counts pages that are never used.
fn mapping_limit() -> Option<u64> {
    [Resource::Data, Resource::As].into_iter().filter_map(|resource| getrlimit(resource).current).min()
}

/// Returns the bytes that clients may use: `memory_mib`, capped at half of the process or cgroup limit.
pub fn usable_memory(memory_mib: Option<u32>) -> u64 {
    let configured = u64::from(memory_mib.unwrap_or_else(half_of_memory)) << 20;
    let limits = mapping_limit().into_iter().chain(memory_limit::most());
    limits.map(|limit| limit / 2).fold(configured, u64::min)
}

/// Returns how many idle connections, each with a thread, fit into half of the process or cgroup memory limit.
pub fn usable_threads(stack_size: usize) -> usize {
    /// The buffers of an idle connection, and the part of its stack that is in use.
    const RESIDENT: u64 = 80 << 10;
    /// What a service has mapped without any client.
    const BASE: u64 = 48 << 20;
    const MIN_THREADS: u64 = 16;
    let mapped = mapping_limit().map(|limit| limit.saturating_sub(BASE) / 2 / (stack_size as u64 + RESIDENT));
    let resident = memory_limit::most().map(|limit| limit / 2 / RESIDENT);
    let threads = mapped.into_iter().chain(resident).min().unwrap_or(u64::MAX);
    usize::try_from(threads.max(MIN_THREADS)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    #[test]
    fn an_account_runs_so_many_calls_at_once_and_others_do_not_wait() {
        let mut shares = Shares::default();
        let (busy, other) = (shares.of(&Account::Unix(7)), shares.of(&Account::Client("web1".into())));
        assert!(Arc::ptr_eq(&busy, &shares.of(&Account::Unix(7))));
        let places = *busy.places.as_ref().unwrap().free.lock();
        let (running, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            for _ in 0..3 * places {
                scope.spawn(|| {
                    let _turn = busy.turn();
                    most.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    running.fetch_sub(1, SeqCst);
                });
            }
            while running.load(SeqCst) < places {
                std::thread::yield_now();
            }
            drop((other.turn(), Share::of_the_house().turn()));
        });
        assert_eq!(most.into_inner(), places);
    }
}

//! The background thread that replicates a token inside a program that loaded the PKCS#11 module. It starts replicating
//! when no other process on this host does. It continues until C_Finalize, or until the replication daemon (`strongroom
//! agent`) starts.
//!
//! The thread must not disturb the program. It has a separate `Token` and separate connections, so the program's
//! threads never wait for it. It starts with signals blocked, so it handles none of the program's. If it panics, the
//! program continues. A forked child has no such thread, and forgets its parent's. Parent and child share only file
//! locks, which belong to the parent alone (`store::process_lock`).
//!
//! If the program closes the thread's file descriptors, the thread parks forever without dropping anything, and a new
//! thread replaces it.

use super::canary::{self, DescriptorCanary};
use super::run::{AgentHooks, replicate};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::config::SlotConfig;
use strongroom_store::sync_lock::{self, SyncLock};
use strongroom_token::Token;
use tokio::sync::Notify;

/// How often the thread checks whether another process replicates this token. It also waits this long before it first
/// opens a file, so that short-lived programs are not affected.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The poll interval for a token that does not exist yet, or is not in a cluster.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum backoff after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// How long C_Finalize waits for the thread. A thread that is still writing exits by itself later.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// This process's replication threads. The mutex is exempt from the project's lock-order checks, because no checked
/// lock is taken while it is held.
static REPLICATION_THREADS: Mutex<ThreadRegistry> =
    Mutex::new(ThreadRegistry { all: Vec::new(), spare_tokens: Vec::new() });

struct ThreadRegistry {
    all: Vec<Arc<ReplicationThread>>,
    /// The `Token` objects of threads that have exited. They are reused after the next C_Initialize.
    spare_tokens: Vec<&'static Token>,
}

struct ReplicationThread {
    /// The thread's token. It is never freed, because a thread that outlives C_Finalize may still use it, and because
    /// the fork handlers hold the token's locks.
    token: &'static Token,
    state: Mutex<ThreadState>,
    changed: Condvar,
    handle: Mutex<Option<JoinHandle<()>>>,
}

/// Wakes the replication thread while it is waiting in its tokio runtime. Waking writes to one of that runtime's file
/// descriptors, so each runtime has its own waker.
#[derive(Default)]
struct Waker {
    notify: Notify,
    canary: OnceLock<DescriptorCanary>,
}

impl Waker {
    fn is_intact(&self) -> bool {
        self.canary.get().is_none_or(DescriptorCanary::is_intact)
    }
}

#[derive(Default)]
struct ThreadState {
    stop: bool,
    woken: bool,
    ended: bool,
    /// Whether the thread was connected to etcd when it last logged its state.
    connected: bool,
    /// The waker of the thread's tokio runtime. It can be upgraded only while that runtime is running.
    waker: Weak<Waker>,
}

/// Starts the replication thread for a slot. It does not access any file, and does not block.
pub(crate) fn start(slot: &SlotConfig) {
    // Hold the `REPLICATION_THREADS` lock until the new thread is registered, so that the handlers of a concurrent fork
    // see the thread's token.
    let mut threads = locked(&REPLICATION_THREADS);
    let spare_index = threads.spare_tokens.iter().position(|token| token.config() == slot);
    let thread = Arc::new(ReplicationThread {
        token: match spare_index {
            Some(at) => threads.spare_tokens.swap_remove(at),
            None => Box::leak(Box::new(Token::new(slot.clone()))),
        },
        state: Mutex::default(),
        changed: Condvar::new(),
        handle: Mutex::default(),
    });
    match thread.spawn(|_| {}) {
        Ok(()) => threads.all.push(thread),
        Err(error) => {
            threads.spare_tokens.push(thread.token);
            log::warn!("cluster: cannot start the replication thread for slot {}: {error}", slot.id);
        }
    }
}

/// Stops all replication threads of this process, and waits for them to exit.
pub(crate) fn stop() {
    let threads = locked(&REPLICATION_THREADS).all.clone();
    threads.iter().for_each(|thread| thread.update_state(|state| state.stop = true));
    let until = Instant::now() + SHUTDOWN_TIMEOUT;
    for thread in threads {
        if !thread.wait_for_state(until, |state| state.ended) {
            log::warn!(
                "cluster: the replication thread of {} has not stopped yet, and will exit later",
                thread.token.path().display()
            );
            continue;
        }
        // The thread sets `ended` last, so the join returns immediately.
        let handle = locked(&thread.handle).take();
        handle.map(JoinHandle::join);
    }
}

/// Wakes this process's replication thread for the token. Returns whether there is one.
pub(crate) fn wake(token: &Path) -> bool {
    let threads = locked(&REPLICATION_THREADS);
    let Some(thread) = threads.all.iter().find(|thread| thread.token.path() == token) else { return false };
    thread.update_state(|state| state.woken = true);
    true
}

/// Prepares for a fork. Returns the tokens of all threads, and a guard that keeps the thread list locked.
pub(crate) fn before_fork() -> (Vec<&'static Token>, Box<dyn Any>) {
    let threads = locked(&REPLICATION_THREADS);
    (threads.all.iter().map(|thread| thread.token).collect(), Box::new(threads))
}

/// In a forked child: forgets the parent's threads. They are not freed, because their locks and handles are still in
/// the state that they had in the parent.
pub(crate) fn forget_parent_threads() {
    let mut threads = locked(&REPLICATION_THREADS);
    std::mem::take(&mut threads.all).into_iter().for_each(std::mem::forget);
}

/// Runs `f`, and returns `None` if it fails or panics. Both are logged, because the thread has no caller.
fn catch_error_or_panic<T>(f: impl FnOnce() -> Result<T>) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(result) => result.inspect_err(Error::log).ok(),
        Err(panic) => {
            // Dropping the panic's value could panic again.
            std::mem::forget(panic);
            log::error!("cluster: the background thread panicked; this is a bug in Strongroom");
            None
        }
    }
}

impl ReplicationThread {
    fn update_state(&self, change: impl FnOnce(&mut ThreadState)) {
        let mut state = locked(&self.state);
        change(&mut state);
        let waker = state.waker.upgrade();
        drop(state);
        self.changed.notify_all();
        if let Some(waker) = waker.filter(|waker| waker.is_intact()) {
            waker.notify.notify_one();
        }
    }

    fn spawn(self: &Arc<Self>, on_start: fn(&ReplicationThread)) -> std::io::Result<()> {
        let (body, mut handle) = (Arc::clone(self), locked(&self.handle));
        *handle = Some(std::thread::Builder::new().name("strongroom-sync".into()).spawn(move || {
            on_start(&body);
            body.run();
        })?);
        Ok(())
    }

    /// Builds a tokio runtime for this thread. Before and after each wait, the runtime checks that the program has not
    /// closed its file descriptors.
    fn runtime(self: &Arc<Self>) -> Result<tokio::runtime::Runtime> {
        let waker = Arc::new(Waker::default());
        let (thread, watched) = (Arc::clone(self), Arc::clone(&waker));
        let check = move || {
            if !watched.is_intact() {
                thread.abandon_thread();
            }
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.on_thread_park(check.clone()).on_thread_unpark(check);
        let (canary, runtime) = DescriptorCanary::open_around(|| canary::build(&mut builder))?;
        waker.canary.get_or_init(|| canary);
        locked(&self.state).waker = Arc::downgrade(&waker);
        Ok(runtime)
    }

    /// Starts a replacement thread after the program has closed this thread's file descriptors. This thread then parks
    /// forever, because unwinding would close descriptor numbers that the program may have reused.
    fn abandon_thread(self: &Arc<Self>) -> ! {
        log::warn!("cluster: the program closed the file descriptors of the background replication thread");
        // Unregister the file descriptors. The program may have reused them for its own files, which a forked child
        // must not close.
        drop(strongroom_base::descriptors::take_inherited());
        // The abandoned thread still holds the open store, so the new thread first closes the token and then opens the
        // store again.
        if let Err(error) = self.spawn(ReplicationThread::close) {
            log::warn!(
                "cluster: cannot start the replication thread for {}: {error}",
                self.token.path().display()
            );
        }
        loop {
            std::thread::park();
        }
    }

    fn run(self: &Arc<Self>) {
        let (mut pause, mut backoff) = (POLL_INTERVAL, POLL_INTERVAL);
        while self.sleep_interruptibly(pause) {
            pause = match catch_error_or_panic(|| self.try_replicate()) {
                Some(pause) => {
                    backoff = POLL_INTERVAL;
                    pause
                }
                None => {
                    self.close();
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                    backoff
                }
            };
        }
        self.close();
        {
            let mut threads = locked(&REPLICATION_THREADS);
            threads.all.retain(|thread| !Arc::ptr_eq(thread, self));
            threads.spare_tokens.push(self.token);
        }
        self.update_state(|state| state.ended = true);
    }

    fn close(&self) {
        catch_error_or_panic(|| {
            self.token.close();
            Ok(())
        });
    }

    /// Waits until the thread's state satisfies `predicate`, or until the deadline. Returns whether it does.
    fn wait_for_state(&self, until: Instant, predicate: impl Fn(&ThreadState) -> bool) -> bool {
        let mut state = locked(&self.state);
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if predicate(&state) || left.is_zero() {
                return predicate(&state);
            }
            let waited = self.changed.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Sleeps for `pause`, or until woken. Returns false if the thread should stop.
    fn sleep_interruptibly(&self, pause: Duration) -> bool {
        self.wait_for_state(Instant::now() + pause, |state| state.stop || state.woken);
        let mut state = locked(&self.state);
        state.woken = false;
        !state.stop
    }

    /// Replicates the token if no other process does. Returns how long to sleep afterwards.
    fn try_replicate(self: &Arc<Self>) -> Result<Duration> {
        let (Some(cluster), true) = (&self.token.config().cluster, self.token.file_exists()) else {
            return Ok(IDLE_POLL_INTERVAL);
        };
        // Open the token file before checking the replication lock files. Opening fails if another copy of this library
        // in the same process is using the token (`store::library_claim`). In that case this copy must not touch the
        // lock files either.
        if self.token.member_id()?.is_none() {
            self.token.close();
            return Ok(IDLE_POLL_INTERVAL);
        }
        if self.token.was_removed_from_cluster()? && !self.token.is_leaving_cluster()? {
            return Ok(IDLE_POLL_INTERVAL);
        }
        let path = self.token.path();
        if sync_lock::agent_pid(path).is_some() {
            return Ok(POLL_INTERVAL);
        }
        let Some(sync_lock) = SyncLock::try_acquire(path)? else { return Ok(POLL_INTERVAL) };
        self.runtime()?.block_on(async {
            let stopped = std::pin::pin!(self.stopped());
            replicate(self.token, cluster, &**self, sync_lock, stopped).await
        })?;
        Ok(POLL_INTERVAL)
    }
}

impl AgentHooks for ReplicationThread {
    fn on_state_change(&self, connected: bool, reason: &str) {
        let before = std::mem::replace(&mut locked(&self.state).connected, connected);
        match connected {
            true if !before => {
                log::info!("cluster: in sync, replicated by a background thread of this program")
            }
            false if before => log::warn!("cluster: disconnected from etcd: {reason}"),
            _ => {}
        }
    }

    async fn stopped(&self) {
        let waker = locked(&self.state).waker.upgrade().unwrap_or_default();
        while !locked(&self.state).stop && sync_lock::agent_pid(self.token.path()).is_none() {
            let _ = tokio::time::timeout(POLL_INTERVAL, waker.notify.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::config::ClusterConfig;

    #[test]
    fn reinitialisation_reuses_the_previous_token() {
        let directory = tempfile::tempdir().unwrap();
        let cluster = ClusterConfig { background: true, ..ClusterConfig::for_test() };
        let slot = SlotConfig { cluster: Some(cluster), ..SlotConfig::for_test(directory.path()) };
        let of_slot = |token: &&&'static Token| token.config() == &slot;
        for _ in 0..5 {
            start(&slot);
            assert_eq!(locked(&REPLICATION_THREADS).spare_tokens.iter().filter(of_slot).count(), 0);
            stop();
            assert_eq!(locked(&REPLICATION_THREADS).spare_tokens.iter().filter(of_slot).count(), 1);
        }
    }

    #[test]
    fn panics_and_errors_are_caught() {
        assert_eq!(catch_error_or_panic(|| Ok(POLL_INTERVAL)), Some(POLL_INTERVAL));
        assert_eq!(catch_error_or_panic::<()>(|| Err(Error::DeviceError)), None);
        assert_eq!(catch_error_or_panic::<()>(|| panic!("on purpose")), None);
    }
}

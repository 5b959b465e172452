//! The background thread that replicates a token inside a program that loaded the module. It starts replicating when no
//! other process on this host does, and continues until C_Finalize or until an agent starts.
//!
//! The thread must not disturb the program. It has a separate `Token` and separate connections, so the program's
//! threads never wait for it. It starts with signals blocked, so it handles none of the program's. If it panics, the
//! program continues. A forked child has no such thread, and forgets its parent's. Parent and child share only file
//! locks, which belong to the parent alone (`store::process_lock`).
//!
//! If the program closes the thread's file descriptors, the thread parks forever without dropping anything, and a new
//! thread replaces it.

use super::canary::{self, Canary};
use super::run::{Agent, keep};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_base::lock::locked;
use strongroom_model::config::SlotConfig;
use strongroom_token::Token;
use strongroom_token::store::sync_lock::{self, SyncLock};
use tokio::sync::Notify;

/// How often the thread checks whether another process replicates this token. It also waits this long before it first
/// opens a file, so that short-lived programs are not affected.
const LOOK: Duration = Duration::from_millis(250);
/// The poll interval for a token that does not exist yet, or is not in a cluster.
const LOOK_AGAIN: Duration = Duration::from_secs(2);
/// The maximum backoff after a failure.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How long C_Finalize waits for the thread. A thread that is still writing exits by itself later.
const PATIENCE: Duration = Duration::from_secs(2);

/// This lock has no rank, because no ranked lock is taken while it is held.
static THREADS: Mutex<Threads> = Mutex::new(Threads { all: Vec::new(), resting: Vec::new() });

struct Threads {
    all: Vec<Arc<Thread>>,
    /// The tokens of threads that have exited, for reuse after the next C_Initialize.
    resting: Vec<&'static Token>,
}

struct Thread {
    /// Never freed: a thread that C_Finalize did not wait for may still use it, and its locks are held during a fork.
    token: &'static Token,
    state: Mutex<State>,
    changed: Condvar,
    handle: Mutex<Option<JoinHandle<()>>>,
}

/// Like [`ReplicationThread::changed`], for async code. It belongs to one runtime, and writes to one of its file
/// descriptors.
#[derive(Default)]
struct Waker {
    called: Notify,
    canary: OnceLock<Canary>,
}

impl Waker {
    fn is_intact(&self) -> bool {
        self.canary.get().is_none_or(Canary::is_intact)
    }
}

#[derive(Default)]
struct State {
    stop: bool,
    woken: bool,
    ended: bool,
    /// The connection state that was last logged.
    connected: bool,
    /// Present while a runtime is running.
    waker: Weak<Waker>,
}

/// Starts a thread for a slot. Touches no file and waits for nothing.
pub fn start(slot: &SlotConfig) {
    // Hold the lock until the new thread is in the list, so that a fork finds its token there.
    let mut threads = locked(&THREADS);
    let rests = threads.resting.iter().position(|token| token.config() == slot);
    let thread = Arc::new(Thread {
        token: match rests {
            Some(at) => threads.resting.swap_remove(at),
            None => Box::leak(Box::new(Token::new(slot.clone()))),
        },
        state: Mutex::default(),
        changed: Condvar::new(),
        handle: Mutex::default(),
    });
    match thread.spawn(|_| {}) {
        Ok(()) => threads.all.push(thread),
        Err(error) => {
            threads.resting.push(thread.token);
            log::warn!("cluster: no thread could be started for slot {}: {error}", slot.id);
        }
    }
}

/// Stops all replication threads of this process, and waits for them to exit.
pub fn stop() {
    let threads = locked(&THREADS).all.clone();
    threads.iter().for_each(|thread| thread.tell(|state| state.stop = true));
    let until = Instant::now() + PATIENCE;
    for thread in threads {
        if !thread.wait_for(until, |state| state.ended) {
            log::warn!("cluster: the replication thread of {} has not stopped yet, and will exit later", thread.token.path().display());
            continue;
        }
        // The thread sets `ended` last, so the join returns immediately.
        let handle = locked(&thread.handle).take();
        handle.map(JoinHandle::join);
    }
}

/// Wakes this process's replication thread for the token. Returns whether there is one.
pub fn ring(token: &Path) -> bool {
    let threads = locked(&THREADS);
    let Some(thread) = threads.all.iter().find(|thread| thread.token.path() == token) else { return false };
    thread.tell(|state| state.woken = true);
    true
}

/// Prepares for a fork. Returns the tokens of all threads, and a guard that keeps the thread list locked.
pub fn before_fork() -> (Vec<&'static Token>, Box<dyn Any>) {
    let threads = locked(&THREADS);
    (threads.all.iter().map(|thread| thread.token).collect(), Box::new(threads))
}

/// In a forked child: forgets the parent's threads. They are not freed, because their locks and handles are still in
/// the state that they had in the parent.
pub fn forget_parents() {
    let mut threads = locked(&THREADS);
    std::mem::take(&mut threads.all).into_iter().for_each(std::mem::forget);
}

/// Runs `f`, and returns `None` if it fails or panics. A panic is logged.
fn guarded<T>(work: impl FnOnce() -> Result<T>) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(done)) => Some(done),
        Ok(Err(_)) => None,
        Err(panic) => {
            // Dropping the panic's value could panic again.
            std::mem::forget(panic);
            log::error!("cluster: the background thread panicked; this is a bug in Strongroom");
            None
        }
    }
}

impl Thread {
    fn tell(&self, change: impl FnOnce(&mut State)) {
        let mut state = locked(&self.state);
        change(&mut state);
        let waker = state.waker.upgrade();
        drop(state);
        self.changed.notify_all();
        if let Some(waker) = waker.filter(|waker| waker.is_intact()) {
            waker.called.notify_one();
        }
    }

    fn spawn(self: &Arc<Self>, first: fn(&Thread)) -> std::io::Result<()> {
        let (body, mut handle) = (Arc::clone(self), locked(&self.handle));
        *handle = Some(std::thread::Builder::new().name("strongroom-sync".into()).spawn(move || {
            first(&body);
            body.run();
        })?);
        Ok(())
    }

    /// Builds a runtime that checks its file descriptors before and after each wait.
    fn runtime(self: &Arc<Self>) -> Result<tokio::runtime::Runtime> {
        let waker = Arc::new(Waker::default());
        let (thread, watched) = (Arc::clone(self), Arc::clone(&waker));
        let check = move || {
            if !watched.is_intact() {
                thread.abandon();
            }
        };
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.on_thread_park(check.clone()).on_thread_unpark(check);
        let (canary, runtime) = Canary::around(|| canary::build(&mut builder))?;
        waker.canary.get_or_init(|| canary);
        locked(&self.state).waker = Arc::downgrade(&waker);
        Ok(runtime)
    }

    /// Hands over to a new thread. This one parks forever, because unwinding would close descriptors that now belong to
    /// the program.
    fn abandon(self: &Arc<Self>) -> ! {
        log::warn!("cluster: the program closed the descriptors of the background thread");
        // Unregister the descriptors: a forked child must not close whatever has these numbers now.
        drop(strongroom_base::descriptors::of_parent());
        // This thread keeps its store, so the new one opens another.
        if let Err(error) = self.spawn(Thread::close) {
            log::warn!("cluster: no thread could be started for {}: {error}", self.token.path().display());
        }
        loop {
            std::thread::park();
        }
    }

    fn run(self: &Arc<Self>) {
        let (mut pause, mut after_failure) = (LOOK, LOOK);
        while self.rest(pause) {
            pause = match guarded(|| self.attempt()) {
                Some(pause) => {
                    after_failure = LOOK;
                    pause
                }
                None => {
                    self.close();
                    after_failure = (after_failure * 2).min(LONGEST_PAUSE);
                    after_failure
                }
            };
        }
        self.close();
        {
            let mut threads = locked(&THREADS);
            threads.all.retain(|thread| !Arc::ptr_eq(thread, self));
            threads.resting.push(self.token);
        }
        self.tell(|state| state.ended = true);
    }

    fn close(&self) {
        guarded(|| {
            self.token.close();
            Ok(())
        });
    }

    /// Waits until the thread's state satisfies `predicate`, or until the deadline. Returns whether it does.
    fn wait_for(&self, until: Instant, is: impl Fn(&State) -> bool) -> bool {
        let mut state = locked(&self.state);
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if is(&state) || left.is_zero() {
                return is(&state);
            }
            let waited = self.changed.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Sleeps for `pause`, or until woken. Returns false if the thread should stop.
    fn rest(&self, pause: Duration) -> bool {
        self.wait_for(Instant::now() + pause, |state| state.stop || state.woken);
        let mut state = locked(&self.state);
        state.woken = false;
        !state.stop
    }

    /// Replicates the token if no other process does. Returns how long to sleep afterwards.
    fn attempt(self: &Arc<Self>) -> Result<Duration> {
        let (Some(cluster), true) = (&self.token.config().cluster, self.token.is_made()) else {
            return Ok(LOOK_AGAIN);
        };
        // Open the token file before checking the locks. Opening fails if another copy of this library in the process
        // has the file open (`store::one_copy`), and this copy must then not touch the locks either.
        if self.token.member_id()?.is_none() {
            self.token.close();
            return Ok(LOOK_AGAIN);
        }
        if self.token.was_removed()? {
            return Ok(LOOK_AGAIN);
        }
        let path = self.token.path();
        if sync_lock::agent(path).is_some() {
            return Ok(LOOK);
        }
        let Some(sync_lock) = SyncLock::become_for(path)? else { return Ok(LOOK) };
        self.runtime()?.block_on(async {
            let stopped = std::pin::pin!(self.stopped());
            keep(self.token, cluster, &**self, sync_lock, stopped).await
        })?;
        Ok(LOOK)
    }
}

impl Agent for Thread {
    fn changed(&self, connected: bool, why: &str) {
        let before = std::mem::replace(&mut locked(&self.state).connected, connected);
        match connected {
            true if !before => log::info!("cluster: in step, by a thread of this program"),
            false if before => log::warn!("cluster: cut off: {why}"),
            _ => {}
        }
    }

    async fn stopped(&self) {
        let waker = locked(&self.state).waker.upgrade().unwrap_or_default();
        while !locked(&self.state).stop && sync_lock::agent(self.token.path()).is_none() {
            let _ = tokio::time::timeout(LOOK, waker.called.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::error::Error;
    use strongroom_model::config::ClusterConfig;

    #[test]
    fn each_initialisation_goes_on_with_the_token_of_the_last() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = ClusterConfig { background: true, ..ClusterConfig::for_test() };
        let slot = SlotConfig { cluster: Some(cluster), ..SlotConfig::for_test(folder.path()) };
        let of_slot = |token: &&&'static Token| token.config() == &slot;
        for _ in 0..5 {
            start(&slot);
            assert_eq!(locked(&THREADS).resting.iter().filter(of_slot).count(), 0);
            stop();
            assert_eq!(locked(&THREADS).resting.iter().filter(of_slot).count(), 1);
        }
    }

    #[test]
    fn a_panic_and_an_error_cost_a_pause() {
        assert_eq!(guarded(|| Ok(LOOK)), Some(LOOK));
        assert_eq!(guarded::<()>(|| Err(Error::DeviceError)), None);
        assert_eq!(guarded::<()>(|| panic!("on purpose")), None);
    }
}

//! Quorum writes. A replicated change normally completes once this host has stored it; with `durability = "quorum"` it
//! completes only when a majority of the cluster has it.
//!
//! This module does no networking. The agent picks the change up from the token file's outbox. If no agent is running,
//! a [`MajorityWriter`] supplied by a higher layer replicates the change on the caller's thread.

use crate::store::{Fate, Header, Store, sync_lock};
use crate::token::Token;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;

/// Replicates changes to a majority of the cluster.
pub trait MajorityWriter: Send + Sync {
    /// Checks, before a change is made, that a majority is reachable. Fails with `TokenWriteProtected` if it is known
    /// by the deadline `until` to be unreachable.
    fn ready<'a>(
        &self,
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>>;
}

/// A change that is being replicated to a majority.
pub trait PendingWrite {
    /// Waits for the outcome of the change, after it was committed locally. Returns `Pending` if there is none by
    /// `until`.
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate>;
}

/// Whether this host can reach the majority, as its agent reports.
#[derive(Debug, PartialEq, Eq)]
pub enum Way {
    Open,
    /// The majority is unreachable, for the given reason.
    Shut(String),
    /// The agent is about to connect.
    Opening,
    /// No agent runs on this host.
    Nobody,
}

/// Reads the agent's report from the file system, which takes some 20 microseconds.
pub fn way(path: &std::path::Path) -> Way {
    match sync_lock::condition(path) {
        Some(now) if now.connected => Way::Open,
        Some(now) if now.returning || now.last_error.is_empty() => Way::Opening,
        Some(now) => Way::Shut(now.last_error),
        None if sync_lock::agent(path).is_some() => Way::Opening,
        None => Way::Nobody,
    }
}

/// Returns the error for a change that was rejected because this host cannot reach a majority.
pub fn refused(why: &str) -> Error {
    Error::TokenWriteProtected.because(format_args!("durability is quorum and {why}; nothing was changed"))
}

/// Returns how long to sleep before polling a change's outcome again. The interval starts short compared with a
/// majority's disk syncs, and grows to a twentieth of the time already waited, so that many waiters on a slow majority
/// use little CPU.
pub fn pause(waited: Duration) -> Duration {
    (waited / 20).clamp(Duration::from_millis(1), Duration::from_millis(20))
}

/// A [`MajorityWriter`] that sends nothing and relies on this host's agent.
pub struct ByOthers;

impl MajorityWriter for ByOthers {
    fn ready<'a>(
        &self,
        token: &'a Token,
        _: &'a ClusterConfig,
        _: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>> {
        match way(token.path()) {
            Way::Open => Ok(Box::new(ByOthers)),
            Way::Shut(why) => Err(refused(&why)),
            Way::Opening | Way::Nobody => Err(refused("no process on this host is connected to the cluster")),
        }
    }
}

impl PendingWrite for ByOthers {
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate> {
        wait(store, changed, until, &mut || false)
    }
}

/// Waits until the change is settled, the deadline `until` passes, or `should_stop` returns true. `should_stop` is
/// called about every 50 ms.
pub fn wait(
    store: &Store,
    changed: &[Header],
    until: Instant,
    enough: &mut dyn FnMut() -> bool,
) -> Result<Fate> {
    const ASK: Duration = Duration::from_millis(50);
    let (since, mut asked, mut seen) = (Instant::now(), Instant::now(), None);
    loop {
        // Settling the change is a commit, which bumps the file's data version. That is cheaper to poll than the
        // change's rows.
        let version = store.data_version()?;
        if seen != Some(version) {
            seen = Some(version);
            match store.fate(changed)? {
                Fate::Pending => {}
                settled => return Ok(settled),
            }
        }
        if Instant::now() >= until {
            return Ok(Fate::Pending);
        }
        if asked.elapsed() >= ASK {
            asked = Instant::now();
            if enough() {
                return Ok(Fate::Pending);
            }
        }
        std::thread::sleep(pause(since.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_long_looks_seldom() {
        let (mut waited, mut looks) = (Duration::ZERO, 0);
        while waited < Duration::from_secs(5) {
            waited += pause(waited);
            looks += 1;
        }
        assert!((200..400).contains(&looks), "{looks}");
        assert_eq!(pause(Duration::from_millis(19)), Duration::from_millis(1));
    }
}

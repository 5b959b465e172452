//! When a change that other members need is done: as soon as this host has it, or (`durability = "quorum"`) when the
//! cluster's majority has it.
//!
//! Nothing here knows of networks. The agent finds the change in the file's outbox. Where no agent runs, a
//! [`MajorityWriter`] from the rooms above takes the change to the majority, on the caller's own thread.

use crate::store::{Fate, Header, Store, sync_lock};
use crate::token::Token;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ClusterConfig;

/// Takes changes to the cluster's majority.
pub trait MajorityWriter: Send + Sync {
    /// Called before a change: checks that the majority can be reached. `TokenWriteProtected` when it cannot, as far as
    /// that is known by `until`.
    fn ready<'a>(
        &self,
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>>;
}

/// One change on its way to the majority.
pub trait PendingWrite {
    /// Called after the change: waits for its fate. Answers `Pending` at the latest at `until`.
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate>;
}

/// Whether this host can reach the majority, as its agent reports.
#[derive(Debug, PartialEq, Eq)]
pub enum Way {
    Open,
    /// It cannot, for this reason.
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

/// The error for a change that was not made, because this host cannot reach the cluster's majority.
pub fn refused(why: &str) -> Error {
    Error::TokenWriteProtected.because(format_args!("durability is quorum and {why}; nothing was changed"))
}

/// How long to sleep before the next look at a change's fate. At first this is short compared with the disk syncs of a
/// majority. Later it is a twentieth of the time waited so far, so that many who wait for a slow majority cost little.
pub fn pause(waited: Duration) -> Duration {
    (waited / 20).clamp(Duration::from_millis(1), Duration::from_millis(20))
}

/// Sends nothing itself: the agent on this host has to.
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
            Way::Opening | Way::Nobody => Err(refused("nobody on this host is connected to the others")),
        }
    }
}

impl PendingWrite for ByOthers {
    fn await_fate(&mut self, store: &Store, changed: &[Header], until: Instant) -> Result<Fate> {
        wait(store, changed, until, &mut || false)
    }
}

/// Waits until the change is settled, until the time `until`, or until `enough` answers true, which is asked about
/// every 50 ms.
pub fn wait(
    store: &Store,
    changed: &[Header],
    until: Instant,
    enough: &mut dyn FnMut() -> bool,
) -> Result<Fate> {
    const ASK: Duration = Duration::from_millis(50);
    let (since, mut asked, mut seen) = (Instant::now(), Instant::now(), None);
    loop {
        // Whoever settles the change commits, and so changes the file's version. That is less to read than the change's
        // own rows.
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

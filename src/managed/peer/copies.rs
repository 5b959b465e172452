//! Tells the processes apart that hold one member's key, as after a machine was cloned.
//!
//! The process with the oldest open connection is the member. Any other is a copy: the responses say so, and its
//! updates are ignored.

use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long two processes must be connected before they are reported. The connections of a process that has died
/// unnoticed time out sooner.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(8);

/// A connection on which a member exchanges updates with this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UpdateConnection {
    pub remote: IpAddr,
    pub is_inbound: bool,
    /// The random number of the member's process. Release 0.4.0 sends none.
    pub run: Option<u64>,
    pub opened_at: Instant,
}

/// One member's open connections, oldest first.
#[derive(Default)]
pub(super) struct Connections(Vec<UpdateConnection>);

impl Connections {
    pub(super) fn add(&mut self, connection: UpdateConnection) {
        self.0.push(connection);
    }

    pub(super) fn remove(&mut self, connection: &UpdateConnection) {
        self.0.retain(|other| other != connection);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_of_copy(&self, connection: &UpdateConnection, now: Instant) -> bool {
        // A clone of a machine's memory has the same number, but one process keeps only one connection to this host.
        let is_same_run = |older: &UpdateConnection| older.is_inbound && older.run == connection.run;
        self.0.first().is_some_and(|oldest| oldest.run != connection.run)
            || connection.is_inbound
                && connection.has_lasted(now)
                && self.0.iter().take_while(|other| *other != connection).any(is_same_run)
    }

    /// Returns the addresses of the member and of one copy, once both have lasted.
    pub(super) fn find_copies(&self, now: Instant) -> Option<[IpAddr; 2]> {
        let copy = self.0.iter().find(|one| one.has_lasted(now) && self.is_of_copy(one, now))?;
        Some([self.0.first()?.remote, copy.remote])
    }

    /// Returns since when the member has had a connection of its own to this host.
    pub(super) fn inbound_since(&self) -> Option<Instant> {
        self.0.iter().find(|one| one.is_inbound).map(|one| one.opened_at)
    }
}

impl UpdateConnection {
    fn has_lasted(&self, now: Instant) -> bool {
        now >= self.opened_at + CONFIRMATION_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn younger_process_is_a_copy_while_the_older_is_connected() {
        let opened_at = Instant::now();
        let later = opened_at + CONFIRMATION_PERIOD;
        let open = |host, is_inbound, run| UpdateConnection {
            remote: [127, 0, 0, host].into(),
            is_inbound,
            run,
            opened_at,
        };
        for (run, second_run) in [(Some(1), Some(2)), (Some(1), Some(1)), (None, None)] {
            let (original, second) = ([open(1, false, run), open(2, true, run)], open(3, true, second_run));
            let mut connections = Connections(original.to_vec());
            assert_eq!(connections.find_copies(later), None);
            connections.add(second);
            assert_eq!(connections.is_of_copy(&second, opened_at), run != second_run);
            assert_eq!(connections.find_copies(opened_at), None);
            assert_eq!(connections.find_copies(later), Some([original[0].remote, second.remote]));
            original.iter().for_each(|one| connections.remove(one));
            assert!(!connections.is_of_copy(&second, later));
        }
    }
}

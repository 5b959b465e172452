//! What a program changed at one host, it must find at all others. So a host marks the last change that it made for the program,
//! and another host gets the program's next call only when it has caught up with these marks.
//!
//! A host's changes reach the others in order, so its last one stands for all.

use crate::address::MOST_HOSTS;
use crate::connection::{Missed, host_of};
use crate::hosts::To;
use crate::lock::locked;
use crate::protocol::{CATCH_UP, Given, Request};
use crate::recovery::PLACE;
use crate::slot::Slot;
use cryptoki_sys::CKR_PENDING;
use std::time::Instant;

#[derive(Clone, Default)]
pub struct Changes {
    /// How many changes the program made.
    count: u64,
    /// For each host: which of them it made last, and the marks of that one.
    last: [(u64, Vec<u8>); MOST_HOSTS],
    /// For each host: how many of them it is known to have.
    known: [u64; MOST_HOSTS],
}

impl Changes {
    pub fn add(&mut self, host: usize, marks: Vec<u8>) {
        self.known[host] += u64::from(self.has_all(host));
        self.count += 1;
        self.last[host] = (self.count, marks);
    }

    pub fn has_all(&self, host: usize) -> bool {
        self.known[host] == self.count
    }

    /// The marks of what a host may not have yet.
    fn unknown_to(&self, host: usize) -> Vec<u8> {
        let is_news = |(other, (count, _)): &(usize, &(u64, _))| *other != host && *count > self.known[host];
        self.last.iter().enumerate().filter(is_news).flat_map(|(_, (_, marks))| marks.clone()).collect()
    }
}

impl Slot {
    /// Waits until the host of this application has the program's changes. `Ended` if it does not get them, and another host
    /// should be asked.
    pub(crate) fn catch_up(&self, application: u64) -> Result<(), Missed> {
        let (host, begun) = (host_of(application), Instant::now());
        let (count, marks) = {
            let state = locked(&self.state);
            (state.changes.count, state.changes.unknown_to(host))
        };
        let memory = vec![Given { address: PLACE, length: marks.len(), content: Some(&marks) }];
        let request = Request::new(CATCH_UP, vec![self.config.theirs], memory);
        let is_behind =
            !marks.is_empty() && self.ask(To::Application(application), &request)?.1 == CKR_PENDING;
        if is_behind {
            log::warn!("{} does not get what this program changed at other hosts", self.config.service[host]);
        }
        if is_behind && self.hosts.has_other(host) {
            self.hosts.give_up(application, begun.elapsed());
            return Err(Missed::Ended);
        }
        let changes = &mut locked(&self.state).changes;
        // If no host that answers has the changes, none is better than another.
        let hosts = if is_behind { 0..MOST_HOSTS } else { host..host + 1 };
        changes.known[hosts].iter_mut().for_each(|known| *known = count.max(*known));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_asked_for_the_last_change_of_each_other_one() {
        let mut changes = Changes::default();
        changes.add(0, vec![1]);
        changes.add(0, vec![2]);
        assert!(changes.has_all(0) && !changes.has_all(1));
        changes.add(1, vec![3]);
        assert!(!changes.has_all(0) && !changes.has_all(1));
        assert_eq!([0, 1, 2].map(|host| changes.unknown_to(host)), [vec![3], vec![2], vec![2, 3]]);
    }
}

//! Read-your-writes consistency across the hosts of a cluster.
//!
//! A host returns a write token for each change that the program makes. Before the program's next call goes to another
//! host, that host must have caught up with these tokens. A host's changes replicate in order, so only its latest token
//! is kept.

use crate::pkcs11::connection::{Missed, host_of};
use crate::pkcs11::function::Function;
use crate::pkcs11::hosts::To;
use crate::pkcs11::recovery::request_with;
use crate::pkcs11::slot::Slot;
use cryptoki_sys::CKR_PENDING;
use std::time::Instant;
use strongroom_base::lock::locked;
use strongroom_model::config::MOST_HOSTS;

#[derive(Clone, Default)]
pub struct Changes {
    /// The number of changes that the program has made.
    count: u64,
    /// For each host: the sequence number and the write token of the last change made there.
    last: [(u64, Vec<u8>); MOST_HOSTS],
    /// For each host: an application, and how many of the changes it is known to have. This is tracked per application,
    /// because a host name with several addresses may lead to a different machine next time.
    known: [(u64, u64); MOST_HOSTS],
    /// Changes up to this sequence number are no longer waited for.
    abandoned: u64,
}

impl Changes {
    pub fn for_child(&self) -> Changes {
        Changes { known: Default::default(), ..self.clone() }
    }

    /// Records a change that was made through this application.
    pub fn add(&mut self, application: u64, marks: Vec<u8>) {
        let had_all = self.has_all(application);
        self.count += 1;
        self.last[host_of(application)] = (self.count, marks);
        if had_all {
            self.known[host_of(application)] = (application, self.count);
        }
    }

    fn known_to(&self, application: u64) -> u64 {
        let (known, count) = self.known[host_of(application)];
        if known == application { count.max(self.abandoned) } else { self.abandoned }
    }

    pub fn has_all(&self, application: u64) -> bool {
        self.known_to(application) == self.count
    }

    /// Returns the write tokens of the changes that an application may still lack.
    fn unknown_to(&self, application: u64) -> Vec<u8> {
        let later = self.last.iter().filter(|(count, _)| *count > self.known_to(application));
        later.flat_map(|(_, marks)| marks.clone()).collect()
    }
}

impl Slot {
    /// Waits until this application's host has replicated the program's changes. Returns `ApplicationEnded` if it lags
    /// behind and the caller should fail over to another host.
    pub(crate) fn catch_up(&self, application: u64) -> Result<(), Missed> {
        let (host, begun) = (host_of(application), Instant::now());
        let (count, marks) = {
            let state = locked(&self.state);
            (state.changes.count, state.changes.unknown_to(application))
        };
        let request = request_with(Function::CatchUp, vec![self.config.theirs], &marks);
        let is_behind = !marks.is_empty() && self.ask(To::Application(application), &request)? == CKR_PENDING;
        if is_behind {
            log::warn!("{} has not received the changes that this program made on other hosts", self.config.service[host]);
        }
        if is_behind && self.hosts.has_other(host) {
            self.hosts.give_up(application, begun.elapsed());
            return Err(Missed::Ended);
        }
        let changes = &mut locked(&self.state).changes;
        // No reachable host has the changes, so failing over would not help.
        if is_behind {
            changes.abandoned = count.max(changes.abandoned);
        }
        changes.known[host] = (application, count.max(changes.known_to(application)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_is_asked_for_the_last_change_of_each_host_that_it_may_lack() {
        let [first, second, third, successor] = [0, 1, 2, MOST_HOSTS].map(|host| (MOST_HOSTS + host) as u64);
        let mut changes = Changes::default();
        changes.add(first, vec![1]);
        changes.add(first, vec![2]);
        assert!(changes.has_all(first) && !changes.has_all(second) && !changes.has_all(successor));
        changes.add(second, vec![3]);
        assert!(!changes.has_all(first) && !changes.has_all(second));
        assert_eq!(
            [first, third, successor].map(|one| changes.unknown_to(one)),
            [vec![3], vec![2, 3], vec![2, 3]]
        );
    }
}

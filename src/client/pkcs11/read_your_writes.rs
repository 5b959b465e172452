//! Read-your-writes consistency across the hosts of a cluster.
//!
//! A host returns a write token (an opaque marker) for each change that the program makes. Before the program's next
//! call goes to another host, that host must have received the changes that these tokens identify. A host's changes
//! replicate in order, so the client keeps only each host's latest token.
//!
//! The guarantee never keeps a program at a stale host. It does not cover a change that returned CKR_PENDING, and ends
//! for changes that a host accepted but could not replicate before it became stale.

use crate::cluster::MAX_HOSTS;
use crate::pkcs11::connection::{CallError, CallOptions, Tolerance, host_index_of_application};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::recovery::build_request_with_input;
use crate::pkcs11::slot::Slot;
use cryptoki_sys::CKR_PENDING;
use strongroom_base::lock::locked;
use strongroom_protocol::function::Function;

#[derive(Clone, Default)]
pub(crate) struct WriteTracker {
    /// The number of changes that the program has made.
    count: u64,
    /// For each host: the sequence number of the program's last change there, and the read-your-writes token that
    /// identifies that change.
    last: [(u64, Vec<u8>); MAX_HOSTS],
    /// For each host: an application number (this client's state on that host), and how many of the program's changes
    /// the host is known to have. The count is valid only for that application, because a host name may resolve to a
    /// different machine after a reconnect.
    replicated: [(u64, u64); MAX_HOSTS],
    /// The client has given up waiting for the program's changes up to this sequence number to replicate.
    abandoned: u64,
}

impl WriteTracker {
    pub(crate) fn for_child(&self) -> WriteTracker {
        WriteTracker { replicated: Default::default(), ..self.clone() }
    }

    /// Records that the program changed the token through the host that holds `application`. `write_token` identifies
    /// the change.
    pub(crate) fn add(&mut self, application: u64, write_token: Vec<u8>) {
        let had_all = self.is_caught_up(application);
        self.count += 1;
        self.last[host_index_of_application(application)] = (self.count, write_token);
        if had_all {
            self.replicated[host_index_of_application(application)] = (application, self.count);
        }
    }

    /// Returns the number of changes that the program has made.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    fn replicated_count(&self, application: u64) -> u64 {
        let (known, count) = self.replicated[host_index_of_application(application)];
        if known == application { count.max(self.abandoned) } else { self.abandoned }
    }

    pub(crate) fn is_caught_up(&self, application: u64) -> bool {
        self.replicated_count(application) == self.count
    }

    /// Returns the changes that a host may not have received yet: the host at which each was made, and its token.
    fn missing(&self, application: u64) -> impl Iterator<Item = (usize, &[u8])> {
        let replicated = self.replicated_count(application);
        let later = self
            .last
            .iter()
            .enumerate()
            .filter(move |(_, (count, token))| *count > replicated && !token.is_empty());
        later.map(|(host, (_, write_token))| (host, &write_token[..]))
    }

    fn missing_write_tokens(&self, application: u64) -> Vec<u8> {
        self.missing(application).flat_map(|(_, write_token)| write_token).copied().collect()
    }
}

impl Slot {
    /// Waits until a host has received the program's first `needed` changes. Returns `ApplicationEnded` if the host is
    /// still behind, and the caller should try again.
    pub(crate) fn wait_for_own_writes_on_host(
        &self,
        application: u64,
        needed: u64,
        tolerance: Tolerance,
    ) -> Result<(), CallError> {
        let host = host_index_of_application(application);
        let (count, write_token) = {
            let state = locked(&self.state);
            if state.changes.replicated_count(application) >= needed {
                return Ok(());
            }
            (state.changes.count, state.changes.missing_write_tokens(application))
        };
        let mut is_behind = false;
        if !write_token.is_empty() {
            let request =
                build_request_with_input(Function::CatchUp, vec![self.config.service_slot], &write_token);
            let (to, options) =
                (Destination::Application(application), CallOptions { tolerance, ..CallOptions::default() });
            self.send_requests_with(to, options, &[request], |response| {
                is_behind = response.code == CKR_PENDING
            })?;
        }
        if is_behind {
            let address = self.hosts.pools[host].address();
            log::warn!("{address} has not received the changes that this program made on other hosts");
            if self.abandon_changes_at_stale_hosts(application) || self.hosts.try_avoid(application) {
                return Err(CallError::ApplicationEnded);
            }
            // No usable host has these changes, so stop waiting for them.
            self.hosts.stop_avoiding();
        }
        let changes = &mut locked(&self.state).changes;
        if is_behind {
            changes.abandoned = count.max(changes.abandoned);
        }
        changes.replicated[host] = (application, count.max(changes.replicated_count(application)));
        Ok(())
    }

    /// Stops waiting for those of an application's missing changes that were made at a host that is now stale. Returns
    /// whether there were any.
    fn abandon_changes_at_stale_hosts(&self, application: u64) -> bool {
        let mut origins: Vec<usize> =
            locked(&self.state).changes.missing(application).map(|(host, _)| host).collect();
        origins.retain(|host| self.hosts.selector.must_leave(*host));
        if !origins.is_empty() {
            self.hosts.stop_avoiding();
        }
        let changes = &mut locked(&self.state).changes;
        origins.iter().for_each(|host| changes.last[*host].1.clear());
        !origins.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_write_tokens_include_latest_change_of_each_host() {
        let [first, second, third, successor] = [0, 1, 2, MAX_HOSTS].map(|host| (MAX_HOSTS + host) as u64);
        let mut changes = WriteTracker::default();
        changes.add(first, vec![1]);
        changes.add(first, vec![2]);
        assert!(
            changes.is_caught_up(first) && !changes.is_caught_up(second) && !changes.is_caught_up(successor)
        );
        changes.add(second, vec![3]);
        assert!(!changes.is_caught_up(first) && !changes.is_caught_up(second));
        assert_eq!(
            [first, third, successor].map(|one| changes.missing_write_tokens(one)),
            [vec![3], vec![2, 3], vec![2, 3]]
        );
    }
}

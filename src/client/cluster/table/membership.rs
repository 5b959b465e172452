//! Keeps a slot's trusted keys and hosts consistent with its identity file and with the cluster's directory.

use super::HostTable;
use crate::cluster::host_state::HostState;
use crate::cluster::{HostIndex, HostSet};
use crate::transport::identity::ClientIdentity;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::directory::{IdentityKey, MemberAddress};
use strongroom_protocol::trust::TrustedHosts;

/// What a client has learned about its cluster's members, and stores in its identity file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LearnedMembers {
    pub trusted: TrustedHosts,
    pub token: Option<Id>,
    /// The verified addresses of the trusted hosts.
    pub addresses: Vec<MemberAddress>,
}

impl HostTable {
    pub(in crate::cluster) fn membership(&self) -> LearnedMembers {
        LearnedMembers {
            trusted: self.trusted.clone(),
            token: self.token,
            addresses: self.member_addresses.clone(),
        }
    }

    /// Takes over the identity file if it has changed. Its member list is ignored if it is an older one of the chain that
    /// this process follows.
    pub(in crate::cluster) fn adopt(&mut self, file: ClientIdentity, now: Instant) {
        if self.identity.as_deref() == Some(&file) {
            return;
        }
        let is_known = |key| self.is_trusted(key) || self.dropped_keys.contains(key);
        let is_same_chain = file.hosts.keys.iter().any(is_known)
            && file.token.zip(self.token).is_none_or(|(theirs, ours)| theirs == ours);
        let is_older = match file.hosts.number {
            // An older release writes no number.
            0 => file.hosts.keys.iter().any(|key| self.dropped_keys.contains(key)),
            number => number < self.trusted.number,
        };
        if !(is_same_chain && is_older) {
            let is_successor = is_same_chain && file.hosts.number > self.trusted.number;
            self.token = file.token.or(self.token.filter(|_| is_same_chain));
            self.trust(file.hosts.clone(), is_successor, now);
            self.known_digests.clear();
        }
        if self.identity.is_none() {
            self.initial_keys.clone_from(&self.trusted.keys);
        }
        self.learn_addresses(&file.addresses);
        self.update_hosts(now);
        if std::mem::take(&mut self.is_revoked) {
            self.hosts.iter_mut().for_each(|host| host.state.end_backoff(now));
        }
        self.identity = Some(Arc::new(file));
    }

    /// Takes over a member list that the trusted hosts have signed, and the addresses of its members.
    pub(in crate::cluster) fn accept<'a>(
        &mut self,
        list: TrustedHosts,
        addresses: impl IntoIterator<Item = &'a MemberAddress>,
        now: Instant,
    ) {
        if list.number != self.trusted.number {
            // A host that announces one of the earlier directories from now on may have been reverted.
            self.known_digests.clear();
        }
        self.trust(list, true, now);
        self.learn_addresses(addresses);
        self.update_hosts(now);
    }

    /// Records the token's ID, which identity files of older releases lack.
    pub(in crate::cluster) fn learn_token(&mut self, token: Id) {
        self.token = self.token.or(Some(token).filter(|token| *token != Id::NONE));
    }

    /// Replaces the trusted list. If the new one `is_successor` of the old one, the keys that it lacks were removed.
    fn trust(&mut self, mut list: TrustedHosts, is_successor: bool, now: Instant) {
        list.keys.retain(|key| !self.dropped_keys.contains(key));
        list.keys.sort_unstable();
        list.keys.dedup();
        if list.keys.is_empty() {
            return;
        }
        if is_successor {
            self.dropped_keys.extend(self.trusted.keys.iter().filter(|key| !list.keys.contains(key)));
        }
        if list.keys.iter().any(|key| !self.is_trusted(key)) {
            // An address that led to no member may now lead to the new one.
            let unassigned = self.hosts.iter_mut().filter(|host| host.key.is_none());
            unassigned.for_each(|host| host.state.end_backoff(now));
        }
        self.member_addresses.retain(|member| list.keys.contains(&member.host));
        self.trusted = list;
    }

    fn learn_addresses<'a>(&mut self, addresses: impl IntoIterator<Item = &'a MemberAddress>) {
        for new in addresses {
            let known = self.member_addresses.iter().find(|known| known.host == new.host);
            let is_newer = known.is_none_or(|known| known.version < new.version);
            if !self.is_trusted(&new.host) || !is_newer || new.verified().is_none() {
                continue;
            }
            if known.is_some_and(|known| known.address != new.address) {
                // The member has moved, so a configured address may no longer lead to it.
                let configured = self.hosts[..self.configured_count].iter_mut();
                configured.filter(|host| host.key == Some(new.host)).for_each(|host| host.key = None);
            }
            self.member_addresses.retain(|known| known.host != new.host);
            self.member_addresses.push(new.clone());
        }
    }

    /// Records the key that an address has led to.
    pub(in crate::cluster) fn record_key(&mut self, host: HostIndex, key: IdentityKey, now: Instant) {
        if self.hosts[host].key.replace(key) != Some(key) {
            self.update_learned_hosts(now);
        }
    }

    /// Puts the addresses of untrusted hosts into backoff. They may lead to a replacement later.
    fn update_hosts(&mut self, now: Instant) {
        let is_untrusted = |host: &HostIndex| self.hosts[*host].key.is_some_and(|key| !self.is_trusted(&key));
        let untrusted = HostSet::of(self.occupied.iter().filter(is_untrusted));
        for host in untrusted.iter() {
            self.hosts[host].key = None;
            self.hosts[host].state.record_failure(Duration::ZERO, now);
        }
        self.update_learned_hosts(now);
    }

    /// Gives an entry to the address of each member that no configured address leads to, and vacates the others.
    fn update_learned_hosts(&mut self, now: Instant) {
        for host in self.hosts[..self.configured_count].iter_mut().filter(|host| host.key.is_none()) {
            let mut members = self.member_addresses.iter();
            host.key = members.find(|one| host.address.host() == Some(&one.address)).map(|one| one.host);
        }
        let configured = &self.hosts[..self.configured_count];
        let has_unidentified_host =
            configured.iter().any(|host| host.key.is_none() && host.state.failed_at.is_none());
        let is_needed = |(address, key): &(Address, IdentityKey)| {
            self.uses_discovery
                && !configured.iter().any(|host| host.key == Some(*key) || host.address == *address)
        };
        let published = self.member_addresses.iter().map(|one| (Address::Tls(one.address.clone()), one.host));
        let needed: Vec<_> = published.filter(is_needed).collect();
        for host in self.occupied.iter().filter(|host| *host >= self.configured_count) {
            if !needed.iter().any(|(address, _)| *address == self.hosts[host].address) {
                self.hosts[host].vacant_since = Some(now);
                self.occupied = self.occupied.without(host);
            }
        }
        self.replace_preferred();
        for (address, key) in needed {
            if !self.occupied.iter().any(|host| self.hosts[host].address == address)
                && let Some(host) = self.occupy(address, Some(key), HostState::learned(now))
            {
                // This may be a second address of a configured host that has not shown its key yet.
                if !(has_unidentified_host && self.initial_keys.contains(&key)) {
                    self.offer_preference(host);
                }
                self.restart_measurements(now);
            }
        }
    }
}

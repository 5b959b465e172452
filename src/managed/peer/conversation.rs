//! The updates that this host exchanges with another one. The rules are the same on both ends of a connection, and
//! depend on the standing of the other host's key, which is looked up again for each update:
//!
//! | standing | this host tells it | this host accepts from it |
//! |---|---|---|
//! | member | its report, counters, members and addresses; removal notices; an introduction | the same, unless it is a copy |
//! | removed | the notice of its own removal; an introduction | its last signature of a member list |
//! | unknown | only that it is unknown | an introduction that the signed member lists prove |

use super::Quarantine;
use super::copies::UpdateConnection;
use super::link::PeerLink;
use super::message::{self, Introduction, MAX_MESSAGE_LENGTH, MAX_UPDATE_ENTRIES, PeerStanding, Update};
use super::relay::Relay;
use super::roster::Roster;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_protocol::directory::{Directory, IdentityKey, MAX_MEMBERS, SignedMemberList};
use strongroom_protocol::trust::TrustedHosts;
use strongroom_replication::member_records;
use strongroom_token::Token;
use strongroom_token::records::host::HostIdentity;

/// The most rounds on one connection between hosts that are not both members. An introduction takes two, and a removal
/// two more.
pub(super) const MAX_UNTRUSTED_ROUNDS: usize = 4;
/// The maximum length of the member lists in one introduction, in bytes. A longer chain takes several rounds.
const MAX_INTRODUCTION_LENGTH: usize = MAX_MESSAGE_LENGTH * 3 / 4;

/// The state of one connection.
pub(super) struct Conversation {
    relay: Arc<Relay>,
    /// The key that the other host has proved to hold.
    key: IdentityKey,
    pub id: Id,
    /// The other host's last update.
    pub last: Option<Update>,
    has_leaving_signature: bool,
    remote: IpAddr,
    /// This connection's entry in the member's link, from the member's first report on.
    entry: Option<(Arc<PeerLink>, UpdateConnection)>,
}

impl Drop for Conversation {
    fn drop(&mut self) {
        if let Some((link, connection)) = &self.entry {
            link.state.lock().connections.remove(connection);
        }
    }
}

impl Conversation {
    pub(super) fn new(relay: &Arc<Relay>, key: IdentityKey, remote: IpAddr) -> Conversation {
        let id = HostIdentity::from_public_key(key).id;
        Conversation {
            relay: Arc::clone(relay),
            key,
            id,
            last: None,
            has_leaving_signature: false,
            remote,
            entry: None,
        }
    }

    /// Returns whether both hosts are members, according to this one.
    pub(super) fn is_trusted(&self) -> bool {
        let roster = self.relay.roster();
        !roster.is_removed()
            && roster.members.get(&self.id).is_some_and(|member| member.signing_key == self.key)
    }

    /// Returns whether both hosts are members, according to both.
    pub(super) fn is_established(&self) -> bool {
        let is_of_member = |last: &Update| last.standing == PeerStanding::Member && last.report.is_some();
        self.is_trusted() && self.last.as_ref().is_some_and(is_of_member)
    }

    pub(super) fn is_with_copy(&self) -> bool {
        self.entry.as_ref().is_some_and(|(link, connection)| {
            link.state.lock().connections.is_of_copy(connection, Instant::now())
        })
    }

    async fn standing(&self, roster: &Roster) -> io::Result<PeerStanding> {
        if roster.members.get(&self.id).is_some_and(|member| member.signing_key == self.key) {
            return Ok(PeerStanding::Member);
        }
        let id = self.id;
        let was_removed = self.relay.for_non_member(move |token| token.store()?.has_tombstone(id)).await?;
        Ok(if was_removed { PeerStanding::Removed } else { PeerStanding::Unknown })
    }

    /// Builds this host's next update.
    pub(super) async fn compose(&self) -> io::Result<Update> {
        let roster = self.relay.roster();
        let standing = self.standing(&roster).await?;
        let mut update =
            Update { standing, list_number: self.relay.newest_list().number, ..Update::default() };
        if standing == PeerStanding::Unknown || roster.is_removed() {
            update.leaving = roster.leaving.clone().filter(|_| standing == PeerStanding::Member);
            return Ok(update);
        }
        if let Some(last) = self.last.as_ref().filter(|last| last.standing == PeerStanding::Unknown) {
            let record = self.relay.for_non_member(member_records::encode_own_record).await?;
            update.introduction =
                Some(Introduction { lists: select_lists(&roster, last.list_number), record });
        } else if standing == PeerStanding::Member {
            update.report = Some(self.relay.report());
            (update.run, update.is_copy) = (Some(self.relay.run), self.is_with_copy());
            update.counters = (!update.is_copy).then(|| self.relay.counters.lock().to_send(self.id));
            update.members = roster.members.keys().copied().take(MAX_MEMBERS).collect();
            update.addresses = self.relay.addresses();
            let mut others = self.last.as_ref().map_or(Vec::new(), |last| last.members.clone());
            others.retain(|id| !roster.members.contains_key(id));
            if !others.is_empty() {
                update.removals = self.relay.with_token(move |token| encode_removals(token, &others)).await?;
            }
        }
        // The other members ignore a copy, and would still count a host that left at its word.
        if standing == PeerStanding::Removed && self.relay.quarantine() != Some(Quarantine::Copy) {
            let id = self.id;
            update.removals = self.relay.for_non_member(move |token| encode_removals(token, &[id])).await?;
            update.has_leaving_signature = self.has_leaving_signature;
        }
        Ok(update)
    }

    /// Applies the other host's update. `requested_at` is the time of the request, if the update is a response.
    pub(super) async fn apply(
        &mut self,
        mut update: Update,
        requested_at: Option<Instant>,
    ) -> io::Result<()> {
        let mut standing = self.standing(&self.relay.roster()).await?;
        if let Some(introduction) = update.introduction.take().filter(|_| standing == PeerStanding::Unknown) {
            self.apply_introduction(introduction).await?;
            standing = self.standing(&self.relay.roster()).await?;
        }
        match standing {
            PeerStanding::Member => self.apply_from_member(&update, requested_at).await,
            PeerStanding::Removed => self.apply_from_removed(&update).await?,
            PeerStanding::Unknown => {}
        }
        self.last = Some(update);
        Ok(())
    }

    /// Stores the other host's member record if a majority of the members has signed a list with its key. A list
    /// that this host has signed needs no majority: if its records lack that list, it was reverted.
    async fn apply_introduction(&self, Introduction { mut lists, record }: Introduction) -> io::Result<()> {
        let (relay, key, id, roster) = (Arc::clone(&self.relay), self.key, self.id, self.relay.roster());
        if roster.is_removed() {
            return Ok(());
        }
        lists.retain(|signed| signed.list.token == roster.directory.token);
        let is_proved = self.relay.for_non_member(move |token| {
            let known = relay.newest_list();
            let own = find_own_list(&roster, &lists).filter(|own| own.number > known.number);
            let stored = token.member_list()?.number;
            let is_reverted = own.as_ref().is_some_and(|own| own.number > stored);
            let list = own.unwrap_or(known).follow([&Directory { lists, ..Directory::default() }]);
            let is_proved = list.keys.contains(&key);
            *relay.proved_list.lock() = Some(list);
            if is_reverted {
                relay.counters.lock().witnesses.insert(id);
                relay.enforce_quarantine();
            }
            if is_proved {
                member_records::apply_member_record(token, &key, &record)?;
            }
            Ok(is_proved)
        });
        if is_proved.await? { self.relay.refresh().await } else { Ok(()) }
    }

    async fn apply_from_member(&mut self, update: &Update, requested_at: Option<Instant>) {
        if self.relay.roster().is_removed() {
            if update.has_leaving_signature {
                self.relay.has_handed_over.store(true, Ordering::Relaxed);
                self.relay.notify_change();
            }
            return;
        }
        let Some(link) = self.relay.link(self.id) else { return };
        if self.entry.is_none() && update.report.is_some() {
            let (is_inbound, opened_at) = (requested_at.is_none(), Instant::now());
            let connection = UpdateConnection { remote: self.remote, is_inbound, run: update.run, opened_at };
            link.state.lock().connections.add(connection);
            self.entry = Some((Arc::clone(&link), connection));
        }
        // A removal notice comes without a report. The member itself would send it on its established connections too.
        let may_be_copy = self.entry.is_none() && !link.state.lock().connections.is_empty();
        if self.is_with_copy() || may_be_copy && !update.removals.is_empty() {
            return;
        }
        if let Some(counters) = update.counters {
            self.relay.counters.lock().receive(self.id, counters);
        }
        // The sender of a request may not know yet which process answers.
        if requested_at.is_some() {
            link.state.lock().sees_original = update.is_copy;
        }
        self.relay.enforce_quarantine();
        if !update.removals.is_empty() {
            // A host that cannot store a removal, as when its disk is full, must still carry etcd's traffic.
            if let Err(error) = self.relay.apply_removals(update.removals.clone()).await {
                log::warn!("cluster: a removal notice from host {} was not applied: {error}", self.id);
            }
        }
        for link in self.relay.links() {
            update.addresses.iter().for_each(|address| link.learn_address(address));
        }
        let Some(report) = &update.report else { return };
        let mut state = link.state.lock();
        match requested_at {
            None => state.last_inbound = Some(Instant::now()),
            // The member may have sent a newer report on its own connection, while this response was on its way.
            Some(_) if state.last_inbound > requested_at => return,
            Some(_) => {}
        }
        state.list_number = update.list_number;
        state.reported_at = Some(Instant::now());
        state.members.clone_from(&update.members);
        let previous = state.report.replace(report.clone());
        drop(state);
        if previous != update.report {
            self.relay.notify_change();
        }
    }

    /// A removed host cannot remove anybody, or its stolen disk could end the cluster. So two hosts that have removed
    /// each other both continue.
    async fn apply_from_removed(&mut self, update: &Update) -> io::Result<()> {
        let is_own =
            |signed: &SignedMemberList| matches!(signed.signatures[..], [(key, _)] if key == self.key);
        if let Some(signed) = update.leaving.clone().filter(is_own).filter(|_| !self.has_leaving_signature) {
            let store = move |token: &Token| store_leaving_signature(token, &signed);
            self.has_leaving_signature = self.relay.for_non_member(store).await?;
        }
        let is_mutual = update.standing == PeerStanding::Removed && !update.removals.is_empty();
        let Some(link) = self.relay.link(self.id).filter(|_| is_mutual || update.leaving.is_some()) else {
            return Ok(());
        };
        if !std::mem::replace(&mut link.state.lock().has_left, true) && is_mutual {
            log::warn!(
                "cluster: {} was removed here, but has also removed this host, and does not leave: stop its service",
                link.member.name
            );
        }
        self.relay.notify_change();
        Ok(())
    }
}

/// Returns the newest of these lists that this host has signed. Anybody can send lists, so only one is verified.
fn find_own_list(roster: &Roster, lists: &[SignedMemberList]) -> Option<TrustedHosts> {
    let own = roster.members.get(&roster.own)?.signing_key;
    let signed = lists.iter().filter_map(|signed| {
        Some((&signed.list, signed.signatures.iter().find(|(signer, _)| *signer == own)?.1))
    });
    let (list, signature) = signed.max_by_key(|(list, _)| list.number)?;
    list.is_signed_by(&own, &signature)
        .then(|| TrustedHosts { number: list.number, keys: list.hosts.clone() })
}

/// Returns the member lists after the one with this number, as far as they fit into an introduction.
fn select_lists(roster: &Roster, after: u64) -> Vec<SignedMemberList> {
    let mut length = 0;
    let fits = |signed: &&SignedMemberList| {
        length += message::encode(*signed).len();
        length <= MAX_INTRODUCTION_LENGTH
    };
    roster
        .directory
        .lists
        .iter()
        .filter(|signed| signed.list.number > after)
        .take_while(fits)
        .cloned()
        .collect()
}

/// Returns removal notices for those of these hosts that were removed.
fn encode_removals(token: &Token, hosts: &[Id]) -> Result<Vec<(Id, Vec<u8>)>> {
    let notice = |id: &Id| member_records::encode_removal_notice(token, *id).map(|one| Some((*id, one?)));
    hosts.iter().map(notice).filter_map(Result::transpose).take(MAX_UPDATE_ENTRIES).collect()
}

/// Returns whether the directory has the signature afterwards.
fn store_leaving_signature(token: &Token, signed: &SignedMemberList) -> Result<bool> {
    token.accept_leaving_signature(signed)?;
    let has_signature = |stored: &SignedMemberList| {
        stored.list == signed.list && signed.signatures.iter().all(|one| stored.signatures.contains(one))
    };
    Ok(token.directory()?.lists.iter().any(has_signature))
}

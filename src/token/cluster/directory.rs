//! The hosts' side of the directory from which clients learn a cluster's members and their addresses.
//!
//! Each host signs the list of its own member records, once for each number, and the signatures replicate as records.
//! A host is added once and removed once, so the number grows with every change, and is equal on hosts that have the
//! same records. Concurrent changes therefore converge without coordination.

use crate::Token;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::records::directory::{self, DirectoryEntry, PublishedAddress};
use crate::records::host::{self, HostIdentity};
use crate::records::member::load_members;
use crate::transaction::WriteDurability;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::time::unix_now;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::directory::{
    Directory, IdentityKey, MAX_MEMBERS, MemberAddress, MemberList, Signature, SignedMemberList,
};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// The maximum length of a published address: a DNS name, a colon and a port.
const MAX_ADDRESS_LENGTH: usize = 260;

/// Tells whether [`Token::directory`] may have changed, through the much cheaper [`Token::is_directory_current`].
#[derive(Clone, Debug, Default)]
pub struct DirectoryStamp {
    headers: Vec<RecordHeader>,
    /// This host's list number, if it stores a later list. It may then lack only the tombstone of a member that it never
    /// knew, whose arrival changes none of the headers. A token has too many tombstones to read them at every check.
    outdated_number: Option<u64>,
    /// Outside a cluster, this host's id, which changes with its key.
    pub standalone_host: Option<Id>,
    /// The token file's data version when the stamp was last found current, or 0.
    checked_version: Arc<AtomicI64>,
}

/// The present and former members, according to this host's records.
struct MemberHistory {
    present: MemberList,
    removed: BTreeSet<Id>,
}

impl MemberHistory {
    fn load(records: &impl ReadRecords) -> Result<MemberHistory> {
        let mut hosts: Vec<_> = load_members(records)?.iter().map(|member| member.signing_key).collect();
        hosts.sort_unstable();
        let tombstones = records.list_tombstones(RecordKind::Member)?;
        let removed: BTreeSet<Id> = tombstones.iter().map(|header| header.id).collect();
        let number = (hosts.len() + 2 * removed.len()) as u64;
        Ok(MemberHistory { present: MemberList { number, token: records.token_id(), hosts }, removed })
    }

    fn was_removed(&self, host: &IdentityKey) -> bool {
        self.removed.contains(&HostIdentity::from_public_key(*host).id)
    }

    fn knows(&self, host: &IdentityKey) -> bool {
        self.present.hosts.contains(host) || self.was_removed(host)
    }

    /// Returns whether `list` can be a present or earlier state of this cluster.
    fn admits(&self, list: &MemberList) -> bool {
        let is_earlier = (list.hosts.len() as u64..self.present.number).contains(&list.number);
        let is_of_this_cluster =
            list.token == self.present.token && list.hosts.iter().all(|host| self.knows(host));
        *list == self.present || is_earlier && is_of_this_cluster
    }
}

/// The signatures among `entries`, not yet verified.
fn list_signatures(
    entries: &[(RecordHeader, DirectoryEntry)],
) -> impl Iterator<Item = (&MemberList, &(IdentityKey, Signature))> {
    entries.iter().filter_map(|(_, entry)| match entry {
        DirectoryEntry::List(signed) => Some((&signed.list, signed.signatures.first()?)),
        DirectoryEntry::Address(_) | DirectoryEntry::Invitation(_) => None,
    })
}

/// Verifies the signatures, and groups them by list. A host that has signed two lists with one number counts for
/// neither, which also limits how much one member can add to the directory.
fn collect_lists(
    entries: &[(RecordHeader, DirectoryEntry)],
    history: &MemberHistory,
) -> Vec<SignedMemberList> {
    let mut votes: BTreeMap<(u64, IdentityKey), BTreeMap<&MemberList, Signature>> = BTreeMap::new();
    for (list, (signer, signature)) in list_signatures(entries) {
        let may_sign = list.hosts.contains(signer) || history.was_removed(signer);
        if history.admits(list) && may_sign && list.is_signed_by(signer, signature) {
            votes.entry((list.number, *signer)).or_default().insert(list, *signature);
        }
    }
    let mut lists: BTreeMap<&MemberList, Vec<(IdentityKey, Signature)>> = BTreeMap::new();
    for ((_, signer), signed) in votes.into_iter().filter(|(_, signed)| signed.len() == 1) {
        signed
            .into_iter()
            .for_each(|(list, signature)| lists.entry(list).or_default().push((signer, signature)));
    }
    let lists = lists.into_iter().map(|(list, mut signatures)| {
        signatures.truncate(2 * MAX_MEMBERS);
        SignedMemberList { list: list.clone(), signatures }
    });
    lists.collect()
}

/// Finds the newest valid address of a host.
fn find_address<'a>(
    entries: &'a [(RecordHeader, DirectoryEntry)],
    host: &IdentityKey,
) -> Option<(RecordHeader, &'a PublishedAddress)> {
    let addresses = entries.iter().filter_map(|(header, entry)| match entry {
        DirectoryEntry::Address(address) if address.signed.host == *host => Some((*header, address)),
        _ => None,
    });
    addresses
        .filter(|(_, one)| one.signed.address.len() <= MAX_ADDRESS_LENGTH && one.signed.verified().is_some())
        .max_by_key(|(header, one)| (one.signed.version, header.id))
}

fn sign(key: &PrivateKey, message: &[u8]) -> Result<Signature> {
    let mut signature = [0; 64];
    key.sign(message, &mut signature).map(|()| signature)
}

fn sign_list(key: &PrivateKey, list: MemberList) -> Result<SignedMemberList> {
    Ok(SignedMemberList { signatures: vec![(key.public(), sign(key, &list.signed_bytes())?)], list })
}

/// Returns this host's signature of the present member list, unless it has already signed a list with that number.
fn build_missing_signature(records: &impl ReadRecords) -> Result<Option<SignedMemberList>> {
    let Some(key) = host::load_signing_key(records)? else { return Ok(None) };
    let (own, present) = (key.public(), MemberHistory::load(records)?.present);
    let has_signed =
        list_signatures(&directory::load_entries(records)?).any(|(list, (signer, signature))| {
            list.number == present.number && *signer == own && list.is_signed_by(signer, signature)
        });
    let is_due = !has_signed && present.is_well_formed() && present.hosts.contains(&own);
    is_due.then(|| sign_list(&key, present)).transpose()
}

/// Signs the list from which this transaction has removed a member, if that member signs lists too. It is going to sign
/// this very list, which the replication loop would skip if another change followed at once.
pub(super) fn sign_after_removal(change: &mut WriteTransaction<'_>, removed: Id) -> Result<()> {
    let entries = directory::load_entries(change)?;
    let signs =
        list_signatures(&entries).any(|(_, (key, _))| HostIdentity::from_public_key(*key).id == removed);
    if signs { sign_member_list(change) } else { Ok(()) }
}

fn sign_member_list(change: &mut WriteTransaction<'_>) -> Result<()> {
    let Some(signed) = build_missing_signature(change)? else { return Ok(()) };
    directory::save(change, &DirectoryEntry::List(signed).encode(), None)
}

impl Token {
    /// Returns the member list according to this host's records. Outside a cluster it has the number 0, and this host.
    pub fn member_list(&self) -> Result<MemberList> {
        let store = self.store()?;
        if store.member_id()?.is_some() {
            return Ok(MemberHistory::load(&*store)?.present);
        }
        let own = self.host_identity()?.ok_or(Error::TokenNotRecognized)?;
        Ok(MemberList { number: 0, token: store.token_id(), hosts: vec![own.public] })
    }

    /// Returns the signed member lists and the members' addresses. It leaves out whatever is not validly signed by a
    /// present or former member, or does not fit this host's member records.
    pub fn directory(&self) -> Result<Directory> {
        let store = self.store()?;
        let mut directory = Directory { token: store.token_id(), ..Directory::default() };
        if store.member_id()?.is_some() {
            directory.lists =
                collect_lists(&directory::load_intact_entries(&*store)?, &MemberHistory::load(&*store)?);
            directory.addresses =
                self.published_addresses()?.into_iter().map(|address| address.signed).collect();
        }
        Ok(directory)
    }

    /// Take the stamp before reading the directory, so that a change between the two is not missed.
    pub fn directory_stamp(&self) -> Result<DirectoryStamp> {
        let (headers, store) = (self.list_directory_headers()?, self.store()?);
        if store.member_id()?.is_none() {
            let standalone_host = self.find_standalone_host()?;
            return Ok(DirectoryStamp { headers, standalone_host, ..DirectoryStamp::default() });
        }
        let number = MemberHistory::load(&*store)?.present.number;
        let entries = match directory::load_entries(&*store) {
            // A repair changes no header, so this stamp is never current.
            Err(error) if error.is(Cause::DamagedRecord) => return Ok(DirectoryStamp::default()),
            entries => entries?,
        };
        let is_outdated = list_signatures(&entries).any(|(list, _)| list.number > number);
        Ok(DirectoryStamp {
            headers,
            outdated_number: is_outdated.then_some(number),
            ..DirectoryStamp::default()
        })
    }

    /// Returns whether the directory and the member list are as they were when `stamp` was taken. If the tombstone of an
    /// unknown member arrives before any later list, it shows only with the next record of the directory.
    pub fn is_directory_current(&self, stamp: &DirectoryStamp) -> Result<bool> {
        let version = self.store()?.data_version()?;
        if stamp.checked_version.load(Relaxed) == version {
            return Ok(true);
        }
        let number = stamp.outdated_number.map(|_| self.member_list()).transpose()?.map(|list| list.number);
        let is_current = number == stamp.outdated_number
            && self.list_directory_headers()? == stamp.headers
            && self.find_standalone_host()? == stamp.standalone_host;
        if is_current {
            stamp.checked_version.store(version, Relaxed);
        }
        Ok(is_current)
    }

    fn find_standalone_host(&self) -> Result<Option<Id>> {
        if self.member_id()?.is_some() {
            return Ok(None);
        }
        Ok(self.host_identity()?.map(|identity| identity.id))
    }

    fn list_directory_headers(&self) -> Result<Vec<RecordHeader>> {
        let store = self.store()?;
        if store.member_id()?.is_none() {
            return store.list(RecordKind::Token);
        }
        Ok([store.list(RecordKind::Member)?, directory::list_headers(&*store)?].concat())
    }

    /// Returns the addresses that the present members have published, in the order of their keys.
    pub fn published_addresses(&self) -> Result<Vec<PublishedAddress>> {
        let entries = directory::load_intact_entries(&*self.store()?)?;
        let hosts: BTreeSet<_> = self.members()?.iter().map(|member| member.signing_key).collect();
        let addresses = hosts.iter().filter_map(|host| find_address(&entries, host));
        Ok(addresses.map(|(_, address)| address.clone()).take(MAX_MEMBERS).collect())
    }

    /// Publishes the address at which this host accepts clients, unless it is already published. Does not wait for
    /// etcd. Fails with `ActionProhibited` if this host is not a member, and with `ArgumentsBad` for a long address.
    pub fn publish_address(&self, address: &Address, is_configured: bool) -> Result<()> {
        let address = address.to_string();
        if address.len() > MAX_ADDRESS_LENGTH {
            return Err(Error::ArgumentsBad.because("the address of this host is too long"));
        }
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            let key = host::load_signing_key(change)?.ok_or(Error::ActionProhibited)?;
            let (host, entries) = (key.public(), directory::load_entries(change)?);
            if change.load(RecordKind::Member, HostIdentity::from_public_key(host).id)?.is_none() {
                return Err(Error::ActionProhibited);
            }
            let old = find_address(&entries, &host);
            if old.is_some_and(|(_, old)| old.signed.address == address && old.is_configured == is_configured)
            {
                return Ok(());
            }
            // The time keeps the version growing if the previous record was lost.
            let version = old.map_or(0, |(_, old)| old.signed.version.saturating_add(1)).max(unix_now());
            let signature = sign(&key, &MemberAddress::signed_bytes(version, &address))?;
            let signed = MemberAddress { host, version, address, signature };
            let entry = DirectoryEntry::Address(PublishedAddress { signed, is_configured });
            directory::save(change, &entry.encode(), old.map(|(header, _)| header))
        })
    }

    /// Signs the present member list, unless this host has already done so. Does not wait for etcd.
    pub fn sign_member_list(&self) -> Result<()> {
        let store = self.store()?;
        match build_missing_signature(&*store)? {
            Some(_) => self.write(&store, WriteDurability::OnDisk, sign_member_list),
            None => Ok(()),
        }
    }

    /// Returns whether this host was removed from its cluster, and still has the key that clients may trust.
    pub fn is_leaving_cluster(&self) -> Result<bool> {
        Ok(self.was_removed_from_cluster()? && self.host_identity()?.map(|own| own.id) == self.member_id()?)
    }

    /// On a host that is leaving its cluster, signs the list of the remaining members.
    pub fn sign_list_of_remaining_members(&self) -> Result<Option<SignedMemberList>> {
        let store = self.store()?;
        let remaining = MemberHistory::load(&*store)?.present;
        let is_due = self.is_leaving_cluster()? && remaining.is_well_formed();
        host::signing_key(&store)?.filter(|_| is_due).map(|key| sign_list(&key, remaining)).transpose()
    }

    /// Stores the result of [`Token::sign_list_of_remaining_members`] on a remaining member. A removed host is not
    /// trusted, so it may only add one signature, to a list that the members have signed themselves.
    pub fn accept_leaving_signature(&self, signed: &SignedMemberList) -> Result<()> {
        let (store, list) = (self.store()?, &signed.list);
        let [(signer, signature)] = &signed.signatures[..] else { return Ok(()) };
        let history = MemberHistory::load(&*store)?;
        if !history.was_removed(signer)
            || list.hosts.contains(signer)
            || !list.is_signed_by(signer, signature)
        {
            return Ok(());
        }
        let lists = collect_lists(&directory::load_entries(&*store)?, &history);
        let has_voted = lists.iter().any(|other| {
            other.signatures.iter().any(|(key, _)| key == signer)
                && (other.list.number >= list.number || !other.list.hosts.contains(signer))
        });
        if has_voted || !lists.iter().any(|other| other.list == *list) {
            return Ok(());
        }
        let entry = DirectoryEntry::List(signed.clone()).encode();
        self.write(&store, WriteDurability::OnDisk, |change| directory::save(change, &entry, None))
    }

    /// Replaces the key of a host that is leaving its cluster, so that its file can no longer pose as that member to a
    /// client that has not heard of the removal. The token stays usable on this host.
    pub fn erase_member_key(&self) -> Result<()> {
        if !self.is_leaving_cluster()? {
            return Ok(());
        }
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            closed::record_original_hosts(change)?;
            let (old, new) = (host::load_or_generate_identity(change)?, host::generate_identity(change)?);
            let entry = PendingAuditEntry::of(Event::ApplianceMade).detail("appliance", new.fingerprint());
            change.append_audit_entry(entry.detail("replaces", old.fingerprint()))
        })
    }
}

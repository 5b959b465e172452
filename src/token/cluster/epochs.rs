//! Cluster key epochs. Removing a member starts a new epoch: all later writes are encrypted under a secret that the
//! removed member does not receive.
//!
//! Each epoch has one record (kind `Epoch`), which holds the secret encrypted with HPKE to each current member. The
//! host that starts an epoch first writes the record to etcd, which accepts only one per epoch number (`epochs` in the
//! replication crate). Every member, including that host, then reads the secret from the record.
#![deny(clippy::cast_possible_truncation)]

use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::{WriteAuditLog, with_membership};
use crate::cluster::directory::sign_after_removal;
use crate::policy::Operation;
use crate::records::host;
use crate::records::login::check_login_valid;
use crate::records::member::{Member, load_members};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Hash, Secret, hpke};
use strongroom_model::Id;
use strongroom_model::approval::{Act, acts};
use strongroom_store::{
    BodyKey, ReadRecords, Record, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction,
};

const EPOCH_HPKE_INFO: &[u8] = b"strongroom cluster epoch";
/// The format version of an epoch record. It is followed by the epoch number (u32 LE), then each member's id and
/// HPKE-encrypted secret.
const FORMAT_VERSION: u8 = 1;
/// The name of the host-local row that records the last member removal performed on this host. It holds the epoch at
/// that time (u32 LE), the member's id and the member's name.
const LAST_REMOVED_MEMBER_ROW_NAME: &str = "left";
/// The length of the HPKE ciphertext of a 32-byte secret.
const SEALED_SECRET_LENGTH: usize = 80;

/// The content of the record that distributes the secret of one epoch (cluster key generation) to the members.
struct EpochRecord {
    number: u32,
    secrets: BTreeMap<Id, [u8; SEALED_SECRET_LENGTH]>,
}

impl EpochRecord {
    /// Encodes the format version (1), the epoch number (u32 LE), then each member's id (16 bytes) and ciphertext (80
    /// bytes).
    fn encode(&self) -> Vec<u8> {
        let mut out = [&[FORMAT_VERSION][..], &self.number.to_le_bytes()].concat();
        for (member, sealed) in &self.secrets {
            out.extend_from_slice(&member.0);
            out.extend_from_slice(sealed);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<EpochRecord> {
        let (fixed, rest) = bytes.split_first_chunk::<5>()?;
        let (entries, []) = rest.as_chunks::<{ 16 + SEALED_SECRET_LENGTH }>() else { return None };
        let entry = |bytes: &[u8; 16 + SEALED_SECRET_LENGTH]| {
            let (member, sealed) = bytes.split_first_chunk::<16>()?;
            Some((Id(*member), sealed.try_into().ok()?))
        };
        let number = u32::from_le_bytes([fixed[1], fixed[2], fixed[3], fixed[4]]);
        let secrets = entries.iter().map(entry).collect::<Option<_>>()?;
        (fixed[0] == FORMAT_VERSION).then_some(EpochRecord { number, secrets })
    }
}

/// Derives the id of the record for epoch (cluster key generation) `number`.
fn epoch_record_id(token: Id, number: u32) -> Id {
    let mut id = Id::NONE;
    let hash = Hash::Sha256.digest(&[EPOCH_HPKE_INFO, &token.0, &number.to_le_bytes()].concat());
    id.0.copy_from_slice(&hash[..16]);
    id
}

fn build_associated_data(token: Id, number: u32, member: Id) -> Vec<u8> {
    [&token.0[..], &number.to_le_bytes(), &member.0].concat()
}

/// A proposed epoch (cluster key generation), whose record has not been sent to any other host yet.
pub struct ProposedEpoch {
    pub number: u32,
    pub row: RecordRow,
}

/// The result of importing new cluster key secrets from the epoch (key generation) records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EpochImportResult {
    /// The highest epoch (cluster key generation) whose secret this host has just obtained. `None` if it obtained none.
    pub new: Option<u32>,
    /// The highest epoch (cluster key generation) whose record contains no secret for this host. `None` unless that
    /// epoch is later than the one in the field `new`.
    pub missing: Option<u32>,
}

/// Decrypts and stores the secret of each epoch (cluster key generation) that this host does not have yet, and has not
/// closed. Epoch records arrive in any order, and values may still be encrypted under one that a later one has overtaken.
pub fn import_epoch_secrets(change: &mut WriteTransaction<'_>) -> Result<EpochImportResult> {
    let (mut scan, mut found) = (EpochImportResult::default(), BTreeMap::new());
    let (token, present) = (change.token_id(), change.current_epoch());
    let held = change.ring()?.epochs;
    let is_wanted = |number: u32| !held.contains_key(&number) && held.keys().any(|open| *open < number);
    for header in change.list(RecordKind::Epoch)? {
        let Some(record) = change.load(RecordKind::Epoch, header.id)? else { continue };
        let body = change.decrypt_body(&record, BodyKey::Seal)?;
        let epoch_record = EpochRecord::decode(&body)
            .filter(|epoch_record| epoch_record_id(token, epoch_record.number) == header.id);
        let Some(EpochRecord { number, secrets }) =
            epoch_record.filter(|epoch_record| is_wanted(epoch_record.number))
        else {
            continue;
        };
        let (private, host_id) = host::decryption_key(change)?;
        let secret = secrets.get(&host_id).and_then(|sealed| {
            hpke::open(&private, EPOCH_HPKE_INFO, &build_associated_data(token, number, host_id), sealed).ok()
        });
        match secret {
            Some(secret) => drop(found.insert(number, (secret, header.author))),
            None => scan.missing = scan.missing.max(Some(number)),
        }
    }
    scan.new = found.keys().next_back().copied();
    // A missing secret only matters if its epoch is later than the newest one that this host has.
    scan.missing = scan.missing.filter(|missing| *missing > present && Some(*missing) > scan.new);
    for (number, (secret, by)) in found {
        change.add_epochs([(number, secret)])?;
        change.append_audit_entry(
            PendingAuditEntry::of(Event::EpochBegun).detail("epoch", number).detail("by", by),
        )?;
    }
    Ok(scan)
}

/// Returns the member that started the current epoch (cluster key generation), or `None` if the cluster key was never
/// rotated.
pub fn current_epoch_author(store: &Store) -> Result<Option<Id>> {
    let id = epoch_record_id(store.token_id(), store.ring().current_epoch());
    Ok(store.load(RecordKind::Epoch, id)?.map(|record| record.header.author))
}

fn load_current_epoch_record(store: &Store) -> Result<Option<EpochRecord>> {
    let id = epoch_record_id(store.token_id(), store.ring().current_epoch());
    let Some(record) = store.load(RecordKind::Epoch, id)? else { return Ok(None) };
    Ok(EpochRecord::decode(&store.decrypt_body(&record, BodyKey::Seal)?))
}

/// Returns the member with this id, or `None` if it was removed already.
fn find_removable(change: &WriteTransaction<'_>, id: Id) -> Result<Option<Member>> {
    if change.member_id().is_none_or(|own| own == id) {
        return Err(Error::ActionProhibited
            .because("a host can only be removed from a cluster by an officer on another member"));
    }
    match load_members(change)?.into_iter().find(|member| member.id == id) {
        None if change.load(RecordKind::Gone, id)?.is_none() => Err(Error::ArgumentsBad),
        member => Ok(member),
    }
}

fn build_removal_act(member: &Member) -> Act {
    acts::MEMBER_REMOVE.with(&[&acts::name_and_id(&member.name, member.id)])
}

fn remove(
    change: &mut WriteTransaction<'_>,
    store: &Store,
    officer: &Arc<Login>,
    member: &Member,
) -> Result<()> {
    let Member { id, name, .. } = member;
    let last_removal = [&store.ring().current_epoch().to_le_bytes()[..], &id.0, name.as_bytes()].concat();
    let last_removal = store.encrypt_for_members(LAST_REMOVED_MEMBER_ROW_NAME, None, &[], &last_removal)?;
    change.remove(RecordKind::Member, *id)?;
    sign_after_removal(change, *id)?;
    change.set_local_value(LAST_REMOVED_MEMBER_ROW_NAME, &last_removal)?;
    let entry = with_membership(change, PendingAuditEntry::of(Event::MemberRemoved).object(*id))?;
    change.audit(Some(officer), entry)
}

impl Token {
    /// Removes a member from the cluster, so that its messages are rejected. The secrets that the member already has
    /// remain in use until the cluster key is rotated (a new epoch starts). Removing a member twice succeeds.
    ///
    /// Fails with `ActionProhibited` if `id` is this host or the token is not in a cluster, and with `ArgumentsBad` if
    /// there is no such member.
    pub fn remove_member(&self, access: Access<'_>, id: Id) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageMembers)?;
        let store = self.store()?;
        // Commit locally only. The caller sends this change to the other members itself, so removal works even if this
        // host's replication agent is not running.
        self.write(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            let Some(member) = find_removable(change, id)? else { return Ok(()) };
            let authority = Authority::officers(change)?.even_if_stale();
            self.require_approval(change, Some(officer), &authority, &build_removal_act(&member))?;
            remove(change, &store, officer, &member)
        })
    }

    /// Fails if [`Token::remove_member`] would for lack of approval. Call it before preparing etcd for the removal.
    pub fn check_member_removal(&self, access: Access<'_>, id: Id) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageMembers)?;
        let Some(member) = self.members()?.into_iter().find(|member| member.id == id) else {
            return self.refuse_while_requesting();
        };
        let authority = Authority::officers(&*self.store()?)?.even_if_stale();
        self.check_approval(Some(officer), &authority, &build_removal_act(&member)).map(drop)
    }

    /// Removes the lost members, and records that an officer replaces the cluster's managed etcd. Fails like
    /// [`Token::remove_member`].
    pub fn begin_cluster_recovery(&self, access: Access<'_>, lost: &[Id]) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageMembers)?;
        let store = self.store()?;
        self.write(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            let mut members = Vec::new();
            for id in lost {
                members.extend(find_removable(change, *id)?);
            }
            let mut names: Vec<_> =
                members.iter().map(|member| acts::name_and_id(&member.name, member.id)).collect();
            names.sort();
            let authority = Authority::officers(change)?.even_if_stale();
            let act = Act::new(&acts::CLUSTER_RECOVER).with_each("lost member", names);
            self.require_approval(change, Some(officer), &authority, &act)?;
            members.iter().try_for_each(|member| remove(change, &store, officer, member))?;
            change.audit(Some(officer), PendingAuditEntry::of(Event::ClusterRecovered))
        })
    }

    /// Returns the most recent member removal performed on this host: the epoch (cluster key generation) at that time,
    /// and the member's id and name. Returns `None` if there was none.
    fn load_last_member_removal(&self) -> Result<Option<(u32, Id, String)>> {
        let store = self.store()?;
        let row = store
            .local_value(LAST_REMOVED_MEMBER_ROW_NAME)?
            .and_then(|row| store.decrypt_from_member(LAST_REMOVED_MEMBER_ROW_NAME, None, &[], &row));
        let parts = row.as_ref().and_then(|row| {
            let (epoch, rest) = row.split_first_chunk::<4>()?;
            let (id, name) = rest.split_first_chunk::<16>()?;
            Some((u32::from_le_bytes(*epoch), Id(*id), String::from_utf8_lossy(name).into_owned()))
        });
        Ok(parts)
    }

    /// Returns the id and name of the member most recently removed on this host.
    pub fn last_removed_member(&self) -> Result<Option<(Id, String)>> {
        Ok(self.load_last_member_removal()?.map(|(_, id, name)| (id, name)))
    }

    /// Returns whether the cluster key has been rotated (a new epoch has started) since `member` was removed on this
    /// host, and the new key was withheld from `member`.
    pub fn is_excluded_from_epoch(&self, member: Id) -> Result<bool> {
        let store = self.store()?;
        let present = store.ring().current_epoch();
        if !self.load_last_member_removal()?.is_some_and(|(epoch, id, _)| id == member && epoch < present) {
            return Ok(false);
        }
        Ok(load_current_epoch_record(&store)?.is_some_and(|record| !record.secrets.contains_key(&member)))
    }

    /// Returns whether this host has removed a member, and a removed member still has the current cluster key.
    pub fn has_unfinished_removal(&self) -> Result<bool> {
        let store = self.store()?;
        let Some((epoch, member, _)) = self.load_last_member_removal()? else { return Ok(false) };
        if epoch >= store.ring().current_epoch() {
            return store.has_tombstone(member);
        }
        self.has_removed_member_in_epoch()
    }

    /// Returns whether the current epoch's secret was given to a host that is now removed. A host that did not know of
    /// the removal may have started the epoch.
    pub fn has_removed_member_in_epoch(&self) -> Result<bool> {
        let store = self.store()?;
        for recipient in load_current_epoch_record(&store)?.iter().flat_map(|record| record.secrets.keys()) {
            if store.has_tombstone(*recipient)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Generates the secret for the next epoch (cluster key generation) and encrypts it for each member. Fails with
    /// `ActionProhibited` if this host is not a member.
    ///
    /// A login must be an officer's. Replication has none, when it completes a removal or replaces an unsafe epoch.
    pub fn propose_epoch(&self, access: Access<'_>) -> Result<ProposedEpoch> {
        let store = self.store()?;
        if access.login.is_some() {
            let officer = Self::require_officer(access, Operation::ManageMembers)?;
            store.write(|change| check_login_valid(change, officer))?;
        }
        let author = store.member_id()?.ok_or(Error::ActionProhibited)?;
        let (token, number) = (store.token_id(), store.ring().current_epoch() + 1);
        let secret = Secret::random(32)?;
        let mut secrets = BTreeMap::new();
        for Member { id, encryption_key: member_key, .. } in self.members()? {
            let sealed =
                hpke::seal(&member_key, EPOCH_HPKE_INFO, &build_associated_data(token, number, id), &secret)?;
            secrets.insert(id, sealed.try_into().map_err(|_| Error::GeneralError)?);
        }
        let id = epoch_record_id(token, number);
        let header = RecordHeader {
            kind: RecordKind::Epoch,
            id,
            version: 1,
            epoch: 1,
            author,
            owner: Id::NONE,
            flags: 0,
        };
        let body = store.encrypt_body(&header, &EpochRecord { number, secrets }.encode())?;
        let record = Record { header, body };
        Ok(ProposedEpoch { number, row: RecordRow { record, keys: Vec::new(), terms: Vec::new() } })
    }

    /// Stores a new epoch (cluster key generation) locally, after its record has been written to etcd.
    pub fn store_epoch(&self, access: Access<'_>, store: &Store, new: &ProposedEpoch) -> Result<()> {
        let member = store.member_id()?.ok_or(Error::ActionProhibited)?;
        self.write_replicated_changes(store, member, |change| {
            // The replication agent may already have received the epoch record from etcd and stored it.
            if change.load(RecordKind::Epoch, new.row.record.header.id)?.is_none() {
                change.apply_remote(&new.row)?;
            }
            import_epoch_secrets(change)?;
            change.audit(access.login, PendingAuditEntry::of(Event::EpochRotated).detail("epoch", new.number))
        })?;
        store.refresh()
    }

    /// Returns the current epoch (cluster key generation), and the number of records still encrypted under an earlier
    /// one.
    pub fn epoch_and_stale_record_count(&self) -> Result<(u32, u64)> {
        let store = self.store()?;
        Ok((store.ring().current_epoch(), store.records_needing_reencryption()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn epoch_record_round_trips(number in any::<u32>(), bytes in any::<[u8; SEALED_SECRET_LENGTH]>(), cut in any::<u16>()) {
            let secrets = BTreeMap::from([(Id([1; 16]), bytes), (Id([2; 16]), bytes)]);
            let encoded = EpochRecord { number, secrets }.encode();
            let read = EpochRecord::decode(&encoded).unwrap();
            prop_assert_eq!((read.number, read.secrets.len()), (number, 2));
            let short = &encoded[..usize::from(cut) % encoded.len()];
            prop_assert!(EpochRecord::decode(short).is_none_or(|read| read.secrets.len() < 2));
        }
    }
}

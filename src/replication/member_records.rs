//! Member records and their tombstones that hosts send each other directly, because a managed etcd is only reachable
//! between hosts that know each other as members. They have the format of etcd's values, and are verified and merged by
//! the same code. They belong to no epoch, so a host can read them however long it was away.

use super::etcd_client::EtcdChange;
use super::receive::queue_record_for_resend;
use super::replica::Replica;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, sync_lock};
use strongroom_token::Token;
use strongroom_token::records::host::HostIdentity;

/// Takes the place of the configured prefix in the key to which a value is bound.
const KEY_PREFIX: &str = "peer/";

/// Returns this host's own member record, signed by this host.
pub fn encode_own_record(token: &Token) -> Result<Vec<u8>> {
    let host = Replica::new(token, KEY_PREFIX)?;
    let row = host.member.store.full_record(host.member.signer.id)?.ok_or(Error::ActionProhibited)?;
    Ok(host.encode_put(&row)?.value)
}

/// Returns the tombstone of a member, signed by this host, or `None` if no such member was removed.
pub fn encode_removal_notice(token: &Token, member: Id) -> Result<Option<Vec<u8>>> {
    let row = token.store()?.full_record(member)?;
    let tombstone = row.filter(|row| row.record.header.is_tombstone_of(RecordKind::Member));
    tombstone.map(|row| Ok(Replica::new(token, KEY_PREFIX)?.encode_put(&row)?.value)).transpose()
}

/// Stores the result of [`encode_own_record`] from the host with this key. The caller must have verified that the
/// signed member lists contain the key. Does nothing if that host is already a member, or was removed.
pub fn apply_member_record(token: &Token, key: &[u8; 32], value: &[u8]) -> Result<()> {
    let (mut host, member) = (Replica::new(token, KEY_PREFIX)?, HostIdentity::from_public_key(*key).id);
    if host.member.store.contains(member)? {
        return Ok(());
    }
    host.member.signers = [(member, *key)].into();
    host.apply_member_value(member, value, |header| header.kind == RecordKind::Member)
}

/// Removes `member`, which may be this host, if `value` is its tombstone and a present member has signed it. Fails with
/// `SignatureInvalid` otherwise. Does nothing if it is not a member, or this host was already removed.
pub fn apply_removal_notice(token: &Token, member: Id, value: &[u8]) -> Result<()> {
    if token.was_removed_from_cluster()? {
        return Ok(());
    }
    let mut host = Replica::new(token, KEY_PREFIX)?;
    // The replication loop logs the removal, when it drops the member from its own signers.
    if host.member.signers.remove(&member).is_none() {
        return Ok(());
    }
    host.apply_member_value(member, value, |header| header.is_tombstone_of(RecordKind::Member))?;
    if !host.etcd.removed {
        // The sender may fail before it has written the tombstone to etcd.
        host.member.write(|change| queue_record_for_resend(change, member))?;
    }
    sync_lock::notify_changes(token.path());
    Ok(())
}

impl Replica<'_> {
    fn apply_member_value(
        &mut self,
        member: Id,
        value: &[u8],
        is_expected: impl Fn(&RecordHeader) -> bool,
    ) -> Result<()> {
        let key = self.member.etcd_keys.key_for(RecordKind::Member, member);
        let row = self.member.unpack_record(&key, value);
        if !is_expected(&row.map_err(|rejection| Error::SignatureInvalid.because(rejection))?.record.header) {
            return Err(Error::SignatureInvalid.because("the value holds another kind of record"));
        }
        self.apply_changes(vec![EtcdChange { key, value: Some(value.to_vec()), revision: 0 }])
    }

    /// Starts accepting the signatures of members whose records have not arrived through etcd.
    pub(crate) fn trust_stored_members(&mut self) -> Result<()> {
        for header in self.member.store.list(RecordKind::Member)? {
            if !self.member.signers.contains_key(&header.id) {
                let row = self.member.store.full_record(header.id)?;
                self.trust_member(row.as_ref());
                if self.member.signers.contains_key(&header.id) {
                    self.etcd.directory.note_members_changed();
                }
            }
        }
        Ok(())
    }
}

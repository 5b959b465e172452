//! The hosts that a token had when a closed key was made. An approver's command sends any other host no share until the
//! approver has accepted it, because one officer may have added it.
//!
//! Release 0.4.0 does not record them. For its keys, the hosts are recorded before they next change.

use super::{closed_keys, is_closed};
use crate::Token;
use crate::records::host::{self, HostIdentity};
use crate::records::marks::Mark;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordKind, WriteTransaction};

/// Returns the ids of the cluster's members, or of this host.
fn list_hosts(records: &impl ReadRecords) -> Result<Vec<Id>> {
    let mut hosts: Vec<_> = records.list(RecordKind::Member)?.iter().map(|member| member.id).collect();
    let own = host::load_signing_key(records)?.map(|key| HostIdentity::from_public_key(key.public()).id);
    hosts.extend(own.filter(|own| !hosts.contains(own)));
    Ok(hosts)
}

/// Returns those of the present hosts that are as old as the key. Until they are recorded, all are.
fn find_original_hosts(records: &impl ReadRecords, key: Id) -> Result<Vec<Id>> {
    let (is_recorded, mut original) = (Mark::HostsRecorded(key).read(records)? > 0, Vec::new());
    for host in list_hosts(records)? {
        original
            .extend((!is_recorded || Mark::OriginalHost { host, key }.read(records)? > 0).then_some(host));
    }
    Ok(original)
}

fn record(change: &mut WriteTransaction<'_>, key: Id, hosts: Vec<Id>) -> Result<()> {
    hosts.into_iter().try_for_each(|host| Mark::OriginalHost { host, key }.raise(change, 1))?;
    Mark::HostsRecorded(key).raise(change, 1)
}

/// Records the hosts of a new key. A later version has those of its `predecessor`.
pub(super) fn record_new_key(
    change: &mut WriteTransaction<'_>,
    key: Id,
    predecessor: Option<Id>,
) -> Result<()> {
    record(change, key, find_original_hosts(change, predecessor.unwrap_or(key))?)
}

/// Records the hosts of the keys that have none yet. Call it before a host joins or gets a new identity, and before a
/// restore.
pub(crate) fn record_original_hosts(change: &mut WriteTransaction<'_>) -> Result<()> {
    closed_keys(change)?.iter().try_for_each(|key| record_new_key(change, key.record.header.id, None))
}

/// Records that no host is as old as a key that a restore brings, unless the token knows the key from before.
pub(crate) fn record_restored_key(change: &mut WriteTransaction<'_>, key: Id) -> Result<()> {
    record(change, key, Vec::new())
}

impl Token {
    /// Returns the hosts that the token had when the first version of this closed key was made, or none if there is no
    /// such key. This needs no login. Fails like [`Token::catch_up_for_act`] if this host may only have missed the key.
    pub fn original_hosts(&self, key: Id) -> Result<Vec<Id>> {
        let store = self.store()?;
        let has_key =
            || -> Result<bool> { Ok(store.full_record(key)?.is_some_and(|row| is_closed(&*store, &row))) };
        if !has_key()? {
            self.catch_up_for_act()?;
        }
        if has_key()? { find_original_hosts(&*store, key) } else { Ok(Vec::new()) }
    }
}

//! The status that each host publishes in etcd for the other members, encrypted and signed like a record.

use super::etcd::KeyValue;
use super::membership::Membership;
use super::versions::FEATURE_LEVEL;
use super::wire;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_token::Token;
use strongroom_token::audit::{self, time};
use strongroom_token::store::Store;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostStatus {
    /// When the status was published, by the host's own clock.
    pub time: String,
    /// The revision of etcd up to which the host has everything.
    pub revision: i64,
    /// The last revision at which anybody wrote a record, as far as the host knows.
    pub newest: i64,
    pub records: u64,
    /// The first 8 bytes of the state digest, which is equal on hosts that hold the same records.
    pub digest: String,
    /// Records that etcd does not have yet.
    pub pending: u64,
    pub refused: u64,
    pub last_error: String,
    /// The epoch under which new records are encrypted, and how many records are still under an earlier one.
    pub epoch: u32,
    pub stale: u64,
    /// What the host's configuration decides for all its users.
    pub policy: String,
    /// The end of the host's audit log: how many entries, and the hash of the last one.
    pub audit_entries: u64,
    pub audit_head: String,
    /// The ids of all members that the host knows. Empty if its version does not publish them.
    pub members: Vec<String>,
    /// The version of the process that synchronises the host, and its [`FEATURE_LEVEL`]. Empty and 0 for builds that do not
    /// publish them.
    pub version: String,
    pub feature_level: u32,
}

impl HostStatus {
    /// This host's status, from its file and configuration.
    pub fn of(token: &Token, store: &Store) -> Result<HostStatus> {
        let (digest, records) = store.summary()?;
        let log = store.log()?.tip;
        Ok(HostStatus {
            time: time(SystemTime::now()),
            revision: store.position()?.revision,
            records,
            digest: hex(&digest[..8]),
            pending: store.pending()?,
            epoch: store.ring().present(),
            stale: store.stale()?,
            policy: token.policy(),
            audit_entries: log.sequence,
            audit_head: hex(&log.hash),
            members: token.members()?.iter().map(|member| member.id.to_string()).collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: FEATURE_LEVEL,
            ..HostStatus::default()
        })
    }

    /// The status that a member published, if it is valid, and etcd's revision of it.
    pub fn published(members: &Membership<'_>, values: &[KeyValue], member: Id) -> Option<(i64, HostStatus)> {
        let key = members.places.status(member);
        let value = values.iter().find(|kv| kv.key == key)?;
        let plain = wire::unpack(&members.store, &members.signers, &key, &value.value).ok()?;
        // A member may only publish its own status.
        (value.value.get(..16)? == member.0).then_some(())?;
        Some((value.mod_revision, serde_json::from_slice(&plain).ok()?))
    }

    /// Whether this host's audit log still has the end that this status names. If that entry was pruned, the log's
    /// length decides.
    pub fn is_in_log(&self, store: &Store) -> Result<bool> {
        let there = store.lines(self.audit_entries, 1)?;
        Ok(match there.first() {
            Some((number, Some(line))) if *number == self.audit_entries => {
                hex(&audit::hash(line)) == self.audit_head
            }
            _ => store.log()?.tip.sequence >= self.audit_entries,
        })
    }
}

/// This host's status for monitoring, while another thread synchronises the host.
pub fn measured(token: &Token) -> Result<HostStatus> {
    HostStatus::of(token, &*token.store()?)
}

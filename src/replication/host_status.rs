//! The status that each host publishes in etcd for the other members, encrypted and signed like a record.

use super::checkpoint::{Checkpoint, format_digest};
use super::etcd_messages::KeyValue;
use super::membership::Membership;
use super::reencryption::ReencryptionProgress;
use super::versions::FEATURE_LEVEL;
use super::wire;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_store::Store;
use strongroom_token::Token;
use strongroom_token::audit::{self, format_audit_timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostStatus {
    /// When the status was published, by the host's own clock.
    pub time: String,
    /// The etcd revision up to which the host has applied all changes.
    pub revision: i64,
    /// The latest etcd revision at which any host wrote a record, as far as the publishing host knows.
    pub newest: i64,
    pub records: u64,
    /// The first 8 bytes, in hex, of a hash over all the host's records. Hosts that hold the same records have the same
    /// digest.
    pub digest: String,
    /// The number of records that the host has changed, but not yet sent to etcd.
    pub pending: u64,
    /// How long records currently wait in the outbox. Older builds publish none.
    pub pending_seconds: Option<u64>,
    /// The host's digest without the changes in transit, if `digest` includes some. Not every status has one.
    pub checkpoint: Option<Checkpoint>,
    pub refused: u64,
    pub last_error: String,
    /// The number of the epoch (cluster key generation) under which the host encrypts new records. The field `stale`
    /// counts its records that still use an earlier epoch.
    pub epoch: u32,
    pub stale: u64,
    /// Whether the members that follow this one should leave re-encryption to it. Missing before release 0.6.0.
    pub is_reencrypting: Option<bool>,
    /// The security policy settings from the host's configuration file, as text.
    pub policy: String,
    /// The number of entries in the host's audit log. `audit_head` is the hash of the last one.
    pub audit_entries: u64,
    pub audit_head: String,
    /// The ids of all cluster members that the host knows. Empty if the host runs a release that does not publish them.
    pub members: Vec<String>,
    /// The Strongroom version of the host's replicating process. Empty for older builds, which publish neither it nor
    /// their [`FEATURE_LEVEL`].
    pub version: String,
    pub feature_level: u32,
    /// The parts of the host's token file that are known to be damaged (`KnownDamage::parts`).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
}

impl HostStatus {
    /// Returns [`HostStatus::time`] in Unix seconds, unless it is malformed.
    pub(crate) fn unix_time(&self) -> Option<u64> {
        Some(
            humantime::parse_rfc3339(&self.time).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs(),
        )
    }

    /// Collects this host's status from its token file and configuration.
    pub fn collect(token: &Token, store: &Store) -> Result<HostStatus> {
        HostStatus::collect_during(ReencryptionProgress::default(), token, store)
    }

    pub(crate) fn collect_during(
        progress: ReencryptionProgress,
        token: &Token,
        store: &Store,
    ) -> Result<HostStatus> {
        let epoch = store.ring().current_epoch();
        let (digest, records) = store.digest_summary()?;
        let log = store.audit_log_end()?.tip;
        Ok(HostStatus {
            time: format_audit_timestamp(SystemTime::now()),
            revision: store.position()?.revision,
            records,
            digest: format_digest(&digest),
            pending: store.count_unreplicated()?,
            epoch,
            stale: if progress.epoch == epoch {
                progress.remaining
            } else {
                store.records_needing_reencryption()?
            },
            is_reencrypting: Some(progress.is_working),
            policy: token.format_policy_settings(),
            audit_entries: log.sequence,
            audit_head: hex(&log.hash),
            members: token.members()?.iter().map(|member| member.id.to_string()).collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: FEATURE_LEVEL,
            damaged: token
                .known_damage()
                .parts()
                .into_iter()
                .filter(|(_, is_damaged)| *is_damaged)
                .map(|(name, _)| name.into())
                .collect(),
            ..HostStatus::default()
        })
    }

    /// Returns whether the host has sent all its changes, and has applied all others up to the revision `newest`.
    pub fn has_all_changes(&self, newest: i64) -> bool {
        self.pending == 0 && self.revision >= newest
    }

    /// Returns a revision and the host's digest at exactly that revision, if the status tells one.
    pub(crate) fn exact_digest(&self) -> Option<Checkpoint> {
        match self.has_all_changes(self.newest) {
            true => Some(Checkpoint { revision: self.revision, digest: self.digest.clone() }),
            false => self.checkpoint.clone(),
        }
    }

    /// Finds the status of `member` among these etcd values, and returns its etcd revision and the status. Returns
    /// `None` if it is missing or fails verification.
    pub(crate) fn find_published(
        members: &Membership<'_>,
        values: &[KeyValue],
        member: Id,
    ) -> Option<(i64, HostStatus)> {
        let key = members.etcd_keys.status_key(member);
        let value = values.iter().find(|kv| kv.key == key)?;
        let plain = wire::verify_and_decrypt(&members.store, &members.signers, &key, &value.value).ok()?;
        // A member may only publish its own status.
        (value.value.get(..16)? == member.0).then_some(())?;
        Some((value.mod_revision, serde_json::from_slice(&plain).ok()?))
    }

    /// Returns whether this host's audit log still contains the entry that was its last when this status was published.
    /// If that entry has been pruned, only checks that the log has not become shorter.
    pub(crate) fn matches_audit_log(&self, store: &Store) -> Result<bool> {
        let entries = store.audit_lines(self.audit_entries, 1)?;
        Ok(match entries.first() {
            Some((number, Some(line))) if *number == self.audit_entries => {
                hex(&audit::hash_line(line)) == self.audit_head
            }
            _ => store.audit_log_end()?.tip.sequence >= self.audit_entries,
        })
    }
}

/// Returns this host's status for monitoring, while another thread replicates the token.
pub fn current_host_status(token: &Token) -> Result<HostStatus> {
    HostStatus::collect(token, &*token.store()?)
}

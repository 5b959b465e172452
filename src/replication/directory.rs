//! Keeps this host's part of the directory up to date (`token::cluster::directory`): signs each member list, and passes
//! on the last signature of a host that is leaving. No failure here stops replication.
//!
//! Members reject the records of a removed host. So that host writes its signature next to the statuses, which every
//! member reads once a second, and they store it as a record of their own.

use super::etcd_client::{EtcdClient, EtcdError};
use super::etcd_messages::KeyValue;
use super::replica::Replica;
use super::run::AgentHooks;
use super::wire::EtcdKeys;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_store::sync_lock::MemberSyncState;
use strongroom_store::{ReadRecords, RecordHeader, RecordKind};
use strongroom_token::records::class::RecordClass;
use strongroom_token::records::directory::DirectoryEntry;
use strongroom_token::{Member, Token};
use tokio::time::{sleep, timeout};

const LEAVING_ENCRYPTION_LABEL: &str = "strongroom leaving";
/// How long a removed host tries to send its last signature, before it erases its key regardless.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What remains to be done for the directory.
#[derive(Default)]
pub(crate) struct DirectoryProgress {
    /// Whether the present member list is known to have this host's signature.
    is_signed: bool,
    /// When signing last failed.
    failed_at: Option<Instant>,
    /// The etcd revision up to which the signatures of leaving hosts have been handled.
    leaving_revision: i64,
}

impl DirectoryProgress {
    /// Notes a record that has arrived from etcd.
    pub(crate) fn observe(&mut self, header: &RecordHeader) {
        let changes_directory = match RecordClass::of(header) {
            RecordClass::Member | RecordClass::DirectoryEntry => true,
            RecordClass::Tombstone => header.is_tombstone_of(RecordKind::Member),
            RecordClass::Token
            | RecordClass::User
            | RecordClass::Auditor
            | RecordClass::Object
            | RecordClass::Restrictions
            | RecordClass::Registry
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::Epoch => false,
        };
        if changes_directory {
            self.note_members_changed();
        }
    }

    pub(crate) fn note_members_changed(&mut self) {
        (self.is_signed, self.leaving_revision) = (false, 0);
    }
}

fn leaving_prefix(keys: &EtcdKeys) -> Vec<u8> {
    [&keys.statuses_prefix()[..], b"leaving/"].concat()
}

impl Replica<'_> {
    /// Signs the member list if it may have changed. The host must have caught up.
    pub(crate) fn sign_member_list(&mut self, agent: &impl AgentHooks) {
        let DirectoryProgress { is_signed, failed_at, .. } = self.etcd.directory;
        if is_signed
            || failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL)
            || agent.lacks_member_records()
            || !self.has_majority_started()
        {
            return;
        }
        let progress = &mut self.etcd.directory;
        progress.is_signed = self.member.token.sign_member_list().inspect_err(Error::log).is_ok();
        progress.failed_at = (!progress.is_signed).then(Instant::now);
    }

    /// Returns whether more than half of the members have ever published a status. Until then, clients that accepted
    /// the list might never get beyond it, as when the second host of a cluster is approved and then fails to join.
    fn has_majority_started(&self) -> bool {
        let has_started = |member: &&Member| {
            let mut peers = self.report.condition.members.iter();
            member.id == self.member.signer.id
                || peers
                    .any(|peer| peer.id == member.id.to_string() && peer.standing != MemberSyncState::Unheard)
        };
        let members = self.member.token.members().inspect_err(Error::log).unwrap_or_default();
        2 * members.iter().filter(has_started).count() > members.len()
    }

    /// Stores the signatures of leaving hosts that are among the values under the statuses' prefix.
    pub(crate) fn accept_leaving_signatures(&mut self, statuses: &[KeyValue]) {
        let (prefix, handled) =
            (leaving_prefix(&self.member.etcd_keys), self.etcd.directory.leaving_revision);
        let new = || statuses.iter().filter(|kv| kv.key.starts_with(&prefix) && kv.mod_revision > handled);
        let accepted = new().try_for_each(|kv| {
            let plain =
                self.member.store.decrypt_from_member(LEAVING_ENCRYPTION_LABEL, None, &kv.key, &kv.value);
            match plain.and_then(|plain| DirectoryEntry::decode(&plain)) {
                Some(DirectoryEntry::List(signed)) => self.member.token.accept_leaving_signature(&signed),
                _ => Ok(()),
            }
        });
        if accepted.inspect_err(Error::log).is_ok() {
            self.etcd.directory.leaving_revision = new().map(|kv| kv.mod_revision).max().unwrap_or(handled);
        }
    }
}

/// On a host that has learned of its removal: sends the members its signature of the list without itself, and then
/// erases its key. Does nothing on any other host. If it is interrupted, the next call starts over.
///
/// A removed host cannot reach a managed etcd, so there the service's relay does this instead.
pub(crate) async fn leave_cluster(token: &Token, config: &ClusterConfig) -> Result<()> {
    if config.managed().is_some() || !token.is_leaving_cluster()? {
        return Ok(());
    }
    if let Some(signed) = token.sign_list_of_remaining_members()? {
        let (store, own) = (token.store()?, token.member_id()?.unwrap_or(Id::NONE));
        let prefix = leaving_prefix(&EtcdKeys::new(&config.prefix, store.token_id()));
        let (key, plain) =
            ([prefix, own.to_string().into_bytes()].concat(), DirectoryEntry::List(signed).encode());
        let value = store.encrypt_for_members(LEAVING_ENCRYPTION_LABEL, None, &key, &plain)?;
        let sent = timeout(LEAVING_TIMEOUT, put_with_retry(config, &key, &value)).await;
        if let Err(error) = sent.unwrap_or_else(|_| Err(EtcdError::Unavailable("no response in time".into())))
        {
            log::warn!("cluster: this host could not send its signature of the remaining members: {error}");
        }
    }
    token.erase_member_key()?;
    log::info!("cluster: this host has erased the key that it had as a member");
    Ok(())
}

async fn put_with_retry(
    config: &ClusterConfig,
    key: &[u8],
    value: &[u8],
) -> std::result::Result<(), EtcdError> {
    loop {
        match async { EtcdClient::connect(config).await?.put(key.to_vec(), value.to_vec()).await }.await {
            Err(EtcdError::Unavailable(_)) => sleep(RETRY_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}

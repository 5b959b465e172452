//! Begins a new epoch: for an officer's command, to complete a removal, or to replace an epoch that is unsafe.
//! `token::cluster::epochs` explains epochs, and `reencryption` moves the records to the new one.

use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::replica::Replica;
use super::run::AgentHooks;
use super::{block_on, recognition};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_token::{Access, Token};

/// The maximum number of attempts to start a new epoch (cluster key generation). An attempt fails if another host
/// starts one at the same time.
const MAX_ROTATE_ATTEMPTS: usize = 16;

/// How long the replication loop leaves the new epoch to a running `cluster remove`, before it starts the epoch itself.
const UNFINISHED_REMOVAL_DELAY: Duration = Duration::from_secs(3);
/// How often the replication loop checks for removals that another process has made on this host.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(900);

/// How long the other hosts leave the new epoch to the one that has made the removal.
const FOREIGN_REMOVAL_DELAY: Duration = Duration::from_secs(30);

/// Why the replication loop begins an epoch without an officer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EpochCause {
    /// A `cluster remove` on this host was interrupted, or could not reach etcd.
    OwnRemoval,
    /// The host that has removed a member is down, or has forgotten that.
    ForeignRemoval,
    Conflict,
}

impl EpochCause {
    fn find(host: &Replica<'_>, agent: &impl AgentHooks) -> Result<Option<EpochCause>> {
        let token = host.member.token;
        if token.has_unfinished_removal()? {
            return Ok(Some(EpochCause::OwnRemoval));
        }
        let cause = match host.has_epoch_conflict() {
            true => Some(EpochCause::Conflict),
            false => token.has_removed_member_in_epoch()?.then_some(EpochCause::ForeignRemoval),
        };
        // A reverted host lists removed members again, and would give them the secret.
        Ok(cause.filter(|_| agent.knows_all_removals()))
    }
}

/// Begins the epochs that no command is going to begin.
#[derive(Default)]
pub(crate) struct EpochStarter {
    last_check: Option<Instant>,
    /// The present cause, and when it was first found.
    cause: Option<(EpochCause, Instant)>,
}

impl EpochStarter {
    pub(crate) async fn begin_if_due(
        &mut self,
        host: &mut Replica<'_>,
        client: &mut EtcdClient,
        agent: &impl AgentHooks,
    ) -> std::result::Result<(), ReplicationError> {
        if self.last_check.is_some_and(|at| at.elapsed() < REMOVAL_CHECK_INTERVAL) {
            return Ok(());
        }
        self.last_check = Some(Instant::now());
        host.revoke_removed_members()?;
        let found = EpochCause::find(host, agent)?;
        self.cause.take_if(|(earlier, _)| Some(*earlier) != found);
        let Some(cause) = found else { return Ok(()) };
        let (delay, outcome) = match cause {
            EpochCause::OwnRemoval => (UNFINISHED_REMOVAL_DELAY, "completes the removal of a member"),
            EpochCause::ForeignRemoval => (FOREIGN_REMOVAL_DELAY, "completes the removal of a member"),
            EpochCause::Conflict => (UNFINISHED_REMOVAL_DELAY, "replaces the one that began twice"),
        };
        let (_, since) = self.cause.get_or_insert((cause, Instant::now()));
        if since.elapsed() >= delay {
            recognition::refresh_members_and_check_recognised(host, client).await?;
            let anonymous = Access { login: None, write: true, session: 0 };
            let is_done = |host: &Replica<'_>| Ok(EpochCause::find(host, agent)?.is_none());
            let epoch = begin_epoch(host, client, anonymous, is_done).await?;
            log::info!("cluster: epoch {epoch} {outcome}");
        }
        Ok(())
    }
}

impl Replica<'_> {
    /// Stops accepting the signatures of members that another process on this host has removed, or that another host
    /// has reported as removed. Also starts accepting those that were added in such a way.
    pub(crate) fn revoke_removed_members(&mut self) -> Result<()> {
        for member in self.member.signers.keys().copied().collect::<Vec<_>>() {
            if self.member.store.has_tombstone(member)? {
                self.revoke_member(member)?;
                self.etcd.directory.note_members_changed();
            }
        }
        self.trust_stored_members()
    }
}

/// Rotates the cluster key by starting a new epoch (key generation), and returns the epoch's number. If `remove` names
/// a member, first removes that member from the cluster. An interrupted call can be completed by repeating it.
pub fn rotate_epoch(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    remove: Option<Id>,
) -> std::result::Result<u32, ReplicationError> {
    access.login.ok_or(Error::UserNotLoggedIn)?;
    let mut host = Replica::new(token, &config.prefix)?;
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        // First check that the other members accept this host's writes. Otherwise we might remove a member, and then
        // fail to rotate the cluster key.
        recognition::refresh_members_and_check_recognised(&mut host, &mut client).await?;
        if let Some(member) = remove {
            token.remove_member(access, member)?;
            host.revoke_member(member)?;
        }
        let is_done =
            |_: &Replica<'_>| remove.map_or(Ok(false), |member| token.is_excluded_from_epoch(member));
        begin_epoch(&mut host, &mut client, access, is_done).await
    })?
}

/// Starts a new epoch, unless `is_done` finds that another host or process has started a suitable one. Returns the
/// number of the current epoch.
async fn begin_epoch(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
    access: Access<'_>,
    is_done: impl Fn(&Replica<'_>) -> Result<bool>,
) -> std::result::Result<u32, ReplicationError> {
    let token = host.member.token;
    // Hosts that see the new cluster key must already know the current members. So write the membership changes to
    // etcd first, even if the token is configured to replicate asynchronously.
    host.send_membership_changes(client).await?;
    for _ in 0..MAX_ROTATE_ATTEMPTS {
        host.read_members(client).await?;
        host.check_still_member_with_current_key()?;
        if is_done(host)? {
            return Ok(host.member.store.ring().current_epoch());
        }
        let new = token.propose_epoch(access)?;
        let put = host.encode_put(&new.row)?;
        let key = put.key.clone();
        match client.compare_and_swap(vec![put]).await? {
            Ok(_) => {
                token.store_epoch(access, &host.member.store, &new)?;
                return Ok(new.number);
            }
            // etcd already has a value for this epoch number. If another officer rotated the cluster key first, the
            // next iteration reads that epoch. If the value is not from a member, the next iteration overwrites it.
            Err(existing) => host.handle_epoch_write_conflict(&key, new.row.record.header.id, existing),
        }
    }
    Err(ReplicationError::Local(
        Error::FunctionFailed.because("cannot rotate the epoch key: other members keep starting new epochs"),
    ))
}

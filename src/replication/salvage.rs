//! Copies the changes that single members of a managed etcd have and this host lacks, before a host is removed or etcd is
//! replaced. It needs no quorum, and may run beside the replicating process.

use super::block_on;
use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::pages::{PAGE_SIZE, Paginator};
use super::replica::Replica;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use strongroom_base::error::Result;
use strongroom_model::config::ClusterConfig;
use strongroom_token::Token;

/// Applies what the etcd members at these client sockets have, and returns how many of them were read completely within
/// `time_limit` each. Returns `ActionProhibited` if this host is not a member, or finds that it was removed.
pub fn salvage_changes(
    token: &Token,
    config: &ClusterConfig,
    sockets: &[PathBuf],
    time_limit: Duration,
) -> Result<usize> {
    let mut complete = 0;
    for socket in sockets {
        // Each member gets a new replica, so that the revisions that one claims cannot hide the values of another.
        let mut host = Replica::new(token, &config.prefix)?;
        match block_on(async { tokio::time::timeout(time_limit, host.read_member_copy(socket)).await })? {
            Ok(Ok(())) => complete += 1,
            Ok(Err(ReplicationError::Local(error))) => return Err(error),
            Ok(Err(_)) | Err(_) => {}
        }
    }
    Replica::new(token, &config.prefix).map(|_| complete)
}

impl Replica<'_> {
    async fn read_member_copy(&mut self, socket: &Path) -> std::result::Result<(), ReplicationError> {
        let mut client = EtcdClient::connect_socket(socket).await?;
        client.allow_stale_reads();
        let members = client.get_prefix(&self.member.etcd_keys.members_prefix()).await?;
        let (header, position) = (members.header.unwrap_or_default(), self.etcd.position);
        let applied = if header.cluster_id == position.etcd_cluster_id { position.revision } else { 0 };
        self.read_members(&mut client).await?;
        self.check_still_member_with_current_key()?;
        let mut pages =
            Paginator::new(self.member.etcd_keys.records_prefix(), PAGE_SIZE).modified_since(applied + 1);
        while let Some(page) = pages.next_page(&mut client).await? {
            self.apply_page(page.values, &mut HashSet::new())?;
        }
        Ok(())
    }
}

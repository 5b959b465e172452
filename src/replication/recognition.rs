//! Checks that the other members recognise this host as a member. A member that does not recognise this host rejects
//! all its writes, so in that case no local write may be reported as replicated.
//!
//! Each member's status lists the members that it knows. Members that run the first release (commit 08adc2c) publish no
//! such list. For them, this module checks whether their last error message names this host as an unknown signer.

use super::error::ReplicationError;
use super::etcd_client::EtcdClient;
use super::etcd_messages::KeyValue;
use super::host_status::HostStatus;
use super::replica::Replica;
use super::versions;
use strongroom_base::error::Result;
use strongroom_base::released_words::ReleasedPhrase;
use strongroom_token::Member;

/// Returns the names of the other members that do not recognise this host. `statuses` are the members' statuses from
/// etcd.
pub(crate) fn members_rejecting_host(host: &Replica<'_>, statuses: &[KeyValue]) -> Result<Vec<String>> {
    let me = host.member.signer.id;
    // Look up the etcd revision of this host's member record. A member that has not read that far does not count as
    // rejecting this host, because it may still recognise the host later.
    let Some(recorded) = host.etcd.record_revisions.get(&me).copied().filter(|revision| *revision > 0) else {
        return Ok(Vec::new());
    };
    let (id, is_self_signed) = (me.to_string(), host.etcd.record_signers.get(&me) == Some(&me));
    let rejects_host = |status: &HostStatus| match status.members.is_empty() {
        true => is_self_signed && ReleasedPhrase::UnknownSigner(&id).is_stated_by(&status.last_error),
        false => status.revision >= recorded && !status.members.contains(&id),
    };
    let is_rejecting = |member: &Member| {
        member.id != me
            && HostStatus::find_published(&host.member, statuses, member.id)
                .is_some_and(|(_, status)| rejects_host(&status))
    };
    let members = host.member.token.members()?;
    Ok(members.into_iter().filter(is_rejecting).map(|member| member.name).collect())
}

/// Fails if any member does not recognise this host.
pub(crate) async fn check_host_is_recognised(
    host: &Replica<'_>,
    client: &mut EtcdClient,
) -> std::result::Result<(), ReplicationError> {
    let statuses = client.get_prefix(&host.member.etcd_keys.statuses_prefix()).await?;
    versions::cache_feature_levels(&host.member, &statuses.kvs);
    let rejecting = members_rejecting_host(host, &statuses.kvs)?;
    if rejecting.is_empty() { Ok(()) } else { Err(ReplicationError::NotRecognised(rejecting.join(", "))) }
}

/// Reads the current members, and fails if they would reject this host's writes. Called before this host changes the
/// membership.
pub(crate) async fn refresh_members_and_check_recognised(
    host: &mut Replica<'_>,
    client: &mut EtcdClient,
) -> std::result::Result<(), ReplicationError> {
    host.read_members(client).await?;
    host.check_still_member_with_current_key()?;
    check_host_is_recognised(host, client).await
}

//! `strongroom cluster remove|rotate`: removes a host from the cluster, or replaces the keys that encrypt replicated
//! data. Both begin a new epoch (key generation), so a removed host cannot decrypt later writes.

use super::{build_replication_error, etcd_config, map_not_a_member_error};
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, format_timestamp};
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::status::ClusterObserver;
use strongroom_replication::{ReplicationError, epochs};
use strongroom_token::Token;
use strongroom_token::store::sync_lock::MemberSyncState;

/// Returns the ID and name of the cluster member whose name or ID is `wanted`. Also finds the most recently removed
/// member, so that an interrupted removal can be repeated.
fn find_member(token: &Token, wanted: &str) -> Result<(Id, String), Failure> {
    let is_wanted = |(id, name): &(Id, String)| name == wanted || id.to_string() == wanted;
    let members = token.members()?.into_iter().map(|member| (member.id, member.name));
    let found: Vec<(Id, String)> = members.filter(is_wanted).collect();
    match <[(Id, String); 1]>::try_from(found) {
        Ok([member]) => Ok(member),
        Err(none) if none.is_empty() => {
            let removed = token.last_removed_member()?.filter(is_wanted);
            removed.ok_or_else(|| {
                Failure::new(format!("No member is called {wanted}."))
                    .next("run `strongroom cluster list` to see the members.")
            })
        }
        Err(_) => Err(Failure::new(format!("Several members are called {wanted}."))
            .next("select one by its id; `strongroom cluster list` shows the ids.")),
    }
}

fn map_rotation_error(result: Result<u32, ReplicationError>, what: &str) -> Result<u32, Failure> {
    result.map_err(|stop| match stop {
        ReplicationError::Local(error @ Error::ActionProhibited) => map_not_a_member_error(error),
        other => build_replication_error(what, other),
    })
}

/// Checks whether a cluster member may have changes that it has not replicated. If so, returns when it was last seen
/// and how many records it had not sent. Returns `None` if it is up to date or its status is unavailable.
fn find_unreplicated_changes(token: &Token, etcd: &ClusterConfig, member: Id) -> Option<(String, u64)> {
    let overview = ClusterObserver::new(token, etcd).and_then(|mut observer| observer.overview()).ok()?;
    let row = overview.members.into_iter().find(|row| row.member.id == member)?;
    let (status, heard) = (row.status?, row.seen.map_or(0, |seen| seen.heard));
    let last_seen = if heard > 0 { format_timestamp(heard) } else { status.time };
    (row.standing == Some(MemberSyncState::Silent) || status.pending > 0)
        .then_some((last_seen, status.pending))
}

pub(crate) fn remove_member(context: &mut Context, name: &str) -> CommandResult {
    let etcd = etcd_config(context)?;
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let own = token.member_id()?.ok_or_else(|| map_not_a_member_error(Error::ActionProhibited))?;
    let (member, name) = find_member(token, name)?;
    if member == own {
        return Err(Failure::new("A host cannot remove itself; nothing was changed.")
            .next("ask an officer to remove this host from another member."));
    }
    let unreplicated_changes = find_unreplicated_changes(token, &etcd, member);
    let result = epochs::rotate_epoch(token, &etcd, officer.access(), Some(member));
    let what = format!(
        "{name} may already be removed, but the new epoch did not begin: repeat this command, or run `strongroom \
         cluster rotate`, to begin it."
    );
    let epoch = map_rotation_error(result, &what)?;
    // While it was a member, the removed host could have admitted other hosts, or added its own recovery key to the
    // scheduled backups. List the members and recipients so that the officer can check them.
    let members: Vec<_> = token.members()?.into_iter().map(|member| member.name).collect();
    let recipients = token.backup_schedule()?.map_or_else(Vec::new, |schedule| schedule.recipients);
    let backups = match &recipients[..] {
        [] => String::new(),
        keys => format!("\nScheduled backups are encrypted for: {}.", keys.join(", ")),
    };
    let lost = unreplicated_changes.as_ref().map_or_else(String::new, |(last_seen, unsent)| {
        let unsent = if *unsent > 0 { format!(", nor {unsent} earlier records") } else { String::new() };
        format!(
            "\nNo other member has the changes made on {name} after {last_seen}{unsent}. To keep them, create a \
             backup there, and merge it here: `strongroom backup restore FILE --merge`."
        )
    });
    let sentence = format!(
        "{name} is no longer a member; epoch {epoch} begins, and that host's keys cannot decrypt anything written \
         from now on.{lost}\nNext: revoke its etcd certificate and delete its etcd user. The agents re-encrypt \
         everything; `strongroom cluster status` shows their progress.\nIf the host was compromised, check that \
         you recognise every recipient of the new secrets. Members: {}.{backups}",
        members.join(", ")
    );
    let data = json!({
        "name": name, "peer": member.to_string(), "epoch": epoch, "members": members, "backup_recipients": recipients,
        "last_seen": unreplicated_changes.as_ref().map(|(last_seen, _)| last_seen),
        "unsent_records": unreplicated_changes.as_ref().map(|(_, unsent)| unsent),
    });
    Ok(Output::message(sentence, data))
}

pub(crate) fn rotate_epoch(context: &mut Context) -> CommandResult {
    let etcd = etcd_config(context)?;
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let epoch = map_rotation_error(
        epochs::rotate_epoch(token, &etcd, officer.access(), None),
        "The new epoch did not begin.",
    )?;
    let sentence = format!(
        "Epoch {epoch} begins. The agents re-encrypt everything; `strongroom cluster status` shows their \
         progress."
    );
    Ok(Output::message(sentence, json!({ "epoch": epoch })))
}

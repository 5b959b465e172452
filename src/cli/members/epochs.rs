//! `strongroom cluster remove|rotate`: removes a host from the cluster, or replaces the keys that encrypt replicated
//! data. Both begin a new epoch (key generation), so a removed host cannot decrypt later writes.

use super::{build_replication_error, etcd_config, map_not_a_member_error};
use crate::confirmation::Confirmation;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, format_timestamp};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::status::{ClusterObserver, ClusterOverview};
use strongroom_replication::{ReplicationError, epochs};
use strongroom_token::cluster::majority::{QuorumReachability, quorum_reachability};
use strongroom_token::store::sync_lock::MemberSyncState;
use strongroom_token::{Access, Client, Token};

/// How long `cluster remove` waits for the members' statuses, before it removes the member on this host regardless.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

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
fn find_unreplicated_changes(overview: ClusterOverview, member: Id) -> Option<(String, u64)> {
    let row = overview.members.into_iter().find(|row| row.member.id == member)?;
    let (status, heard) = (row.status?, row.seen.map_or(0, |seen| seen.heard));
    let last_seen = if heard > 0 { format_timestamp(heard) } else { status.time };
    (row.standing == Some(MemberSyncState::Silent) || status.pending > 0)
        .then_some((last_seen, status.pending))
}

/// Reads the members' statuses, and returns them and whether etcd is unreachable. Does not try if the agent already
/// knows that it is.
fn observe_cluster(token: &Token, etcd: &ClusterConfig) -> Result<(Option<ClusterOverview>, bool), Error> {
    let is_cut_off = matches!(quorum_reachability(token.path()), QuorumReachability::Unreachable(_));
    if is_cut_off && !token.was_removed_from_cluster()? {
        return Ok((None, true));
    }
    let observer = ClusterObserver::new(token, etcd);
    let overview = observer.and_then(|observer| observer.with_time_limit(STATUS_TIMEOUT).overview()).ok();
    let is_etcd_away = overview.as_ref().is_some_and(|overview| overview.unreachable.is_some());
    Ok((overview, is_etcd_away))
}

/// Removes the member, and returns the new epoch. The inner error means that the member is removed on this host, but the
/// epoch has not begun.
fn remove_and_rotate(
    token: &Token,
    etcd: &ClusterConfig,
    access: Access<'_>,
    member: Id,
    is_etcd_away: bool,
) -> Result<Result<u32, ReplicationError>, Failure> {
    // With etcd, `rotate_epoch` first checks that this host is still a member itself.
    if is_etcd_away {
        token.remove_member(access, member)?;
    }
    match epochs::rotate_epoch(token, etcd, access, Some(member)) {
        Err(stop @ ReplicationError::Etcd(_)) => {
            token.remove_member(access, member)?;
            Ok(Err(stop))
        }
        result => {
            let what = "The member may already be removed, but the new epoch did not begin: repeat this command, or \
                        run `strongroom cluster rotate`, to begin it.";
            map_rotation_error(result, what).map(Ok)
        }
    }
}

/// Returns the sorted names of the clients that `host` invited. With `None`, of those for which that host is unknown.
fn list_clients_invited_by(clients: &[Client], host: Option<Id>) -> Vec<&str> {
    let invited = clients.iter().filter(|client| client.invited_by == host);
    let mut names: Vec<_> = invited.map(|client| client.name.as_str()).collect();
    names.sort_unstable();
    names
}

/// Formats a line that lists names, or nothing if there are none.
fn format_list_line(heading: &str, names: &[impl std::borrow::Borrow<str>]) -> String {
    if names.is_empty() { String::new() } else { format!("\n{heading}: {}.", names.join(", ")) }
}

pub(crate) fn remove_member(context: &mut Context, name: &str) -> CommandResult {
    let etcd = etcd_config(context)?;
    let officer = context.log_in_officer(false)?;
    remove_member_as(context.require_ready_token()?, &etcd, officer.access(), name)
}

/// Removes the member with this name or id, for an officer who is logged in.
pub(super) fn remove_member_as(
    token: &Token,
    etcd: &ClusterConfig,
    access: Access<'_>,
    name: &str,
) -> CommandResult {
    let own = token.member_id()?.ok_or_else(|| map_not_a_member_error(Error::ActionProhibited))?;
    let (member, name) = find_member(token, name)?;
    if member == own {
        return Err(Failure::new("A host cannot remove itself; nothing was changed.")
            .next("ask an officer to remove this host from another member."));
    }
    let (overview, is_etcd_away) = observe_cluster(token, etcd)?;
    let unreplicated_changes = overview.and_then(|overview| find_unreplicated_changes(overview, member));
    let epoch = remove_and_rotate(token, etcd, access, member, is_etcd_away)?;
    let confirmation = Confirmation::wait(&Ok(()), || token.unconfirmed_members())?;
    let outcome = match &epoch {
        Ok(epoch) => format!(
            "{name} is no longer a member; epoch {epoch} begins, and that host's keys cannot decrypt anything \
             written from now on."
        ),
        Err(_) => format!("{name} is no longer a member for this host."),
    };
    let keep =
        "To keep them, create a backup there, and merge it here: `strongroom backup restore FILE --merge`.";
    let lost = match &unreplicated_changes {
        Some((last_seen, unsent)) => {
            let unsent = if *unsent > 0 { format!(", nor {unsent} earlier records") } else { String::new() };
            format!("\nNo other member has the changes made on {name} after {last_seen}{unsent}. {keep}")
        }
        None if is_etcd_away => format!("\n{name} may have changes that no other member has. {keep}"),
        None => String::new(),
    };
    // While it was a member, the removed host could have admitted other hosts and clients, or added its own recovery
    // key to the scheduled backups. List them, so that the officer can check them.
    let members: Vec<_> = token.members()?.into_iter().map(|member| member.name).collect();
    let recipients = token.backup_schedule()?.map_or_else(Vec::new, |schedule| schedule.recipients);
    let clients = token.clients()?;
    let [invited, unknown] = [Some(member), None].map(|host| list_clients_invited_by(&clients, host));
    let lists = [
        format_list_line("Scheduled backups are encrypted for", &recipients),
        format_list_line(&format!("Clients that {name} invited or enrolled"), &invited),
        format_list_line("Clients for which the enrolling host is unknown", &unknown),
    ];
    let sentence = format!(
        "{outcome}{lost}\nNext: stop its service (`serve`) and its agent, revoke its etcd certificate and delete its \
         etcd user. The agents re-encrypt everything; `strongroom cluster status` shows their progress.\nIf the \
         host was compromised, it has seen passwords: run `strongroom user set-password NAME --end-logins` for each \
         user. Revoke every client in `strongroom serve clients` that you do not recognise, and check that you \
         recognise every recipient of the new secrets. Members: {}.{}",
        members.join(", "),
        lists.concat()
    );
    let data = json!({
        "name": name, "peer": member.to_string(), "epoch": epoch.as_ref().ok(), "members": members,
        "backup_recipients": recipients,
        "last_seen": unreplicated_changes.as_ref().map(|(last_seen, _)| last_seen),
        "unsent_records": unreplicated_changes.as_ref().map(|(_, unsent)| unsent),
        "clients": invited, "clients_of_unknown_host": unknown,
    });
    let output = confirmation.message(sentence, data);
    match epoch {
        Ok(_) => Ok(output),
        Err(stop) => Err(Failure::new(
            "The removal is in effect on this host, but the new epoch has not begun.",
        )
        .because(stop)
        .next(
            "when etcd is reachable again, this host's agent replicates the removal and begins the epoch. \
                 Repeating this command does the same.",
        )
        .with_output(output)),
    }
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

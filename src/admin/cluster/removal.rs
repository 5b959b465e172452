//! `strongroom cluster remove`: removes a host from the cluster, and begins a new epoch (key generation), so that the host
//! cannot decrypt later writes. The removal takes effect on this host even if etcd is unreachable.
//!
//! `strongroom cluster rotate`: begins a new epoch (key generation), which replaces the keys that encrypt replicated data.

use super::etcd_report::describe_tolerance;
use super::managed_etcd::{ManagedCluster, require_original, require_removable};
use super::member_list::describe_steps_for_clients;
use super::{build_replication_error, etcd_config, map_not_a_member_error};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_base::hint::hint;
use strongroom_managed::control::ClusterView;
use strongroom_model::Id;
use strongroom_model::config::{ClusterConfig, resolve_host_name};
use strongroom_protocol::admin::confirmation::Confirmation;
use strongroom_protocol::admin::requests::cluster::{RemoveMember, RotateEpoch};
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_replication::status::{ClusterObserver, ClusterOverview};
use strongroom_replication::{ReplicationError, epochs};
use strongroom_store::sync_lock::MemberSyncState;
use strongroom_token::replica::majority::{QuorumReachability, quorum_reachability};
use strongroom_token::replica::write_fence::FENCE_DURATION;
use strongroom_token::{Access, Client, Token};

/// How long `cluster remove` waits for each answer from etcd, before it removes the member on this host regardless.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const INCOMPLETE_REMOVAL: &str = "The removal is in effect on this host, but the new epoch has not begun.";

/// A removal that has reached etcd.
struct CompletedRemoval {
    epoch: u32,
    /// The state of a managed etcd afterwards.
    view: Option<ClusterView>,
    is_etcd_replaced: bool,
}

/// An error means that the member is removed on this host, but the new epoch has not begun.
type Removal = Result<CompletedRemoval, Failure>;

/// What is known about the changes that the removed host has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainOutcome {
    /// This host has them all.
    Drained,
    /// The host was running, and may have acknowledged changes until its removal.
    NotDrained,
    /// The host does not respond, or etcd is external, so only its last status tells.
    Unreachable,
}

impl Execute<RemoveMember> for Host<'_> {
    fn execute(&mut self, request: RemoveMember) -> CommandResult {
        etcd_config(self.token.config())?;
        remove_member_as(self.token, self.access(), &request.member, request.drain.unwrap_or(true))
    }
}

/// Removes the members with this name for `--replace`, and returns their ids. With a managed etcd, it refuses to remove
/// a host that responds.
pub(super) fn replace_member(host: &Host<'_>, name: &str) -> Result<Vec<Id>, Failure> {
    let namesakes = host.token.members()?.into_iter().filter(|member| member.name == name);
    let ids: Vec<Id> = namesakes.map(|member| member.id).collect();
    replace_members(host.token, host.access(), name, &ids, |text| host.notice(text)).map(|()| ids)
}

/// Removes some of the members with this name for `--replace`, and passes the text of each removal to `notice`.
pub fn replace_members(
    token: &Token,
    access: Access<'_>,
    name: &str,
    ids: &[Id],
    notice: impl Fn(String),
) -> Result<(), Failure> {
    let etcd = cluster_config(token)?;
    if token.member_id()?.is_some_and(|own| ids.contains(&own)) {
        return Err(failure!("This host is {name}, and cannot replace itself; nothing was changed.")
            .hint("run this command on another member."));
    }
    if !ids.is_empty() && token.registry()?.quorum.is_some() {
        return Err(Failure::new(
            "--replace combines two acts, and the officers' quorum approves one at a time; nothing was changed.",
        )
        .hint(hint!(
            "begin with `strongroom quorum request cluster remove {name}`, and then admit the new host without --replace.",
            name
        )));
    }
    if let Some(cluster) = ManagedCluster::of(token, etcd).filter(|_| !ids.is_empty()) {
        let responds =
            |view: &ClusterView| ids.iter().filter_map(|id| view.host(*id)).any(|host| host.responds);
        let view = cluster.view_after_grace_period(responds)?;
        if responds(&view) {
            return Err(failure!("{name} still responds, so it was not replaced; nothing was changed.")
                .hint(hint!(
                    "invite the new host under another name, or first run `strongroom cluster remove {name}`.",
                    name
                )));
        }
        ids.iter().try_for_each(|id| require_removable(&view, *id))?;
    }
    for id in ids {
        let removed = remove_member_as(token, access, &id.to_string(), true)?;
        notice(String::from_utf8_lossy(&removed.render_text()).trim_end().to_owned());
    }
    Ok(())
}

fn cluster_config(token: &Token) -> Result<&ClusterConfig, Failure> {
    token.config().cluster.as_ref().ok_or_else(|| map_not_a_member_error(Error::ActionProhibited))
}

/// Removes the member with this name or id, for an officer who is logged in.
fn remove_member_as(token: &Token, access: Access<'_>, name: &str, may_drain: bool) -> CommandResult {
    let etcd = cluster_config(token)?;
    let own = token.member_id()?.ok_or_else(|| map_not_a_member_error(Error::ActionProhibited))?;
    let (member, name) = find_member(token, name)?;
    if member == own {
        return Err(Failure::new("A host cannot remove itself; nothing was changed.")
            .hint("ask an officer to remove this host from another member."));
    }
    token.check_member_removal(access, member)?;
    let (overview, is_etcd_away) = observe_cluster(token, etcd)?;
    let (removal, drain) = match ManagedCluster::of(token, etcd) {
        Some(cluster) => remove_from_managed_etcd(token, &cluster, access, member, may_drain)?,
        None => {
            (remove_from_external_etcd(token, etcd, access, member, is_etcd_away)?, DrainOutcome::Unreachable)
        }
    };
    let unreplicated_changes = overview
        .filter(|_| drain != DrainOutcome::Drained)
        .and_then(|overview| find_unreplicated_changes(overview, member));
    let confirmation = Confirmation::wait(&Ok(()), || token.unconfirmed_members())?;
    let completed = removal.as_ref().ok();
    let mut text = describe_outcome(&name, completed);
    text += &describe_lost_changes(&name, unreplicated_changes.as_ref(), drain, is_etcd_away);
    text += match etcd.managed() {
        Some(_) => "\nNext: stop and disable its service, if it still runs.",
        None => {
            "\nNext: stop its service (`serve`) and its agent, revoke its etcd certificate and delete its etcd user."
        }
    };
    text += " The members re-encrypt everything; `strongroom cluster status` shows their progress.";
    let (checklist, mut data) = describe_checklist(token, member, &name)?;
    text += &checklist;
    data["epoch"] = json!(completed.map(|removal| removal.epoch));
    data["drained"] = json!(drain == DrainOutcome::Drained);
    data["last_seen"] = json!(unreplicated_changes.as_ref().map(|(last_seen, _)| last_seen));
    data["unsent_records"] = json!(unreplicated_changes.as_ref().map(|(_, unsent)| unsent));
    if let Some(CompletedRemoval { view: Some(view), is_etcd_replaced, .. }) = completed {
        let (steps_for_clients, line) = describe_steps_for_clients(token, view);
        text += &steps_for_clients;
        data["tolerated_failures"] = json!(view.tolerated_failures());
        data["etcd_replaced"] = json!(is_etcd_replaced);
        data["line"] = json!(line);
    }
    let output = confirmation.message(text, data);
    match removal {
        Ok(_) => Ok(output),
        Err(failure) => Err(failure.with_output(output)),
    }
}

fn remove_from_managed_etcd(
    token: &Token,
    cluster: &ManagedCluster<'_>,
    access: Access<'_>,
    member: Id,
    may_drain: bool,
) -> Result<(Removal, DrainOutcome), Failure> {
    let (view, began) = (cluster.view(), Instant::now());
    let (mut drain, mut had_quorum) = (DrainOutcome::Unreachable, false);
    // Catch up first, because the member's changes are rejected from the removal on.
    if let Ok(view) = view {
        // Any member can call this host a copy, and a compromised one must not prevent its own removal.
        if may_drain {
            require_original(&view)?;
        }
        if view.host(member).is_some_and(|host| host.responds) {
            let is_drained = may_drain && view.has_quorum && cluster.drain(member);
            drain = if is_drained { DrainOutcome::Drained } else { DrainOutcome::NotDrained };
        }
        if may_drain {
            cluster.move_leadership_from(&view, member);
        }
        had_quorum = cluster.salvage(&view, STATUS_TIMEOUT)? && view.has_quorum;
    }
    token.remove_member(access, member).map_err(map_not_a_member_error)?;
    let announced = cluster.announce_removals();
    // The member accepts changes again after its fence. Records that it has restored keep their authors, so only the
    // salvage covers them.
    if drain == DrainOutcome::Drained
        && (!had_quorum || announced.is_err() || began.elapsed() >= FENCE_DURATION)
    {
        drain = DrainOutcome::NotDrained;
    }
    let complete = || {
        announced?;
        let is_etcd_replaced = cluster.restore_quorum_without(member, had_quorum)?;
        let epoch = cluster.begin_epoch(access, member)?;
        Ok(CompletedRemoval { epoch, view: Some(cluster.wait_for_voters()?), is_etcd_replaced })
    };
    Ok((complete().map_err(|failure: Failure| failure.because(INCOMPLETE_REMOVAL)), drain))
}

fn remove_from_external_etcd(
    token: &Token,
    etcd: &ClusterConfig,
    access: Access<'_>,
    member: Id,
    is_etcd_away: bool,
) -> Result<Removal, Failure> {
    // With etcd, `rotate_epoch` first checks that this host is still a member itself.
    if is_etcd_away {
        token.remove_member(access, member)?;
    }
    match epochs::rotate_epoch(token, etcd, access, Some(member)) {
        Err(stop @ ReplicationError::Etcd(_)) => {
            token.remove_member(access, member)?;
            Ok(Err(Failure::new(INCOMPLETE_REMOVAL).because(stop).hint(
                "when etcd is reachable again, this host's agent replicates the removal and begins the epoch. \
                 Repeating this command does the same.",
            )))
        }
        result => {
            let what = "The member may already be removed, but the new epoch did not begin: repeat this command, or \
                        run `strongroom cluster rotate`, to begin it.";
            let epoch = map_rotation_error(result, what)?;
            Ok(Ok(CompletedRemoval { epoch, view: None, is_etcd_replaced: false }))
        }
    }
}

/// Returns the ID and name of the cluster member whose name or ID is `wanted`. Also finds the most recently removed
/// member, so that an interrupted removal can be repeated.
fn find_member(token: &Token, wanted: &str) -> Result<(Id, String), Failure> {
    let members: Vec<_> = token.members()?.into_iter().map(|member| (member.id, member.name)).collect();
    let removed = token.last_removed_member()?;
    let known = members.iter().chain(&removed).flat_map(|(id, name)| [id.to_string(), name.clone()]);
    let wanted = resolve_host_name(wanted, known);
    let is_wanted = |(id, name): &(Id, String)| *name == wanted || id.to_string() == wanted;
    let found: Vec<(Id, String)> = members.into_iter().filter(is_wanted).collect();
    match <[(Id, String); 1]>::try_from(found) {
        Ok([member]) => Ok(member),
        Err(none) if none.is_empty() => removed.filter(is_wanted).ok_or_else(|| {
            failure!("No member is called {wanted}.")
                .hint("run `strongroom cluster list` to see the members.")
        }),
        Err(_) => Err(failure!("Several members are called {wanted}.")
            .hint("select one by its id; `strongroom cluster list` shows the ids.")),
    }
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
    let overview = observer
        .and_then(|observer| observer.with_time_limit(STATUS_TIMEOUT).overview())
        .inspect_err(Error::log)
        .ok();
    let is_etcd_away = overview.as_ref().is_some_and(|overview| overview.unreachable.is_some());
    Ok((overview, is_etcd_away))
}

fn describe_outcome(name: &str, removal: Option<&CompletedRemoval>) -> String {
    let Some(CompletedRemoval { epoch, view, is_etcd_replaced }) = removal else {
        return format!("{name} is no longer a member for this host.");
    };
    let mut text = format!(
        "{name} is no longer a member; epoch {epoch} begins, and that host's keys cannot decrypt anything written \
         from now on."
    );
    if *is_etcd_replaced {
        text +=
            "\nThe remaining voters were no majority, so this host has started a new etcd from its token.";
    }
    text.extend(view.iter().map(|view| format!("\n{}", describe_tolerance(view))));
    text
}

fn describe_lost_changes(
    name: &str,
    unreplicated: Option<&(String, u64)>,
    drain: DrainOutcome,
    is_etcd_away: bool,
) -> String {
    let keep =
        "To keep them, create a backup there, and merge it here: `strongroom backup restore FILE --merge`.";
    match unreplicated {
        Some((last_seen, unsent)) => {
            let unsent = if *unsent > 0 { format!(", nor {unsent} earlier records") } else { String::new() };
            format!("\nNo other member has the changes made on {name} after {last_seen}{unsent}. {keep}")
        }
        None if drain == DrainOutcome::Drained => {
            format!("\n{name} was drained first: this host has every change that it acknowledged.")
        }
        None if is_etcd_away || drain == DrainOutcome::NotDrained => {
            format!("\n{name} may have changes that no other member has. {keep}")
        }
        None => String::new(),
    }
}

/// Lists what the officer should check, as text and as JSON. While it was a member, the removed host could have admitted
/// other hosts and clients, or added its own recovery key to the scheduled backups.
fn describe_checklist(token: &Token, member: Id, name: &str) -> Result<(String, Value), Failure> {
    let members: Vec<_> = token.members()?.into_iter().map(|member| member.name).collect();
    let recipients = token.backup_schedule()?.map_or_else(Vec::new, |schedule| schedule.recipients);
    let clients = token.clients()?;
    let [invited, unknown] = [Some(member), None].map(|host| list_clients_invited_by(&clients, host));
    let lists = [
        format_list_line("Scheduled backups are encrypted for", &recipients),
        format_list_line(&format!("Clients that {name} invited or enrolled"), &invited),
        format_list_line("Clients for which the enrolling host is unknown", &unknown),
    ];
    let text = format!(
        "\nIf the host was compromised, it has seen passwords: run `strongroom user set-password NAME --end-logins` for \
         each user. Revoke every client in `strongroom serve clients` that you do not recognise, and check that you \
         recognise every recipient of the new secrets. Members: {}.{}",
        members.join(", "),
        lists.concat()
    );
    let data = json!({
        "name": name, "peer": member.to_string(), "members": members, "backup_recipients": recipients,
        "clients": invited, "clients_of_unknown_host": unknown,
    });
    Ok((text, data))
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

pub(super) fn map_rotation_error(result: Result<u32, ReplicationError>, what: &str) -> Result<u32, Failure> {
    result.map_err(|stop| match stop {
        ReplicationError::Local(error) if error == Error::ActionProhibited => map_not_a_member_error(error),
        other => build_replication_error(what, other),
    })
}

impl Execute<RotateEpoch> for Host<'_> {
    fn execute(&mut self, _: RotateEpoch) -> CommandResult {
        let etcd = etcd_config(self.token.config())?;
        let epoch = map_rotation_error(
            epochs::rotate_epoch(self.token, etcd, self.access(), None),
            "The new epoch did not begin.",
        )?;
        let sentence = format!(
            "Epoch {epoch} begins. The members re-encrypt everything; `strongroom cluster status` shows their \
         progress."
        );
        Ok(Output::message(sentence, json!({ "epoch": epoch })))
    }
}

//! The requests of `strongroom cluster`, and the parts of them that the commands of a host share.

pub mod etcd_report;
mod faults;
mod invite;
pub mod managed_etcd;
mod member_list;
pub mod namesakes;
mod recover;
pub mod removal;
mod report;
mod status;
mod verify;

use crate::{CommandResult, Execute, Failure, Host, Output};
use serde::Serialize;
use strongroom_base::error::{Code, Error};
use strongroom_model::config::{ClusterConfig, SlotConfig};
use strongroom_protocol::admin::outdated::{OutdatedMembers, Risk};
use strongroom_protocol::admin::requests::cluster::{ListMembers, ListOutdatedMembers};
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_replication::{ReplicationError, join, versions};
use strongroom_token::cluster::invitations::OpenInvitation;
use strongroom_token::{JoinRequest, Token};

/// Returns the etcd settings of this slot.
pub fn etcd_config(slot: &SlotConfig) -> Result<&ClusterConfig, Failure> {
    slot.cluster.as_ref().ok_or_else(|| {
        Failure::new("No etcd is configured for this slot.").hint(
            "on the host, run `strongroom cluster create`, or join a cluster with the line that `cluster invite` prints there. For an \
             etcd of your own, add a [slot.cluster] section as examples/external-etcd/README.md describes.",
        )
    })
}

/// Converts a replication error into a CLI error. `what` is the main message, and the replication error is shown as its
/// cause.
pub fn build_replication_error(what: &str, stop: ReplicationError) -> Failure {
    match stop {
        ReplicationError::Local(error) => Failure::new(what).because(error.meaning()).hint(error.remedy()).caused_by(error),
        ReplicationError::Etcd(fault) => Failure::new(what)
            .because(fault)
            .hint("`strongroom cluster status` shows the state of etcd. With an etcd of your own, also check [slot.cluster] in the configuration."),
        ReplicationError::Removed
        | ReplicationError::NotRecognised(_)
        | ReplicationError::WrongEpoch(..)
        | ReplicationError::WrongCluster(_) => Failure::new(what).because(stop),
    }
}

pub fn map_not_a_member_error(error: Error) -> Failure {
    error.explain(|code| match code {
        Code::ActionProhibited => Failure::new(
            "This token is not a member of a cluster, or was removed from its cluster.",
        )
        .hint("`strongroom cluster create` starts a cluster with a token that was never in one (`cluster init` does with an \
             etcd of your own). A removed host must join again, with a slot that has no token."),
        _ => code.into(),
    })
}

pub fn name_or_hostname(name: Option<String>) -> String {
    let of_host = || std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.unwrap_or_else(|| of_host().trim().to_owned())
}

/// Returns the members that run an outdated release, as this host saw them last. It never waits for etcd.
fn find_outdated_members(token: &Token) -> OutdatedMembers {
    let find_below = |level| {
        token
            .config()
            .cluster
            .as_ref()
            .and_then(|_| versions::outdated(token, level).ok())
            .unwrap_or_default()
    };
    let versions::MembersBelowLevel { older, unknown } = find_below(versions::REVOCATION_LEVEL);
    OutdatedMembers { older, unknown, ignoring_usages: find_below(versions::WITHDRAWN_USAGES_LEVEL).older }
}

impl Host<'_> {
    /// Adds a warning to the output of a request that ends logins, if some members may not end them.
    pub(crate) fn warn_about_outdated_members(&self, output: Output) -> Output {
        find_outdated_members(self.token).warn(Risk::ActiveLogins, output, |text| self.notice(text))
    }
}

impl Execute<ListOutdatedMembers> for Host<'_> {
    fn execute(&mut self, _: ListOutdatedMembers) -> Result<OutdatedMembers, Failure> {
        Ok(find_outdated_members(self.token))
    }
}

impl Execute<ListMembers> for Host<'_> {
    fn execute(&mut self, _: ListMembers) -> CommandResult {
        list_members(self)
    }
}

#[derive(Serialize)]
struct MemberRow {
    name: String,
    state: &'static str,
    fingerprint: String,
    #[serde(rename = "peer")]
    id: String,
}

fn list_members(host: &Host<'_>) -> CommandResult {
    let (token, etcd_config) = (host.token, etcd_config(host.token.config())?);
    let members = token.members()?;
    let known: Vec<_> = members.iter().map(|member| member.id).collect();
    let mut rows: Vec<MemberRow> = members
        .into_iter()
        .map(|member| MemberRow {
            state: "member",
            id: member.id.to_string(),
            name: member.name,
            fingerprint: String::new(),
        })
        .collect();
    // A managed etcd has no join requests, so its members can be listed without a quorum.
    let join_requests =
        etcd_config.external().map_or(Ok(Vec::new()), |_| join::list_pending_join_requests(etcd_config));
    let join_requests = join_requests
        .map_err(|stop| build_replication_error("The join requests could not be read.", stop))?;
    rows.extend(join_requests.into_iter().map(|request: JoinRequest| MemberRow {
        state: if known.contains(&request.member.id) { "asks again" } else { "asks to join" },
        fingerprint: request.fingerprint(),
        id: request.member.id.to_string(),
        name: request.member.name,
    }));
    namesakes::describe_namesakes(token, etcd_config).into_iter().for_each(|text| host.notice(text));
    Ok(add_invitations(Output::rows("members", rows), token.open_invitations()?))
}

#[derive(Serialize)]
struct InvitationRow {
    invited: String,
    by: String,
    at: String,
    until: String,
}

/// Adds a table of the open invitations, if there are any.
fn add_invitations(members: Output, invitations: Vec<OpenInvitation>) -> Output {
    if invitations.is_empty() {
        return members;
    }
    let row = |OpenInvitation { name, expires, officer, host }| InvitationRow {
        invited: name,
        by: officer,
        at: host,
        until: format_timestamp(expires),
    };
    let invitations = Output::rows("invitations", invitations.into_iter().map(row).collect());
    let text = [members.render_text(), invitations.render_text()].join(&b'\n');
    Output::bytes(text, members.with("invitations", invitations.data()["invitations"].clone()).data())
}

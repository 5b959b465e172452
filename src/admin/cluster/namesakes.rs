//! Members that share a name, as when a machine was rebuilt and joined again before its predecessor was removed.

use super::report::MemberState;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::status::ClusterObserver;
use strongroom_token::{Member, Token};

/// How long to wait for the members' statuses.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the other members that have this one's name.
pub fn find_namesakes<'a>(members: &'a [Member], of: &'a Member) -> impl Iterator<Item = &'a Member> {
    members.iter().filter(|other| other.name == of.name && other.id != of.id)
}

/// Returns a warning that tells the members with a shared name apart by their state, if there are any.
pub(super) fn describe_namesakes(token: &Token, etcd: &ClusterConfig) -> Option<String> {
    let members = token.members().inspect_err(Error::log).ok()?;
    let has_namesake = |member: &Member| find_namesakes(&members, member).next().is_some();
    members.iter().find(|member| has_namesake(member))?;
    let overview = ClusterObserver::new(token, etcd).ok()?.with_time_limit(STATUS_TIMEOUT).overview().ok()?;
    let rows = overview.members.iter().filter(|row| has_namesake(&row.member));
    let rows = rows.map(|row| {
        format!("{} {} ({})", row.member.name, row.member.id, MemberState::of(&overview, row).text())
    });
    Some(format!(
        "Warning: several members have the same name: {}. If one of them is gone for good, remove it with `strongroom \
         cluster remove ID`.",
        rows.collect::<Vec<_>>().join(", ")
    ))
}

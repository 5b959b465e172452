//! Finds out whether the other members know this host as one of them. A member that does not know it refuses all that it
//! writes. Then nothing written here may count as done by the cluster.
//!
//! Each member lists in its status the members it knows. Members with the first release (08adc2c) list none. Instead,
//! their last error names the host that they refused last.

use super::engine::Engine;
use super::etcd::KeyValue;
use super::host_status::HostStatus;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::versions;
use super::wire::Refusal;
use strongroom_base::error::Result;
use strongroom_token::Member;

/// The names of the other members that do not know this host. `statuses`: the status of each member, as etcd has it.
pub fn strangers_to(host: &ThisHost<'_>, statuses: &[KeyValue]) -> Result<Vec<String>> {
    let me = host.member.signer.id;
    // A member that has not read this host's own record yet may still learn of this host.
    let Some(recorded) = host.etcd.known.get(&me).copied().filter(|revision| *revision > 0) else {
        return Ok(Vec::new());
    };
    let (refused, by_itself) = (Refusal::Stranger(me).to_string(), host.etcd.vouchers.get(&me) == Some(&me));
    let is_stranger_to = |status: &HostStatus| match status.members.is_empty() {
        true => by_itself && status.last_error.contains(&refused),
        false => status.revision >= recorded && !status.members.contains(&me.to_string()),
    };
    let says_so = |member: &Member| {
        member.id != me
            && HostStatus::published(&host.member, statuses, member.id)
                .is_some_and(|(_, status)| is_stranger_to(&status))
    };
    let members = host.member.token.members()?;
    Ok(members.into_iter().filter(says_so).map(|member| member.name).collect())
}

/// Fails when a member does not know this host.
pub async fn check(host: &ThisHost<'_>, engine: &mut Engine) -> std::result::Result<(), Stop> {
    let statuses = engine.all(&host.member.places.statuses()).await?;
    versions::remember(&host.member, &statuses.kvs);
    let strangers = strangers_to(host, &statuses.kvs)?;
    if strangers.is_empty() { Ok(()) } else { Err(Stop::Stranger(strangers.join(", "))) }
}

/// Called before this host writes about members. Reads who is a member, and fails if others would refuse the change.
pub async fn check_members(host: &mut ThisHost<'_>, engine: &mut Engine) -> std::result::Result<(), Stop> {
    host.read_members(engine).await?;
    host.check_epoch()?;
    check(host, engine).await
}

//! Checks that the other members accept this host as a member. A member that does not rejects all its writes, so no
//! local write may then be reported as replicated.
//!
//! Each member lists the members that it knows in its status. Members that run the first release (08adc2c) list none;
//! instead, their last error names the host that they last rejected.

use super::engine::Engine;
use super::etcd::KeyValue;
use super::host_status::HostStatus;
use super::stop::Stop;
use super::this_host::ThisHost;
use super::versions;
use super::wire::Refusal;
use strongroom_base::error::Result;
use strongroom_token::Member;

/// Returns the names of the other members that do not recognise this host. `statuses` are the members' statuses from
/// etcd.
pub fn strangers_to(host: &ThisHost<'_>, statuses: &[KeyValue]) -> Result<Vec<String>> {
    let me = host.member.signer.id;
    // A member that has not read this host's member record yet may still come to recognise it.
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

/// Fails if any member does not recognise this host.
pub async fn check(host: &ThisHost<'_>, engine: &mut Engine) -> std::result::Result<(), Stop> {
    let statuses = engine.all(&host.member.places.statuses()).await?;
    versions::remember(&host.member, &statuses.kvs);
    let strangers = strangers_to(host, &statuses.kvs)?;
    if strangers.is_empty() { Ok(()) } else { Err(Stop::Stranger(strangers.join(", "))) }
}

/// Reads the current members, and fails if they would reject this host's writes. Called before this host changes the
/// membership.
pub async fn check_members(host: &mut ThisHost<'_>, engine: &mut Engine) -> std::result::Result<(), Stop> {
    host.read_members(engine).await?;
    host.check_epoch()?;
    check(host, engine).await
}

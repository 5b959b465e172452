//! Sends the requests about a key's openings to every host, because each has its own.

use crate::context::{Context, TargetHost};
use crate::output::Failure;
use strongroom_model::token::{Handle, HostsInfo};
use strongroom_protocol::admin::requests::openings::{ListOpenings, OpeningView};

/// Returns every host of the slot, or the one that `--member` names.
pub(super) fn find_key_hosts(context: &mut Context) -> Result<Vec<TargetHost>, Failure> {
    let hosts = TargetHost::all(context)?;
    Ok(if hosts.len() < 2 { vec![TargetHost::current(context)?] } else { hosts })
}

/// Returns the names of the cluster's members that are not among `hosts`.
pub(super) fn list_other_members(
    context: &mut Context,
    hosts: &[TargetHost],
) -> Result<Vec<String>, Failure> {
    let HostsInfo { name, names, .. } = context.session()?.hosts()?;
    let is_asked = |other: &String| {
        hosts.iter().any(|host| host.member.as_ref().and_then(|one| one.name.as_ref()) == Some(other))
    };
    Ok(names.into_iter().flatten().filter(|other| *other != name && !is_asked(other)).collect())
}

/// What the hosts say about a closed key's openings.
pub(super) struct KnownOpenings {
    pub(super) openings: Vec<OpeningView>,
    /// The hosts that were not asked, or did not answer.
    pub(super) missing_hosts: Vec<String>,
}

/// Asks the hosts for a closed key's openings. Returns `None` if none can tell. The caller is logged in.
pub(super) fn list_openings(context: &mut Context, key: Handle) -> Result<Option<KnownOpenings>, Failure> {
    if context.remote_slot()?.is_none() {
        return Ok(None);
    }
    // Without the password, as in interactive mode, each other host would need a prompt.
    let has_password = context.authorize::<ListOpenings>(false).is_ok_and(|login| login.password.is_some());
    let hosts = if has_password || !context.interactive {
        find_key_hosts(context)?
    } else {
        vec![TargetHost::current(context)?]
    };
    let mut openings = None::<Vec<_>>;
    let mut missing_hosts = list_other_members(context, &hosts)?;
    for host in hosts {
        match host.ask(context, |context| context.administer(ListOpenings { key })) {
            Ok(listed) => openings.get_or_insert_default().extend(listed),
            Err(failure) => {
                failure.log();
                missing_hosts.extend(host.name());
            }
        }
    }
    Ok(openings.map(|openings| KnownOpenings { openings, missing_hosts }))
}

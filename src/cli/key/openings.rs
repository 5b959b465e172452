//! Sends the requests about a key's openings to every host, because each has its own.

use crate::context::{Context, MemberHost};
use crate::output::Failure;
use strongroom_client::admin::Placement;
use strongroom_client::admin::requests::openings::{ListOpenings, OpeningView};
use strongroom_model::token::{Handle, HostsInfo};

/// A connection to one host, which stays open as long as this value.
pub(super) struct KeyHost(Option<MemberHost>);

impl KeyHost {
    /// Returns every host of the slot, or the one that `--member` names.
    pub(super) fn all(context: &mut Context) -> Result<Vec<KeyHost>, Failure> {
        let has_choice =
            context.options.at_member.is_none() && context.remote_slot()?.is_some_and(|slot| slot.uses_tls());
        let members = if has_choice { context.members()? } else { Vec::new() };
        if members.len() < 2 {
            return KeyHost::current(context).map(|host| vec![host]);
        }
        Ok(members.into_iter().map(|member| KeyHost(Some(member))).collect())
    }

    /// Returns the host that has the command's session, and keeps the session there.
    pub(super) fn current(context: &mut Context) -> Result<KeyHost, Failure> {
        if let Some(connection) = context.session()?.connection().filter(|_| !context.interactive) {
            connection.set_placement(Placement::Inspect(connection.place()));
        }
        Ok(KeyHost(None))
    }

    /// The host's name, if the slot has several.
    pub(super) fn name(&self) -> Option<String> {
        self.0.as_ref().map(MemberHost::label)
    }

    /// Runs `f` with all administrative requests going to this host.
    pub(super) fn ask<T>(
        &self,
        context: &mut Context,
        f: impl FnOnce(&mut Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match &self.0 {
            Some(member) => context.at_member(member, f),
            None => f(context),
        }
    }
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
        KeyHost::all(context)?
    } else {
        vec![KeyHost::current(context)?]
    };
    let (mut openings, mut missing_hosts) = (None::<Vec<_>>, Vec::new());
    if hosts.len() == 1 {
        let HostsInfo { name, names, .. } = context.session()?.hosts()?;
        missing_hosts.extend(names.into_iter().flatten().filter(|other| *other != name));
    }
    for host in hosts {
        match host.ask(context, |context| context.administer(ListOpenings { key })) {
            Ok(listed) => openings.get_or_insert_default().extend(listed),
            Err(_) => missing_hosts.extend(host.name()),
        }
    }
    Ok(openings.map(|openings| KnownOpenings { openings, missing_hosts }))
}

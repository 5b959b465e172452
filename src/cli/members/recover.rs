//! `strongroom cluster recover`: replaces a managed etcd that has lost its majority by a new one, which the remaining
//! hosts fill from their tokens.

use super::etcd_report::{describe_tolerance, generation_number};
use super::managed_etcd::{ManagedCluster, format_recover_command, list_silent_hosts};
use super::member_list::describe_steps_for_clients;
use super::{etcd_config, map_not_a_member_error};
use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, queue_notice};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_managed::control::{ClusterView, HostView};
use strongroom_model::Id;

/// How long the command reads each surviving etcd member.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Accept changes again after half of the hosts or more are lost for good. Needs an officer.
///
/// Removes the lost hosts, and starts a new etcd from this host's token. Run it on one host only: the other remaining
/// hosts follow by themselves. Changes that reached only the lost hosts are lost. Make sure that those hosts are down,
/// and not just partitioned, or they continue as a second cluster.
#[derive(clap::Args)]
pub(crate) struct Recover {
    /// The names or ids of the lost hosts. They must be exactly the members that do not respond.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    remove: Vec<String>,
    /// Replace etcd although it has a quorum, because its data is unusable.
    #[arg(long)]
    force: bool,
}

impl Run for Recover {
    fn run(&self, context: &mut Context) -> CommandResult {
        let etcd = etcd_config(context)?;
        let token = context.require_ready_token()?;
        let cluster = ManagedCluster::of(token, &etcd).ok_or_else(|| {
            Failure::new("This cluster has an external etcd, which Strongroom cannot replace; nothing was changed.")
                .next("repair etcd, or set up an empty one and run `strongroom cluster resync`; see docs/external-etcd.md.")
        })?;
        if token.member_id()?.is_none() || token.was_removed_from_cluster()? {
            return Err(map_not_a_member_error(Error::ActionProhibited));
        }
        let officer = context.log_in_officer(false)?;
        let view = cluster.view_after_grace_period(|view| {
            view.has_quorum && (!self.force || list_silent_hosts(view, None).is_empty())
        })?;
        let lost = self.check(&view)?;
        cluster.salvage(&view, SALVAGE_TIMEOUT)?;
        let ids: Vec<Id> = lost.iter().filter_map(|host| Id::parse(host.id.as_bytes())).collect();
        // A member that only etcd knew of has not been judged yet.
        if token.members()?.iter().any(|member| view.host(member.id).is_none()) {
            return Err(Failure::new("etcd had a member that this host did not know; no host was removed.")
                .next(
                    "run `strongroom cluster status` to see whether it responds, and repeat this command.",
                ));
        }
        ids.iter().try_for_each(|id| token.remove_member(officer.access(), *id))?;
        cluster.announce_removals()?;
        cluster.replace_etcd()?;
        if let Some((last, _)) = token.last_removed_member()?
            && token.has_unfinished_removal()?
        {
            cluster.begin_epoch(officer.access(), last)?;
        }
        let after = cluster.wait_for_voters()?;
        let (steps_for_clients, line) = describe_steps_for_clients(token, &after);

        let removed: Vec<&str> = lost.iter().map(|host| &*host.name).collect();
        let members: Vec<_> = token.members()?.into_iter().map(|member| member.name).collect();
        let mut text = format!(
            "The cluster has a new etcd, and accepts changes again. Members: {}.",
            members.join(", ")
        );
        if !removed.is_empty() {
            text += &format!(
                "\nRemoved: {}. Changes that reached only those hosts are lost. If one of them comes back, create a \
                 backup there, and merge it here: `strongroom backup restore FILE --merge`.",
                removed.join(", ")
            );
        }
        text += &format!("\n{}{steps_for_clients}", describe_tolerance(&after));
        let data = json!({
            "removed": removed, "members": members, "epoch": token.epoch_and_stale_record_count()?.0,
            "generation": generation_number(&after), "tolerated_failures": after.tolerated_failures(), "line": line,
        });
        Ok(Output::message(text, data))
    }
}

impl Recover {
    /// Fails unless recovery is needed, and `--remove` names exactly the hosts that do not respond. Returns those hosts.
    fn check<'a>(&self, view: &'a ClusterView) -> Result<Vec<&'a HostView>, Failure> {
        if view.has_quorum && !self.force {
            return Err(Failure::new("etcd has a quorum, so there is nothing to recover; nothing was changed.").next(
                "to remove a lost host, run `strongroom cluster remove NAME`. To replace an etcd whose data is \
                 unusable, add --force.",
            ));
        }
        let is_called = |host: &HostView, name: &String| host.name == *name || host.id == *name;
        let is_named = |host: &HostView| self.remove.iter().any(|name| is_called(host, name));
        let command = format_recover_command(view);
        if let Some(host) = view.hosts().find(|host| host.responds && is_named(host)) {
            return Err(Failure::new(format!(
                "{} responds, so it is not lost; nothing was changed.",
                host.name
            ))
            .next(format!("run {command}. You can remove {} afterwards.", host.name)));
        }
        let lost = list_silent_hosts(view, None);
        if !lost.iter().all(|host| is_named(host)) {
            let names: Vec<&str> = lost.iter().map(|host| &*host.name).collect();
            return Err(Failure::new(format!(
                "There is no response from {}, and a recovery removes every such host; nothing was changed.",
                names.join(", ")
            ))
            .next(format!("start the hosts that are down, which loses nothing. If they are lost for good, run {command}.")));
        }
        // An interrupted recovery has already removed some of the named hosts.
        for name in self.remove.iter().filter(|name| !lost.iter().any(|host| is_called(host, name))) {
            queue_notice(format!("No member is called {name}; it may have been removed before."));
        }
        Ok(lost)
    }
}

//! `strongroom cluster recover`: replaces a managed etcd that has lost its majority by a new one, which the remaining
//! hosts fill from their tokens.

use super::etcd_report::{describe_tolerance, generation_number};
use super::managed_etcd::{
    ManagedCluster, advise_recovery, format_recover_command, list_silent_hosts, require_original,
};
use super::member_list::describe_steps_for_clients;
use super::{etcd_config, map_not_a_member_error};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::hint::hint;
use strongroom_managed::control::{ClusterView, HostView};
use strongroom_model::Id;
use strongroom_model::config::resolve_host_name;
use strongroom_protocol::admin::requests::cluster::RecoverCluster;

/// How long the command reads each surviving etcd member.
const SALVAGE_TIMEOUT: Duration = Duration::from_secs(120);

impl Execute<RecoverCluster> for Host<'_> {
    fn execute(&mut self, request: RecoverCluster) -> CommandResult {
        let (token, etcd) = (self.token, etcd_config(self.token.config())?);
        let cluster = ManagedCluster::of(token, etcd).ok_or_else(|| {
            Failure::new("This cluster has an external etcd, which Strongroom cannot replace; nothing was changed.")
                .hint("repair etcd, or set up an empty one and run `strongroom cluster resync`; see examples/external-etcd/README.md.")
        })?;
        if token.member_id()?.is_none() || token.was_removed_from_cluster()? {
            return Err(map_not_a_member_error(Error::ActionProhibited));
        }
        let view = cluster.view_after_grace_period(|view| {
            view.has_quorum && (!request.force || list_silent_hosts(view, None).is_empty())
        })?;
        require_original(&view)?;
        let lost = self.check_recovery(&request, &view)?;
        cluster.salvage(&view, SALVAGE_TIMEOUT)?;
        let ids: Vec<Id> = lost.iter().filter_map(|host| Id::parse(host.id.as_bytes())).collect();
        // A member that only etcd knew of has not been judged yet.
        if token.members()?.iter().any(|member| view.host(member.id).is_none()) {
            return Err(Failure::new("etcd had a member that this host did not know; no host was removed.")
                .hint(
                    "run `strongroom cluster status` to see whether it responds, and repeat this command.",
                ));
        }
        // The members that only that host knows may have a quorum among themselves.
        if let Some(newer) = view.find_newer_list(token.member_list()?.number) {
            return Err(failure!(
                "{} has a newer member list than this host; no host was removed.",
                newer.name
            )
            .hint("run `strongroom cluster status` on that host, and recover there if it is needed."));
        }
        for warning in token.freshness().agent.into_iter().flat_map(|agent| agent.etcd_warnings) {
            self.notice(format!("Warning: {warning}. A new etcd gets the same objects, so delete some."));
        }
        if token.known_damage().fails_calls() {
            self.notice(
                "Warning: this host has damaged records, which `strongroom verify` names. Unless another survivor has them, the \
                 cluster lacks them: restore each key with `strongroom backup restore FILE --merge --only-key ID`.".to_owned(),
            );
        }
        token.begin_cluster_recovery(self.access(), &ids)?;
        cluster.announce_removals()?;
        cluster.replace_etcd()?;
        if let Some((last, _)) = token.last_removed_member()?
            && token.has_unfinished_removal()?
        {
            cluster.begin_epoch(self.access(), last)?;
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

impl Host<'_> {
    /// Fails unless recovery is needed, and `--remove` names exactly the hosts that do not respond. Returns those hosts.
    fn check_recovery<'a>(
        &self,
        request: &RecoverCluster,
        view: &'a ClusterView,
    ) -> Result<Vec<&'a HostView>, Failure> {
        if view.has_quorum && !request.force {
            return Err(Failure::new("etcd has a quorum, so there is nothing to recover; nothing was changed.").hint(
                "to remove a lost host, run `strongroom cluster remove NAME`. To replace an etcd whose data is \
                 unusable, add --force.",
            ));
        }
        let is_called = |host: &HostView, typed: &String| {
            let name = resolve_host_name(typed, view.hosts().flat_map(|host| [&host.name, &host.id]));
            host.name == name || host.id == name
        };
        let is_named = |host: &HostView| request.remove.iter().any(|name| is_called(host, name));
        let command = format_recover_command(view);
        if let Some(host) = view.hosts().find(|host| host.responds && is_named(host)) {
            return Err(failure!("{} responds, so it is not lost; nothing was changed.", host.name)
                .hint(hint!("run {command}. You can remove {name} afterwards.", command, name = host.name)));
        }
        let lost = list_silent_hosts(view, None);
        if !lost.iter().all(|host| is_named(host)) {
            let names: Vec<&str> = lost.iter().map(|host| &*host.name).collect();
            return Err(failure!(
                "There is no response from {}, and a recovery removes every such host; nothing was changed.",
                names.join(", ")
            )
            .hint(hint!(
                "start the hosts that are down, which loses nothing. {recovery}",
                recovery = advise_recovery(view)
            )));
        }
        // An interrupted recovery has already removed some of the named hosts.
        for name in request.remove.iter().filter(|name| !lost.iter().any(|host| is_called(host, name))) {
            self.notice(format!("No member is called {name}; it may have been removed before."));
        }
        Ok(lost)
    }
}

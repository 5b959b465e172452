//! `strongroom cluster migrate`: moves one host from an etcd of the operator's own to the managed etcd.
//!
//! No data is copied between the two. Each host first reads all that the old etcd has, and then sends the new one what it
//! lacks, so the new etcd has every record once the last host has moved.

use super::new_host::{self, HostArguments};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::progress::Progress;
use serde_json::json;
use strongroom_admin::cluster::managed_etcd::build_control_error;
use strongroom_admin::cluster::{build_replication_error, map_not_a_member_error};
use strongroom_base::error::Error;
use strongroom_base::hint::{Hint, hint};
use strongroom_daemon::setup::{HostSetup, WaitReason, find_own_member};
use strongroom_managed::control::ControlClient;
use strongroom_managed::peer;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::ReplicationError;
use strongroom_replication::compare::{ResyncError, resync};
use strongroom_store::sync_lock;
use strongroom_token::{Member, Token};

/// Move this host from an etcd of your own to the managed etcd. Needs no login.
///
/// Run it on one host with --first, and then on each other host. It changes the configuration, stops the agent, and
/// starts the service. An interrupted command can be run again.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Migrate {
    /// This is the first host to move: start the new etcd here.
    #[arg(long)]
    first: bool,
    /// Go on if the old etcd does not respond. Changes that no host has received from it are left behind.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: HostArguments,
}

impl Run for Migrate {
    fn run(&self, context: &mut Context) -> CommandResult {
        let mut host = new_host::prepare(context, &self.host.options())?;
        let before = host.cluster_before().cloned().ok_or_else(|| {
            let (slot, path) = (host.slot.id, host.config_path().display());
            failure!("Slot {slot} in {path} has no etcd, so there is nothing to move.").hint(
                "`strongroom cluster create` starts a new cluster. For another slot, use --slot or --config.",
            )
        })?;
        let token = context.require_ready_token()?;
        let own = find_own_member(token)?.ok_or_else(|| map_not_a_member_error(Error::ActionProhibited))?;
        let address = host.check_address(&own.name)?;
        let old_etcd = before.external().map(|_| &before);
        let is_founder = self.first && (old_etcd.is_some() || !host.has_generation(own.id)?);
        old_etcd.iter().try_for_each(|etcd| self.exchange_records(token, etcd))?;
        if old_etcd.is_some() || is_founder {
            self.check_order(token, &own)?;
        }
        if let Some(etcd) = old_etcd.filter(|_| is_founder) {
            // The other hosts find this one by the address that they receive through the old etcd.
            token.publish_address(&address, host.advertises())?;
            self.exchange_records(token, etcd)?;
        }

        host.write_configuration()?;
        host.stop_agent()?;
        if is_founder {
            host.found(own.id)?;
        }
        let started = new_host::launch(context, &mut host)?;
        let data = json!({ "name": own.name, "address": address.to_string(), "service": started.to_json() });
        if !started.is_running() {
            let sentence = format!("{} moves to the managed etcd when its service starts.", own.name);
            return Ok(Output::message(Hint::from_lines([sentence.into(), started.describe()]), data));
        }
        if self.first {
            // A program that still has the old configuration may have taken the first request.
            sync_lock::request_resync(token.path())?;
        }
        new_host::wait_until_fresh(context, &host)?;
        wait_until_sent(&host, token)?;
        let remaining = list_remaining_hosts(token)?;
        let sentence = Hint::from_lines([
            format!("{} uses the managed etcd, which has all its records.", own.name).into(),
            started.describe(),
            describe_next_step(&remaining),
        ]);
        Ok(Output::message(sentence, data).with("remaining", remaining.into()))
    }
}

impl Migrate {
    /// Reads all records from the old etcd, and sends it those that it lacks.
    fn exchange_records(&self, token: &Token, etcd: &ClusterConfig) -> Result<(), Failure> {
        let mut progress = Progress::new("records");
        let exchanged = resync(token, etcd, &mut |done, all| progress.update(done, all));
        progress.finish();
        let what = "This host could not catch up with the old etcd; its configuration was not changed.";
        let failure = match exchanged {
            Ok(_) => return Ok(()),
            Err(ResyncError::Postponed(reason)) => Failure::new(what).because(reason),
            Err(ResyncError::Stop(error @ ReplicationError::Etcd(_))) => build_replication_error(what, error),
            Err(ResyncError::Stop(error)) => return Err(build_replication_error(what, error)),
        };
        if !self.force {
            return Err(failure
                .hint("repair the old etcd. If it is lost, add --force: each host has a copy of the keys."));
        }
        failure.log();
        Ok(())
    }

    /// Checks that exactly one host is the first.
    fn check_order(&self, token: &Token, own: &Member) -> Result<(), Failure> {
        let published =
            token.published_addresses()?.into_iter().filter(|one| one.signed.host != own.signing_key);
        let addresses: Vec<_> = published.filter_map(|one| one.signed.verified()).collect();
        match (self.first, peer::find_managed_host(token.id()?, &addresses)?) {
            (true, None) | (false, Some(_)) => Ok(()),
            (true, Some(address)) => {
                Err(failure!("The host at {address} has moved already; nothing was changed.")
                    .hint("run this command without --first."))
            }
            (false, None) => {
                let tried = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                let failure = Failure::new("No member that has moved responds; nothing was changed.");
                Err(if tried.is_empty() { failure } else { failure.because(format!("Tried: {tried}.")) }.hint(
                    "on the first host to move, add --first. On the others, check that this host can connect to that \
                     one's port, and that both could reach the old etcd.",
                ))
            }
        }
    }
}

/// Waits until the new etcd has the records that it lacked when this host first read it.
fn wait_until_sent(host: &HostSetup, token: &Token) -> Result<(), Failure> {
    let store = token.store()?;
    let mark = store.outbox_mark()?;
    host.wait_until("the new etcd does not have all records of this host yet", || {
        match store
            .count_unreplicated_up_to(mark)
            .inspect_err(Error::log)
            .map_err(|error| error.meaning().to_owned())?
        {
            0 => Ok(()),
            count => Err(WaitReason { text: format!("it lacks {count} records"), shows_progress: true }),
        }
    })
}

/// Returns the names of the members that this host's service has not heard from.
fn list_remaining_hosts(token: &Token) -> Result<Vec<String>, Failure> {
    let peers = ControlClient::of_token(token.path()).view().map_err(build_control_error)?.peers;
    let mut names: Vec<_> = peers.into_iter().filter(|peer| !peer.responds).map(|peer| peer.name).collect();
    names.sort();
    Ok(names)
}

fn describe_next_step(remaining: &[String]) -> Hint {
    let restart = "Next: restart the programs on this host that open the token's file themselves.";
    match remaining {
        [] => hint!(
            "{restart} All hosts have moved: run `strongroom cluster verify` on each, then retire the old etcd.",
            restart
        ),
        _ => format!(
            "{restart} Then run `cluster migrate` on {} without delay: hosts that have not moved see no changes from \
             those that have.",
            remaining.join(", ")).into(),
    }
}

//! The subcommands of `strongroom cluster` that an officer can also run on a client.

mod other_host;
pub(crate) mod outdated;
mod status;

use crate::Run;
use crate::context::Context;
use crate::output::CommandResult;
use crate::progress::Progress;
use other_host::{administer_elsewhere, check_remote_recovery};
use std::time::Duration;
use strongroom_protocol::admin::requests::cluster::{
    InviteMember, ListMembers, MAX_INVITATION_LIFETIME, RecoverCluster, RemoveMember, RotateEpoch,
    VerifyCluster,
};
use strongroom_protocol::enrolment::join_line::JoinLine;

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    Invite(Invite),
    /// Remove a host from the cluster. Needs an officer, on a client or on a member that stays.
    ///
    /// Its writes are rejected from then on, and a new epoch begins: its keys cannot decrypt anything written later. It
    /// keeps its copy of the existing data, and continues to serve alone. A managed etcd drops the host too.
    Remove {
        /// Its name or id, as `cluster list` shows it.
        #[arg(value_name = "MEMBER")]
        member: String,
        /// Do not first ask the host to hand over its last changes, which would warn an intruder. They may be lost.
        #[arg(long)]
        no_drain: bool,
    },
    Recover(Recover),
    /// Begin a new epoch (key generation): replace the keys that encrypt replicated data. Needs an officer.
    Rotate,
    /// List the members, and the hosts that ask to join. Needs no login on a host.
    List,
    /// Show each member's replication state and lag. Needs no login on a host.
    ///
    /// REVISION: the etcd revision up to which the member has all changes. LAG: how many revisions it is behind, and
    /// how long ago it was in sync. DIGEST: whether its records are the same as this host's. OUTBOX: records that etcd
    /// does not have yet. EPOCH increases when a host is removed. REFUSED: values in etcd that the member rejected.
    Status(status::Status),
    /// Compare this host's records with etcd's, one by one, and its digest with each member's. Needs no login on a host.
    Verify,
}

/// Print the line with which a new host joins this cluster. Needs an officer.
///
/// The line works once, for this name, while the inviting host's service is running. Whoever has it receives the token's entire
/// contents. A new line for the same name cancels an unused one.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Invite {
    /// The new host's name among the members. Other hosts reach it under this name, unless it joins with --advertise.
    #[arg(value_parser = parse_name)]
    name: String,
    /// How long the line is valid, up to 24h.
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = parse_lifetime)]
    lifetime: Duration,
    /// First remove the member that has this name, as `cluster remove` does: for a host that has died.
    #[arg(long)]
    replace: bool,
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let rule = "expected a host name: up to 64 letters, digits and the characters -._";
    JoinLine::is_valid_name(text).then(|| text.to_owned()).ok_or(rule)
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if lifetime <= MAX_INVITATION_LIFETIME { Ok(lifetime) } else { Err("the maximum is 24h".into()) }
}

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

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        // On a host, a slot without a cluster is reported before the password prompt.
        #[cfg(unix)]
        if matches!(self, Command::Remove { .. } | Command::Recover(_) | Command::Rotate)
            && context.remote_slot()?.is_none()
        {
            crate::cluster::membership::etcd_config(context)?;
        }
        match self {
            Command::Invite(Invite { name, lifetime, replace }) => {
                let request =
                    || InviteMember { name: name.clone(), seconds: lifetime.as_secs(), replace: *replace };
                administer_elsewhere(context, replace.then(|| name.clone()).as_slice(), request)
            }
            Command::Remove { member, no_drain } => {
                administer_elsewhere(context, std::slice::from_ref(member), || RemoveMember {
                    member: member.clone(),
                    drain: no_drain.then_some(false),
                })
            }
            Command::Recover(Recover { remove, force }) => {
                check_remote_recovery(context, remove)?;
                administer_elsewhere(context, remove, || RecoverCluster {
                    remove: remove.clone(),
                    force: *force,
                })
            }
            Command::Rotate => context.administer(RotateEpoch {}),
            Command::List => context.administer(ListMembers {}),
            Command::Status(status) => status.run(context),
            Command::Verify => Progress::follow_host_request(context, VerifyCluster {}, "records"),
        }
    }
}

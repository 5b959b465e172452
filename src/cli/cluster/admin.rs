//! The subcommands of `strongroom cluster` that an officer can also run on a client.
//!
//! A request that removes hosts is kept away from those hosts. A host cannot remove itself, and one that was stolen
//! must not see the officer's password. A member's id follows from the key that it has proved in the TLS handshake. Its
//! name is only what hosts say before the login, so a host is avoided if any of them gives it that name, or if its
//! address has it.

pub(crate) mod outdated;

use crate::approval::request::lacks_approval;
use crate::context::{Context, MemberHost, Run};
use crate::host::require_named_host;
use crate::output::{self, CommandResult, Failure, FailureText, Output, failure};
use crate::progress::Progress;
use serde_json::Value;
use std::io::IsTerminal;
use std::time::Duration;
use strongroom_model::config::{Address, is_same_host};
use strongroom_model::token::member_id_of_key;
use strongroom_protocol::admin::requests::AdminRequest;
use strongroom_protocol::admin::requests::cluster::{
    CheckCluster, InviteMember, ListMembers, MAX_INVITATION_LIFETIME, RecoverCluster, RemoveMember,
    RotateEpoch, ShowClusterStatus, VerifyCluster,
};
use strongroom_protocol::directory::IdentityKey;
use strongroom_protocol::enrolment::join_line::JoinLine;

#[derive(clap::Subcommand)]
pub(crate) enum ClusterAdminCommand {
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
    #[command(display_order = 0)]
    Status(ShowCluster),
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

impl Run for ClusterAdminCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        // On a host, a slot without a cluster is reported before the password prompt.
        #[cfg(unix)]
        if matches!(
            self,
            ClusterAdminCommand::Remove { .. }
                | ClusterAdminCommand::Recover(_)
                | ClusterAdminCommand::Rotate
        ) && context.remote_slot()?.is_none()
        {
            crate::cluster::membership::etcd_config(context)?;
        }
        match self {
            ClusterAdminCommand::Invite(Invite { name, lifetime, replace }) => {
                let request =
                    || InviteMember { name: name.clone(), seconds: lifetime.as_secs(), replace: *replace };
                administer_elsewhere(context, replace.then(|| name.clone()).as_slice(), request)
            }
            ClusterAdminCommand::Remove { member, no_drain } => {
                administer_elsewhere(context, std::slice::from_ref(member), || RemoveMember {
                    member: member.clone(),
                    drain: no_drain.then_some(false),
                })
            }
            ClusterAdminCommand::Recover(Recover { remove, force }) => {
                check_remote_recovery(context, remove)?;
                administer_elsewhere(context, remove, || RecoverCluster {
                    remove: remove.clone(),
                    force: *force,
                })
            }
            ClusterAdminCommand::Rotate => context.administer(RotateEpoch {}),
            ClusterAdminCommand::List => context.administer(ListMembers {}),
            ClusterAdminCommand::Status(status) => status.run(context),
            ClusterAdminCommand::Verify => {
                Progress::follow_host_request(context, VerifyCluster {}, "records")
            }
        }
    }
}

/// Executes a request at the best host that is none of the members with these names or ids.
fn administer_elsewhere<R: AdminRequest<Reply = Output>>(
    context: &mut Context,
    removed: &[String],
    request: impl Fn() -> R,
) -> CommandResult {
    if removed.is_empty() || !context.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
        return context.administer(request());
    }
    if context.options.at_member.is_some() {
        check_named_host(context, removed)?;
        return context.administer(request());
    }
    let remains =
        |host: &MemberHost| !is_among(removed, host.key.as_ref(), &host.address, &host.claimed_names);
    let members = context.members_awaiting(remains)?;
    let remaining = members.iter().filter(|host| remains(host));
    let Some(host) = remaining.clone().min_by_key(|host| (host.key.is_none(), host.availability)) else {
        return Err(failure!(
            "This client knows no host other than {}, and a host cannot remove itself; nothing was changed.",
            removed.join(", ")
        )
        .hint("`strongroom client status` lists the hosts. If one gives false names, select another with --member ADDRESS."));
    };
    // Interactive mode has logged in at the host of its own session.
    let user = context.open_session().and_then(|session| session.current_user().ok()?);
    let run = |context: &mut Context| {
        let named = &mut context.options.identity.user;
        *named = named.take().or(user.as_ref().map(|user| user.name.clone()));
        context.administer(request())
    };
    let mut outcome = context.at_member(host, run);
    for other in remaining.filter(|other| other.key != host.key) {
        if lacks_approval(&outcome) && context.is_requested_at(other) {
            outcome = context.at_member(other, run);
        }
    }
    outcome
}

/// Keeps a client from splitting the cluster with `cluster recover`. A repeated command must reach the same host as the
/// first one, and a host that answers this client is only partitioned from the others.
fn check_remote_recovery(context: &mut Context, lost: &[String]) -> Result<(), Failure> {
    if !context.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
        return Ok(());
    }
    require_named_host(context, "a recovery")?;
    let members = if lost.is_empty() { Vec::new() } else { context.members()? };
    let mut answering = members.iter().filter(|host| host.key.is_some());
    match answering.find(|host| is_among(lost, host.key.as_ref(), &host.address, &host.claimed_names)) {
        None => Ok(()),
        Some(host) => {
            Err(failure!("{} answers this client, so it is not lost; nothing was changed.", host.label())
                .hint("repair the network between the hosts, or turn that host off and repeat this command."))
        }
    }
}

/// Fails if `--member` has selected a host that is to be removed.
fn check_named_host(context: &mut Context, removed: &[String]) -> Result<(), Failure> {
    let session = context.session()?;
    let Some(host) = session.connection() else { return Ok(()) };
    if is_among(removed, host.host_key().as_ref(), &host.address(), &[session.hosts()?.name]) {
        return Err(Failure::new(
            "A host cannot remove itself; no password was sent, and nothing was changed.",
        )
        .hint("omit --member, or name a host that stays."));
    }
    Ok(())
}

fn is_among(wanted: &[String], key: Option<&IdentityKey>, address: &Address, names: &[String]) -> bool {
    let id = key.map(|key| member_id_of_key(key).to_string());
    let host_name = address.host().and_then(|host| Some(host.rsplit_once(':')?.0));
    let mut known = names.iter().chain(&id).map(String::as_str).chain(host_name);
    known.any(|name| wanted.iter().any(|one| is_same_host(one, name)))
}

#[derive(clap::Args)]
pub(crate) struct ShowCluster {
    /// Repeat until interrupted [default: every 2 seconds]. With --json, print a line whenever something changes.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
        value_parser = clap::value_parser!(u32).range(1..=86_400))]
    watch: Option<u32>,
    /// Print one line for monitoring, and exit with a Nagios code: 0 if all is well; 1 if a member is silent, or behind
    /// for a minute, or its managed etcd is down, or this host is catching up; 2 if this host is partitioned or stale,
    /// replication is not running, or digests differ; 3 if the state is unknown.
    #[arg(long, conflicts_with = "watch")]
    check: bool,
}

impl Run for ShowCluster {
    fn run(&self, context: &mut Context) -> CommandResult {
        if self.check {
            return run_monitoring_check(context);
        }
        let Some(seconds) = self.watch else {
            let report = context.administer(ShowClusterStatus { is_repeated: false })?;
            return context.name_answering_host().map(|()| report);
        };
        let (mut last, pause) = (Value::Null, Duration::from_secs(seconds.into()));
        loop {
            let report = context.administer(ShowClusterStatus { is_repeated: true })?;
            let is_written = if context.options.json {
                let now = without_volatile_fields(report.data().clone());
                std::mem::replace(&mut last, now) == last || output::print_json_line(report.data())
            } else {
                redraw_screen(&output::render_for_terminal(&report))
            };
            if !is_written {
                return Ok(Output::silent());
            }
            std::thread::sleep(pause);
        }
    }
}

/// Removes the fields that change constantly, such as timestamps, so that `--watch --json` prints only real changes.
fn without_volatile_fields(mut data: Value) -> Value {
    let remove = |object: &mut Value, name: &str| drop(object.get_mut(name).map(Value::take));
    for row in data.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
        ["last_seen", "lag_seconds", "audit_entries"].iter().for_each(|name| remove(row, name));
    }
    remove(&mut data, "etcd_revision");
    data
}

/// Prints the text, clearing the screen first on a terminal. Returns whether the write succeeded.
fn redraw_screen(text: &[u8]) -> bool {
    let parts: [&[u8]; 2] =
        if std::io::stdout().is_terminal() { [b"\x1b[H\x1b[2J", text] } else { [text, b"\n"] };
    output::print(&parts.concat())
}

/// Every failure other than an alert, such as a refused login or unreachable hosts, leaves the state unknown.
fn run_monitoring_check(context: &mut Context) -> CommandResult {
    const UNKNOWN: u8 = 3;
    context.administer(CheckCluster {}).map_err(|failure| match context.options.json {
        _ if failure.replaces_message => failure,
        true => failure.code(UNKNOWN),
        false => {
            let line = format!("UNKNOWN - {}", failure.to_single_line());
            failure.code(UNKNOWN).replace_message_with(Output::text(line))
        }
    })
}

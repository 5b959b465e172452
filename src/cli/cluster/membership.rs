//! The subcommands of `strongroom cluster` that set up a host, and therefore run on it. `init`, `approve`, and `join` with an
//! external etcd are here, and the others beside this file.
//!
//! The confirmation code proves to a joining host that the response came from the officer's host.

use crate::cluster::admin;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use crate::progress::Progress;
use serde_json::json;
use std::io::IsTerminal;
use std::time::Duration;
use strongroom_admin::cluster::{
    build_replication_error, map_not_a_member_error, name_or_hostname, namesakes, removal,
};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::warning::print_stderr;
use strongroom_daemon::setup::map_invalid_name_error;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::status::ClusterObserver;
use strongroom_replication::{ReplicationError, join};
use strongroom_token::{ApprovedJoin, JoinRequest, Member, PendingJoin};

#[derive(clap::Subcommand)]
pub(crate) enum MembershipCommand {
    Create(crate::cluster::create::ClusterCreate),
    Start(crate::cluster::start::Start),
    CheckRollout(crate::cluster::check_rollout::CheckRollout),
    /// Make this token the first member of a cluster with an etcd of your own. Needs an officer.
    ///
    /// `cluster create` needs no etcd of your own.
    Init {
        /// This host's name among the members [default: the host's].
        #[arg(long)]
        name: Option<String>,
    },
    Join(crate::cluster::join::Join),
    /// Approve a host's request to join a cluster with an etcd of your own. Needs an officer.
    ///
    /// The host receives the token's entire contents.
    Approve {
        /// The fingerprint that `cluster join` (or `clone`) shows on the new host. Compare it in full.
        fingerprint: String,
        /// The host ran `cluster clone`: it copies everything to a separate cluster, and does not become a member of
        /// this one.
        #[arg(long)]
        as_clone: bool,
        /// First remove the member that has the same name, as `cluster remove` does: for a host that was rebuilt.
        #[arg(long, conflicts_with = "as_clone")]
        replace: bool,
    },
    Migrate(crate::cluster::migrate::Migrate),
    #[command(flatten)]
    Admin(admin::ClusterAdminCommand),
    /// Read all records from etcd again, and send the records that etcd lacks. Needs no login.
    Resync(crate::cluster::command::Resync),
    Reconnect(crate::cluster::command::Reconnect),
}

impl Run for MembershipCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            MembershipCommand::Create(create) => create.run(context),
            MembershipCommand::Start(start) => start.run(context),
            MembershipCommand::CheckRollout(check) => check.run(context),
            MembershipCommand::Migrate(migrate) => migrate.run(context),
            MembershipCommand::Init { name } => init_cluster(context, name.clone()),
            MembershipCommand::Join(join) => join.run(context),
            MembershipCommand::Approve { fingerprint, as_clone, replace } => {
                approve_join_request(context, fingerprint, *as_clone, *replace)
            }
            MembershipCommand::Admin(command) => command.run(context),
            MembershipCommand::Resync(resync) => resync.run(context),
            MembershipCommand::Reconnect(reconnect) => reconnect.run(context),
        }
    }
}

/// Returns the etcd settings of this slot.
pub(crate) fn etcd_config(context: &mut Context) -> Result<ClusterConfig, Failure> {
    strongroom_admin::cluster::etcd_config(&context.slot()?).cloned()
}

/// Returns the etcd settings for a command that works only with an external etcd. On a slot with a managed etcd, it
/// fails with the advice `instead`.
pub(crate) fn external_etcd_config(
    context: &mut Context,
    command: &str,
    instead: &'static str,
) -> Result<ClusterConfig, Failure> {
    Some(etcd_config(context)?).filter(|etcd| etcd.managed().is_none()).ok_or_else(|| {
        failure!(
            "This slot has a managed etcd, and `{command}` is for an etcd of your own; nothing was changed."
        )
        .hint(instead)
    })
}

/// Fails if etcd already has data of this token under the configured prefix. Two clusters of one token must not share a
/// prefix.
pub(crate) fn require_unused_prefix(etcd: &ClusterConfig, token: Id) -> Result<(), Failure> {
    let failed = |stop| {
        build_replication_error(
            "Could not check whether etcd already has this token; nothing was created.",
            stop,
        )
    };
    if !join::has_token_data(etcd, token).map_err(failed)? {
        return Ok(());
    }
    Err(failure!(
        "This etcd already has a cluster for this token under `{}`; nothing was created.",
        etcd.prefix
    )
    .hint(
        "set another `prefix` or another etcd in [slot.cluster], or join the existing cluster with `strongroom \
         cluster join`.",
    ))
}

fn init_cluster(context: &mut Context, name: Option<String>) -> CommandResult {
    let instead = "run `strongroom cluster create`.";
    let (name, etcd) = (name_or_hostname(name), external_etcd_config(context, "cluster init", instead)?);
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    if token.member_id()?.is_none() {
        require_unused_prefix(&etcd, token.id()?)?;
    }
    token.create_cluster(officer.access(), &name).map_err(|error| {
        error.explain(|code| match code {
            Code::ActionProhibited => Failure::new("This token is already a member of a cluster.")
                .hint("run `strongroom cluster list` to see the members."),
            _ => map_invalid_name_error(Error::new(code)),
        })
    })?;
    let sentence = hint!(
        "{name} is the first member of a new cluster.\nNext: `strongroom agent` on this host, as a service; \
         then `strongroom cluster join` on the others.",
        name
    );
    Ok(Output::message(
        sentence,
        json!({ "name": name, "peer": token.member_id()?.map(|id| id.to_string()) }),
    ))
}

pub(crate) fn join_cluster(context: &mut Context, name: Option<String>, wait: u64) -> CommandResult {
    let instead = "run `cluster invite NAME` on a member, and then `strongroom cluster join LINE` here.";
    let (slot, etcd_config) =
        (context.slot()?, external_etcd_config(context, "cluster join --name", instead)?);
    if context.token()?.path().exists() {
        if is_join_incomplete(context)? {
            return run_initial_sync(context, &etcd_config);
        }
        return Err(failure!("A token already exists at {}.", slot.path.display())
            .hint("no action is needed if this is the cluster's token; otherwise set a different `path` for the slot."));
    }
    let joining = PendingJoin::new(&name_or_hostname(name)).map_err(map_invalid_name_error)?;
    let joined = await_approval(&joining, &etcd_config, wait, "")?;
    if !joined.is_member() {
        return Err(Failure::new(
            "The officer approved a clone, but this host requested to join; nothing was created.",
        )
        .hint("join again, and ask the officer to approve without --as-clone."));
    }
    let admitted = wait_until_admitted(&joined, &etcd_config, joining.request.member.id, wait);
    admitted.and_then(|()| Ok(joined.create_token(&slot)?)).map_err(|failure| {
        let (_, advice) = failure.message_and_advice();
        failure.hint(hint!(
            "{cleanup}{advice}",
            advice,
            cleanup = describe_cleanup(joining.request.member.id)
        ))
    })?;
    run_initial_sync(context, &etcd_config)
}

/// Returns the start of the advice for a host that was approved as a member, and then failed to join.
fn describe_cleanup(host: Id) -> String {
    format!(
        "the approval has added this host as a member, so an officer must run \"strongroom cluster remove {host}\" on a \
         member, or approve the next request with --replace. Then "
    )
}

/// Returns whether an earlier `cluster join` created the token's file but was interrupted before it had downloaded all
/// records.
fn is_join_incomplete(context: &mut Context) -> Result<bool, Failure> {
    let token = context.require_ready_token()?;
    let is_member =
        token.member_id()?.is_some() && !token.was_removed_from_cluster()? && token.members()?.len() > 1;
    Ok(is_member && strongroom_replication::current_host_status(token)?.revision == 0)
}

/// Waits until the cluster's other members have been notified of this newly approved host. Until then they would reject
/// its writes.
fn wait_until_admitted(
    joined: &ApprovedJoin<'_>,
    etcd: &ClusterConfig,
    host: Id,
    wait: u64,
) -> Result<(), Failure> {
    let failed = |stop| build_replication_error("This host did not join; nothing was created.", stop);
    let is_known =
        |timeout| join::wait_until_admitted(etcd, joined.token(), host, Duration::from_secs(timeout));
    if let Ok(true) = is_known(0) {
        return Ok(());
    }
    print_stderr(format_args!("Waiting for the member that approved this host to notify the others.\n"));
    if is_known(wait).map_err(failed)? {
        return Ok(());
    }
    Err(Failure::new("The other members were not notified of this host in time; nothing was created.")
        .hint("check that the agent is running on the member that approved it, then join again."))
}

/// Downloads all of the cluster's records from etcd, as the last step of `cluster join`.
fn run_initial_sync(context: &mut Context, etcd_config: &ClusterConfig) -> CommandResult {
    let token = context.require_ready_token()?;
    let mut progress = Progress::new("records");
    let read =
        join::run_initial_sync(token, etcd_config, &mut |done, all| progress.update(done, all), &|message| {
            print_stderr(format_args!("{message}\n"))
        });
    progress.finish();
    let what = "This host joined, but the initial sync is incomplete. Start the agent or repeat this command to finish \
         it.";
    read.map_err(|stop| build_replication_error(what, stop))?;
    let (own, info) = (token.member_id()?, token.info()?);
    let name = token.members()?.into_iter().find(|member| Some(member.id) == own);
    let name = name.map(|member| member.name).unwrap_or_default();
    let sentence = hint!(
        "{name} is a member of the cluster of token {label} and is in sync.\nNext: run `strongroom agent` on this \
         host, as a service, and keep a copy of its seal key in a safe place.",
        name,
        label = info.label
    );
    Ok(Output::message(sentence, json!({ "name": name, "serial": info.serial })))
}

/// Requests to join a cluster, and waits for an officer's approval.
///
/// Prints this host's fingerprint and the `cluster approve` command for the officer, with `option` appended. After the
/// approval, prompts for the confirmation code, which proves that the response came from the officer's host.
pub(crate) fn await_approval<'a>(
    joining: &'a PendingJoin,
    etcd: &ClusterConfig,
    wait: u64,
    option: &str,
) -> Result<ApprovedJoin<'a>, Failure> {
    let fingerprint = joining.request.fingerprint();
    print_stderr(format_args!("This host's fingerprint is\n\n    {fingerprint}\n\n"));
    print_stderr(format_args!(
        "On a member, an officer compares it and runs `strongroom cluster approve {fingerprint}{option}`.\n"
    ));
    let failed = |stop| build_replication_error("This host did not join; nothing was created.", stop);
    let sealed = join::request_to_join(etcd, &joining.request, Duration::from_secs(wait)).map_err(failed)?;
    let sealed = sealed.ok_or_else(|| {
        Failure::new("Nobody approved this host in time; nothing was created.")
            .hint("try again, with a longer --wait; the fingerprint will be different.")
    })?;
    let joined = joining.decrypt_approval(&sealed).map_err(|error| {
        Failure::new("The response is not from the expected cluster; nothing was created.").caused_by(error).hint(
            "find out who wrote to etcd: somebody tried to make this host join a token that they control.",
        )
    })?;
    let cleanup =
        if joined.is_member() { describe_cleanup(joining.request.member.id) } else { String::new() };
    check_code(&joined.confirmation_code(), &cleanup)?;
    Ok(joined)
}

pub(crate) fn hex_digits_match(actual: &str, wanted: &str) -> bool {
    let digits = |text: &str| -> String {
        text.chars().filter(|c| c.is_ascii_hexdigit()).map(|c| c.to_ascii_lowercase()).collect()
    };
    digits(actual) == digits(wanted)
}

fn approve_join_request(
    context: &mut Context,
    fingerprint: &str,
    as_clone: bool,
    replace: bool,
) -> CommandResult {
    let instead = match as_clone {
        true => "run `strongroom backup create`, and create the clone from that backup.",
        false => "run `strongroom cluster invite NAME`, and then `cluster join LINE` on the new host.",
    };
    let etcd_config = external_etcd_config(context, "cluster approve", instead)?;
    let officer = context.log_in_officer(false)?;
    let failed = |stop| match stop {
        ReplicationError::Local(error) if error == Error::ActionProhibited => map_not_a_member_error(error),
        stop => {
            build_replication_error("The host has not been admitted yet; repeat the command to resume.", stop)
        }
    };
    let waiting = join::list_pending_join_requests(&etcd_config).map_err(failed)?;
    let token = context.require_ready_token()?;
    // An approved host no longer has a pending request. Search the members too, so that an officer who missed the
    // confirmation code can repeat the command to see it again.
    let approved = token.members()?.into_iter().map(JoinRequest::from_member);
    let mut requests = waiting.iter().cloned().chain(approved);
    let request = requests.find(|request| hex_digits_match(&request.fingerprint(), fingerprint));
    let request = request.ok_or_else(|| {
        failure!("There is no join request with the fingerprint {fingerprint}.").hint(
            "`strongroom cluster join` must be waiting on the new host; `strongroom cluster list` shows the join \
             requests.",
        )
    })?;
    // Reject the join request as stale if the host is already an active member, which it shows by publishing its
    // status. Otherwise approving it again is allowed, and resends a response that may have been lost.
    let here = ClusterObserver::new(token, &etcd_config)
        .and_then(|mut observer| observer.overview())
        .map_err(map_not_a_member_error)?
        .members;
    if here.iter().any(|row| row.member.id == request.member.id && (row.this_host || row.status.is_some())) {
        let name = &request.member.name;
        return Err(failure!(
            "{name} is already a member; this join request is stale and was ignored."
        )
        .hint(
            "no action is needed: the host's old request was left in etcd. `strongroom cluster list` shows the \
             join requests.",
        ));
    }
    if waiting.contains(&request) && join::is_host_too_old(token, &etcd_config, &request).map_err(failed)? {
        let name = &request.member.name;
        return Err(failure!("{name} is too old for this token, which uses two-person control.").hint(
            "update Strongroom on that host, and repeat its command; the fingerprint will be different.",
        ));
    }
    let members = token.members()?;
    let namesakes: Vec<_> =
        namesakes::find_namesakes(&members, &request.member).filter(|_| !as_clone).collect();
    if replace {
        let ids: Vec<Id> = namesakes.iter().map(|member| member.id).collect();
        removal::replace_members(token, officer.access(), &request.member.name, &ids, queue_notice)?;
    }
    let welcome = join::approve_join_request(token, &etcd_config, officer.access(), &request, as_clone)
        .map_err(failed)?;
    for Member { name, id, .. } in namesakes.iter().filter(|_| !replace) {
        queue_notice(format!(
            "Warning: another member is already called {name}. If the new host replaces it, run `strongroom cluster \
             remove {id}`. Next time, --replace does both."
        ));
    }
    let replaced: Vec<_> = namesakes.iter().filter(|_| replace).map(|member| member.id.to_string()).collect();
    let may = if as_clone { "make a clone" } else { "join" };
    let sentence = format!(
        "{} may {may}, and gets the seal key.\nEnter this code on the new host: {}",
        request.member.name, welcome.confirmation_code
    );
    let data =
        json!({ "name": request.member.name, "code": welcome.confirmation_code, "replaced": replaced });
    Ok(Output::message(sentence, data))
}

/// How often the code may be entered. It has 32 bits, so further attempts do not help a forger.
const MAX_CODE_ATTEMPTS: usize = 3;
/// How long a further attempt may take without a terminal. A script that keeps its pipe open must not wait forever.
const PIPE_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

fn read_line() -> Option<String> {
    std::io::stdin().lines().next()?.ok()
}

fn read_line_again() -> Option<String> {
    if std::io::stdin().is_terminal() {
        return read_line();
    }
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(read_line()));
    receiver.recv_timeout(PIPE_RETRY_TIMEOUT).ok()?
}

/// Prompts for the code that `cluster approve` showed to the officer, until it matches `expected`. `cleanup` is advice
/// on what the approval has left behind.
pub(super) fn check_code(expected: &str, cleanup: &str) -> Result<(), Failure> {
    print_stderr("Approved. Enter the code that `cluster approve` showed: ");
    let first = read_line().ok_or_else(|| {
        Failure::new("No code was entered; nothing was created.")
            .hint(hint!("{cleanup}ask the officer for the confirmation code, and join again.", cleanup))
    })?;
    let further = std::iter::from_fn(|| {
        print_stderr("That is not the expected code. Enter it again: ");
        read_line_again()
    });
    if std::iter::once(first)
        .chain(further)
        .take(MAX_CODE_ATTEMPTS)
        .any(|code| hex_digits_match(&code, expected))
    {
        return Ok(());
    }
    Err(Failure::new("The code does not match the response; nothing was created.").hint(hint!(
        "{cleanup}join again. If you entered the code correctly, first find out who wrote to etcd: somebody tried to \
         make this host join a token that they control.",
        cleanup
    )))
}

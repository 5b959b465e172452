//! `strongroom cluster join`: with a line from `cluster invite`, sets this host up as a member of a cluster with a
//! managed etcd. The command can be interrupted at any step, and run again.

use super::join_refusals::{describe_join_error, explain_join_error};
use super::new_host::{self, HostArguments};
use crate::context::{Context, Run};
use crate::enroll::read_pasted_text;
use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use serde_json::json;
use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::pasted::decode_pasted_bytes;
use strongroom_base::text::read_small;
use strongroom_crypto::Secret;
use strongroom_daemon::setup::{HostSetup, find_own_member, salt_path};
use strongroom_files::output::{PendingFile, build_write_error};
use strongroom_managed::control::{ClusterView, ControlClient};
use strongroom_managed::etcd::voter_target;
use strongroom_managed::join::{JoinError, Joiner};
use strongroom_managed::report::EtcdState;
use strongroom_model::config::Address;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_store::create_directory;
use strongroom_token::{PendingJoin, Token};

const SALT_LENGTH: usize = 32;

/// Join a cluster and copy its token to this host, which must not have a token yet.
///
/// With the line from `cluster invite`, this also writes the configuration and starts the service, which runs etcd. An
/// interrupted command can be run again with the same line.
///
/// Without a line, it joins a cluster that has an etcd of its own: it waits for an officer's approval, then prompts for
/// the code that `cluster approve` showed, or reads it from standard input. The code proves that the response came from
/// that member.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Join {
    /// The line that `cluster invite` printed on a member, or - to read it from standard input. It may be wrapped,
    /// quoted, or surrounded by other text.
    line: Vec<String>,
    /// Read the line from this file.
    #[arg(long, value_name = "FILE", conflicts_with = "line")]
    line_file: Option<PathBuf>,
    #[command(flatten)]
    host: HostArguments,
    /// Without a line: this host's name among the members [default: the host's].
    #[arg(long, conflicts_with_all = ["line", "line_file"])]
    name: Option<String>,
    /// Without a line: how long to wait for the approval, in seconds.
    #[arg(long, default_value_t = 900, value_name = "SECONDS", conflicts_with_all = ["line", "line_file"])]
    wait: u64,
}

impl Run for Join {
    fn run(&self, context: &mut Context) -> CommandResult {
        if self.line.is_empty() && self.line_file.is_none() && !self.host.is_given() {
            return crate::cluster::membership::join_cluster(context, self.name.clone(), self.wait);
        }
        // A container that restarts may no longer have its line.
        let line = match self.read_line() {
            Err(failure) if !self.host.foreground => return Err(failure),
            line => line,
        };
        let mut host = new_host::prepare(context, &self.host.options())?;
        host.refuse_external_etcd()?;
        let token = context.token()?;
        let name = if token.file_exists() {
            let is_restart = self.host.foreground && host.cluster_before().is_some();
            let own = if is_restart { find_own_member(token)? } else { None };
            let name = own.map_or_else(|| check_is_resumable(token, line?), |own| Ok(own.name))?;
            host.check_address(&name)?;
            host.write_configuration()?;
            name
        } else {
            let line = line?;
            let (address, listener) = (host.check_address(&line.name)?, host.take_listener()?);
            redeem(&mut host, &line, &address, &listener).map_err(RedeemError::into_failure)?;
            line.name
        };
        remove_salt(&host);
        start_service(context, &mut host, &name)
    }
}

impl Join {
    fn read_line(&self) -> Result<JoinLine, Failure> {
        let text = match &self.line_file {
            Some(path) => read_line_file(path)?,
            None if self.line.is_empty() => {
                return Err(Failure::usage("These options need the line from `strongroom cluster invite`.")
                    .hint("pass that line as an argument, or with --line-file."));
            }
            None => read_pasted_text(&self.line)?,
        };
        JoinLine::parse(&text)
    }
}

pub(super) fn read_line_file(path: &Path) -> Result<String, Failure> {
    let bytes = read_small(path).map_err(|error| {
        failure!("{} cannot be read: {error}.", path.display())
            .hint("name a file that contains the line from `strongroom cluster invite`.")
    })?;
    Ok(decode_pasted_bytes(&bytes))
}

/// Fails unless this token was created by an earlier run with the same line. Returns this host's name.
fn check_is_resumable(token: &Token, line: JoinLine) -> Result<String, Failure> {
    let path = token.path().display();
    let start_afresh = "stop its service and move the token's files away, or set another `path` for the slot";
    if token.was_removed_from_cluster().unwrap_or(false) {
        return Err(failure!(
            "A token already exists at {path}, and was removed from its cluster; nothing was changed."
        )
        .hint(hint!("to join as a new host, {start_afresh}. Then join with an unused line.", start_afresh)));
    }
    if token.has_joined_with(&line.id()).unwrap_or(false) {
        return Ok(line.name);
    }
    Err(failure!("A token already exists at {path}; nothing was changed.").hint(hint!(
        "if this host is a member already, `strongroom cluster status` shows it. Otherwise its keys cannot become part \
         of the cluster by joining: {start_afresh}. Then run this command again.",
        start_afresh
    )))
}

pub(super) enum RedeemError {
    Remote(Box<FailedRequest>),
    Local(Failure),
}

/// The inviter has not added this host, or has not confirmed it.
pub(super) struct FailedRequest {
    pub(super) error: JoinError,
    /// The message of `failure`, without the advice for a person who runs `cluster join`.
    pub(super) what: String,
    failure: Failure,
}

impl RedeemError {
    fn into_failure(self) -> Failure {
        match self {
            RedeemError::Remote(request) => request.failure,
            RedeemError::Local(failure) => failure,
        }
    }
}

impl<T: Into<Failure>> From<T> for RedeemError {
    fn from(failure: T) -> RedeemError {
        RedeemError::Local(failure.into())
    }
}

/// Becomes a member that publishes `address`, and creates the configuration and the token.
pub(super) fn redeem(
    host: &mut HostSetup,
    line: &JoinLine,
    address: &Address,
    listener: &TcpListener,
) -> Result<(), RedeemError> {
    let salt_file = &salt_path(&host.slot.path);
    let stored_salt = read_salt(salt_file)?;
    let is_repeated = stored_salt.is_some();
    let salt = stored_salt.map_or_else(|| Secret::random(SALT_LENGTH), Ok)?;
    let pending = PendingJoin::invited(line, &salt)?;
    let (request, etcd_version) = (&pending.request, host.etcd_version);
    let joiner = Joiner { line, request, address, listener, etcd_version };
    let explain = |error, may_be_member| {
        let failure = explain_join_error(&joiner, &error, may_be_member);
        RedeemError::Remote(Box::new(FailedRequest {
            what: describe_join_error(&joiner, &error).0,
            error,
            failure,
        }))
    };
    joiner.check().map_err(|error| explain(error, is_repeated))?;
    if !is_repeated {
        write_salt(salt_file, &salt)?;
    }
    let acceptance = joiner.join().map_err(|error| {
        // Unless the refusal shows that this key is not a member's, only the salt can complete the join.
        let is_final = !is_repeated && error.rules_out_membership();
        if is_final {
            let _ = std::fs::remove_file(salt_file);
        }
        explain(error, !is_final)
    })?;
    let create = |host: &mut HostSetup| -> Result<(), Failure> {
        let approved = pending.decrypt_approval(&acceptance.approval)?;
        host.set_prefix(&acceptance.prefix)?;
        host.write_configuration()?;
        Ok(approved.create_token(&host.slot)?)
    };
    create(host).map_err(|failure| {
        let (_, advice) = failure.message_and_advice();
        RedeemError::Local(failure.hint(hint!(
            "{advice} This host is a member already: run this command again, with the same line.",
            advice
        )))
    })
}

/// Must be called once the token has this host's key. The salt and the line together would be a copy of that key.
pub(super) fn remove_salt(host: &HostSetup) {
    let _ = std::fs::remove_file(salt_path(&host.slot.path));
}

fn read_salt(path: &Path) -> Result<Option<Secret>, Failure> {
    match read_small(path) {
        Ok(salt) => Ok(Some(Secret::from(salt)).filter(|salt| salt.len() == SALT_LENGTH)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failure!("{} cannot be read: {error}.", path.display())
            .hint("run this command as the account that ran it before.")),
    }
}

fn write_salt(path: &Path, salt: &Secret) -> Result<(), Failure> {
    path.parent().map_or(Ok(()), |directory| create_directory(directory, None))?;
    PendingFile::new(path)
        .and_then(|mut file| file.write_all(salt).and_then(|()| file.commit()))
        .map_err(|error| build_write_error(path, &error))
}

fn start_service(context: &mut Context, host: &mut HostSetup, name: &str) -> CommandResult {
    let started = new_host::start(context, host)?;
    let data = json!({ "name": name, "service": started.to_json() });
    if !started.is_running() {
        let sentence = format!("{name} is a member, and copies the token when its service starts.");
        return Ok(Output::message(Hint::from_lines([sentence.into(), started.describe()]), data));
    }
    let (token, mut view) = (context.token()?, ClusterView::default());
    let control = ControlClient::of_token(token.path());
    host.wait_until("this host has not got its role in etcd", || {
        // Soon after a removal, etcd may have the token's record only with the removed host's signature.
        token.info().map_err(|_| "it has not received the token's record")?;
        view = control.view().map_err(|error| error.to_string())?;
        check_role(&view).map_err(Into::into)
    })?;
    let info = token.info()?;
    let (label, serial) = (info.label, info.serial);
    let sentence = Hint::from_lines([
        hint!("{name} is a member of the cluster of token {label} and is in sync. ", name, label)
            + describe_tolerance(&view),
        started.describe(),
        "Next: keep a copy of this host's seal key in a safe place.".into(),
    ]);
    Ok(Output::message(sentence, data).with("serial", serial.into()).with("label", label.into()))
}

/// Succeeds if this host's etcd has the role that it can get with the hosts that respond. The error says what is missing.
fn check_role(view: &ClusterView) -> Result<(), String> {
    if view.peers.iter().any(|peer| peer.address.is_some() && !peer.responds && peer.error.is_none()) {
        return Err("it has not tried to reach all other hosts yet".into());
    }
    let report = view.this_host.report.clone().unwrap_or_default();
    let responding = view.hosts().filter(|host| host.responds).count();
    let has_voters = view.has_quorum && view.voters().count() >= voter_target(responding);
    let own =
        view.etcd_members.iter().flatten().find(|member| member.host.as_ref() == Some(&view.this_host.id));
    let has_other_learner = || view.etcd_members.iter().flatten().any(|member| member.is_learner);
    let has_role = match own {
        Some(own) if own.is_learner => report.etcd == EtcdState::Learner,
        Some(_) => matches!(report.etcd, EtcdState::Follower | EtcdState::Leader),
        // etcd takes only one learner, so further hosts run no etcd.
        None => has_other_learner(),
    };
    match report.problem {
        _ if has_voters && has_role => Ok(()),
        Some(problem) => Err(problem),
        None => Err(format!("etcd has {} voters for {responding} hosts", view.voters().count())),
    }
}

fn describe_tolerance(view: &ClusterView) -> Hint {
    match (view.hosts().count(), view.tolerated_failures().unwrap_or(0)) {
        (2, _) => "Two hosts tolerate no failure: invite a third one.".into(),
        (hosts, 0) => {
            hint!("The {hosts} hosts tolerate no failure now; `strongroom cluster status` says why.", hosts)
        }
        (hosts, 1) => format!("The {hosts} hosts tolerate 1 failure.").into(),
        (hosts, failures) => format!("The {hosts} hosts tolerate {failures} failures.").into(),
    }
}

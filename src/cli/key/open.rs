//! `strongroom key open` and `key close`: start and end the time in which a closed key can be used.

#[cfg(unix)]
mod private_service;
mod program;

use super::find::find_private_or_secret;
use crate::Run;
use crate::context::{Context, MemberHost};
use crate::output::{self, CommandResult, Failure, Output, print_stderr, queue_notice};
use crate::parameters::{Bytes, hex};
use crate::prompt;
use crate::quorum::approve::{Consent, sign_request};
use serde_json::json;
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;
use strongroom_base::error::printable;
use strongroom_client::admin::requests::AdminRequest;
use strongroom_client::admin::requests::approvals::RequestView;
use strongroom_client::admin::requests::openings::{CloseKey, MAX_OPENING_TIME, RequestOpening};
use strongroom_client::admin::wording::format_count;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::token::Handle;

/// Ask the approvers of a closed key to open it, for one client and a limited time.
///
/// Each approver then runs `quorum approve`, and the last one opens the key. Programs use it like any other key, until
/// the time or the uses run out, `key close`, any change to the key, or a restart of the service. The key is opened at all
/// hosts; with --uses or --digest at one.
///
/// With enough --approver-key options and a COMMAND, the key is open only while that command runs. This also works on a
/// local token, without a service.
#[derive(clap::Args)]
pub(crate) struct Open {
    /// The key's label or its id.
    key: String,
    /// How long the key stays open after the last approval, such as 10m or 8h.
    #[arg(long = "for", value_name = "TIME", default_value = "30m", value_parser = parse_time)]
    time: Duration,
    /// The enrolled client whose programs may use the key [default: this client, or this account].
    #[arg(long, value_name = "NAME", conflicts_with_all = ["account", "command"])]
    client: Option<String>,
    /// The Unix account whose programs may use the key, through the host's socket.
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    account: Option<String>,
    /// Close the key after this many signatures or other operations. Each is audited.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Allow only signatures of the message with this SHA-256, SHA-384 or SHA-512. Each is audited.
    #[arg(long, value_name = "HEX", value_parser = hex)]
    digest: Option<Bytes>,
    /// A program to run while the key is open, with its arguments. Its exit code is passed on.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Close an open key at all hosts, and withdraw the requests to open it. Needs no approval.
#[derive(clap::Args)]
pub(crate) struct Close {
    /// The key's label or its id.
    key: String,
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    match (Duration::from_secs(1)..=MAX_OPENING_TIME).contains(&time) {
        true => Ok(time),
        false => Err("expected at least a second, and at most a year".into()),
    }
}

/// The result of a request at one host, with the host's name if the slot has several.
type HostResult<T> = (Option<String>, Result<T, Failure>);

/// Sends a request to every host of the slot, or to the one that `--member` names.
fn ask_all_hosts<R: AdminRequest>(
    context: &mut Context,
    request: impl Fn() -> R,
) -> Result<Vec<HostResult<R::Reply>>, Failure> {
    let has_choice =
        context.options.at_member.is_none() && context.remote_slot()?.is_some_and(|slot| slot.uses_tls());
    let members = if has_choice { context.members()? } else { Vec::new() };
    if members.len() < 2 {
        return Ok(vec![(None, context.administer(request()))]);
    }
    let ask = |member: &MemberHost| {
        (Some(member.label()), context.at_member(member, |context| context.administer(request())))
    };
    Ok(members.iter().map(ask).collect())
}

/// Logs in, and returns the handle of a key, which is the same at all hosts.
fn find_key(context: &mut Context, name: &str) -> Result<Handle, Failure> {
    let login = context.authorize::<RequestOpening>(false)?;
    find_private_or_secret(&login.session, name)
}

impl Run for Open {
    fn run(&self, context: &mut Context) -> CommandResult {
        let is_local = context.remote_slot()?.is_none();
        let Some((program, arguments)) = self.command.split_first() else {
            if is_local {
                return Err(Failure::new("Only a service can keep a key open, and this token is local.").next(
                    "open it for one program, with `strongroom key open KEY --approver-key A --approver-key B -- \
                     COMMAND`; or use a configuration whose slot names a service.",
                ));
            }
            let key = find_key(context, &self.key)?;
            return self.request(context, key).map(|opening| opening.describe(&self.key));
        };
        if context.options.identity.approver_key.is_empty() || context.interactive {
            return Err(Failure::usage(
                "A COMMAND needs the approvers' keys, and cannot run in interactive mode.",
            )
            .next("run this in a shell, with --approver-key FILE for each approver."));
        }
        let mut command = Command::new(program);
        command.args(arguments);
        #[cfg(unix)]
        let _service = is_local.then(|| private_service::start(context, &mut command)).transpose()?;
        self.run_program(context, command)
    }
}

/// A request for an opening, at the hosts that have recorded it.
struct RequestedOpening {
    id: Id,
    requests: Vec<RequestView>,
    is_open: bool,
    /// What the request waits for.
    missing: Vec<String>,
}

impl Open {
    /// Makes the request, and approves it with the keys of `--approver-key`.
    fn request(&self, context: &mut Context, key: Handle) -> Result<RequestedOpening, Failure> {
        let id = Id::random()?;
        let request = || RequestOpening {
            id,
            key,
            client: self.client.clone(),
            account: self.account.clone(),
            seconds: self.time.as_secs(),
            uses: self.uses,
            digest: self.digest.clone().map(|Bytes(digest)| digest),
        };
        // Hosts do not share a count.
        let requests = match self.uses.is_some() || self.digest.is_some() {
            true => vec![context.administer(request())?],
            false => keep_successes(ask_all_hosts(context, request)?)?,
        };
        let missing = requests.first().map(|request| request.missing.clone()).unwrap_or_default();
        let mut opening = RequestedOpening { id, requests, is_open: false, missing };
        if !context.options.identity.approver_key.is_empty() {
            let consent = if prompt::is_interactive() { Consent::Prompt } else { Consent::ForKey(&self.key) };
            let progress = sign_request(context, &id.to_string(), Some(&acts::KEY_OPEN), consent)?;
            (opening.is_open, opening.missing) = (progress.is_approved, progress.missing);
        }
        Ok(opening)
    }

    fn run_program(&self, context: &mut Context, command: Command) -> CommandResult {
        let key = find_key(context, &self.key)?;
        let ran = self.request(context, key).and_then(|opening| {
            if !opening.is_open {
                let missing = opening.missing.join(", and ");
                return Err(Failure::new(format!("{} was not opened: it also needs {missing}.", self.key))
                    .next("give --approver-key FILE for each approver."));
            }
            print_notices();
            program::run(command)
        });
        // The private service's reasons for refusing the program's calls.
        if ran.is_ok() {
            print_notices();
        }
        let closed = close(context, key, &self.key);
        match (ran?, closed?) {
            (0, _) => Ok(Output::silent()),
            (code, _) => Err(Failure::reported().code(code)),
        }
    }
}

fn print_notices() {
    output::reasons().iter().for_each(|notice| print_stderr(format_args!("strongroom: {notice}\n")));
}

/// Returns the replies of the hosts that have executed a request, and warns about the others. Fails if none has.
fn keep_successes(results: Vec<HostResult<RequestView>>) -> Result<Vec<RequestView>, Failure> {
    let has_success = results.iter().any(|(_, result)| result.is_ok());
    let mut replies = Vec::new();
    for (host, result) in results {
        match result {
            Ok(reply) => replies.push(reply),
            Err(failure) if has_success => queue_notice(format!(
                "The key will stay closed at {}. {}",
                host.unwrap_or_default(),
                failure.problem().message
            )),
            Err(failure) => return Err(failure),
        }
    }
    Ok(replies)
}

impl RequestedOpening {
    fn describe(&self, key: &str) -> Output {
        let RequestedOpening { id, requests, is_open, missing } = self;
        let hosts: Vec<_> = requests.iter().map(|request| &request.statement.host.name).collect();
        let text = match is_open {
            true => format!("{key} is open. `strongroom key close {key}` closes it early."),
            false => format!(
                "Request {id} to open {key} waits for {}.\nEach of them runs: `strongroom quorum approve {id} \
                 --approver-key FILE`\nThe last approval opens the key.",
                printable(&missing.join(", and for "))
            ),
        };
        Output::message(
            text,
            json!({ "key": key, "request": id.to_string(), "hosts": hosts, "open": is_open }),
        )
    }
}

impl Run for Close {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.remote_slot()?.is_none() {
            return Err(Failure::new("Only a service keeps keys open, and this token is local.").next(
                "run this with a configuration whose slot names the service; or run `strongroom key suspend KEY`, \
                 which closes the key everywhere.",
            ));
        }
        let key = find_key(context, &self.key)?;
        close(context, key, &self.key)
    }
}

fn close(context: &mut Context, key: Handle, name: &str) -> CommandResult {
    let (mut openings, mut requests, mut failures) = (0, 0, Vec::new());
    for (host, result) in ask_all_hosts(context, || CloseKey { key })? {
        match (result, host) {
            (Ok(closed), _) => {
                (openings, requests) = (openings + closed.openings, requests + closed.requests)
            }
            (Err(failure), Some(host)) => failures.push(format!("{host}: {}", failure.problem().message)),
            (Err(failure), None) => return Err(failure),
        }
    }
    if !failures.is_empty() {
        let failure =
            Failure::new(format!("{name} may still be open at {}.", format_count(failures.len(), "host")));
        return Err(failures.into_iter().fold(failure, Failure::because).next(
            "run the command again, or restart those hosts' services. `strongroom key suspend KEY` also closes the key, \
             at each host as soon as it is in sync.",
        ));
    }
    let text = format!(
        "{name} is closed. Ended {}, and withdrew {}.",
        format_count(openings, "opening"),
        format_count(requests, "request")
    );
    Ok(Output::message(text, json!({ "key": name, "openings": openings, "requests": requests })))
}

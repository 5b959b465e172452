//! `strongroom key open` and `key close`: start and end the time in which a closed key can be used.

#[cfg(unix)]
mod private_service;
mod program;

use super::approvers::identify_key;
use super::openings::find_key_hosts;
use crate::approval::approve::{
    Consent, ShareOptions, SignedRequest, sign_request, warn_of_unused_share_options,
};
use crate::context::{Context, Run, TargetHost};
use crate::output::{self, CommandResult, Failure, Output, failure};
use crate::prompt;
use serde_json::json;
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;
use strongroom_base::error::printable;
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::warning::print_stderr;
use strongroom_client::admin::Session;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, Value};
use strongroom_model::token::Handle;
use strongroom_operations::key::find::find_private_or_secret;
use strongroom_operations::key::state::AttributeReader;
use strongroom_operations::parameters::{Bytes, hex};
use strongroom_protocol::admin::requests::approvals::{CancelRequest, RequestView};
use strongroom_protocol::admin::requests::openings::{
    CloseKey, ClosedOpenings, MAX_OPENING_TIME, RequestOpening,
};
use strongroom_protocol::admin::wording::format_count;

/// Ask the approvers of a closed key to open it, for one client and a limited time.
///
/// Each approver then runs `approval sign`, and the last one opens the key. Programs use it like any other key, until
/// the time or the uses run out, `key close`, any change to the key, or a restart of the service. The key is opened at all
/// hosts that the approvers accept; with --uses or --digest at one.
///
/// With enough --approver-key options and a COMMAND, the key is open only while that command runs, and each use is
/// audited. This also works on a local token, without a service.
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
    #[command(flatten)]
    shares: ShareOptions,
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

/// Logs in, and returns the handle of a key, which is the same at all hosts.
fn find_key(context: &mut Context, name: &str) -> Result<Handle, Failure> {
    let login = context.authorize::<RequestOpening>(false)?;
    find_private_or_secret(&login.session, name)
}

impl Run for Open {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.options.identity.approver_key.is_empty() {
            warn_of_unused_share_options();
        }
        let is_local = context.remote_slot()?.is_none();
        let Some((program, arguments)) = self.command.split_first() else {
            if is_local {
                return Err(Failure::new("Only a service can keep a key open, and this token is local.").hint(
                    "open it for one program, with `strongroom key open KEY --approver-key A --approver-key B -- \
                     COMMAND`; or use a configuration whose slot names a service.",
                ));
            }
            let key = find_key(context, &self.key)?;
            let mut opening = self.request(context, key)?;
            self.approve(context, key, &mut opening)?;
            self.note_if_unaudited(&*context.session()?, key);
            return Ok(opening.describe(&self.key));
        };
        if context.options.identity.approver_key.is_empty() || context.interactive {
            return Err(Failure::usage(
                "A COMMAND needs the approvers' keys, and cannot run in interactive mode.",
            )
            .hint("run this in a shell, with --approver-key FILE for each approver."));
        }
        let mut command = Command::new(program);
        command.args(arguments);
        #[cfg(unix)]
        let _service = is_local.then(|| private_service::start(context, &mut command)).transpose()?;
        self.run_program(context, command)
    }
}

/// A request for an opening at one host.
struct HeldOpening {
    host: TargetHost,
    request: RequestView,
    /// Whether the host ends this opening with the connection. Release 0.4.0 cannot.
    is_for_command: bool,
}

/// A request for an opening, at the hosts that have recorded it.
struct RequestedOpening {
    id: Id,
    held: Vec<HeldOpening>,
    /// The ids of the hosts that the approvers have not accepted.
    rejected_hosts: Vec<Id>,
    is_open: bool,
    /// What the request waits for.
    missing: Vec<String>,
}

impl Open {
    fn note_if_unaudited(&self, session: &Session, key: Handle) {
        let is_audited =
            || AttributeReader { session, key }.value(CKA_STRONGROOM_AUDIT_USE) == Some(Value::Bool(true));
        if self.uses.is_none() && self.digest.is_none() && !is_audited() {
            queue_notice("The audit log will have only the number of uses. With --uses, or if the key has the attribute \
                strongroom-audit-use, it records each.".into());
        }
    }

    /// Makes the request. Warns about the hosts that do not record it, and fails if none does.
    fn request(&self, context: &mut Context, key: Handle) -> Result<RequestedOpening, Failure> {
        // Hosts do not share a count.
        let is_limited = self.uses.is_some() || self.digest.is_some();
        let hosts = if is_limited { vec![TargetHost::current(context)?] } else { find_key_hosts(context)? };
        let (id, mut held, mut failures) = (Id::random()?, Vec::new(), Vec::new());
        for host in hosts {
            match host.ask(context, |context| self.request_at_host(context, key, id)) {
                Ok((request, is_for_command)) => held.push(HeldOpening { host, request, is_for_command }),
                Err(failure) => failures.push((host.name().unwrap_or_default(), failure)),
            }
        }
        for (host, failure) in failures {
            if held.is_empty() {
                return Err(failure);
            }
            failure.log();
            queue_notice(format!("The key will stay closed at {host}. {}", failure.message));
        }
        let missing = held.first().map(|held| held.request.missing.clone()).unwrap_or_default();
        Ok(RequestedOpening { id, held, rejected_hosts: Vec::new(), is_open: false, missing })
    }

    /// Returns the host's request, and whether it belongs to the command.
    fn request_at_host(
        &self,
        context: &mut Context,
        key: Handle,
        id: Id,
    ) -> Result<(RequestView, bool), Failure> {
        let request = |command| RequestOpening {
            id,
            key,
            client: self.client.clone(),
            account: self.account.clone(),
            seconds: self.time.as_secs(),
            uses: self.uses,
            digest: self.digest.clone().map(|Bytes(digest)| digest),
            command,
        };
        // The program's arguments may hold a PIN, so only its name goes into the audit log.
        let program = self.command.first().map(|program| program.to_string_lossy().into_owned());
        match context.administer(request(program.clone())) {
            Err(failure) if program.is_some() && failure.is_unsupported => {
                let request = context.administer(request(None))?;
                queue_notice(format!(
                    "The host {} runs 0.4.0: it does not audit this command's uses, and keeps the key open if the \
                     command is killed.",
                    request.statement.host.name
                ));
                Ok((request, false))
            }
            requested => Ok((requested?, program.is_some())),
        }
    }

    /// Approves the request with the keys of `--approver-key`, if there are any.
    fn approve(
        &self,
        context: &mut Context,
        key: Handle,
        opening: &mut RequestedOpening,
    ) -> Result<(), Failure> {
        if context.options.identity.approver_key.is_empty() {
            return Ok(());
        }
        let (act, key) = (Some(&acts::KEY_OPEN), Some(identify_key(&*context.session()?, key)?));
        let is_given = !prompt::is_interactive();
        let consent =
            Consent { is_given, act, key, name: is_given.then_some(&self.key), options: &self.shares };
        let SignedRequest { request, rejected_hosts } =
            sign_request(context, &opening.id.to_string(), &consent)?;
        (opening.is_open, opening.missing, opening.rejected_hosts) =
            (request.is_approved, request.missing, rejected_hosts);
        Ok(())
    }

    fn run_program(&self, context: &mut Context, command: Command) -> CommandResult {
        let key = find_key(context, &self.key)?;
        let mut opening = self.request(context, key)?;
        let ran = self.approve(context, key, &mut opening).and_then(|()| {
            if !opening.is_open {
                let missing = opening.missing.join(", and ");
                return Err(failure!("{} was not opened: it also needs {missing}.", self.key)
                    .hint("give --approver-key FILE for each approver."));
            }
            print_notices();
            program::run(command)
        });
        // The private service's reasons for refusing the program's calls.
        if ran.is_ok() {
            print_notices();
        }
        let ended = opening.held.iter().map(|held| (&held.host, held.end(context, key)));
        let closed = sum_closings(&self.key, ended.collect());
        match (ran?, closed?) {
            (0, _) => Ok(Output::silent()),
            (code, _) => Err(Failure::reported().code(code)),
        }
    }
}

impl HeldOpening {
    /// Ends this opening or withdraws its request. Only a host of 0.4.0 that has opened the key ends others too.
    fn end(&self, context: &mut Context, key: Handle) -> Result<ClosedOpenings, Failure> {
        let id = self.request.id();
        self.host.ask(context, |context| match self.is_for_command {
            // If the host cannot be asked, it has ended the opening with the connection, or is about to.
            true => Ok(context.administer(CloseKey { key, opening: Some(id) }).unwrap_or_default()),
            false if context.administer(CancelRequest { id }).is_ok() => Ok(ClosedOpenings::default()),
            false => context.administer(CloseKey { key, opening: None }),
        })
    }
}

fn print_notices() {
    output::take_rendered_notices()
        .iter()
        .for_each(|notice| print_stderr(format_args!("strongroom: {notice}\n")));
}

impl RequestedOpening {
    fn describe(&self, key: &str) -> Output {
        let RequestedOpening { id, held, rejected_hosts, is_open, missing } = self;
        let hosts = held.iter().map(|held| &held.request.statement.host);
        let hosts: Vec<_> =
            hosts.filter(|host| !rejected_hosts.contains(&host.id)).map(|host| &host.name).collect();
        let text = match is_open {
            true => hint!("{key} is open. `strongroom key close {key}` closes it early.", key),
            false => hint!(
                "Request {id} to open {key} waits for {missing}.\nEach of them runs: `strongroom quorum approve {id} \
                 --approver-key FILE`\nThe last approval opens the key.",
                id,
                key,
                missing = printable(&missing.join(", and for "))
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
            return Err(Failure::new("Only a service keeps keys open, and this token is local.").hint(
                "run this with a configuration whose slot names the service; or run `strongroom key suspend KEY`, \
                 which closes the key everywhere.",
            ));
        }
        let key = find_key(context, &self.key)?;
        let (name, hosts) = (&self.key, find_key_hosts(context)?);
        let close = |context: &mut Context| context.administer(CloseKey { key, opening: None });
        let ClosedOpenings { openings, requests } =
            sum_closings(name, hosts.iter().map(|host| (host, host.ask(context, close))).collect())?;
        let others = super::openings::list_other_members(context, &hosts)?;
        if !others.is_empty() && context.options.at_member.is_none() {
            return Err(failure!("{name} is closed here, but may still be open at {}.", others.join(", ")).hint(
                "this slot does not reach all hosts. Run the command on a client that does, or at each of them. \
                 `strongroom key suspend KEY` also closes the key everywhere.",
            ));
        }
        let scope = if others.is_empty() { "" } else { " at this host" };
        let text = format!(
            "{name} is closed{scope}. Ended {}, and withdrew {}.",
            format_count(openings, "opening"),
            format_count(requests, "request")
        );
        Ok(Output::message(text, json!({ "key": name, "openings": openings, "requests": requests })))
    }
}

/// Adds up what the hosts have ended. Fails if the key `name` may still be open at one.
fn sum_closings(
    name: &str,
    results: Vec<(&TargetHost, Result<ClosedOpenings, Failure>)>,
) -> Result<ClosedOpenings, Failure> {
    let (mut openings, mut requests, mut failures) = (0, 0, Vec::new());
    for (host, result) in results {
        match (result, host.name()) {
            (Ok(closed), _) => {
                (openings, requests) = (openings + closed.openings, requests + closed.requests)
            }
            (Err(failure), Some(host)) => {
                failure.log();
                failures.push(format!("{host}: {}", failure.message))
            }
            (Err(failure), None) => return Err(failure),
        }
    }
    if !failures.is_empty() {
        let failure = failure!("{name} may still be open at {}.", format_count(failures.len(), "host"));
        return Err(failures.into_iter().fold(failure, Failure::because).hint(
            "run the command again, or restart those hosts' services. `strongroom key suspend KEY` also closes the key, \
             at each host as soon as it is in sync.",
        ));
    }
    Ok(ClosedOpenings { openings, requests })
}

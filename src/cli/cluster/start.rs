//! `strongroom cluster start`: the entry point of a container. It is the same command on every host and at every start.
//!
//! The token file decides what happens: a member only runs its service, and a host without a token waits until it may
//! create one or join. Nothing that time can cure ends the command, because a container that exits is restarted with
//! growing delays.

use super::create::{found_cluster, found_first_generation, read_credentials};
use super::new_host;
use crate::cluster::join::{RedeemError, read_line_file, redeem, remove_salt};
use crate::context::{Context, Run};
use crate::init::TokenOptions;
use crate::output::{CommandResult, Failure, FailureText, Output, failure, usage};
use std::net::TcpListener;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use strongroom_admin::cluster::name_or_hostname;
use strongroom_base::hint::hint;
use strongroom_base::text::read_small;
use strongroom_crypto::Secret;
use strongroom_daemon::service_log::log_line;
use strongroom_daemon::setup::{HostOptions, HostSetup, find_own_member, parse_advertised_address};
use strongroom_managed::join::{JoinError, JoinRefusal, JoinSecret, NamedHost, RollCall, Unconfirmed};
use strongroom_model::config::{is_same_host, resolve_host_name};
use strongroom_protocol::directory::MAX_MEMBERS;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_server::metrics::WaitingHostMetrics;
use strongroom_server::metrics_endpoint;
use strongroom_token::Token;

/// How long the derived invitations are valid. All hosts are waiting for them, so this only has to cover restarts.
const INVITATION_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// Run one of several hosts that form a cluster unattended, as the entry point of a container.
///
/// Every host runs the same command at every start. The first host creates the token once all others have proved that
/// they have none, and they then join it. A host that comes later, or has lost its files, waits for a line from
/// `cluster invite`. The command ends by becoming the service.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Start {
    /// All hosts, each with the address at which the others and clients reach it. The first one creates the token.
    #[arg(long, required = true, value_name = "NAME=HOST:PORT,…", value_delimiter = ',', value_parser = parse_host)]
    hosts: Vec<NamedHost>,
    /// This host's name in --hosts [default: the host's].
    #[arg(long)]
    name: Option<String>,
    /// A file with at least 32 random characters, the same on all hosts. Read only while this host is not a member.
    #[arg(long, value_name = "FILE")]
    join_secret_file: PathBuf,
    /// A file to watch for a line from `cluster invite`. A host that has a line never creates a token.
    #[arg(long, value_name = "FILE")]
    line_file: Option<PathBuf>,
    /// At every start, replace the configuration with this file and this host's own settings.
    #[arg(long, value_name = "FILE")]
    config_template: Option<PathBuf>,
    #[command(flatten)]
    token: TokenOptions,
}

pub(super) fn parse_host(text: &str) -> Result<NamedHost, String> {
    let (name, address) = text.split_once('=').filter(|(name, _)| JoinLine::is_valid_name(name)).ok_or(
        "expected a name of up to 64 letters, digits and the characters -._, and an address, such as \
         hsm-a=hsm-a.example.com:9466",
    )?;
    Ok(NamedHost { name: name.to_owned(), address: parse_advertised_address(address)? })
}

impl Run for Start {
    fn run(&self, context: &mut Context) -> CommandResult {
        let own = self.find_own_entry()?;
        let options = HostOptions::of_entry_point(own.address.clone(), self.config_template.clone());
        let mut host = new_host::prepare(context, &options)?;
        host.refuse_external_etcd()?;
        let token = context.token()?;
        if token.file_exists() && is_member(token, &own.name, &self.hosts)? {
            host.write_configuration()?;
        } else {
            self.become_member(context, &mut host, own)?;
        }
        remove_salt(&host);
        found_first_generation(token, &host)?;
        new_host::launch(context, &mut host).map(|_| Output::silent())
    }
}

impl Start {
    fn find_own_entry(&self) -> Result<&NamedHost, Failure> {
        let invalid = |what: String| {
            usage!("--hosts {what}; nothing was changed.")
                .hint("list each host once, in the same order on all hosts, and select this one with --name.")
        };
        if self.hosts.len() > MAX_MEMBERS {
            return Err(invalid(format!("has more than the {MAX_MEMBERS} members that a cluster can have")));
        }
        for (index, host) in self.hosts.iter().enumerate() {
            if self.hosts[..index]
                .iter()
                .any(|other| other.name == host.name || other.address == host.address)
            {
                return Err(invalid(format!("repeats the name or the address of {}", host.name)));
            }
        }
        let name =
            resolve_host_name(&name_or_hostname(self.name.clone()), self.hosts.iter().map(|host| &host.name));
        self.hosts
            .iter()
            .find(|host| host.name == name)
            .ok_or_else(|| invalid(format!("does not list {name}")))
    }

    fn read_join_secret(&self) -> Result<JoinSecret, Failure> {
        let unusable = |reason: String| {
            failure!("The join secret {} {reason}.", self.join_secret_file.display()).hint(
                "give all hosts the same file with --join-secret-file; \"openssl rand -hex 32\" makes one.",
            )
        };
        let text = read_small(&self.join_secret_file).map(Secret::from);
        let text = text.map_err(|error| unusable(format!("cannot be read: {error}")))?;
        JoinSecret::new(text.trim_ascii(), self.hosts[0].clone())
            .ok_or_else(|| unusable(format!("has fewer than {} characters", JoinSecret::MIN_LENGTH)))
    }

    /// Joins or creates the cluster, and writes the configuration.
    fn become_member(
        &self,
        context: &mut Context,
        host: &mut HostSetup,
        own: &NamedHost,
    ) -> Result<(), Failure> {
        let (token, first, others) = (context.token()?, &self.hosts[0], &self.hosts[1..]);
        if token.file_exists() && own.name != first.name {
            return Err(failure!(
                "The token {} is not a member of a cluster; nothing was changed.",
                token.path().display()
            )
            .hint(hint!(
                "to start the cluster with this token, give it to the first host, {name}. To join, start this host with \
                 an empty volume.",
                name = first.name
            )));
        }
        host.check_address_family(&own.address)?;
        let secret = self.read_join_secret()?;
        // A token that was restored, or whose creation was interrupted, cannot join.
        let line_file = self.line_file.as_deref().filter(|_| !token.file_exists());
        let followers = (own.name == first.name).then_some(others);
        let outcome = WaitingHost::new(host, own, &secret, line_file)?.wait(followers)?;
        if let WaitOutcome::Joined = outcome {
            log_line(&format!("{} has joined the cluster", own.name));
            return Ok(());
        }
        let founder = read_credentials(&self.token, context, host)?;
        host.write_configuration()?;
        let lines: Vec<_> = others.iter().map(|other| secret.derive_line(&other.name)).collect();
        found_cluster(context, &founder, &|access| {
            token.create_cluster_with_invitations(access, &own.name, &lines, INVITATION_LIFETIME)
        })?;
        log_line(&format!("{} has created the cluster of token {}", own.name, token.info()?.label));
        Ok(())
    }
}

/// Returns whether the token is a member under this name. Fails if it was removed, or is another host's.
fn is_member(token: &Token, name: &str, hosts: &[NamedHost]) -> Result<bool, Failure> {
    let path = token.path().display();
    if token.member_id()?.is_some() && token.was_removed_from_cluster()? {
        return Err(failure!("The token {path} was removed from its cluster; nothing was changed.").hint(
            "to join as a new host, start this one with an empty volume, and invite it with \"strongroom cluster \
             invite\" on a member.",
        ));
    }
    match find_own_member(token)? {
        Some(own) if resolve_host_name(&own.name, hosts.iter().map(|host| &host.name)) != name => {
            Err(failure!(
                "The token {path} belongs to the member {}, not to {name}; nothing was changed.",
                own.name
            )
            .hint("give each host its own volume. A member cannot be renamed."))
        }
        own => Ok(own.is_some()),
    }
}

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How often an unchanged message is logged again, and a refused line is presented again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

struct WaitingHost<'a> {
    host: &'a mut HostSetup,
    own: &'a NamedHost,
    secret: &'a JoinSecret,
    line_file: Option<&'a Path>,
    listener: TcpListener,
    delay: Duration,
    last_message: Option<(String, Instant)>,
    last_refusal: Option<(JoinLine, String, Instant)>,
}

enum WaitOutcome {
    Joined,
    /// All other hosts have proved that they have no token.
    MayFound,
}

/// Ends the wait, or says why it goes on.
type WaitStep = ControlFlow<WaitOutcome, String>;

impl<'a> WaitingHost<'a> {
    fn new(
        host: &'a mut HostSetup,
        own: &'a NamedHost,
        secret: &'a JoinSecret,
        line_file: Option<&'a Path>,
    ) -> Result<WaitingHost<'a>, Failure> {
        let listener = host.take_listener()?;
        let metrics = WaitingHostMetrics { slot: host.slot.id };
        // The port is closed when this process becomes the service.
        host.metrics_address().map(|address| metrics_endpoint::serve(address, metrics)).transpose()?;
        Ok(WaitingHost {
            host,
            own,
            secret,
            line_file,
            listener,
            delay: FIRST_RETRY_DELAY,
            last_message: None,
            last_refusal: None,
        })
    }

    /// Waits until this host has joined, or may create the cluster. `followers` are the other hosts, if this is the first.
    fn wait(&mut self, followers: Option<&[NamedHost]>) -> Result<WaitOutcome, Failure> {
        loop {
            let attempt = match (self.read_line(), followers) {
                (Ok(Some(line)), _) => self.try_to_join(line)?,
                (Ok(None), None) => self.try_to_join(self.secret.derive_line(&self.own.name))?,
                (Ok(None), Some(followers)) => self.call_roll(followers)?,
                (Err(failure), _) => Continue(self.ask_for_invitation(&failure.message_and_advice().0)),
            };
            match attempt {
                Break(outcome) => return Ok(outcome),
                Continue(message) => self.pause(message)?,
            }
        }
    }

    fn call_roll(&self, followers: &[NamedHost]) -> Result<WaitStep, Failure> {
        let unconfirmed = self.roll_call().ask(followers).map_err(build_port_failure)?;
        let reasons: Vec<_> = unconfirmed.iter().map(|(host, reason)| describe(host, reason)).collect();
        Ok(if unconfirmed.is_empty() {
            Break(WaitOutcome::MayFound)
        } else if unconfirmed.iter().any(|(_, reason)| matches!(reason, Unconfirmed::Serving)) {
            Continue(self.ask_for_invitation(&reasons.join("; ")))
        } else {
            Continue(format!(
                "Waiting until all hosts confirm that they have no token: {}.",
                reasons.join("; ")
            ))
        })
    }

    fn try_to_join(&mut self, line: JoinLine) -> Result<WaitStep, Failure> {
        // The inviter logs each refusal.
        if let Some((refused, message, at)) = &self.last_refusal
            && *refused == line
            && at.elapsed() < REPEAT_INTERVAL
        {
            return Ok(Continue(message.clone()));
        }
        let (error, what) = match redeem(self.host, &line, &self.own.address, &self.listener) {
            Ok(()) => return Ok(Break(WaitOutcome::Joined)),
            Err(RedeemError::Local(failure)) => return Err(failure),
            Err(RedeemError::Remote(request)) => (request.error, request.what),
        };
        Ok(Continue(match error {
            JoinError::Refused(JoinRefusal::Invitation(_)) => {
                let message = self.ask_for_invitation(&what);
                self.last_refusal = Some((line, message.clone(), Instant::now()));
                message
            }
            JoinError::Refused(_) => format!("Waiting to join. {what}"),
            JoinError::Connection(_) => format!(
                "Waiting to join. {what} If a cluster runs without that host, {}",
                self.explain_invitation()
            ),
        }))
    }

    /// Returns `None` if the file is missing or empty.
    fn read_line(&self) -> Result<Option<JoinLine>, Failure> {
        let Some(path) = self.line_file.filter(|path| !matches!(path.try_exists(), Ok(false))) else {
            return Ok(None);
        };
        let text = read_line_file(path)?;
        if text.trim().is_empty() {
            return Ok(None);
        }
        match JoinLine::parse(&text).map_err(|problem| problem.about(&path.to_string_lossy()))? {
            line if is_same_host(&line.name, &self.own.name) => Ok(Some(line)),
            line => Err(failure!("The line in {} is for {}.", path.display(), line.name)),
        }
    }

    fn ask_for_invitation(&self, reason: &str) -> String {
        format!(
            "Waiting for an invitation. {}. What to do: {}",
            reason.trim_end_matches('.'),
            self.explain_invitation()
        )
    }

    fn explain_invitation(&self) -> String {
        let name = &self.own.name;
        let place = self.line_file.map_or("a file that --line-file names".into(), Path::to_string_lossy);
        format!(
            "run \"strongroom cluster invite {name}\" on a member, with --replace if {name} has lost its volume, and \
             put the line into {place}."
        )
    }

    fn roll_call(&self) -> RollCall<'_> {
        RollCall { secret: self.secret, name: &self.own.name, listener: &self.listener }
    }

    /// Logs why this host is waiting, and waits for the next attempt.
    fn pause(&mut self, message: String) -> Result<(), Failure> {
        if self
            .last_message
            .as_ref()
            .is_none_or(|(last, at)| *last != message || at.elapsed() >= REPEAT_INTERVAL)
        {
            log_line(&message);
            self.last_message = Some((message, Instant::now()));
        }
        self.roll_call().wait(self.delay).map_err(build_port_failure)?;
        self.delay = MAX_RETRY_DELAY.min(self.delay * 3 / 2);
        Ok(())
    }
}

fn describe(NamedHost { name, address }: &NamedHost, reason: &Unconfirmed) -> String {
    match reason {
        Unconfirmed::Unreachable(error) => format!("{name} does not respond at {address} ({error})"),
        Unconfirmed::Serving => format!("{name} already runs a service"),
        Unconfirmed::WrongProof => format!("{name} has another join secret, or another --hosts"),
    }
}

fn build_port_failure(error: std::io::Error) -> Failure {
    failure!("This host cannot respond to the other hosts: {error}.")
        .hint("check the container's limits on open files and memory, and start it again.")
}

//! What `cluster start` does while its host is not a member: it takes part in the roll call, watches for a line, tries
//! to join, and logs what it is waiting for.

use crate::cluster::join::{RedeemError, read_line_file, redeem};
use crate::output::{Failure, FailureText, failure};
use std::net::TcpListener;
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::Path;
use std::time::{Duration, Instant};
use strongroom_daemon::service_log::log_line;
use strongroom_daemon::setup::HostSetup;
use strongroom_managed::join::{JoinError, JoinRefusal, JoinSecret, NamedHost, RollCall, Unconfirmed};
use strongroom_model::config::is_same_host;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_server::metrics::WaitingHostMetrics;
use strongroom_server::metrics_endpoint;

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How often an unchanged message is logged again, and a refused line is presented again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct WaitingHost<'a> {
    host: &'a mut HostSetup,
    own: &'a NamedHost,
    secret: &'a JoinSecret,
    line_file: Option<&'a Path>,
    listener: TcpListener,
    delay: Duration,
    last_message: Option<(String, Instant)>,
    last_refusal: Option<(JoinLine, String, Instant)>,
}

pub(super) enum WaitOutcome {
    Joined,
    /// All other hosts have proved that they have no token.
    MayFound,
}

/// Ends the wait, or says why it goes on.
type WaitStep = ControlFlow<WaitOutcome, String>;

impl<'a> WaitingHost<'a> {
    pub(super) fn new(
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
    pub(super) fn wait(&mut self, followers: Option<&[NamedHost]>) -> Result<WaitOutcome, Failure> {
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

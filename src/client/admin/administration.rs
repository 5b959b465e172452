//! Carries administrative requests to a service, and finds out what became of a change whose connection broke.

use super::Connection;
use super::calls::Request;
use super::failover::Interruption;
use super::report::{Failure, Report};
use super::requests::{self, Effect, RequestKind, Right};
use std::time::{Duration, SystemTime};
use strongroom_base::codec::{DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::path::quoted;
use strongroom_crypto::Hash;
use strongroom_model::Id;

/// Executes a request. The response is its report, after any number of chunks.
pub const ADMINISTER_CALL: &str = "administer";
/// Asks before a login whether this client may send a request on behalf of a user.
pub const CHECK_CALL: &str = "may_administer";
/// Asks for the outcome of a change. The host never executes that change afterwards.
pub const OUTCOME_CALL: &str = "outcome";
pub const ADMINISTRATIVE_CALLS: [&str; 3] = [ADMINISTER_CALL, CHECK_CALL, OUTCOME_CALL];

/// The maximum length of a chunk, in bytes.
pub const MAX_CHUNK_LENGTH: usize = 1 << 20;
/// The maximum length of a response with a report, in bytes.
pub(super) const MAX_REPORT_LENGTH: usize = 32 << 20;
/// The maximum total number of list items and fields in a report.
const MAX_REPORT_ITEMS: usize = 1_000_000;
/// For how long after a change a host's denial counts. A host looks back for an hour; the rest allows for clock steps.
const MAX_DENIABLE_AGE: Duration = Duration::from_secs(30 * 60);

/// Receives the chunks that a request sends before its report.
pub type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Failure>;

/// The random value that identifies one change. It also entitles its client to the report, which may contain an
/// invitation, so it is never shown or stored.
#[derive(Clone, Copy)]
pub struct Ticket(pub [u8; 16]);

impl Ticket {
    /// The ID by which audit entries and messages name the change.
    pub fn request_id(self) -> Id {
        let digest = Hash::Sha256.digest(&[&b"strongroom request 1\0"[..], &self.0].concat());
        Id(digest.first_chunk().copied().unwrap_or_default())
    }
}

/// What a host knows about a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has run, and this is its encoded report.
    Reported(Vec<u8>),
    /// The audit log has its entries, but the report is gone.
    Executed,
    NotExecuted,
    Unknown,
}

impl Outcome {
    /// Discounts a denial of a change that was sent too long ago, for example before this machine was suspended.
    fn considering_age(self, age: Duration) -> Outcome {
        if self == Outcome::NotExecuted && age > MAX_DENIABLE_AGE { Outcome::Unknown } else { self }
    }
}

impl Field for Outcome {
    fn write(&self, to: &mut Writer) {
        let (state, report): (&str, &dyn Field) = match self {
            Outcome::Reported(report) => ("reported", report),
            Outcome::Executed => ("executed", &()),
            Outcome::NotExecuted => ("not_executed", &()),
            Outcome::Unknown => ("unknown", &()),
        };
        to.fields(&[("state", &state.to_owned()), ("report", report)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        Ok(match &*fields.take::<String>("state")? {
            "reported" => Outcome::Reported(fields.take("report")?),
            "executed" => Outcome::Executed,
            "not_executed" => Outcome::NotExecuted,
            _ => Outcome::Unknown,
        })
    }
}

impl Connection {
    /// Asks whether this client may send a request on behalf of `user`, so that no password is sent in vain. The host
    /// records a refusal.
    pub fn check_right(&self, kind: &RequestKind, user: Option<String>) -> Report<()> {
        let request = Request::new(CHECK_CALL, &[("request", &kind.name.to_owned()), ("user", &user)]);
        self.finish(kind, self.exchange(request, Effect::Reads, &mut |_| Ok(())))
    }

    /// Has the service execute a request with these encoded arguments, and passes its chunks to `sink`.
    pub fn administer<T: Field>(&self, kind: &RequestKind, arguments: Vec<u8>, sink: Sink<'_>) -> Report<T> {
        let ticket = match (kind.effect == Effect::Changes).then(Id::random).transpose() {
            Ok(random) => random.map(|random| random.0),
            Err(error) => return Err(error.into()).into(),
        };
        let name = kind.name.to_owned();
        let request = Request::new(
            ADMINISTER_CALL,
            &[("request", &name), ("arguments", &arguments), ("ticket", &ticket)],
        );
        // Unlike `Instant`, this clock also runs while the machine is suspended.
        let sent_at = SystemTime::now();
        match (self.exchange(request, kind.effect, sink), ticket.map(Ticket)) {
            (Err(Interruption::Lost(cause)), Some(ticket)) => {
                match self.recover_outcome(ticket).considering_age(sent_at.elapsed().unwrap_or_default()) {
                    Outcome::Reported(report) => self.finish(kind, Ok(report)),
                    outcome => Err(self.describe_outcome(kind, ticket, &outcome).because(cause)).into(),
                }
            }
            (response, _) => self.finish(kind, response),
        }
    }

    fn finish<T: Field>(&self, kind: &RequestKind, response: Result<Vec<u8>, Interruption>) -> Report<T> {
        let (address, command) = (self.address(), kind.command);
        let failure = match response.map(|report| requests::decode(&report, MAX_REPORT_ITEMS)) {
            Ok(Ok(report)) => return report,
            Ok(Err(_)) => {
                Failure::new(format!("The service at {address} has answered `{command}`, but its report cannot be read."))
                    .next("check whether the command has taken effect, and install the same version here and on the hosts.")
            }
            Err(Interruption::Unsupported(name)) => Failure::unsupported(format!(
                "The service at {address} is too old for this `{command}` from a client; nothing was changed."
            ))
            .because(format_args!("it does not support {name:?}"))
            .next("upgrade Strongroom on that host and restart its service, or run the command on the host."),
            Err(Interruption::Lost(cause)) => Failure::new(format!(
                "The connection to the service at {address} was lost, so the output of `{command}` is not complete."
            ))
            .because(cause)
            .next("run the command again."),
            Err(Interruption::Failed(failure)) => failure,
        };
        Err(failure).into()
    }

    /// Says what became of a change for which there is no report.
    fn describe_outcome(&self, kind: &RequestKind, ticket: Ticket, outcome: &Outcome) -> Failure {
        let (address, command) = (self.address(), kind.command);
        let member =
            address.host().map(|host| format!(" --member {}", quoted(host.as_ref()))).unwrap_or_default();
        let reader = if kind.right == Right::OwnAccount { ", as an officer or auditor," } else { "" };
        let look_up = format!("`strongroom audit list --request {}{member}`{reader}", ticket.request_id());
        let has_steps = matches!(command, "cluster remove" | "cluster recover" | "cluster invite");
        let repeat = if has_steps { " If it did only some of its steps, run it again." } else { "" };
        let lost = format!("The connection to the service at {address} was lost");
        match outcome {
            Outcome::NotExecuted => {
                Failure::new(format!("{lost}. `{command}` was not executed; nothing was changed."))
                    .next("run the command again.")
            }
            Outcome::Executed | Outcome::Reported(_) => {
                Failure::new(format!("{lost}. `{command}` was executed, but its report is gone."))
                    .next(format!("{look_up} shows what it did.{repeat}"))
            }
            Outcome::Unknown => Failure::new(format!("{lost}, and the outcome of `{command}` is unknown."))
                .next(format!(
                    "when that host is back, {look_up} lists an entry if the command was executed."
                )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_denial_is_not_believed() {
        let (soon, late) = (Duration::from_secs(60), Duration::from_secs(60 * 60));
        assert_eq!(Outcome::NotExecuted.considering_age(soon), Outcome::NotExecuted);
        assert_eq!(Outcome::NotExecuted.considering_age(late), Outcome::Unknown);
        assert_eq!(Outcome::Executed.considering_age(late), Outcome::Executed);
    }
}

//! Carries administrative requests to a service, and finds out what became of a change whose connection broke.

use super::Connection;
use super::failover::Interruption;
use std::time::SystemTime;
use strongroom_base::codec::Field;
use strongroom_base::hint::hint;
use strongroom_base::path::quoted;
use strongroom_model::Id;
use strongroom_protocol::admin::calls::CallRequest;
use strongroom_protocol::admin::envelope::{ADMINISTER_CALL, CHECK_CALL, Outcome, Sink, Ticket};
use strongroom_protocol::admin::report::{Failure, Report, failure};
use strongroom_protocol::admin::requests::{self, Effect, RequestKind, Right};

/// The maximum length of a response with a report, in bytes.
pub(super) const MAX_REPORT_LENGTH: usize = 32 << 20;
/// The maximum total number of list items and fields in a report.
const MAX_REPORT_ITEMS: usize = 1_000_000;

impl Connection {
    /// Asks whether this client may send a request on behalf of `user`, so that no password is sent in vain. The host
    /// records a refusal.
    pub fn check_right(&self, kind: &RequestKind, user: Option<String>) -> Report<()> {
        let request = CallRequest::new(CHECK_CALL, &[("request", &kind.name.to_owned()), ("user", &user)]);
        self.finish(kind, self.exchange(request, Effect::Reads, &mut |_| Ok(())))
    }

    /// Has the service execute a request with these encoded arguments, and passes its chunks to `sink`.
    pub fn administer<T: Field>(&self, kind: &RequestKind, arguments: Vec<u8>, sink: Sink<'_>) -> Report<T> {
        let ticket = match (kind.effect == Effect::Changes).then(Id::random).transpose() {
            Ok(random) => random.map(|random| random.0),
            Err(error) => return Err(error.into()).into(),
        };
        let name = kind.name.to_owned();
        let request = CallRequest::new(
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
            Ok(Ok(report)) => return Report::with_errors_rebuilt(report),
            Ok(Err(_)) => {
                failure!("The service at {address} has answered `{command}`, but its report cannot be read.")
                    .hint("check whether the command has taken effect, and install the same version here and on the hosts.")
            }
            Err(Interruption::Unsupported(name)) => Failure::unsupported(format!(
                "The service at {address} is too old for this `{command}` from a client; nothing was changed."
            ))
            .because(format_args!("it does not support {name:?}"))
            .hint("upgrade Strongroom on that host and restart its service, or run the command on the host."),
            Err(Interruption::Lost(cause)) => failure!(
                "The connection to the service at {address} was lost, so the output of `{command}` is not complete."
            )
            .because(cause)
            .hint("run the command again."),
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
        let look_up = hint!(
            "`strongroom audit list --request {id}{member}`{reader}",
            id = ticket.request_id(),
            member,
            reader
        );
        let has_steps = matches!(command, "cluster remove" | "cluster recover" | "cluster invite");
        let repeat = if has_steps { " If it did only some of its steps, run it again." } else { "" };
        let lost = format!("The connection to the service at {address} was lost");
        let failure = match outcome {
            Outcome::NotExecuted => failure!("{lost}. `{command}` was not executed; nothing was changed.")
                .hint("run the command again."),
            Outcome::Executed | Outcome::Reported(_) => {
                failure!("{lost}. `{command}` was executed, but its report is gone.")
                    .hint(look_up + " shows what it did." + repeat)
            }
            Outcome::Unknown => failure!("{lost}, and the outcome of `{command}` is unknown.").hint(
                hint!("when that host is back, ") + look_up + " lists an entry if the command was executed.",
            ),
        };
        // It stands in for the host's report, and has the command's released name too.
        Failure { is_from_host: true, ..failure }
    }
}

//! Serves the administrative calls of a service: each request passes the gate, and a change runs at most once.

use crate::outcomes::Outcomes;
use crate::{Failure, Host, failure, gate};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use strongroom_base::codec::{DecodeError, DecodeResult, Fields};
use strongroom_crypto::stack::with_enough_stack;
use strongroom_model::config::Config;
use strongroom_protocol::admin::envelope::{ADMINISTER_CALL, CHECK_CALL, OUTCOME_CALL, Outcome, Ticket};
use strongroom_protocol::admin::report::Report;
use strongroom_protocol::admin::requests::{self, Effect, RequestKind};
use strongroom_server::administration::{Administration, ChunkWriter, ServiceConnection};
use strongroom_token::RecentRequests;

/// Executes the administrative requests that a service receives.
pub struct ServiceHook {
    config: Config,
    outcomes: Outcomes,
    /// What each token's audit log says of recent requests, by the token's path. One search runs at a time.
    recent_requests: Mutex<BTreeMap<PathBuf, RecentRequests>>,
}

impl Administration for ServiceHook {
    fn serve(
        &self,
        connection: &ServiceConnection<'_>,
        call: &str,
        fields: &mut Fields<'_>,
        chunks: ChunkWriter<'_>,
    ) -> DecodeResult<Vec<u8>> {
        match call {
            ADMINISTER_CALL => {
                let (kind, arguments) = (take_kind(fields)?, fields.take::<Vec<u8>>("arguments")?);
                let ticket = fields.take::<Option<_>>("ticket")?.map(Ticket);
                fields.check_fully_consumed()?;
                // A connection's thread has a small stack, and some requests talk to etcd.
                with_enough_stack(|| self.administer(connection, kind, &arguments, ticket, chunks))
            }
            CHECK_CALL => {
                let (kind, user) = (take_kind(fields)?, fields.take::<Option<String>>("user")?);
                fields.check_fully_consumed()?;
                Ok(encode_report(gate::check_before_login(connection, kind, user.as_deref())))
            }
            OUTCOME_CALL => {
                let ticket = Ticket(fields.take("ticket")?);
                fields.check_fully_consumed()?;
                Ok(requests::encode(&self.settle(connection, ticket)))
            }
            _ => Err(DecodeError::Unknown(call.to_owned())),
        }
    }
}

impl ServiceHook {
    /// `config` is that of the running service.
    pub fn new(config: Config) -> ServiceHook {
        ServiceHook { config, outcomes: Outcomes::default(), recent_requests: Mutex::default() }
    }

    fn administer(
        &self,
        connection: &ServiceConnection<'_>,
        kind: &'static RequestKind,
        arguments: &[u8],
        ticket: Option<Ticket>,
        chunks: ChunkWriter<'_>,
    ) -> DecodeResult<Vec<u8>> {
        let mut sink = |chunk: &[u8]| match chunks(chunk) {
            Err(error) if kind.effect == Effect::Reads => Err(failure!("The client has gone: {error}.")),
            // A change is completed without its client, which then asks for the outcome.
            _ => Ok(()),
        };
        let admitted = gate::admit(connection, kind);
        let host = match admitted.and_then(|()| Ok(Host::served(kind, connection, &self.config, &mut sink)?))
        {
            Ok(host) => host,
            Err(refusal) => return Ok(encode_report(Err(refusal))),
        };
        if kind.effect == Effect::Reads {
            return host.run(arguments);
        }
        let id = ticket.ok_or(DecodeError::Malformed)?.request_id();
        let Some(change) = self.outcomes.begin(&connection.caller.account, id) else {
            return Ok(encode_report(Err(failure!("The request {id} is not new, so it was not executed."))));
        };
        gate::with_request_id(connection, id, || host.run(arguments)).inspect(|report| change.finish(report))
    }

    /// Finds out what became of a change, which is never executed afterwards.
    fn settle(&self, connection: &ServiceConnection<'_>, ticket: Ticket) -> Outcome {
        let id = ticket.request_id();
        if let Some(report) = self.outcomes.settle(&connection.caller.account, id) {
            return Outcome::Reported(report);
        }
        let mut recent = self.recent_requests.lock();
        match gate::was_executed(connection, id, recent.entry(connection.token.path().into()).or_default()) {
            Some(true) => Outcome::Executed,
            Some(false) => Outcome::NotExecuted,
            None => Outcome::Unknown,
        }
    }
}

fn take_kind(fields: &mut Fields<'_>) -> DecodeResult<&'static RequestKind> {
    let name: String = fields.take("request")?;
    requests::find(&name).ok_or(DecodeError::Unknown(name))
}

fn encode_report(result: Result<(), Failure>) -> Vec<u8> {
    result.as_ref().err().into_iter().for_each(Failure::log);
    requests::encode(&Report::from(result))
}

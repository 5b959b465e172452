//! What a request has to work with.

use crate::notices::{self, Notice};
use crate::{Failure, gate, wording};
use std::sync::Arc;
use strongroom_base::codec::{DecodeResult, Field};
use strongroom_base::error::{Error, Reason};
use strongroom_base::notices::{describe_change, queue_token_notice};
use strongroom_model::config::Config;
use strongroom_model::token::Role;
use strongroom_protocol::admin::confirmation::Confirmation;
use strongroom_protocol::admin::envelope::{MAX_CHUNK_LENGTH, Sink};
use strongroom_protocol::admin::report::Report;
use strongroom_protocol::admin::requests::{self, AnyReply, RequestKind};
use strongroom_server::administration::ServiceConnection;
use strongroom_server::{Caller, Server, is_shown_in_report};
use strongroom_session::Library;
use strongroom_token::{Access, Login, Token};

/// The state of the host during one request.
pub struct Host<'a> {
    pub(crate) kind: &'static RequestKind,
    pub(crate) library: &'static Library,
    pub(crate) token: &'static Token,
    /// The configuration of the command, or that of the running service.
    pub(crate) config: &'a Config,
    /// The caller's PKCS#11 session. It is 0 for a command that has not logged in.
    pub(crate) session: u64,
    pub(crate) login: Option<Arc<Login>>,
    /// `None` in the command's own process.
    pub(crate) connection: Option<&'a ServiceConnection<'a>>,
    pub(crate) sink: Sink<'a>,
}

impl<'a> Host<'a> {
    /// Prepares a request in a process that has opened the token itself. `session` is the one that has logged in, if any.
    pub fn local(
        kind: &'static RequestKind,
        library: &'static Library,
        slot: u64,
        config: &'a Config,
        session: Option<u64>,
        sink: Sink<'a>,
    ) -> Result<Host<'a>, Error> {
        let (token, session) = (library.token(slot)?, session.unwrap_or_default());
        let login = if session == 0 { None } else { library.current_login(slot)? };
        Ok(Host { kind, library, token, config, session, login, connection: None, sink })
    }

    /// Prepares a request that has come through a service, and has passed the gate.
    pub(crate) fn served(
        kind: &'static RequestKind,
        connection: &'a ServiceConnection<'a>,
        config: &'a Config,
        sink: Sink<'a>,
    ) -> Result<Host<'a>, Error> {
        let (session, login) = (connection.session.session()?, connection.session.current_login()?);
        let (library, token) = (connection.library, connection.token);
        Ok(Host { kind, library, token, config, session, login, connection: Some(connection), sink })
    }

    /// Executes a client's request with these encoded arguments, and returns its encoded report. Fails, and does nothing, if
    /// the arguments cannot be decoded.
    pub(crate) fn run(mut self, arguments: &[u8]) -> DecodeResult<Vec<u8>> {
        let kind = self.kind;
        let (result, mut notices) = notices::collect(|| requests::dispatch(&mut self, kind, arguments));
        let result = result?;
        if let Err(failure) = &result {
            failure.log();
            let to_notice = |reason: &Reason| Notice {
                text: reason.to_string(),
                is_logged: true,
                code: Some(reason.code()),
            };
            notices.extend(failure.reasons().map(to_notice));
        }
        let report: Report<AnyReply> = Report { result, notices: self.filter_notices(notices) };
        Ok(requests::encode(&report))
    }

    /// Like [`Host::run`], in the command's own process. Queues the notices, and returns the result.
    pub fn run_locally<T: Field>(mut self, arguments: &[u8]) -> DecodeResult<Result<T, Failure>> {
        let kind = self.kind;
        let (result, notices) = notices::collect(|| requests::dispatch(&mut self, kind, arguments));
        notices.into_iter().for_each(|notice| queue_token_notice(notice.text, notice.code));
        // The encoding gives the reply its type, and makes a failure read as it does from a host.
        let sent = Report::from(result?);
        let received: Report<T> = requests::decode(&requests::encode(&sent), usize::MAX)?;
        Ok(received.result.map_err(|failure| sent.result.err().into_iter().fold(failure, Failure::after)))
    }

    /// The caller's login, in the form that the token's methods take.
    pub(crate) fn access(&self) -> Access<'_> {
        Access { login: self.login.as_ref(), write: true, session: self.session }
    }

    /// The login of the person who acts.
    pub(crate) fn acting(&self) -> Result<Arc<Login>, Error> {
        self.login.clone().ok_or(Error::UserNotLoggedIn)
    }

    /// The service that executes the request. `None` in the command's own process.
    pub(crate) fn server(&self) -> Option<&'static Server> {
        self.connection.map(|connection| connection.server)
    }

    /// The client or account that sent the request. `None` in the command's own process.
    pub(crate) fn caller(&self) -> Option<&'a Caller> {
        self.connection.map(|connection| connection.caller)
    }

    /// Adds a line for standard error to the report.
    pub(crate) fn notice(&self, text: String) {
        notices::add(Notice { text, is_logged: false, code: None });
    }

    /// Says that the request has replaced a setting, if it has.
    pub(crate) fn note_change(&self, setting: &str, before: String, after: String) {
        describe_change(setting, before, after).into_iter().for_each(|text| self.notice(text));
    }

    /// Sends a chunk of at most [`MAX_CHUNK_LENGTH`] bytes. This blocks while the reader is slow, so no lock of the token may
    /// be held. Fails if the reader has gone or has lost the right to the request.
    ///
    /// A request that waits for long sends an empty chunk about once a second, which finds that out. From its first chunk
    /// on, a request no longer delays a drain, and no longer counts against its client's concurrent calls.
    pub(crate) fn send(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        if chunk.len() > MAX_CHUNK_LENGTH {
            return Err(Error::GeneralError.because("a chunk is too long").into());
        }
        if let Some(connection) = self.connection {
            gate::admit(connection, self.kind)?;
        }
        (self.sink)(chunk)
    }

    /// Takes the result of a change that revokes access, and waits briefly for the other members to confirm it.
    pub(crate) fn confirm<T>(&self, changed: &Result<T, Error>) -> Result<Confirmation, Error> {
        Confirmation::wait(changed, || self.token.unconfirmed_members())
    }

    /// Converts the error of a change to an account. `unchanged` starts the message, such as "alice was not deleted".
    pub(crate) fn map_change_error(&self, error: Error, unchanged: &str) -> Failure {
        wording::map_change_error(error, unchanged, self.token.config().min_pin_length)
    }

    /// Withholds details of the host from a crypto user, as the service does for their other calls.
    fn filter_notices(&self, notices: Vec<Notice>) -> Vec<String> {
        let sees_host = self.caller().is_none_or(|caller| caller.account.is_privileged())
            || self.login.as_ref().is_some_and(|login| login.role != Role::User);
        let shown = notices
            .into_iter()
            .filter(|notice| !notice.is_logged || is_shown_in_report(notice.code, sees_host));
        let mut shown: Vec<_> = shown.map(|notice| notice.text).collect();
        shown.dedup();
        shown
    }
}

//! Has administrative requests executed where the slot's token is: in this process, or at a service.

use super::{Context, LoggedIn};
use crate::output::Failure;
use std::rc::Rc;
use strongroom_base::codec::Field;
use strongroom_base::notices::queue_notice;
use strongroom_model::token::Role;
use strongroom_protocol::admin::envelope::Sink;
use strongroom_protocol::admin::report::Report;
use strongroom_protocol::admin::requests::{self, AdminRequest, Effect, RequestKind, Right};

impl Context {
    /// Executes a request, after a login if it needs one, and queues its notices.
    pub(crate) fn administer<R: AdminRequest>(&mut self, request: R) -> Result<R::Reply, Failure> {
        self.administer_streaming(request, &mut |_| Ok(()))
    }

    /// Like [`Context::administer`], and passes the request's chunks to `sink`. They come from the host, so they must be
    /// escaped before they are printed. An error of `sink` ends the request, unless that is a change.
    pub(crate) fn administer_streaming<R: AdminRequest>(
        &mut self,
        request: R,
        sink: Sink<'_>,
    ) -> Result<R::Reply, Failure> {
        #[cfg(unix)]
        if self.remote_slot()?.is_none() {
            self.require_ready_token()?;
        }
        self.administer_damaged(request, sink)
    }

    /// Like [`Context::administer_streaming`], but a local token may be damaged.
    pub(crate) fn administer_damaged<R: AdminRequest>(
        &mut self,
        request: R,
        sink: Sink<'_>,
    ) -> Result<R::Reply, Failure> {
        let arguments = requests::encode(&request);
        self.run_where_requested(|context| context.administer_encoded(R::KIND, arguments.clone(), &mut *sink))
    }

    fn administer_encoded<T: Field>(
        &mut self,
        kind: &'static RequestKind,
        arguments: Vec<u8>,
        sink: Sink<'_>,
    ) -> Result<T, Failure> {
        let is_remote = self.remote_slot()?.is_some();
        let session = match kind.right {
            Right::Anybody if is_remote => Some(self.session()?),
            _ if is_remote || kind.needs_local_login => Some(self.authorize_request(kind, false)?.session),
            _ => self.open_session(),
        };
        let mut sink_failure = None;
        let mut sink = |chunk: &[u8]| match sink(chunk) {
            Err(failure) if kind.effect == Effect::Reads => {
                sink_failure = Some(failure);
                Err(Failure::reported())
            }
            _ => Ok(()),
        };
        let report = match session.as_ref().and_then(|session| session.connection()) {
            Some(connection) => connection.administer(kind, arguments, &mut sink),
            None => self.administer_locally(kind, &arguments, session.as_deref(), &mut sink)?,
        };
        let result = accept_report(report);
        sink_failure.map_or(result, Err)
    }

    /// Logs in whoever may send the request `R`, for a command that must do so before it prompts. The command's later
    /// requests use the same login. If `new_password` is set, `--password-file` and `--password-fd` supply the new password
    /// of another user, not that of the login.
    pub(crate) fn authorize<R: AdminRequest>(&mut self, new_password: bool) -> Result<LoggedIn, Failure> {
        self.authorize_request(R::KIND, new_password)
    }

    fn authorize_request(
        &mut self,
        kind: &'static RequestKind,
        new_password: bool,
    ) -> Result<LoggedIn, Failure> {
        let session = self.session()?;
        if let Some(login) = self.administrator.as_ref().filter(|login| Rc::ptr_eq(&login.session, &session))
        {
            return Ok(login.clone());
        }
        let needed = match kind.right {
            Right::OwnAccount => None,
            Right::ReadStatus | Right::ReadLog => Some(Role::Auditor),
            _ => Some(Role::Officer),
        };
        let login = self.log_in_and_check_options(needed, new_password, Some(kind))?;
        Ok(self.administrator.insert(login).clone())
    }
}

/// Queues the notices of a report, and returns its result.
pub(crate) fn accept_report<T>(report: Report<T>) -> Result<T, Failure> {
    report.notices.into_iter().for_each(queue_notice);
    report.result
}

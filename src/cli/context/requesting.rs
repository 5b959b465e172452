//! Puts a command's sessions into the mode of `approval request`, and finds the host that holds a request for a command.

use super::{Context, MemberHost, accept_report};
use crate::approval::request::lacks_approval;
use crate::output::Failure;
use std::rc::Rc;
use std::time::Duration;
use strongroom_client::admin::{Connection, Placement, Session};
use strongroom_protocol::admin::requests::approvals::{
    BeginRequest, FinishRequest, ListRequests, RequestView,
};
use strongroom_protocol::admin::requests::{self, AdminRequest};

/// Sends a request that needs no login over this very connection.
fn send<R: AdminRequest>(connection: &Connection, request: &R) -> Result<R::Reply, Failure> {
    accept_report(connection.administer(R::KIND, requests::encode(request), &mut |_| Ok(())))
}

impl Context {
    /// Makes every act fail until [`Context::finish_requesting`], at whichever host the command chooses.
    pub(crate) fn begin_requesting(&mut self) -> Result<(), Failure> {
        if self.remote_slot()?.is_none() {
            self.administer(BeginRequest {})?;
        }
        self.is_requesting = true;
        Ok(())
    }

    /// Puts a remote session into the mode, if the command is being requested. No command gets a session without this.
    pub(super) fn extend_requesting_to(&mut self, session: &Rc<Session>) -> Result<(), Failure> {
        let Some(connection) = session.connection().filter(|_| self.is_requesting) else { return Ok(()) };
        if !self.requesting_sessions.iter().any(|begun| Rc::ptr_eq(begun, session)) {
            // The session must not move, because another host would carry out the act.
            connection.set_placement(Placement::Inspect(connection.host()));
            send(connection, &BeginRequest {})?;
            self.requesting_sessions.push(Rc::clone(session));
        }
        Ok(())
    }

    /// Ends the mode, and returns the request for the act that needed approval, if any did.
    pub(crate) fn finish_requesting(
        &mut self,
        lifetime: Option<Duration>,
    ) -> Result<Option<RequestView>, Failure> {
        self.is_requesting = false;
        let finish = FinishRequest { seconds: lifetime.map(|lifetime| lifetime.as_secs()) };
        if self.remote_slot()?.is_none() {
            return self.administer(finish);
        }
        let sessions = std::mem::take(&mut self.requesting_sessions);
        let connections = sessions.iter().filter_map(|session| session.connection());
        let finished: Vec<_> = connections.map(|connection| send(connection, &finish)).collect();
        finished.into_iter().find_map(Result::transpose).transpose()
    }

    /// Calls `run`. If that lacks approval, calls it again at each other host that holds a request for this command, and
    /// leaves the command's session there.
    pub(crate) fn run_where_requested<T>(
        &mut self,
        mut run: impl FnMut(&mut Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut outcome = run(self);
        if !lacks_approval(&outcome) || self.options.at_member.is_some() {
            return outcome;
        }
        let Some(asked) = self.open_session().and_then(|session| session.connection()?.host_key()) else {
            return outcome;
        };
        for host in self.members()?.iter().filter(|host| host.key != Some(asked)) {
            if lacks_approval(&outcome) && self.is_requested_at(host) {
                self.move_session_to(host)?;
                outcome = run(self);
            }
        }
        outcome
    }

    /// Returns whether this host holds a request for the running command.
    pub(crate) fn is_requested_at(&self, host: &MemberHost) -> bool {
        let connection = host.session.as_ref().ok().and_then(|session| session.connection());
        let list = connection.and_then(|connection| send(connection, &ListRequests {}).ok());
        let is_for_command =
            |request: &RequestView| request.statement.act.kind().commands.contains(&&*self.line.command);
        list.is_some_and(|list| list.requests.iter().any(is_for_command))
    }

    /// Replaces the command's session by one at this host, with the same person.
    fn move_session_to(&mut self, host: &MemberHost) -> Result<(), Failure> {
        let Ok(session) = &host.session else { return Ok(()) };
        match (self.logged_in_user()?, self.password.clone()) {
            (Some(user), Some(password)) => session.login(user.role, &*user.name, password)?,
            // The password was not kept, so the command logs in again.
            (Some(user), None) => self.options.identity.user = Some(user.name),
            (None, _) => {}
        }
        let key = self.session_key();
        self.sessions.retain(|(other, _)| *other != key);
        self.sessions.push((key, Rc::clone(session)));
        self.administrator = None;
        Ok(())
    }
}

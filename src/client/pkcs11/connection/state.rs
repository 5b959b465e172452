//! The state of a connection pool, and the lease with which a call borrows one of its connections.

use super::pooled::PooledConnection;
use super::{CallOptions, ConnectionPool};
use crate::cluster::HostIndex;
use std::net::SocketAddr;
use std::time::Instant;
use strongroom_base::lock::locked;
use strongroom_protocol::native::ApplicationCredential;

#[derive(Default)]
pub(super) struct PoolState {
    /// Identifies the latest application (this client's sessions and login at the service). The number is never 0, and
    /// is unique across hosts (see [`super::host_index_of_application`]). The service discards an application when the service exits or
    /// the application's last connection closes.
    pub(super) number: u64,
    pub(super) application: Option<ApplicationCredential>,
    /// Connections that are not in use.
    pub(super) idle: Vec<PooledConnection>,
    /// The number of connections that calls are currently using.
    pub(super) in_use: usize,
    /// The network address of the machine that holds this client's sessions. `None` for a Unix socket, or while
    /// disconnected.
    pub(super) peer: Option<SocketAddr>,
    /// The number of threads that are opening a connection.
    pub(super) connecting: usize,
    /// The number of threads that are waiting for a connection.
    pub(super) waiting: usize,
    /// The pool opens no new connection until this time. It is set when opening an additional connection fails, and
    /// cleared when a later attempt succeeds.
    pub(super) no_growth_until: Option<Instant>,
    /// Whether the pool's only connection carries a request whose response has not been read (see
    /// [`ConnectionPool::send_without_waiting`]).
    pub(super) has_unconfirmed_request: bool,
    /// Whether a warning that the service is unreachable has been logged.
    pub(super) has_logged_failure: bool,
    /// The number of failed attempts to reach the service.
    pub(super) failures: u64,
    /// A counter that is incremented whenever the program's login ends. It identifies connections that belong to an
    /// earlier login.
    pub(super) login_generation: u64,
}

impl PoolState {
    pub(super) fn new(host: HostIndex) -> PoolState {
        PoolState { number: host as u64, ..PoolState::default() }
    }

    /// Forgets the current application (this client's sessions and login at the service), and returns its idle
    /// connections.
    pub(super) fn end(&mut self) -> Vec<PooledConnection> {
        (self.application, self.peer, self.in_use, self.no_growth_until) = (None, None, 0, None);
        self.has_unconfirmed_request = false;
        std::mem::take(&mut self.idle)
    }

    pub(super) fn is_current(&self, number: u64) -> bool {
        self.number == number && self.application.is_some()
    }

    pub(super) fn has_connection(&self) -> bool {
        self.in_use > 0 || !self.idle.is_empty()
    }

    /// Takes an idle connection, but leaves `reserved` connections for threads that have waited longer.
    pub(super) fn take_idle(&mut self, options: CallOptions, reserved: usize) -> Option<PooledConnection> {
        while self.idle.len() > reserved {
            let connection = self.idle.pop()?;
            if connection.is_open() && (!options.at_most_once || connection.is_peer_connected()) {
                return Some(connection);
            }
        }
        None
    }
}

/// A guard that counts one connection as in use until the guard is dropped, even during a panic.
pub(super) struct ConnectionLease<'a> {
    service: &'a ConnectionPool,
    /// Identifies the application (this client's sessions and login at the service) that the connection belongs to.
    pub(super) number: u64,
}

impl ConnectionLease<'_> {
    /// Returns the connection to the connection pool. Set `keeps_login` if the server retains the program's resumable
    /// login only while this connection is open (see [`CallOptions`]).
    pub(super) fn release(self, mut connection: PooledConnection, keeps_login: bool) {
        let mut state = locked(&self.service.state);
        if state.is_current(self.number) {
            if state.has_unconfirmed_request && !connection.has_abandoned_response {
                state.has_unconfirmed_request = false;
                self.service.changed.notify_all();
            }
            if keeps_login {
                connection.login_generation = Some(state.login_generation);
                connection.entry.keep_open_in_children();
            }
            if connection.login_generation.is_none_or(|login| login == state.login_generation) {
                state.idle.push(connection);
            }
        }
        self.end(&mut state);
        std::mem::forget(self);
    }

    fn end(&self, state: &mut PoolState) {
        if state.is_current(self.number) {
            state.in_use -= 1;
        }
        // Notify only if a thread is waiting, because every notification costs a system call.
        if state.waiting > 0 {
            self.service.changed.notify_one();
        }
    }
}

impl Drop for ConnectionLease<'_> {
    fn drop(&mut self) {
        self.end(&mut locked(&self.service.state));
    }
}

impl ConnectionPool {
    pub(super) fn create_lease(&self, state: &mut PoolState) -> ConnectionLease<'_> {
        state.in_use += 1;
        ConnectionLease { service: self, number: state.number }
    }
}

//! The client's connection for the administration protocol. It carries one session, which `failover` may move between
//! the hosts of a cluster.

use super::failover::{FailoverSession, Interruption, Placement};
use super::opening::ConnectError;
use crate::cluster::{Affinity, HostIndex, HostSelector};
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::AllocationCheck;
use strongroom_base::codec::{DecodeError, Field};
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::admin::calls::{CallRequest, Transport};
use strongroom_protocol::admin::envelope::{Outcome, Sink, Ticket};
use strongroom_protocol::admin::requests::Effect;
use strongroom_protocol::notice::Availability;

pub struct Connection(RefCell<FailoverSession>);

impl Connection {
    /// Connects to the best host of a slot. Among equally good hosts every command chooses the same one, so that it sees
    /// the changes of the previous command.
    pub fn open(
        slot: &RemoteSlot,
        check_allocation: AllocationCheck,
    ) -> std::result::Result<Connection, ConnectError> {
        let selector = Arc::new(HostSelector::new(slot.clone(), Affinity::ConfiguredOrder));
        Connection::open_with(selector, Placement::Best { preferred: None }, check_allocation)
    }

    pub fn open_with(
        selector: Arc<HostSelector>,
        placement: Placement,
        check_allocation: AllocationCheck,
    ) -> std::result::Result<Connection, ConnectError> {
        FailoverSession::open(selector, placement, check_allocation).map(|session| Connection(session.into()))
    }

    pub fn selector(&self) -> Arc<HostSelector> {
        Arc::clone(&self.0.borrow().selector)
    }

    /// The session's current host.
    pub fn host(&self) -> HostIndex {
        self.0.borrow().host.index
    }

    pub fn address(&self) -> Address {
        self.0.borrow().host.link.address.clone()
    }

    /// The key that the host has proved in the TLS handshake. `None` at a Unix socket.
    pub fn host_key(&self) -> Option<strongroom_protocol::directory::IdentityKey> {
        self.0.borrow().host.link.stream.host_key().copied()
    }

    /// The name of the key exchange of the TLS handshake, such as `X25519MLKEM768`. `None` at a Unix socket.
    pub fn key_exchange(&self) -> Option<&'static str> {
        self.0.borrow().host.link.stream.key_exchange()
    }

    /// The host's state according to its latest response. `None` if the host does not report one.
    pub fn availability(&self) -> Option<Availability> {
        self.0.borrow().host.link.notice.map(|notice| notice.availability)
    }

    /// The maximum request length, in bytes.
    pub(crate) fn max_request_length(&self) -> usize {
        self.0.borrow().host.max_request_length
    }

    /// Shortens the response timeout if there is another host, for callers that can fail over.
    pub fn use_failover_timeout(&self) {
        self.0.borrow_mut().use_failover_timeout();
    }

    /// Limits the wait for each response. Without a limit, a call waits as long as its host passes health checks, even if
    /// this connection delivers nothing.
    pub fn set_response_timeout(&self, timeout: Option<Duration>) {
        // A broken socket fails the next request too.
        let _ = self.0.borrow_mut().host.link.set_time_limit(timeout);
    }

    /// Changes how the session reacts to its host's state from now on. It does not move by this call.
    pub fn set_placement(&self, placement: Placement) {
        self.0.borrow_mut().placement = placement;
    }

    /// Tells a long-lived session that the following calls do not depend on earlier operations or changes, so that it may
    /// move to a better host. Fails, and closes the session, if it should move but cannot.
    pub fn begin_task(&self) -> Result<()> {
        self.0.borrow_mut().begin_task()
    }

    /// Moves the session to another host that is in sync, so that the caller can repeat a change there. Returns whether
    /// there is such a host.
    pub fn restart_task_elsewhere(&self) -> Result<bool> {
        self.0.borrow_mut().restart_task_elsewhere()
    }

    /// Discards the password that the session keeps in order to log in at another host.
    pub fn forget_password(&self) {
        self.0.borrow_mut().forget_password();
    }

    /// Whether the connection was lost, and the session with it.
    pub fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    /// Whether a login has succeeded. Each connection has its own login state, so until then nobody is logged in.
    pub(super) fn has_login(&self) -> bool {
        self.0.borrow().has_login()
    }

    /// Fails if the service would not accept a request of this length.
    pub(super) fn check_length(&self, request: &CallRequest) -> Result<()> {
        if (1..=self.max_request_length()).contains(&request.frame.len()) {
            return Ok(());
        }
        let (address, mib) = (self.address(), self.max_request_length() >> 20);
        Err(Error::DataLenRange.because(format_args!(
            "the service at {address} accepts at most {mib} MiB per request (request_mib)"
        )))
    }

    /// Sends requests without waiting. If that fails, the connection is closed.
    pub(super) fn send(&self, requests: &[CallRequest]) -> Result<()> {
        self.0.borrow_mut().send(requests)
    }

    /// Reads the next response, which must be the one to `request`.
    pub(super) fn receive<T: Field>(&self, request: &CallRequest) -> Result<T> {
        let response = self.0.borrow_mut().receive()?;
        response.ok_or_else(|| self.build_unknown_call_error(request.name))
    }

    /// Sends an administrative request, and returns its encoded report.
    pub(super) fn exchange(
        &self,
        request: CallRequest,
        effect: Effect,
        sink: Sink<'_>,
    ) -> std::result::Result<Vec<u8>, Interruption> {
        self.check_length(&request)?;
        self.0.borrow_mut().exchange(request, effect, sink)
    }

    pub(super) fn recover_outcome(&self, ticket: Ticket) -> Outcome {
        self.0.borrow().recover_outcome(ticket)
    }

    fn build_unknown_call_error(&self, name: &str) -> Error {
        self.0.borrow().host.link.build_protocol_error(&DecodeError::Unknown(name.to_owned()))
    }
}

impl Transport for Connection {
    fn request<T: Field>(&self, request: CallRequest) -> Result<T> {
        let name = request.name;
        self.request_if_supported(request)?.ok_or_else(|| self.build_unknown_call_error(name))
    }

    fn request_if_supported<T: Field>(&self, request: CallRequest) -> Result<Option<T>> {
        self.check_length(&request)?;
        self.send(&[request])?;
        self.0.borrow_mut().receive()
    }
}

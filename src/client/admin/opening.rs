//! Opens a session of the administration protocol at one host, or at the best host that the selector knows.

use super::link::{self, Link, LinkReply, take_value};
use crate::cluster::{HostIndex, HostSelector, HostSet};
use crate::transport::dial::AddressChoice;
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health::{self, HungService};
use crate::transport::stream::Stream;
use crate::transport::tls::TlsAuthError;
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::time::Instant;
use strongroom_base::AllocationCheck;
use strongroom_base::error::Error;
use strongroom_model::token::HostsInfo;
use strongroom_protocol::admin::calls::CallRequest;
use strongroom_protocol::notice::Availability;

/// The reason why a session could not be opened on a remote slot.
#[derive(Debug)]
pub enum ConnectError {
    /// Connecting, or authenticating either end, failed with this error.
    NoService(io::Error),
    /// The service closed the connection immediately: the client's OS account is not allowed, or there are too many
    /// connections.
    ConnectionRejected,
    /// The service is too old to support the administration protocol.
    UnsupportedProtocol,
    /// The host has been out of sync with its cluster for longer than its `max_staleness`.
    TooStale,
    /// The service has no such slot.
    Refused(Error),
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> ConnectError {
        match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                ConnectError::ConnectionRejected
            }
            ErrorKind::Unsupported => ConnectError::UnsupportedProtocol,
            _ => ConnectError::NoService(health::normalize_timeout_error(error)),
        }
    }
}

impl ConnectError {
    /// Why TLS authentication failed, if that is the reason.
    pub fn tls_auth_error(&self) -> Option<TlsAuthError> {
        match self {
            ConnectError::NoService(error) => TlsAuthError::from_io_error(error),
            _ => None,
        }
    }

    /// Whether the host has accepted the connection, and then stopped responding.
    pub fn is_hung(&self) -> bool {
        matches!(self, ConnectError::NoService(error) if HungService::is_cause_of(error))
    }

    /// Orders the errors of several hosts: the lowest one explains best why none can be used.
    fn rank(&self) -> u8 {
        match self {
            _ if self.tls_auth_error() == Some(TlsAuthError::Revoked) => 0,
            _ if self.is_hung() => 1,
            ConnectError::TooStale => 2,
            _ => 3,
        }
    }
}

/// Repeats `connect` while it fails at a hung host, for as long as an open session would wait for that host.
///
/// One attempt leaves a silent host within two seconds, in order to try the next. A caller with no host left and no retry
/// loop of its own needs this to outlast a short pause, such as that of a virtual machine's snapshot.
pub fn retry_while_hung<T>(connect: impl Fn() -> Result<T, ConnectError>) -> Result<T, ConnectError> {
    retry_while(connect, |result| result.as_ref().is_err_and(ConnectError::is_hung))
}

/// Like [`retry_while_hung`], for a result of which only the caller can tell whether it depends on a hung host.
pub fn retry_while<T>(connect: impl Fn() -> T, needs_hung_host: impl Fn(&T) -> bool) -> T {
    let deadline = Instant::now() + health::HEALTH_CHECK_TIMEOUT;
    loop {
        let result = connect();
        if !needs_hung_host(&result) || Instant::now() >= deadline {
            return result;
        }
    }
}

/// A link with an open session.
pub(super) struct OpenHost {
    pub(super) index: HostIndex,
    pub(super) link: Link,
    /// The maximum request length, in bytes.
    pub(super) max_request_length: usize,
    /// Whether the host is of an older release, which sends no notices, and said that it is partitioned.
    pub(super) is_partitioned: bool,
}

/// The state that a client accepts while it opens a session. It decides afterwards, when it has the host's notice.
pub(super) const ACCEPTED_WHEN_OPENING: Availability = Availability::Stale;

impl OpenHost {
    /// Opens a session at one host, and tells the selector the outcome.
    pub(super) fn at(
        selector: &HostSelector,
        index: HostIndex,
        check_allocation: AllocationCheck,
    ) -> Result<OpenHost, ConnectError> {
        let started = Instant::now();
        let opened = OpenHost::open(selector, index, check_allocation);
        if !matches!(opened, Ok(_) | Err(ConnectError::TooStale)) {
            selector.record_failure(index, started.elapsed());
        }
        opened
    }

    fn open(
        selector: &HostSelector,
        index: HostIndex,
        check_allocation: AllocationCheck,
    ) -> Result<OpenHost, ConnectError> {
        let (address, has_connected) = (selector.address(index), Cell::new(false));
        let (open, has_other_hosts) =
            (CallRequest::new("open", &[("slot", &selector.slot().service_slot)]), selector.count() > 1);
        let greet = |stream: Stream| {
            has_connected.set(true);
            let requests = match stream.has_alpn() {
                true => [&link::resume_message(ACCEPTED_WHEN_OPENING).frame[..], &open.frame].concat(),
                false if has_other_hosts => [&open.frame[..], &CallRequest::hosts().frame].concat(),
                false => open.frame.to_vec(),
            };
            link::greet(stream, &requests)
        };
        let target = AddressChoice::Any(LookupUrgency::Urgent);
        let stream = selector.connect(index, target, link::connection_timeouts(&address), greet);
        let stream = stream.map_err(|error| {
            if has_connected.get() { error.into() } else { ConnectError::NoService(error) }
        })?;
        let mut link = Link::new(stream, address, check_allocation)?;
        let opened = match link.read(take_value) {
            Err(error) if HungService::is_cause_of(&error) => return Err(error.into()),
            reply => link.result_of(reply),
        };
        if opened != Err(Error::DeviceRemoved) {
            selector.record_response(index, &link.stream, link.notice);
        }
        if link.availability() == Availability::Refusing {
            return Err(ConnectError::TooStale);
        }
        let max_request_length = opened.map_err(ConnectError::Refused)?;
        let is_partitioned = has_other_hosts
            && !link.stream.has_alpn()
            && matches!(link.read(take_value::<HostsInfo>)?, LinkReply::Executed(Ok(hosts)) if hosts.is_partitioned);
        link.set_time_limit(None)?;
        Ok(OpenHost { index, link, max_request_length, is_partitioned })
    }

    /// Opens a session at the best host that accepts one, except for those in `excluded`. `preferred` decides among
    /// equally good hosts.
    pub(super) fn best(
        selector: &HostSelector,
        preferred: Option<HostIndex>,
        mut excluded: HostSet,
        check_allocation: AllocationCheck,
    ) -> Result<OpenHost, ConnectError> {
        let (mut inferior, mut failures) = (Vec::new(), Vec::new());
        while let Some(index) = selector.choose(excluded, |index| usize::from(Some(index) != preferred)) {
            excluded.insert(index);
            match OpenHost::at(selector, index, check_allocation) {
                Ok(host) if host.is_partitioned => inferior.push(host),
                // The host's state may have been unknown when the selector chose it.
                Ok(host) if host.availability() != Availability::Fresh && selector.has_better_host(index) => {
                    inferior.push(host);
                }
                Ok(host) => return Ok(host),
                Err(error) => failures.push((index, error)),
            }
        }
        inferior.retain(|host| selector.may_use(host.index, &host.link.stream));
        let ranking = selector.ranking();
        let rank =
            |host: &OpenHost| (host.availability(), ranking.iter().position(|index| *index == host.index));
        inferior.into_iter().min_by_key(rank).ok_or_else(|| {
            let failure = failures.into_iter().min_by_key(|(index, error)| (error.rank(), *index));
            failure.map_or(ConnectError::ConnectionRejected, |(_, error)| error)
        })
    }

    pub(super) fn availability(&self) -> Availability {
        if self.is_partitioned { Availability::Stale } else { self.link.availability() }
    }
}

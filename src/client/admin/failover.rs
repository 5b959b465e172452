//! Keeps a session of the administration protocol away from hosts that are stale, draining or removed.
//!
//! A session *moves* to another host by opening a session there and repeating its login. Handles of token objects are
//! the same at all hosts, so the caller does not notice. A session cannot move once its current task has started an
//! operation or made a change. If it must leave its host then, it is closed.

mod streaming;

pub(super) use streaming::Interruption;

use super::link::{self, LinkReply, take_value};
use super::opening::{ACCEPTED_WHEN_OPENING, ConnectError, OpenHost};
use crate::cluster::{HostIndex, HostSelector, HostSet};
use crate::transport::dial::ConnectionTimeouts;
use crate::transport::health;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::AllocationCheck;
use strongroom_base::codec::{DecodeError, Field};
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_protocol::admin::calls::{CallEffect, CallRequest};
use strongroom_protocol::notice::{Availability, REFUSAL_CAUSES};

/// How long a session that cannot move waits for the other hosts to turn stale too. When etcd fails, they do so at
/// slightly different times.
const STALENESS_SKEW: Duration = Duration::from_secs(3);
const SKEW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often one request is sent again. A host could otherwise decline it forever.
const MAX_RESENDS: usize = 8;

/// Which of a slot's hosts a session uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The best host. `preferred` decides among equally good hosts.
    Best { preferred: Option<HostIndex> },
    /// This host. The session is closed when that host is stale and another one is not.
    At(HostIndex),
    /// This host, even if it is stale. This is for reports on the host.
    Inspect(HostIndex),
}

enum SavedLogin {
    None,
    Repeatable(CallRequest),
    /// The password was discarded, so the session cannot move.
    Unrepeatable,
}

pub(super) struct FailoverSession {
    pub(super) selector: Arc<HostSelector>,
    pub(super) placement: Placement,
    pub(super) host: OpenHost,
    check_allocation: AllocationCheck,
    health_check_timeout: Duration,
    /// The worst state in which the host executes requests, or `None` if it declines all until the next resume message.
    accepted: Option<Availability>,
    /// The requests whose responses have not been read.
    unanswered: VecDeque<CallRequest>,
    login: SavedLogin,
    /// Whether the current task has started an operation or made a change.
    has_host_state: bool,
    /// After an error the link is not used again, because a late response would be mistaken for the response to a later
    /// request.
    pub(super) is_closed: bool,
}

impl FailoverSession {
    pub(super) fn open(
        selector: Arc<HostSelector>,
        placement: Placement,
        check_allocation: AllocationCheck,
    ) -> std::result::Result<FailoverSession, ConnectError> {
        let host = match placement {
            Placement::Best { preferred } => {
                OpenHost::best(&selector, preferred, HostSet::NONE, check_allocation)?
            }
            Placement::At(index) | Placement::Inspect(index) => {
                OpenHost::at(&selector, index, check_allocation)?
            }
        };
        let mut session = FailoverSession {
            selector,
            placement,
            host,
            check_allocation,
            health_check_timeout: health::HEALTH_CHECK_TIMEOUT,
            accepted: Some(ACCEPTED_WHEN_OPENING),
            unanswered: VecDeque::new(),
            login: SavedLogin::None,
            has_host_state: false,
            is_closed: false,
        };
        // Not every session can fail over, so wait longer before treating the service as dead.
        session.host.link.stream.set_health_check_timeout(health::HEALTH_CHECK_TIMEOUT);
        Ok(session)
    }

    pub(super) fn use_failover_timeout(&mut self) {
        if self.selector.count() > 1 {
            self.health_check_timeout = ConnectionTimeouts::WITH_FAILOVER.health_check;
            self.host.link.stream.set_health_check_timeout(self.health_check_timeout);
        }
    }

    pub(super) fn has_login(&self) -> bool {
        !matches!(self.login, SavedLogin::None)
    }

    pub(super) fn forget_password(&mut self) {
        if self.has_login() {
            self.login = SavedLogin::Unrepeatable;
        }
    }

    /// Begins a task that does not depend on earlier ones, and leaves the host if the selector knows a better one.
    pub(super) fn begin_task(&mut self) -> Result<()> {
        self.has_host_state = false;
        self.check_usable()?;
        let index = self.host.index;
        let is_fresh = self.host.link.notice.is_some() && self.availability() == Availability::Fresh;
        if is_fresh || !self.selector.has_better_host(index) {
            return Ok(());
        }
        match self.can_move() {
            true => self.move_to_better_host().map(drop),
            false => Err(self.close("another host is in a better state")),
        }
    }

    /// Sends requests without waiting for their responses.
    pub(super) fn send(&mut self, requests: &[CallRequest]) -> Result<()> {
        if self.is_closed || self.unanswered.is_empty() {
            self.check_host(requests)?;
        }
        self.unanswered.extend(requests.iter().cloned());
        self.write(requests).or_else(|error| self.recover_from_loss(&error))
    }

    /// Reads the response to the oldest unanswered request. Returns `None` if the host does not know the call.
    pub(super) fn receive<T: Field>(&mut self) -> Result<Option<T>> {
        let (mut write_protected, mut refused_at) = (HostSet::NONE, HostSet::NONE);
        for _ in 0..=MAX_RESENDS {
            let request =
                self.unanswered.front().filter(|_| !self.is_closed).ok_or(Error::DeviceRemoved)?.clone();
            let result = match self.read() {
                // Another host may have the key open, or the record intact.
                Ok(LinkReply::Executed(Err(error)))
                    if error.is(Cause::KeyClosed)
                        || error.is_damage() && self.may_repeat_later_requests() =>
                {
                    refused_at.insert(self.host.index);
                    self.selector.discover();
                    if refused_at.len() < MAX_RESENDS && self.move_away(refused_at, Availability::Stale)? {
                        self.resend()?;
                        continue;
                    }
                    Err(error)
                }
                Ok(LinkReply::Executed(result)) => result.map(Some),
                Ok(LinkReply::NotUnderstood(DecodeError::Unknown(name))) if name == request.name => Ok(None),
                Ok(LinkReply::NotUnderstood(fault)) => Err(self.host.link.build_protocol_error(&fault)),
                Ok(LinkReply::Declined) => {
                    self.recover_from_decline()?;
                    continue;
                }
                Err(error) => {
                    self.recover_from_loss(&error)?;
                    continue;
                }
            };
            // A host refuses changes from the moment that it loses etcd, some seconds before it counts as stale.
            if Code::of_result(&result) == Some(Code::TokenWriteProtected) && self.unanswered.len() == 1 {
                write_protected.insert(self.host.index);
                self.selector.discover();
                if self.move_away(write_protected, Availability::Stale)? {
                    self.resend()?;
                    continue;
                }
            }
            self.unanswered.pop_front();
            self.record_effect(request, &result);
            return result;
        }
        Err(self.close("it does not execute requests"))
    }

    /// Returns whether it does not matter that the host has executed the requests after the oldest unanswered one.
    fn may_repeat_later_requests(&self) -> bool {
        self.unanswered.iter().skip(1).all(|request| request.effect.is_stateless())
    }

    fn record_effect<T>(&mut self, request: CallRequest, result: &Result<Option<T>>) {
        match (request.effect, result) {
            (CallEffect::LogsIn, Ok(_)) => self.login = SavedLogin::Repeatable(request),
            (CallEffect::LogsOut, Ok(_)) => self.login = SavedLogin::None,
            (_, Ok(None)) => {}
            (effect, _) => self.has_host_state |= !effect.is_stateless(),
        }
    }

    /// Writes requests. Before them it tells the host which state the client accepts: the one that it last reported, so
    /// that the host declines requests as soon as its state gets worse.
    fn write(&mut self, requests: &[CallRequest]) -> io::Result<()> {
        let link = &mut self.host.link;
        let reported = link.availability().min(Availability::Stale);
        // A resume message in the middle of a pipeline would let requests overtake declined ones.
        let is_first = self.unanswered.len() == requests.len();
        if !is_first || self.accepted == Some(reported) || !link.stream.has_alpn() {
            return link.write(requests);
        }
        self.accepted = Some(reported);
        link.write(&[&[link::resume_message(reported)], requests].concat())
    }

    fn resend(&mut self) -> Result<()> {
        let requests = Vec::from(self.unanswered.clone());
        self.write(&requests).map_err(|error| self.close_after_loss(&error))
    }

    fn read<T: Field>(&mut self) -> io::Result<LinkReply<T>> {
        let OpenHost { index, link, .. } = &mut self.host;
        let reply = link.read(take_value)?;
        self.selector.record_response(*index, &link.stream, link.notice);
        Ok(reply)
    }

    fn recover_from_decline(&mut self) -> Result<()> {
        self.accepted = None;
        // The host declines all later requests too.
        for _ in 1..self.unanswered.len() {
            self.read::<()>().map_err(|error| self.close_after_loss(&error))?;
        }
        self.check_host(&Vec::from(self.unanswered.clone()))?;
        self.resend()
    }

    /// Repeats the unanswered requests at another host, if it does not matter whether this one has executed them.
    fn recover_from_loss(&mut self, error: &io::Error) -> Result<()> {
        self.selector.record_failure(self.host.index, Duration::ZERO);
        let is_repeatable = self.unanswered.iter().all(|request| request.effect.is_stateless());
        if is_repeatable && self.move_away(HostSet::only(self.host.index), Availability::Refusing)? {
            return self.resend();
        }
        Err(self.close_after_loss(error))
    }

    /// Leaves the host if it must not get these requests.
    fn check_host(&mut self, requests: &[CallRequest]) -> Result<()> {
        self.check_usable()?;
        let (availability, index) = (self.availability(), self.host.index);
        if availability == Availability::Refusing {
            return match self.move_to_better_host()? {
                true => Ok(()),
                false => Err(self.close(REFUSAL_CAUSES)),
            };
        }
        if availability != Availability::Stale
            || matches!(self.placement, Placement::Inspect(_))
            || requests.iter().all(|request| request.effect.concerns_host())
            || !self.selector.has_better_host(index)
        {
            return Ok(());
        }
        if self.can_move() {
            return self.move_to_better_host().map(drop);
        }
        let deadline = Instant::now() + STALENESS_SKEW;
        while matches!(self.placement, Placement::Best { .. }) && Instant::now() < deadline {
            std::thread::sleep(SKEW_POLL_INTERVAL);
            if !self.selector.has_better_host(index) {
                return Ok(());
            }
        }
        Err(self.close("it is out of sync with its cluster, and another host is not"))
    }

    /// Leaves the host if it is no longer a member, or the client was revoked.
    fn check_usable(&mut self) -> Result<()> {
        if self.is_closed {
            return Err(Error::DeviceRemoved);
        }
        self.selector.refresh();
        if self.selector.may_use(self.host.index, &self.host.link.stream)
            || self.move_away(HostSet::NONE, Availability::Refusing)?
        {
            return Ok(());
        }
        let reason = self.selector.refusal().unwrap_or_else(|| "the cluster's hosts have changed".into());
        Err(self.close(&reason))
    }

    /// What the host has reported, but at best stale if it has an older member list.
    fn availability(&self) -> Availability {
        let reported = self.host.link.availability();
        if self.selector.is_behind(self.host.index) { reported.max(Availability::Stale) } else { reported }
    }

    fn can_move(&self) -> bool {
        matches!(self.placement, Placement::Best { .. })
            && self.selector.slot().uses_tls()
            && !self.has_host_state
            && !matches!(self.login, SavedLogin::Unrepeatable)
    }

    /// Moves to another host that is in sync, and returns whether it did. The caller must need nothing that its task has
    /// left at this host.
    pub(super) fn restart_task_elsewhere(&mut self) -> Result<bool> {
        let had_host_state = std::mem::take(&mut self.has_host_state);
        let has_moved =
            !self.is_closed && self.move_away(HostSet::only(self.host.index), Availability::Stale)?;
        self.has_host_state = had_host_state && !has_moved;
        Ok(has_moved)
    }

    fn move_to_better_host(&mut self) -> Result<bool> {
        // A stale host is better than one that knows less, or has an older member list.
        if self.availability() == Availability::Stale {
            let (selector, index) = (Arc::clone(&self.selector), self.host.index);
            let is_better =
                |host: &OpenHost| !host.is_partitioned && selector.ranks_before(host.index, index);
            return self.move_to(HostSet::only(index), is_better);
        }
        // A host that sends no notices has no state to compare with.
        let bound = self.host.link.notice.map_or(Availability::Stale, |notice| notice.availability);
        self.move_away(HostSet::only(self.host.index), bound)
    }

    /// Moves to a host outside `excluded` whose state is better than `bound`, and returns whether it did.
    fn move_away(&mut self, excluded: HostSet, bound: Availability) -> Result<bool> {
        let excluded =
            if bound <= Availability::Stale { excluded | self.selector.hosts_behind() } else { excluded };
        self.move_to(excluded, |host| host.availability() < bound)
    }

    /// Moves to the best host outside `excluded` if it is suitable, and returns whether it did. If that host rejects the
    /// login, the session is closed: it may know of a lock or a new password.
    fn move_to(&mut self, excluded: HostSet, is_suitable: impl Fn(&OpenHost) -> bool) -> Result<bool> {
        let open = || OpenHost::best(&self.selector, None, excluded, self.check_allocation).ok();
        let Some(mut host) = self.can_move().then(open).flatten().filter(is_suitable) else {
            return Ok(false);
        };
        host.link.time_limit = self.host.link.time_limit;
        host.link.stream.set_health_check_timeout(self.health_check_timeout);
        (self.host, self.accepted) = (host, Some(ACCEPTED_WHEN_OPENING));
        if let SavedLogin::Repeatable(login) = &self.login {
            let link = &mut self.host.link;
            let sent = link.write(std::slice::from_ref(login)).map_err(|error| link.build_lost_error(&error));
            let logged_in = sent.and_then(|()| link.read_result(take_value::<()>));
            logged_in.inspect_err(|_| self.is_closed = true)?;
        }
        Ok(true)
    }

    fn close(&mut self, reason: &str) -> Error {
        self.is_closed = true;
        Error::DeviceRemoved
            .because(format_args!("the session at {} was closed: {reason}", self.host.link.address))
    }

    fn close_after_loss(&mut self, error: &io::Error) -> Error {
        match self.selector.refusal() {
            Some(reason) => self.close(&reason),
            None => {
                self.is_closed = true;
                self.host.link.build_lost_error(error)
            }
        }
    }
}

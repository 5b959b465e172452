//! Spreads a batch over the hosts that the selector ranks best, and reconnects to hosts that fail. Each host gets its
//! own connection, login and thread.

use super::Batch;
use super::worker::Worker;
use crate::context::{Context, build_connection_error};
use crate::crypto::FoundKey;
use crate::crypto::choice::KeyChoice;
use crate::output::Failure;
use cryptoki_sys::CKA_UNIQUE_ID;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_client::admin::{ConnectError, Connection, Placement, Session};
use strongroom_client::cluster::notice::Availability;
use strongroom_client::cluster::{HostSelector, HostSet, MAX_PLACES, Standing};
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::object::Value;
use strongroom_model::token::User;

/// The backoff between attempts to use a host.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How often a batch looks for hosts that have joined the cluster.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);

/// How long a batch waits for one response. A connection can stay silent although its host passes health checks, for
/// example behind a proxy, and the host's unfinished inputs would hold up the report forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// What is needed to open more sessions like the command's own.
#[derive(Default)]
pub(super) struct Hosts {
    /// `None` for a local token, and if the login cannot be repeated.
    selector: Option<Arc<HostSelector>>,
    /// The place of the host of the command's own session.
    first: usize,
    login: Option<(User, Secret)>,
}

struct HostFailure {
    failure: Failure,
    /// Whether trying again is pointless, or harmful as with a wrong password.
    is_permanent: bool,
}

impl HostFailure {
    fn temporary(failure: Failure) -> HostFailure {
        HostFailure { failure, is_permanent: false }
    }

    /// Only a lost connection is worth another attempt.
    fn in_session(session: &Session, failure: impl Into<Failure>) -> HostFailure {
        HostFailure { failure: failure.into(), is_permanent: !session.is_closed() }
    }
}

impl Hosts {
    /// Describes the slot of a command that has tried to log in and to find its key.
    pub(super) fn of(context: &mut Context) -> Result<Hosts, Failure> {
        let session = context.open_session();
        let Some((session, connection)) = session.as_ref().and_then(|one| Some((one, one.connection()?)))
        else {
            return Ok(Hosts::default());
        };
        let login = match session.current_user()? {
            Some(user) => {
                let of_terminal = context.terminal().filter(|login| login.name == user.name);
                // Interactive mode keeps no password.
                let Some(password) =
                    context.password.clone().or(of_terminal.map(|login| login.password.clone()))
                else {
                    return Ok(Hosts::default());
                };
                Some((user, password))
            }
            None => None,
        };
        Ok(Hosts { selector: Some(connection.selector()), first: connection.place(), login })
    }

    /// Looks for a key at the other hosts, because it may not have been replicated to the first one yet.
    pub(super) fn find_key_elsewhere(&self, choice: &KeyChoice, purpose: Purpose) -> Option<FoundKey> {
        let selector = self.selector.as_ref().filter(|_| self.login.is_some())?;
        selector.ranking().into_iter().filter(|place| *place != self.first).find_map(|place| {
            let session = self.connect(selector, place).ok().filter(|session| !is_stale(session))?;
            let key = choice.find(&session, purpose).ok()?;
            FoundKey::new(Rc::new(session), key).ok()
        })
    }

    fn connect(&self, selector: &Arc<HostSelector>, place: usize) -> Result<Session, HostFailure> {
        let session = Session::connect_with(selector, Placement::At(place)).map_err(|cause| {
            let is_permanent = match &cause {
                // Other errors of authentication may concern only a host that is joining, lagging or being replaced.
                ConnectError::NoService(_) => {
                    selector.is_revoked() || cause.tls_auth_error().is_some() && selector.count() == 1
                }
                ConnectError::ConnectionRejected | ConnectError::TooStale => false,
                ConnectError::Refused(error) => *error != Error::DeviceRemoved,
                ConnectError::UnsupportedProtocol => true,
            };
            let slot = selector.slot().with_single_address(&selector.address(place));
            HostFailure { failure: build_connection_error(&slot, &cause), is_permanent }
        })?;
        self.prepare(&session);
        if let Some((user, password)) = &self.login {
            let logged_in = session.login(user.role, &*user.name, password.clone());
            logged_in.map_err(|error| HostFailure::in_session(&session, error))?;
        }
        Ok(session)
    }

    /// Makes a session give up its host when that is slow to respond or stale, because the batch itself fails over.
    fn prepare(&self, session: &Session) {
        limit_silence(session);
        let (Some(selector), Some(connection)) = (&self.selector, session.connection()) else { return };
        connection.set_placement(Placement::At(connection.place()));
        if selector.count() > 1 {
            connection.use_failover_timeout();
        }
    }
}

/// Limits the wait for each response of a host.
pub(super) fn limit_silence(session: &Session) {
    if let Some(connection) = session.connection().filter(|connection| connection.address().host().is_some())
    {
        connection.set_response_timeout(Some(RESPONSE_TIMEOUT));
    }
}

/// Whether a session's host receives no changes. A host of an older release sends no notices, and has to be asked.
fn is_stale(session: &Session) -> bool {
    match session.connection().and_then(Connection::availability) {
        Some(availability) => availability >= Availability::Stale,
        None => session.hosts().is_ok_and(|hosts| hosts.is_partitioned),
    }
}

fn pass_over(selector: &HostSelector, place: usize, reason: &str) -> HostFailure {
    HostFailure::temporary(Failure::new(format!("The host {} {reason}.", selector.address(place))))
}

const NOT_AMONG_BEST: &str = "is not among the best ones";

/// Runs chunks until the batch is over, the host fails, or a better host has taken over.
fn work(batch: &Batch, worker: &mut Worker<'_>) -> Result<(), HostFailure> {
    let session = worker.session;
    while worker.run_chunk().map_err(|failure| HostFailure::in_session(session, failure))? {
        if let (Some(selector), Some(place)) =
            (&batch.hosts.selector, session.connection().map(Connection::place))
            && !selector.is_among_best(place)
            && batch.queue.working_hosts() > 1
        {
            return Err(pass_over(selector, place, NOT_AMONG_BEST));
        }
    }
    Ok(())
}

/// Runs the worker of the command's own session until the batch is over or its host fails.
///
/// The other hosts join after the first chunk. So a key that this host refuses is not used elsewhere, and a short batch
/// does not wait for their logins. Their threads are never joined, because a dead host would delay the command's end.
pub(super) fn work_and_add_other_hosts(batch: &Arc<Batch>, mut worker: Worker<'_>) {
    let session = worker.session;
    let own = batch.hosts.selector.as_ref().zip(session.connection().map(Connection::place));
    batch.hosts.prepare(session);
    let result = batch.queue.with_working_host(|| {
        let first = worker.run_chunk().map_err(|failure| HostFailure::in_session(session, failure));
        if let (Ok(true) | Err(_), Some((selector, place))) = (&first, own) {
            add_other_hosts(batch, selector, place);
        }
        if first? { work(batch, &mut worker) } else { Ok(()) }
    });
    if let Err(HostFailure { failure, is_permanent }) = result {
        let own = own.filter(|_| !is_permanent);
        batch.queue.record_host_failure(failure, own.is_none());
        own.into_iter().for_each(|(selector, place)| spawn_worker(batch, selector, place));
    }
}

/// Starts a thread for each other host, also for those that join the cluster later.
fn add_other_hosts(batch: &Arc<Batch>, selector: &Arc<HostSelector>, own: usize) {
    let mut started: HostSet = 1 << own;
    let mut start_new = move |batch: &Arc<Batch>, selector: &Arc<HostSelector>| {
        let new = selector.places() & !started;
        started |= new;
        batch.queue.add_candidate_hosts(new.count_ones() as usize);
        (0..MAX_PLACES)
            .filter(|place| new & 1 << place != 0)
            .for_each(|place| spawn_worker(batch, selector, place));
    };
    start_new(batch, selector);
    let (batch, selector) = (Arc::clone(batch), Arc::clone(selector));
    std::thread::spawn(move || {
        while batch.queue.pause(MEMBERSHIP_INTERVAL) {
            selector.refresh();
            start_new(&batch, &selector);
        }
    });
}

/// Works at one place whenever its host is usable, until the batch is over or the host fails permanently.
fn spawn_worker(batch: &Arc<Batch>, selector: &Arc<HostSelector>, place: usize) {
    let (batch, selector) = (Arc::clone(batch), Arc::clone(selector));
    std::thread::spawn(move || {
        let (mut session, mut interval) = (None, MIN_RETRY_INTERVAL);
        let mut is_running = batch.queue.pause(Duration::ZERO);
        while is_running {
            let Err(HostFailure { failure, is_permanent }) = try_host(&batch, &selector, place, &mut session)
            else {
                return;
            };
            batch.queue.record_host_failure(failure, is_permanent);
            is_running = !is_permanent && batch.queue.pause(interval);
            interval = (2 * interval).min(MAX_RETRY_INTERVAL);
        }
    });
}

/// Makes one attempt to work at a host. `kept` holds its session between attempts, to avoid a login for each.
fn try_host(
    batch: &Batch,
    selector: &Arc<HostSelector>,
    place: usize,
    kept: &mut Option<Session>,
) -> Result<(), HostFailure> {
    if selector.places() & 1 << place == 0 {
        return Err(pass_over(selector, place, "has left the cluster"));
    }
    // Choosing among this host alone probes it, if its state may have improved.
    selector.choose(!(1 << place), |_| 0);
    let is_inferior = || batch.queue.working_hosts() > 0 && !selector.is_among_best(place);
    if selector.standing(place) != Standing::Unknown && is_inferior() {
        *kept = None;
        return Err(pass_over(selector, place, NOT_AMONG_BEST));
    }
    let session = match kept.take().filter(|session| !session.is_closed()) {
        Some(session) => kept.insert(session),
        None => kept.insert(batch.hosts.connect(selector, place)?),
    };
    // A label moves to the new version when a key is rotated, so search by the unique ID.
    let found = session.find([(CKA_UNIQUE_ID, Value::Bytes(batch.profile.unique_id.clone()))]);
    let found = found.map_err(|error| HostFailure::in_session(session, error))?;
    if is_inferior() || batch.queue.working_hosts() > 0 && is_stale(session) {
        return Err(pass_over(selector, place, NOT_AMONG_BEST));
    }
    let key = *found.first().ok_or_else(|| pass_over(selector, place, "does not have the key"))?;
    batch.queue.with_working_host(|| work(batch, &mut Worker::new(batch, session, key)))
}

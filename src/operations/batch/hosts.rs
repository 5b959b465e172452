//! Spreads a batch over the hosts that the selector ranks best, and reconnects to hosts that fail. Each host gets its
//! own connection, login and thread.

use super::worker::Worker;
use crate::batch::Batch;
use crate::connection::build_connection_error;
use crate::crypto::default_mechanism::FoundKey;
use cryptoki_sys::CKA_UNIQUE_ID;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::lock::locked;
use strongroom_client::admin::{Connection, FailedAttempt, Placement, Session, retry};
use strongroom_client::cluster::{HostIndex, HostSelector, HostSet, Standing};
use strongroom_crypto::Secret;
use strongroom_model::object::Value;
use strongroom_model::token::UserListing;
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_protocol::notice::Availability;

/// How often a batch looks for hosts that have joined the cluster.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);

/// How long a batch waits for one response. A connection can stay silent although its host passes health checks, for
/// example behind a proxy, and the host's unfinished inputs would hold up the report forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a batch retries other hosts, once one has found its key closed. That covers a lost connection. A restart is not
/// worth waiting for, because it ends the host's openings.
const CLOSED_KEY_WAIT: Duration = Duration::from_secs(5);

/// What is needed to open more sessions like the command's own.
#[derive(Default)]
pub struct BatchHosts {
    /// `None` for a local token, and if the login cannot be repeated.
    selector: Option<Arc<HostSelector>>,
    /// The host of the command's own session.
    first: HostIndex,
    login: Option<(UserListing, Secret)>,
    /// The hosts that have or had a worker.
    started: Mutex<HostSet>,
}

pub(super) type HostFailure = FailedAttempt<Failure>;

/// Only a lost connection is worth another attempt.
pub(super) fn fail_in_session(session: &Session, error: Error) -> HostFailure {
    HostFailure { error: error.into(), is_permanent: !session.is_closed() }
}

impl BatchHosts {
    pub fn new(connection: &Connection, login: Option<(UserListing, Secret)>) -> BatchHosts {
        BatchHosts {
            selector: Some(connection.selector()),
            first: connection.host(),
            login,
            ..BatchHosts::default()
        }
    }

    /// Looks for a key at the other hosts, because it may not have been replicated to the first one yet.
    pub fn find_key_elsewhere(&self, find: impl Fn(&Session) -> Result<u64, Failure>) -> Option<FoundKey> {
        let selector = self.selector.as_ref().filter(|_| self.login.is_some())?;
        selector.ranking().into_iter().filter(|host| *host != self.first).find_map(|host| {
            let session = self.connect(selector, host).ok().filter(|session| !is_stale(session))?;
            let key = find(&session).ok()?;
            FoundKey::new(Rc::new(session), key).ok()
        })
    }

    fn connect(&self, selector: &Arc<HostSelector>, host: HostIndex) -> Result<Session, HostFailure> {
        let session = Session::connect_with(selector, Placement::At(host)).map_err(|cause| {
            // Among several hosts, an error of authentication may concern only one that is joining or being replaced.
            let is_permanent =
                cause.is_permanent(selector) || cause.tls_auth_error().is_some() && selector.count() == 1;
            let slot = selector.slot().with_single_address(&selector.address(host));
            HostFailure { error: build_connection_error(&slot, &cause), is_permanent }
        })?;
        self.prepare(&session);
        if let Some((user, password)) = &self.login {
            let logged_in = session.login(user.role, &*user.name, password.clone());
            logged_in.map_err(|error| fail_in_session(&session, error))?;
        }
        Ok(session)
    }

    /// Makes a session give up its host when that is slow to respond or stale, because the batch itself fails over.
    fn prepare(&self, session: &Session) {
        limit_silence(session);
        if let Some(connection) = session.connection().filter(|_| self.selector.is_some()) {
            connection.set_placement(Placement::At(connection.host()));
            connection.use_failover_timeout();
        }
    }
}

/// Limits the wait for each response of a host.
pub fn limit_silence(session: &Session) {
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

fn pass_over(selector: &HostSelector, host: HostIndex, reason: &str) -> HostFailure {
    HostFailure { error: failure!("The host {} {reason}.", selector.address(host)), is_permanent: false }
}

const NOT_AMONG_BEST: &str = "is not among the best ones";

/// Runs chunks until the batch is over, the host fails, or a better host has taken over.
fn work(batch: &Batch, worker: &mut Worker<'_>) -> Result<(), HostFailure> {
    let session = worker.session;
    while worker.run_chunk()? {
        if let (Some(selector), Some(host)) =
            (&batch.hosts.selector, session.connection().map(Connection::host))
            && !selector.is_among_best(host)
            && batch.queue.working_hosts() > 1
        {
            return Err(pass_over(selector, host, NOT_AMONG_BEST));
        }
    }
    Ok(())
}

/// Runs the worker of the command's own session until the batch is over or its host fails.
///
/// The other hosts join after the first chunk. So a key that this host forbids is not used elsewhere, and a short batch
/// does not wait for their logins. Their threads are never joined, because a dead host would delay the command's end.
pub fn work_and_add_other_hosts(batch: &Arc<Batch>, mut worker: Worker<'_>) {
    let session = worker.session;
    let own = batch.hosts.selector.as_ref().zip(session.connection().map(Connection::host));
    batch.hosts.prepare(session);
    let result = batch.queue.with_working_host(|| {
        let first = worker.run_chunk();
        if let (Ok(true) | Err(_), Some((selector, host))) = (&first, own) {
            add_other_hosts(batch, selector, host);
        }
        if first? { work(batch, &mut worker) } else { Ok(()) }
    });
    match (result, own) {
        (Ok(()), _) => {}
        (Err(HostFailure { error, is_permanent: false }), Some((selector, host))) => {
            batch.queue.record_host_failure(error, false);
            spawn_worker(batch, selector, host);
        }
        (Err(failed), _) => give_up_host(batch, failed.error),
    }
}

/// Records a host's permanent failure. It may have reported other members, which must count before the batch gives up.
fn give_up_host(batch: &Arc<Batch>, failure: Failure) {
    if let Some(selector) = &batch.hosts.selector {
        start_new_workers(batch, selector);
    }
    batch.queue.record_host_failure(failure, true);
}

/// Starts a thread for each other host, also for those that join the cluster later.
fn add_other_hosts(batch: &Arc<Batch>, selector: &Arc<HostSelector>, own: HostIndex) {
    locked(&batch.hosts.started).insert(own);
    start_new_workers(batch, selector);
    let (batch, selector) = (Arc::clone(batch), Arc::clone(selector));
    std::thread::spawn(move || {
        while batch.queue.pause(MEMBERSHIP_INTERVAL) {
            selector.refresh();
            start_new_workers(&batch, &selector);
        }
    });
}

fn start_new_workers(batch: &Arc<Batch>, selector: &Arc<HostSelector>) {
    let mut started = locked(&batch.hosts.started);
    let new = selector.hosts() & !*started;
    *started = *started | new;
    batch.queue.add_candidate_hosts(new.len());
    new.iter().for_each(|host| spawn_worker(batch, selector, host));
}

/// Works at one host whenever it is usable, until the batch is over or the host fails permanently.
fn spawn_worker(batch: &Arc<Batch>, selector: &Arc<HostSelector>, host: HostIndex) {
    let (batch, selector) = (Arc::clone(batch), Arc::clone(selector));
    std::thread::spawn(move || {
        let mut session = None;
        let is_last_attempt = || batch.queue.has_waited_for_open_key(CLOSED_KEY_WAIT);
        let attempt = || {
            let was_last = is_last_attempt();
            try_host(&batch, &selector, host, &mut session).map_err(|failed| HostFailure {
                is_permanent: failed.is_permanent || was_last && is_last_attempt(),
                ..failed
            })
        };
        let pause = |failure, time| {
            batch.queue.record_host_failure(failure, false);
            (!batch.queue.pause(time)).then_some(Ok(()))
        };
        if batch.queue.pause(Duration::ZERO)
            && let Err(failure) = retry(attempt, pause)
        {
            give_up_host(&batch, failure);
        }
    });
}

/// Makes one attempt to work at a host. `kept` holds its session between attempts, to avoid a login for each.
fn try_host(
    batch: &Batch,
    selector: &Arc<HostSelector>,
    host: HostIndex,
    kept: &mut Option<Session>,
) -> Result<(), HostFailure> {
    if !selector.hosts().contains(host) {
        return Err(pass_over(selector, host, "has left the cluster"));
    }
    // Choosing among this host alone probes it, if its state may have improved.
    selector.choose(!HostSet::only(host), |_| 0);
    let is_inferior = || batch.queue.working_hosts() > 0 && !selector.is_among_best(host);
    if selector.standing(host) != Standing::Unknown && is_inferior() {
        *kept = None;
        return Err(pass_over(selector, host, NOT_AMONG_BEST));
    }
    let session = match kept.take().filter(|session| !session.is_closed()) {
        Some(session) => kept.insert(session),
        None => kept.insert(batch.hosts.connect(selector, host)?),
    };
    // A label moves to the new version when a key is rotated, so search by the unique ID.
    let found = session.find([(CKA_UNIQUE_ID, Value::Bytes(batch.profile.unique_id.clone()))]);
    let found = found.map_err(|error| fail_in_session(session, error))?;
    // A stale host may have missed the closing of the key.
    let needs_sync = batch.queue.working_hosts() > 0 || batch.queue.was_key_closed_anywhere();
    if is_inferior() || needs_sync && (is_stale(session) || selector.is_behind(host)) {
        return Err(pass_over(selector, host, NOT_AMONG_BEST));
    }
    let key = *found.first().ok_or_else(|| pass_over(selector, host, "does not have the key"))?;
    batch.queue.with_working_host(|| work(batch, &mut Worker::new(batch, session, key)))
}

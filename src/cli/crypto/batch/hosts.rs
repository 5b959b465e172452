//! Spreads a batch over the hosts of a remote slot, and reconnects to hosts that fail. Each host gets its own
//! connection, login and thread.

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
use strongroom_client::admin::{ConnectError, Session};
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_model::object::Value;
use strongroom_model::token::{Handle, User};

/// The backoff between attempts to use a host.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the hosts that share a batch.
fn choose_hosts(slot: &RemoteSlot) -> Vec<Address> {
    slot.service.clone()
}

/// Whether a host is partitioned from its cluster. It would not learn that a key was suspended or destroyed, so a batch
/// turns to it only when no other host works.
fn is_partitioned(session: &Session) -> bool {
    session.hosts().is_ok_and(|hosts| hosts.is_partitioned)
}

/// What is needed to open more sessions like the command's own.
#[derive(Default)]
pub(super) struct Hosts {
    /// One slot for each host. Empty for a local token, and if the login cannot be repeated.
    slots: Vec<RemoteSlot>,
    /// The host of the command's own session.
    first: Option<Address>,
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
        let (Some(slot), Some(session)) = (context.remote_slot()?, context.open_session()) else {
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
        let slots = choose_hosts(&slot).iter().map(|address| slot.with_single_address(address)).collect();
        Ok(Hosts { slots, first: session.address().cloned(), login })
    }

    fn other_than(&self, address: Option<&Address>) -> impl Iterator<Item = &RemoteSlot> {
        self.slots.iter().filter(move |slot| slot.service.first() != address)
    }

    /// Looks for a key at the other hosts, because it may not have been replicated to the first one yet.
    pub(super) fn find_key_elsewhere(&self, choice: &KeyChoice, purpose: Purpose) -> Option<FoundKey> {
        self.other_than(self.first.as_ref()).filter(|_| self.login.is_some()).find_map(|slot| {
            let session = self.connect(slot).ok().filter(|session| !is_partitioned(session))?;
            let key = choice.find(&session, purpose).ok()?;
            FoundKey::new(Rc::new(session), key).ok()
        })
    }

    fn connect(&self, slot: &RemoteSlot) -> Result<Session, HostFailure> {
        let session = Session::connect(slot).map_err(|cause| {
            let is_permanent = match &cause {
                ConnectError::NoService(error) => TlsAuthError::from_io_error(error).is_some(),
                ConnectError::ConnectionRejected | ConnectError::Refused(Error::DeviceRemoved) => false,
                ConnectError::UnsupportedProtocol | ConnectError::Refused(_) => true,
            };
            HostFailure { failure: build_connection_error(slot, &cause), is_permanent }
        })?;
        self.set_timeout(&session);
        if let Some((user, password)) = &self.login {
            let logged_in = session.login(user.role, &*user.name, password.clone());
            logged_in.map_err(|error| HostFailure::in_session(&session, error))?;
        }
        Ok(session)
    }

    fn set_timeout(&self, session: &Session) {
        if self.slots.len() > 1 {
            session.use_failover_timeout();
        }
    }
}

/// Runs the worker of the command's own session until the batch is over or its host fails.
///
/// The other hosts join after the first chunk. So a key that this host refuses is not used elsewhere, and a short batch
/// does not wait for their logins. Their threads are never joined, because a dead host would delay the command's end.
pub(super) fn work_and_add_other_hosts(batch: &Arc<Batch>, mut worker: Worker<'_>) {
    let (session, hosts) = (worker.session, &batch.hosts);
    let spawn = |slot: &RemoteSlot| {
        let (batch, slot) = (Arc::clone(batch), slot.clone());
        std::thread::spawn(move || work_at_host(&batch, &slot));
    };
    hosts.set_timeout(session);
    let result = batch.queue.with_working_host(|| {
        let mut result = worker.run_chunk();
        if !matches!(result, Ok(false)) {
            batch.queue.add_candidate_hosts(hosts.other_than(session.address()).count());
            hosts.other_than(session.address()).for_each(spawn);
        }
        while let Ok(true) = result {
            result = worker.run_chunk();
        }
        result
    });
    if let Err(failure) = result {
        let own =
            hosts.slots.iter().find(|slot| session.is_closed() && slot.service.first() == session.address());
        batch.queue.record_host_failure(failure, own.is_none());
        own.into_iter().for_each(spawn);
    }
}

/// Works at one host whenever it is usable, until the batch is over or the host fails permanently.
fn work_at_host(batch: &Batch, slot: &RemoteSlot) {
    let (mut session, mut interval) = (None, MIN_RETRY_INTERVAL);
    let mut is_running = batch.queue.pause(Duration::ZERO);
    while is_running {
        let Err(HostFailure { failure, is_permanent }) = try_host(batch, slot, &mut session) else { return };
        batch.queue.record_host_failure(failure, is_permanent);
        is_running = !is_permanent && batch.queue.pause(interval);
        interval = (2 * interval).min(MAX_RETRY_INTERVAL);
    }
}

/// Makes one attempt to work at a host. `kept` holds its session between attempts, to avoid a login for each.
fn try_host(batch: &Batch, slot: &RemoteSlot, kept: &mut Option<Session>) -> Result<(), HostFailure> {
    let session = match kept.take().filter(|session| !session.is_closed()) {
        Some(session) => kept.insert(session),
        None => kept.insert(batch.hosts.connect(slot)?),
    };
    let mut worker = Worker::new(batch, session, find_same_key(batch, slot, session)?);
    batch.queue.with_working_host(|| {
        while worker.run_chunk().map_err(|failure| HostFailure::in_session(session, failure))? {}
        Ok(())
    })
}

/// Finds the batch's key by its unique ID, because a label moves to the new version when a key is rotated.
fn find_same_key(batch: &Batch, slot: &RemoteSlot, session: &Session) -> Result<Handle, HostFailure> {
    let pass_over = |reason| {
        HostFailure::temporary(Failure::new(format!("The host {} {reason}.", slot.display_addresses())))
    };
    if batch.queue.has_working_host() && is_partitioned(session) {
        return Err(pass_over("is partitioned from its cluster"));
    }
    let found = session.find([(CKA_UNIQUE_ID, Value::Bytes(batch.profile.unique_id.clone()))]);
    let found = found.map_err(|error| HostFailure::in_session(session, error))?;
    found.first().copied().ok_or_else(|| pass_over("does not have the key"))
}

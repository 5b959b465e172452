//! Chooses the host for a call.
//!
//! * A session's operations start at the best host with the fewest in-flight calls. They stay there until they end,
//!   unless that host fails, or is out of sync while another is not.
//! * Calls that create objects, search, or use a session object all go to one host, the program's home host. Any host
//!   can restore session objects, but that costs a round trip.
//! * A change that one host could not complete goes to the others.
//! * A call with a key that is closed at one host, or that meets damage there, goes to the others.

use crate::cluster::{HostIndex, Standing};
use crate::pkcs11::connection::Tolerance;
use crate::pkcs11::operations::Mobility;
use crate::pkcs11::slot::{Call, Slot};
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_base::lock::locked;
use strongroom_protocol::function::{Class, Function, OperationSet};

/// How long an operation that no other host can continue stays at a stale host while a better one exists. When etcd
/// fails or returns, hosts notice at slightly different times, and that must not end long operations.
const STALE_OPERATION_GRACE: Duration = Duration::from_secs(10);
/// How often redirected calls try a host that has failed.
const REDIRECT_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The host that a call is sent to, and what that host needs first.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub host: HostIndex,
    /// Whether the program's session objects must be restored on the host before the call.
    pub(crate) needs_objects: bool,
    pub(crate) tolerance: Tolerance,
}

impl Slot {
    pub(crate) fn route(&self, call: &Call<'_>) -> Result<Route> {
        // Decide whether the host needs the program's session objects. Calls that create objects always do, because a
        // mechanism parameter may refer to other keys. C_SetPIN does, because the host re-encrypts the private objects
        // after a PIN change.
        let mut needs_objects = call.uses_session_object
            || call.function.class() == Class::Create
            || matches!(call.function, Function::C_FindObjectsInit | Function::C_SetPIN);
        let (selector, uses_tls) = (&self.hosts.selector, !self.hosts.selector.is_socket());
        let mut running = None;
        if let Some(number) = call.session.filter(|_| call.affects_operations) {
            let mut state = locked(&self.state);
            let objects_are_pinned = state.objects_are_pinned;
            let session = state.session(number)?;
            if uses_tls {
                session.retain_live_remote_sessions(|application| self.hosts.has_application(application));
            }
            needs_objects |= session.operations.uses_session_objects;
            // If the session objects cannot be copied between hosts, an operation that uses them must move to the host
            // that has them.
            if session.operations.active_on_host() != 0 && !(needs_objects && objects_are_pinned) {
                running = Some((number, session.host, session.operations.mobility()));
            } else {
                session.overstays_since = None;
            }
        }
        if !uses_tls {
            return Ok(Route { host: 0, needs_objects, tolerance: Tolerance::Any });
        }
        // Choosing a host follows the cluster's changes too.
        let may_be_bound = needs_objects || running.is_some() || call.host.is_some();
        if may_be_bound && !selector.with_table(|table| table.breaker.is_open()) {
            selector.refresh();
        }
        let bound = match (call.host, running, call.session) {
            (Some(host), ..) => Some((host, Tolerance::RunningWork)),
            (_, Some((number, host, mobility)), _) => self.keep_operations_at(number, host, mobility)?,
            // C_GetSessionValidationFlags reports on the session's last call, so it must go to the host that executed
            // that call.
            (.., Some(number)) if call.function == Function::C_GetSessionValidationFlags => {
                let last = locked(&self.state).session(number)?.last_host;
                self.hosts.is_usable(last).then_some((last, Tolerance::RunningWork))
            }
            _ => None,
        };
        let (host, tolerance) = match bound {
            Some(bound) => bound,
            None if needs_objects => self.home_host(),
            None => (self.hosts.least_busy_host(), Tolerance::NewWork),
        };
        Ok(Route { host, needs_objects, tolerance })
    }

    /// Decides whether the operations of session `number` stay at the host that runs them.
    fn keep_operations_at(
        &self,
        number: u64,
        host: HostIndex,
        mobility: Mobility,
    ) -> Result<Option<(usize, Tolerance)>> {
        let tolerance = match mobility {
            Mobility::Idle => self.hosts.is_among_best(host).then_some(Tolerance::NewWork),
            Mobility::Replayable => (!self.hosts.selector.must_leave(host)).then_some(Tolerance::RunningWork),
            Mobility::Fixed => {
                let must_leave = self.hosts.selector.must_leave(host);
                let may_overstay = must_leave && self.hosts.selector.standing(host) != Standing::Refusing;
                let mut state = locked(&self.state);
                let since = &mut state.session(number)?.overstays_since;
                *since = may_overstay.then(|| since.unwrap_or_else(Instant::now));
                match since {
                    Some(since) => (since.elapsed() < STALE_OPERATION_GRACE).then_some(Tolerance::Any),
                    None => (!must_leave).then_some(Tolerance::RunningWork),
                }
            }
        };
        Ok(tolerance.map(|tolerance| (host, tolerance)))
    }

    /// Returns the home host, which receives all calls that need session objects. If it is no longer among the best
    /// hosts, selects a new home host, which stays in use even after the old one recovers.
    fn home_host(&self) -> (usize, Tolerance) {
        let (before, objects_are_pinned) = {
            let state = locked(&self.state);
            (state.home, state.objects_are_pinned)
        };
        match before {
            Some(home)
                if objects_are_pinned
                    && self.hosts.is_usable(home)
                    && !self.hosts.selector.view(home).avoided.contains(home) =>
            {
                return (home, Tolerance::RunningWork);
            }
            Some(home)
                if self.hosts.is_among_best(home)
                    && self.hosts.selector.standing(home) != Standing::Failed =>
            {
                return (home, Tolerance::NewWork);
            }
            _ => {}
        }
        let next = self.hosts.preferred_host();
        let mut state = locked(&self.state);
        // Another thread may already have chosen a new home host.
        let home = state.home.filter(|home| Some(*home) != before).unwrap_or(next);
        state.home = Some(home);
        (home, Tolerance::NewWork)
    }

    /// Handles a call that `host` refused because its key is not open there, or a record is damaged. If another host can be tried, prepares
    /// the session's operations for the move, and returns that host. `replayed` are the operations that were sent along.
    #[cold]
    pub(crate) fn redirect(
        &self,
        call: &mut Call<'_>,
        host: HostIndex,
        replayed: OperationSet,
    ) -> Result<Option<HostIndex>> {
        call.refused_at.insert(host);
        let selector = &self.hosts.selector;
        let other = selector
            .find_other_host(call.refused_at, REDIRECT_PROBE_INTERVAL, |other| !selector.must_leave(other));
        let mut state = locked(&self.state);
        let is_pinned = call.function == Function::C_SetOperationState
            || state.objects_are_pinned
                && (call.uses_session_object || call.function.class() == Class::Create);
        if other.is_none() || is_pinned {
            return Ok(None);
        }
        if let Some(number) = call.session.filter(|_| call.affects_operations) {
            let session = state.session(number)?;
            if session.operations.irreproducible() != 0 {
                return Ok(None);
            }
            let left = session.operations.mark_pending_replay(!0);
            session.schedule_cancellation_on_host(left | replayed);
        }
        Ok(other)
    }
}

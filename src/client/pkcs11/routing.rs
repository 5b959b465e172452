//! Chooses the host for a call.
//!
//! * A session's operations start at the host with the fewest in-flight calls, and stay there as long as it responds.
//! * Calls that create objects, search, or use a session object all go to one host, the program's home host. Any host
//!   can restore session objects, but that costs a round trip.

use crate::pkcs11::function::{Class, Function};
use crate::pkcs11::slot::{Call, Slot};
use strongroom_base::error::Result;
use strongroom_base::lock::locked;

/// The host that a call is sent to, and what that host needs first.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub host: usize,
    /// Whether the program's session objects must be restored on the host before the call.
    pub(crate) needs_objects: bool,
}

impl Slot {
    pub(crate) fn route(&self, call: &Call<'_>) -> Result<Route> {
        // Decide whether the host needs the program's session objects. Calls that create objects always do, because a
        // mechanism parameter may refer to other keys. C_SetPIN does, because the host re-encrypts the private objects
        // after a PIN change.
        let mut needs_objects = call.uses_session_object
            || call.function.class() == Class::Create
            || matches!(call.function, Function::C_FindObjectsInit | Function::C_SetPIN);
        let mut bound = None;
        if let Some(number) = call.session.filter(|_| call.affects_operations) {
            let mut state = locked(&self.state);
            let objects_are_pinned = state.objects_are_pinned;
            let session = state.session(number)?;
            if self.hosts.count() > 1 {
                session.retain_live_remote_sessions(|application| self.hosts.has_application(application));
            }
            needs_objects |= session.operations.uses_session_objects;
            // If the session objects cannot be copied between hosts, an operation that uses them must move to the host
            // that has them.
            let must_move = needs_objects && objects_are_pinned;
            bound = (session.operations.active_on_host() != 0 && !must_move).then_some(session.host);
        }
        // C_GetSessionValidationFlags reports on the session's last call, so it must go to the host that executed that
        // call.
        if let (Function::C_GetSessionValidationFlags, Some(number)) = (call.function, call.session) {
            let last = locked(&self.state).session(number)?.last_host;
            bound = Some(last).filter(|host| !self.hosts.is_in_backoff(*host));
        }
        let host = match call.host.or(bound) {
            Some(host) => host,
            None if self.hosts.count() == 1 => 0,
            None if needs_objects => self.home_host(),
            None => self.hosts.least_busy_host(),
        };
        Ok(Route { host, needs_objects })
    }

    /// Returns the index of the home host, which receives all calls that need session objects. If that host has failed,
    /// selects a new home host, which stays in use even after the old one recovers.
    fn home_host(&self) -> usize {
        let before = locked(&self.state).home;
        if let Some(home) = before.filter(|home| !self.hosts.is_in_backoff(*home)) {
            return home;
        }
        let next = self.hosts.preferred_host();
        let mut state = locked(&self.state);
        // Another thread may already have chosen a new home host.
        let home = state.home.filter(|home| Some(*home) != before).unwrap_or(next);
        state.home = Some(home);
        home
    }

    /// Returns another host on which to retry a write, or `None` if there is none. `refused` lists the hosts that have
    /// rejected the write because they are partitioned from their cluster.
    pub(crate) fn find_alternative_host(&self, call: &Call<'_>, refused: &[usize]) -> Option<usize> {
        let is_pinned =
            call.affects_operations || call.uses_session_object && locked(&self.state).objects_are_pinned;
        self.hosts
            .in_preference_order()
            .find(|host| !is_pinned && !refused.contains(host) && !self.hosts.is_in_backoff(*host))
    }
}

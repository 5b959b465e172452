//! Which of a slot's hosts gets a call.
//!
//! * An operation goes to the host with the fewest calls when it begins, and stays there.
//! * Session objects are in the memory of one host, and all sessions must see them. So they are all at the same host, the
//!   program's home. Calls that make objects, search, or name a session object go there.

use crate::error::{Error, Result};
use crate::hosts::To;
use crate::lock::locked;
use crate::recovery::request;
use crate::slot::{Call, Slot};

impl Call<'_> {
    fn needs_home(&self) -> bool {
        self.names_session_object || self.function.makes || self.request.name == "C_FindObjectsInit"
    }
}

impl Slot {
    /// The place of the host for this call.
    pub(crate) fn route(&self, call: &Call<'_>) -> Result<usize> {
        if self.hosts.count() == 1 {
            return Ok(0);
        }
        let Some(number) = call.session else {
            return Ok(call.host.unwrap_or_else(|| self.hosts.least_busy()));
        };
        if !call.function.is_of_operation && (call.host.is_some() || call.needs_home()) {
            return Ok(call.host.unwrap_or_else(|| self.home()));
        }
        let (bound, needs_home) = {
            let mut state = locked(&self.state);
            let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
            session.drop_twins(|application| !self.hosts.has(application));
            (session.bound_to(), session.journal.needs_home || call.needs_home())
        };
        let host = match (call.host, bound) {
            (Some(host), _) => host,
            _ if needs_home => self.home(),
            (_, Some(host)) => host,
            _ => self.hosts.least_busy(),
        };
        let left = locked(&self.state).sessions.get_mut(&number).and_then(|session| session.move_to(host));
        if let Some(twin) = left {
            let _ = self.ask(
                To::Application(twin.application),
                &request("C_SessionCancel", vec![twin.handle, !0], 0),
            );
        }
        Ok(host)
    }

    /// The host with the program's session objects. When it fails, another one takes its place for good.
    fn home(&self) -> usize {
        let before = locked(&self.state).home;
        if let Some(home) = before.filter(|home| !self.hosts.is_resting(*home)) {
            return home;
        }
        let next = self.hosts.preferred();
        let mut state = locked(&self.state);
        // Another thread may have been faster.
        let home = state.home.filter(|home| Some(*home) != before).unwrap_or(next);
        state.home = Some(home);
        home
    }

    /// Another host for a change that a host refused because it is cut off from its cluster. `refused`: the hosts that did.
    pub(crate) fn detour(&self, call: &Call<'_>, refused: &[usize]) -> Option<usize> {
        let may_move = !call.function.is_of_operation && !call.names_session_object;
        self.hosts
            .in_order()
            .find(|host| may_move && !refused.contains(host) && !self.hosts.is_resting(*host))
    }
}

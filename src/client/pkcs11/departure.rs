//! Leaves the hosts that a program no longer uses, because they are stale, draining, far away or removed.
//!
//! Closing the connections ends the program's application there, and with it the login, the session keys, and any
//! operation or destruction whose request was still deferred.

use crate::pkcs11::operations::Mobility;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use strongroom_base::lock::locked;

impl Slot {
    /// Leaves the hosts that are no longer needed, if that check is due. `current` has just executed a call.
    pub(crate) fn leave_unused_hosts(&self, current: usize) {
        if !self.hosts.take_departure_check() {
            return;
        }
        for (host, service) in self.hosts.services().enumerate().filter(|(host, _)| *host != current) {
            let Some(application) = service.current_application() else { continue };
            let is_unused = || {
                !self.hosts.is_among_best(host)
                    && !self.hosts.has_calls_in_flight(host)
                    && locked(&self.state).can_rebuild(host, application)
            };
            if !service.is_trusted() || is_unused() {
                log::info!("leaving {}, because other hosts are better", service.address());
                service.mark_application_lost(application);
                locked(&self.state).forget_host_responses();
            }
        }
    }
}

impl ClientSlotState {
    /// Discards the accepted calls and the prefetched attributes, which may come from a host that was out of date.
    pub(crate) fn forget_host_responses(&mut self) {
        self.generation += 1;
        self.accepted.reset();
    }

    /// Returns whether no operation runs in an application, and other hosts can rebuild everything in it.
    fn can_rebuild(&self, host: usize, application: u64) -> bool {
        let mut sessions = self.sessions.values().filter(|session| session.host == host);
        !self.objects_are_pinned
            && self.objects.can_restore_all()
            && self.login.as_ref().is_none_or(|login| login.is_resumable())
            && sessions.all(|session| session.operations.mobility() == Mobility::Idle)
            && !self.saved.iter().any(|saved| saved.depends_on(application))
    }
}

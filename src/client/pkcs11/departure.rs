//! Leaves the hosts that a program no longer uses, because they are stale, draining, far away or removed.
//!
//! Closing the connections ends the program's application there, and with it the login, the session keys, and any
//! operation or destruction whose request was still deferred.

use crate::cluster::HostIndex;
use crate::pkcs11::operations::Mobility;
use crate::pkcs11::slot::{ClientSlotState, Slot};
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;

const DEPARTURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Slot {
    /// Leaves the hosts that are no longer needed, if that check is due. `current` has just executed a call.
    pub(crate) fn leave_unused_hosts(&self, current: HostIndex) {
        if self.hosts.selector.is_socket() || !locked(&self.state).take_departure_check(Instant::now()) {
            return;
        }
        for (host, service) in self.hosts.pools.iter().enumerate().filter(|(host, _)| *host != current) {
            let Some(application) = service.current_application() else { continue };
            let is_unused = || {
                !self.hosts.is_among_best(host)
                    && self.hosts.calls_in_flight(host) == 0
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
    fn take_departure_check(&mut self, now: Instant) -> bool {
        let is_due = self.next_departure_check <= Some(now);
        if is_due {
            self.next_departure_check = Some(now + DEPARTURE_CHECK_INTERVAL);
        }
        is_due
    }

    /// Discards the accepted calls and the prefetched attributes, which may come from a host that was out of date. The
    /// next call checks whether to leave that host.
    pub(crate) fn forget_host_responses(&mut self) {
        self.generation += 1;
        self.accepted.reset();
        self.next_departure_check = None;
    }

    /// Returns whether no operation runs in an application, and other hosts can rebuild everything in it.
    fn can_rebuild(&self, host: HostIndex, application: u64) -> bool {
        let mut sessions = self.sessions.values().filter(|session| session.host == host);
        !self.objects_are_pinned
            && self.objects.can_restore_all()
            && self.login.as_ref().is_none_or(|login| login.is_resumable())
            && sessions.all(|session| session.operations.mobility() == Mobility::Idle)
            && !self.saved.iter().any(|saved| saved.depends_on(application))
    }
}

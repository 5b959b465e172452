//! Attributes audit entries to the administrative request that a service is executing.

use super::{AuditPrincipal, Event, PendingAuditEntry};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use strongroom_model::Id;

/// The name of the detail that holds a request's id.
pub(crate) const REQUEST_ID_DETAIL: &str = "request";

/// An administrative request that came through a service, and changes something.
pub(crate) struct AuditedRequest {
    pub id: Id,
    pub actor: Option<AuditPrincipal>,
}

thread_local! {
    /// The variable has no destructor, because other libraries may still call into this library during thread exit.
    static CURRENT_REQUEST: RefCell<ManuallyDrop<Option<AuditedRequest>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

impl AuditedRequest {
    /// Runs `f`, and attributes the acts that it audits on this thread to the request.
    pub(crate) fn run<T>(self, f: impl FnOnce() -> T) -> T {
        let outer = CURRENT_REQUEST.with_borrow_mut(|current| current.replace(self));
        let result = f();
        CURRENT_REQUEST.with_borrow_mut(|current| **current = outer);
        result
    }
}

impl PendingAuditEntry {
    /// Adds the id and the actor of this thread's request, if the entry records the request's own act.
    pub(super) fn attribute_to_current_request(&mut self) {
        let _ = CURRENT_REQUEST.try_with(|current| {
            let current = current.borrow();
            let Some(request) = current.as_ref().filter(|_| !self.is_incidental()) else { return };
            self.actor = self.actor.take().or_else(|| request.actor.clone());
            self.details.insert(REQUEST_ID_DETAIL.to_owned(), request.id.to_string());
        });
    }

    /// Returns whether the entry can be written during a request whose act then fails. Such an entry must not have the
    /// request's id, because the id in the log proves that the act was done.
    pub(crate) fn is_incidental(&self) -> bool {
        match self.event {
            // A lockout after wrong passwords, as opposed to `user lock`.
            Event::Locked => self.actor.is_none(),
            // The deferred entry of an ordinary logout, as opposed to `user logout`.
            Event::Logout => self.user.is_none(),
            // Password checks, and the maintenance that follows them.
            Event::Login | Event::LoginFailed | Event::LoginsRepeated | Event::AccessRefused => true,
            Event::KeysAltered | Event::KeysGathered | Event::RulesChanged | Event::Checkpoint => true,
            Event::ApprovalRefused => true,
            // A host without an agent catches up with its cluster before it writes.
            Event::Overruled | Event::EpochBegun | Event::EpochEnded => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::AuditTip;

    #[test]
    fn only_the_act_gets_the_id_and_the_actor() {
        let person = |name: &str| AuditPrincipal { name: name.into(), ..AuditPrincipal::default() };
        let attribution = |pending: PendingAuditEntry| {
            let entry = pending.into_entry(AuditTip::default(), std::time::SystemTime::now());
            (entry.actor.map(|actor| actor.name), entry.details.contains_key(REQUEST_ID_DETAIL))
        };
        let about_web = |event| PendingAuditEntry::of(event).user(person("web"));
        let (act, incidental) = ((Some("so".to_owned()), true), (None, false));
        AuditedRequest { id: Id([1; 16]), actor: Some(person("so")) }.run(|| {
            assert_eq!(attribution(about_web(Event::Logout)), act);
            assert_eq!(attribution(about_web(Event::Locked).with_actor(Some(person("so")))), act);
            assert_eq!(attribution(about_web(Event::Locked)), incidental);
            assert_eq!(attribution(about_web(Event::LoginFailed)), incidental);
            assert_eq!(attribution(PendingAuditEntry::of(Event::Logout)), incidental);
        });
        assert_eq!(attribution(about_web(Event::Logout)), incidental);
    }
}

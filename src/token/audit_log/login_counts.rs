//! Counts logouts, and logins with a cached password, in memory. The counts are added to the audit log with the next
//! write, or when the library is finalised. A durable audit write for each event would cost more than the login itself.

use crate::audit::{AuditPrincipal, Event, PendingAuditEntry, format_audit_timestamp};
use std::collections::BTreeMap;
use std::time::SystemTime;
use strongroom_model::Id;

struct UserLoginCounts {
    principal: AuditPrincipal,
    logins: u64,
    logouts: u64,
    first: SystemTime,
    last: SystemTime,
}

/// Per-user login and logout counts that have not been written to the audit log yet.
#[derive(Default)]
pub(crate) struct PendingLoginCounts {
    /// The id of the process that collected the counts. A forked child must not log the counts that it inherited.
    process: u32,
    users: BTreeMap<Id, UserLoginCounts>,
}

impl PendingLoginCounts {
    pub(crate) fn record_event(&mut self, user: Id, principal: AuditPrincipal, is_login: bool) {
        let process = std::process::id();
        if self.process != process {
            *self = PendingLoginCounts { process, users: BTreeMap::new() };
        }
        let now = SystemTime::now();
        let fresh = || UserLoginCounts { principal, logins: 0, logouts: 0, first: now, last: now };
        let record_event = self.users.entry(user).or_insert_with(fresh);
        record_event.logins += u64::from(is_login);
        record_event.logouts += u64::from(!is_login);
        record_event.last = now;
    }

    /// Adds back counts that were taken for an audit write that then failed.
    pub(crate) fn add(&mut self, earlier: PendingLoginCounts) {
        if self.process != earlier.process {
            if self.users.is_empty() {
                *self = earlier;
            }
            return;
        }
        for (user, count) in earlier.users {
            match self.users.get_mut(&user) {
                Some(existing) => {
                    existing.logins += count.logins;
                    existing.logouts += count.logouts;
                    existing.first = count.first;
                }
                None => drop(self.users.insert(user, count)),
            }
        }
    }

    /// Returns one audit entry per user: a single logout, or the aggregated counts.
    pub(crate) fn audit_entries(&self) -> Vec<PendingAuditEntry> {
        if self.process != std::process::id() {
            return Vec::new();
        }
        let note = |count: &UserLoginCounts| {
            let note = match (count.logins, count.logouts) {
                (0, 1) => {
                    return PendingAuditEntry::of(Event::Logout)
                        .with_actor(Some(count.principal.clone()))
                        .detail("at", format_audit_timestamp(count.last));
                }
                (logins, logouts) => PendingAuditEntry::of(Event::LoginsRepeated)
                    .detail("logins", logins)
                    .detail("logouts", logouts),
            };
            let note = note.with_actor(Some(count.principal.clone()));
            note.detail("first", format_audit_timestamp(count.first))
                .detail("last", format_audit_timestamp(count.last))
        };
        self.users.values().map(note).collect()
    }
}

//! Builds audit entries from events. The entries' format and the hash chain are defined in [`strongroom_model::audit`].
//!
//! This module does no file I/O: `token` records entries and `store` persists them. `syslog` forwards copies to the
//! system logger.

pub(crate) mod failure_source;
pub(crate) mod request;
pub(crate) mod syslog;

pub use strongroom_model::audit::{
    AuditEntry, AuditPrincipal, AuditProcess, AuditTip, Event, chain, format_audit_timestamp, hash_line,
};

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem::ManuallyDrop;
use std::time::SystemTime;
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::audit::truncate_text;

pub(crate) const MARKED_DETAIL: &str = "marked";

/// An event to record. The sequence number, time and process are added when it is written.
#[derive(Clone, Debug)]
pub struct PendingAuditEntry {
    pub event: Event,
    actor: Option<AuditPrincipal>,
    user: Option<AuditPrincipal>,
    objects: Vec<String>,
    details: BTreeMap<String, String>,
    /// The rate-limiting key, set for events that an unauthenticated caller can trigger repeatedly. All events with the
    /// same key share one rate limit.
    pub(crate) limit_subject: Option<String>,
}

impl PendingAuditEntry {
    pub fn of(event: Event) -> PendingAuditEntry {
        PendingAuditEntry {
            event,
            actor: None,
            user: None,
            objects: Vec::new(),
            details: BTreeMap::new(),
            limit_subject: None,
        }
    }

    /// Sets the user who caused the event.
    pub(crate) fn with_actor(mut self, actor: Option<AuditPrincipal>) -> PendingAuditEntry {
        self.actor = actor;
        self
    }

    /// Sets the affected user.
    pub fn user(mut self, user: AuditPrincipal) -> PendingAuditEntry {
        self.user = Some(AuditPrincipal { name: truncate_text(&user.name), ..user });
        self
    }

    /// Adds an affected object. May be called repeatedly.
    pub fn object(mut self, id: impl Display) -> PendingAuditEntry {
        self.objects.push(id.to_string());
        self
    }

    /// Notes that the records hold this withdrawal of a right, so that `log_migration` passes over it.
    pub(crate) fn marked(self) -> PendingAuditEntry {
        self.detail(MARKED_DETAIL, true)
    }

    pub fn detail(mut self, name: &str, value: impl Display) -> PendingAuditEntry {
        self.details.insert(name.to_owned(), value.to_string());
        self
    }

    /// Creates a signed checkpoint that covers the log up to `tip`.
    pub fn checkpoint(seed: &[u8], token: &str, tip: &AuditTip) -> Result<PendingAuditEntry> {
        let details = chain::sign_checkpoint(seed, token, tip)?;
        Ok(PendingAuditEntry { details, ..PendingAuditEntry::of(Event::Checkpoint) })
    }

    /// Creates the entry that follows `after`, the current end of the log.
    pub(crate) fn into_entry(mut self, after: AuditTip, now: SystemTime) -> AuditEntry {
        self.attribute_to_current_request();
        EXTRA_AUDIT_DETAILS.with_borrow(|details| {
            self.details.extend(details.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        });
        AuditEntry {
            sequence: after.sequence + 1,
            time: format_audit_timestamp(now),
            event: self.event.name().to_owned(),
            actor: self.actor,
            user: self.user,
            objects: self.objects,
            details: self.details,
            process: AuditProcess::caller(),
            previous: hex(&after.hash),
        }
    }
}

thread_local! {
    /// The details that [`with_audit_details`] adds to this thread's audit entries. The variable has no destructor, because
    /// other libraries may still call into this library during thread exit.
    static EXTRA_AUDIT_DETAILS: RefCell<ManuallyDrop<AuditDetails>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Name and value pairs for an audit entry's details.
pub(crate) type AuditDetails = Vec<(&'static str, String)>;

/// Runs `f`, and adds `details` to every audit entry that this thread writes during `f`. The details are copied only if
/// an entry is written.
pub fn with_audit_details<T>(details: &mut AuditDetails, f: impl FnOnce() -> T) -> T {
    let swap = |details: &mut AuditDetails| {
        EXTRA_AUDIT_DETAILS.with_borrow_mut(|current| std::mem::swap(&mut **current, details))
    };
    swap(details);
    let result = f();
    swap(details);
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::format::from_hex;
    use strongroom_model::audit::MAX_TEXT_CHARS;

    #[test]
    fn line_round_trips_and_omits_empty_fields() {
        let typed = AuditPrincipal {
            name: "n\u{202e}\"\n".to_owned() + &"x".repeat(100),
            ..AuditPrincipal::default()
        };
        let pending =
            PendingAuditEntry::of(Event::LoginFailed).user(typed).detail("mechanism", "CKM_X").object("id");
        let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_micros(1_795_606_254_000_007);
        let line = pending.into_entry(AuditTip { sequence: 2, hash: [0xab; 32] }, at).to_json_line().unwrap();
        assert!(!line.contains(&b'\n') && !String::from_utf8_lossy(&line).contains("actor"));
        let entry = AuditEntry::parse(&line).unwrap();
        assert_eq!((entry.sequence, &*entry.time), (3, "2026-11-25T11:30:54.000007Z"));
        assert_eq!(entry.user.unwrap().name.chars().count(), MAX_TEXT_CHARS + 1);
        assert_eq!(from_hex(&entry.previous).unwrap(), [0xab; 32]);
        assert_eq!(entry.process.pid, std::process::id());
        assert_eq!((from_hex("0"), from_hex("0g"), from_hex("")), (None, None, Some(Vec::new())));
    }
}

//! Rate-limited auditing of successful and rejected logins.
//!
//! The audit log must show which machine logged in as which user, but an unauthenticated caller must not be able to
//! fill the disk with entries.

use crate::Token;
use crate::audit::failure_source::FailureSource;
use crate::audit::{AuditEntry, AuditPrincipal, AuditProcess, AuditTip, Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::login::seconds_since_boot;
use crate::records::user::User;
use crate::transaction::{WriteDurability, is_transient_write_error};
use std::collections::HashMap;
use std::time::SystemTime;
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_model::Id;
use strongroom_store::{Store, with_short_busy_timeout};

/// The interval in seconds after which a repeating event is logged again.
const AUDIT_REPEAT_INTERVAL_SECS: u64 = 3600;

/// The number of identical rejected logins that are audited individually. After these, only the 10th, the 100th and so
/// on are audited.
const MAX_UNTHROTTLED_REJECTIONS: u64 = 3;

/// The maximum number of distinct kinds of rejected login that are counted separately. All further kinds share one
/// counter.
const MAX_TRACKED_REJECTIONS: usize = 1024;

/// The number of recent audit entries that are searched for a duplicate before a rejected login is audited. The search
/// is done only when the library runs in-process, not in the service.
const DUPLICATE_SEARCH_DEPTH: u64 = 32;

/// How a login was authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum AuthenticationMethod {
    Password,
    /// A login ticket, with which an enrolled remote client restores its login without the PIN (`tickets.rs`).
    Ticket,
    /// A secret with which a client on the Unix socket resumes its login after a service restart
    /// (`resumable_logins.rs`).
    ResumableLogin,
}

/// Identifies logins to the service that count as repeats of each other, so that only one per hour is audited.
#[derive(PartialEq, Eq, Hash)]
struct LoginDedupKey {
    user: Id,
    /// The user's credential version and logout counter. They are included so that the first login after a password
    /// change or a global logout is always audited.
    generation: (u64, u64),
    caller: FailureSource,
    /// The address of an enrolled client. Copies of one identity may run on several machines.
    address: Option<String>,
    method: AuthenticationMethod,
}

#[derive(Default)]
struct RejectionCounter {
    total: u64,
    /// The number of events suppressed since the last audit entry.
    suppressed: u64,
    last_entry: u64,
}

/// The logins and rejected attempts that this process has recently audited, kept for rate limiting. Timestamps are
/// seconds since boot.
#[derive(Default)]
pub(crate) struct RecentAuditEvents {
    logins: HashMap<LoginDedupKey, u64>,
    rejections: HashMap<Option<(Option<FailureSource>, String)>, RejectionCounter>,
}

impl RecentAuditEvents {
    /// Counts an event. If it should be logged, returns the number of events suppressed since the previous entry.
    fn apply_rate_limit(&mut self, caller: Option<FailureSource>, subject: String, now: u64) -> Option<u64> {
        let mut kind = Some((caller, subject));
        if self.rejections.len() >= MAX_TRACKED_REJECTIONS && !self.rejections.contains_key(&kind) {
            self.rejections.retain(|_, seen| now < seen.last_entry + 24 * AUDIT_REPEAT_INTERVAL_SECS);
            kind = kind.filter(|_| self.rejections.len() < MAX_TRACKED_REJECTIONS);
        }
        let seen = self.rejections.entry(kind).or_default();
        seen.total += 1;
        let is_milestone =
            seen.total <= MAX_UNTHROTTLED_REJECTIONS || seen.total == 10u64.pow(seen.total.ilog10());
        if !is_milestone && now < seen.last_entry + AUDIT_REPEAT_INTERVAL_SECS {
            seen.suppressed += 1;
            return None;
        }
        seen.last_entry = now;
        Some(std::mem::take(&mut seen.suppressed))
    }
}

pub(crate) fn build_login_failed_entry(user: AuditPrincipal, answer: Code) -> PendingAuditEntry {
    PendingAuditEntry::of(Event::LoginFailed).user(user).detail("answer", answer.name())
}

/// Returns whether one of the last entries in the audit log is recent, identical to `audit_entry`, and from the same
/// program.
fn has_recent_duplicate_entry(store: &Store, audit_entry: &PendingAuditEntry) -> Result<bool> {
    let content = |entry: AuditEntry| {
        (entry.event, entry.user, entry.objects, entry.details, entry.process.program, entry.process.account)
    };
    let new = content(audit_entry.clone().into_entry(AuditTip::default(), SystemTime::now()));
    let lines = store.audit_lines(
        (store.audit_log_end()?.tip.sequence + 1).saturating_sub(DUPLICATE_SEARCH_DEPTH),
        DUPLICATE_SEARCH_DEPTH as usize,
    )?;
    let is_recent = |entry: &AuditEntry| {
        let age = humantime::parse_rfc3339(&entry.time).ok().and_then(|time| time.elapsed().ok());
        age.is_some_and(|age| age.as_secs() < AUDIT_REPEAT_INTERVAL_SECS)
    };
    let entries = lines.iter().rev().filter_map(|(_, line)| AuditEntry::parse(line.as_deref()?));
    // Stop searching at an unlock or a password change, so that the first rejected login after it is audited again.
    let resets = [Event::Unlocked, Event::PasswordReset, Event::PasswordChanged].map(Event::name);
    let mut entries = entries.take_while(|entry| is_recent(entry) && !resets.contains(&&*entry.event));
    Ok(entries.any(|entry| content(entry) == new))
}

impl Token {
    /// Writes an audit entry in a separate transaction. Returns false if the file is temporarily not writable.
    fn try_write_audit_entry(&self, store: &Store, audit_entry: PendingAuditEntry) -> Result<bool> {
        if store.read_only() {
            return Ok(false);
        }
        match self.write(store, WriteDurability::OnDisk, |change| change.append_audit_entry(audit_entry)) {
            Err(error) if error.is(Cause::Busy) => Ok(false),
            Err(error) if is_transient_write_error(&error) => {
                error.log();
                Ok(false)
            }
            entered => entered.map(|_| true),
        }
    }

    /// Audits a login. When the library runs in-process, only the user's first login (`is_first`) gets an audit entry.
    /// In the service, the first login from each client or Unix account gets an entry, and then one login per hour.
    ///
    /// All other logins are counted in memory, and the count is written with the next change to the token. The same
    /// applies to a login whose entry cannot be written within a second.
    pub(crate) fn record_login(
        &self,
        store: &Store,
        user: &User,
        method: AuthenticationMethod,
        is_first: bool,
    ) -> Result<()> {
        if !self.config.audits_logins() {
            return Ok(());
        }
        let kind = self.login_dedup_key(store, user, method)?;
        let is_due = kind.as_ref().map_or(is_first, |kind| {
            let last = self.verifiers.read().recent.logins.get(kind).copied();
            last.is_none_or(|last| seconds_since_boot() >= last + AUDIT_REPEAT_INTERVAL_SECS)
        });
        let audit_entry = || {
            let audit_entry = PendingAuditEntry::of(Event::Login).with_actor(Some(user.audit_principal()));
            match method {
                AuthenticationMethod::Password => audit_entry,
                AuthenticationMethod::Ticket => audit_entry.detail("via", "ticket"),
                AuthenticationMethod::ResumableLogin => audit_entry.detail("via", "kept-login"),
            }
        };
        if !is_due || !with_short_busy_timeout(|| self.try_write_audit_entry(store, audit_entry()))? {
            self.pending_login_counts.write().record_event(user.header.id, user.audit_principal(), true);
        } else if let Some(kind) = kind {
            let (now, logins) = (seconds_since_boot(), &mut self.verifiers.write().recent.logins);
            logins.retain(|_, last| now < *last + AUDIT_REPEAT_INTERVAL_SECS);
            logins.insert(kind, now);
        }
        Ok(())
    }

    /// Returns the key by which repeated logins are deduplicated in the audit log, or `None` if the library runs
    /// in-process instead of in the service.
    fn login_dedup_key(
        &self,
        store: &Store,
        user: &User,
        method: AuthenticationMethod,
    ) -> Result<Option<LoginDedupKey>> {
        let Some(caller) = FailureSource::for_current_caller() else { return Ok(None) };
        let address = AuditProcess::client().filter(|one| one.client.is_some()).map(|one| one.program);
        let generation = (
            user.credential_version,
            self.cached_logout_count(store, store.data_version()?, user.header.id)?,
        );
        Ok(Some(LoginDedupKey { user: user.header.id, generation, caller, address, method }))
    }

    /// Rate-limits the audit entries for an event that an unauthenticated caller can repeat at will. Returns the audit
    /// entry if it should be written, with the number of suppressed events in its `more` detail. Events from one caller
    /// with the same `subject` count as identical.
    pub(crate) fn throttle_audit_entry(
        &self,
        subject: String,
        audit_entry: PendingAuditEntry,
    ) -> Result<Option<PendingAuditEntry>> {
        let caller = FailureSource::for_current_caller();
        let admitted = self.verifiers.write().recent.apply_rate_limit(caller, subject, seconds_since_boot());
        Ok(match admitted {
            None => None,
            // Each worker process of a forking server has its own counters, so also check the audit log for a
            // duplicate.
            Some(0)
                if AuditProcess::client().is_none()
                    && has_recent_duplicate_entry(&*self.store()?, &audit_entry)? =>
            {
                None
            }
            Some(0) => Some(audit_entry),
            Some(suppressed) => Some(audit_entry.detail("more", suppressed)),
        })
    }

    /// Audits a rejected attempt that does not count as a wrong password, and fails with `error`.
    pub(crate) fn reject_login<T>(&self, store: &Store, user: &User, error: Error) -> Result<T> {
        // An unlock or a password change alters the `strictness` field of the user's record header. The field is part
        // of the rate-limit key (`subject`), so the first rejection after such a change is always audited.
        let subject = format!("{} {} {error}", user.header.id, user.header.strictness());
        self.record_rejection(
            store,
            subject,
            build_login_failed_entry(user.audit_principal(), error.code()).detail("counted", false),
        )?;
        Err(error)
    }

    /// Audits an attempt with an unknown user name, and fails with `error`.
    pub(crate) fn reject_unknown_user<T>(&self, store: &Store, name: &str, error: Error) -> Result<T> {
        let typed = AuditPrincipal { name: name.to_owned(), ..AuditPrincipal::default() };
        self.record_rejection(store, "unknown name".into(), build_login_failed_entry(typed, error.code()))?;
        Err(error)
    }

    pub(crate) fn record_rejection(
        &self,
        store: &Store,
        subject: String,
        audit_entry: PendingAuditEntry,
    ) -> Result<()> {
        self.throttle_audit_entry(subject, audit_entry)?
            .map_or(Ok(()), |audit_entry| self.try_write_audit_entry(store, audit_entry).map(drop))
    }

    /// Writes a rate-limited entry. The refusal stands even if the entry cannot be written.
    pub(crate) fn record_refusal(
        &self,
        person: &str,
        request: Option<&str>,
        reason: &str,
        add_person: impl FnOnce(PendingAuditEntry) -> PendingAuditEntry,
    ) {
        let subject = format!("refused {} {reason} {person}", request.unwrap_or_default());
        let entry = add_person(PendingAuditEntry::of(Event::AccessRefused).detail("reason", reason));
        let entry = request.into_iter().fold(entry, |entry, request| entry.detail("asked", request));
        let _ = self
            .store()
            .and_then(|store| self.record_rejection(&store, subject, entry))
            .inspect_err(Error::log);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_throttled_and_suppressed_events_are_counted() {
        let mut recent = RecentAuditEvents::default();
        let entries: Vec<_> =
            (0..100_000).filter_map(|_| recent.apply_rate_limit(None, "same".into(), 0)).collect();
        assert_eq!(entries, [0, 0, 0, 6, 89, 899, 8_999, 89_999]);
        assert_eq!(recent.apply_rate_limit(None, "same".into(), AUDIT_REPEAT_INTERVAL_SECS - 1), None);
        assert_eq!(recent.apply_rate_limit(None, "same".into(), AUDIT_REPEAT_INTERVAL_SECS), Some(1));
    }

    #[test]
    fn rejections_beyond_the_tracking_limit_share_one_counter() {
        let mut recent = RecentAuditEvents::default();
        let entries = (0..3 * MAX_TRACKED_REJECTIONS)
            .filter_map(|kind| recent.apply_rate_limit(None, kind.to_string(), 0))
            .count();
        assert_eq!(
            (entries, recent.rejections.len()),
            (MAX_TRACKED_REJECTIONS + 6, MAX_TRACKED_REJECTIONS + 1)
        );
    }
}

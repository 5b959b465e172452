//! Rate-limited auditing of successful and rejected logins.
//!
//! The audit log must show which machine logged in as which user, but an unauthenticated caller must not be able to
//! fill the disk with entries.

use crate::audit::{Entry, Event, Note, Person, Process, Tip};
use crate::store::{Store, briefly};
use crate::token::Token;
use crate::token::people::failures::Source;
use crate::token::people::passwords::cannot_write_now;
use crate::token::records::login::now;
use crate::token::records::user::User;
use crate::token::transaction::Durable;
use std::collections::HashMap;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;

/// The interval in seconds after which a repeating event is logged again.
const REPEAT_INTERVAL: u64 = 3600;

/// How many identical rejections are each logged. After that only the 10th, the 100th and so on are.
const FIRST_REFUSALS: u64 = 3;

/// The maximum number of distinct rejections tracked. Any further ones share one counter.
const MAX_KINDS: usize = 1024;

/// How many of the latest audit entries are searched for a duplicate of a rejection, outside a service.
const LAST_ENTRIES: u64 = 32;

/// How a login was authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Proof {
    Password,
    /// The ticket of an enrolled client (`tickets.rs`).
    Ticket,
    /// The resumable-login secret of a client on the Unix socket (`resumable_logins.rs`).
    KeptLogin,
}

/// The key by which logins at a service are deduplicated.
#[derive(PartialEq, Eq, Hash)]
struct LoginKind {
    user: Id,
    /// The user's credential version and logout counter: the first login after either changed is recorded.
    generation: (u64, u64),
    caller: Source,
    /// The address of an enrolled client. Copies of one identity may run on several machines.
    address: Option<String>,
    proof: Proof,
}

#[derive(Default)]
struct Repetitions {
    total: u64,
    /// The number of events suppressed since the last audit entry.
    suppressed: u64,
    last_entry: u64,
}

/// The events that this process has recently audited. Timestamps come from [`now`].
#[derive(Default)]
pub struct RecentEntries {
    logins: HashMap<LoginKind, u64>,
    refusals: HashMap<Option<(Option<Source>, String)>, Repetitions>,
}

impl RecentEntries {
    /// Counts an event. If it should be logged, returns the number of events suppressed since the previous entry.
    fn admit(&mut self, caller: Option<Source>, subject: String, now: u64) -> Option<u64> {
        let mut kind = Some((caller, subject));
        if self.refusals.len() >= MAX_KINDS && !self.refusals.contains_key(&kind) {
            self.refusals.retain(|_, seen| now < seen.last_entry + 24 * REPEAT_INTERVAL);
            kind = kind.filter(|_| self.refusals.len() < MAX_KINDS);
        }
        let seen = self.refusals.entry(kind).or_default();
        seen.total += 1;
        let is_milestone = seen.total <= FIRST_REFUSALS || seen.total == 10u64.pow(seen.total.ilog10());
        if !is_milestone && now < seen.last_entry + REPEAT_INTERVAL {
            seen.suppressed += 1;
            return None;
        }
        seen.last_entry = now;
        Some(std::mem::take(&mut seen.suppressed))
    }
}

pub(super) fn refusal(user: Person, why: Error) -> Note {
    Note::of(Event::LoginFailed).user(user).detail("answer", why)
}

/// Returns whether the end of the audit log has a recent, identical entry from the same program.
fn is_in_log(store: &Store, note: &Note) -> Result<bool> {
    let content = |entry: Entry| {
        (entry.event, entry.user, entry.objects, entry.details, entry.process.program, entry.process.account)
    };
    let new = content(Entry::new(note.clone(), Tip::default(), SystemTime::now()));
    let lines =
        store.lines((store.log()?.tip.sequence + 1).saturating_sub(LAST_ENTRIES), LAST_ENTRIES as usize)?;
    let is_recent = |entry: &Entry| {
        let age = humantime::parse_rfc3339(&entry.time).ok().and_then(|time| time.elapsed().ok());
        age.is_some_and(|age| age.as_secs() < REPEAT_INTERVAL)
    };
    let entries = lines.iter().rev().filter_map(|(_, line)| Entry::parse(line.as_deref()?));
    // After an unlock or a password change, rejections are logged again.
    let resets = [Event::Unlocked, Event::PasswordReset, Event::PasswordChanged].map(Event::name);
    let mut entries = entries.take_while(|entry| is_recent(entry) && !resets.contains(&&*entry.event));
    Ok(entries.any(|entry| content(entry) == new))
}

impl Token {
    /// Writes an audit entry in a separate transaction. Returns false if the file is temporarily not writable.
    fn enter(&self, store: &Store, note: Note) -> Result<bool> {
        if store.read_only() {
            return Ok(false);
        }
        match self.write(store, Durable::OnDisk, |change| change.enter(note)) {
            Err(error) if cannot_write_now(error) => Ok(false),
            entered => entered.map(|_| true),
        }
    }

    /// Audits a login. In-process, only the user's first login (`is_first`) gets an entry. At a service, the first from
    /// each client or account does, and then one per hour. The others are counted and written with the next change, as
    /// is a login whose entry cannot be written within a second.
    pub(super) fn record_login(
        &self,
        store: &Store,
        user: &User,
        proof: Proof,
        is_first: bool,
    ) -> Result<()> {
        let kind = self.login_kind(store, user, proof)?;
        let is_due = kind.as_ref().map_or(is_first, |kind| {
            let last = self.verifiers.read().recent.logins.get(kind).copied();
            last.is_none_or(|last| now() >= last + REPEAT_INTERVAL)
        });
        let note = || {
            let note = Note::of(Event::Login).by(Some(user.person()));
            match proof {
                Proof::Password => note,
                Proof::Ticket => note.detail("via", "ticket"),
                Proof::KeptLogin => note.detail("via", "kept-login"),
            }
        };
        if !is_due || !briefly(|| self.enter(store, note()))? {
            self.repeats.write().count(user.header.id, user.person(), true);
        } else if let Some(kind) = kind {
            let (now, logins) = (now(), &mut self.verifiers.write().recent.logins);
            logins.retain(|_, last| now < *last + REPEAT_INTERVAL);
            logins.insert(kind, now);
        }
        Ok(())
    }

    /// Returns the deduplication key of a login, or `None` outside a service.
    fn login_kind(&self, store: &Store, user: &User, proof: Proof) -> Result<Option<LoginKind>> {
        let Some(caller) = Source::of_caller() else { return Ok(None) };
        let address = Process::client().filter(|one| one.client.is_some()).map(|one| one.program);
        let generation = (user.credential, self.logouts_of(store, store.data_version()?, user.header.id)?);
        Ok(Some(LoginKind { user: user.header.id, generation, caller, address, proof }))
    }

    /// Rate-limits the audit entries of an event that an unauthenticated caller can repeat at will. Returns the note if
    /// it should be logged, with the number of suppressed events as the detail `more`. A caller's events with the same
    /// `subject` count as identical.
    pub(in crate::token) fn throttled(&self, subject: String, note: Note) -> Result<Option<Note>> {
        let caller = Source::of_caller();
        let admitted = self.verifiers.write().recent.admit(caller, subject, now());
        Ok(match admitted {
            None => None,
            // The workers of a forking server count separately, so check the log for a duplicate.
            Some(0) if caller.is_none() && is_in_log(&*self.store()?, &note)? => None,
            Some(0) => Some(note),
            Some(suppressed) => Some(note.detail("more", suppressed)),
        })
    }

    /// Audits a rejected attempt that does not count as a wrong password, and fails with `error`.
    pub(super) fn refuse<T>(&self, store: &Store, user: &User, why: Error) -> Result<T> {
        // After an unlock or a password change, rejections are logged again.
        let subject = format!("{} {} {why}", user.header.id, user.header.strictness());
        self.record_refusal(store, subject, refusal(user.person(), why).detail("counted", false))?;
        Err(why)
    }

    /// Audits an attempt with an unknown user name, and fails with `error`.
    pub(super) fn refuse_name<T>(&self, store: &Store, name: &str, why: Error) -> Result<T> {
        let typed = Person { name: name.to_owned(), ..Person::default() };
        self.record_refusal(store, "unknown name".into(), refusal(typed, why))?;
        Err(why)
    }

    fn record_refusal(&self, store: &Store, subject: String, note: Note) -> Result<()> {
        self.throttled(subject, note)?.map_or(Ok(()), |note| self.enter(store, note).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_few_entries_and_they_count_all_of_it() {
        let mut recent = RecentEntries::default();
        let entries: Vec<_> = (0..100_000).filter_map(|_| recent.admit(None, "same".into(), 0)).collect();
        assert_eq!(entries, [0, 0, 0, 6, 89, 899, 8_999, 89_999]);
        assert_eq!(recent.admit(None, "same".into(), REPEAT_INTERVAL - 1), None);
        assert_eq!(recent.admit(None, "same".into(), REPEAT_INTERVAL), Some(1));
    }

    #[test]
    fn many_kinds_of_refusal_share_one_count() {
        let mut recent = RecentEntries::default();
        let entries = (0..3 * MAX_KINDS).filter_map(|kind| recent.admit(None, kind.to_string(), 0)).count();
        assert_eq!((entries, recent.refusals.len()), (MAX_KINDS + 6, MAX_KINDS + 1));
    }
}

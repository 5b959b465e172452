//! Reading and verifying the audit log. Only officers and auditors may read entries, but anyone who can open the token file may
//! verify it.
//!
//! The log also tells whether an administrative request was executed, after a service has lost its memory of it.

use crate::audit::chain::{AuditChainReport, ChainVerifier};
use crate::audit::request::REQUEST_ID_DETAIL;
use crate::audit::{AuditEntry, AuditPrincipal, AuditProcess, AuditTip, Event, hash_line};
use crate::audit_log::entries::for_each_line;
use crate::audit_log::{WriteAuditLog, audit_key_seed};
use crate::records::user::ReadUsers;
use crate::transaction::WriteDurability;
use crate::{Access, Token, policy};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_store::{BodyKey, ReadRecords, RecordKind, Store};

/// Criteria for selecting audit entries. A field that is `None` matches everything.
#[derive(Clone, Debug, Default)]
pub struct AuditFilter {
    /// The earliest time to include, in the entries' format (RFC 3339, UTC).
    pub since: Option<String>,
    /// Selects only entries with this event name.
    pub event: Option<String>,
    /// Selects only entries in which this user is the actor or the affected user.
    pub user: Option<AuditUserFilter>,
    /// Selects only entries that mention the object with this id.
    pub object: Option<String>,
    /// Selects only the entries of the administrative request with this id.
    pub request: Option<String>,
}

/// The users that a name or id refers to. Users can be renamed, so entries are matched by id.
#[derive(Clone, Debug, Default)]
pub struct AuditUserFilter {
    pub name: String,
    pub ids: BTreeSet<String>,
}

impl AuditUserFilter {
    /// Returns whether the user named in an audit entry matches this filter. An entry for an unknown user name has no
    /// user id, and is matched by name.
    pub fn matches(&self, person: &AuditPrincipal) -> bool {
        self.ids.contains(&person.id) || person.id.is_empty() && person.name == self.name
    }
}

impl AuditFilter {
    pub fn matches(&self, entry: &AuditEntry) -> bool {
        self.since.as_ref().is_none_or(|since| entry.time >= *since)
            && self.event.as_ref().is_none_or(|event| entry.event == *event)
            && self.user.as_ref().is_none_or(|user| entry.principals().any(|person| user.matches(person)))
            && self.request.as_ref().is_none_or(|id| entry.details.get(REQUEST_ID_DETAIL) == Some(id))
            && self.object.as_ref().is_none_or(|id| {
                entry.objects.contains(id) || entry.details.values().any(|detail| detail == id)
            })
    }
}

/// The result of verifying the whole audit log.
#[derive(Clone, Debug, Default)]
pub struct AuditVerification {
    pub chain_report: AuditChainReport,
    /// Whether the log contains the previously saved log tip that the caller passed in. `None` if the caller passed
    /// none.
    pub contains_remembered: Option<bool>,
}

impl Token {
    /// Passes the entries starting at sequence number `from` to `visit`, in order, until it returns false. Returns the
    /// sequence number to continue from. Fails with `UserNotLoggedIn` unless the caller may read the log, or `DeviceError`
    /// if an entry cannot be decrypted.
    pub fn read_audit_log(
        &self,
        access: Access<'_>,
        from: u64,
        mut visit: impl FnMut(AuditEntry, &[u8]) -> bool,
    ) -> Result<u64> {
        policy::may_manage(access, policy::Operation::ReadLog)?;
        let mut next = from.max(1);
        for_each_line(&*self.store()?, next, |sequence, line| {
            let entry = line.and_then(|line| Some((AuditEntry::parse(line)?, line)));
            let (entry, line) = entry.ok_or_else(|| {
                Error::DeviceError.because(format_args!("entry {sequence} of the audit log was altered"))
            })?;
            next = sequence + 1;
            Ok(visit(entry, line))
        })?;
        Ok(next)
    }

    /// Like [`Token::read_audit_log`], but skips the entries that cannot be read.
    pub fn read_intact_audit_entries(
        &self,
        access: Access<'_>,
        from: u64,
        mut visit: impl FnMut(AuditEntry, &[u8]) -> bool,
    ) -> Result<u64> {
        policy::may_manage(access, policy::Operation::ReadLog)?;
        let mut next = from.max(1);
        for_each_line(&*self.store()?, next, |sequence, line| {
            next = sequence + 1;
            Ok(line.and_then(|line| Some(visit(AuditEntry::parse(line)?, line))).unwrap_or(true))
        })?;
        Ok(next)
    }

    /// Returns the sequence numbers of the log's first and last entries. The range is empty if the log is.
    pub fn audit_log_range(&self) -> Result<RangeInclusive<u64>> {
        let store = self.store()?;
        let first = store.audit_lines(1, 1)?.first().map_or(1, |(sequence, _)| *sequence);
        Ok(first..=store.audit_log_end()?.last)
    }

    /// Resolves a user name or id to a filter for the audit log. If a user currently has the name, the filter matches
    /// that user, also under earlier names. Otherwise it matches every user who once had the name. Errors are as for
    /// [`Token::read_audit_log`].
    pub fn resolve_audit_user(&self, access: Access<'_>, name: &str) -> Result<AuditUserFilter> {
        policy::may_manage(access, policy::Operation::ReadLog)?;
        let mut named = AuditUserFilter { name: name.to_owned(), ids: BTreeSet::new() };
        if let Some(user) = self.store()?.user_named(name)? {
            named.ids.insert(user.header.id.to_string());
            return Ok(named);
        }
        self.read_audit_log(access, 1, |entry, _| {
            let had = entry.details.get("former").is_some_and(|former| former == name);
            let renamed = entry.user.iter().filter(|_| had && entry.event == Event::UserRenamed.name());
            let principals = entry.principals().filter(|person| person.name == name || person.id == name);
            named.ids.extend(principals.chain(renamed).map(|person| person.id.clone()));
            true
        })?;
        named.ids.remove("");
        Ok(named)
    }

    /// Appends a signed checkpoint that covers all audit entries so far, and returns its sequence number. Requires
    /// an officer or an auditor.
    pub fn create_audit_checkpoint(&self, access: Access<'_>) -> Result<u64> {
        policy::may_manage(access, policy::Operation::ReadLog)?;
        self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            change.append_checkpoint(access.login)?;
            Ok(change.audit_tip().sequence)
        })
    }

    /// Returns the Ed25519 public key (32 bytes) for verifying checkpoints, or `None` if this host has joined a cluster
    /// but not yet received the token's metadata record.
    pub fn audit_key(&self) -> Result<Option<[u8; 32]>> {
        load_audit_public_key(&*self.store()?)
    }

    /// Returns whether this host has joined a cluster, and has not yet received the token's metadata record.
    pub fn awaits_first_sync(&self) -> bool {
        self.audit_key().inspect_err(Error::log) == Ok(None)
    }

    /// Verifies the audit log's whole hash chain, and checks its last entry against the tip (sequence number and hash)
    /// recorded in the token file. `remembered` is an earlier tip, stored elsewhere, that the log must contain.
    pub fn verify_audit_log(&self, remembered: Option<AuditTip>) -> Result<AuditVerification> {
        self.verify_audit_log_with_pauses(remembered, &mut || {})
    }

    /// Calls `pause` now and then, while no transaction is open.
    pub(crate) fn verify_audit_log_with_pauses(
        &self,
        remembered: Option<AuditTip>,
        pause: &mut dyn FnMut(),
    ) -> Result<AuditVerification> {
        let store = self.store()?;
        let log = store.audit_log_end()?;
        let mut chain =
            ChainVerifier::for_complete_log(store.token_id().to_string(), load_audit_public_key(&store)?);
        let mut contains_remembered = remembered.map(|tip| tip == AuditTip::default());
        // Entries that are appended while this verification runs are not checked.
        let end = log.tip.sequence.max(log.last);
        for_each_line(&store, 1, |sequence, line| {
            if sequence % ENTRIES_PER_READ == 0 {
                pause();
            }
            match line {
                _ if sequence > end => return Ok(false),
                Some(line) => {
                    chain.verify_line(line);
                    contains_remembered = contains_remembered
                        .map(|is_found| is_found || matches_saved_log_tip(sequence, line, remembered));
                }
                None => chain.record_unreadable(sequence),
            }
            Ok(true)
        })?;
        Ok(AuditVerification { chain_report: chain.finish(Some(log.tip)), contains_remembered })
    }

    /// Searches the end of the audit log for the act of a request that the calling client made within the last hour.
    /// `recent` has what earlier searches of this token's log have read.
    pub fn trace_request(&self, id: Id, recent: &mut RecentRequests) -> Result<RequestTrace> {
        recent.catch_up(&*self.store()?)?;
        let AuditProcess { client, account, .. } = AuditProcess::caller();
        Ok(if recent.executed.contains_key(&(id.to_string(), client, account)) {
            RequestTrace::Found
        } else if recent.incomplete_until.is_none_or(is_too_old) {
            RequestTrace::Absent
        } else {
            RequestTrace::Inconclusive
        })
    }
}

fn load_audit_public_key(store: &Store) -> Result<Option<[u8; 32]>> {
    let Some(record) = store.load(RecordKind::Token, store.token_id())? else { return Ok(None) };
    let seed = audit_key_seed(&Object::decode(&store.decrypt_body(&record, BodyKey::Seal)?)?)?;
    Ok(Some(PrivateKey::new(&seed)?.public()))
}

/// Returns whether `remembered`, a previously saved tip (last sequence number and hash) of the audit log, identifies
/// the entry `line` or the entry just before it.
pub(crate) fn matches_saved_log_tip(sequence: u64, line: &[u8], remembered: Option<AuditTip>) -> bool {
    let here = AuditTip { sequence, hash: hash_line(line) };
    let before = AuditEntry::parse(line).and_then(|entry| {
        let previous = strongroom_base::format::from_hex(&entry.previous)?.try_into().ok()?;
        Some(AuditTip { sequence: sequence.checked_sub(1)?, hash: previous })
    });
    remembered.is_some_and(|tip| tip == here || Some(tip) == before)
}

/// A command asks for an outcome within minutes, so the search ends at entries of this age.
const MAX_REQUEST_AGE: Duration = Duration::from_secs(60 * 60);
const ENTRIES_PER_READ: u64 = 1000;
/// Bounds the work of one search on a host that audits many uses of keys.
const MAX_READS: usize = 50;
/// Bounds the memory of [`RecentRequests`]. One search cannot find more.
const MAX_KEPT_REQUESTS: usize = MAX_READS * ENTRIES_PER_READ as usize;

/// What the audit log says about a recent request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestTrace {
    /// The act was committed on this host.
    Found,
    Absent,
    /// The act's entry may be among those that were pruned, are unreadable, or are too many to search.
    Inconclusive,
}

/// A request's id, and the client and the account that made it.
type RequestKey = (String, Option<String>, Option<u32>);

/// The requests at the end of one audit log. A question needs no login, so it reads only the entries that no earlier one has.
#[derive(Default)]
pub struct RecentRequests {
    /// The number and the text of the newest entry that was read.
    newest: Option<(u64, Option<Vec<u8>>)>,
    /// When each request was executed.
    executed: BTreeMap<RequestKey, SystemTime>,
    /// Requests up to this time may be missing.
    incomplete_until: Option<SystemTime>,
}

impl RecentRequests {
    /// Returns the number of the last entry that need not be read. Forgets everything if the log was replaced or pruned.
    fn resume(&mut self, store: &Store) -> Result<u64> {
        // The clock may be ahead now, so remember up to when requests were dropped.
        let dropped = self.executed.extract_if(.., |_, time| is_too_old(*time)).map(|(_, time)| time).max();
        self.incomplete_until = self.incomplete_until.max(dropped);
        match &self.newest {
            Some((sequence, line))
                if self.executed.len() <= MAX_KEPT_REQUESTS
                    && read_line(store, *sequence)? == *line
                    && line.is_some() =>
            {
                Ok(*sequence)
            }
            _ => {
                *self = RecentRequests::default();
                Ok(0)
            }
        }
    }

    /// Reads the new entries, from the newest one back to a known one, an old one or a gap.
    fn catch_up(&mut self, store: &Store) -> Result<()> {
        let (known, tip) = (self.resume(store)?, store.audit_log_end()?.tip.sequence);
        let newest = Some((tip, read_line(store, tip)?));
        let (mut unread, mut reached) = (tip, SystemTime::now());
        'search: for _ in 0..MAX_READS {
            // The age counts only after a whole read, because a host's clock may have been behind for a few entries.
            if unread <= known || is_too_old(reached) {
                break;
            }
            let mut start = unread.saturating_sub(ENTRIES_PER_READ).max(known) + 1;
            let lines = loop {
                let lines = store.audit_lines(start, (unread + 1 - start) as usize)?;
                // Long lines end a read early, and the newest ones are needed first.
                match lines.last() {
                    Some((last, _)) if *last < unread => start = last + 1,
                    _ => break lines,
                }
            };
            let mut entries = lines.iter().rev().filter_map(|(_, line)| AuditEntry::parse(line.as_deref()?));
            while unread >= start {
                let Some(entry) = entries.find(|entry| entry.sequence <= unread) else { break 'search };
                let time = humantime::parse_rfc3339(&entry.time).unwrap_or(reached);
                if entry.sequence != unread {
                    break 'search;
                }
                if let Some(id) = entry.details.get(REQUEST_ID_DETAIL) {
                    self.executed.insert((id.clone(), entry.process.client, entry.process.account), time);
                }
                (unread, reached) = (unread - 1, time);
            }
        }
        if unread > known {
            self.incomplete_until = self.incomplete_until.max(Some(reached));
        }
        self.newest = newest;
        Ok(())
    }
}

fn read_line(store: &Store, sequence: u64) -> Result<Option<Vec<u8>>> {
    let line = store.audit_lines(sequence, 1)?.pop().filter(|(found, _)| *found == sequence);
    Ok(line.and_then(|(_, line)| line).map(|line| line.to_vec()))
}

fn is_too_old(time: SystemTime) -> bool {
    time.elapsed().is_ok_and(|age| age > MAX_REQUEST_AGE)
}

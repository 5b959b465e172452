//! Finds out from the audit log whether an administrative request was executed, after a service has lost its memory of it.

use crate::Token;
use crate::audit::request::REQUEST_ID_DETAIL;
use crate::audit::{AuditEntry, AuditProcess};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::Store;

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
            let start = unread.saturating_sub(ENTRIES_PER_READ).max(known) + 1;
            let lines = store.audit_lines(start, (unread + 1 - start) as usize)?;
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

impl Token {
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

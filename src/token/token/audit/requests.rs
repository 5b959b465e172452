//! Finds out from the audit log whether an administrative request was executed, after a service has lost its memory of it.

use crate::audit::request::REQUEST_ID_DETAIL;
use crate::audit::{AuditEntry, AuditProcess};
use crate::token::Token;
use std::time::Duration;
use strongroom_base::error::Result;
use strongroom_model::Id;

/// A command asks for an outcome within minutes, so the search ends at entries of this age.
const MAX_REQUEST_AGE: Duration = Duration::from_secs(60 * 60);
const ENTRIES_PER_READ: u64 = 1000;
/// Bounds the work that one question causes on a host that audits many uses of keys.
const MAX_READS: usize = 50;

/// What the audit log says about a recent request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestTrace {
    /// The act was committed on this host.
    Found,
    Absent,
    /// The act's entry may be among those that were pruned, are unreadable, or are too many to search.
    Inconclusive,
}

impl Token {
    /// Searches the end of the audit log for the act of a request that the calling client made within the last hour.
    pub fn trace_request(&self, id: Id) -> Result<RequestTrace> {
        let (store, id, caller) = (self.store()?, id.to_string(), AuditProcess::caller());
        let is_the_act = |entry: &AuditEntry| {
            entry.details.get(REQUEST_ID_DETAIL) == Some(&id)
                && (&entry.process.client, entry.process.account) == (&caller.client, caller.account)
        };
        let mut end = store.audit_log_end()?.tip.sequence + 1;
        for _ in 0..MAX_READS {
            let start = end.saturating_sub(ENTRIES_PER_READ).max(1);
            let lines = store.audit_lines(start, (end - start) as usize)?;
            let entries = lines.iter().filter(|(sequence, _)| *sequence < end);
            let entries: Vec<_> =
                entries.filter_map(|(_, line)| AuditEntry::parse(line.as_deref()?)).collect();
            if entries.iter().any(is_the_act) {
                return Ok(RequestTrace::Found);
            }
            let without_gap = entries.iter().rev().zip((start..end).rev());
            let without_gap = without_gap.take_while(|(entry, sequence)| entry.sequence == *sequence);
            match without_gap.last() {
                Some((oldest, sequence)) if sequence == 1 || is_too_old(oldest) => {
                    return Ok(RequestTrace::Absent);
                }
                Some((_, sequence)) if sequence == start => end = start,
                _ => break,
            }
        }
        Ok(RequestTrace::Inconclusive)
    }
}

fn is_too_old(entry: &AuditEntry) -> bool {
    let age = humantime::parse_rfc3339(&entry.time).ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age > MAX_REQUEST_AGE)
}

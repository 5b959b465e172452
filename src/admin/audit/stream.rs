//! Sends audit entries in chunks, in constant memory: for `audit list`, `follow` and `export`.

use crate::{Execute, Failure, Host, failure};
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_model::audit::AuditEntry;
use strongroom_protocol::admin::requests::audit::{
    AuditSelection, ExportAuditLog, ExportedEntries, FollowAuditLog, ListAuditEntries,
};
use strongroom_token::{Access, AuditFilter, AuditUserFilter};

const CHUNK_LENGTH: usize = 64 << 10;
/// How often `audit follow` looks for new entries.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time without a chunk. Only sending finds out that the reader has gone or has lost its right.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

impl Execute<ListAuditEntries> for Host<'_> {
    fn execute(&mut self, request: ListAuditEntries) -> Result<(), Failure> {
        let filter = build_filter(self, request.selection)?;
        let log = self.token.audit_log_range().map_err(build_read_error)?;
        let (mut stream, mut namesakes, mut has_match) = (EntryStream::new(self), BTreeSet::new(), false);
        let mut select = |entry: &AuditEntry| {
            namesakes.extend(filter.user.as_ref().and_then(|named| find_namesake(named, entry)));
            let is_match = filter.matches(entry);
            has_match |= is_match;
            is_match
        };
        match request.last {
            Some(count) => stream.send_newest(log, count, select)?,
            None => stream.send_selected(1..=u64::MAX, &mut select).map(drop)?,
        }
        if !has_match && let Some(user) = filter.user.as_ref().filter(|user| user.ids.is_empty()) {
            self.notice(format!("Neither the token nor its audit log has a user {}.", user.name));
        }
        if !has_match && filter.object.as_ref().is_some_and(|id| Id::parse(id.as_bytes()).is_none()) {
            self.notice("--object takes the ID that `strongroom key info` shows, not a label.".into());
        }
        let name = filter.user.map(|named| named.name).unwrap_or_default();
        for id in namesakes {
            self.notice(format!(
                "Another user was previously named {name}: `strongroom audit list --about {id}` shows that user's entries."
            ));
        }
        Ok(())
    }
}

impl Execute<FollowAuditLog> for Host<'_> {
    fn execute(&mut self, request: FollowAuditLog) -> Result<(), Failure> {
        let end = *self.token.audit_log_range().map_err(build_read_error)?.end();
        let filter = build_filter(self, request.selection)?;
        let mut next = if filter.since.is_some() { 1 } else { end + 1 };
        let mut stream = EntryStream::new(self);
        // The first chunk tells the service that this request will not end by itself.
        stream.flush()?;
        loop {
            next = stream.send_selected(next..=u64::MAX, |entry| filter.matches(entry))?;
            stream.keep_alive()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Execute<ExportAuditLog> for Host<'_> {
    fn execute(&mut self, request: ExportAuditLog) -> Result<ExportedEntries, Failure> {
        check_export_start(self, request.from)?;
        // The export ends at its checkpoint, because entries that are recorded meanwhile are not signed.
        let (end, token) = (sign_log(self)?, self.token);
        let find_start = || token.audit_log_range().map(|log| *log.start()).map_err(build_read_error);
        let (start, mut sent) = (find_start()?, ExportedEntries::default());
        let skips_damage = request.partial == Some(true);
        if skips_damage {
            let faults = token.verify_audit_log(None).map_err(build_read_error)?.chain_report.faults;
            faults
                .iter()
                .for_each(|fault| self.notice(format!("Warning: the audit log is damaged: {fault}.")));
        }
        EntryStream { skips_damage, ..EntryStream::new(self) }.send_selected(
            request.from..=end,
            |entry| {
                if sent.entries == 0 {
                    sent.first = entry.sequence;
                }
                (sent.entries, sent.last) = (sent.entries + 1, entry.sequence);
                true
            },
        )?;
        // Any other cause of missing entries is tampering, and the export is evidence of it.
        let expected = end.saturating_add(1).saturating_sub(request.from.max(start));
        if sent.entries < expected && find_start()? > start {
            return Err(Failure::new("The audit log was pruned meanwhile; the export is not complete.")
                .hint("run the command again."));
        }
        Ok(sent)
    }
}

/// Fails if the log does not reach the entry before `from`, and warns if entries from there on were pruned.
fn check_export_start(host: &Host<'_>, from: u64) -> Result<(), Failure> {
    let (first, last) = host.token.audit_log_range().map_err(build_read_error)?.into_inner();
    if from > last.saturating_add(1) {
        return Err(failure!(
            "The audit log ends with entry {last}, before entry {from}; nothing was exported."
        )
        .because("The number may be another host's, or this token was rolled back or replaced.")
        .hint("keep the earlier exports, and export this log without --from."));
    } else if (2..first).contains(&from) {
        host.notice(format!("Warning: the entries before {first} were pruned, so the export begins there."));
    }
    Ok(())
}

/// Appends a checkpoint if the token's file can be written. Returns the sequence number of the last entry.
fn sign_log(host: &Host<'_>) -> Result<u64, Failure> {
    match host.token.create_audit_checkpoint(host.access()) {
        Ok(checkpoint) => Ok(checkpoint),
        Err(error) if error == Error::TokenWriteProtected => {
            error.log();
            host.notice("the token's file cannot be written: the end of this export is not signed".into());
            Ok(*host.token.audit_log_range().map_err(build_read_error)?.end())
        }
        Err(error) => Err(failure!("The audit log cannot be signed ({error}); nothing was exported.")
            .hint(error.remedy())
            .caused_by(error)),
    }
}

fn build_filter(host: &Host<'_>, selection: AuditSelection) -> Result<AuditFilter, Failure> {
    let AuditSelection { since, event, about, object, request } = selection;
    let user = about.map(|name| host.token.resolve_audit_user(host.access(), &name)).transpose();
    Ok(AuditFilter { since, event, user: user.map_err(build_read_error)?, object, request })
}

/// Returns the id of another account in this entry that has the same name as the user in the filter.
fn find_namesake(named: &AuditUserFilter, entry: &AuditEntry) -> Option<String> {
    let namesake = entry.principals().find(|person| person.name == named.name && !named.matches(person));
    namesake.map(|person| person.id.clone())
}

fn build_read_error(error: Error) -> Failure {
    error.explain(|code| {
        failure!("The rest of the audit log cannot be read ({code}).")
            .hint("run `strongroom audit verify` to find out what is wrong with the audit log. `strongroom audit export --partial` writes all readable entries.")
    })
}

/// Collects lines into chunks.
struct EntryStream<'a, 'host> {
    host: &'a mut Host<'host>,
    pending: Vec<u8>,
    last_sent: Instant,
    skips_damage: bool,
}

impl<'a, 'host> EntryStream<'a, 'host> {
    fn new(host: &'a mut Host<'host>) -> Self {
        EntryStream { host, pending: Vec::new(), last_sent: Instant::now(), skips_damage: false }
    }

    /// Sends the entries in `range` that `select` accepts. Returns the number after the last entry that was read. If an
    /// entry is damaged, those before it are still sent.
    fn send_selected(
        &mut self,
        range: RangeInclusive<u64>,
        mut select: impl FnMut(&AuditEntry) -> bool,
    ) -> Result<u64, Failure> {
        if range.is_empty() {
            return Ok(*range.start());
        }
        let (token, login, mut sent) = (self.host.token, self.host.login.clone(), Ok(()));
        let access = Access { login: login.as_ref(), write: true, session: self.host.session };
        let skips_damage = self.skips_damage;
        let visit = |entry: AuditEntry, line: &[u8]| {
            if entry.sequence <= *range.end() && select(&entry) {
                self.pending.extend_from_slice(line);
                self.pending.push(b'\n');
            }
            sent = if self.pending.len() >= CHUNK_LENGTH { self.flush() } else { self.keep_alive() };
            sent.is_ok() && entry.sequence < *range.end()
        };
        let read = match skips_damage {
            true => token.read_intact_audit_entries(access, *range.start(), visit),
            false => token.read_audit_log(access, *range.start(), visit),
        };
        sent?;
        if !self.pending.is_empty() {
            self.flush()?;
        }
        read.map_err(build_read_error)
    }

    /// Sends the newest `count` entries of `log` that `select` accepts. It looks for them from the end, in windows that
    /// double in size, and keeps only their numbers. If it meets damage, it sends the newest ones before the first damage.
    fn send_newest(
        &mut self,
        log: RangeInclusive<u64>,
        count: usize,
        mut select: impl FnMut(&AuditEntry) -> bool,
    ) -> Result<(), Failure> {
        let (mut newest, mut end, mut length) = (VecDeque::new(), *log.end(), count.max(1) as u64);
        let read = loop {
            let start = end.saturating_sub(length - 1).max(*log.start());
            let (older, read) = self.find_newest(start..=end, count - newest.len(), &mut select);
            if read.is_err() {
                let (before_damage, read) = self.find_newest(1..=u64::MAX, count, &mut select);
                newest = before_damage;
                break read;
            }
            older.into_iter().rev().for_each(|sequence| newest.push_front(sequence));
            if newest.len() == count || start <= *log.start() {
                break read;
            }
            (end, length) = (start - 1, length.saturating_mul(2));
        };
        if let (Some(first), Some(last)) = (newest.front(), newest.back()) {
            self.send_selected(*first..=*last, select)?;
        }
        read
    }

    /// Returns the numbers of the last `count` entries of `range` that `select` accepts, as far as it can be read.
    fn find_newest(
        &mut self,
        range: RangeInclusive<u64>,
        count: usize,
        mut select: impl FnMut(&AuditEntry) -> bool,
    ) -> (VecDeque<u64>, Result<(), Failure>) {
        let mut newest = VecDeque::new();
        let read = self.send_selected(range, |entry| {
            newest.extend(select(entry).then_some(entry.sequence));
            if newest.len() > count {
                newest.pop_front();
            }
            false
        });
        (newest, read.map(drop))
    }

    fn keep_alive(&mut self) -> Result<(), Failure> {
        if self.last_sent.elapsed() >= KEEPALIVE_INTERVAL { self.flush() } else { Ok(()) }
    }

    /// Sends the pending lines, or else an empty chunk.
    fn flush(&mut self) -> Result<(), Failure> {
        if self.pending.is_empty() {
            self.host.send(&[])?;
        }
        // One line can be longer than the longest chunk.
        self.pending.chunks(2 * CHUNK_LENGTH).try_for_each(|chunk| self.host.send(chunk))?;
        self.pending.clear();
        self.last_sent = Instant::now();
        Ok(())
    }
}

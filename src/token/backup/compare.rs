//! Detects whether restoring a backup would lose changes, by comparing its audit log with the current token's. A
//! member's log lacks the changes of other members, so its records are compared too.

use super::contents::BackupReadState;
use crate::audit::{AuditEntry, AuditTip, Event, hash_line};
use crate::records::class::RecordClass;
use std::collections::{HashMap, VecDeque};
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_store::{
    AuditLine, ExportedRow, ReadRecords, RecordHeader, RecordKind, Store, WriteTransaction,
};

/// Number of entries of the current log to read at a time.
const LOG_BATCH_SIZE: usize = 1000;

/// Audit events that do not modify any data that a restore would overwrite.
const NON_MODIFYING_EVENTS: &[Event] = &[
    Event::Login,
    Event::LoginFailed,
    Event::AccessRefused,
    Event::Logout,
    Event::LoginsRepeated,
    Event::Wrap,
    Event::Use,
    Event::Backup,
    Event::BackupPruned,
    Event::ApplianceMade,
    Event::CloneApproved,
    Event::ReplicatedOut,
    Event::AuditPruned,
    Event::Checkpoint,
    Event::Drain,
    Event::ClusterRecovered,
    Event::Repaired,
    Event::RolledBack,
    // Client enrolments belong to the host, so a restore does not overwrite them.
    Event::ClientInvited,
    Event::ClientEnrolled,
    Event::ClientRevoked,
    // Seals (the ways to unlock the token file) belong to the file itself, so a restore does not overwrite them.
    Event::SealAdded,
    Event::SealRemoved,
    Event::SealRotated,
    // A restore keeps the token's approvers and quorum. Requests and openings belong to the host.
    Event::ApproverAdded,
    Event::ApproverReplaced,
    Event::ApproverRemoved,
    Event::QuorumChanged,
    Event::ApprovalRequested,
    Event::ApprovalGiven,
    Event::ApprovalRefused,
    Event::ApprovalCanceled,
    Event::ApprovalUsed,
    Event::KeyOpened,
    Event::KeyClosed,
    Event::Emergency,
];

/// Audit events that may be lost when the backup's audit log replaces the current one. None of them records a key use,
/// a failed attempt or an export.
const EVENTS_DISCARDABLE_ON_RESTORE: &[Event] = &[
    Event::Login,
    Event::Logout,
    Event::LoginsRepeated,
    // This event records the creation of a host identity, which every restore on a new host does.
    Event::ApplianceMade,
    Event::Checkpoint,
    // Losing a restore entry is acceptable, because the backup file that was restored still exists.
    Event::Restore,
    // These precede every restore that needs approval. The entry with its signatures is appended to the backup's log.
    Event::ApprovalRequested,
    Event::ApprovalGiven,
];

/// Compares a backup's audit log with the current one, row by row.
pub(crate) struct LogComparator<'a> {
    store: &'a Store,
    /// The tip (last sequence number and hash) of the current audit log when the comparison began.
    current_tip: AuditTip,
    read_ahead: VecDeque<AuditLine>,
    /// Sequence number of the last entry common to both logs.
    last_common_sequence: u64,
    first_in_backup: Option<u64>,
}

/// How the current token differs from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogComparison {
    /// The tip (last sequence number and hash) of the current token's audit log.
    pub(crate) current_tip: AuditTip,
    /// Whether the current log contains the backup's entire log.
    contains_backup_log: bool,
    /// Number of changes to the token since the backup. `first_change` has the sequence number and event of the
    /// earliest.
    changes: u64,
    first_change: Option<(u64, String)>,
    /// Whether all entries that are only in the current log may be discarded.
    is_discardable: bool,
}

impl<'a> LogComparator<'a> {
    pub(super) fn new(store: &'a Store) -> Result<LogComparator<'a>> {
        Ok(LogComparator {
            store,
            current_tip: store.audit_log_end()?.tip,
            read_ahead: VecDeque::new(),
            last_common_sequence: 0,
            first_in_backup: None,
        })
    }

    /// Processes the backup's next row.
    pub(crate) fn process_row(&mut self, reading: &BackupReadState, row: &ExportedRow) -> Result<()> {
        let ExportedRow::Line(sequence, _) = row else { return Ok(()) };
        self.first_in_backup.get_or_insert(*sequence);
        // Either log may have been pruned. Entries are hash-chained, so if one entry matches, all earlier ones did too.
        if *sequence <= self.current_tip.sequence {
            // A partial backup may lack entries.
            while self
                .read_ahead
                .pop_front_if(|(current_sequence, _)| *current_sequence < *sequence)
                .is_some()
            {}
            if self.read_ahead.is_empty() {
                self.read_ahead = self.store.audit_lines(*sequence, LOG_BATCH_SIZE)?.into();
            }
            if self.read_ahead.front().is_some_and(|(current_sequence, _)| current_sequence == sequence)
                && let Some((_, Some(line))) = self.read_ahead.pop_front()
                && hash_line(&line) == reading.check.verified_tip().hash
            {
                self.last_common_sequence = *sequence;
            }
        }
        Ok(())
    }

    /// Finishes comparing the two audit logs. `backup` is the last sequence number and hash of the backup's log.
    pub(super) fn finish(self, backup: AuditTip) -> Result<LogComparison> {
        let mut comparison = LogComparison {
            current_tip: self.current_tip,
            contains_backup_log: self.last_common_sequence == backup.sequence,
            changes: 0,
            first_change: None,
            // The backup may be of a copy whose log was pruned.
            is_discardable: self
                .store
                .audit_lines(0, 1)?
                .iter()
                .all(|(first, _)| Some(*first) >= self.first_in_backup),
        };
        if self.last_common_sequence == 0 && self.current_tip.sequence > 0 && backup.sequence > 0 {
            // The two logs have no entry in common: either one of them was pruned, or they are unrelated.
            comparison.changes += 1;
            comparison.is_discardable = false;
            comparison.first_change = Some((0, "no entry in common".into()));
        }
        let mut next = self.last_common_sequence + 1;
        while next <= self.current_tip.sequence {
            let lines = self.store.audit_lines(next, LOG_BATCH_SIZE)?;
            if lines.is_empty() {
                break;
            }
            for (sequence, line) in lines {
                next = sequence + 1;
                let entry = line.and_then(|line| AuditEntry::parse(&line));
                if entry.as_ref().is_some_and(|entry| is_full_restore_of(entry, &backup)) {
                    // This entry records an earlier full restore of the same backup, which already discarded all
                    // changes before it.
                    (comparison.changes, comparison.first_change) = (0, None);
                    continue;
                }
                // An unreadable entry could be any event, so it counts as a change.
                let event = entry.map_or("altered".into(), |entry| entry.event);
                let is_of = |events: &[Event]| events.iter().any(|known| known.name() == event);
                comparison.is_discardable &= is_of(EVENTS_DISCARDABLE_ON_RESTORE);
                if !is_of(NON_MODIFYING_EVENTS) {
                    comparison.changes += 1;
                    comparison.first_change.get_or_insert((sequence, event));
                }
            }
        }
        Ok(comparison)
    }
}

/// Returns whether `entry` records a full restore of the backup whose log tip is `backup`.
fn is_full_restore_of(entry: &AuditEntry, backup: &AuditTip) -> bool {
    let has_detail =
        |detail: &str, value: &str| entry.details.get(detail).is_some_and(|actual| actual == value);
    entry.event == Event::Restore.name()
        && has_detail("what", "whole")
        && has_detail("backup_sequence", &backup.sequence.to_string())
        && has_detail("backup_hash", &hex(&backup.hash))
}

impl LogComparison {
    /// Returns whether the backup's log should replace the current one: it has entries that the current log lacks, and
    /// only discardable entries would be lost.
    pub(crate) fn should_use_backup_log(&self) -> bool {
        !self.contains_backup_log && self.is_discardable
    }

    /// Returns whether this comparison of the audit logs is still up to date in the transaction `change`. Logins and
    /// key uses since the comparison do not invalidate it.
    pub(crate) fn is_still_valid(&self, change: &WriteTransaction<'_>) -> Result<bool> {
        let tip = change.audit_tip();
        if self.should_use_backup_log() || tip.sequence <= self.current_tip.sequence {
            return Ok(tip == self.current_tip);
        }
        for sequence in self.current_tip.sequence + 1..=tip.sequence {
            let entry = change.read_audit_line(sequence)?.and_then(|line| AuditEntry::parse(&line));
            if !entry
                .is_some_and(|entry| NON_MODIFYING_EVENTS.iter().any(|event| event.name() == entry.event))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a message that explains which changes the restore would discard, so that it needs `force`. Returns
    /// `None` if nothing would be lost.
    pub(crate) fn reason_to_require_force(&self) -> Option<String> {
        let (sequence, event) = self.first_change.as_ref()?;
        let what = match self.contains_backup_log {
            true => "the token is newer than this backup",
            false => "the token and this backup have diverged",
        };
        Some(format!(
            "{what}: changes that the restore would discard: {}; the first is entry {sequence} of the audit log \
             ({event})",
            self.changes
        ))
    }
}

/// The headers of a backup's records.
#[derive(Default)]
pub(super) struct RecordComparator(HashMap<Id, RecordHeader>);

impl RecordComparator {
    pub(super) fn process_row(&mut self, row: &ExportedRow) {
        if let ExportedRow::Record(row) = row {
            self.0.insert(row.record.header.id, row.record.header);
        }
    }

    /// Returns a message if users or objects were created, changed or deleted after the backup.
    pub(super) fn reason_to_require_force(&self, records: &impl ReadRecords) -> Result<Option<String>> {
        let mut newer = Vec::new();
        for kind in [RecordKind::User, RecordKind::Object, RecordKind::Gone] {
            newer.extend(records.list(kind)?.into_iter().filter(|header| self.is_newer(header)));
        }
        Ok(newer.first().map(|first| {
            format!(
                "the token is newer than this backup: users and objects whose changes the restore would discard: {}, \
                 such as {}",
                newer.len(),
                first.id
            )
        }))
    }

    fn is_newer(&self, present: &RecordHeader) -> bool {
        let is_user = |header: &RecordHeader| {
            matches!(RecordClass::of(header), RecordClass::User | RecordClass::Auditor)
        };
        let rank = |header: &RecordHeader| {
            // A failed login raises a user's version.
            let version = if is_user(header) { 0 } else { header.version };
            (header.restore_count(), header.kind == RecordKind::Gone, header.strictness(), version)
        };
        let is_compared = |header: &RecordHeader| match RecordClass::of(header) {
            RecordClass::User | RecordClass::Auditor | RecordClass::Object => true,
            RecordClass::Token
            | RecordClass::Restrictions
            | RecordClass::Registry
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry
            | RecordClass::Member
            | RecordClass::Epoch
            | RecordClass::Tombstone => false,
        };
        let then = self.0.get(&present.id);
        then.into_iter().chain([present]).any(is_compared) && Some(rank(present)) > then.map(rank)
    }
}

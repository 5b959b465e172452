//! Detects whether restoring a backup would lose changes, by comparing its audit log with the current token's. Every
//! change to a token is in the audit log.

use super::contents::Reading;
use crate::audit::{Entry, Event, Tip, hash};
use crate::store::{Change, Line, Row, Store};
use std::collections::VecDeque;
use strongroom_base::error::Result;
use strongroom_base::format::hex;

/// Number of entries of the current log to read at a time.
const BATCH: usize = 1000;

/// Events that change nothing that a restore would overwrite.
const HARMLESS: &[Event] = &[
    Event::Login,
    Event::LoginFailed,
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
    // Enrolled clients belong to the host, and survive a restore.
    Event::ClientInvited,
    Event::ClientEnrolled,
    Event::ClientRevoked,
    // Seals belong to the token file, and survive a restore.
    Event::SealAdded,
    Event::SealRemoved,
    Event::SealRotated,
];

/// Events that may be lost when the backup's log replaces the current one. None of them records a key use, a failed
/// attempt or an export.
const FORGETTABLE: &[Event] = &[
    Event::Login,
    Event::Logout,
    Event::LoginsRepeated,
    // A restore on a new host writes this entry.
    Event::ApplianceMade,
    Event::Checkpoint,
    // The restored backup files still exist.
    Event::Restore,
];

/// Compares a backup's audit log with the current one, row by row.
pub struct Comparing<'a> {
    store: &'a Store,
    /// The tip of the current log when the comparison began.
    present: Tip,
    ahead: VecDeque<Line>,
    /// Sequence number of the last entry common to both logs.
    common: u64,
}

/// How the current token differs from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The tip of the current log.
    pub present: Tip,
    /// Whether the current log contains the backup's entire log.
    follows: bool,
    /// Number of changes to the token since the backup. `first_change` has the sequence number and event of the
    /// earliest.
    changes: u64,
    first: Option<(u64, String)>,
    /// Whether all entries that are only in the current log may be discarded.
    forgettable: bool,
}

impl<'a> Comparing<'a> {
    pub fn new(store: &'a Store) -> Result<Comparing<'a>> {
        Ok(Comparing { store, present: store.log()?.tip, ahead: VecDeque::new(), common: 0 })
    }

    /// Processes the backup's next row.
    pub fn take(&mut self, reading: &Reading, row: &Row) -> Result<()> {
        let Row::Line(sequence, _) = row else { return Ok(()) };
        // Either log may have been pruned. Entries are hash-chained, so if one entry matches, all earlier ones did too.
        if *sequence <= self.present.sequence {
            if self.ahead.is_empty() {
                self.ahead = self.store.lines(*sequence, BATCH)?.into();
            }
            if self.ahead.front().is_some_and(|(there, _)| there == sequence)
                && let Some((_, Some(line))) = self.ahead.pop_front()
                && hash(&line) == reading.check.so_far().hash
            {
                self.common = *sequence;
            }
        }
        Ok(())
    }

    /// Finishes the comparison. `backup` is the tip of the backup's log.
    pub fn finish(self, backup: Tip) -> Result<Comparison> {
        let mut comparison = Comparison {
            present: self.present,
            follows: self.common == backup.sequence,
            changes: 0,
            first: None,
            forgettable: true,
        };
        if self.common == 0 && self.present.sequence > 0 && backup.sequence > 0 {
            // Either one of the logs was pruned, or they are unrelated.
            comparison.changes += 1;
            comparison.forgettable = false;
            comparison.first = Some((0, "no entry in common".into()));
        }
        let mut next = self.common + 1;
        while next <= self.present.sequence {
            let lines = self.store.lines(next, BATCH)?;
            if lines.is_empty() {
                break;
            }
            for (sequence, line) in lines {
                next = sequence + 1;
                let entry = line.and_then(|line| Entry::parse(&line));
                if entry.as_ref().is_some_and(|entry| restores(entry, &backup)) {
                    // This entry reset the token to this same backup, so earlier changes are already lost.
                    (comparison.changes, comparison.first) = (0, None);
                    continue;
                }
                // An unreadable entry could be any event, so it counts as a change.
                let event = entry.map_or("altered".into(), |entry| entry.event);
                let is_of = |events: &[Event]| events.iter().any(|known| known.name() == event);
                comparison.forgettable &= is_of(FORGETTABLE);
                if !is_of(HARMLESS) {
                    comparison.changes += 1;
                    comparison.first.get_or_insert((sequence, event));
                }
            }
        }
        Ok(comparison)
    }
}

/// Returns whether `entry` records a full restore of the backup whose log tip is `backup`.
fn restores(entry: &Entry, backup: &Tip) -> bool {
    let says = |detail: &str, value: &str| entry.details.get(detail).is_some_and(|said| said == value);
    entry.event == Event::Restore.name()
        && says("what", "whole")
        && says("backup_sequence", &backup.sequence.to_string())
        && says("backup_hash", &hex(&backup.hash))
}

impl Comparison {
    /// Returns whether the backup's log should replace the current one: it has entries that the current log lacks, and
    /// only discardable entries would be lost.
    pub fn takes_backups_log(&self) -> bool {
        !self.follows && self.forgettable
    }

    /// Returns whether the comparison is still valid in this transaction. Logins and key uses in the meantime do not
    /// invalidate it.
    pub fn holds_in(&self, change: &Change<'_>) -> Result<bool> {
        let tip = change.tip();
        if self.takes_backups_log() || tip.sequence <= self.present.sequence {
            return Ok(tip == self.present);
        }
        for sequence in self.present.sequence + 1..=tip.sequence {
            let entry = change.line(sequence)?.and_then(|line| Entry::parse(&line));
            if !entry.is_some_and(|entry| HARMLESS.iter().any(|event| event.name() == entry.event)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the reason why the restore needs `force`, if it does.
    pub fn objection(&self) -> Option<String> {
        let (sequence, event) = self.first.as_ref()?;
        let what = match self.follows {
            true => "the token is newer than this backup",
            false => "the token and this backup have diverged",
        };
        Some(format!(
            "{what}: changes since then, which would be lost: {}; the first is entry {sequence} of the audit log ({event})",
            self.changes
        ))
    }
}

//! Whether a backup is older than the present token. The audit log shows it, because it records every change of a
//! token.

use super::contents::Reading;
use crate::audit::{Entry, Event, Tip, hash};
use crate::store::{Change, Line, Row, Store};
use std::collections::VecDeque;
use strongroom_base::error::Result;
use strongroom_base::format::hex;

/// How many entries of the present log are read at once.
const BATCH: usize = 1000;

/// Events that change neither users nor objects, or nothing that a restore touches.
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
    // Clients stay with their hosts.
    Event::ClientInvited,
    Event::ClientEnrolled,
    Event::ClientRevoked,
    // The seals belong to the file, and stay.
    Event::SealAdded,
    Event::SealRemoved,
    Event::SealRotated,
];

/// Events that may be missing in the log that goes on. They record no use of a key, no failed attempt and nothing that
/// left the token.
const FORGETTABLE: &[Event] = &[
    Event::Login,
    Event::Logout,
    Event::LoginsRepeated,
    // A restore on a new host makes this entry.
    Event::ApplianceMade,
    Event::Checkpoint,
    // The backups that were restored are still there.
    Event::Restore,
];

/// Reads a backup's log beside the present one, and compares them.
pub struct Comparing<'a> {
    store: &'a Store,
    /// Where the present log ended when the comparison began.
    present: Tip,
    ahead: VecDeque<Line>,
    /// The number of the last entry that both logs have.
    common: u64,
}

/// How the present token differs from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The end of the present log.
    pub present: Tip,
    /// The present log contains the whole log of the backup.
    follows: bool,
    /// What changed in the present token since the backup: how many changes, and the first of them.
    changes: u64,
    first: Option<(u64, String)>,
    /// None of the entries that only the present log has must be kept.
    forgettable: bool,
}

impl<'a> Comparing<'a> {
    pub fn new(store: &'a Store) -> Result<Comparing<'a>> {
        Ok(Comparing { store, present: store.log()?.tip, ahead: VecDeque::new(), common: 0 })
    }

    /// Takes the backup's next row.
    pub fn take(&mut self, reading: &Reading, row: &Row) -> Result<()> {
        let Row::Line(sequence, _) = row else { return Ok(()) };
        // Either log may begin later than the other. Each entry has the hash of the one before: where one is the same,
        // all before it were.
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

    /// Ends the comparison. `backup` is the end of the backup's log.
    pub fn finish(self, backup: Tip) -> Result<Comparison> {
        let mut comparison = Comparison {
            present: self.present,
            follows: self.common == backup.sequence,
            changes: 0,
            first: None,
            forgettable: true,
        };
        if self.common == 0 && self.present.sequence > 0 && backup.sequence > 0 {
            // Old entries were removed from one of them, or it is another log.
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
                    // Since then the token is as this backup has it. What changed before is lost already.
                    (comparison.changes, comparison.first) = (0, None);
                    continue;
                }
                // An entry that nobody can read may have been anything.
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

/// Tells if an entry records that this backup was restored as a whole. `backup` is the end of the backup's log.
fn restores(entry: &Entry, backup: &Tip) -> bool {
    let says = |detail: &str, value: &str| entry.details.get(detail).is_some_and(|said| said == value);
    entry.event == Event::Restore.name()
        && says("what", "whole")
        && says("backup_sequence", &backup.sequence.to_string())
        && says("backup_hash", &hex(&backup.hash))
}

impl Comparison {
    /// Whether the backup's log should go on: it has what happened since, and the present one does not.
    pub fn takes_backups_log(&self) -> bool {
        !self.follows && self.forgettable
    }

    /// Whether the comparison still holds in this transaction. Programs may have logged in and used keys meanwhile.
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

    /// Why the restore needs force, if it does.
    pub fn objection(&self) -> Option<String> {
        let (sequence, event) = self.first.as_ref()?;
        let what = match self.follows {
            true => "the token is newer than this backup",
            false => "the token and this backup went apart",
        };
        Some(format!(
            "{what}: changes since then, which would be lost: {}; the first is entry {sequence} of the audit log ({event})",
            self.changes
        ))
    }
}

//! Pruning of old audit entries, which is allowed only once they have been exported.

use crate::audit::chain::check_export;
use crate::audit::{Entry, Event, Note, Tip, hash};
use crate::store::{Change, Store};
use crate::token::audit::read::public_key;
use crate::token::records::login::still_good;
use crate::token::transaction::Durable;
use crate::token::{Access, Token, policy};
use std::io::BufRead;
use strongroom_base::error::{Error, Result};

/// The result of pruning the audit log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    pub removed: u64,
    /// The sequence number of the first remaining entry: a checkpoint, whose signature covers all earlier entries.
    pub first: u64,
}

fn refused(why: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(format_args!("nothing was removed: {why}"))
}

impl Token {
    /// Prunes the entries before the last checkpoint that is older than `before` (RFC 3339, UTC). Officers only.
    /// Returns `ActionProhibited` unless `export` contains all of them, is signed by this token, and ends with an entry
    /// of this log. The pruning is itself recorded, which tells `audit_verify` where the log may start.
    pub fn audit_prune(&self, access: Access<'_>, before: &str, export: impl BufRead) -> Result<Pruned> {
        policy::may_manage(access, policy::Operation::PruneLog)?;
        let store = self.store()?;
        let key = public_key(&store)?
            .ok_or_else(|| refused("this host has not read the token's own record yet"))?;
        let found = check_export(export, key);
        let found = found.map_err(|error| refused(format_args!("the export cannot be read: {error}")))?;
        if let Some(fault) = found.faults.first() {
            return Err(refused(format_args!("the export failed verification: {fault}")));
        }
        let verified = self.audit_verify(Some(found.tip))?;
        if let Some(fault) = verified.found.faults.first() {
            return Err(refused(format_args!("the log failed verification: {fault}")));
        }
        if verified.holds != Some(true) {
            return Err(refused("the export does not end with an entry of this log"));
        }
        let present = verified.found.first;
        if found.first == 0 || found.first > present {
            return Err(refused(format_args!(
                "the export begins after entry {present}, the log's first one"
            )));
        }
        let checkpoint = |exported| -> Result<Option<Tip>> {
            Ok(checkpoint_before(&store, before, exported)?.filter(|first| first.sequence > present))
        };
        let Some(first) = checkpoint(found.tip.sequence)? else {
            return Err(refused(match checkpoint(u64::MAX)? {
                Some(_) => "the export ends too early; export the log again",
                None => {
                    "nothing is old enough: the log can only be pruned at a checkpoint from before that time"
                }
            }));
        };
        self.remove_exported(access, &store, before, first, found.tip)
    }

    /// Deletes all entries before the checkpoint `first`. `exported` is the end of the export. Returns `FunctionFailed`
    /// if a restore has replaced the log since the export was verified.
    pub(in crate::token) fn remove_exported(
        &self,
        access: Access<'_>,
        store: &Store,
        before: &str,
        first: Tip,
        exported: Tip,
    ) -> Result<Pruned> {
        let upto = first.sequence - 1;
        self.write(store, Durable::OnDisk, |change| {
            still_good(change, access.login.ok_or(Error::UserNotLoggedIn)?)?;
            if !still_holds(change, first, exported)? {
                let why = "nothing was removed: the log was replaced meanwhile; export it again";
                return Err(Error::FunctionFailed.because(why));
            }
            let removed = change.remove_lines(upto)?;
            let note = Note::of(Event::AuditPruned).detail("upto", upto).detail("before", before);
            change.audit(access.login, note.detail("exported", exported.sequence))?;
            Ok(Pruned { removed, first: first.sequence })
        })
    }
}

/// Returns whether the log still contains this checkpoint and the end of the export. Because of the hash chain, all
/// earlier entries are then the ones that were verified.
fn still_holds(change: &Change<'_>, first: Tip, exported: Tip) -> Result<bool> {
    if change.line(first.sequence)?.is_none_or(|line| hash(&line) != first.hash) {
        return Ok(false);
    }
    for sequence in [exported.sequence, exported.sequence + 1] {
        if change.line(sequence)?.is_some_and(|line| follows(sequence, &line, Some(exported))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the last checkpoint older than `before` whose preceding entries are all in the export, which ends at
/// `exported`. The log must already have been verified.
fn checkpoint_before(store: &Store, before: &str, exported: u64) -> Result<Option<Tip>> {
    let (mut next, mut last) = (1, None);
    loop {
        let lines = store.lines(next, super::read::BATCH)?;
        if lines.is_empty() {
            return Ok(last);
        }
        for (sequence, line) in lines {
            let entry = line.as_deref().and_then(|line| Some((Entry::parse(line)?, line)));
            let (entry, line) = entry.ok_or_else(|| refused(format_args!("entry {sequence} was altered")))?;
            if *entry.time >= *before || sequence - 1 > exported {
                return Ok(last);
            }
            if entry.event == Event::Checkpoint.name() {
                last = Some(Tip { sequence, hash: hash(line) });
            }
            next = sequence + 1;
        }
    }
}

/// Returns whether the `remembered` end of the log is this entry or its predecessor.
pub(in crate::token) fn follows(sequence: u64, line: &[u8], remembered: Option<Tip>) -> bool {
    let here = Tip { sequence, hash: hash(line) };
    let before = Entry::parse(line).and_then(|entry| {
        let previous = strongroom_base::format::from_hex(&entry.previous)?.try_into().ok()?;
        Some(Tip { sequence: sequence.checked_sub(1)?, hash: previous })
    });
    remembered.is_some_and(|tip| tip == here || Some(tip) == before)
}

//! Removes old entries from the log when an export has them.

use crate::audit::chain::check_export;
use crate::audit::{Entry, Event, Note, Tip, hash};
use crate::store::{Change, Store};
use crate::token::audit::read::public_key;
use crate::token::records::login::still_good;
use crate::token::transaction::Durable;
use crate::token::{Access, Token, policy};
use std::io::BufRead;
use strongroom_base::error::{Error, Result};

/// The result of a removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    pub removed: u64,
    /// The first entry that is left: a checkpoint, whose signature covers all entries before it.
    pub first: u64,
}

fn refused(why: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(format_args!("nothing was removed: {why}"))
}

impl Token {
    /// An officer removes the entries from before a time (RFC 3339, UTC), up to the last checkpoint before that time.
    /// `ActionProhibited` unless the export has them all, is signed by this token and ends with an entry of this very
    /// log. The removal is recorded: this is how `audit_verify` knows where the log may begin.
    pub fn audit_prune(&self, access: Access<'_>, before: &str, export: impl BufRead) -> Result<Pruned> {
        policy::may_manage(access, policy::Operation::PruneLog)?;
        let store = self.store()?;
        let key = public_key(&store)?
            .ok_or_else(|| refused("this host has not read the token's own record yet"))?;
        let found = check_export(export, key);
        let found = found.map_err(|error| refused(format_args!("the export cannot be read: {error}")))?;
        if let Some(fault) = found.faults.first() {
            return Err(refused(format_args!("the export is not whole: {fault}")));
        }
        let verified = self.audit_verify(Some(found.tip))?;
        if let Some(fault) = verified.found.faults.first() {
            return Err(refused(format_args!("the log is not whole: {fault}")));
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
                    "nothing is old enough, for the log is cut only at a checkpoint from before that time"
                }
            }));
        };
        self.remove_exported(access, &store, before, first, found.tip)
    }

    /// Removes all entries before the checkpoint `first`. `exported` is the end of the export. `FunctionFailed` when a
    /// restore put another log there since the export was verified.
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

/// Whether the log still has this checkpoint, and still goes on from the export's end. Each entry has the hash of the
/// one before, so all entries before these two are those that were verified.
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

/// The last checkpoint before a time, if the export, which ends with entry `exported`, has all entries before it. The log
/// was verified already.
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

/// Whether the end that somebody remembers is this entry of the log, or the one before it.
pub(in crate::token) fn follows(sequence: u64, line: &[u8], remembered: Option<Tip>) -> bool {
    let here = Tip { sequence, hash: hash(line) };
    let before = Entry::parse(line).and_then(|entry| {
        let previous = strongroom_base::format::from_hex(&entry.previous)?.try_into().ok()?;
        Some(Tip { sequence: sequence.checked_sub(1)?, hash: previous })
    });
    remembered.is_some_and(|tip| tip == here || Some(tip) == before)
}

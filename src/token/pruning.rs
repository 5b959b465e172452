//! Pruning of old audit entries, which is allowed only once they have been exported.

use crate::audit::{AuditEntry, AuditTip, Event, PendingAuditEntry, hash_line};
use crate::audit_log::entries::for_each_line;
use crate::audit_log::read::matches_saved_log_tip;
use crate::audit_log::{WriteAuditLog, with_membership};
use crate::log_migration::Migration;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::transaction::WriteDurability;
use crate::{Access, Token, policy};
use strongroom_base::error::{Error, Result};
use strongroom_model::approval::acts;
use strongroom_model::audit::{ExportProof, build_prune_error};
use strongroom_store::{KnownDamage, Store, WriteTransaction};

/// The result of pruning the audit log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditPruneResult {
    pub removed: u64,
    /// The sequence number of the first remaining entry: a checkpoint, whose signature covers all earlier entries.
    pub first: u64,
}

#[derive(Clone, Copy)]
pub(crate) enum PruneReason<'a> {
    /// The entries are older than this time.
    Older(&'a str),
    /// The log has these faults. Other entries could have been put in place of all that precede the last one.
    Damaged(&'a [String]),
}

impl Token {
    /// Prunes the entries before the last checkpoint that is older than `before` (RFC 3339, UTC). Requires an officer.
    /// Fails with `ActionProhibited` unless `export` proves an export that contains all of those entries, and ends
    /// with an entry of this log. The pruning is itself audited, so that `verify_audit_log` knows where the log may start.
    pub fn prune_audit_log(
        &self,
        access: Access<'_>,
        before: &str,
        export: &ExportProof,
    ) -> Result<AuditPruneResult> {
        policy::may_manage(access, policy::Operation::PruneLog)?;
        let store = self.store()?;
        let verified = self.verify_audit_log(Some(export.tip))?;
        if let Some(fault) = verified.chain_report.faults.first() {
            return Err(build_prune_error(format_args!(
                "the audit log failed verification: {fault}; `strongroom verify` says what to do"
            )));
        }
        if verified.contains_remembered != Some(true) {
            return Err(build_prune_error(
                "the export's last entry is not in this audit log; export this host's log",
            ));
        }
        let log_start = verified.chain_report.first;
        if export.first == 0 || export.first > log_start {
            return Err(build_prune_error(format_args!(
                "the export is incomplete: it begins after entry {log_start}, the first entry of the audit log; \
                 export it without --from"
            )));
        }
        if digest_lines(&store, export.tip.sequence)? != export.digest {
            return Err(build_prune_error(
                "the export does not contain the entries of this audit log; export it again",
            ));
        }
        let checkpoint = |exported| -> Result<Option<AuditTip>> {
            Ok(find_checkpoint_before(&store, before, exported)?.filter(|first| first.sequence > log_start))
        };
        let Some(first) = checkpoint(export.tip.sequence)? else {
            return Err(build_prune_error(match checkpoint(u64::MAX)? {
                Some(_) => "the export ends too early; export the log again",
                None => {
                    "nothing is old enough: the audit log can only be pruned up to a checkpoint that is older \
                     than the specified time; choose a later time, or prune later"
                }
            }));
        };
        self.remove_exported_entries(access, &store, PruneReason::Older(before), first, export.tip)
    }

    /// Accepts the faults of a damaged log, by pruning all of it up to the checkpoint that ends `export`. The export must
    /// have every entry that can be read. The approval, the entry of the pruning and a mark all record the damage.
    pub fn prune_damaged_audit_log(
        &self,
        access: Access<'_>,
        export: &ExportProof,
    ) -> Result<AuditPruneResult> {
        policy::may_manage(access, policy::Operation::PruneLog)?;
        let store = self.store()?;
        let faults = self.verify_audit_log(None)?.chain_report.faults;
        if faults.is_empty() {
            return Err(build_prune_error("the audit log is not damaged; prune it with --before"));
        }
        let last =
            store.audit_lines(export.tip.sequence, 1)?.pop().and_then(|(_, line)| AuditEntry::parse(&line?));
        if last.is_none_or(|entry| entry.event != Event::Checkpoint.name())
            || digest_lines(&store, export.tip.sequence)? != export.digest
        {
            return Err(build_prune_error(
                "the export does not contain all readable entries of this audit log; export it again with --partial",
            ));
        }
        let pruned = self.remove_exported_entries(
            access,
            &store,
            PruneReason::Damaged(&faults),
            export.tip,
            export.tip,
        )?;
        let is_still_damaged =
            !self.verify_audit_log(None).is_ok_and(|log| log.chain_report.faults.is_empty());
        KnownDamage::update(self.path(), |known| known.audit_log = is_still_damaged);
        Ok(pruned)
    }

    /// Returns how often the faults of an audit log were accepted, at any host.
    pub fn accepted_audit_gap_count(&self) -> Result<u64> {
        Mark::AuditGaps.read(&*self.store()?)
    }

    /// Deletes all audit entries before the checkpoint `first`. `exported` identifies the last exported entry. Returns
    /// `FunctionFailed` if a restore has replaced the log since the export was verified.
    pub(crate) fn remove_exported_entries(
        &self,
        access: Access<'_>,
        store: &Store,
        reason: PruneReason<'_>,
        first: AuditTip,
        exported: AuditTip,
    ) -> Result<AuditPruneResult> {
        let upto = first.sequence - 1;
        self.migrate_entries(Migration::Complete)?;
        self.write_act(store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, access.login.ok_or(Error::UserNotLoggedIn)?)?;
            if !is_log_unchanged(change, first, exported)? {
                let reason =
                    "nothing was removed: the audit log was replaced during pruning; export it again";
                return Err(Error::FunctionFailed.because(reason));
            }
            let checkpoint =
                change.read_audit_line(first.sequence)?.and_then(|line| AuditEntry::parse(&line));
            let until = checkpoint.map(|entry| entry.time).unwrap_or_default();
            let act = acts::AUDIT_PRUNE.with(&[&upto, &until]);
            let audit_entry = PendingAuditEntry::of(Event::AuditPruned).detail("upto", upto);
            let audit_entry = with_membership(change, audit_entry)?;
            let (act, audit_entry) = match reason {
                PruneReason::Older(before) => (act, audit_entry.detail("before", before)),
                PruneReason::Damaged(faults) => (
                    act.with_each("unverifiable because", faults),
                    audit_entry.detail("before", until).detail("unverifiable", faults.join("; ")),
                ),
            };
            self.require_officers_approval(change, access.login, || act)?;
            if matches!(reason, PruneReason::Damaged(_)) {
                Mark::AuditGaps.increment(change)?;
            }
            let removed = change.remove_audit_lines(upto)?;
            change.audit(access.login, audit_entry.detail("exported", exported.sequence))?;
            Ok(AuditPruneResult { removed, first: first.sequence })
        })
    }
}

/// Computes [`ExportProof::digest`] for an export that ends with entry `last`.
fn digest_lines(store: &Store, last: u64) -> Result<[u8; 32]> {
    let mut digest = [0; 32];
    for_each_line(store, 1, |sequence, line| {
        if let Some(line) = line.filter(|_| sequence <= last) {
            digest = ExportProof::extend_digest(&digest, line);
        }
        Ok(sequence < last)
    })?;
    Ok(digest)
}

/// Returns whether the log still contains the checkpoint `first` and the last exported entry. If so, the hash chain
/// guarantees that all earlier entries are also unchanged since they were verified.
fn is_log_unchanged(change: &WriteTransaction<'_>, first: AuditTip, exported: AuditTip) -> Result<bool> {
    if change.read_audit_line(first.sequence)?.is_none_or(|line| hash_line(&line) != first.hash) {
        return Ok(false);
    }
    for sequence in [exported.sequence, exported.sequence + 1] {
        if change
            .read_audit_line(sequence)?
            .is_some_and(|line| matches_saved_log_tip(sequence, &line, Some(exported)))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the last signed checkpoint in the audit log that is older than `before` and whose preceding entries have all
/// been exported. `exported` is the last exported sequence number. The log must already have been verified.
fn find_checkpoint_before(store: &Store, before: &str, exported: u64) -> Result<Option<AuditTip>> {
    let mut last = None;
    for_each_line(store, 1, |sequence, line| {
        let entry = line.and_then(|line| Some((AuditEntry::parse(line)?, line)));
        let (entry, line) =
            entry.ok_or_else(|| build_prune_error(format_args!("audit log entry {sequence} was altered")))?;
        let is_prunable = *entry.time < *before && sequence - 1 <= exported;
        if is_prunable && entry.event == Event::Checkpoint.name() {
            last = Some(AuditTip { sequence, hash: hash_line(line) });
        }
        Ok(is_prunable)
    })?;
    Ok(last)
}

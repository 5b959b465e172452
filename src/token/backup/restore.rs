//! Restores a full backup, either onto a host without a token or over the same token.
//!
//! When restoring over an existing token, its audit log is kept and the restore is appended, so no history is lost. The
//! backup's log replaces it only if nothing but logins and restores would be lost. That happens when the token was
//! previously rolled back to an older file copy or an older backup.

use super::compare::{LogComparator, RecordComparator};
use super::contents::{self, BackupContents};
use super::details::RestoreDetails;
use super::gaps;
use super::notices::{self, RestoreNotices};
use super::revocations::{DistrustedObjects, warn_of_lost_marks};
use super::survivors::{RestoreInputs, RestorePath, list_client_names};
use super::two_person::ApprovalPreview;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::cluster::members;
use crate::log_migration::Migration;
use crate::objects::{closed, restrictions};
use crate::policy::Operation;
use crate::records::login::check_login_valid;
use crate::records::user::{ReadUsers, User, reset_request_index_term};
use crate::rights::audit_with_rights;
use crate::transaction::{WriteDurability, retry_on_conflict};
use crate::{Access, Token};
use serde::Serialize;
use std::collections::HashMap;
use std::path::Path;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_model::approval::{Act, acts};
use strongroom_model::backup::{BackupHeader, BackupSecret};
use strongroom_store::{
    ExportedRow, MAX_BATCH_BYTES, ReadRecords, RecordKind, RecordRow, Store, WriteTransaction,
};

/// A backup, and what decrypts it.
#[derive(Clone, Copy)]
pub struct BackupInput<'a> {
    pub path: &'a Path,
    pub secrets: &'a BackupSecret,
}

/// What to restore.
#[derive(Clone, Copy, Debug)]
pub enum RestoreScope<'a> {
    Whole,
    /// The user with this name, including their keys, the objects that they own, and their access to shared objects.
    User(&'a str),
    /// The key or other object with this id, including all versions of the key.
    Key(Id),
    /// A single object, without the key's other versions.
    Version(Id),
}

/// How a restore treats cluster membership. The caller must choose if the token or the backup belongs to a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterRestoreMode {
    /// The caller did not choose between merging the backup into the cluster and starting a new cluster.
    #[default]
    Unspecified,
    /// The token stays a member, and the restored records replicate to the other members.
    Merge,
    /// The restored token is in no cluster, so it can found or join a new one.
    New,
}

/// Options for a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Whether to restore even if that overwrites data that is newer than the backup.
    pub force: bool,
    /// The public key with which the backup's audit log must be signed, or `None` to accept any key. For a restore over
    /// an existing token, it is compared with that token's key: the backup must have the same token secrets anyway.
    pub audit_key: Option<[u8; 32]>,
    pub cluster: ClusterRestoreMode,
    /// Whether a merge into a cluster also restores records that no member of the cluster wrote. Such records may have
    /// been destroyed before the cluster was founded.
    pub include_unknown: bool,
    /// Whether to keep the backup's enrolled clients. Only for a whole backup, with [`ClusterRestoreMode::New`].
    pub with_clients: bool,
    /// Whether to only report what the restore would do. It runs as usual, in a transaction that is rolled back.
    pub dry_run: bool,
    /// Whether to restore a partial backup that may lack a withdrawal.
    pub accepts_lost_withdrawals: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// Whether the restore created the token.
    pub created_token: bool,
    pub users: u64,
    pub objects: u64,
    /// Number of objects not restored because they now have a different owner, or no remaining user could decrypt them.
    /// A merge also counts skipped users: officers, and users whose name is now taken.
    pub skipped: u64,
    pub merged: MergeCounts,
    /// Details of what a single-user or single-key restore brought back into an existing token.
    pub details: RestoreDetails,
    pub notices: RestoreNotices,
    /// For a dry run: whether the restore itself would be refused without `force`.
    pub needs_force: bool,
    pub approval: ApprovalPreview,
    /// With `with_clients`: the names of the enrolled clients.
    pub clients: Vec<String>,
}

/// Record counts from merging a backup into a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MergeCounts {
    /// Records that were already identical to the backup's.
    pub same: u64,
    /// Records that were older in the cluster, and were updated from the backup.
    pub updated: u64,
    /// Records that are newer in the cluster, and were kept.
    pub newer: u64,
    /// Records that were destroyed in the cluster, and stay destroyed.
    pub destroyed: u64,
    /// The number of records that were skipped because no member of this cluster wrote them. They were destroyed before
    /// the cluster was founded, or come from another cluster.
    pub unknown: u64,
    /// Records that were removed because the backup has a tombstone for them.
    pub removed: u64,
    /// Whether some changes are not yet confirmed by the cluster's majority. They are stored locally and will
    /// replicate.
    pub pending: bool,
}

/// Builds the act of a restore. `options` has the command's options, each with whether it is given.
pub(super) fn build_restore_act(what: &str, header: &BackupHeader, options: &[(&str, bool)]) -> Act {
    let BackupHeader { made, sequence, hash, .. } = header;
    let given: Vec<_> = options.iter().filter(|(_, is_given)| *is_given).map(|(name, _)| *name).collect();
    acts::BACKUP_RESTORE.with(&[
        &what,
        &format_args!("made {made}, at audit entry {sequence} ({hash})"),
        &given.join(" "),
    ])
}

pub(super) fn build_restore_audit_entry(
    what: &str,
    path: &Path,
    header: &BackupHeader,
    forced: bool,
) -> PendingAuditEntry {
    let restore_audit_entry =
        PendingAuditEntry::of(Event::Restore).detail("what", what).detail("file", path.display());
    let restore_audit_entry =
        restore_audit_entry.detail("backup_sequence", header.sequence).detail("backup_hash", &header.hash);
    if forced { restore_audit_entry.detail("forced", true) } else { restore_audit_entry }
}

impl Token {
    /// Restores a backup. On a host without a token this needs no login. An existing token must be the backup's token,
    /// and an officer must be logged in.
    ///
    /// The restore is atomic, except for a full merge, which runs in batches and can be repeated.
    ///
    /// Fails as [`contents::read_and_verify_backup`] does. Also fails with `ActionProhibited` if `force` is needed or
    /// the audit key differs, and with `ArgumentsBad` if the existing token is a different one, or the backup has no
    /// such user or object.
    pub fn restore_backup(
        &self,
        access: Access<'_>,
        path: &Path,
        secrets: &BackupSecret,
        scope: RestoreScope<'_>,
        options: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let from = BackupInput { path, secrets };
        let mut outcome = self.restore_by_scope(access, from, scope, options, progress)?;
        if options.dry_run {
            return Ok(outcome);
        }
        // The restore has been committed, so a failure to describe it must not fail it.
        let unreadable =
            self.store().and_then(|store| restrictions::find_unreadable(&*store)).inspect_err(Error::log);
        outcome.notices.unreadable = unreadable.iter().flatten().map(Id::to_string).collect();
        Ok(outcome)
    }

    fn restore_by_scope(
        &self,
        access: Access<'_>,
        from: BackupInput<'_>,
        scope: RestoreScope<'_>,
        options: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let RestoreOptions { audit_key, cluster, with_clients, dry_run, .. } = options;
        if with_clients && !(cluster == ClusterRestoreMode::New && matches!(scope, RestoreScope::Whole)) {
            return Err(Error::ArgumentsBad
                .because("clients are restored only with a whole backup, for a new cluster"));
        }
        gaps::check_restorable(from.path, scope, options)?;
        if dry_run || !self.file_exists() {
            self.refuse_while_requesting()?;
        }
        if !self.file_exists() {
            return self.restore_to_new_token(from, scope, options, None, progress);
        }
        if audit_key.is_some() && self.audit_key()? != audit_key {
            return Err(build_audit_key_mismatch_error());
        }
        let member = self.member_id()?.is_some();
        check_cluster_mode(cluster, member, member)?;
        // A host that leaves its cluster changes only its own file, and may be all that is left of that cluster.
        if cluster != ClusterRestoreMode::New {
            self.catch_up_for_act()?;
        }
        Self::require_officer(access, Operation::Backup)?;
        self.migrate_audit_log()?;
        match scope {
            RestoreScope::Whole if cluster == ClusterRestoreMode::Merge => {
                self.merge_backup(access, from, options, progress)
            }
            // Retry, because another process may change the token while the backup is being compared with it.
            RestoreScope::Whole => {
                retry_on_conflict(|| self.restore_over_existing(access, from, options, progress))
            }
            _ if cluster == ClusterRestoreMode::New => Err(Error::ArgumentsBad.because(
                "a new cluster can only be created from a whole backup, or on a host without a token",
            )),
            RestoreScope::User(name) => self.restore_user(access, from, name, options, progress),
            RestoreScope::Key(_) | RestoreScope::Version(_) => {
                self.restore_key(access, from, scope, options, progress)
            }
        }
    }

    /// Creates a token from a full backup, as the first member of a new cluster. `name` is this host's member name, as
    /// for [`Token::create_cluster`]. Requires no login. Fails like `restore_backup`, and with `ActionProhibited` if a
    /// token already exists.
    pub fn clone_from_backup(
        &self,
        BackupInput { path, secrets }: BackupInput<'_>,
        name: &str,
        audit_key: Option<[u8; 32]>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        members::validate_member_name(name)?;
        if self.file_exists() {
            return Err(Error::ActionProhibited.because("a token already exists in this slot"));
        }
        let options =
            RestoreOptions { audit_key, cluster: ClusterRestoreMode::New, ..RestoreOptions::default() };
        gaps::check_restorable(path, RestoreScope::Whole, options)?;
        self.restore_to_new_token(
            BackupInput { path, secrets },
            RestoreScope::Whole,
            options,
            Some(name),
            progress,
        )
    }

    /// Restores a full backup over the existing token. Fails with [`Cause::Conflict`], and restores nothing, if the token
    /// changed concurrently.
    fn restore_over_existing(
        &self,
        access: Access<'_>,
        BackupInput { path, secrets }: BackupInput<'_>,
        RestoreOptions { force, cluster, with_clients, dry_run, .. }: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let officer = Self::require_officer(access, Operation::Backup)?;
        let store = self.store()?;
        // Write the pending login counts now, so that this process adds no audit entry after its log has been compared
        // with the backup's.
        self.flush_login_counts();
        let mut comparator = LogComparator::new(&store)?;
        let mut distrusted = DistrustedObjects::read(&store)?;
        let (mut closed_keys, mut fingerprints) = (Vec::new(), HashMap::new());
        let mut records = (cluster == ClusterRestoreMode::New && !force).then(RecordComparator::default);
        let on_row = &mut |read_state: &contents::BackupReadState, row: &ExportedRow| {
            if let ExportedRow::Record(row) = row
                && row.record.header.kind == RecordKind::Object
            {
                fingerprints.insert(row.record.header.id, read_state.last_fingerprint);
                closed_keys.extend(closed::is_closed(&*store, row).then(|| row.clone()));
            }
            records.iter_mut().for_each(|records| records.process_row(row));
            distrusted.process_row(&store, read_state, row)?;
            comparator.process_row(read_state, row)
        };
        let contents = self.read_backup_of_this_token(&store, path, secrets, progress, on_row)?;
        check_cluster_mode(cluster, false, contents.counts.members > 0)?;
        let comparison = comparator.finish(contents.tip)?;
        let force_reason =
            comparison.reason_to_require_force().or_else(|| contents.reason_to_require_force());
        let forced = force_reason.is_some();
        let mut needs_force = false;
        let mut require_force = |reason: Option<String>| match reason.filter(|_| !force) {
            Some(reason) if !dry_run => Err(Error::ActionProhibited.because(reason)),
            reason => {
                needs_force |= reason.is_some();
                Ok(())
            }
        };
        require_force(force_reason)?;
        // A log with gaps could lack entries that the token has.
        let with_log = comparison.should_use_backup_log() && !contents.header.has_damaged_log();
        let audit_entry = build_restore_audit_entry("whole", path, &contents.header, forced);
        let audit_entry = if with_clients { audit_entry.detail("clients", "kept") } else { audit_entry };
        // An older build's revocation leaves only a tombstone on the other hosts.
        let destroyed = if with_clients { store.list(RecordKind::Gone)? } else { Vec::new() };
        let destroyed = destroyed.iter().map(|header| header.id).collect();
        let is_new_cluster = cluster == ClusterRestoreMode::New;
        let restore = RestoreInputs {
            distrusted: Some(&distrusted),
            fingerprints: Some(&fingerprints),
            starts_new_cluster: is_new_cluster,
            keeps_clients_except: with_clients.then_some(&destroyed),
            ..RestoreInputs::new(RestorePath::Whole, BackupInput { path, secrets }, &contents)
        };
        let options =
            [("--force", force), ("--new-cluster", is_new_cluster), ("--with-clients", with_clients)];
        let act = build_restore_act(
            "the whole token, replacing all its users and keys",
            &contents.header,
            &options,
        );
        let replace = |change: &mut WriteTransaction<'_>| {
            check_login_valid(change, officer)?;
            let member = change.member_id().is_some();
            check_cluster_mode(cluster, member, member)?;
            let tip = change.audit_tip();
            if !comparison.is_still_valid(change)? {
                let reason = "the token was modified during the restore: try again";
                return Err(Error::FunctionFailed.caused_by(Cause::Conflict, reason));
            }
            if let Some(records) = records.filter(|_| member) {
                require_force(records.reason_to_require_force(change)?)?;
            }
            let audit_entry =
                audit_entry.detail("over_sequence", tip.sequence).detail("over_hash", hex(&tip.hash));
            let keys = closed::closed_keys(change)?;
            // Leave the cluster first: otherwise removing the records would destroy them on every member.
            change.leave_cluster()?;
            let (approved, approval) =
                self.require_restore_approval(change, officer, act, keys, &closed_keys, Vec::new())?;
            closed_keys
                .iter()
                .try_for_each(|key| closed::record_restored_hosts(change, key.record.header.id))?;
            let (mut survivors, objects) =
                (restore.capture(change, officer)?, notices::list_object_ids(change)?);
            let mut accounts = notices::list_accounts(change)?;
            change.delete_all_records()?;
            if with_log {
                change.delete_audit_log()?;
            }
            let (from, on_object) =
                (BackupInput { path, secrets }, &mut |row: &_| survivors.rights.note_replacement(row));
            let mut restored = restore_all_records(change, from, &contents, with_log, progress, on_object)?;
            survivors.reapply(change, &|_| true, &mut restored)?;
            restored.notices.dropped =
                notices::find_dropped_objects(&objects, notices::list_object_ids(change)?);
            accounts.retain(|id, _| !contents.accounts.contains_key(id));
            restored.notices.dropped_users = accounts.into_values().collect();
            restored.clients = list_client_names(change, with_clients)?;
            if let Some(approved) = approved.filter(|_| with_log) {
                change.append_audit_entry(approved.audit_entry())?;
            }
            let dropped = restored.notices.dropped.len();
            let audit_entry = if dropped > 0 { audit_entry.detail("dropped", dropped) } else { audit_entry };
            audit_with_rights(change, officer, audit_entry, &restored.notices.regained)?;
            warn_of_lost_marks(change, &contents);
            Ok(RestoreOutcome { approval, ..restored })
        };
        if dry_run {
            let restored = store.preview(replace)?;
            return Ok(RestoreOutcome { needs_force, ..restored });
        }
        // A member leaves its cluster, so it needs no majority.
        let restored = self.write(&store, WriteDurability::OnDisk, replace)?;
        if with_log && self.migrate_entries(Migration::AdoptedLog).inspect_err(Error::log).is_err() {
            log::warn!(
                "the backup's locks and withdrawals of trust may not outlive the next restore: repeat them"
            );
        }
        self.clear_password_cache();
        // The restore has already committed, so ignore a failure to refresh the cache. The next check for changes will
        // refresh it.
        let _ = self.refresh_cache(&store).inspect_err(Error::log);
        Ok(restored)
    }

    /// Runs the transaction of a restore that leaves the token in its cluster, or only previews it.
    pub(super) fn write_restore(
        &self,
        store: &Store,
        dry_run: bool,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<()>,
    ) -> Result<()> {
        if dry_run { store.preview(f) } else { self.write_act(store, WriteDurability::AsConfigured, f) }
    }

    /// Reads and verifies an entire backup, and checks that it belongs to this token.
    pub(super) fn read_backup_of_this_token(
        &self,
        store: &Store,
        path: &Path,
        secrets: &BackupSecret,
        progress: &mut dyn FnMut(u64, u64),
        on_row: &mut dyn FnMut(&contents::BackupReadState, &ExportedRow) -> Result<()>,
    ) -> Result<BackupContents> {
        let contents = contents::read_and_verify_backup(path, secrets, progress, on_row)?;
        if !store.has_identity(&contents.identity) {
            return Err(Error::ArgumentsBad.because(format_args!(
                "this backup is of token {}, but the current token is {}, and a different token is never \
                 overwritten. To restore the backup, move the current token's file away, or configure another \
                 slot",
                contents.identity.token,
                store.token_id()
            )));
        }
        Ok(contents)
    }

    /// Clears the cached password verifiers, since the restore may have brought back older passwords.
    pub(super) fn clear_password_cache(&self) {
        self.verifiers.write().clear_passwords();
        *self.info.write() = None;
    }
}

pub(super) fn build_audit_key_mismatch_error() -> Error {
    Error::ActionProhibited.because("the audit log is signed with a different key than the one required")
}

/// Checks the caller's choice between `--merge` and `--new-cluster`. A choice is required if the token is a cluster
/// member (`member`) or the backup was made in a cluster. Fails with `ActionProhibited` and a message that lists the
/// choices.
pub(super) fn check_cluster_mode(
    cluster: ClusterRestoreMode,
    member: bool,
    cluster_involved: bool,
) -> Result<()> {
    match cluster {
        ClusterRestoreMode::Unspecified if member => Err(Error::ActionProhibited.because(
            "this token is a member of a cluster. Use --merge to stay in the cluster and add the missing data to \
             all members, or --new-cluster to leave the cluster, replace this token with the whole backup, and \
             start a separate cluster",
        )),
        ClusterRestoreMode::Unspecified if cluster_involved => Err(Error::ActionProhibited.because(
            "this backup was made in a cluster. If that cluster still exists, run `strongroom cluster join` and \
             then restore with --merge; otherwise use --new-cluster to create a standalone token, which can start \
             a new cluster",
        )),
        ClusterRestoreMode::Merge if !member => {
            Err(Error::ActionProhibited.because("cannot merge the backup: this host is not a member of a cluster"))
        }
        _ => Ok(()),
    }
}

/// Drops the password reset requests that were pending at the time of the backup. They may have been withdrawn since,
/// or come from a deleted officer.
pub(super) fn drop_pending_password_reset_requests(change: &mut WriteTransaction<'_>) -> Result<()> {
    for header in change.find(RecordKind::User, &[Id::NONE], &[reset_request_index_term()])? {
        if let Some(user) = change.user(header.id)? {
            User { request: None, ..user }.save(change)?;
        }
    }
    Ok(())
}

/// Objects are inserted in batches of this size, so that each database page is updated for many objects at once.
const INSERT_BATCH_SIZE: usize = 4096;

/// Stores all of a backup's records in an empty token, and its audit log if `with_log` is set. `before` is the result
/// of an earlier read of the backup, which must not have changed since.
pub(super) fn restore_all_records(
    change: &mut WriteTransaction<'_>,
    BackupInput { path, secrets }: BackupInput<'_>,
    before: &BackupContents,
    with_log: bool,
    progress: &mut dyn FnMut(u64, u64),
    on_object: &mut dyn FnMut(&RecordRow),
) -> Result<RestoreOutcome> {
    let mut objects: Vec<RecordRow> = Vec::new();
    let mut bytes = 0;
    let contents = contents::read_and_verify_backup(path, secrets, progress, &mut |_, row| match row {
        // Restore the backup's epochs (generations of the cluster key), so that data encrypted under them can be
        // decrypted even if the key has been rotated since.
        ExportedRow::TokenIdentity(identity) => change.replace_epochs(&identity.ring.epochs),
        ExportedRow::Record(row) if row.record.header.kind == RecordKind::Object => {
            on_object(row);
            objects.push(row.clone());
            bytes += row.record.body.len();
            if objects.len() < INSERT_BATCH_SIZE && bytes < MAX_BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            change.bulk_insert(&std::mem::take(&mut objects).iter().collect::<Vec<_>>())
        }
        ExportedRow::Record(row) => change.import_record(row),
        ExportedRow::Line(sequence, body) if with_log => change.import_audit_line(*sequence, body),
        ExportedRow::Line(..) => Ok(()),
    })?;
    change.bulk_insert(&objects.iter().collect::<Vec<_>>())?;
    contents.check_unchanged(before)?;
    if with_log {
        change.end_imported_audit_log(contents.tip)?;
    }
    if !change.matches_exported_state(&contents.identity)? {
        return Err(Error::DeviceError.because("the restored data does not match the backup"));
    }
    drop_pending_password_reset_requests(change)?;
    let counts = &contents.counts;
    let (users, objects) = (counts.officers + counts.users + counts.auditors, counts.objects());
    Ok(RestoreOutcome { users, objects, ..RestoreOutcome::default() })
}

//! Merges a full backup into a running cluster. Restored records replicate to the other members like any change. Newer
//! records are kept, and destroyed records stay destroyed.
//!
//! The backup is read twice. The first pass selects the records. The second stores them in small transactions, so that
//! other writers are not blocked for long. Each transaction leaves the token consistent, and a merge can be repeated.
//!
//! Destroyed records leave a tombstone (kind `Gone`) only in a cluster. A record that is missing altogether may
//! therefore have been destroyed before the cluster was founded. No member wrote such a record, and it is skipped
//! unless the operator asks for it.

use super::contents::{BackupReadState, read_and_verify_backup};
use super::destroyed_keys::DestroyedKeys;
use super::partial::is_awaiting_quorum;
use super::restore::{
    MergeCounts, RestoreOptions, RestoreOutcome, build_restore_act, build_restore_audit_entry,
};
use super::survivors::{RestoreInputs, RestorePath};
use super::two_person;
use crate::audit::hash_line;
use crate::backup::restore::BackupInput;
use crate::objects::restrictions::SeriesIndex;
use crate::objects::{closed, restrictions};
use crate::policy::Operation;
use crate::record_import::{ImportOutcome, ImportSource, RecordImporter, reason_to_skip};
use crate::records::class::RecordClass;
use crate::records::login::check_login_valid;
use crate::records::object::{is_version_of, list_index_scopes, load_version_headers};
use crate::records::user::{ReadUsers, User};
use crate::rights::{RegainedRight, audit_with_rights};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::Act;
use strongroom_model::object::restrictions::{MergeAuthority, Restrictions};
use strongroom_model::token::Role;
use strongroom_store::{
    ExportedRow, MAX_BATCH_BYTES, ReadRecords, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction,
};

/// How many records one transaction stores.
const RECORDS_PER_TRANSACTION: usize = 500;

/// The plan for merging a backup into a cluster, built in a first pass over the backup: which records to restore, and
/// counts of those skipped.
struct MergePlan<'a> {
    store: &'a Store,
    /// The ids of all present and former cluster members.
    members: BTreeSet<Id>,
    /// Whether to also restore records that were not written by any present or former member of this cluster.
    include_unknown: bool,
    /// The ids and hashes of the records to restore. The second pass checks that it reads records with the same hashes.
    selected: HashMap<Id, [u8; 32]>,
    /// The selected records that are tombstones.
    deletions: BTreeSet<Id>,
    /// All tombstones in the backup.
    known_deletions: BTreeSet<Id>,
    /// For each key of which the cluster has no version: those that it has destroyed.
    absent_keys: BTreeMap<Id, Vec<Id>>,
    /// The first version of each closed key.
    closed_series: BTreeSet<Id>,
    index_scopes: Vec<Id>,
    merged: MergeCounts,
    /// Records that an earlier merge stored locally, but that have not been replicated yet.
    unreplicated: Vec<Id>,
    skipped: u64,
}

impl<'a> MergePlan<'a> {
    fn new(store: &'a Store, include_unknown: bool) -> Result<MergePlan<'a>> {
        Ok(MergePlan {
            store,
            members: store.list_present_and_removed_members()?.into_iter().collect(),
            include_unknown,
            selected: HashMap::new(),
            deletions: BTreeSet::new(),
            known_deletions: BTreeSet::new(),
            absent_keys: BTreeMap::new(),
            closed_series: two_person::list_closed_series(store)?,
            index_scopes: list_index_scopes(store)?,
            merged: MergeCounts::default(),
            unreplicated: Vec::new(),
            skipped: 0,
        })
    }

    fn process_row(&mut self, read_state: &BackupReadState, row: &ExportedRow) -> Result<()> {
        let ExportedRow::Record(row) = row else { return Ok(()) };
        let header = row.record.header;
        let class = RecordClass::of(&header);
        // Cluster members, epochs (cluster key generations) and enrolled clients are never restored: the running
        // cluster is authoritative for them.
        let is_restored = match class {
            RecordClass::Member
            | RecordClass::Epoch
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry => false,
            RecordClass::Tombstone => {
                !header.is_tombstone_of(RecordKind::Member) && !header.is_tombstone_of(RecordKind::Epoch)
            }
            RecordClass::Registry => self.members.contains(&header.author) || self.include_unknown,
            RecordClass::Token
            | RecordClass::User
            | RecordClass::Auditor
            | RecordClass::Object
            | RecordClass::Restrictions => true,
        };
        if !is_restored {
            return Ok(());
        }
        let resealed =
            self.store.reencrypt_for_current_epoch(row, |record| read_state.check.decrypt_body(record))?;
        let local = self.store.full_record(header.id)?;
        if class == RecordClass::Registry {
            if local.as_ref() != Some(&resealed) {
                self.select(row);
            }
            return Ok(());
        }
        if class == RecordClass::Restrictions {
            let (series, foreign) = restrictions::decrypt_row(self.store, row)?;
            let deletions = restrictions::list_deletions_of_absent_key(self.store, series, &foreign)?;
            self.absent_keys.extend((!deletions.is_empty()).then_some((series, deletions)));
            return self.process_restrictions(row, series, &foreign);
        }
        self.known_deletions.extend((class == RecordClass::Tombstone).then_some(header.id));
        match reason_to_skip(local.as_ref(), &resealed) {
            Some(ImportOutcome::Unchanged) => {
                self.merged.same += 1;
                if self.store.is_awaiting_replication(header.id)? {
                    self.unreplicated.push(header.id);
                }
            }
            Some(ImportOutcome::Destroyed) => self.merged.destroyed += 1,
            Some(ImportOutcome::LocalIsNewer) => self.merged.newer += 1,
            Some(_) => self.skipped += 1,
            None if !self.members.contains(&header.author) && !self.include_unknown => {
                self.merged.unknown += 1
            }
            None if !self.may_restore(read_state, row)? => self.skipped += 1,
            None => self.select(row),
        }
        Ok(())
    }

    /// Returns the keys that the cluster has destroyed. The backup may have versions of them that the cluster never had.
    fn take_destroyed_keys(&mut self) -> SeriesIndex<Vec<Id>> {
        let mut keys = std::mem::take(&mut self.absent_keys);
        keys.retain(|_, deletions| deletions.iter().any(|id| !self.known_deletions.contains(id)));
        SeriesIndex::new(keys)
    }

    fn select(&mut self, row: &RecordRow) {
        let RecordHeader { id, kind, .. } = row.record.header;
        self.selected.insert(id, hash_line(&row.encode()));
        self.deletions.extend((kind == RecordKind::Gone).then_some(id));
    }

    /// Restrictions follow their key. Where a clone's changes to it are skipped, they would retire it in favour of a
    /// version that the cluster lacks.
    fn process_restrictions(&mut self, row: &RecordRow, series: Id, foreign: &Restrictions) -> Result<()> {
        if !restrictions::would_change(self.store, series, foreign, MergeAuthority::MayNotLift)? {
            return Ok(());
        }
        let is_foreign = !self.members.contains(&row.record.header.author)
            && !load_version_headers(self.store, &self.index_scopes, series)?.is_empty();
        if is_foreign && !self.include_unknown {
            self.merged.unknown += 1;
        } else if is_foreign && self.closed_series.contains(&series) {
            self.skipped += 1;
        } else {
            self.select(row);
        }
        Ok(())
    }

    /// Returns whether this record may be restored. The rules are stricter for records that were not written by a
    /// member of this cluster.
    fn may_restore(&self, read_state: &BackupReadState, row: &RecordRow) -> Result<bool> {
        let RecordHeader { id, author, .. } = row.record.header;
        let written_by_member = self.members.contains(&author);
        if two_person::would_harm_closed_key(self.store, row, written_by_member)?
            || !written_by_member
                && self.closed_series.iter().any(|first| is_version_of(self.store, row, *first))
        {
            return Ok(false);
        }
        match RecordClass::of(&row.record.header) {
            RecordClass::User | RecordClass::Auditor => {
                let Some(user) = read_state.accounts.get(&id) else { return Ok(false) };
                Ok(match self.store.user(id)? {
                    // If the user's keys differ from the backup's, restoring the old keys would make newer objects
                    // undecryptable.
                    Some(present) => written_by_member || present.public == user.public,
                    // An officer who is missing from the cluster is not restored. Either the account was deleted on
                    // purpose, or another officer can recreate it.
                    None => user.role != Role::Officer,
                })
            }
            // Restore the token's metadata record only if a member of this cluster wrote it. Another cluster's record
            // would bring in that cluster's password reset key and backup schedule.
            RecordClass::Token => Ok(written_by_member),
            RecordClass::Object
            | RecordClass::Restrictions
            | RecordClass::Registry
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry
            | RecordClass::Member
            | RecordClass::Epoch
            | RecordClass::Tombstone => Ok(true),
        }
    }
}

/// Stores the selected records of a backup, in the second pass of a merge into a cluster.
struct MergeWriter<'a> {
    token: &'a Token,
    store: &'a Store,
    officer: &'a Arc<Login>,
    restore: RestoreInputs<'a>,
    /// The act whose approval the first batch spends.
    act: Option<Act>,
    deletions: BTreeSet<Id>,
    members: BTreeSet<Id>,
    /// A dry run is one batch, because an object needs its owner, whom an earlier batch would have rolled back.
    dry_run: bool,
    batch: Vec<RecordRow>,
    restored: RestoreOutcome,
    /// The rights that the finished batches have brought back.
    regained: Vec<RegainedRight>,
}

impl Token {
    /// Restores everything in a backup that this cluster lacks.
    pub(super) fn merge_backup(
        &self,
        access: Access<'_>,
        BackupInput { path, secrets }: BackupInput<'_>,
        RestoreOptions { include_unknown, dry_run, .. }: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let officer = Self::require_officer(access, Operation::Backup)?;
        let store = self.store()?;
        let mut plan = MergePlan::new(&store, include_unknown)?;
        let process_row =
            &mut |read_state: &BackupReadState, row: &ExportedRow| plan.process_row(read_state, row);
        let contents = self.read_backup_of_this_token(&store, path, secrets, progress, process_row)?;
        let mut destroyed_keys = DestroyedKeys::new(plan.take_destroyed_keys());
        let MergePlan { selected, deletions, members, merged, unreplicated, skipped, .. } = plan;
        let mut writer = MergeWriter {
            token: self,
            store: &store,
            officer,
            restore: RestoreInputs::new(RestorePath::Merge, BackupInput { path, secrets }, &contents),
            act: Some(build_restore_act(
                "everything that the cluster lacks",
                &contents.header,
                &[("--merge", true), ("--with-unknown", include_unknown)],
            )),
            deletions,
            members,
            dry_run,
            batch: Vec::new(),
            regained: Vec::new(),
            restored: RestoreOutcome { merged, skipped, ..RestoreOutcome::default() },
        };
        let second_pass =
            read_and_verify_backup(path, secrets, progress, &mut |read_state, row| match row {
                ExportedRow::Record(row) if selected.contains_key(&row.record.header.id) => {
                    if selected[&row.record.header.id] != hash_line(&row.encode()) {
                        return Err(Error::FunctionFailed
                            .because("the backup file was replaced while it was being read"));
                    }
                    let row = store
                        .reencrypt_for_current_epoch(row, |record| read_state.check.decrypt_body(record))?;
                    destroyed_keys.screen(&store, row)?.map_or(Ok(()), |row| writer.queue_record(row))
                }
                _ => Ok(()),
            })?;
        second_pass.check_unchanged(&contents)?;
        let (public_keys, left_out) = destroyed_keys.finish(&store);
        writer.restored.merged.destroyed += left_out;
        public_keys.into_iter().try_for_each(|row| writer.queue_record(row))?;
        writer.write_batch(true)?;
        let mut restored = writer.restored;
        restored.notices.regained = writer.regained;
        restored.notices.regained.sort_unstable();
        for id in unreplicated {
            restored.merged.pending |= store.is_awaiting_replication(id)?;
        }
        self.clear_password_cache();
        let _ = self.refresh_cache(&store).inspect_err(Error::log);
        Ok(restored)
    }
}

impl MergeWriter<'_> {
    fn queue_record(&mut self, row: RecordRow) -> Result<()> {
        self.batch.push(row);
        let bytes = || self.batch.iter().map(|row| row.record.body.len()).sum::<usize>();
        if self.dry_run || self.batch.len() < RECORDS_PER_TRANSACTION && bytes() < MAX_BATCH_BYTES {
            Ok(())
        } else {
            self.write_batch(false)
        }
    }

    /// Stores the batch in one transaction. The last batch's audit entry also counts the skipped records.
    fn write_batch(&mut self, last: bool) -> Result<()> {
        let (batch, before) = (std::mem::take(&mut self.batch), self.restored.clone());
        let (mut restored, act) = (before.clone(), self.act.take());
        let store_batch = |change: &mut WriteTransaction<'_>| {
            restored = before.clone();
            check_login_valid(change, self.officer)?;
            if change.member_id().is_none() {
                return Err(Error::ActionProhibited.because("this token left its cluster during the merge"));
            }
            two_person::raise_formats_for(change, &self.restore.contents.header)?;
            if let Some(act) = &act {
                restored.approval = self.require_approval(change, act.clone())?;
            }
            let mut audit_entry = build_restore_audit_entry(
                "merge",
                self.restore.from.path,
                &self.restore.contents.header,
                false,
            );
            let origin = ImportSource::Backup(&self.restore.contents.accounts);
            let mut importer = RecordImporter::new(change, self.officer, origin)?;
            let (survivors, mut written) = (self.restore.capture(change, self.officer)?, BTreeSet::new());
            for row in &batch {
                if self.write_record(change, &mut importer, row, &mut restored)? {
                    written.insert(row.record.header.id);
                    if row.record.header.is_tombstone_of(RecordKind::User) {
                        let owned = change
                            .objects_owned_by(row.record.header.id)?
                            .into_iter()
                            .map(|object| object.id);
                        let staying = owned.filter(|id| !self.deletions.contains(id));
                        restored.notices.ownerless.extend(staying.map(|id| id.to_string()));
                    }
                    audit_entry = audit_entry.object(row.record.header.id);
                }
            }
            if last {
                written.extend(self.inherit_account_restrictions(change)?);
            }
            survivors.reapply(change, &|id| written.contains(&id), &mut restored)?;
            audit_entry = audit_entry.detail("users", restored.users - before.users);
            audit_entry = audit_entry.detail("objects", restored.objects - before.objects);
            audit_entry = audit_entry.detail("updated", restored.merged.updated - before.merged.updated);
            audit_entry = audit_entry.detail("removed", restored.merged.removed - before.merged.removed);
            if last {
                let MergeCounts { newer, destroyed, unknown, .. } = restored.merged;
                audit_entry = audit_entry.detail("newer_here", newer).detail("destroyed_here", destroyed);
                audit_entry = audit_entry.detail("unknown", unknown).detail("left_out", restored.skipped);
            }
            audit_with_rights(change, self.officer, audit_entry, &restored.notices.regained)
        };
        // Only the first batch decides about approval.
        let written = if act.is_some() {
            self.token.write_restore(self.store, self.dry_run, store_batch)
        } else {
            self.token.write(self.store, WriteDurability::AsConfigured, store_batch)
        };
        let pending = is_awaiting_quorum(written)?;
        self.regained.append(&mut restored.notices.regained);
        self.restored = restored;
        self.restored.merged.pending |= pending;
        Ok(())
    }

    fn require_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        act: Act,
    ) -> Result<two_person::ApprovalPreview> {
        let mut destroyed = closed::closed_keys(change)?;
        destroyed.retain(|key| {
            let RecordHeader { id, owner, .. } = key.record.header;
            self.deletions.contains(&id) || self.deletions.contains(&owner)
        });
        let (_, approval) =
            self.token.require_restore_approval(change, self.officer, act, destroyed, &[], Vec::new())?;
        Ok(approval)
    }

    /// Takes the locks and second factors that the cluster has missed, although its records of those users are newer.
    /// Returns the users whom this locks.
    fn inherit_account_restrictions(&self, change: &mut WriteTransaction<'_>) -> Result<Vec<Id>> {
        let mut locked = Vec::new();
        let accounts = self.restore.contents.accounts.values();
        for other in accounts.filter(|user| self.members.contains(&user.header.author)) {
            let Some(mut user) = change.user(other.header.id)? else { continue };
            let before = (user.is_locked_by_officer(), user.kdf_params.second_factor);
            user.inherit_lock(other);
            user.inherit_second_factor(other);
            if before != (user.is_locked_by_officer(), user.kdf_params.second_factor) {
                user.save(change)?;
                locked.extend(user.is_locked_by_officer().then_some(user.header.id));
            }
        }
        Ok(locked)
    }

    /// Stores one record from the backup. Returns false if it was skipped, for example because the cluster's copy
    /// changed after the merge was planned.
    fn write_record(
        &self,
        change: &mut WriteTransaction<'_>,
        importer: &mut RecordImporter<'_>,
        row: &RecordRow,
        restored: &mut RestoreOutcome,
    ) -> Result<bool> {
        let (class, id) = (RecordClass::of(&row.record.header), row.record.header.id);
        if class == RecordClass::Restrictions {
            return restrictions::absorb(change, [row], MergeAuthority::MayNotLift);
        }
        let local = change.full_record(id)?;
        if class == RecordClass::Registry {
            let is_taken = two_person::may_replace_registry(
                change,
                local.as_ref().map(|local| &local.record),
                &row.record,
            )?;
            return if is_taken { change.apply_remote(row).map(|()| true) } else { Ok(false) };
        }
        let existed = local.is_some();
        let local_class = local.as_ref().map(|local| RecordClass::of(&local.record.header));
        let account = match (class, local_class) {
            (RecordClass::Tombstone, Some(RecordClass::User | RecordClass::Auditor)) => change.user(id)?,
            _ => None,
        };
        let is_usable_officer =
            |user: &User| user.role == Role::Officer && !user.is_locked(self.token.config.max_failures);
        if let Some(account) = &account
            && account.role == Role::Officer
            && !change.salvage_users()?.any(|other| other.header.id != id && is_usable_officer(&other))
        {
            log::warn!(
                "the backup's cluster has deleted {}, who stays as the only officer who can log in here",
                account.name
            );
            restored.skipped += 1;
            return Ok(false);
        }
        let count = match (importer.import(change, row, false)?, existed) {
            (ImportOutcome::Imported, true) if class == RecordClass::Tombstone => {
                let is_object = local_class == Some(RecordClass::Object);
                restored.notices.dropped.extend(is_object.then(|| id.to_string()));
                restored.notices.dropped_users.extend(account.map(|account| account.name));
                &mut restored.merged.removed
            }
            (ImportOutcome::Imported, true) => &mut restored.merged.updated,
            (ImportOutcome::Imported, false) => match class {
                RecordClass::User | RecordClass::Auditor => &mut restored.users,
                RecordClass::Object => &mut restored.objects,
                RecordClass::Token
                | RecordClass::Restrictions
                | RecordClass::Registry
                | RecordClass::Client
                | RecordClass::LogoutCounter
                | RecordClass::Mark
                | RecordClass::DirectoryEntry
                | RecordClass::Member
                | RecordClass::Epoch
                | RecordClass::Tombstone => return Ok(true),
            },
            (ImportOutcome::Rejected(_), ..) => {
                restored.skipped += 1;
                return Ok(false);
            }
            _ => {
                restored.merged.newer += 1;
                return Ok(false);
            }
        };
        *count += 1;
        Ok(true)
    }
}

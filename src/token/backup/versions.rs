//! Restores one key into the current token. All its versions are restored, because older versions are needed to decrypt
//! older data.

use super::contents::BackupContents;
use super::details::RestoreDetails;
use super::namesakes::find_namesake;
use super::partial::is_awaiting_quorum;
use super::restore::{
    RestoreOptions, RestoreOutcome, RestoreScope, build_restore_act, build_restore_audit_entry,
};
use super::revocations::DistrustedObjects;
use super::survivors::{RestoreInputs, RestorePath};
use super::two_person;
use crate::backup::restore::BackupInput;
use crate::objects::restrictions;
use crate::policy::Operation;
use crate::record_import::{Decryptability, ImportSource, RecordImporter};
use crate::records::class::{RecordClass, restrictions_record_id};
use crate::records::login::check_login_valid;
use crate::records::object::{list_index_scopes, load_version_headers, record_owner, series_term};
use crate::records::user::ReadUsers;
use crate::rights::audit_with_rights;
use crate::{Access, Login, Token};
use std::collections::BTreeSet;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::Act;
use strongroom_model::object::restrictions::MergeAuthority;
use strongroom_store::{
    BodyKey, ExportVerifier, ExportedRow, ReadRecords, RecordKind, RecordRow, WriteTransaction,
};

fn build_prohibited_error(reason: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(reason)
}

pub(super) fn build_no_such_object_error(id: Id) -> Error {
    Error::ArgumentsBad.because(format_args!("the backup has no object {id}"))
}

/// Selects the objects to restore from a backup.
#[derive(Clone, Copy)]
pub(super) enum ObjectSelector {
    /// All versions of the key whose first version has this id.
    Versions(Id),
    One(Id),
}

impl ObjectSelector {
    pub(super) fn matches(self, check: &ExportVerifier, row: &RecordRow) -> bool {
        let id = row.record.header.id;
        match self {
            ObjectSelector::One(wanted) => id == wanted,
            ObjectSelector::Versions(first) => id == first || check.has_term(row, &series_term(first)),
        }
    }
}

/// Finds one object in a backup, and collects all object ids as candidates for its key's first version.
#[derive(Default)]
pub(super) struct ObjectLookup {
    id: Id,
    row: Option<RecordRow>,
    object_ids: Vec<Id>,
}

impl ObjectLookup {
    pub(super) fn new(id: Id) -> ObjectLookup {
        ObjectLookup { id, ..ObjectLookup::default() }
    }

    /// Processes the backup's next row.
    pub(crate) fn process_row(&mut self, row: &ExportedRow) {
        let ExportedRow::Record(row) = row else { return };
        if RecordClass::of(&row.record.header) == RecordClass::Object {
            self.object_ids.push(row.record.header.id);
            if row.record.header.id == self.id {
                self.row = Some(row.clone());
            }
        }
    }

    /// Returns the id of the key's first version, and the object's row. `rotated` supplies more candidate ids, from
    /// keys known to have been rotated. Fails with `ArgumentsBad` if the backup has no such object.
    pub(crate) fn resolve_first_version(
        self,
        contents: &BackupContents,
        rotated: impl FnOnce() -> Result<Vec<Id>>,
    ) -> Result<(Id, RecordRow)> {
        let row = self.row.ok_or_else(|| build_no_such_object_error(self.id))?;
        let check = ExportVerifier::new(&contents.identity)?;
        let is_first = |first: &Id| check.has_term(&row, &series_term(*first));
        let first = match self.object_ids.into_iter().find(is_first) {
            Some(first) => Some(first),
            None => rotated()?.into_iter().find(is_first),
        };
        Ok((first.unwrap_or(self.id), row))
    }
}

impl Token {
    /// Restores a key's missing versions, or a single object for [`RestoreScope::Version`]. With `force`, also replaces the
    /// named object if it exists.
    pub(super) fn restore_key(
        &self,
        access: Access<'_>,
        BackupInput { path, secrets }: BackupInput<'_>,
        scope: RestoreScope<'_>,
        RestoreOptions { force, dry_run, .. }: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let officer = Self::require_officer(access, Operation::Backup)?;
        let store = self.store()?;
        let (RestoreScope::Key(id) | RestoreScope::Version(id)) = scope else {
            return Err(Error::GeneralError);
        };
        let mut lookup = ObjectLookup::new(id);
        let contents = self.read_backup_of_this_token(&store, path, secrets, progress, &mut |_, row| {
            lookup.process_row(row);
            Ok(())
        })?;
        let series =
            lookup.resolve_first_version(&contents, || restrictions::list_restricted_key_ids(&*store))?.0;
        let wanted = if let RestoreScope::Version(id) = scope {
            ObjectSelector::One(id)
        } else {
            ObjectSelector::Versions(series)
        };
        let mut distrusted = DistrustedObjects::read(&store)?;
        let (mut rows, mut restriction_rows) = (Vec::new(), Vec::new());
        let contents =
            self.read_backup_of_this_token(&store, path, secrets, progress, &mut |read_state, row| {
                distrusted.process_row(&store, read_state, row)?;
                let ExportedRow::Record(row) = row else { return Ok(()) };
                let header = row.record.header;
                if RecordClass::of(&header) == RecordClass::Restrictions {
                    restriction_rows.push(row.clone());
                } else if RecordClass::of(&header) == RecordClass::Object
                    && ObjectSelector::Versions(series).matches(&read_state.check, row)
                {
                    rows.push(
                        store.reencrypt_for_current_epoch(row, |record| {
                            read_state.check.decrypt_body(record)
                        })?,
                    );
                }
                Ok(())
            })?;
        let versions =
            KeyRestore { contents: &contents, rows, restriction_rows, wanted, series, id, distrusted };
        let mut restored = RestoreOutcome::default();
        let what = match scope {
            RestoreScope::Version(_) => format!("the object {id}"),
            _ => format!("the key {id}, with all versions"),
        };
        let act = build_restore_act(&what, &contents.header, &[("--force", force)]);
        let written = self.write_restore(&store, dry_run, |change| {
            restored = versions.restore(self, change, officer, BackupInput { path, secrets }, force, act)?;
            Ok(())
        });
        restored.merged.pending = is_awaiting_quorum(written)?;
        let _ = self.refresh_cache(&store).inspect_err(Error::log);
        Ok(restored)
    }
}

/// The state of a single-key restore, including all of the key's versions from the backup.
struct KeyRestore<'a> {
    contents: &'a BackupContents,
    rows: Vec<RecordRow>,
    /// All restrictions records (each key's suspensions and active version) in the backup.
    restriction_rows: Vec<RecordRow>,
    wanted: ObjectSelector,
    /// The id of the object that the caller asked to restore.
    id: Id,
    /// The id of the key's first version, which identifies the key across rotations.
    series: Id,
    distrusted: DistrustedObjects,
}

impl KeyRestore<'_> {
    fn restore(
        &self,
        token: &Token,
        change: &mut WriteTransaction<'_>,
        officer: &Arc<Login>,
        from: BackupInput<'_>,
        force: bool,
        act: Act,
    ) -> Result<RestoreOutcome> {
        check_login_valid(change, officer)?;
        let named = self.rows.iter().find(|row| row.record.header.id == self.id);
        let owner = named.ok_or_else(|| build_no_such_object_error(self.id))?.record.header.owner;
        self.check_owner_unchanged(change, owner)?;
        let (mut ids, replaced) = match self.find_versions_to_restore(change, force) {
            Err(error) if error == Error::ActionProhibited && change.is_preview() => {
                self.find_versions_to_restore(change, true)?
            }
            found => found?,
        };
        let restore = RestoreInputs {
            distrusted: Some(&self.distrusted),
            restrictions: &self.restriction_rows,
            key: Some((self.series, &self.rows)),
            ..RestoreInputs::new(RestorePath::Key, from, self.contents)
        };
        let active_versions = restore.read_active_versions(change)?;
        for id in active_versions.find_dependent_versions(self.series, &ids) {
            let present = change.load(RecordKind::Object, id)?;
            ids.extend(present.filter(|record| record.header.owner == owner).map(|_| id));
        }
        two_person::raise_formats_for(change, &self.contents.header)?;
        let present = self.load_present_versions(change, &ids)?;
        let in_backup = self.rows.iter().filter(|row| ids.contains(&row.record.header.id));
        let in_backup: Vec<_> = in_backup.cloned().collect();
        let changed = self.load_changed_versions(change, active_versions.would_change(self.series, &ids))?;
        let (_, approval) =
            token.require_restore_approval(change, officer, act, present, &in_backup, changed)?;
        let survivors = restore.capture(change, officer)?;
        restrictions::absorb(change, self.restrictions_row(), MergeAuthority::MayNotLift)?;
        let origin = ImportSource::Backup(&self.contents.accounts);
        let mut importer = RecordImporter::new(change, officer, origin)?;
        let decryptability = match owner {
            Id::NONE => Decryptability::Yes,
            owner => importer.owner_can_decrypt(change, owner)?,
        };
        let then = self.contents.accounts.get(&owner);
        if decryptability == Decryptability::No {
            return Err(self.build_owner_keys_lost_error(change, owner)?);
        }
        let mut restore_details = RestoreDetails {
            needs_former_password: decryptability == Decryptability::WithFormerPassword,
            ..RestoreDetails::default()
        };
        let mut audit_entry = build_restore_audit_entry("key", from.path, &self.contents.header, replaced);
        for row in self.rows.iter().filter(|row| ids.contains(&row.record.header.id)) {
            let id = row.record.header.id;
            importer.import(change, row, true)?;
            let key_restrictions = importer.restrictions_of(change, row);
            restore_details.add_object(change, id, key_restrictions, None)?;
            audit_entry = audit_entry.object(id);
        }
        if let Some(then) = then {
            audit_entry = audit_entry.user(then.audit_principal());
        }
        let mut restored = RestoreOutcome {
            objects: ids.len() as u64,
            details: restore_details,
            needs_force: replaced && !force,
            approval,
            ..RestoreOutcome::default()
        };
        survivors.reapply(change, &|id| ids.contains(&id), &mut restored)?;
        for row in &in_backup {
            restored.notices.namesakes.extend(find_namesake(change, row, self.series)?);
        }
        audit_with_rights(change, officer, audit_entry, &restored.notices.regained)?;
        Ok(restored)
    }

    /// Returns the records that restoring these versions replaces.
    fn load_present_versions(
        &self,
        change: &WriteTransaction<'_>,
        ids: &BTreeSet<Id>,
    ) -> Result<Vec<RecordRow>> {
        let restored = self.rows.iter().map(|row| row.record.header.id).filter(|id| ids.contains(id));
        restored.filter_map(|id| change.full_record(id).transpose()).collect()
    }

    /// Returns the key's present versions, if the restore changes the active one or brings new restrictions.
    fn load_changed_versions(&self, change: &WriteTransaction<'_>, rotates: bool) -> Result<Vec<RecordRow>> {
        let find_changed = |row| restrictions::find_changed_key(change, row, MergeAuthority::MayNotLift);
        let restricts = self.restrictions_row().map_or(Ok(None), find_changed)?.is_some();
        if !rotates && !restricts {
            return Ok(Vec::new());
        }
        let headers = load_version_headers(change, &list_index_scopes(change)?, self.series)?;
        headers.iter().filter_map(|header| change.full_record(header.id).transpose()).collect()
    }

    /// Returns the key's restrictions record in the backup.
    fn restrictions_row(&self) -> Option<&RecordRow> {
        let id = restrictions_record_id(self.series);
        self.restriction_rows.iter().find(|row| row.record.header.id == id)
    }

    fn selected_rows(&self) -> impl Iterator<Item = &RecordRow> {
        let is_all = matches!(self.wanted, ObjectSelector::Versions(_));
        self.rows.iter().filter(move |row| is_all || row.record.header.id == self.id)
    }

    /// Returns the versions to restore, and whether one of them replaces an existing object. Fails with
    /// `ActionProhibited` if there is nothing to restore.
    fn find_versions_to_restore(
        &self,
        change: &WriteTransaction<'_>,
        force: bool,
    ) -> Result<(BTreeSet<Id>, bool)> {
        let (mut versions_to_restore, mut replaced) = (BTreeSet::new(), false);
        for row in self.selected_rows() {
            let id = row.record.header.id;
            let exists = change.load(RecordKind::Object, id)?.is_some();
            if !exists || force && id == self.id {
                versions_to_restore.insert(id);
                replaced |= exists;
            }
        }
        if versions_to_restore.is_empty() {
            return Err(build_prohibited_error(format_args!(
                "object {} exists, and no version is missing, so there is nothing to bring back. --force would undo its \
                 changes since the backup",
                self.id
            )));
        }
        Ok((versions_to_restore, replaced))
    }

    /// Checks that the key's existing versions have the same owner as in the backup. Fails with `ActionProhibited`.
    fn check_owner_unchanged(&self, change: &mut WriteTransaction<'_>, owner: Id) -> Result<()> {
        let mut others = Vec::new();
        for row in self.selected_rows() {
            let Some(present) = change.load(RecordKind::Object, row.record.header.id)? else { continue };
            let now = record_owner(&present, |record| change.decrypt_body(record, BodyKey::Seal))?;
            let then = record_owner(&row.record, |record| change.decrypt_body(record, BodyKey::Seal))?;
            others.extend((now != then).then_some((present.header.id, now)));
        }
        // The search index is partitioned by owner, and key versions created after the backup may have a different
        // owner. So search the partitions of all users.
        if let (ObjectSelector::Versions(first), true) = (self.wanted, owner != Id::NONE) {
            let users: Vec<Id> = change.list(RecordKind::User)?.into_iter().map(|user| user.id).collect();
            let later = change.find(RecordKind::Object, &users, &[series_term(first)])?;
            others.extend(later.iter().filter(|one| one.owner != owner).map(|one| (one.id, one.owner)));
        }
        let Some((id, now)) = others.first() else { return Ok(()) };
        let name = change.user(*now)?.map_or_else(|| "another user".to_owned(), |user| user.name);
        Err(build_prohibited_error(format_args!(
            "the key now belongs to {name} (object {id}), and a restore does not change its owner: have it \
             transferred back first"
        )))
    }

    /// Builds the error that explains why the owner could not decrypt the restored key.
    fn build_owner_keys_lost_error(&self, change: &mut WriteTransaction<'_>, owner: Id) -> Result<Error> {
        let then = self.contents.accounts.get(&owner).map_or("its owner", |user| user.name.as_str());
        Ok(build_prohibited_error(match change.user(owner)? {
            None => format!(
                "the key's owner, {then}, was deleted: use --only-user {then} to restore the user and their keys"
            ),
            Some(now) => format!(
                "a password reset destroyed the encryption keys that {0} had when the backup was made. To recover \
                 the key anyway, restore the backup elsewhere, and have {0} copy it here: `strongroom key \
                 replicate`",
                now.name
            ),
        }))
    }
}

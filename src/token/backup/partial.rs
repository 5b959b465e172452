//! Partial restores: one user into the current token, or all or part of a backup onto a host that has no token.

use super::active_versions::ActiveVersions;
use super::contents::{self, BackupContents};
use super::restore::{
    RestoreOptions, RestoreOutcome, RestoreScope, build_audit_key_mismatch_error, build_restore_act,
    build_restore_audit_entry, check_cluster_mode, drop_pending_password_reset_requests, restore_all_records,
};
use super::revocations::{DistrustedObjects, list_locked_users};
use super::survivors::{RestoreInputs, RestorePath};
use super::versions::{ObjectLookup, ObjectSelector};
use super::{notices, two_person};
use crate::audit::syslog;
use crate::audit_log::WriteAuditLog;
use crate::backup::restore::BackupInput;
use crate::backup::survivors::{keep_clients, list_client_names, read_clients_to_keep};
use crate::cluster::clone;
use crate::objects::sharing::{remove_user_objects, shared_object_term};
use crate::objects::{closed, restrictions};
use crate::policy::Operation;
use crate::record_import::{ImportOutcome, ImportSource, RecordImporter};
use crate::records::class::RecordClass;
use crate::records::client::raise_logout_counters;
use crate::records::login::check_login_valid;
use crate::records::object::record_owner;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User};
use crate::rights::audit_with_rights;
use crate::{Access, Token};
use std::collections::BTreeSet;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::restrictions::MergeAuthority;
use strongroom_model::token::Role;
use strongroom_store::{
    BodyKey, ExportVerifier, ExportedRow, ReadRecords, RecordKind, RecordRow, Store, WriteTransaction,
};

fn build_no_such_user_error(name: &str) -> Error {
    Error::ArgumentsBad.because(format_args!("the backup has no user {name}"))
}

/// One user's records, collected from a backup.
struct UserRecords {
    contents: BackupContents,
    /// The user's own record.
    user: Option<RecordRow>,
    /// The user's objects.
    objects: Vec<RecordRow>,
    /// Other users' objects that are shared with the user.
    shared: Vec<RecordRow>,
    /// The backup's restrictions records, which hold each key's suspensions and active version.
    restriction_rows: Vec<RecordRow>,
    distrusted: DistrustedObjects,
}

impl Token {
    fn collect_user_records(
        &self,
        store: &Store,
        BackupInput { path, secrets }: BackupInput<'_>,
        name: &str,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<UserRecords> {
        let (mut user, mut objects, mut shared, mut restriction_rows) =
            (None, Vec::new(), Vec::new(), Vec::new());
        let mut distrusted = DistrustedObjects::read(store)?;
        let contents =
            self.read_backup_of_this_token(store, path, secrets, progress, &mut |read_state, row| {
                distrusted.process_row(store, read_state, row)?;
                let ExportedRow::Record(row) = row else { return Ok(()) };
                let id = row.record.header.id;
                let reseal =
                    || store.reencrypt_for_current_epoch(row, |record| read_state.check.decrypt_body(record));
                match RecordClass::of(&row.record.header) {
                    // Auditors come after the other accounts, and lose a name that they share with one of them.
                    RecordClass::Auditor if user.is_some() => {}
                    RecordClass::User | RecordClass::Auditor
                        if read_state.accounts.get(&id).is_some_and(|user| user.name == name) =>
                    {
                        user = Some(reseal()?);
                    }
                    RecordClass::Restrictions => restriction_rows.push(row.clone()),
                    RecordClass::Object => {
                        let Some(user) = user.as_ref().map(|user: &RecordRow| user.record.header.id) else {
                            return Ok(());
                        };
                        if record_owner(&row.record, |record| read_state.check.decrypt_body(record))? == user
                        {
                            objects.push(reseal()?);
                        } else if row.keys.iter().any(|(grantee, _)| *grantee == user) {
                            shared.push(row.clone());
                        }
                    }
                    RecordClass::Token
                    | RecordClass::User
                    | RecordClass::Auditor
                    | RecordClass::Registry
                    | RecordClass::Client
                    | RecordClass::LogoutCounter
                    | RecordClass::Mark
                    | RecordClass::DirectoryEntry
                    | RecordClass::Member
                    | RecordClass::Epoch
                    | RecordClass::Tombstone => {}
                }
                Ok(())
            })?;
        Ok(UserRecords { contents, user, objects, shared, restriction_rows, distrusted })
    }

    /// Restores a deleted user. With `force`, replaces an existing user and all their objects with those in the backup.
    pub(super) fn restore_user(
        &self,
        access: Access<'_>,
        from: BackupInput<'_>,
        name: &str,
        RestoreOptions { force, dry_run, .. }: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let officer = Self::require_officer(access, Operation::Backup)?;
        let store = self.store()?;
        let user_records = self.collect_user_records(&store, from, name, progress)?;
        let row = user_records.user.as_ref().ok_or_else(|| build_no_such_user_error(name))?;
        let user = user_records
            .contents
            .accounts
            .get(&row.record.header.id)
            .ok_or_else(|| build_no_such_user_error(name))?;
        let policy = store.reset_policy()?;
        let mut restored = RestoreOutcome::default();
        let restore = RestoreInputs {
            distrusted: Some(&user_records.distrusted),
            restrictions: &user_records.restriction_rows,
            ..RestoreInputs::new(RestorePath::User, from, &user_records.contents)
        };
        let written = self.write_restore(&store, dry_run, |change| {
            check_login_valid(change, officer)?;
            let id = user.header.id;
            if user.role == Role::Officer {
                return Err(Error::ActionProhibited.because(format_args!(
                    "{name} is an officer and cannot be restored individually: officers own no objects, and their \
                     password-reset shares in the backup are out of date; create the officer again"
                )));
            }
            let present = change.user(id)?.is_some();
            let needs_force = present && !force;
            if needs_force && !dry_run {
                return Err(Error::ActionProhibited.because(format_args!(
                    "{name} already exists: use --force to replace the user and all their objects with those in \
                     the backup"
                )));
            }
            let what = format!("the user {}, with all objects", user.name_and_id());
            let act = build_restore_act(&what, &user_records.contents.header, &[("--force", force)]);
            two_person::raise_formats_for(change, &user_records.contents.header)?;
            let keys = closed::closed_keys_of(change, id)?;
            let changed = two_person::find_versions_of_others(change, id, &user_records.objects)?;
            let (_, approval) = self.require_restore_approval(change, officer, act, keys, &user_records.objects, changed)?;
            let survivors = restore.capture(change, officer)?;
            let removed = if present { remove_user_objects(change, id)? } else { Vec::new() };
            let UserRecords { restriction_rows, objects, .. } = &user_records;
            let restricted = restrictions::select_for_keys(change, restriction_rows, objects)?;
            restrictions::absorb(change, restricted.iter().map(|(_, row)| *row), MergeAuthority::MayLift)?;
            let origin = ImportSource::Backup(&user_records.contents.accounts);
            let mut importer = RecordImporter::new(change, officer, origin)?;
            if let ImportOutcome::Rejected(_) = importer.import(change, row, true)? {
                return Err(Error::ActionProhibited
                    .because(format_args!("another user named {name} now exists: delete that user first")));
            }
            let own;
            (restored, own) = user_records.restore_objects(change, &mut importer, user, force || needs_force)?;
            (restored.needs_force, restored.approval) = (needs_force, approval);
            survivors.reapply(change, &|one| one == id || own.contains(&one), &mut restored)?;
            restored.notices.dropped = notices::find_dropped_objects(&removed, own);
            restored.details.add_user(change, id, policy)?;
            let audit_entry = build_restore_audit_entry("user", from.path, &user_records.contents.header, present).user(user.audit_principal());
            let audit_entry = user_records.objects.iter().fold(audit_entry, |audit_entry, row| audit_entry.object(row.record.header.id));
            let audit_entry = if removed.is_empty() { audit_entry } else { audit_entry.detail("replaced", removed.len()) };
            audit_with_rights(change, officer, audit_entry, &restored.notices.regained)
        });
        restored.merged.pending = is_awaiting_quorum(written)?;
        self.clear_password_cache();
        let _ = self.refresh_cache(&store).inspect_err(Error::log);
        Ok(restored)
    }

    /// Creates a token from a backup on a host that has no token. If `name` is given, this host becomes the first
    /// member of a new cluster, with that member name.
    ///
    /// `scope` selects what is restored: the whole backup, one user, or one key and its owner. The officers are always
    /// restored.
    pub(super) fn restore_to_new_token(
        &self,
        BackupInput { path, secrets }: BackupInput<'_>,
        scope: RestoreScope<'_>,
        RestoreOptions { audit_key, cluster, with_clients, dry_run, .. }: RestoreOptions,
        name: Option<&str>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<RestoreOutcome> {
        let mut lookup = match scope {
            RestoreScope::Key(id) | RestoreScope::Version(id) => Some(ObjectLookup::new(id)),
            RestoreScope::Whole | RestoreScope::User(_) => None,
        };
        let contents = contents::read_and_verify_backup(path, secrets, progress, &mut |_, row| {
            lookup.iter_mut().for_each(|lookup| lookup.process_row(row));
            Ok(())
        })?;
        check_cluster_mode(cluster, false, contents.counts.members > 0)?;
        // The audit log's signing key need not be checked again when the backup is read a second time. That read must
        // find the same state digest, which implies the same key.
        if audit_key.is_some() && contents.audit_key != audit_key {
            return Err(build_audit_key_mismatch_error());
        }
        let part = |owner, objects| RestoreSelection {
            accounts: select_officers_and_user(&contents, owner),
            owner,
            objects,
        };
        let (scope_name, part) = match (scope, lookup) {
            (RestoreScope::User(name), _) => {
                let owner =
                    contents.user_by_name(name).ok_or_else(|| build_no_such_user_error(name))?.header.id;
                ("user", Some(part(owner, None)))
            }
            (_, Some(lookup)) => {
                // The new token has no records yet, so a key's first version cannot be looked up there if it is
                // missing from the backup.
                let (series, row) = lookup.resolve_first_version(&contents, || Ok(Vec::new()))?;
                let check = ExportVerifier::new(&contents.identity)?;
                let owner = record_owner(&row.record, |record| check.decrypt_body(record))?;
                let objects = if let RestoreScope::Version(id) = scope {
                    ObjectSelector::One(id)
                } else {
                    ObjectSelector::Versions(series)
                };
                ("key", Some(part(owner, Some(objects))))
            }
            (_, None) => ("whole", None),
        };
        let mut restored = RestoreOutcome::default();
        let audit_entry = build_restore_audit_entry(scope_name, path, &contents.header, false);
        let audit_entry = if with_clients { audit_entry.detail("clients", "kept") } else { audit_entry };
        let mut lines = Vec::new();
        let populate = |change: &mut WriteTransaction<'_>| {
            restored = match &part {
                None => restore_all_records(
                    change,
                    BackupInput { path, secrets },
                    &contents,
                    true,
                    progress,
                    &mut |_| {},
                )?,
                Some(part) => {
                    let (put, second_pass) =
                        restore_selection(change, BackupInput { path, secrets }, part, progress)?;
                    second_pass.check_unchanged(&contents)?;
                    drop_pending_password_reset_requests(change)?;
                    put
                }
            };
            change.append_audit_entry(audit_entry)?;
            let clients = read_clients_to_keep(change, with_clients)?;
            clone::leave_cluster(change)?;
            keep_clients(change, clients)?;
            restored.clients = list_client_names(change, with_clients)?;
            raise_logout_counters(change, &contents.logout_counters)?;
            // In a newly created token, no key's active version can change. The rotation state is read only to report
            // keys that have no active version.
            let mut keys = ActiveVersions::read(change, None)?;
            keys.load_backup_restrictions(change, &restrictions::load_restrictions_rows(change)?)?;
            keys.record_active_versions(change, |_| true, &mut restored)?;
            restored.notices.locked = list_locked_users(change)?.into_iter().map(|user| user.name).collect();
            name.map_or(Ok(()), |name| clone::create_cloned_cluster(change, name))?;
            lines = change.audit_lines().to_vec();
            Ok(())
        };
        if dry_run {
            Store::preview_restore(&contents.identity, populate)?;
        } else {
            let store = Store::restore(&self.config, &contents.identity, populate)?;
            self.config.audit_syslog.iter().for_each(|socket| syslog::send_audit_lines(socket, &lines));
            self.replace_store(Some(Arc::new(store)));
        }
        Ok(RestoreOutcome { created_token: true, ..restored })
    }
}

/// Returns the ids of all officers, plus `user_id`.
fn select_officers_and_user(contents: &BackupContents, user_id: Id) -> BTreeSet<Id> {
    let accounts = contents.accounts.values();
    let kept = accounts.filter(|user| user.role == Role::Officer || user.header.id == user_id);
    kept.map(|user| user.header.id).collect()
}

/// The accounts and objects selected for a partial restore.
struct RestoreSelection {
    accounts: BTreeSet<Id>,
    /// The selected crypto user. All other selected accounts are officers.
    owner: Id,
    /// The selected objects, or `None` to select all objects that the owner has.
    objects: Option<ObjectSelector>,
}

/// Stores the selected part of a backup, along with the token record, the approvers and the audit log.
fn restore_selection(
    change: &mut WriteTransaction<'_>,
    BackupInput { path, secrets }: BackupInput<'_>,
    RestoreSelection { accounts, owner, objects }: &RestoreSelection,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(RestoreOutcome, BackupContents)> {
    let mut restored = RestoreOutcome::default();
    let contents = contents::read_and_verify_backup(path, secrets, progress, &mut |read_state, row| {
        let row = match row {
            ExportedRow::TokenIdentity(_) => return Ok(()),
            ExportedRow::Line(sequence, body) => return change.import_audit_line(*sequence, body),
            ExportedRow::Record(row) => row,
        };
        let id = row.record.header.id;
        match RecordClass::of(&row.record.header) {
            RecordClass::Token | RecordClass::Restrictions | RecordClass::Registry => {
                change.import_record(row)
            }
            RecordClass::User | RecordClass::Auditor if accounts.contains(&id) => {
                restored.users += 1;
                change.import_record(row)
            }
            RecordClass::Object
                if match objects {
                    Some(wanted) => wanted.matches(&read_state.check, row),
                    None => {
                        record_owner(&row.record, |record| read_state.check.decrypt_body(record))? == *owner
                    }
                } =>
            {
                restored.objects += 1;
                let keys = row.keys.iter().filter(|(grantee, _)| accounts.contains(grantee));
                change.import_record(&RecordRow { keys: keys.cloned().collect(), ..row.clone() })
            }
            RecordClass::User
            | RecordClass::Auditor
            | RecordClass::Object
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry
            | RecordClass::Member
            | RecordClass::Epoch
            | RecordClass::Tombstone => Ok(()),
        }
    })?;
    Ok((restored, contents))
}

/// Returns whether the write committed locally but was not confirmed by the cluster's majority in time. A restore does
/// not treat this as a failure.
pub(super) fn is_awaiting_quorum(written: Result<()>) -> Result<bool> {
    match written {
        Err(error) if error == Error::Pending => {
            error.log();
            Ok(true)
        }
        other => other.map(|()| false),
    }
}

impl UserRecords {
    /// Restores a user's objects, except those that now have a different owner. Also restores the user's access to
    /// shared objects whose data key has not changed since the backup. Returns the totals, and the ids of the restored
    /// objects that the user owns.
    fn restore_objects(
        &self,
        change: &mut WriteTransaction<'_>,
        importer: &mut RecordImporter<'_>,
        user: &User,
        force: bool,
    ) -> Result<(RestoreOutcome, BTreeSet<Id>)> {
        let (mut restored, mut own) =
            (RestoreOutcome { users: 1, ..RestoreOutcome::default() }, BTreeSet::new());
        for row in &self.objects {
            let id = row.record.header.id;
            if let Some(present) = change.load(RecordKind::Object, id)? {
                let owner = record_owner(&present, |record| change.decrypt_body(record, BodyKey::Seal))?;
                let same_user = owner == user.header.id;
                if !(same_user && force) {
                    // Private objects outlive their owner's record if a partial backup lacks that.
                    let data_key = row.keys.iter().find(|(of, _)| *of == owner).map(|(_, key)| key.clone());
                    let is_usable = same_user && change.load_key(id, owner)? == data_key;
                    restored.skipped += u64::from(!is_usable);
                    continue;
                }
            }
            importer.import(change, row, true)?;
            own.insert(id);
            let key_restrictions = importer.restrictions_of(change, row);
            restored.details.add_object(change, id, key_restrictions, None)?;
            restored.objects += 1;
        }
        let user_id = user.header.id;
        for row in &self.shared {
            let (id, owner) = (row.record.header.id, row.record.header.owner);
            let now = change.load(RecordKind::Object, id)?;
            let same_owner = now.as_ref().is_some_and(|now| now.header.owner == owner);
            let wrapped =
                |grantee: Id| row.keys.iter().find(|(of, _)| *of == grantee).map(|(_, key)| key.clone());
            let same_key = same_owner && change.load_key(id, owner)? == wrapped(owner);
            match wrapped(user_id).filter(|_| same_key && !importer.is_access_revoked(change, row, user_id)) {
                Some(key) => {
                    change.put_key(id, user_id, &key)?;
                    // Restore the backup's search index terms only if the object is unchanged since the backup.
                    // Otherwise they are stale: until the owner next writes the object, this user can find it by
                    // listing shared objects, but not by attribute.
                    if now.as_ref() == Some(&row.record) {
                        change.restore_terms(id, &row.terms)?;
                    } else {
                        change.add_terms(id, user_id, &[shared_object_term()])?;
                    }
                    if change.member_id().is_some() {
                        change.bump_version(id)?;
                    }
                    let key_restrictions = importer.restrictions_of(change, row);
                    restored.details.add_object(change, id, key_restrictions, Some(&[user_id]))?;
                    restored.objects += 1;
                }
                None => restored.skipped += 1,
            }
        }
        Ok((restored, own))
    }
}

//! Preserves revocations across a restore: users locked by an officer, withdrawn trust, and logouts.

use super::contents::{BackupContents, BackupReadState};
use crate::objects::session_copies::fingerprint_key;
use crate::objects::trusted;
use crate::records::class::{RecordClass, is_mark};
use crate::records::client::{logout_count, raise_logout_counters};
use crate::records::marks::Mark;
use crate::records::object::{decode_or_empty, list_index_scopes};
use crate::records::user::{ReadUsers, User};
use cryptoki_sys::{CKA_CLASS, CKA_TRUSTED, CKO_DATA};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::token::Role;
use strongroom_store::{BodyKey, ExportedRow, ReadRecords, RecordKind, Store, WriteTransaction};

/// The ids of the objects from which an officer has withdrawn trust (`CKA_TRUSTED`).
#[derive(Default)]
pub(super) struct DistrustedObjects {
    ids: BTreeSet<Id>,
    /// The public objects whose record in the backup says that they are trusted, with their content fingerprints.
    stored_as_trusted: Vec<(Id, [u8; 32])>,
}

impl DistrustedObjects {
    /// Finds the private keys whose own records show that trust was withdrawn.
    /// [`DistrustedObjects::process_row`] adds the objects that have a mark.
    pub(super) fn read(store: &Store) -> Result<DistrustedObjects> {
        let (mut ids, scopes) = (BTreeSet::new(), list_index_scopes(store)?);
        ids.extend(
            store
                .find(RecordKind::Object, &scopes, &[trusted::trust_index_term(false)])?
                .iter()
                .map(|key| key.id),
        );
        for key in store.find(RecordKind::Object, &scopes, &[trusted::trust_index_term(true)])? {
            ids.remove(&key.id);
        }
        Ok(DistrustedObjects { ids, stored_as_trusted: Vec::new() })
    }

    /// Updates the set of distrusted objects from the backup's next row. A public object that is trusted in the backup
    /// counts as distrusted if the token's current copy is not trusted.
    pub(crate) fn process_row(
        &mut self,
        store: &Store,
        read_state: &BackupReadState,
        row: &ExportedRow,
    ) -> Result<()> {
        let ExportedRow::Record(row) = row else { return Ok(()) };
        let header = row.record.header;
        if RecordClass::of(&header) == RecordClass::Object && Mark::Distrust(header.id).is_on(store)? {
            self.ids.insert(header.id);
        }
        let is_data = || read_state.check.has_term(row, &(CKA_CLASS, CKO_DATA.to_le_bytes().to_vec()));
        if RecordClass::of(&header) != RecordClass::Object || header.owner != Id::NONE || is_data() {
            return Ok(());
        }
        let object = decode_or_empty(&read_state.check.decrypt_body(&row.record)?);
        if !object.flag(CKA_TRUSTED) {
            self.ids.remove(&header.id);
            return Ok(());
        }
        self.stored_as_trusted.push((header.id, object.content_fingerprint(&fingerprint_key(store))));
        // Ignore load errors, so that a damaged record can still be replaced from the backup.
        let present = store.load(RecordKind::Object, header.id).inspect_err(Error::log).ok().flatten();
        let present = present.and_then(|record| {
            Object::decode(&store.decrypt_body(&record, BodyKey::Seal).inspect_err(Error::log).ok()?).ok()
        });
        match present.map(|object| object.flag(CKA_TRUSTED)) {
            Some(true) => drop(self.ids.remove(&header.id)),
            Some(false) => drop(self.ids.insert(header.id)),
            None => {}
        }
        Ok(())
    }

    /// Withdraws trust from these objects again, if they were restored, and returns their ids.
    pub(crate) fn apply(
        &self,
        change: &mut WriteTransaction<'_>,
        backup: &BackupContents,
        is_restored: impl Fn(Id) -> bool,
    ) -> Result<Vec<String>> {
        for (_, fingerprint) in self.stored_as_trusted.iter().filter(|(id, _)| is_restored(*id)) {
            take_if_on(change, backup, Mark::DistrustedContent(fingerprint))?;
        }
        let mut untrusted = Vec::new();
        for id in self.ids.iter().filter(|id| is_restored(**id)) {
            if let Some(record) = change.load(RecordKind::Object, *id)? {
                trusted::withdraw_trust(change, *id, record.header.owner)?;
                untrusted.push(id.to_string());
            }
        }
        Ok(untrusted)
    }
}

/// Returns the users whom an officer has locked. Skips damaged records, which the restore will replace.
pub(super) fn list_locked_users(records: &impl ReadRecords) -> Result<Vec<User>> {
    Ok(records.salvage_users()?.filter(User::is_locked_by_officer).collect())
}

/// Relocks any of these users that the restore unlocked. Fails with `ActionProhibited` if that leaves no officer able
/// to log in.
pub(super) fn relock_users(change: &mut WriteTransaction<'_>, locked: &[User]) -> Result<()> {
    let mut officers = Vec::new();
    for before in locked {
        let Some(mut user) = change.user(before.header.id)?.filter(|user| !user.is_locked_by_officer())
        else {
            continue;
        };
        user.lock_by_officer();
        user.save(change)?;
        if user.role == Role::Officer {
            officers.push(before.name.as_str());
        }
    }
    match officers.first() {
        Some(name) if change.officers()?.iter().all(User::is_locked_by_officer) => {
            Err(Error::ActionProhibited.because(format_args!(
                "every officer in the backup is locked now, and would stay locked after the restore, so nobody \
                 could manage the token. Run `strongroom user unlock {name}` first, and change that password \
                 after the restore"
            )))
        }
        _ => Ok(()),
    }
}

/// The users whom an officer locked after the backup was made, and never explicitly unlocked. A
/// restore brings back the password that the officer wanted to block. So these users must be locked again, even if a
/// password reset or a deletion has ended the lock since. So must those whose newer second factor the restore undoes.
pub(super) struct UsersLockedSinceBackup {
    users: BTreeSet<Id>,
    /// Those who were unlocked since, perhaps with another password than the backup's.
    doubtful: BTreeSet<Id>,
    /// The officers who could log in before the restore. One whom it brings back may have been deleted for a reason.
    present_officers: BTreeSet<Id>,
}

impl UsersLockedSinceBackup {
    pub(super) fn read(store: &impl ReadRecords, backup: &BackupContents) -> Result<UsersLockedSinceBackup> {
        let mut users = BTreeSet::new();
        let mut doubtful = BTreeSet::new();
        for (id, then) in &backup.accounts {
            let mark = Mark::Lock(*id);
            let present = store.salvage_user(*id);
            if undoes_second_factor(store, backup, then, present.as_ref())? {
                users.insert(*id);
                continue;
            }
            let is_on = mark.is_on(store)?;
            if !is_on && present.as_ref().is_some_and(|now| now.kdf_params == then.kdf_params) {
                continue;
            }
            // The marks alone do not decide: a migrated one is younger than its lock, and a backup may have another history.
            let marks_differ = mark.read(store)? != mark.find_in(&backup.logout_counters);
            let is_newer = match present {
                Some(User { last_lock: time @ Some(1..), .. }) => {
                    time > then.last_lock || marks_differ && time != then.last_lock
                }
                // Earlier releases kept no time. If the backup's password is the present one, it lifts nothing.
                Some(now) => marks_differ && now.kdf_params != then.kdf_params,
                None => marks_differ,
            };
            let group = if is_on { &mut users } else { &mut doubtful };
            group.extend(is_newer.then_some(*id));
        }
        let officers =
            store.salvage_users()?.filter(|user| user.role == Role::Officer && !user.is_locked_by_officer());
        Ok(UsersLockedSinceBackup {
            users,
            doubtful,
            present_officers: officers.map(|officer| officer.header.id).collect(),
        })
    }

    /// Relocks the users for which `is_restored` is true. If that would leave no officer to log in, their officers stay
    /// unlocked, and their names are returned, with those of the doubtful users.
    pub(crate) fn apply(
        &self,
        change: &mut WriteTransaction<'_>,
        is_restored: impl Fn(Id) -> bool,
    ) -> Result<Vec<String>> {
        let is_affected = |id: &Id| self.users.contains(id) && is_restored(*id);
        let remains = |officer: &User| !officer.is_locked_by_officer() && !is_affected(&officer.header.id);
        let has_other_officer = change
            .salvage_users()?
            .any(|user| self.present_officers.contains(&user.header.id) && remains(&user));
        let mut unlocked = Vec::new();
        for id in self.users.union(&self.doubtful).copied().filter(|id| is_restored(*id)) {
            let Some(mut user) = change.user(id)?.filter(|user| !user.is_locked_by_officer()) else {
                continue;
            };
            if self.doubtful.contains(&id) || user.role == Role::Officer && !has_other_officer {
                unlocked.push(user.name);
            } else {
                user.lock_by_officer();
                user.save(change)?;
            }
        }
        Ok(unlocked)
    }
}

/// Returns whether restoring `then` brings back a replaced second factor, or none although the user still wants one.
/// `SecondFactors::reapply` cannot help: the old factor is part of the password's key, or the new one is gone.
fn undoes_second_factor(
    store: &impl ReadRecords,
    backup: &BackupContents,
    then: &User,
    present: Option<&User>,
) -> Result<bool> {
    if let Some(now) = present
        && let Some(new) = now.kdf_params.second_factor
    {
        let is_replaced = then.kdf_params.second_factor.is_some_and(|old| old.key != new.key);
        return Ok(is_replaced && now.second_factor_changes >= then.second_factor_changes);
    }
    let mark = Mark::SecondFactor(then.header.id);
    Ok(mark.is_on(store)? && mark.read(store)? > mark.find_in(&backup.logout_counters))
}

/// Raises an existing token's logout counters to those of a backup, so that logins that were ended stay invalid. It takes
/// no marks: an officer can set those as they like in a copy of the token, and back that up.
pub(super) fn take_logout_counters(change: &mut WriteTransaction<'_>, backup: &BackupContents) -> Result<()> {
    let counters = backup.logout_counters.iter().filter(|(subject, _)| !is_mark(*subject));
    raise_logout_counters(change, &counters.copied().collect::<Vec<_>>())
}

/// Takes the marks of the restored users' locks that the backup has switched on, which can only take a right away. A later
/// lock then differs from them.
pub(super) fn take_lock_marks(
    change: &mut WriteTransaction<'_>,
    backup: &BackupContents,
    is_restored: impl Fn(Id) -> bool,
) -> Result<()> {
    let mut restored = backup.accounts.keys().copied().filter(|id| is_restored(*id));
    restored.try_for_each(|user| take_if_on(change, backup, Mark::Lock(user)))
}

fn take_if_on(change: &mut WriteTransaction<'_>, backup: &BackupContents, mark: Mark<'_>) -> Result<()> {
    let value = mark.find_in(&backup.logout_counters);
    if value % 2 == 1 { mark.raise(change, value) } else { Ok(()) }
}

/// Warns if the backup has marks that the token has missed. It takes none, for the reason at [`take_logout_counters`].
pub(super) fn warn_of_lost_marks(records: &impl ReadRecords, backup: &BackupContents) {
    let is_lost = |(subject, value): &(Id, u64)| {
        is_mark(*subject)
            && logout_count(records, *subject).inspect_err(Error::log).is_ok_and(|own| own < *value)
    };
    if backup.logout_counters.iter().any(is_lost) {
        log::warn!(
            "the backup is newer than this token was, so its removals of approvers and withdrawals of trust may be lost: \
             if this token had none of its own, move it aside, and restore again"
        );
    }
}

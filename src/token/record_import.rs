//! Imports records from a backup or from a clone of this token.
//!
//! Callers only select the records. This module decides whether each is stored: the newer version wins, and a destroyed
//! record stays destroyed unless an officer restores it by name. Restrictions that owners and officers set on this
//! token also apply to imported records.
//!
//! A user's keys may differ between the two tokens, because replacing a temporary password generates new ones. The
//! current keys are then linked to the former ones (`records/earlier_keys.rs`), and the user's next login re-encrypts
//! the imported objects for the current keys. With reset policy `keeps`, an officer can create the link. Otherwise the
//! former keys stay unlinked until the user has entered the former password once.
//!
//! Two paths bypass this module. A full restore, or a restore into a new file, has no existing records to conflict with
//! (`backup/restore.rs`). Cluster members must all reach the same decision with nobody logged in (`receive.rs` in the
//! replication crate).

use crate::Login;
use crate::accounts::reconciliation::merge_discarded_version;
use crate::objects::restrictions::{AllRestrictions, restored_marker_term};
use crate::objects::{closed, restrictions, trusted};
use crate::records::class::RecordClass;
use crate::records::marks::Mark;
use crate::records::resets::ShareholderStatus;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::UserKeys;
use crate::replica::formats;
use crate::resets::reset_key::{ResetKey, rekey_imported_user};
use std::collections::BTreeMap;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::token::Role;
use strongroom_store::merge::{MergeOutcome, resolve_conflict};
use strongroom_store::{ReadRecords, RecordKind, RecordRow, WriteTransaction};

/// The outcome of importing one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The record was stored.
    Imported,
    /// This version was already present.
    Unchanged,
    /// The local version is newer, and was kept.
    LocalIsNewer,
    /// The record was destroyed locally, and stays destroyed.
    Destroyed,
    Rejected(ImportRejection),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportRejection {
    /// A local record of another kind has the same id.
    OtherKind,
    /// Another local user has the same name.
    NameTaken,
    /// The object's owner does not exist locally, or could not decrypt it.
    NoOwner,
}

/// Returns the reason to skip an incoming record, or `None` if it should be stored. `local` is the existing record with
/// the same id.
pub(crate) fn reason_to_skip(local: Option<&RecordRow>, incoming: &RecordRow) -> Option<ImportOutcome> {
    let is_gone = |row: &RecordRow| row.record.header.kind == RecordKind::Gone;
    match resolve_conflict(local, incoming) {
        MergeOutcome::TakeRemote => None,
        MergeOutcome::KeepLocal if local.is_some_and(is_gone) && !is_gone(incoming) => {
            Some(ImportOutcome::Destroyed)
        }
        MergeOutcome::KeepLocal if !local.is_some_and(is_gone) => Some(ImportOutcome::LocalIsNewer),
        MergeOutcome::Identical | MergeOutcome::KeepLocal => Some(ImportOutcome::Unchanged),
        MergeOutcome::KindMismatch => Some(ImportOutcome::Rejected(ImportRejection::OtherKind)),
    }
}

/// The source of imported records, with the users as recorded at that source.
pub(crate) enum ImportSource<'a> {
    Backup(&'a BTreeMap<Id, User>),
    /// A clone (an independent copy) of this token, with the clone's reset key (its escrow key for password resets) if
    /// that is known.
    Clone(&'a BTreeMap<Id, User>, Option<ResetKey>),
}

/// Whether a user can decrypt imported data that was encrypted for that user's keys on the source token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decryptability {
    Yes,
    /// The user can decrypt the data only after entering their former password once.
    WithFormerPassword,
    No,
}

struct ImportMode {
    by_name: bool,
    /// Whether a backup brings the record back, rather than updates it.
    is_restored: bool,
}

/// Imports records within one transaction, on behalf of an officer or the objects' owner.
pub(crate) struct RecordImporter<'a> {
    login: &'a Login,
    policy: ResetPolicy,
    users: &'a BTreeMap<Id, User>,
    from_backup: bool,
    reset_keys: Vec<ResetKey>,
    can_decrypt: BTreeMap<Id, Decryptability>,
    restrictions: AllRestrictions,
}

impl<'a> RecordImporter<'a> {
    /// Creates an importer. The caller must store any imported restrictions first.
    pub(super) fn new(
        change: &WriteTransaction<'_>,
        login: &'a Login,
        origin: ImportSource<'a>,
    ) -> Result<RecordImporter<'a>> {
        let (users, from_backup, of_clone) = match origin {
            ImportSource::Backup(users) => (users, true, None),
            ImportSource::Clone(users, reset_key) => (users, false, reset_key),
        };
        let now = change.user(login.user)?;
        let of_record = |record: &User| {
            let secret = login.current_reset_key(record)?;
            Some(ResetKey { secret, key_id: record.reset_key_id })
        };
        let records = now.iter().chain(users.get(&login.user)).filter(|record| !record.reset_key.is_empty());
        let mut reset_keys: Vec<_> = records.filter_map(of_record).chain(of_clone).collect();
        reset_keys.extend(now.iter().flat_map(|now| login.former_reset_keys(now)));
        Ok(RecordImporter {
            login,
            policy: change.reset_policy()?,
            users,
            from_backup,
            reset_keys,
            can_decrypt: BTreeMap::new(),
            restrictions: AllRestrictions::new(restrictions::load_all(change)?),
        })
    }

    /// Stores a record unless the local version wins the conflict. `by_name` means that an officer explicitly requested
    /// this record, in which case it replaces any local version.
    pub(super) fn import(
        &mut self,
        change: &mut WriteTransaction<'_>,
        row: &RecordRow,
        by_name: bool,
    ) -> Result<ImportOutcome> {
        let local = change.full_record(row.record.header.id)?;
        if let Some(known) = reason_to_skip(local.as_ref(), row).filter(|_| !by_name) {
            return Ok(known);
        }
        let is_restored = self.from_backup && (by_name || local.is_none());
        match RecordClass::of(&row.record.header) {
            RecordClass::Object
            | RecordClass::Restrictions
            | RecordClass::Registry
            | RecordClass::Client
            | RecordClass::LogoutCounter
            | RecordClass::Mark
            | RecordClass::DirectoryEntry => {
                self.import_object(change, row, ImportMode { by_name, is_restored })
            }
            RecordClass::User | RecordClass::Auditor => {
                self.import_user(change, row, local.as_ref(), ImportMode { by_name, is_restored })
            }
            RecordClass::Token | RecordClass::Member | RecordClass::Epoch | RecordClass::Tombstone => {
                change.apply_remote(row).map(|()| ImportOutcome::Imported)
            }
        }
    }

    /// Imports an object. Its data key is kept only for users who can decrypt it and whose access was not revoked.
    fn import_object(
        &mut self,
        change: &mut WriteTransaction<'_>,
        row: &RecordRow,
        ImportMode { by_name, is_restored }: ImportMode,
    ) -> Result<ImportOutcome> {
        let (id, owner) = (row.record.header.id, row.record.header.owner);
        if !self.from_backup && closed::is_closed(change, row) {
            return Err(Error::ActionProhibited.because("a closed key is never copied to another token"));
        }
        // If the owner must first enter a former password to decrypt the key, the key is imported only when it was
        // requested by name. That kind of restore also reports the condition to the operator.
        let is_usable = match owner {
            Id::NONE => true,
            _ if by_name => self.owner_can_decrypt(change, owner)? != Decryptability::No,
            _ => self.can_decrypt(change, owner)?,
        };
        if !is_usable {
            return Ok(ImportOutcome::Rejected(ImportRejection::NoOwner));
        }
        let mut keys = Vec::new();
        for (grantee, wrapped) in &row.keys {
            if *grantee == owner
                || self.can_decrypt(change, *grantee)? && !self.is_access_revoked(change, row, *grantee)
            {
                keys.push((*grantee, wrapped.clone()));
            }
        }
        let grantees: Vec<Id> = keys.iter().map(|(grantee, _)| *grantee).collect();
        store_record(change, &RecordRow { keys, ..row.clone() }, by_name)?;
        for grantee in grantees.into_iter().filter(|_| is_restored) {
            change.add_terms(id, grantee, &[restored_marker_term()])?;
        }
        if closed::is_closed(change, row) {
            closed::record_restored_hosts(change, id)?;
        }
        if Mark::Distrust(id).is_on(change)? {
            trusted::withdraw_trust(change, id, owner)?;
        }
        Ok(ImportOutcome::Imported)
    }

    /// Imports a user record. Its escrowed keys are re-encrypted for this token's current reset key (the escrow key for
    /// password resets). Any pending reset request from the source is dropped.
    fn import_user(
        &mut self,
        change: &mut WriteTransaction<'_>,
        row: &RecordRow,
        local: Option<&RecordRow>,
        ImportMode { by_name, is_restored }: ImportMode,
    ) -> Result<ImportOutcome> {
        let id = row.record.header.id;
        let incoming = change.decrypt_user(&row.record)?;
        if change.user_named(&incoming.name)?.is_some_and(|other| other.header.id != id) {
            return Ok(ImportOutcome::Rejected(ImportRejection::NameTaken));
        }
        if incoming.kdf_params.second_factor.is_some() {
            formats::raise_formats(change)?;
        }
        store_record(change, row, by_name)?;
        local.filter(|_| !by_name).map_or(Ok(()), |local| merge_discarded_version(change, local))?;
        let mut user = change.user(id)?.ok_or(Error::GeneralError)?;
        let can_decrypt = |reset: &&ResetKey| match user.role {
            Role::User => UserKeys::unwrap_for_reset(&reset.secret, &user.escrowed_keys, user.public).is_ok(),
            // An officer restored from a backup always receives the current reset key, so the former one is needed only
            // for an officer from a clone.
            _ => !self.from_backup && reset.key_id == user.reset_key_id,
        };
        let former_reset_key = self.reset_keys.iter().find(can_decrypt).map(|reset| &reset.secret);
        let mut is_changed = user.link_keys_using_reset_key(&self.reset_keys)?;
        is_changed |= rekey_imported_user(change, self.login, self.policy, former_reset_key, &mut user)?;
        is_changed |= user.request.take().is_some();
        if is_restored {
            // Increment the credential version, so that no host keeps accepting a cached password that was set after
            // the backup.
            user.credential_version += 1;
            is_changed = true;
        }
        let is_shareholder = matches!(self.policy, ResetPolicy::Quorum { .. })
            && user.shareholder_status != ShareholderStatus::TemporaryPassword;
        if !self.from_backup && user.role == Role::Officer && is_shareholder {
            // An officer copied from another cluster does not yet hold any of this cluster's Shamir shares for password
            // resets.
            user.shareholder_status = ShareholderStatus::TemporaryPassword;
            is_changed = true;
        }
        if is_changed {
            user.save(change)?;
        }
        Ok(ImportOutcome::Imported)
    }

    /// Returns the owner's restrictions on the key of which this record is a version.
    pub(crate) fn restrictions_of(
        &self,
        change: &WriteTransaction<'_>,
        row: &RecordRow,
    ) -> Option<&Restrictions> {
        self.restrictions.find(change, row).map(|(_, restrictions)| restrictions)
    }

    /// Returns whether the owner revoked a user's access to this key.
    pub(crate) fn is_access_revoked(&self, change: &WriteTransaction<'_>, row: &RecordRow, user: Id) -> bool {
        self.restrictions_of(change, row)
            .is_some_and(|restrictions| restrictions.is_share_revoked(user.0, row.record.header.id.0))
    }

    fn can_decrypt(&mut self, change: &mut WriteTransaction<'_>, id: Id) -> Result<bool> {
        self.link_source_keys(change, id, false).map(|opens| opens != Decryptability::No)
    }

    /// Returns whether an owner can decrypt what was encrypted for them at the source, possibly only with a former
    /// password.
    pub(crate) fn owner_can_decrypt(
        &mut self,
        change: &mut WriteTransaction<'_>,
        id: Id,
    ) -> Result<Decryptability> {
        self.link_source_keys(change, id, true)
    }

    /// Encrypts the keys that a user had on the source token for the user's current keys, so that the user can decrypt
    /// imported objects.
    fn link_source_keys(
        &mut self,
        change: &mut WriteTransaction<'_>,
        id: Id,
        is_owner: bool,
    ) -> Result<Decryptability> {
        if let Some(known) = self.can_decrypt.get(&id) {
            return Ok(*known);
        }
        let can_decrypt = match (self.users.get(&id), change.user(id)?) {
            (Some(at_source), Some(mut now))
                if !now.earlier_keys.can_decrypt(&now.public, &at_source.public) =>
            {
                now.earlier_keys.merge(&now.public, &at_source.earlier_keys, at_source.keys_to_preserve());
                now.link_keys_using_reset_key(&self.reset_keys)?;
                let is_unlinked =
                    now.earlier_keys.unlinked.iter().any(|keys| keys.public == at_source.public);
                let can_decrypt = match now.earlier_keys.can_decrypt(&now.public, &at_source.public) {
                    true => Decryptability::Yes,
                    false if is_unlinked && is_owner => Decryptability::WithFormerPassword,
                    false => Decryptability::No,
                };
                if can_decrypt != Decryptability::No {
                    now.save(change)?;
                }
                can_decrypt
            }
            (Some(_), Some(_)) => Decryptability::Yes,
            _ => Decryptability::No,
        };
        self.can_decrypt.insert(id, can_decrypt);
        Ok(can_decrypt)
    }
}

fn store_record(change: &mut WriteTransaction<'_>, row: &RecordRow, by_name: bool) -> Result<()> {
    if by_name { change.restore_record(row) } else { change.apply_remote(row) }
}

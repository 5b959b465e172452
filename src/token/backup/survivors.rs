//! The list of what outlives a restore into an existing token (docs/specification/backups.md, "What a restore does not undo").
//!
//! Every path captures this state before it changes a record, and reapplies it afterwards, in the same transaction. To
//! add a kind of restriction, add a row to [`SURVIVORS`]. A mark (`records/marks.rs`) and an owner's restriction on a key
//! (`model/object/restrictions.rs`) have their rows already. Whatever returns nevertheless is named by `rights.rs`.

use super::active_versions::ActiveVersions;
use super::contents::BackupContents;
use super::restore::RestoreOutcome;
use super::revocations::{
    DistrustedObjects, UsersLockedSinceBackup, list_locked_users, relock_users, take_lock_marks,
    take_logout_counters,
};
use super::schedule::BACKUP_SCHEDULE_FIELD_TAG;
use super::{public_objects, two_person};
use crate::Login;
use crate::accounts::second_factor::SecondFactors;
use crate::backup::restore::BackupInput;
use crate::cluster::clone;
use crate::objects::restrictions;
use crate::records::REGISTRY_ID;
use crate::records::client::{self, Client, is_marked_as_revoked};
use crate::records::marks::Mark;
use crate::records::token::{ReadTokenRecord, WriteTokenRecord};
use crate::rights::RightsWatch;
use RestorePath::*;
use std::collections::{BTreeSet, HashMap};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_model::object::restrictions::MergeAuthority;
use strongroom_store::{ReadRecords, RecordKind, RecordRow, RowFingerprint, WriteTransaction};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestorePath {
    Whole,
    User,
    Key,
    /// A merge rolls no record back, so it needs few rows: `record_import` keeps whatever is newer here.
    Merge,
}

/// Each kind of state in the order in which it is reapplied, with the paths that can overwrite it.
const SURVIVORS: &[(Capture, &[RestorePath])] = &[
    (approvers, &[Whole]),
    (backup_schedule, &[Whole]),
    (key_restrictions, &[Whole, User, Key]),
    (second_factors, &[Whole, User]),
    (locks, &[Whole, User, Merge]),
    (clients_and_marks, &[Whole]),
    (withdrawn_trust, &[Whole, User, Key]),
    (logouts, &[Whole, User, Key, Merge]),
    (revoked_clients, &[Whole]),
];

/// Reads one kind of state, and returns the function that puts it back.
type Capture = for<'a> fn(&WriteTransaction<'_>, &'a RestoreInputs<'a>) -> Result<Reapply<'a>>;
type Reapply<'a> =
    Box<dyn FnOnce(&mut WriteTransaction<'_>, IsRestored<'_>, &mut RestoreOutcome) -> Result<()> + 'a>;
/// Says whether the user or object with this id came from the backup.
type IsRestored<'a> = &'a dyn Fn(Id) -> bool;

/// A restore that is about to begin.
pub(super) struct RestoreInputs<'a> {
    pub path: RestorePath,
    pub from: BackupInput<'a>,
    pub contents: &'a BackupContents,
    pub distrusted: Option<&'a DistrustedObjects>,
    /// The backup's restrictions records, unless all its records are restored.
    pub restrictions: &'a [RecordRow],
    /// For one key: the id of its first version, and all its versions in the backup.
    pub key: Option<(Id, &'a [RecordRow])>,
    /// For a whole restore: the fingerprints of the backup's records.
    pub fingerprints: Option<&'a HashMap<Id, RowFingerprint>>,
    pub starts_new_cluster: bool,
    /// If the backup's clients are to be kept: the records that were destroyed in the cluster, which they may be among.
    pub keeps_clients_except: Option<&'a BTreeSet<Id>>,
}

#[must_use]
pub(super) struct Survivors<'a> {
    states: Vec<Reapply<'a>>,
    pub rights: RightsWatch<'a>,
}

impl<'a> RestoreInputs<'a> {
    pub(super) fn new(path: RestorePath, from: BackupInput<'a>, contents: &'a BackupContents) -> Self {
        RestoreInputs {
            path,
            from,
            contents,
            distrusted: None,
            restrictions: &[],
            key: None,
            fingerprints: None,
            starts_new_cluster: false,
            keeps_clients_except: None,
        }
    }

    pub(super) fn capture(
        &'a self,
        change: &mut WriteTransaction<'_>,
        officer: &'a Login,
    ) -> Result<Survivors<'a>> {
        let rows = SURVIVORS.iter().filter(|(_, paths)| paths.contains(&self.path));
        let states = rows.map(|(capture, _)| capture(change, self)).collect::<Result<_>>()?;
        let mut rights = RightsWatch::begin(change, officer)?;
        if let Some(fingerprints) = self.fingerprints {
            rights.read_replaced(change, change.find_differing_objects(fingerprints)?);
        }
        Ok(Survivors { states, rights })
    }

    pub(super) fn read_active_versions(&self, change: &WriteTransaction<'_>) -> Result<ActiveVersions> {
        let mut keys = ActiveVersions::read(change, self.key.map(|(series, _)| series))?;
        keys.load_backup_restrictions(change, self.restrictions)?;
        if let Some((series, versions)) = self.key {
            keys.set_backup_versions(series, versions);
        }
        Ok(keys)
    }
}

impl Survivors<'_> {
    /// Call this after the transaction's last change to a record, because it also reports the rights that have returned.
    pub(super) fn reapply(
        self,
        change: &mut WriteTransaction<'_>,
        is_restored: IsRestored<'_>,
        outcome: &mut RestoreOutcome,
    ) -> Result<()> {
        change.keep_earlier_rows();
        self.states.into_iter().try_for_each(|reapply| reapply(change, is_restored, outcome))?;
        outcome.notices.regained = self.rights.finish(change)?;
        Ok(())
    }
}

fn withdrawn_trust<'a>(_: &WriteTransaction<'_>, restore: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    Ok(Box::new(move |change, is_restored, outcome| {
        if let Some(distrusted) = restore.distrusted {
            outcome.notices.untrusted = distrusted.apply(change, restore.contents, is_restored)?;
        }
        for object in &mut outcome.details.objects {
            object.trusted &= !outcome.notices.untrusted.contains(&object.id);
        }
        Ok(())
    }))
}

fn approvers<'a>(before: &WriteTransaction<'_>, _: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    let registry = before.full_record(REGISTRY_ID)?;
    Ok(Box::new(move |change, _, _| two_person::keep_registry(change, registry.as_ref())))
}

/// Its recovery keys get backups without approval, so one that was withdrawn must not return.
fn backup_schedule<'a>(before: &WriteTransaction<'_>, _: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    // A damaged record must not prevent the restore that repairs it.
    let schedule = before.token_field(BACKUP_SCHEDULE_FIELD_TAG).inspect_err(Error::log).unwrap_or_default();
    Ok(Box::new(move |change, _, _| {
        if change.token_field(BACKUP_SCHEDULE_FIELD_TAG)? == schedule {
            return Ok(());
        }
        if schedule.is_empty() {
            log::warn!(
                "the backup's schedule was not restored, and this token has none: run `strongroom backup schedule`"
            );
        } else {
            log::warn!(
                "the backup's schedule was not restored: `strongroom backup schedule show` has the present one"
            );
        }
        change.set_token_field(
            BACKUP_SCHEDULE_FIELD_TAG,
            (!schedule.is_empty()).then_some(Value::Bytes(schedule)),
        )
    }))
}

/// What owners have restricted, and which version of each key is active.
fn key_restrictions<'a>(
    before: &WriteTransaction<'_>,
    restore: &'a RestoreInputs<'a>,
) -> Result<Reapply<'a>> {
    let mut keys = restore.read_active_versions(before)?;
    let overwritten =
        (restore.path == Whole).then(|| restrictions::load_restrictions_rows(before)).transpose()?;
    Ok(Box::new(move |change, is_restored, outcome| {
        if let Some(rows) = overwritten {
            keys.load_backup_restrictions(change, &restrictions::load_restrictions_rows(change)?)?;
            restrictions::absorb(change, &rows, MergeAuthority::MayLift)?;
        }
        let changed = keys.record_active_versions(change, is_restored, outcome)?;
        if restore.path != Whole {
            public_objects::update_for_restored_keys(change, restore.from, restore.contents, &changed)?;
        }
        public_objects::add_labels_to_notices(change, &changed, &mut outcome.notices)
    }))
}

fn second_factors<'a>(before: &WriteTransaction<'_>, _: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    let factors = SecondFactors::read(before)?;
    Ok(Box::new(move |change, _, _| factors.reapply(change)))
}

fn locks<'a>(before: &WriteTransaction<'_>, restore: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    let (now, since) = (list_locked_users(before)?, UsersLockedSinceBackup::read(before, restore.contents)?);
    Ok(Box::new(move |change, is_restored, outcome| {
        relock_users(change, &now)?;
        outcome.notices.unlocked = since.apply(change, is_restored)?;
        let locked = list_locked_users(change)?.into_iter().filter(|user| is_restored(user.header.id));
        outcome.notices.locked = locked.map(|user| user.name).collect();
        Ok(())
    }))
}

/// A new cluster has a new identity, which the present clients do not trust.
fn clients_and_marks<'a>(
    before: &WriteTransaction<'_>,
    restore: &'a RestoreInputs<'a>,
) -> Result<Reapply<'a>> {
    let (rows, destroyed) = (client::load_client_rows(before)?, restore.keeps_clients_except);
    Ok(Box::new(move |change, _, _| {
        let mut of_backup = read_clients_to_keep(change, destroyed.is_some())?;
        of_backup.retain(|client| destroyed.is_some_and(|ids| !ids.contains(&client.id)));
        client::replace_client_rows(change, &rows)?;
        if restore.starts_new_cluster {
            clone::leave_cluster(change)?;
        }
        keep_clients(change, of_backup)
    }))
}

/// The backup may know of locks, logouts and revoked certificates that a rolled-back token has missed.
fn logouts<'a>(_: &WriteTransaction<'_>, restore: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    Ok(Box::new(move |change, is_restored, _| {
        take_lock_marks(change, restore.contents, is_restored)?;
        take_logout_counters(change, restore.contents)
    }))
}

fn revoked_clients<'a>(_: &WriteTransaction<'_>, _: &'a RestoreInputs<'a>) -> Result<Reapply<'a>> {
    Ok(Box::new(|change, _, _| remove_revoked_clients(change)))
}

/// Returns the enrolled clients of the backup that `change` has just restored, if they are to be kept. Invitations are
/// left out, because only the host that made them could accept them.
pub(super) fn read_clients_to_keep(change: &WriteTransaction<'_>, with_clients: bool) -> Result<Vec<Client>> {
    let all = if with_clients { Client::all(change)? } else { Vec::new() };
    Ok(all.into_iter().filter(|client| client.invited_until.is_none()).collect())
}

pub(super) fn list_client_names(change: &WriteTransaction<'_>, with_clients: bool) -> Result<Vec<String>> {
    let names = read_clients_to_keep(change, with_clients)?.into_iter().map(|client| client.name);
    Ok(names.collect::<BTreeSet<_>>().into_iter().collect())
}

/// Stores these clients again after the token has left its cluster. Each gets a new ticket secret: the backup does not
/// know which logins were ended after it was made, and the lost hosts have the old secrets.
pub(super) fn keep_clients(change: &mut WriteTransaction<'_>, clients: Vec<Client>) -> Result<()> {
    for client in clients {
        Client { ticket_secret: Secret::random(32)?.to_vec(), ..client }.save(change)?;
    }
    Ok(())
}

/// Removes the clients that either the backup or the overwritten token has marked as revoked.
pub(super) fn remove_revoked_clients(change: &mut WriteTransaction<'_>) -> Result<()> {
    for id in Client::ids(change)? {
        // A damaged record must not prevent the restore.
        if let Ok(Some(client)) = Client::load(change, id).inspect_err(Error::log)
            && (is_marked_as_revoked(change, &client.credential_digest)?
                || Mark::RevokedClient(id).is_on(change)?)
        {
            change.remove(RecordKind::Object, id)?;
        }
    }
    Ok(())
}

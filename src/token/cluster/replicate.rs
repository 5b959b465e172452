//! Copies keys and users to a *clone*: a token with the same id and secrets, whose cluster was created from this one or
//! from a backup and has been independent since. Both token files are on this host; the clone replicates the copies to
//! its other members.
//!
//! A record is copied in its stored form, so a private key stays encrypted and keeps its id, owner and grantees. These
//! users must exist at the destination. If a password change gave a user different keys at the destination, the
//! object's data key is rewrapped for those keys. Conflicts are resolved by `store::merge`, as in replication between
//! hosts: nothing newer is overwritten. An object destroyed in a destination cluster stays destroyed, as do the other
//! versions of a destroyed key; a standalone token keeps no tombstones. A key's new restrictions arrive even if none of
//! its records is copied.

mod delivery;
mod related_objects;
mod users;

pub use related_objects::{RelatedObject, RelatedObjectOutcome};

use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::rotation::undecrypted::{find_first_version_id, is_retired};
use crate::objects::{closed, restrictions, trusted};
use crate::policy::{self, Operation};
use crate::record_import::{ImportOutcome, reason_to_skip};
use crate::records::class::RecordClass;
use crate::records::login::{check_login_valid, open_data_key};
use crate::records::object::{list_index_scopes, load_version_headers, record_owner, series_term};
use crate::records::user::{ReadUsers, User};
use crate::records::{host, user_keys};
use crate::resets::reset_key::ResetKey;
use crate::rights::RegainedRight;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use cryptoki_sys::{CKA_TRUSTED, CKO_PUBLIC_KEY};
use std::collections::BTreeSet;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::real_path::real_path;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::{Act, acts};
use strongroom_model::object::Object;
use strongroom_model::object::family::ActiveVersion;
use strongroom_model::token::{Handle, Role};
use strongroom_store::{BodyKey, ReadRecords, Record, RecordKind, RecordRow, Store};

impl ImportOutcome {
    /// Returns the error to report for this outcome if no other record was copied.
    fn to_error(self) -> Option<Error> {
        match self {
            ImportOutcome::LocalIsNewer => Some(build_prohibited_error(
                "the destination token has a newer version of this record, which is kept: repeat your change there",
            )),
            ImportOutcome::Destroyed => Some(build_destroyed_error()),
            ImportOutcome::Imported | ImportOutcome::Unchanged | ImportOutcome::Rejected(_) => None,
        }
    }
}

fn build_prohibited_error(reason: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(reason)
}

fn build_destroyed_error() -> Error {
    build_prohibited_error(
        "the record was destroyed at the destination, and replication does not recreate it: to restore it by name, run \
         `strongroom backup restore FILE --merge` at the destination, with --only-key or --only-user",
    )
}

fn build_other_quorum_error(what: &str) -> Error {
    build_prohibited_error(format_args!(
        "the destination has an officers' quorum, and accepts {what} only from a clone with the same quorum"
    ))
}

fn build_no_such_object_error(id: Id) -> Error {
    Error::ArgumentsBad.because(format_args!("there is no object {id}"))
}

fn find_owner(store: &Store, record: &Record) -> Result<Id> {
    record_owner(record, |record| store.decrypt_body(record, BodyKey::Seal))
}

fn grantees(row: &RecordRow) -> impl Iterator<Item = Id> {
    row.keys.iter().map(|(grantee, _)| *grantee)
}

/// The source and destination tokens of a copy, with the login at each.
struct CloneTransfer<'a> {
    to: &'a Token,
    source: TransferSide<'a>,
    destination: TransferSide<'a>,
}

struct TransferSide<'a> {
    store: Arc<Store>,
    login: &'a Arc<Login>,
}

/// An object prepared for the destination, in the form in which it will be stored.
struct PreparedCopy {
    is_distrusted: bool,
    row: RecordRow,
    /// The first version of its key, if that was rotated.
    series: Option<Id>,
    /// The destination token's records of the users who have access to the object.
    grantees: Vec<User>,
    result: ImportOutcome,
}

/// What a replication has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Replication {
    /// One for each object, in the order of the request.
    pub outcomes: Vec<ImportOutcome>,
    /// If nothing was copied: the keys that have new restrictions at the destination.
    pub restricted: Vec<Id>,
    /// The destination's active version, if the source's active one is there too, but has lost to it.
    pub rival: Option<Id>,
    /// What the destination grants now and did not before, besides having the objects that were copied.
    pub regained: Vec<RegainedRight>,
}

impl Token {
    /// Copies the keys with these handles to another token. See [`Token::replicate_records`] for the rules.
    pub fn replicate(
        &self,
        access: Access<'_>,
        handles: &[Handle],
        to: &Token,
        destination: Access<'_>,
    ) -> Result<Replication> {
        let id = |handle: &Handle| {
            let (found, _) = self.resolve_and_authorize(access, Operation::Replicate, *handle)?;
            let found =
                found.ok_or_else(|| build_prohibited_error("a session object cannot be replicated"))?;
            Ok(found.header.id)
        };
        let ids = handles.iter().map(id).collect::<Result<Vec<_>>>()?;
        self.replicate_records(access, &ids, to, destination)
    }

    /// Returns the ids of all versions of the key with this record id, or just `id` if it has no other versions. For
    /// officers. Fails with `ArgumentsBad` if there is no such object.
    pub fn list_key_version_ids(&self, access: Access<'_>, id: Id) -> Result<Vec<Id>> {
        policy::may_access_record(access, Operation::Replicate, Id::NONE, true)?;
        let store = self.store()?;
        let row =
            store.full_record(id)?.filter(|row| RecordClass::of(&row.record.header) == RecordClass::Object);
        let row = row.ok_or_else(|| build_no_such_object_error(id))?;
        let owner = row.record.header.owner;
        let mut first = find_first_version_id(&store, &row)?;
        if first.is_none() && !store.read_only() {
            self.migrate_audit_log()?;
            first = find_first_version_id(&store, &row)?;
        }
        let first = first.unwrap_or(id);
        let mut versions = store.find_ids(RecordKind::Object, &[owner], &[series_term(first)])?;
        if !versions.contains(&id) {
            versions.push(id);
        }
        Ok(versions)
    }

    /// Copies objects to another token, by id. The caller must be their owner or an officer, and be logged in at both
    /// the source (`access`) and the destination. Newer versions at the destination are kept.
    ///
    /// Fails with `ArgumentsBad` if there is no such object, and with `ActionProhibited` if:
    /// * the tokens have different root secrets;
    /// * the destination has an officers' quorum that the source lacks, and the caller is an officer or the object is
    ///   trusted;
    /// * the owner or a grantee is missing at the destination, or has different keys there and the caller cannot
    ///   decrypt the object for them;
    /// * the destination would keep a version pending whose predecessor the copy retires;
    /// * nothing was copied because the object is newer or destroyed at the destination, and no restriction was new there.
    pub fn replicate_records(
        &self,
        access: Access<'_>,
        ids: &[Id],
        to: &Token,
        destination: Access<'_>,
    ) -> Result<Replication> {
        let transfer = self.begin_transfer(access, to, destination)?;
        let copies = self.prepare_copies(&transfer, access, destination, ids)?;
        let outcomes: Vec<_> = copies.iter().map(|copy| copy.result).collect();
        // Without any of its private versions, the public ones would only make the key seem to be there.
        let mut private = copies.iter().filter(|copy| copy.row.record.header.owner != Id::NONE).peekable();
        if private.peek().is_some() && private.all(|copy| copy.result == ImportOutcome::Destroyed) {
            return Err(build_destroyed_error());
        }
        let restriction_rows = restrictions::load_restrictions_rows(&*transfer.source.store)?;
        let delivery = transfer.plan_delivery(&copies, &restriction_rows)?;
        if delivery.copied.is_empty() && delivery.restricted.is_empty() {
            let refusal = outcomes.iter().find_map(|outcome| outcome.to_error());
            let rival = transfer.find_rival(&copies)?;
            return refusal.map_or(Ok(Replication { outcomes, rival, ..Replication::default() }), Err);
        }
        let origin = self.audit_origin_name(&transfer.source.store)?;
        to.migrate_audit_log()?;
        self.audit_export(
            &transfer,
            ids,
            delivery.audit_entries(Event::ReplicatedOut).map(|(_, entry)| entry),
        )?;
        let regained = to.write(&transfer.destination.store, WriteDurability::AsConfigured, |change| {
            delivery.store(change, transfer.destination.login, &origin)
        })?;
        to.lock_handles_for_change().invalidate_restrictions();
        let rival = transfer.find_rival(&copies)?;
        Ok(Replication { outcomes, restricted: delivery.restricted, rival, regained })
    }

    /// Checks that the caller may copy these objects, and converts them to the form stored at the destination.
    fn prepare_copies(
        &self,
        transfer: &CloneTransfer<'_>,
        access: Access<'_>,
        destination: Access<'_>,
        ids: &[Id],
    ) -> Result<Vec<PreparedCopy>> {
        let prepare = |id: &Id| self.prepare_copy(transfer, access, destination, *id);
        let copies = ids.iter().map(prepare).collect::<Result<Vec<_>>>()?;
        transfer.authorize_versions_at_destination(destination, &copies)?;
        Ok(copies)
    }

    /// The part of [`Token::prepare_copies`] that concerns one object.
    fn prepare_copy(
        &self,
        transfer: &CloneTransfer<'_>,
        access: Access<'_>,
        destination: Access<'_>,
        id: Id,
    ) -> Result<PreparedCopy> {
        let row = transfer
            .source
            .store
            .full_record(id)?
            .filter(|row| RecordClass::of(&row.record.header) == RecordClass::Object);
        let row = row.ok_or_else(|| build_no_such_object_error(id))?;
        let owner = find_owner(&transfer.source.store, &row.record)?;
        let series = find_first_version_id(&transfer.source.store, &row)?;
        let mut row = transfer.reencrypt_for_destination(&row)?;
        let private = row.record.header.owner != Id::NONE;
        for access in [access, destination] {
            policy::may_access_record(access, Operation::Replicate, owner, private)?;
        }
        if closed::is_closed(&*transfer.source.store, &row) {
            return Err(build_prohibited_error(format_args!(
                "the key {id} has approvers, and such a key is never copied to another token"
            )));
        }
        if transfer.bypasses_quorum()? {
            if transfer.source.login.role == Role::Officer {
                return Err(build_other_quorum_error("objects that an officer copies"));
            } else if transfer.is_trusted(&row)? {
                return Err(build_other_quorum_error("keys and certificates with CKA_TRUSTED"));
            }
        }
        let present = transfer.destination.store.full_record(id)?;
        let is_distrusted = transfer.is_distrusted_copy(&row)?;
        let grantees = self.resolve_grantees_at_destination(transfer, &mut row, owner)?;
        transfer.check_integrity(&row)?;
        let result = match series {
            Some(series)
                if present.is_none() && transfer.is_key_destroyed_at_destination(&row, series)? =>
            {
                ImportOutcome::Destroyed
            }
            _ => transfer.decide_import_outcome(present.as_ref(), &row)?,
        };
        Ok(PreparedCopy { row, series, grantees, result, is_distrusted })
    }

    fn begin_transfer<'a>(
        &self,
        access: Access<'a>,
        to: &'a Token,
        destination: Access<'a>,
    ) -> Result<CloneTransfer<'a>> {
        let login = |access: Access<'a>| access.login.ok_or(Error::UserNotLoggedIn);
        let (source_store, destination_store) = (self.store()?, to.store()?);
        let path = |token: &Token| real_path(token.path()).unwrap_or_else(|_| token.path().to_owned());
        if path(self) == path(to) {
            return Err(build_prohibited_error("a token cannot replicate to itself"));
        }
        if !destination_store.is_clone_of(&source_store) {
            return Err(build_prohibited_error(
                "the tokens have different root secrets: neither can decrypt what the other encrypted. Only \
                 clones of one token can replicate (`strongroom cluster clone`)",
            ));
        }
        Ok(CloneTransfer {
            to,
            source: TransferSide { store: source_store, login: login(access)? },
            destination: TransferSide { store: destination_store, login: login(destination)? },
        })
    }

    /// Returns the destination token's records of the users who have access to a private object, or of the owner of a
    /// public object. All of them must exist there. Rewraps the object's data key for each user whose keys differ at
    /// the destination.
    fn resolve_grantees_at_destination(
        &self,
        transfer: &CloneTransfer<'_>,
        row: &mut RecordRow,
        owner: Id,
    ) -> Result<Vec<User>> {
        let (id, private) = (row.record.header.id, row.record.header.owner != Id::NONE);
        let public_owner = Some(owner).filter(|owner| !private && *owner != Id::NONE);
        let grantees: Vec<Id> = row.keys.iter().map(|(grantee, _)| *grantee).chain(public_owner).collect();
        let (mut destination, mut missing, mut data_key) = (Vec::new(), Vec::new(), None);
        for grantee in grantees {
            // A user deleted at the source cannot decrypt the object at either token.
            let Some(source_user) = transfer.source.store.user(grantee)? else { continue };
            let Some(destination_user) = transfer.destination.store.user(grantee)? else {
                missing.push(source_user.name);
                continue;
            };
            let public = destination_user.public;
            destination.push(destination_user);
            if !private || public == source_user.public {
                continue;
            }
            if data_key.is_none() {
                data_key = self.unwrap_source_data_key(transfer, row, owner)?;
            }
            let Some(data_key) = &data_key else {
                return Err(build_prohibited_error(format_args!(
                    "{} has different keys at the destination after a password change, and this officer cannot \
                     re-encrypt the object for that user: ask the object's owner to replicate it",
                    source_user.name
                )));
            };
            let rewrapped = user_keys::encrypt_data_key_for(&public, id, grantee, data_key)?;
            row.keys
                .iter_mut()
                .filter(|(of, _)| *of == grantee)
                .for_each(|(_, key)| key.clone_from(&rewrapped));
        }
        match &missing[..] {
            [] => Ok(destination),
            [first, ..] => Err(build_prohibited_error(format_args!(
                "the destination lacks these owners or users of the object: {}; run `strongroom user \
                 replicate {first} --to-slot NUMBER`",
                missing.join(", ")
            ))),
        }
    }

    /// Returns the data key of a private object, if the user logged in at the source can unwrap it. With reset policy
    /// `keeps`, an officer unwraps it with the owner's escrowed keys.
    fn unwrap_source_data_key(
        &self,
        transfer: &CloneTransfer<'_>,
        row: &RecordRow,
        owner: Id,
    ) -> Result<Option<Secret>> {
        let (id, login) = (row.record.header.id, transfer.source.login);
        let of = |grantee: Id| row.keys.iter().find(|(of, _)| *of == grantee).map(|(_, wrapped)| wrapped);
        if let Some(wrapped) = of(login.user) {
            return open_data_key(login, id, wrapped).map(Some);
        }
        let officer = transfer.source.store.user(login.user)?.filter(|user| !user.reset_key.is_empty());
        let (Some(officer), Some(owner), Some(wrapped)) =
            (officer, transfer.source.store.user(owner)?, of(owner))
        else {
            return Ok(None);
        };
        let Some(secret) = login.current_reset_key(&officer) else { return Ok(None) };
        let keys = ResetKey { secret, key_id: officer.reset_key_id }.recover_keys(&owner)?;
        // The data key may be wrapped for the owner's earlier keys.
        let all =
            std::iter::once(keys.clone()).chain(owner.earlier_keys.decrypt_history(owner.header.id, &keys));
        Ok(all.filter_map(|keys| keys.open_data_key(id, owner.header.id, wrapped).ok()).next())
    }

    /// Writes the source's audit entries, before the records are stored at the destination.
    fn audit_export(
        &self,
        transfer: &CloneTransfer<'_>,
        ids: &[Id],
        notes: impl Iterator<Item = PendingAuditEntry>,
    ) -> Result<()> {
        let to = transfer.to.audit_origin_name(&transfer.destination.store)?;
        if transfer.source.login.role == Role::Officer {
            self.catch_up_for_act()?;
        }
        self.write(&transfer.source.store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, transfer.source.login)?;
            if transfer.source.login.role == Role::Officer {
                self.require_officers_approval(change, Some(transfer.source.login), || {
                    Act::new(&acts::KEY_REPLICATE)
                        .with_each("object", BTreeSet::from_iter(ids))
                        .with("clone", transfer.describe_destination(&to))
                })?;
            }
            notes
                .into_iter()
                .try_for_each(|note| change.audit(Some(transfer.source.login), note.detail("to", &to)))
        })
    }

    /// Returns the name under which this token appears in the other token's audit log. The name is the id of this
    /// host's identity, which differs between clones.
    fn audit_origin_name(&self, store: &Store) -> Result<String> {
        let host = host::load_host_identity(store)?;
        Ok(host.map_or_else(|| self.path().display().to_string(), |host| host.id.to_string()))
    }
}

impl CloneTransfer<'_> {
    /// Names the destination, whose host has this id, in an act.
    fn describe_destination(&self, host: &str) -> String {
        format!("{} ({host})", self.to.path().display())
    }

    /// Returns whether the destination has an officers' quorum whose approvers are not asked at the source.
    fn bypasses_quorum(&self) -> Result<bool> {
        let destination = Authority::officers(&*self.destination.store)?;
        Ok(!destination.is_empty() && destination != Authority::officers(&*self.source.store)?)
    }

    /// If this version was activated at the source, returns it and the destination's active version.
    fn compare_active_versions(&self, copy: &PreparedCopy) -> Result<Option<[ActiveVersion; 2]>> {
        let (source, destination) = (&self.source.store, &self.destination.store);
        let id = copy.row.record.header.id;
        let Some(series) = copy.series else { return Ok(None) };
        let active_at = |store: &Store| -> Result<_> {
            Ok(restrictions::load_for_series(store, series)?.and_then(|recorded| recorded.active_for(id.0)))
        };
        let Some(active) = active_at(source)?.filter(|active| active.id == id.0) else { return Ok(None) };
        Ok(Some([active, active_at(destination)?.unwrap_or(ActiveVersion { number: 1, id: series.0 })]))
    }

    /// See [`Replication::rival`].
    fn find_rival(&self, copies: &[PreparedCopy]) -> Result<Option<Id>> {
        for copy in copies.iter().filter(|copy| copy.result != ImportOutcome::Destroyed) {
            if let Some([active, there]) = self.compare_active_versions(copy)?
                && there.id != active.id
                && there.number >= active.number
            {
                return Ok(Some(Id(there.id)));
            }
        }
        Ok(None)
    }

    /// Fails if only the source has activated this version, of which the destination keeps its own revision. The rest of
    /// the copy would retire its predecessor, and no version there would have the key's label.
    fn check_no_activation_is_lost(&self, copy: &PreparedCopy) -> Result<()> {
        let Some([active, there]) = self.compare_active_versions(copy)? else { return Ok(()) };
        let destination = &self.destination.store;
        let predecessor = destination.load(RecordKind::Object, Id(there.id))?;
        if there.number < active.number && predecessor.is_some_and(|record| !is_retired(&record.header)) {
            return Err(build_prohibited_error(
                "the key's new version is still pending at the destination, and was changed there: run \
                 `strongroom key rotate KEY --finish` at the destination",
            ));
        }
        Ok(())
    }

    /// Returns whether an officer has trusted an object of the user at the source. Trust is in an index term at first,
    /// and in the record once its owner has rewritten it.
    fn is_trusted(&self, row: &RecordRow) -> Result<bool> {
        Ok(self.decrypt_object(row)?.flag(CKA_TRUSTED))
    }

    /// Returns whether only a mark of the source, which is not copied, keeps this object from being trusted. An officer
    /// cannot tell that of a private object.
    fn is_distrusted_copy(&self, row: &RecordRow) -> Result<bool> {
        if self.source.login.role == Role::Officer && row.record.header.owner != Id::NONE {
            return Ok(false);
        }
        let object = self.decrypt_object(row)?;
        Ok(object.flag(CKA_TRUSTED)
            && !trusted::obey_withdrawals(&*self.source.store, object)?.flag(CKA_TRUSTED))
    }

    fn decrypt_object(&self, row: &RecordRow) -> Result<Object> {
        let (store, header) = (&self.destination.store, &row.record.header);
        let wrapped = row.keys.iter().find(|(grantee, _)| *grantee == self.source.login.user);
        let key =
            wrapped.map(|(_, wrapped)| open_data_key(self.source.login, header.id, wrapped)).transpose()?;
        let body = store.decrypt_body(&row.record, key.as_ref().map_or(BodyKey::Seal, BodyKey::Data))?;
        let has_term = |term: &_| Ok(store.row_has_term(row, header.owner, term));
        trusted::apply_trust_with(header, Object::decode(&body)?, has_term)
    }

    /// Decides whether the source's or the destination's version of a record wins, by the same rules as replication
    /// between hosts.
    fn decide_import_outcome(
        &self,
        destination: Option<&RecordRow>,
        row: &RecordRow,
    ) -> Result<ImportOutcome> {
        // Compare only the records and the grantee ids. The wrapped data keys may differ, because the same users can
        // have different keys at the destination.
        if destination.is_some_and(|destination| {
            destination.record == row.record && grantees(destination).eq(grantees(row))
        }) {
            return Ok(ImportOutcome::Unchanged);
        }
        match reason_to_skip(destination, row).unwrap_or(ImportOutcome::Imported) {
            ImportOutcome::Rejected(_) => {
                Err(build_prohibited_error("the destination has a different kind of record with this id"))
            }
            known => Ok(known),
        }
    }

    /// Checks that the caller may replicate over every version that the destination has of these keys. The source's
    /// rotations and restrictions apply to all of them, and the source cannot vouch for their owners.
    fn authorize_versions_at_destination(&self, access: Access<'_>, copies: &[PreparedCopy]) -> Result<()> {
        let destination = &*self.destination.store;
        let scopes = list_index_scopes(destination)?;
        let keys: BTreeSet<_> =
            copies.iter().map(|copy| copy.series.unwrap_or(copy.row.record.header.id)).collect();
        let mut ids: BTreeSet<_> = copies.iter().map(|copy| copy.row.record.header.id).collect();
        for series in keys {
            ids.extend(load_version_headers(destination, &scopes, series)?.iter().map(|header| header.id));
        }
        for id in ids {
            let Some(version) = destination.load(RecordKind::Object, id)? else { continue };
            let (owner, private) = (find_owner(destination, &version)?, version.header.owner != Id::NONE);
            policy::may_access_record(access, Operation::Replicate, owner, private).map_err(|error| {
                error.because(format_args!(
                    "version {id} of the key has another owner at the destination, so an officer must replicate the \
                     key, by its ID"
                ))
            })?;
        }
        Ok(())
    }

    fn is_key_destroyed_at_destination(&self, version: &RecordRow, series: Id) -> Result<bool> {
        let (source, destination) = (&*self.source.store, &self.destination.store);
        let at_source = restrictions::load_for_series(source, series)?.unwrap_or_default();
        for deleted in restrictions::list_deletions_of_absent_key(destination, series, &at_source)? {
            if source.load(RecordKind::Gone, deleted)?.is_none() {
                // The private key may still be there, and its new versions need their public keys.
                let is_public = version.record.header.owner == Id::NONE
                    && self.decrypt_object(version)?.class() == CKO_PUBLIC_KEY;
                return Ok(!is_public);
            }
        }
        Ok(false)
    }

    /// Re-encrypts the record under the destination's current cluster key (epoch secret). Each cluster has its own
    /// keys.
    fn reencrypt_for_destination(&self, row: &RecordRow) -> Result<RecordRow> {
        self.destination
            .store
            .reencrypt_for_current_epoch(row, |record| self.source.store.decrypt_body(record, BodyKey::Seal))
    }

    /// Verifies the record's integrity, if the user logged in at the destination can decrypt it.
    fn check_integrity(&self, row: &RecordRow) -> Result<()> {
        let (id, login) = (row.record.header.id, self.destination.login);
        let key = match row.keys.iter().find(|(grantee, _)| *grantee == login.user) {
            Some((_, wrapped)) => Some(open_data_key(login, id, wrapped)?),
            None if row.record.header.owner == Id::NONE => None,
            None => return Ok(()),
        };
        let key = key.as_ref().map_or(BodyKey::Seal, BodyKey::Data);
        Object::decode(&self.destination.store.decrypt_body(&row.record, key)?).map(drop)
    }
}

//! Moves a user's objects to other user keys: after a conflict, and when a temporary password is replaced.
//!
//! # Reconciliation after a network partition, so that conflicting writes never lose a key.
//!
//! When two versions of a user record conflict, one is discarded (`store::merge`). The discarded version may be the
//! only one that has some of the user's keys, or has them escrowed under a new reset key. So every host that resolves
//! the conflict copies those keys into the winning version ([`merge_discarded_version`]). The remaining repairs need
//! secrets that are only available at login:
//!
//! * When an officer logs in (reset policy `keeps`), unlinked keys are linked, and user keys escrowed under an earlier
//!   reset key are re-encrypted under the current one.
//! * When a user logs in, data encrypted for the user's earlier keys is re-encrypted for the current ones. Unlinked
//!   keys are linked using the password that protects them.
//!
//! All repairs can be repeated, on any host. A failed repair never blocks a login, and is retried at the next one.
//!
//! # Renewal of a user's keys when they replace a temporary password
//!
//! Someone who set a user's password, and has the token file and the seal key, may have copied the user keys and every
//! data key that those unwrap. So the first password that the user chooses generates new user keys, in the same
//! transaction. The user's own objects get new data keys. Data keys of objects shared with the user are rewrapped for
//! the new keys and flagged, so that the owner's next change to such an object replaces its data key too.
//!
//! With reset policy `keeps`, users do not have the reset key. They escrow their new keys under its public key, which
//! is in the token record.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::sharing::{self, rekey_required_term, rewrapped_term};
use crate::objects::{restrictions, trusted};
use crate::records::class::{RecordClass, flip_user_and_counter_id};
use crate::records::client::{increment_logout_counter, parse_logout_counter};
use crate::records::earlier_keys::UnlinkedKeys;
use crate::records::login::{check_login_valid, open_data_key};
use crate::records::resets::{ResetKeyId, ShareholderStatus};
use crate::records::token::{ReadTokenRecord, WriteTokenRecord};
use crate::records::user::{ReadUsers, User, unlinked_keys_term};
use crate::records::user_keys::{UserKeys, encrypt_data_key_for};
use crate::resets::approvals;
use crate::resets::reset_key::{self, ResetKey, load_reset_key};
use crate::transaction::WriteDurability;
use crate::{Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Object;
use strongroom_model::object::restrictions::MergeAuthority;
use strongroom_model::token::Role;
use strongroom_store::{
    BodyKey, OutboxPriority, ReadRecords, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction,
};

/// Accessors for tests.
impl Login {
    /// Returns whether the user's current keys alone can unwrap a data key.
    #[doc(hidden)]
    pub fn can_unwrap_data_key(&self, object: Id, wrapped: &[u8]) -> bool {
        self.keys.open_data_key(object, self.user, wrapped).is_ok()
    }

    #[doc(hidden)]
    pub fn has_no_earlier_keys(&self) -> bool {
        self.earlier_keys().is_empty()
    }
}

impl User {
    /// Returns the user's encrypted keys, to be preserved when this version of the user record loses a replication
    /// conflict. Returns `None` for officers and auditors, who own no objects.
    pub(crate) fn keys_to_preserve(&self) -> Option<UnlinkedKeys> {
        (self.role == Role::User).then(|| UnlinkedKeys {
            public: self.public,
            kdf_params: self.kdf_params,
            keys: self.wrapped_keys.clone(),
            escrowed_keys: self.escrowed_keys.clone(),
        })
    }

    /// Merges into this user record the keys, the lock and the second factor that only `other`, a conflicting version of
    /// the record, has. Returns whether this record changed.
    fn merge_discarded_version(&mut self, other: &User) -> bool {
        let same = self.public == other.public;
        let known = |user: &User| {
            let restrictions = (user.last_lock, user.kdf_params.second_factor);
            (user.earlier_keys.clone(), user.reset_key_id, user.former_reset_keys.clone(), restrictions)
        };
        let before = known(self);
        self.inherit_lock(other);
        self.inherit_second_factor(other);
        let discarded = if same { None } else { other.keys_to_preserve() };
        self.earlier_keys.merge(&self.public, &other.earlier_keys, discarded);
        if self.role == Role::Officer {
            // Copy the reset keys (escrow keys for password resets) from the discarded record only if the officer can
            // still decrypt them. That requires the officer's current keys to give access to the keys in the discarded
            // record.
            if self.earlier_keys.has_link_path(&self.public, &other.public) {
                self.merge_reset_keys(other);
            }
        } else if same && other.reset_key_id > self.reset_key_id {
            self.escrowed_keys.clone_from(&other.escrowed_keys);
            self.reset_key_id = other.reset_key_id;
        }
        before != known(self)
    }

    fn merge_reset_keys(&mut self, other: &User) {
        let present = (other.reset_key_id, &other.reset_key);
        if present.0 > self.reset_key_id && !present.1.is_empty() {
            let former = std::mem::replace(&mut self.reset_key, present.1.clone());
            let key_id = std::mem::replace(&mut self.reset_key_id, present.0);
            self.keep_former_reset_key(key_id, former);
        } else {
            self.keep_former_reset_key(present.0, present.1.clone());
        }
        for (key_id, sealed) in &other.former_reset_keys {
            self.keep_former_reset_key(*key_id, sealed.clone());
        }
    }
}

/// Returns whether a record version that lost a replication conflict may hold data that no other version has: a user's
/// keys, or a key's restrictions.
pub fn may_hold_unique_data(discarded: &RecordRow) -> bool {
    match RecordClass::of(&discarded.record.header) {
        RecordClass::Token | RecordClass::User | RecordClass::Auditor | RecordClass::Restrictions => true,
        RecordClass::Object
        | RecordClass::Registry
        | RecordClass::Client
        | RecordClass::LogoutCounter
        | RecordClass::Mark
        | RecordClass::DirectoryEntry
        | RecordClass::Member
        | RecordClass::Epoch
        | RecordClass::Tombstone => false,
    }
}

/// Merges data that exists only in the discarded version of a conflict into the local record, and replicates the
/// result.
pub fn merge_discarded_version(change: &mut WriteTransaction<'_>, discarded: &RecordRow) -> Result<()> {
    let other = discarded.record.header;
    if !may_hold_unique_data(discarded) {
        return Ok(());
    }
    if RecordClass::of(&other) == RecordClass::Restrictions {
        return if restrictions::absorb(change, [discarded], MergeAuthority::MayLift)? {
            change.add_to_outbox(other.id, OutboxPriority::Urgent)
        } else {
            Ok(())
        };
    }
    let Ok(body) = change.decrypt_body(&discarded.record, BodyKey::Seal).inspect_err(Error::log) else {
        log::warn!(
            "cluster: the discarded version of record {} cannot be decrypted, so none of its data was merged",
            other.id
        );
        return Ok(());
    };
    if other.kind == RecordKind::Token {
        let (header, mut fields) = change.token_record()?;
        let key_id = ResetKeyId::of(&Object::decode(&body)?);
        if key_id <= ResetKeyId::of(&fields) {
            return Ok(());
        }
        key_id.write_to(&mut fields);
        change.put_token_record(header, &fields)?;
    } else {
        let other = User::decode(other, &body)?;
        // If the user has been deleted, there is no record to merge into.
        let Some(mut user) = change.user(other.header.id)? else { return Ok(()) };
        if !user.merge_discarded_version(&other) {
            return Ok(());
        }
        user.save(change)?;
    }
    change.add_to_outbox(other.id, OutboxPriority::Urgent)
}

/// Returns the user if `local` is this host's unsent logout, and `remote` is another host's. Whichever counter wins, the
/// logins that began between the two logouts have its value, so the caller must [`repeat_logout`].
pub fn find_concurrent_logout(
    change: &WriteTransaction<'_>,
    local: &RecordHeader,
    remote: &RecordHeader,
) -> Result<Option<Id>> {
    let Some((user, _)) = parse_logout_counter(local) else { return Ok(None) };
    let is_concurrent = change.member_id() == Some(local.author)
        && remote.author != local.author
        && change.has_unsent_change(local.id)?;
    // A mark has the same form, but no user.
    Ok((is_concurrent && change.salvage_user(user).is_some()).then_some(user))
}

pub fn repeat_logout(change: &mut WriteTransaction<'_>, user: Id) -> Result<()> {
    increment_logout_counter(change, user)?;
    change.add_to_outbox(flip_user_and_counter_id(user), OutboxPriority::Urgent)
}

impl Token {
    /// Runs the repairs that need the keys of the user who just logged in.
    pub(crate) fn repair_after_login(&self, store: &Store, login: &Arc<Login>) {
        let repaired = match login.role {
            _ if store.read_only() => Ok(()),
            Role::Officer => self.repair_key_escrow(store, login),
            Role::User => self.reencrypt_for_current_keys(store, login),
            Role::Auditor | Role::Appliance => Ok(()),
        };
        if let Err(error) = repaired {
            error.log();
            log::warn!(
                "{}: could not re-encrypt data that another host encrypted for this user's earlier keys: \
                 {error}",
                login.name
            );
        }
    }

    fn repair_key_escrow(&self, store: &Store, officer: &Arc<Login>) -> Result<()> {
        let Some(record) = store.user(officer.user)? else { return Ok(()) };
        // Officers have a reset key (the escrow key for password resets) only under the reset policy `keeps`. Under any
        // other policy there is nothing to repair.
        if record.reset_key.is_empty() {
            return Ok(());
        }
        let earlier = record.former_reset_keys.iter().map(|(key_id, _)| key_id.index_term());
        let mut needs_repair = false;
        for term in earlier.chain([unlinked_keys_term()]) {
            needs_repair |= !store.find(RecordKind::User, &[Id::NONE], &[term])?.is_empty();
        }
        if !needs_repair {
            return Ok(());
        }
        let repaired = self.write(store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            let mut resets = vec![load_reset_key(change, officer)?];
            let Some(record) = change.user(officer.user)? else { return Ok(()) };
            resets.extend(officer.former_reset_keys(&record));
            for header in change.find(RecordKind::User, &[Id::NONE], &[unlinked_keys_term()])? {
                let Some(mut user) = change.user(header.id)? else { continue };
                if user.link_if_authenticated(&resets)? {
                    user.save(change)?;
                }
            }
            for earlier in &resets[1..] {
                for header in change.find(RecordKind::User, &[Id::NONE], &[earlier.key_id.index_term()])? {
                    let Some(mut user) = change.user(header.id)? else { continue };
                    if let Ok(keys) = earlier.recover_keys(&user) {
                        resets[0].escrow_user_keys(&mut user, &keys)?;
                        user.save(change)?;
                    }
                }
            }
            Ok(())
        });
        repaired.map(drop)
    }

    /// Re-encrypts objects from a user's earlier keys to the current ones. Checks only the objects that changed on this
    /// host since the position saved by the previous scan.
    fn reencrypt_for_current_keys(&self, store: &Store, login: &Arc<Login>) -> Result<()> {
        let earlier = login.earlier_keys();
        if earlier.is_empty() {
            return Ok(());
        }
        let checkpoint = RepairCheckpoint::for_login(login, &earlier);
        let since = checkpoint.load(store)?;
        let changes = store.changes_since(since.unwrap_or(0))?;
        let changed: Vec<Id> = match since {
            Some(_) if !changes.reset => {
                let objects = changes.records.iter().filter(|(kind, _)| *kind == RecordKind::Object);
                objects.map(|(_, id)| *id).collect()
            }
            _ => store.objects_granted_to(login.user)?,
        };
        let mut stale = Vec::new();
        for id in changed {
            let wrapped = store.load_key(id, login.user)?;
            let can_unwrap_data_key =
                |wrapped: &Vec<u8>| login.keys.open_data_key(id, login.user, wrapped).is_ok();
            if wrapped.is_some_and(|wrapped| !can_unwrap_data_key(&wrapped)) && !stale.contains(&id) {
                stale.push(id);
            }
        }
        if stale.is_empty() && since.is_some_and(|since| changes.upto < since + CHANGES_PER_REPAIR_CHECKPOINT)
        {
            return Ok(());
        }
        let moved = self.write(store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, login)?;
            let mut moved = ReencryptionCounts::default();
            for id in stale {
                reencrypt_object(change, login, login, id, &mut moved)?;
            }
            checkpoint.save(change, changes.upto)?;
            if moved.own + moved.shared == 0 {
                return Ok(());
            }
            let audit_entry = PendingAuditEntry::of(Event::KeysGathered).user(login.audit_principal());
            change.audit(Some(login), audit_entry.detail("objects", moved.own).detail("shares", moved.shared))
        });
        moved.map(drop)
    }
}

/// The number of changes to the token file after which the re-encryption scan saves its position, even if it
/// re-encrypted nothing. Until then, each login rescans these changes.
const CHANGES_PER_REPAIR_CHECKPOINT: u64 = 1_000;

/// A position in the file's change log. No object changed before this position is still encrypted for the user's
/// earlier keys. The position is stored in the `meta` table, together with a hash of those earlier keys.
struct RepairCheckpoint {
    row: String,
    keys: [u8; 32],
}

impl RepairCheckpoint {
    fn for_login(login: &Login, earlier: &[UserKeys]) -> RepairCheckpoint {
        let publics: Vec<u8> = earlier.iter().flat_map(|keys| keys.public).collect();
        let mut keys = [0; 32];
        keys.copy_from_slice(&Hash::Sha256.digest(&publics));
        RepairCheckpoint { row: format!("gathered-{}", login.user), keys }
    }

    fn load(&self, store: &Store) -> Result<Option<u64>> {
        let row = store.local_value(&self.row)?.unwrap_or_default();
        let Some((upto, keys)) = row.split_first_chunk::<8>() else { return Ok(None) };
        Ok((keys == self.keys).then(|| u64::from_le_bytes(*upto)))
    }

    fn save(&self, change: &mut WriteTransaction<'_>, upto: u64) -> Result<()> {
        change.set_local_value(&self.row, &[&upto.to_le_bytes()[..], &self.keys].concat())
    }
}

/// Returns whether the user's password is temporary, that is, set by someone else. For an officer under the password
/// reset policy `quorum`, the answer is stored in `shareholder_status`.
pub(crate) fn has_temporary_password(policy: ResetPolicy, user: &User) -> bool {
    match (policy, user.role) {
        (ResetPolicy::Quorum { .. }, Role::Officer) => {
            user.shareholder_status == ShareholderStatus::TemporaryPassword
        }
        _ => user.has_temporary_password,
    }
}

/// Updates a user's encryption keys when the user chooses a new password. If the previous password was temporary, or
/// `end_logins` is set, generates new keys, escrows them as the password reset policy requires, and returns them.
/// Returns `None` if the keys are unchanged.
///
/// If escrow is not possible, the keys are unchanged and the password still counts as temporary; with `end_logins` this
/// fails with `ActionProhibited`.
pub(crate) fn renew_keys_on_password_change(
    change: &mut WriteTransaction<'_>,
    policy: ResetPolicy,
    user: &mut User,
    login: &Login,
    end_logins: bool,
) -> Result<Option<UserKeys>> {
    let is_temporary = has_temporary_password(policy, user);
    let renews = is_temporary || end_logins;
    let keys = if renews { UserKeys::random()? } else { login.keys.clone() };
    let is_escrowed = match (policy, user.role) {
        // An auditor's keys protect nothing, so they are never escrowed.
        (_, Role::Auditor) => true,
        (ResetPolicy::Keeps, _) if renews => escrow_new_user_keys(change, user, login, &keys)?,
        // This user has no escrowed keys: the account was restored from a backup, and that backup's reset key (the
        // escrow key for password resets) no longer exists. Escrow the keys now.
        (ResetPolicy::Keeps, Role::User) if user.escrowed_keys.is_empty() => {
            reset_key::escrow_to_public_key(change, user, &keys).inspect_err(Error::log).is_ok()
        }
        (ResetPolicy::Quorum { threshold }, Role::User) => {
            match approvals::distribute_shares(change, user, &keys, threshold) {
                Ok(()) => true,
                // The password change must succeed even if too few officers are available to hold the Shamir shares
                // that escrow the new keys.
                Err(error) if error == Error::ActionProhibited && !end_logins => {
                    error.log();
                    false
                }
                Err(error) => return Err(error),
            }
        }
        (ResetPolicy::Quorum { threshold }, Role::Officer) if is_temporary => {
            user.shareholder_status = approvals::status_after_password_change(change, threshold)?;
            true
        }
        _ => true,
    };
    if end_logins && !is_escrowed {
        let reason = "has no usable reset key; to end all logins, have another officer reset the password";
        return Err(approvals::build_prohibited_error(&user.name, reason));
    }
    if !(renews && is_escrowed) {
        return Ok(None);
    }
    user.has_temporary_password = false;
    user.mark_keys_renewed();
    let holds_shares =
        !is_temporary && user.role == Role::Officer && matches!(policy, ResetPolicy::Quorum { .. });
    if change.member_id().is_some() || holds_shares {
        // Keep the user's old keys recoverable, because data may still be encrypted for them. Another host may use the
        // old keys until it receives this change. Also, an officer holds Shamir shares for resetting other users'
        // passwords, and each share stays encrypted for the officer's old keys until that user gets a new password.
        let earlier = user.earlier_keys.decrypt_history(login.user, &login.keys);
        user.earlier_keys.record_key_renewal(login.user, &login.keys, &earlier, &keys.public)?;
    }
    Ok(Some(keys))
}

/// Escrows the user's new keys, so that officers can reset the password without data loss (reset policy `keeps`).
/// Returns false if the user is an officer whose copy of the reset key (the escrow key) cannot be decrypted.
fn escrow_new_user_keys(
    change: &mut WriteTransaction<'_>,
    user: &mut User,
    login: &Login,
    keys: &UserKeys,
) -> Result<bool> {
    if user.role == Role::Officer {
        let Some(secret) = login.current_reset_key(user) else {
            log::warn!(
                "officer {} has no usable reset key, so their encryption keys were not renewed",
                user.name
            );
            return Ok(false);
        };
        ResetKey { secret, key_id: user.reset_key_id }.grant_to_officer(user, &keys.public)?;
        return Ok(true);
    }
    reset_key::escrow_to_public_key(change, user, keys)?;
    Ok(true)
}

/// The numbers of objects re-encrypted for a user's new keys.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReencryptionCounts {
    pub own: usize,
    pub shared: usize,
}

impl ReencryptionCounts {
    /// Adds the key renewal and these counts to an audit entry.
    pub(crate) fn add_to_audit_entry(&self, audit_entry: PendingAuditEntry) -> PendingAuditEntry {
        audit_entry.detail("keys", "renewed").detail("objects", self.own).detail("shares", self.shared)
    }
}

/// Re-encrypts all of a user's objects from the old keys to the new keys, which must already be in the user record.
///
/// Fails with `DeviceError` if an object is corrupt. The whole change is then rolled back, because an object left under
/// the old keys could never be decrypted again. With `skip_unreadable`, objects encrypted for keys that this host does
/// not have yet are skipped instead.
pub(crate) fn reencrypt_objects(
    change: &mut WriteTransaction<'_>,
    old: &Login,
    new: &Arc<Login>,
    skip_unreadable: bool,
) -> Result<ReencryptionCounts> {
    let mut counts = ReencryptionCounts::default();
    for id in change.objects_granted_to(old.user)? {
        match reencrypt_object(change, old, new, id, &mut counts) {
            Err(error) if error == Error::DeviceError && skip_unreadable => error.log(),
            other => other?,
        }
    }
    Ok(counts)
}

/// Re-encrypts one object from the keys of `old` to those of `new`.
pub(crate) fn reencrypt_object(
    change: &mut WriteTransaction<'_>,
    old: &Login,
    new: &Arc<Login>,
    id: Id,
    counts: &mut ReencryptionCounts,
) -> Result<()> {
    let user_id = old.user;
    let (Some(record), Some(wrapped)) = (change.load(RecordKind::Object, id)?, change.load_key(id, user_id)?)
    else {
        return Ok(());
    };
    let data_key = open_data_key(old, id, &wrapped)?;
    if record.header.owner == user_id {
        let object = Object::decode(&change.decrypt_body(&record, BodyKey::Data(&data_key))?)?;
        let object = trusted::apply_trust(change, &record.header, object)?;
        let next = RecordHeader { version: record.header.version + 1, ..record.header };
        sharing::write_with_new_data_key(change, new, next, &object)?;
        counts.own += 1;
    } else {
        change.remove_key(id, user_id)?;
        // Another user owns this object. Wrap its data key with the public-key form used for grantees, so that the
        // object is still recognised as shared.
        change.put_key(id, user_id, &encrypt_data_key_for(&new.keys.public, id, user_id, &data_key)?)?;
        let terms = [rekey_required_term(), rewrapped_term(user_id, &new.keys.public)];
        change.add_terms(id, record.header.owner, &terms)?;
        counts.shared += 1;
    }
    Ok(())
}

//! Closed keys in the token: dealing them, and the acts of their owners that their approvers must sign.
//!
//! `model::object::closed` has the cryptography. `terms` answers the questions of those who cannot decrypt a key's record,
//! `changes` decides which changes need approval, and `hosts` knows which hosts are as old as a key. Opening a key is in `openings`.
//!
//! A closed key records the hosts that its token had. An approver's command sends any other host no share until the
//! approver has accepted it, because one officer may have added it.
//!
//! Release 0.4.0 does not record them. For its keys, the hosts are recorded before they next change.
//!
//! All changes to a closed key need its approvers, except those that only restrict it.
//!
//! Turning a usage off is no such restriction. It cannot be undone, so it would let one person make the key useless.

mod terms;

pub use terms::KeyMargin;
pub(super) use terms::{GENERATION_SHIFT, index_terms};
pub(crate) use terms::{
    closed_keys, closed_keys_of, generation, holds_earlier_share, is_closed, record_generation,
    with_approvers_of, with_destroyed_keys,
};

use super::changes::load_stored_object;
use super::rotation::Activation;
use super::sharing;
use crate::approvals::{ApproverGroup, Authority, Registry, find_indispensable};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::restrictions::without_revoked_users;
use crate::objects::sharing::SharingChange;
use crate::policy::Operation;
use crate::records::host::{self, HostIdentity};
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::object::DecryptedObject;
use crate::records::user::ReadUsers;
use crate::replica::formats;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use cryptoki_sys::{CKA_END_DATE, CKA_LABEL};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_model::approval::acts::{self, ActKind};
use strongroom_model::approval::{Act, Approver, ApproverKey, Named};
use strongroom_model::key_state::date_days_from_now;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_model::object::closed::{CKA_STRONGROOM_DEALING, Dealing, KeyApprovers, close};
use strongroom_model::object::restrictions::{copy_stricter_restrictions, is_restriction};
use strongroom_model::object::template::attribute_label;
use strongroom_model::object::{AttributeEntry, Object, Template, Value, version};
use strongroom_model::token::Handle;
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// Returns a key as an argument of an act.
pub(crate) fn key_name(key: &DecryptedObject) -> Named {
    Named::new(&String::from_utf8_lossy(key.key.object().bytes(CKA_LABEL)), key.header.id)
}

/// Returns the approvers of a closed key, as the authority over its owner's acts.
pub(crate) fn approver_group(records: &impl ReadRecords, id: Id, key: &Object) -> Result<ApproverGroup> {
    let dealing = Dealing::of(key)?;
    let Dealing { summary, approvers, .. } = &dealing;
    let label = strongroom_base::text::printable(&String::from_utf8_lossy(key.bytes(CKA_LABEL)));
    Ok(ApproverGroup {
        title: format!(
            "the key {}",
            if label.is_empty() { String::from_utf8_lossy(&key.unique_id()).into_owned() } else { label }
        ),
        needs: approvers.needs(),
        keys: approvers.keys().to_vec(),
        indispensable: find_indispensable(records, id, &dealing)?,
        binding: summary.digest(),
    })
}

/// Like [`approver_group`], for an act that collects the approvers' shares.
pub(super) fn authority_with_shares(records: &impl ReadRecords, id: Id, key: &Object) -> Result<Authority> {
    Ok(Authority::of(approver_group(records, id, key)?)
        .with_attachment(key.bytes(CKA_STRONGROOM_DEALING).to_vec()))
}

/// Returns the approvers with their names. Only those in the registry get shares, because only their signatures count.
fn find_registered<'a>(
    registry: &'a Registry,
    approvers: &KeyApprovers,
    advice: &str,
) -> Result<Vec<&'a Approver>> {
    let find = |key: &ApproverKey| {
        registry.with_key(key).ok_or_else(|| {
            Error::AttributeValueInvalid.because(format_args!(
                "{} is not the key of one of this token's approvers; {advice}",
                key.fingerprint()
            ))
        })
    };
    approvers.keys().iter().map(find).collect()
}

impl PendingAuditEntry {
    /// Records for whom a new key is closed, if one of these objects is. Several keys are separated by spaces.
    pub(super) fn with_key_approvers<'a>(
        self,
        records: &impl ReadRecords,
        objects: impl IntoIterator<Item = &'a Object>,
    ) -> Result<PendingAuditEntry> {
        let closed = objects.into_iter().filter(|object| object.is_closed());
        let groups = closed.map(|key| Ok(Dealing::of(key)?.approvers)).collect::<Result<Vec<_>>>()?;
        if groups.is_empty() {
            return Ok(self);
        }
        let registry = Registry::load(records)?;
        let list = |describe: &dyn Fn(&ApproverKey) -> String| {
            let lists =
                groups.iter().map(|group| Vec::from_iter(group.keys().iter().map(describe)).join(","));
            Vec::from_iter(lists).join(" ")
        };
        let needs: Vec<_> = groups.iter().map(|group| group.needs().to_string()).collect();
        Ok(self
            .detail("needs", needs.join(" "))
            .detail(
                "approvers",
                list(&|key| registry.with_key(key).map(|one| one.name.clone()).unwrap_or_default()),
            )
            .detail("fingerprints", list(&|key| key.fingerprint().to_string())))
    }
}

/// Completes the argument `how` of a rotation. The owner alone can move an end date into the past, where the new version
/// drops it.
pub(super) fn describe_rotation(how: &str, keys: &[&DecryptedObject]) -> String {
    let has_expired = keys.iter().any(|key| version::is_expired(key.key.object(), date_days_from_now(0)));
    format!("{how}{}", if has_expired { "; the end date has passed, and is removed" } else { "" })
}

const ADD_APPROVER_ADVICE: &str = "an officer registers it with `strongroom approver add`";

/// Replaces a new key that names approvers with its stored form.
pub(super) fn close_new_key(change: &mut WriteTransaction<'_>, id: Id, key: &mut Object) -> Result<()> {
    if !key.is_closed() {
        return Ok(());
    }
    deal(change, key, KeyApprovers::of(key)?)?;
    record_hosts_of_new_key(change, id, None)
}

/// Like [`close_new_key`], for the version with this `id` that succeeds `predecessor`. It is dealt to those who have
/// approved the rotation, whatever the stored attributes say.
pub(super) fn close_next_version(
    change: &mut WriteTransaction<'_>,
    id: Id,
    key: &mut Object,
    predecessor: &DecryptedObject,
) -> Result<()> {
    if !predecessor.key.is_closed() {
        return close_new_key(change, id, key);
    }
    deal(change, key, Dealing::of(predecessor.key.object())?.approvers)?;
    record_hosts_of_new_key(change, id, Some(predecessor.header.id))
}

fn deal(change: &mut WriteTransaction<'_>, key: &mut Object, approvers: KeyApprovers) -> Result<()> {
    find_registered(&Registry::load(change)?, &approvers, ADD_APPROVER_ADVICE)?;
    formats::raise_formats(change)?;
    *key = close(key, approvers)?;
    Ok(())
}

impl Token {
    /// Spends the approval for an act on these objects, if any of them is a closed key. The approvers of each such key must
    /// have signed. `describe` adds the arguments other than the keys.
    pub(super) fn require_keys_approval<'a>(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        objects: impl IntoIterator<Item = &'a DecryptedObject>,
        kind: &'static ActKind,
        describe: impl FnOnce(Act) -> Act,
    ) -> Result<()> {
        let mut keys: Vec<_> = objects.into_iter().filter(|object| object.key.is_closed()).collect();
        if keys.is_empty() {
            return Ok(());
        }
        keys.sort_by_cached_key(|key| (key_name(key).name, key.header.id));
        keys.dedup_by_key(|key| key.header.id);
        let (mut authority, mut act) = (Authority::default(), Act::new(kind));
        for key in keys {
            record_generation(change, &key.header)?;
            authority = authority.and(approver_group(change, key.header.id, key.key.object())?);
            act = act.with_named("key", &key_name(key));
        }
        self.require_approval(change, Some(login), &authority, &describe(act)).map(drop)
    }

    /// Spends the approval for making a new version from `old`, which also retires the `replaced` objects.
    pub(super) fn require_rotation_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        old: &DecryptedObject,
        replaced: &[DecryptedObject],
        activation: Activation,
    ) -> Result<()> {
        if old.key.is_closed() {
            let advice = "a new version gets no share for a former approver, so first run `strongroom key set-approvers`";
            find_registered(&Registry::load(change)?, &Dealing::of(old.key.object())?.approvers, advice)?;
        }
        let how = match activation {
            Activation::Pending => "make a pending version",
            Activation::Immediate { compromised: false } => {
                "make an active version, and retire the others at once"
            }
            Activation::Immediate { compromised: true } => {
                "make an active version, and retire the others at once as possibly stolen"
            }
        };
        let keys = [old].into_iter().chain(replaced);
        self.require_keys_approval(change, login, keys, &acts::KEY_ROTATE, |act| {
            act.with("how", describe_rotation(how, &[old]))
        })
    }

    /// Deals one version of a closed key again, under a new Q, to `needs` of `keys`. The present approvers' approvals carry
    /// their shares.
    ///
    /// Fails with `ActionProhibited` if the key is not closed, is not the caller's, or the act lacks approval, and with
    /// `AttributeValueInvalid` for approvers who could not open it.
    pub fn set_key_approvers(
        &self,
        access: Access<'_>,
        handle: Handle,
        needs: usize,
        keys: Vec<ApproverKey>,
    ) -> Result<()> {
        let (found, _) = self.resolve_and_authorize(access, Operation::Change, handle)?;
        let found = found.filter(|found| found.key.is_closed()).ok_or_else(|| {
            Error::ActionProhibited
                .because("the key has no approvers, and a key gets them only when it is created")
        })?;
        let (login, approvers) =
            (access.login.ok_or(Error::UserNotLoggedIn)?, KeyApprovers::new(needs, keys)?);
        let written = self.write(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, login)?;
            let (registry, stored) = (Registry::load(change)?, load_stored_object(change, login, &found)?);
            let named = find_registered(&registry, &approvers, ADD_APPROVER_ADVICE)?;
            let act = Act::new(&acts::KEY_SET_APPROVERS).with_named("key", &key_name(&found));
            let act = act.with("needs", needs).with_each("approvers", &named);
            let authority = authority_with_shares(change, found.header.id, &stored)?;
            let approved = self.require_approval(change, Some(login), &authority, &act)?;
            let approved = approved.ok_or(Error::GeneralError)?;
            let open = self.reconstruct_approved(&approved, &stored)?;
            let header = RecordHeader { version: found.header.version + 1, ..found.header };
            let closed = close(&open, approvers)?;
            sharing::write_with_new_data_key(change, login, header, &closed)?;
            Mark::KeyGeneration(header.id).raise(change, Dealing::of(&closed)?.generation.into())?;
            // The former approvers' shares must not stay in the WAL.
            change.purge_overwritten_data();
            let entry = PendingAuditEntry::of(Event::Modify).object(header.id);
            let entry =
                entry.detail("attributes", "CKA_STRONGROOM_APPROVERS CKA_STRONGROOM_APPROVALS_NEEDED");
            let entry = entry.with_key_approvers(change, [&closed])?;
            change.audit(Some(login), entry)?;
            Ok(approved.statement.nonce)
        });
        self.lock_handles_for_change().evict(found.header.id);
        written.map(|request| self.forget_shares(request))
    }

    /// Returns the hosts that the token had when the first version of this closed key was made, or none if there is no
    /// such key. This needs no login. Fails like [`Token::catch_up_for_act`] if this host may only have missed the key.
    pub fn original_hosts(&self, key: Id) -> Result<Vec<Id>> {
        let store = self.store()?;
        let has_key =
            || -> Result<bool> { Ok(store.full_record(key)?.is_some_and(|row| is_closed(&*store, &row))) };
        if !has_key()? {
            self.catch_up_for_act()?;
        }
        if has_key()? { find_original_hosts(&*store, key) } else { Ok(Vec::new()) }
    }

    /// Spends the approval that a change to `named`, and with it to the `others`, needs because of the closed keys among them.
    /// `attributes` includes CKA_STRONGROOM_SUSPENDED. Returns true if it needs none.
    pub(in crate::objects) fn require_change_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        named: &DecryptedObject,
        others: &[DecryptedObject],
        attributes: &Template,
        sharing: &[SharingChange],
    ) -> Result<bool> {
        let keys = || [named].into_iter().chain(others);
        let mut is_free = true;
        for key in keys().filter(|object| object.key.is_closed()) {
            // The other versions take only restrictions, and a retired one keeps an end date that is its own.
            let keeps_end_date = version::is_retired(key.key.object())
                && load_stored_object(change, login, key)?.get(CKA_END_DATE)
                    == key.key.object().get(CKA_END_DATE);
            let applies = |(kind, _): &&AttributeEntry| {
                key.header.id == named.header.id
                    || is_restriction(*kind) && !(keeps_end_date && *kind == CKA_END_DATE)
            };
            is_free &= attributes.iter().filter(applies).all(|entry| only_restricts(key.key.object(), entry));
            is_free &= only_unshares(change, key, sharing)?;
        }
        if is_free {
            return Ok(true);
        }
        let added =
            sharing.iter().map(|one| if let SharingChange::Share(user) = one { Some(*user) } else { None });
        match (&attributes[..], sharing, added.collect::<Option<Vec<_>>>()) {
            ([], [SharingChange::TransferTo(owner)], _) => {
                let owner = name_user(change, *owner)?;
                self.require_keys_approval(change, login, keys(), &acts::KEY_TRANSFER, |act| {
                    act.with_named("new owner", &owner)
                })
            }
            ([], _, Some(users)) => {
                let users =
                    users.into_iter().map(|user| name_user(change, user)).collect::<Result<Vec<_>>>()?;
                self.require_keys_approval(change, login, keys(), &acts::KEY_SHARE, |act| {
                    users.iter().fold(act, |act, user| act.with_named("users", user))
                })
            }
            _ => {
                let lines =
                    attributes.iter().map(describe_attribute).chain(describe_sharing(change, sharing)?);
                self.require_keys_approval(change, login, keys(), &acts::KEY_CHANGE, |act| {
                    act.with_each("changes", lines)
                })
            }
        }?;
        Ok(false)
    }
}

/// Returns the ids of the cluster's members, or of this host.
fn list_hosts(records: &impl ReadRecords) -> Result<Vec<Id>> {
    let mut hosts: Vec<_> = records.list(RecordKind::Member)?.iter().map(|member| member.id).collect();
    let own = host::load_signing_key(records)?.map(|key| HostIdentity::from_public_key(key.public()).id);
    hosts.extend(own.filter(|own| !hosts.contains(own)));
    Ok(hosts)
}

/// Returns those of the present hosts that are as old as the key. Until they are recorded, all are.
fn find_original_hosts(records: &impl ReadRecords, key: Id) -> Result<Vec<Id>> {
    let (is_recorded, mut original) = (Mark::HostsRecorded(key).read(records)? > 0, Vec::new());
    for host in list_hosts(records)? {
        original
            .extend((!is_recorded || Mark::OriginalHost { host, key }.read(records)? > 0).then_some(host));
    }
    Ok(original)
}

fn record_hosts(change: &mut WriteTransaction<'_>, key: Id, hosts: Vec<Id>) -> Result<()> {
    hosts.into_iter().try_for_each(|host| Mark::OriginalHost { host, key }.raise(change, 1))?;
    Mark::HostsRecorded(key).raise(change, 1)
}

/// Records the hosts of a new key. A later version has those of its `predecessor`.
fn record_hosts_of_new_key(
    change: &mut WriteTransaction<'_>,
    key: Id,
    predecessor: Option<Id>,
) -> Result<()> {
    record_hosts(change, key, find_original_hosts(change, predecessor.unwrap_or(key))?)
}

/// Records the hosts of the keys that have none yet. Call it before a host joins or gets a new identity, and before a
/// restore.
pub(crate) fn record_original_hosts(change: &mut WriteTransaction<'_>) -> Result<()> {
    closed_keys(change)?
        .iter()
        .try_for_each(|key| record_hosts_of_new_key(change, key.record.header.id, None))
}

/// Records that no host is as old as a key that a restore brings, unless the token knows the key from before.
pub(crate) fn record_restored_hosts(change: &mut WriteTransaction<'_>, key: Id) -> Result<()> {
    record_hosts(change, key, Vec::new())
}

/// Returns whether an attribute's new value is a restriction that is at least as strict as the key's present one.
fn only_restricts(key: &Object, (kind, value): &AttributeEntry) -> bool {
    if *kind == CKA_STRONGROOM_SUSPENDED {
        // The suspension may be more recent than the cached key.
        return *value == Value::Bool(true);
    }
    let mut changed = key.clone();
    changed.set(*kind, value.clone());
    let mut strictest = changed.clone();
    copy_stricter_restrictions(key, &mut strictest);
    is_restriction(*kind) && strictest == changed
}

/// Returns whether the changes leave everybody without access to `key` who has none now.
fn only_unshares(
    change: &mut WriteTransaction<'_>,
    key: &DecryptedObject,
    changes: &[SharingChange],
) -> Result<bool> {
    let grantees = change.grantees(key.header.id)?.into_iter().collect();
    let grantees = without_revoked_users(change, key.key.object(), key.header.id, grantees)?;
    Ok(changes.iter().all(|sharing_change| match sharing_change {
        SharingChange::Unshare(_) => true,
        SharingChange::ShareWith(users) => users.iter().all(|user| grantees.contains(user)),
        SharingChange::Share(_) | SharingChange::TransferTo(_) => false,
    }))
}

fn describe_attribute((kind, value): &AttributeEntry) -> String {
    let value = match value {
        Value::Bool(flag) => flag.to_string(),
        Value::Date(Some(date)) => String::from_utf8_lossy(date).into_owned(),
        Value::Date(None) => "none".to_owned(),
        Value::Bytes(label) if *kind == CKA_LABEL && str::from_utf8(label).is_ok() => {
            format!("\"{}\"", String::from_utf8_lossy(label))
        }
        other => format!("0x{}", hex(&other.to_c())),
    };
    format!("set {} to {value}", attribute_label(*kind))
}

fn name_user(records: &impl ReadRecords, id: Id) -> Result<Named> {
    Ok(Named::new(&records.user(id)?.ok_or(Error::AttributeValueInvalid)?.name, id))
}

fn describe_sharing(records: &impl ReadRecords, changes: &[SharingChange]) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for sharing_change in changes {
        let (words, users) = match sharing_change {
            SharingChange::Share(user) => ("share with", std::slice::from_ref(user)),
            SharingChange::Unshare(user) => ("stop sharing with", std::slice::from_ref(user)),
            SharingChange::TransferTo(user) => ("give to", std::slice::from_ref(user)),
            SharingChange::ShareWith(users) => {
                lines.push("stop sharing with everybody who is not named here".to_owned());
                ("share with", &users[..])
            }
        };
        for user in users {
            lines.push(format!("{words} {}", name_user(records, *user)?));
        }
    }
    Ok(lines)
}

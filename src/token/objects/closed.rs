//! Closed keys in the token: dealing them, and the acts of their owners that their approvers must sign.
//!
//! `model::object::closed` has the cryptography. `terms` answers the questions of those who cannot decrypt a key's record,
//! `changes` decides which changes need approval, and `hosts` knows which hosts are as old as a key. Opening a key is in `openings`.
//!
//! The hosts that a token had when a closed key was made. An approver's command sends any other host no share until the
//! approver has accepted it, because one officer may have added it.
//!
//! Release 0.4.0 does not record them. For its keys, the hosts are recorded before they next change.

mod changes;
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
use crate::policy::Operation;
use crate::records::host::{self, HostIdentity};
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::object::DecryptedObject;
use crate::replica::formats;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use cryptoki_sys::CKA_LABEL;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::acts::{self, ActKind};
use strongroom_model::approval::{Act, Approver, ApproverKey, Named};
use strongroom_model::object::Object;
use strongroom_model::object::closed::{CKA_STRONGROOM_DEALING, Dealing, KeyApprovers, close};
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

const ADD_APPROVER_ADVICE: &str = "an officer registers it with `strongroom approver add`";

/// Replaces a new key that names approvers with its stored form.
pub(super) fn close_new_key(change: &mut WriteTransaction<'_>, id: Id, key: &mut Object) -> Result<()> {
    if !key.is_closed() {
        return Ok(());
    }
    deal(change, key, KeyApprovers::of(key)?)?;
    record_new_key(change, id, None)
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
    record_new_key(change, id, Some(predecessor.header.id))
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
        self.require_keys_approval(change, login, keys, &acts::KEY_ROTATE, |act| act.with("how", how))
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
            let names: Vec<_> = named.iter().map(|approver| approver.name.as_str()).collect();
            let entry = PendingAuditEntry::of(Event::Modify).object(header.id);
            let entry =
                entry.detail("attributes", "CKA_STRONGROOM_APPROVERS CKA_STRONGROOM_APPROVALS_NEEDED");
            change.audit(Some(login), entry.detail("needs", needs).detail("approvers", names.join(",")))?;
            Ok(approved.statement.nonce)
        });
        self.lock_handles_for_change().evict(found.header.id);
        written.map(|request| self.forget_shares(request))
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

fn record(change: &mut WriteTransaction<'_>, key: Id, hosts: Vec<Id>) -> Result<()> {
    hosts.into_iter().try_for_each(|host| Mark::OriginalHost { host, key }.raise(change, 1))?;
    Mark::HostsRecorded(key).raise(change, 1)
}

/// Records the hosts of a new key. A later version has those of its `predecessor`.
fn record_new_key(change: &mut WriteTransaction<'_>, key: Id, predecessor: Option<Id>) -> Result<()> {
    record(change, key, find_original_hosts(change, predecessor.unwrap_or(key))?)
}

/// Records the hosts of the keys that have none yet. Call it before a host joins or gets a new identity, and before a
/// restore.
pub(crate) fn record_original_hosts(change: &mut WriteTransaction<'_>) -> Result<()> {
    closed_keys(change)?.iter().try_for_each(|key| record_new_key(change, key.record.header.id, None))
}

/// Records that no host is as old as a key that a restore brings, unless the token knows the key from before.
pub(crate) fn record_restored_key(change: &mut WriteTransaction<'_>, key: Id) -> Result<()> {
    record(change, key, Vec::new())
}

impl Token {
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
}

//! Modifies objects: attributes, suspension, ownership and sharing.
//!
//! Restrictions, ownership and sharing apply to all versions of a key. Restrictions are stored in a shared record
//! (`restrictions.rs`) and, for older builds, also in each version's attributes. Ownership and sharing changes rewrite
//! each version's record. Other attributes, such as the label and the usages (`usages.rs`), belong to one version. A session can also limit its
//! changes to one version ([`Token::limit_changes_to_one_version`]).

use super::change_plan::{ChangeCircumstances, ChangePlan, ChangeRequest};
use super::rotation::{self, rewrite_object};
use super::sharing::{self, SharingChange, find_recipient};
use super::{format_attribute_names, restrictions, usages};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::{self, Operation, attacks};
use crate::records::login::{check_login_valid, open_data_key};
use crate::records::object::{DecryptedObject, build_conflict_error};
use crate::transaction::retry_on_conflict;
use crate::{Access, Login, Token};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::Id;
use strongroom_model::key_change::{KeyChange, check_expected_attributes};
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SUSPENDED, check_values,
};
use strongroom_model::object::restrictions::{apply_restriction_changes, has_reversible_restriction};
use strongroom_model::object::{Object, Template, Value, rules, template, version};
use strongroom_model::token::Handle;
use strongroom_store::{BodyKey, ReadRecords, WriteTransaction};

/// Adds the new value of each changed boolean or date attribute to an audit entry, under the attribute's name. Values
/// of other types are omitted, because they may be secret.
pub(super) fn with_attribute_values(audit_entry: PendingAuditEntry, changes: &Template) -> PendingAuditEntry {
    changes.iter().fold(audit_entry, |audit_entry, (kind, value)| {
        let text = match value {
            Value::Bool(flag) => flag.to_string(),
            Value::Date(Some(date)) => String::from_utf8_lossy(date).into_owned(),
            Value::Date(None) => "-".to_owned(),
            _ => return audit_entry,
        };
        // An older build's restore reads the `trusted` detail, and so does `log_migration.rs`.
        let audit_entry =
            if *kind == CKA_TRUSTED { audit_entry.detail("trusted", &text).marked() } else { audit_entry };
        audit_entry.detail(&format_attribute_names(&vec![(*kind, value.clone())]), text)
    })
}

/// Builds the audit entries for changed attributes. Changes to a key's start or end date get a separate entry.
fn build_change_audit_entries(object: &Object, changes: &Template) -> Vec<PendingAuditEntry> {
    let is_date = |kind: AttributeType| matches!(kind, CKA_START_DATE | CKA_END_DATE);
    let (dates, rest): (Template, Template) =
        changes.iter().cloned().partition(|(kind, _)| is_date(*kind) && object.key_type().is_some());
    let mut audit_entries = Vec::new();
    if !rest.is_empty() || dates.is_empty() {
        audit_entries.push(with_attribute_values(
            PendingAuditEntry::of(Event::Modify).detail("attributes", format_attribute_names(&rest)),
            &rest,
        ));
    }
    if !dates.is_empty() {
        audit_entries.push(rotation::validity_audit_entry(object));
    }
    audit_entries
}

fn authorize_sharing_changes(
    sharing_changes: &[SharingChange],
    access: Access<'_>,
    key: &Key,
    found: Option<&DecryptedObject>,
) -> Result<()> {
    sharing_changes.iter().try_for_each(|change| {
        let operation = match change {
            SharingChange::TransferTo(_) => Operation::Transfer,
            _ => Operation::Share,
        };
        policy::check_object_permission(access, operation, key, found)
    })
}

/// Returns the users who gain (true) or lose (false) access through these changes.
fn compute_access_changes(
    change: &mut WriteTransaction<'_>,
    id: Id,
    sharing_changes: &[SharingChange],
) -> Result<Vec<(Id, bool)>> {
    let mut shares = Vec::new();
    for sharing_change in sharing_changes {
        match sharing_change {
            SharingChange::Share(user) => shares.push((*user, true)),
            SharingChange::Unshare(user) => shares.push((*user, false)),
            SharingChange::ShareWith(users) => {
                let before = change.grantees(id)?.into_iter().filter(|grantee| !users.contains(grantee));
                shares.extend(before.map(|grantee| (grantee, false)));
                shares.extend(users.iter().map(|user| (*user, true)));
            }
            SharingChange::TransferTo(_) => {}
        }
    }
    Ok(shares)
}

/// States the change in the key's restrictions record, if it restricts the key or changes who may use it.
fn record_restrictions(
    change: &mut WriteTransaction<'_>,
    found: &DecryptedObject,
    request: &ChangeRequest<'_>,
    access_changes: &[(Id, bool)],
    plan: &ChangePlan,
) -> Result<()> {
    let restriction_changes = request.restrictions();
    if restriction_changes.is_empty() && access_changes.is_empty() {
        return Ok(());
    }
    let only_version = (!plan.includes_other_versions).then_some(found.header.id.0);
    restrictions::update_for_owner(change, found, |restrictions, author| {
        restrictions.record_changes(author, &restriction_changes, only_version);
        for (user, shared) in access_changes {
            restrictions.record_sharing(author, user.0, *shared, only_version);
        }
    })
}

/// Audits the revoked shares of an object whose record is not written. Writing it would audit them.
fn audit_revocations(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    id: Id,
    access_changes: &[(Id, bool)],
) -> Result<()> {
    let mut revoked = access_changes.iter().filter(|(user, shared)| !shared && *user != login.user);
    revoked.try_for_each(|(user, _)| sharing::audit_access_change(change, login, Event::Unshare, id, *user))
}

/// Writes the next revision of a record. A public object stores its owner as an attribute.
fn write_next_revision(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    found: &DecryptedObject,
    mut object: Object,
    sharing_changes: &[SharingChange],
) -> Result<()> {
    if let Some(owner) = find_recipient(sharing_changes) {
        object.set(CKA_STRONGROOM_GIVEN_BY, Value::Bytes(login.user.0.to_vec()));
        if found.header.owner == Id::NONE {
            object.set(CKA_STRONGROOM_OWNER, Value::Bytes(owner.0.to_vec()));
        }
        let id = found.header.id;
        if let Some(series) = restrictions::first_version_id(&object, id) {
            restrictions::update(change, series, |recorded, author| {
                recorded.record_transfer(author, id.0, owner.0)
            })?;
        }
    }
    rewrite_object(change, login, found, &object, sharing_changes)
}

fn is_retired_version(object: &Object) -> bool {
    version::is_rotatable_key(object) && version::is_retired(object)
}

/// Returns the object's attributes exactly as stored, without applying the key-wide restrictions (such as a suspension)
/// that are kept in a separate record.
pub(super) fn load_stored_object(
    change: &WriteTransaction<'_>,
    login: &Login,
    found: &DecryptedObject,
) -> Result<Object> {
    let (id, record) =
        (found.header.id, found.load_unchanged_record(change)?.ok_or_else(build_conflict_error)?);
    if record.header.owner == Id::NONE {
        return Object::decode(&change.decrypt_body(&record, BodyKey::Seal)?);
    }
    let data_key =
        open_data_key(login, id, &change.load_key(id, login.user)?.ok_or_else(build_conflict_error)?)?;
    Object::decode(&change.decrypt_body(&record, BodyKey::Data(&data_key))?)
}

/// Copies the stored end date into `object`. A retired version's end date must never be extended, so a retired version
/// does not take on an end date that was set for the whole key.
fn keep_end_date(stored_object: &Object, object: &mut Object) {
    match stored_object.get(CKA_END_DATE) {
        Some(date) => object.set(CKA_END_DATE, date.clone()),
        None => drop(object.take(CKA_END_DATE)),
    }
}

/// An unreadable restrictions record makes a key unextractable only until it is resumed, so that is not stored.
fn keep_extractable(stored_object: &Object, object: &mut Object) {
    object.set(CKA_EXTRACTABLE, Value::Bool(stored_object.flag(CKA_EXTRACTABLE)));
}

/// Writes a change to another version of the key, or to one of its public keys or certificates.
fn write_related_object(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    other: &DecryptedObject,
    request: &ChangeRequest<'_>,
    was_unreadable: bool,
) -> Result<()> {
    let mut object = other.key.object().clone();
    if version::is_rotatable_key(&object) {
        let stored_object = load_stored_object(change, login, other)?;
        if was_unreadable {
            keep_extractable(&stored_object, &mut object);
        }
        apply_restriction_changes(&request.restrictions(), &mut object);
        let is_pending = !version::is_retired(&object);
        if !is_pending {
            keep_end_date(&stored_object, &mut object);
        }
        // Avoid rewriting a pending version in a cluster, because another host may be activating it at the same time.
        // If this write won the conflict, the activation would be lost and no version would have the key's label.
        let may_conflict =
            is_pending && change.member_id().is_some() && !has_reversible_restriction(&stored_object);
        if request.sharing_changes.is_empty() && (*object.unmasked() == stored_object || may_conflict) {
            return Ok(());
        }
    }
    write_next_revision(change, login, other, object, request.sharing_changes)
}

/// Returns the entry for a suspension or resumption that changes only other versions than the named one.
fn audit_suspension_of_others(
    request: &ChangeRequest<'_>,
    named: &DecryptedObject,
    others: &[DecryptedObject],
) -> Option<PendingAuditEntry> {
    let Some(Value::Bool(suspends)) = request.suspended else { return None };
    let changes = |key: &DecryptedObject| key.key.flag(CKA_STRONGROOM_SUSPENDED) != suspends;
    (!changes(named) && others.iter().any(changes))
        .then(|| PendingAuditEntry::of(if suspends { Event::Suspend } else { Event::Resume }))
}

/// Writes the changed `object`, even if it is a key whose attributes seem unchanged: an earlier release updates only the
/// attributes, so they may disagree with the restrictions record.
fn write_named_object(
    change: &mut WriteTransaction<'_>,
    login: &Arc<Login>,
    found: &DecryptedObject,
    mut object: Object,
    request: &ChangeRequest<'_>,
    was_unreadable: bool,
) -> Result<()> {
    let only_suspends = request.sharing_changes.is_empty() && request.changes.is_empty();
    if only_suspends && object == *found.key.object() && !version::is_rotatable_key(&object) {
        return Ok(());
    }
    if request.changes.iter().all(|(kind, _)| *kind != CKA_END_DATE) && is_retired_version(&object) {
        keep_end_date(&load_stored_object(change, login, found)?, &mut object);
    }
    if was_unreadable && request.changes.iter().all(|(kind, _)| *kind != CKA_EXTRACTABLE) {
        keep_extractable(&load_stored_object(change, login, found)?, &mut object);
    }
    write_next_revision(change, login, found, object, request.sharing_changes)
}

impl Token {
    /// Implements `C_SetAttributeValue`. Changes to the owner, the sharing and the other attributes are applied
    /// atomically.
    pub fn modify(&self, access: Access<'_>, handle: Handle, changes: Template) -> Result<()> {
        self.change_key(access, handle, &Template::new(), KeyChange::Modify(changes))
    }

    /// Makes a change if the object has the `expected` attributes. The write succeeds only on the revision that was compared.
    pub fn change_key(
        &self,
        access: Access<'_>,
        handle: Handle,
        expected: &Template,
        change: KeyChange,
    ) -> Result<()> {
        let change_sharing = |names: &[String], to_change| {
            let changes = self.resolve_sharing_changes(access, handle, names, to_change)?;
            self.change_object(access, handle, expected, &changes, Template::new())
        };
        match change {
            KeyChange::Modify(changes) => {
                let (mut sharing_changes, changes) = sharing::split_sharing_attributes(changes);
                check_values(&mut sharing_changes)?;
                let (_, key) = self.resolve_handle(access, handle)?;
                sharing_changes
                    .iter()
                    .try_for_each(|(kind, _)| rules::read(key.object(), *kind).map(drop))?;
                if access.login.is_none() && !sharing_changes.is_empty() {
                    return Err(Error::UserNotLoggedIn);
                }
                self.change_object(
                    access,
                    handle,
                    expected,
                    &self.parse_sharing_changes(&sharing_changes)?,
                    changes,
                )
            }
            KeyChange::Share(names) => change_sharing(&names, SharingChange::Share),
            KeyChange::Unshare(names) => change_sharing(&names, SharingChange::Unshare),
            KeyChange::Transfer(name) => change_sharing(&[name], SharingChange::TransferTo),
            KeyChange::Destroy(objects) if objects.contains(&handle) => {
                self.destroy_objects(access, &objects, Some((handle, expected)))
            }
            KeyChange::Destroy(_) => {
                Err(Error::ArgumentsBad.because("the key is not among the objects to destroy"))
            }
        }
    }

    /// Makes this session's later changes apply only to the key version whose handle is passed, instead of to all
    /// versions.
    pub fn limit_changes_to_one_version(&self, session: u64) {
        self.index.write().set_single_version(session);
    }

    /// Undoes [`Token::limit_changes_to_one_version`].
    pub fn apply_changes_to_all_versions(&self, session: u64) {
        self.index.write().clear_single_version(session);
    }

    fn change_object(
        &self,
        access: Access<'_>,
        handle: Handle,
        expected: &Template,
        sharing_changes: &[SharingChange],
        changes: Template,
    ) -> Result<()> {
        let (suspended, changes) = rotation::split_suspension(changes)?;
        let request = ChangeRequest { sharing_changes, suspended, changes };
        let mut applies_to_all = None;
        retry_on_conflict(|| {
            let (found, key) = self.resolve_handle(access, handle)?;
            check_expected_attributes(key.object(), expected)?;
            let (object, audit_entries) =
                self.authorize_and_build_change(access, found.as_ref(), &key, &request)?;
            let Some(found) = found else {
                self.lock_handles_for_change()
                    .replace_session_object(handle, Arc::new(key.with_attributes(object)));
                return Ok(());
            };
            if access.login.is_none() {
                return self.write_change_without_login(access, &found, &object, audit_entries, &request);
            }
            // Decide only on the first attempt whether the change applies to all versions. If a concurrent rotation
            // activates another version, a retry then changes that version too.
            let applies_to_all = match applies_to_all {
                Some(applies_to_all) => applies_to_all,
                None if !request.affects_all_versions() && !request.changes_usages() => false,
                None => *applies_to_all.insert(self.should_apply_change_to_all_versions(access, &found)?),
            };
            let is_closed_and_stale = found.key.is_closed() && self.freshness().stale_reason.is_some();
            let plan = request.plan(ChangeCircumstances { applies_to_all, is_closed_and_stale });
            self.write_changes(access, found, object, audit_entries, &request, &plan)
        })
    }

    /// Checks permissions, and returns the modified object with the audit entries for the change.
    fn authorize_and_build_change(
        &self,
        access: Access<'_>,
        found: Option<&DecryptedObject>,
        key: &Key,
        request: &ChangeRequest<'_>,
    ) -> Result<(Object, Vec<PendingAuditEntry>)> {
        authorize_sharing_changes(request.sharing_changes, access, key, found)?;
        let (mut object, mut audit_entries) = (key.object().clone(), Vec::new());
        // Owner, sharing and suspension may change even if an object is not CKA_MODIFIABLE.
        if request.sharing_changes.is_empty() && request.suspended.is_none() || !request.changes.is_empty() {
            self.may_write(access, Operation::Change, key, found)?;
            let before = self.prepare_to_lift_usages(found, &object, &request.changes)?;
            let after =
                template::modify(&before, request.changes.clone(), policy::caller_role(access.login))?;
            for before in [&object, &before] {
                attacks::check_attribute_change(self.relaxed_rules(), before, &after)?;
            }
            self.refuse_trust_without_request(access, Some(&object), &after)?;
            object = after;
            audit_entries.extend(build_change_audit_entries(&object, &request.changes));
        }
        if let Some(value) = &request.suspended {
            rules::read(&object, CKA_STRONGROOM_SUSPENDED)?;
            policy::check_object_permission(access, Operation::Suspend, key, found)?;
            audit_entries.extend(rotation::suspend(&mut object, value)?);
        }
        Ok((object, audit_entries))
    }

    /// Writes the change to the object and, if applicable, to the key's other versions, in one transaction.
    fn write_changes(
        &self,
        access: Access<'_>,
        found: DecryptedObject,
        object: Object,
        mut audit_entries: Vec<PendingAuditEntry>,
        request: &ChangeRequest<'_>,
        plan: &ChangePlan,
    ) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let id = found.header.id;
        let mut others = if plan.includes_other_versions {
            self.find_other_own_versions(access, &found)?
        } else {
            Vec::new()
        };
        audit_entries.extend(audit_suspension_of_others(request, &found, &others));
        let audited_others =
            others.iter().filter(|_| plan.audits_other_versions).map(|other| other.header.id);
        let audited: Vec<Id> = [id].into_iter().chain(audited_others).collect();
        if plan.includes_related_objects {
            others.extend(self.find_related_objects(access, others.iter().chain([&found]))?);
        }
        let is_only_current = plan.binds_later_versions && self.is_only_current_version(access, &found)?;
        let written = self.write(&*self.store()?, request.durability(access.session), |change| {
            check_login_valid(change, login)?;
            self.apply_trust_rules(change, login, &found, &object, &request.changes)?;
            let attributes = request.attributes();
            let needs_no_approval = self.require_change_approval(
                change,
                login,
                &found,
                &others,
                &attributes,
                request.sharing_changes,
            )?;
            let was_unreadable = restrictions::is_unreadable(change, &found)?;
            let access_changes = compute_access_changes(change, id, request.sharing_changes)?;
            record_restrictions(change, &found, request, &access_changes, plan)?;
            if request.changes_usages() {
                usages::record_changes(change, &found, &request.changes, is_only_current)?;
            }
            for audit_entry in audit_entries {
                change.audit(
                    access.login,
                    audited.iter().copied().fold(audit_entry, PendingAuditEntry::object),
                )?;
            }
            if needs_no_approval && plan.only_restricts_without_approval {
                return audit_revocations(change, login, id, &access_changes);
            }
            write_named_object(change, login, &found, object, request, was_unreadable)?;
            for other in &others {
                write_related_object(change, login, other, request, was_unreadable)?;
            }
            match find_recipient(request.sharing_changes) {
                Some(recipient) => restrictions::record_versions_of(change, &found, recipient),
                None => Ok(()),
            }
        });
        // A pending change is in effect on this host, so the cached keys are outdated then too.
        if matches!(Code::of_result(&written), None | Some(Code::Pending)) {
            let mut index = self.lock_handles_for_change();
            if plan.invalidates_restrictions {
                index.invalidate_restrictions();
            }
            others.iter().chain([&found]).for_each(|one| index.evict(one.header.id));
        }
        written
    }
}

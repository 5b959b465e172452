//! The object lifecycle: creating, reading and destroying objects. Submodules handle search, copying, modification,
//! sharing and rotation.

mod cache;
mod cache_view;
pub(crate) mod certified_rotation;
mod change_plan;
mod changes;
pub(crate) mod closed;
mod find;
pub(super) mod handles;
pub mod idempotency;
pub(super) mod key_use;
pub(crate) mod listing;
pub(crate) mod openings;
mod prefetch;
pub mod profile;
pub(crate) mod restrictions;
mod result_size;
pub(super) mod rotation;
pub(super) mod sealed;
pub(crate) mod session_copies;
pub(crate) mod sharing;
mod size_limit;
pub(crate) mod transport_keys;
pub(super) mod trusted;
pub(crate) mod trusted_keys;
mod usages;
mod versions;
mod without_login;

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::sharing::SharingChange;
use crate::policy::{Operation, attacks};
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::object::{DecryptedObject, owner_of};
use crate::records::user_keys;
use crate::transaction::{WriteDurability, retry_on_conflict};
use crate::{Access, Login, Token};
use cryptoki_sys::*;
use result_size::ResultSize;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::test_mode;
use strongroom_model::approval::acts;
use strongroom_model::key_change::check_expected_attributes;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{
    self, AttributeType, CKA_STRONGROOM_MADE_AT, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH,
};
use strongroom_model::object::{Object, Template, Value};
use strongroom_model::token::{Handle, Role};
use strongroom_model::{Id, exposure};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// Formats the attribute names in a template for the audit log.
fn format_attribute_names(template: &Template) -> String {
    let name = |kind| attribute::name(kind).map_or_else(|| format!("{kind:#x}"), str::to_owned);
    template.iter().map(|(kind, _)| name(*kind)).collect::<Vec<_>>().join(" ")
}

#[cold]
fn build_indestructible_error(key: &Key) -> Error {
    if !key.is_closed() {
        return Error::ActionProhibited;
    }
    let key_id = key.id();
    Error::ActionProhibited.because(format_args!(
        "CKA_DESTROYABLE of the key is false, which cannot be undone; an officer can still run `strongroom \
         emergency destroy-key {key_id}` (on a host)"
    ))
}

impl Token {
    /// Atomically stores complete objects, assigns their `CKA_UNIQUE_ID`s, and returns their handles. `note` builds the
    /// audit entry that describes how they were created; it is called only if there are token objects.
    pub fn insert_all(
        &self,
        access: Access<'_>,
        objects: Vec<Object>,
        note: &dyn Fn() -> PendingAuditEntry,
    ) -> Result<Vec<Handle>> {
        objects.iter().try_for_each(|object| attacks::check_new_object(self.relaxed_rules(), object))?;
        self.index.write().reserve(objects.len())?;
        let mut new_objects = Vec::new();
        for mut object in objects {
            if object.is_token() && object.class() == CKO_CERTIFICATE {
                self.assign_certificate_id(access, &mut object)?;
            }
            let (id, sharing_changes) = self.assign_new_id(access, &mut object)?;
            if object.is_token() && object.key_type().is_some() {
                object.set(CKA_STRONGROOM_MADE_AT, rotation::creation_timestamp());
            }
            new_objects.push((id, object, sharing_changes));
        }
        if new_objects.iter().any(|(_, object, _)| object.is_token()) {
            let store = self.store()?;
            self.index.write().init_handle_key(&store);
            if idempotency::was_sent_to_another_host() {
                self.wait_until_replicated(&new_objects, |store, (id, object, _)| {
                    Ok(!object.is_token() || store.contains(*id)?)
                })?;
            }
            self.write(&store, WriteDurability::ForSession(access.session), |change| {
                let (kind, epoch, author) = (RecordKind::Object, 1, change.token_id());
                idempotency::finalize_record_ids(change, &mut new_objects)?;
                new_objects
                    .iter_mut()
                    .try_for_each(|(id, object, _)| closed::close_new_key(change, *id, object))?;
                let stored = new_objects.iter().filter(|(_, object, _)| object.is_token());
                let (records, ids) = (stored.clone().count(), stored.clone().map(|(id, ..)| *id));
                let is_already_applied = Self::is_already_applied(change, ids)?;
                // On a retried request, the newly generated key material is discarded, so its public key hash must not
                // be logged. The audit entry of the first attempt has the correct hash.
                let new = stored.clone().filter(|_| !is_already_applied).map(|(id, object, _)| (id, object));
                let note = note()
                    .with_new_keys(new.clone())
                    .with_key_approvers(change, new.map(|(_, object)| object))?;
                let note = if is_already_applied { note.detail("repeated", true) } else { note };
                // Audit a retried request too: this write ensures that what the first attempt created is on disk.
                change.audit(access.login, stored.fold(note, |note, (id, ..)| note.object(id)))?;
                if is_already_applied {
                    return match records == new_objects.len() {
                        true => Ok(()),
                        false => Err(Error::DeviceError.because(
                            "the retried request's token objects exist, but its session objects were lost",
                        )),
                    };
                }
                new_objects.iter().filter(|(_, object, _)| object.is_token()).try_for_each(
                    |(id, object, sharing_changes)| {
                        let is_officer = access.login.is_some_and(|login| login.role == Role::Officer);
                        if is_officer && object.flag(CKA_TRUSTED) {
                            trusted::record_trust_in_content(change, object)?;
                        }
                        if object.flag(CKA_TRUSTED) && object.is_private() {
                            Mark::TrustedById(*id).raise(change, 1)?;
                        }
                        let owner = Id::NONE;
                        let header =
                            RecordHeader { kind, id: *id, version: 1, epoch, author, owner, flags: 0 };
                        match access.login {
                            Some(login) => {
                                sharing::write_object(change, login, header, object, sharing_changes)
                            }
                            None => sharing::write_public_object(change, header, object),
                        }
                    },
                )
            })?;
        }
        let is_certificate = |object: &&Object| object.is_token() && object.class() == CKO_CERTIFICATE;
        let certificates: Vec<_> =
            new_objects.iter().map(|(_, object, _)| object).filter(is_certificate).cloned().collect();
        let handles = {
            let mut index = self.index.write();
            let handles = new_objects.into_iter().map(|(id, object, _)| {
                if object.is_token() {
                    index.get_or_assign_handle(id)
                } else {
                    index.add_session_object(
                        access.session,
                        Arc::new(Key::new(object)),
                        idempotency::derive_next_handle(),
                    )
                }
            });
            handles.collect()
        };
        self.activate_certified_keys(access, &certificates);
        Ok(handles)
    }

    /// A fast path of [`Token::insert_all`] for one session object. Some programs create one per message.
    pub fn insert_session_object(&self, access: Access<'_>, mut object: Object) -> Result<Handle> {
        attacks::check_new_object(self.relaxed_rules(), &object)?;
        self.assign_new_id(access, &mut object)?;
        let key = Arc::new(Key::new(object));
        let mut index = self.index.write();
        index.reserve(1)?;
        Ok(index.add_session_object(access.session, key, idempotency::derive_next_handle()))
    }

    /// Returns whether an earlier attempt with the same idempotency key already created these records, and its response
    /// was lost.
    fn is_already_applied(
        change: &WriteTransaction<'_>,
        mut records: impl Iterator<Item = Id>,
    ) -> Result<bool> {
        match records.next().filter(|_| idempotency::has_idempotency_key()) {
            Some(first) => Ok(change.full_record(first)?.is_some()),
            None => Ok(false),
        }
    }

    /// Checks that the caller may create the object, and assigns its CKA_UNIQUE_ID. Also returns the sharing that it
    /// requests.
    fn assign_new_id(&self, access: Access<'_>, object: &mut Object) -> Result<(Id, Vec<SharingChange>)> {
        self.may_create(access, object)?;
        self.refuse_trust_without_request(access, None, object)?;
        let sharing_changes = self.take_initial_sharing(access, object)?;
        let id = match (object.is_token(), access.login) {
            (false, _) => Id::generate_for_memory_object()?,
            (true, login) => {
                let derived_id = login.and_then(|login| idempotency::derive_next_record_id(login.user));
                derived_id.map_or_else(Id::random_clustered, Ok)?
            }
        };
        object.set_unique_id(id.0);
        Ok((id, sharing_changes))
    }

    /// Removes the owner and sharing attributes from a new object, and returns the sharing that they request. A public
    /// token object records its creator as its owner, if somebody is logged in.
    fn take_initial_sharing(&self, access: Access<'_>, object: &mut Object) -> Result<Vec<SharingChange>> {
        object.take(CKA_STRONGROOM_OWNER);
        let shared = object
            .take(CKA_STRONGROOM_SHARED_WITH)
            .filter(|names| !names.has_same_value(&Value::Bytes(vec![])));
        // With SoftHSM2, a public object belongs to nobody.
        let has_owner = object.is_token() && !object.is_private() && !test_mode::is_on();
        if let Some(creator) = access.login.filter(|_| has_owner) {
            object.set(CKA_STRONGROOM_OWNER, Value::Bytes(creator.user.0.to_vec()));
        }
        let Some(names) = shared else { return Ok(Vec::new()) };
        if !(object.is_token() && object.is_private()) {
            return Err(Error::TemplateInconsistent);
        }
        self.parse_sharing_changes(&vec![(CKA_STRONGROOM_SHARED_WITH, names)])
    }

    /// Returns one result per attribute, in the order of `kinds`.
    pub fn attributes(
        &self,
        access: Access<'_>,
        handle: Handle,
        kinds: &[AttributeType],
    ) -> Result<Vec<Result<Value>>> {
        let (found, key) = self.resolve_to_describe(access, handle)?;
        let key = self.join_for_reading(access, handle, key);
        ResultSize::default().read_row(kinds, |kind| self.read_attribute(access, found.as_ref(), &key, kind))
    }

    /// Like [`Token::attributes`], but also knows those of [`exposure::compute_attribute`].
    pub fn attributes_for_command(
        &self,
        access: Access<'_>,
        handle: Handle,
        kinds: &[AttributeType],
    ) -> Result<Vec<Result<Value>>> {
        let mut values = self.attributes(access, handle, kinds)?;
        if kinds.iter().any(|kind| exposure::COMPUTED_ATTRIBUTES.contains(kind)) {
            let (_, object) = self.resolve_to_describe(access, handle)?;
            for (value, kind) in values.iter_mut().zip(kinds) {
                if exposure::COMPUTED_ATTRIBUTES.contains(kind) {
                    *value = exposure::compute_attribute(&object, *kind).ok_or(Error::AttributeTypeInvalid);
                }
            }
        }
        Ok(values)
    }

    /// Implements `C_DestroyObject`.
    pub fn destroy(&self, access: Access<'_>, handle: Handle) -> Result<()> {
        self.destroy_all(access, &[handle])
    }

    /// Destroys several objects atomically.
    pub fn destroy_all(&self, access: Access<'_>, handles: &[Handle]) -> Result<()> {
        self.destroy_objects(access, handles, None)
    }

    /// Destroys objects atomically. `expected` names one of them, and the attributes that it must have.
    fn destroy_objects(
        &self,
        access: Access<'_>,
        handles: &[Handle],
        expected: Option<(Handle, &Template)>,
    ) -> Result<()> {
        retry_on_conflict(|| {
            let mut records = Vec::new();
            for handle in handles {
                let (found, key) = self.resolve_handle(access, *handle)?;
                if let Some((_, attributes)) = expected.filter(|(named, _)| named == handle) {
                    check_expected_attributes(key.object(), attributes)?;
                }
                if !key.object().flag(CKA_DESTROYABLE) {
                    return Err(build_indestructible_error(&key));
                }
                self.may_write(access, Operation::Destroy, &key, found.as_ref())?;
                records.extend(found);
            }
            if records.is_empty() { Ok(()) } else { self.destroy_records(access, &records) }
        })?;
        let mut index = self.lock_handles_for_change();
        handles.iter().for_each(|handle| index.remove(*handle));
        Ok(())
    }

    /// Destroys these objects' records. Fails with a conflict if another process changed one first, since
    /// it may now have another owner or be protected.
    pub(crate) fn destroy_records(&self, access: Access<'_>, seen: &[DecryptedObject]) -> Result<()> {
        self.write(&*self.store()?, WriteDurability::ForSession(access.session), |change| {
            // `may_write` allows no caller without a login to destroy a key that has approvers.
            if let Some(login) = access.login {
                check_login_valid(change, login)?;
                self.require_keys_approval(change, login, seen, &acts::KEY_DELETE, |act| act)?;
            }
            for object in seen {
                let id = object.load_unchanged_record(change)?.ok_or(Error::ObjectHandleInvalid)?.header.id;
                restrictions::record_versions_of(change, object, owner_of(object))?;
                trusted::remember_trusted_content(change, object)?;
                change.remove(RecordKind::Object, id)?;
                change.audit(access.login, PendingAuditEntry::of(Event::Destroy).object(id))?;
            }
            Ok(())
        })
    }

    /// Returns whether the caller created or adopted the object, as opposed to receiving it from another user.
    pub fn is_created_by_caller(&self, access: Access<'_>, handle: Handle) -> Result<bool> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let Some(found) = self.resolve_handle(access, handle)?.0 else { return Ok(true) };
        let wrapped = self.store()?.load_key(found.header.id, login.user)?;
        Ok(found.header.owner == login.user
            && wrapped.is_some_and(|wrapped| user_keys::is_self_wrapped(&wrapped)))
    }

    /// Drops the session objects of a closed session.
    pub fn close_session(&self, session: u64) {
        // Most sessions have no objects. Skipping the write lock keeps other sessions' cached keys valid.
        if self.index.read().has_session(session) {
            self.lock_handles_for_change().drop_session(session);
        }
    }

    /// Invalidates cached key lookups after a login, because the login changes which keys may be used.
    pub fn on_login_changed(&self) {
        drop(self.lock_handles_for_change());
    }

    /// Ends a login whose password was correct, but that completed too late to be used. The logout is audited.
    pub fn end_unused_login(&self, login: &Login) {
        login.end();
        self.record_logout(login);
    }

    /// Ends `login`: evicts decrypted private objects from this process's cache, and drops private session objects.
    pub fn log_out(&self, login: Option<Arc<Login>>) {
        if let Some(login) = login {
            self.record_logout(&login);
        }
        let mut index = self.lock_handles_for_change();
        index.drop_session_objects_if(|key| key.object().is_private());
        index.evict_all(true);
    }
}

//! Sealed (encrypted) session objects, which let session objects survive a service restart, a failover or a fork. The
//! service keeps session objects only in memory and gives the client an encrypted copy of each, which any service of
//! the same token can restore.
//!
//! The sealing key is derived from a token secret and the client's identity, so a copy is useless to another client.
//! For a private object it also depends on the user's keys and forced-logout counter.
//!
//! A session copy of a token key is sealed without its key material, which is reloaded from the original. Otherwise it
//! would outlive the original's destruction.
//!
//! Format: one byte that says whether the object is private, then the AES-GCM encryption of the original's handle (u64,
//! or 0), the unique id (16 bytes) and the attributes (`object/encoding.rs`). The object's handle is the associated
//! data.

use crate::store::{ReadRecords, Store};
use crate::token::objects::handles::HandleTarget;
use crate::token::policy::{self, attacks};
use crate::token::records::user_keys;
use crate::token::{Access, Login, Token};
use cryptoki_sys::CK_INVALID_HANDLE;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_crypto::{Secret, derive};
use strongroom_model::mechanism::Key;
use strongroom_model::object::{AttributeType, Object, rules};
use strongroom_model::token::Handle;

/// The maximum number of copies of a session object in memory while it is encrypted for the client or restored. A data
/// object can be many megabytes.
const PEAK_COPIES_IN_MEMORY: usize = 5;

/// An encrypted session object, as stored by the client.
pub struct SealedObject {
    pub handle: Handle,
    pub is_private: bool,
    pub bytes: Vec<u8>,
}

/// Derives the key that encrypts a session object for storage by the client that `scope` identifies. `user` is the
/// login for a private object, and `None` otherwise.
fn derive_sealing_key(store: &Store, scope: &[u8], user: Option<&Login>) -> Secret {
    let (own, logouts) = user.map_or((&[][..], 0), |login| (&login.keys.wrapping_key[..], login.logouts));
    let purpose = [&b"strongroom session object"[..], &logouts.to_le_bytes(), scope].concat();
    derive::hkdf_sha256(&store.derived_secret(b"session objects"), own, &purpose, 32)
}

fn secret_attribute_types(object: &Object) -> Vec<AttributeType> {
    let kinds = object.attributes().into_iter().map(|(kind, _)| kind);
    kinds.filter(|kind| rules::is_key_material(object, *kind)).collect()
}

impl Token {
    /// Returns the handles of the private session objects. The client's encrypted copies of these must be replaced when
    /// the user gets new keys.
    pub fn private_session_objects(&self) -> Vec<Handle> {
        let index = self.index.read();
        index.session_objects().filter(|(.., key)| key.is_private()).map(|(_, handle, _)| handle).collect()
    }

    /// Encrypts a session object, so that the client identified by `scope` can store it and restore it after a service
    /// restart. Returns `None` if the handle is not a session object that the caller can see.
    pub fn seal_object(
        &self,
        access: Access<'_>,
        scope: &[u8],
        handle: Handle,
    ) -> Result<Option<SealedObject>> {
        let (original, key) = {
            let index = self.index.read();
            let Some(HandleTarget::Session { key, session: 1.. }) = index.target(handle) else {
                return Ok(None);
            };
            let original = index.original_of_copy(handle).filter(|(_, copy)| copy.key_type().is_some());
            original.unwrap_or_else(|| (CK_INVALID_HANDLE, Arc::clone(key)))
        };
        let is_private = key.is_private();
        if !policy::may_see(access.login, false, is_private) {
            return Ok(None);
        }
        let values = key.object().attributes().into_iter().filter_map(|(_, value)| value.bytes());
        heap::check_allocation(PEAK_COPIES_IN_MEMORY * values.map(<[u8]>::len).sum::<usize>())?;
        let mut object = key.object().clone();
        if original != CK_INVALID_HANDLE {
            secret_attribute_types(&object).into_iter().for_each(|kind| drop(object.take(kind)));
        }
        let id = object.id_in_memory().ok_or(Error::GeneralError)?;
        let plain = Secret::from([&original.to_le_bytes()[..], &id, &object.encode()].concat());
        let user = access.login.filter(|_| is_private).map(|login| &**login);
        let encrypted = user_keys::wrap(
            &derive_sealing_key(&*self.store()?, scope, user),
            &handle.to_le_bytes(),
            &plain,
        )?;
        Ok(Some(SealedObject { handle, is_private, bytes: [&[is_private.into()][..], &encrypted].concat() }))
    }

    /// Restores a sealed object under its original handle, in the caller's session, replacing any earlier state of the
    /// object. Fails with `ObjectHandleInvalid` if the object was not sealed for this client, handle and login, or if
    /// it is a copy of a token key that no longer exists.
    pub fn restore_object(
        &self,
        access: Access<'_>,
        scope: &[u8],
        handle: Handle,
        sealed: &[u8],
    ) -> Result<()> {
        heap::check_allocation(PEAK_COPIES_IN_MEMORY * sealed.len())?;
        let plain = self.unseal(access, scope, handle, sealed)?;
        let (original, rest) = plain.split_first_chunk().ok_or(Error::ObjectHandleInvalid)?;
        let (id, attributes) = rest.split_first_chunk().ok_or(Error::ObjectHandleInvalid)?;
        let (original, mut object) = (Handle::from_le_bytes(*original), Object::decode(attributes)?);
        object.set_unique_id(*id);
        if original != CK_INVALID_HANDLE {
            let (_, key) = self.resolve_handle(access, original)?;
            for kind in secret_attribute_types(key.object()) {
                key.object().get(kind).into_iter().for_each(|value| object.set(kind, value.clone()));
            }
        }
        attacks::check_new_object(self.relaxed_rules(), &object)?;
        policy::may_create(access, &object)?;
        let mut index = self.lock_handles_for_change();
        if let Some(HandleTarget::Session { key, session: 1.. }) = index.target(handle) {
            let changed = Arc::new(key.with_attributes(object));
            index.replace_session_object(handle, changed);
            return Ok(());
        }
        index.reserve(1)?;
        let added = index.add_session_object(access.session, Arc::new(Key::new(object)), Some(handle));
        if added != handle {
            // The object could not get its original handle back, so undo the restore. A handle can be restored only if
            // it is free and was derived from an idempotency key.
            index.remove(added);
            return Err(Error::ObjectHandleInvalid);
        }
        index.link_copy_to_original(original, handle);
        Ok(())
    }

    fn unseal(&self, access: Access<'_>, scope: &[u8], handle: Handle, sealed: &[u8]) -> Result<Secret> {
        let store = self.store()?;
        let (is_private, encrypted) = sealed.split_first().ok_or(Error::ObjectHandleInvalid)?;
        let user = match (is_private, access.login) {
            (0, _) => None,
            (1, Some(login)) => Some(&**login),
            _ => return Err(Error::ObjectHandleInvalid),
        };
        let opened =
            user_keys::unwrap(&derive_sealing_key(&store, scope, user), &handle.to_le_bytes(), encrypted);
        opened.map_err(|_| Error::ObjectHandleInvalid)
    }
}

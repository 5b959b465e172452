//! Sealed (encrypted) session objects, which let session objects survive a service restart, a failover or a fork. The
//! service keeps session objects only in memory and gives the client an encrypted copy of each, which any service of
//! the same token can restore.
//!
//! The sealing key is derived from a token secret and the client's identity, so a copy is useless to another client.
//! For a private object it also depends on the user's keys and forced-logout counter.
//!
//! A session copy of a token key has no key material, and is sealed with its reference to the original. docs/specification/file-format.md
//! has the formats.

#[cfg(feature = "fuzzing")]
pub mod fuzzing;

use crate::objects::handles::HandleTarget;
use crate::policy::{self, attacks};
use crate::records::user_keys;
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_crypto::{Secret, derive};
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_model::object::attribute::CKA_STRONGROOM_MADE_AT;
use strongroom_model::object::session_copy::Original;
use strongroom_model::token::Handle;
use strongroom_store::{ReadRecords, Store};

/// The bits of a sealed object's first byte.
const PRIVATE_BIT: u8 = 1;
const SESSION_COPY_BIT: u8 = 2;

/// How the plaintext of an object begins that is not a session copy. Release 0.4.0 sealed session copies with the
/// original's handle in this place, which does not say which key they were made from.
const NO_ORIGINAL: [u8; 8] = [0; 8];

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

/// Returns the associated data of a sealed object. It differs for session copies, so that nobody can pass one format off as
/// the other.
fn associated_data(handle: Handle, is_session_copy: bool) -> Vec<u8> {
    [&handle.to_le_bytes()[..], if is_session_copy { b"session copy" } else { b"" }].concat()
}

fn encode_plaintext(object: &Object) -> Result<Secret> {
    let original = object.original().map_or(NO_ORIGINAL.to_vec(), Original::encode);
    let id = object.id_in_memory().ok_or(Error::GeneralError)?;
    Ok(Secret::from([&original[..], &id, &object.encode_with_material()].concat()))
}

/// Reads the result of [`encode_plaintext`]. Fails with `ObjectHandleInvalid`.
fn decode_plaintext(plain: &[u8], is_session_copy: bool) -> Result<Object> {
    let unbound = || {
        Error::ObjectHandleInvalid
            .because("a host of release 0.4.0 made this session copy: copy the key again")
    };
    let (original, rest) = match is_session_copy {
        true => Original::decode(plain)
            .map(|(original, rest)| (Some(original), rest))
            .ok_or(Error::ObjectHandleInvalid)?,
        false => (None, plain.strip_prefix(&NO_ORIGINAL).ok_or_else(unbound)?),
    };
    let (id, attributes) = rest.split_first_chunk().ok_or(Error::ObjectHandleInvalid)?;
    let mut object = Object::decode(attributes)
        .ok()
        .filter(|object| !object.is_token())
        .ok_or(Error::ObjectHandleInvalid)?;
    object.set_unique_id(*id);
    match original {
        Some(original) => Ok(object.into_session_copy_of(original)),
        // Only token keys and their copies have this attribute. A client could make release 0.4.0 forget a copy's
        // original, and seal it with its key material.
        None if object.get(CKA_STRONGROOM_MADE_AT).is_some() => Err(unbound()),
        None => Ok(object),
    }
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
        let key = match self.index.read().target(handle) {
            Some(HandleTarget::Session { key, session: 1.. }) => Arc::clone(key),
            _ => return Ok(None),
        };
        let is_private = key.is_private();
        if !policy::may_see(access.login, false, is_private) {
            return Ok(None);
        }
        heap::check_allocation(PEAK_COPIES_IN_MEMORY * key.object().encoded_length())?;
        let user = access.login.filter(|_| is_private).map(|login| &**login);
        let encrypted = user_keys::wrap(
            &derive_sealing_key(&*self.store()?, scope, user),
            &associated_data(handle, key.is_session_copy()),
            &encode_plaintext(key.object())?,
        )?;
        let kind =
            (u8::from(is_private) * PRIVATE_BIT) | (u8::from(key.is_session_copy()) * SESSION_COPY_BIT);
        Ok(Some(SealedObject { handle, is_private, bytes: [&[kind][..], &encrypted].concat() }))
    }

    /// Restores a sealed object under its original handle, in the caller's session, replacing any earlier state of the
    /// object. Fails with `ObjectHandleInvalid` if the object was not sealed for this client, handle and login, or if
    /// it is a session copy that cannot be joined with its original.
    pub fn restore_object(
        &self,
        access: Access<'_>,
        scope: &[u8],
        handle: Handle,
        sealed: &[u8],
    ) -> Result<()> {
        heap::check_allocation(PEAK_COPIES_IN_MEMORY * sealed.len())?;
        let key = Arc::new(Key::new(self.unseal(access, scope, handle, sealed)?));
        let joined = self.join_with_original(access, handle, Arc::clone(&key))?;
        attacks::check_new_object(self.relaxed_rules(), joined.object())?;
        policy::may_create(access, key.object())?;
        let mut index = self.lock_handles_for_change();
        if let Some(HandleTarget::Session { key: earlier, session: 1.. }) = index.target(handle) {
            // The key keeps its count of nonces.
            let changed = Arc::new(earlier.with_attributes(key.object().clone()));
            index.replace_session_object(handle, changed);
            return Ok(());
        }
        index.reserve(1)?;
        let added = index.add_session_object(access.session, key, Some(handle));
        if added != handle {
            // The object could not get its original handle back, so undo the restore. A handle can be restored only if
            // it is free and was derived from an idempotency key.
            index.remove(added);
            return Err(Error::ObjectHandleInvalid);
        }
        Ok(())
    }

    fn unseal(&self, access: Access<'_>, scope: &[u8], handle: Handle, sealed: &[u8]) -> Result<Object> {
        let store = self.store()?;
        let (kind, encrypted) = sealed.split_first().ok_or(Error::ObjectHandleInvalid)?;
        let user = match (kind & !SESSION_COPY_BIT, access.login) {
            (0, _) => None,
            (PRIVATE_BIT, Some(login)) => Some(&**login),
            _ => return Err(Error::ObjectHandleInvalid),
        };
        let is_session_copy = kind & SESSION_COPY_BIT != 0;
        let key = derive_sealing_key(&store, scope, user);
        let plain = user_keys::unwrap(&key, &associated_data(handle, is_session_copy), encrypted);
        decode_plaintext(&plain.map_err(|_| Error::ObjectHandleInvalid)?, is_session_copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::rotation::creation_timestamp;
    use crate::tests::make_aes_key;
    use cryptoki_sys::CKA_TOKEN;
    use strongroom_model::object::Value;

    #[test]
    fn objects_of_release_0_4_0_are_read_unless_they_are_session_copies() {
        let mut key = make_aes_key("key", true);
        key.set(CKA_TOKEN, Value::Bool(false));
        key.set_unique_id([9; 16]);
        let decode = |original: Handle, key: &Object| {
            decode_plaintext(
                &[&original.to_le_bytes()[..], &[9; 16], &key.encode_with_material()].concat(),
                false,
            )
        };
        assert_eq!(decode(0, &key).as_ref(), Ok(&key));
        assert_eq!(decode(1 << 62 | 5, &key), Err(Error::ObjectHandleInvalid));
        key.set(CKA_STRONGROOM_MADE_AT, creation_timestamp());
        assert_eq!(decode(0, &key), Err(Error::ObjectHandleInvalid), "a copy that has lost its original");
    }
}

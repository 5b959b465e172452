//! C_CopyObject, and the use of session copies of token keys.
//!
//! The handle table holds such a copy without secret values (`model::object::session_copy`). Code that skips
//! [`Token::join_with_original`] therefore gets a key that can do nothing.

use super::handles::JoinedCopy;
use super::{changes, format_attribute_names, trusted};
use crate::audit::{Event, PendingAuditEntry};
use crate::policy::{self, Operation, attacks};
use crate::{Access, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::mechanism::Key;
use strongroom_model::object::material::join_session_copy;
use strongroom_model::object::session_copy::{limit_to_shared_use, refer_to_original};
use strongroom_model::object::{Object, Template, template};
use strongroom_model::token::Handle;
use strongroom_store::ReadRecords;

/// Returns the key of [`Object::fingerprint`] that all hosts of a token share.
pub(crate) fn fingerprint_key(records: &impl ReadRecords) -> Secret {
    records.derived_secret(b"key fingerprints")
}

impl Token {
    /// Implements `C_CopyObject`. Returns the copy to store, and the audit entry to record for it. A copy that is a token
    /// object is an independent key.
    pub fn copy(
        &self,
        access: Access<'_>,
        handle: Handle,
        changes: Template,
    ) -> Result<(Object, PendingAuditEntry)> {
        let (found, key) = self.resolve_and_authorize(access, Operation::Copy, handle)?;
        let key = self.join_with_original(access, handle, key)?;
        let note = PendingAuditEntry::of(Event::Copy).detail("from", key.audit_id());
        let note = changes::with_attribute_values(
            note.detail("attributes", format_attribute_names(&changes)),
            &changes,
        );
        let source = self.remove_withdrawn_usages(key.object())?;
        let mut copy = template::copy(&source, changes, policy::caller_role(access.login))?;
        attacks::check_attribute_change(self.relaxed_rules(), &source, &copy)?;
        if copy.is_token() {
            trusted::link_copy_to_trust(&key, &mut copy)?;
        }
        let original = match found {
            _ if copy.is_token() || copy.key_type().is_none() => None,
            Some(_) => Some(refer_to_original(key.object(), handle, &fingerprint_key(&*self.store()?))),
            None => key.object().original().cloned(),
        };
        let Some(original) = original else { return Ok((copy, note)) };
        attacks::check_new_object(self.relaxed_rules(), &copy)?;
        Ok((copy.into_session_copy_of(original), note))
    }

    /// Returns a session copy with its original's secret values and present restrictions, and any other object as it is.
    /// `handle` is the object's. Fails with `ObjectHandleInvalid` if the caller cannot see the original any more, or if
    /// another key has taken its id.
    pub(super) fn join_with_original(
        &self,
        access: Access<'_>,
        handle: Handle,
        copy: Arc<Key>,
    ) -> Result<Arc<Key>> {
        let Some(reference) = copy.object().original() else { return Ok(copy) };
        let joined = self.resolve_recent(access, reference.handle).and_then(|original| {
            let is_owner =
                policy::check_object_permission(access, Operation::Copy, &original.key, Some(&original))
                    .is_ok();
            let earlier = self.index.read().joined_copy(handle).cloned();
            match earlier.filter(|earlier| earlier.is_of(&copy, &original.key, is_owner)) {
                Some(earlier) => Ok(earlier.key),
                None => self.join_and_cache(handle, &copy, original.key, is_owner),
            }
        });
        joined.inspect_err(|_| self.index.write().set_joined_copy(handle, None))
    }

    fn join_and_cache(
        &self,
        handle: Handle,
        copy: &Arc<Key>,
        original: Arc<Key>,
        is_owner: bool,
    ) -> Result<Arc<Key>> {
        let refuse = |reason: &str| {
            Error::ObjectHandleInvalid
                .because(format_args!("the session copy of key {} {reason}", original.id()))
        };
        let mut object =
            join_session_copy(copy.object(), original.object(), &fingerprint_key(&*self.store()?))
                .ok_or_else(|| refuse("was made from another key with that id"))?;
        if !is_owner {
            limit_to_shared_use(original.object(), &mut object);
        }
        // Losing a usage can be unsafe too: a copy could be left to wrap keys that its original can decrypt.
        attacks::check_attribute_change(self.relaxed_rules(), copy.object(), &object)
            .map_err(|_| refuse("would break the key rules with the usages that this key has left"))?;
        let key = Arc::new(copy.with_attributes(object));
        let joined = JoinedCopy { copy: Arc::clone(copy), original, is_owner, key: Arc::clone(&key) };
        self.index.write().set_joined_copy(handle, Some(joined));
        Ok(key)
    }

    /// Like [`Token::join_with_original`], for reading attributes. A copy that has lost its original keeps its own.
    pub(super) fn join_for_reading(&self, access: Access<'_>, handle: Handle, key: Arc<Key>) -> Arc<Key> {
        if !key.is_session_copy() {
            return key;
        }
        self.join_with_original(access, handle, Arc::clone(&key)).unwrap_or(key)
    }
}

//! Lets a program write public token objects without a login, as SoftHSM2 does. Only the drop-in can turn this on.
//!
//! NSS deletes and renames certificates without logging in. Such a caller is treated as the crypto user of an object that
//! holds no secret, and that no officer has made or trusted. It sets and lifts no restriction, because that is the owner's
//! decision. The mode for tests extends this to all public objects.

use super::change_plan::ChangeRequest;
use super::sharing;
use crate::audit::PendingAuditEntry;
use crate::audit_log::WriteAuditLog;
use crate::policy::{self, Operation};
use crate::records::object::{DecryptedObject, build_conflict_error, public_object_creator};
use crate::records::user::ReadUsers;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::test_mode;
use strongroom_model::Id;
use strongroom_model::config::describe_setting;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_model::token::Role;

/// Returns whether the option can reach an object of this kind. Whether it does also depends on the object's owner.
fn is_plain_public_object(object: &Object) -> bool {
    let holds_no_secret = matches!(object.class(), CKO_CERTIFICATE | CKO_PUBLIC_KEY | CKO_DATA);
    let is_public = object.is_token() && !object.is_private() && !object.is_closed();
    is_public && (holds_no_secret && !object.flag(CKA_TRUSTED) || test_mode::is_on())
}

/// Fails if an object would lose the right to be changed or destroyed, which not even an officer can give back.
fn check_stays_removable(former: Option<&Object>, object: &Object) -> Result<()> {
    let is_lost = |right| !object.flag(right) && former.is_none_or(|former| former.flag(right));
    if [CKA_DESTROYABLE, CKA_MODIFIABLE].into_iter().any(is_lost) && !test_mode::is_on() {
        return Err(
            Error::UserNotLoggedIn.because("turning off CKA_DESTROYABLE or CKA_MODIFIABLE needs a login")
        );
    }
    Ok(())
}

impl Token {
    /// Checks that the caller may create this object. Fails with `UserNotLoggedIn` or `SessionReadOnly`.
    #[inline]
    pub fn may_create(&self, access: Access<'_>, object: &Object) -> Result<()> {
        // A copy still names the owner of its original, but will not belong to them.
        policy::may_create(access, object).or_else(|refusal| {
            self.reconsider(access, Operation::Make, object, Id::NONE, refusal)?;
            check_stays_removable(None, object)
        })
    }

    /// Checks that the caller may change or destroy an object. Fails as `policy::check_object_permission` does.
    #[inline]
    pub(super) fn may_write(
        &self,
        access: Access<'_>,
        operation: Operation,
        key: &Key,
        found: Option<&DecryptedObject>,
    ) -> Result<()> {
        policy::check_object_permission(access, operation, key, found).or_else(|refusal| {
            self.reconsider(access, operation, key.object(), public_object_creator(key.object()), refusal)
        })
    }

    /// Decides again about a write that the policy has refused. Returns `refusal` unless only the login was missing.
    #[cold]
    fn reconsider(
        &self,
        access: Access<'_>,
        operation: Operation,
        object: &Object,
        owner: Id,
        refusal: Error,
    ) -> Result<()> {
        let lacks_login = access.login.is_none() && refusal.code() == Code::UserNotLoggedIn;
        let slot = self.config.drop_in.as_ref().filter(|_| lacks_login && is_plain_public_object(object));
        let Some(slot) = slot else { return Err(refusal) };
        let is_of_default_user = || -> Result<bool> {
            let user = self.store()?.user(owner)?;
            Ok(user.is_some_and(|user| user.role == Role::User && user.name == self.config.default_user))
        };
        if owner != Id::NONE && !is_of_default_user()? {
            return Err(refusal);
        }
        if !slot.writes_without_login {
            return Err(refusal.because(format_args!(
                "if the program cannot log in, set {}, but then any program that loads the token can replace its \
                 certificates, public keys and public data objects",
                describe_setting(None, "write_without_login")
            )));
        }
        policy::may_write_public_object_as_user(access, operation)
    }

    /// Stores a change that [`Token::may_write`] has allowed without a login.
    pub(super) fn write_change_without_login(
        &self,
        access: Access<'_>,
        found: &DecryptedObject,
        object: &Object,
        audit_entries: Vec<PendingAuditEntry>,
        request: &ChangeRequest<'_>,
    ) -> Result<()> {
        let is_key = object.key_type().is_some();
        if is_key && (request.affects_all_versions() || request.changes_usages()) && !test_mode::is_on() {
            return Err(
                Error::UserNotLoggedIn.because("changing a key's usages or restrictions needs a login")
            );
        }
        check_stays_removable(Some(found.key.object()), object)?;
        let id = found.header.id;
        self.write(&*self.store()?, WriteDurability::ForSession(access.session), |change| {
            found.load_unchanged_record(change)?.ok_or_else(build_conflict_error)?;
            audit_entries.into_iter().try_for_each(|entry| change.audit(None, entry.object(id)))?;
            sharing::rewrite_public_object(change, id, object)
        })?;
        self.lock_handles_for_change().evict(id);
        Ok(())
    }
}

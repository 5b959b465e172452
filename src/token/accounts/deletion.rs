//! User deletion: an officer deletes a user and their objects, and every process ends that user's logins.

use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::objects::sharing::remove_user_objects;
use crate::policy::Operation;
use crate::records::client;
use crate::records::login::check_login_valid;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, build_no_such_user_error};
use crate::resets::reset_key::prepare_officer_deletion;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use strongroom_base::error::{Error, Result};
use strongroom_model::approval::acts;
use strongroom_model::token::Role;

impl Token {
    /// Deletes a user, and returns the number of private objects destroyed with them. Requires an officer.
    ///
    /// Without `destroy`, fails with `ActionProhibited` if the user owns private objects, because nobody else could
    /// ever decrypt them. Officers cannot delete themselves, so at least one always remains. Fails with `ArgumentsBad`
    /// if there is no such user.
    pub fn delete_user(&self, access: Access<'_>, name: &str, destroy: bool) -> Result<usize> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        let store = self.store()?;
        let policy = store.reset_policy()?;
        let destroyed = self.write_act(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            let user = change.user_named(name)?.ok_or_else(|| build_no_such_user_error(name))?;
            let id = user.header.id;
            if id == officer.user {
                return Err(
                    Error::ActionProhibited.because("an officer can only be deleted by another officer")
                );
            }
            let closed_keys = closed::closed_keys_of(change, id)?;
            let authority = closed::with_approvers_of(change, Authority::officers(change)?, &closed_keys)?;
            let destroyed_ids = remove_user_objects(change, id)?;
            let count = destroyed_ids.len();
            if count > 0 && !destroy {
                return Err(
                    Error::ActionProhibited.because(format_args!("{name} owns {count} private objects"))
                );
            }
            let audit_entry = PendingAuditEntry::of(Event::UserDeleted).user(user.audit_principal());
            let audit_entry =
                destroyed_ids.iter().fold(audit_entry, |audit_entry, id| audit_entry.object(id));
            if user.role == Role::Officer {
                prepare_officer_deletion(change, officer, &user, policy)?;
            }
            let act = acts::USER_DELETE.with(&[&user.name_and_id(), &user.role_name(), &count]);
            self.require_approval(
                change,
                Some(officer),
                &authority,
                &closed::with_destroyed_keys(act, &closed_keys),
            )?;
            // The user's logout counter (incrementing it invalidates all of their logins) is kept after the deletion,
            // so that old logins stay invalid if the user is later restored from a backup.
            client::increment_logout_counter(change, id)?;
            change.remove(user.header.kind, id)?;
            change.audit(access.login, audit_entry)?;
            Ok(count)
        })?;
        // The deletion is committed even if this cache refresh fails; the next poll of the token file refreshes the
        // cache.
        let _ = self.refresh_cache(&store);
        Ok(destroyed)
    }
}

//! Password changes by users themselves, and the listing and deletion of users. A deletion includes the user's objects,
//! and every process ends that user's logins.

use crate::accounts::reconciliation;
use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::objects::sharing::remove_user_objects;
use crate::policy::Operation;
use crate::records::client;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::second_factor::FactorVerifier;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User, build_no_such_user_error};
use crate::records::user_keys::KdfParams;
use crate::replica::formats::raise_formats;
use crate::resets::reset_key::prepare_officer_deletion;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token, UserInfo};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::approval::acts;
use strongroom_model::config::ResetPolicy;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, RecordKind, skip_if_tampered};

/// A user's change to their own password or second factor.
pub(super) struct CredentialChange<'a> {
    pub credential: Credential<'a>,
    /// The verifier of the credential's factor, if the user's logins are to need it.
    pub second_factor: Option<FactorVerifier>,
    pub end_logins: bool,
    pub event: Event,
}

impl Token {
    /// C_SetPIN: changes the password of the logged-in user, or of the default user in a public session. Both PINs may
    /// start with the user's `name:`. If the change renews the user's keys (`reconciliation.rs`), earlier logins end and
    /// the replacement login is returned.
    pub fn set_pin(&self, access: Access<'_>, old: &[u8], new: &[u8]) -> Result<Option<Arc<Login>>> {
        self.change_password(access, old, new, false)
    }

    /// Like `set_pin`. With `end_logins`, the user also gets new encryption keys. That ends the user's logins
    /// everywhere, even in processes and on hosts that run an older version of this library.
    pub fn change_password(
        &self,
        access: Access<'_>,
        old: &[u8],
        new: &[u8],
        end_logins: bool,
    ) -> Result<Option<Arc<Login>>> {
        if !access.write {
            return Err(Error::SessionReadOnly);
        }
        let (login, new) = self.verify_old_password(access, old, new)?;
        self.change_own_password(&login, Credential { password: new, ..Credential::parse(old) }, end_logins)
    }

    /// Verifies the old password. Returns the resulting login, and the new password without its `name:` prefix.
    pub(crate) fn verify_old_password<'a>(
        &self,
        access: Access<'_>,
        old: &[u8],
        new: &'a [u8],
    ) -> Result<(Arc<Login>, &'a [u8])> {
        let role = access.login.map_or(Role::User, |login| login.role);
        let store = self.store()?;
        let (named, old_password) = self.split_pin_for_login(&store, old)?;
        let (name, user_id) = match (access.login, named) {
            (Some(login), Some(user)) if user.header.id != login.user => return Err(Error::PinIncorrect),
            (Some(login), _) => (login.name.clone(), Some(login.user.to_string())),
            (None, Some(user)) => (user.name, Some(user.header.id.to_string())),
            (None, None) => (self.config.default_user.clone(), None),
        };
        let new = self.strip_user_name(new, &name);
        Ok((self.authenticate(role, user_id.as_deref(), old_password, None)?, new))
    }

    /// Changes the user's own password. A second factor stays, and must be in `new`.
    pub(crate) fn change_own_password(
        &self,
        login: &Arc<Login>,
        new: Credential<'_>,
        end_logins: bool,
    ) -> Result<Option<Arc<Login>>> {
        self.check_new_password(new.password)?;
        let mut second_factor =
            self.store()?.user(login.user)?.and_then(|user| user.kdf_params.second_factor);
        if let Some(verifier) = &mut second_factor {
            verifier.is_in_password_key = true;
        }
        let change =
            CredentialChange { credential: new, second_factor, end_logins, event: Event::PasswordChanged };
        self.replace_credential(login, change)
    }

    /// Stores the user's new credential. Fails with `PinIncorrect` if an officer reset the password or deleted the user
    /// after the old password was verified: the officer's later change wins.
    pub(super) fn replace_credential(
        &self,
        login: &Arc<Login>,
        CredentialChange { credential, second_factor, end_logins, event }: CredentialChange<'_>,
    ) -> Result<Option<Arc<Login>>> {
        let store = self.store()?;
        let kdf_params = KdfParams {
            second_factor,
            ..KdfParams::for_password(login.role, credential.password, self.config.kdf)?
        };
        let kek = kdf_params.derive_kek(&credential.encode(), &store.pepper())?;
        let policy = store.reset_policy()?;
        let renewed = self.write(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, login).map_err(|error| match error.code() {
                Code::UserNotLoggedIn => error.recode(Code::PinIncorrect),
                _ => error,
            })?;
            let user =
                change.user(login.user)?.filter(|user| user.credential_version == login.credential_version);
            let mut user = user.ok_or(Error::PinIncorrect)?;
            if second_factor.is_some() {
                raise_formats(change)?;
            }
            if second_factor.map(|new| new.key) != user.kdf_params.second_factor.map(|old| old.key) {
                Mark::SecondFactor(login.user).switch(change, second_factor.is_some())?;
            }
            login.earlier.update(user.earlier_keys.clone());
            // In a cluster, the user may have different keys on another host. Objects encrypted for those keys can be
            // replicated to this host before the keys are, and cannot be decrypted yet.
            let skip_unreadable = change.member_id().is_some() || !user.earlier_keys.unlinked.is_empty();
            let renewed =
                reconciliation::renew_keys_on_password_change(change, policy, &mut user, login, end_logins)?;
            user.set_password(kdf_params, &kek, renewed.as_ref().unwrap_or(&login.keys))?;
            if renewed.is_some() {
                client::increment_logout_counter(change, login.user)?;
            }
            let logouts = client::logout_count(change, login.user)?;
            user.save(change)?;
            let mut note = PendingAuditEntry::of(event).user(user.audit_principal());
            let renewed = renewed
                .map(|keys| Arc::new(Login::new(change.token_id(), user, keys).with_logout_count(logouts)));
            if let Some(renewed_login) = &renewed {
                note = reconciliation::reencrypt_objects(change, login, renewed_login, skip_unreadable)?
                    .add_to_audit_entry(note);
            }
            change.audit(Some(login), note)?;
            Ok(renewed)
        })?;
        let Some(renewed_login) = renewed else { return Ok(None) };
        self.lock_handles_for_change().evict_all(true);
        // The password change stands even if the new login is already invalid because of a concurrent change to the
        // user.
        Ok(self.register_login(&store, renewed_login).inspect_err(Error::log).ok())
    }

    /// Lists the users by name. A damaged one is logged and skipped.
    pub fn users(&self) -> Result<Vec<UserInfo>> {
        let store = self.store()?;
        let policy = store.reset_policy()?;
        let mut users = Vec::new();
        let ids = store.list(RecordKind::User)?.into_iter().map(|header| header.id).collect();
        store.load_many(RecordKind::User, ids, &mut |_, row| {
            let user = skip_if_tampered(row)?.map(|(row, _)| store.decrypt_user(&row.record)).transpose()?;
            users.extend(user.map(|user| self.user_info(policy, user)));
            Ok(())
        })?;
        for id in store.auditor_ids()? {
            users.extend(skip_if_tampered(store.user(id))?.map(|auditor| self.user_info(policy, auditor)));
        }
        users.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(users)
    }

    /// Fails if a user's record is damaged.
    pub fn check_users(&self) -> Result<()> {
        let store = self.store()?;
        store.load_all(RecordKind::User)?;
        store.auditor_ids()?.into_iter().try_for_each(|id| store.user(id).map(drop))
    }

    /// Returns the user with this name, if there is one.
    pub fn user(&self, name: &str) -> Result<Option<UserInfo>> {
        let store = self.store()?;
        let policy = store.reset_policy()?;
        Ok(store.user_named(name)?.map(|user| self.user_info(policy, user)))
    }

    fn user_info(&self, policy: ResetPolicy, user: User) -> UserInfo {
        let shares = matches!(policy, ResetPolicy::Quorum { .. }) && user.role == Role::Officer;
        UserInfo {
            part: shares.then_some(user.shareholder_status),
            id: user.header.id,
            locked: user.is_locked(self.config.max_failures),
            failures: if user.is_locked_by_officer() { self.config.max_failures } else { user.failures },
            has_temporary_password: reconciliation::has_temporary_password(policy, &user),
            second_factor: user.kdf_params.second_factor.map(|verifier| verifier.key),
            name: user.name,
            role: user.role,
        }
    }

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
        let _ = self.refresh_cache(&store).inspect_err(Error::log);
        Ok(destroyed)
    }
}

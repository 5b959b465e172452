//! Locks and unlocks users.
//!
//! Locking never needs approval, so one officer could lock all others. Under an officers' quorum, the approvers can
//! therefore lock and unlock officers without any login.
//!
//! Global logout: ends all logins of a user, in every process and on every host.
//!
//! Every operation that ends logins increments the user's logout counter (`records/client.rs`), and each login stores
//! the value that it started with. So a program that was idle while the user was locked is logged out too, and a
//! restore cannot revive a login.

use crate::accounts::LocalFailures;
use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::records::client;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::user::{ReadUsers, User, build_no_such_user_error};
use crate::records::user_keys::UserKeys;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, Store, WriteTransaction};

/// Loads the user whom an officer, or without one the approvers, may lock or unlock.
fn load_target(change: &mut WriteTransaction<'_>, officer: Option<&Arc<Login>>, name: &str) -> Result<User> {
    if let Some(officer) = officer {
        check_login_valid(change, officer)?;
        return change.user_named(name)?.ok_or_else(|| build_no_such_user_error(name));
    }
    if Authority::officers(change)?.is_empty() {
        return Err(
            Error::ActionProhibited.because("the token has no officers' quorum, so this needs an officer")
        );
    }
    // The caller is anonymous, and must not learn which other users exist.
    let target = change.user_named(name)?.filter(|user| user.role == Role::Officer);
    target.ok_or_else(|| Error::ArgumentsBad.because(format_args!("there is no officer {name}")))
}

fn build_audit_entry(event: Event, officer: Option<&Arc<Login>>, user: &User) -> PendingAuditEntry {
    let entry = PendingAuditEntry::of(event).user(user.audit_principal());
    if officer.is_some() { entry } else { entry.detail("by", "approvers") }
}

/// Ends a lock of either kind, and the need to lock the user again after a restore.
pub(crate) fn unlock(change: &mut WriteTransaction<'_>, mut user: User) -> Result<()> {
    let id = user.header.id;
    if user.last_lock != Some(0) || Mark::Lock(id).is_on(change)? {
        Mark::Lock(id).switch(change, false)?;
    }
    user.unlock();
    user.save(change)?;
    LocalFailures::clear(change, id)
}

impl Token {
    /// Locks a user until an officer unlocks them, and ends their logins in all programs and on all hosts. The password
    /// and keys are unchanged. Officers cannot lock themselves (`ActionProhibited`), so one always remains unlocked.
    pub fn lock_user(&self, access: Access<'_>, name: &str) -> Result<()> {
        self.lock(Some(Self::require_officer(access, Operation::ManageUsers)?), access.session, name)
    }

    /// Unlocks a user without changing the password. Unlike a password reset, this never loses keys under any reset
    /// policy.
    pub fn unlock_user(&self, access: Access<'_>, name: &str) -> Result<()> {
        self.unlock(Some(Self::require_officer(access, Operation::ManageUsers)?), name)
    }

    /// Locks an officer with the approval of the officers' quorum, and no login.
    pub fn lock_officer_by_approvers(&self, name: &str) -> Result<()> {
        self.lock(None, 0, name)
    }

    /// Unlocks an officer with the approval of the officers' quorum, and no login.
    pub fn unlock_officer_by_approvers(&self, name: &str) -> Result<()> {
        self.unlock(None, name)
    }

    fn lock(&self, officer: Option<&Arc<Login>>, session: u64, name: &str) -> Result<()> {
        let store = self.store()?;
        let mut id = None;
        let locked = self.write(&store, WriteDurability::Revocation(session), |change| {
            let mut user = load_target(change, officer, name)?;
            match officer {
                Some(officer) if user.header.id == officer.user => {
                    return Err(
                        Error::ActionProhibited.because("an officer can only be locked by another officer")
                    );
                }
                Some(_) => {}
                None => self.require_officers_approval(change, None, || {
                    acts::USER_LOCK.with(&[&user.name_and_id(), &user.role_name()])
                })?,
            }
            client::increment_logout_counter(change, user.header.id)?;
            Mark::Lock(user.header.id).switch(change, true)?;
            user.lock_by_officer();
            user.save(change)?;
            id = Some(user.header.id);
            change.audit(officer, build_audit_entry(Event::Locked, officer, &user).marked())
        });
        if matches!(Code::of_result(&locked), None | Some(Code::Pending)) {
            self.prune_resumable_logins(id);
            // The user is locked even if this cache refresh fails; the next poll of the token file refreshes the cache.
            let _ = self.refresh_cache(&store).inspect_err(Error::log);
        }
        locked
    }

    fn unlock(&self, officer: Option<&Arc<Login>>, name: &str) -> Result<()> {
        self.write_act(&*self.store()?, WriteDurability::AsConfigured, |change| {
            let user = load_target(change, officer, name)?;
            self.require_officers_approval(change, officer, || {
                acts::USER_UNLOCK.with(&[&user.name_and_id(), &user.role_name()])
            })?;
            change.audit(officer, build_audit_entry(Event::Unlocked, officer, &user))?;
            unlock(change, user)
        })
    }

    /// Returns the locked officer whose credential this is. A wrong one is audited, but cannot be counted.
    pub(crate) fn verify_locked_officer(&self, name: &str, password: &[u8]) -> Result<User> {
        let store = self.store()?;
        let is_locked = |user: &User| user.role == Role::Officer && user.is_locked(self.config.max_failures);
        let officer = store.user_named(name)?.filter(is_locked);
        let officer = officer
            .ok_or_else(|| Error::ArgumentsBad.because(format_args!("{name} is not a locked officer")))?;
        self.check_second_factor(&store, &officer, Credential::parse(password))?;
        if UserKeys::can_unwrap(
            &self.derive_password_kek(&store, &officer, password)?.kek,
            &officer.wrapped_keys,
        ) {
            return Ok(officer);
        }
        self.reject_login(&store, &officer, Error::PinIncorrect)
    }

    /// Ends all logins of a user, in every process and on every host. The account is not locked, so the user can log in
    /// again.
    pub fn log_out_everywhere(&self, user: Id) -> Result<()> {
        self.prune_resumable_logins(Some(user));
        let store = self.store()?;
        // Logging out must also work on a host that is partitioned from the cluster, so this write does not wait for a
        // quorum.
        self.write(&store, WriteDurability::OnDisk, |change| {
            let Some(user) = change.user(user)? else { return Ok(()) };
            client::increment_logout_counter(change, user.header.id)?;
            change.append_audit_entry(
                PendingAuditEntry::of(Event::Logout).user(user.audit_principal()).detail("logins", "all"),
            )
        })?;
        self.check_revocation_precedes_fence(&store)?;
        self.refresh_cache(&store)
    }

    /// Ends this process's logins to the previous token, after the token was reinitialised.
    pub(crate) fn end_logins_of_previous_token(&self, store: &Store) {
        let logins = self.verifiers.read().logins();
        logins.iter().filter(|login| login.token != store.token_id()).for_each(|login| login.end());
    }
}

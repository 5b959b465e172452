//! The second factor: turning it on and off, refusing logins without it, and keeping it through a restore.
//!
//! The factor is an input of the password's key (`records/user_keys.rs`). An officer cannot derive it, so a password reset
//! removes it.

use crate::accounts::reconciliation::has_temporary_password;
use crate::accounts::users::CredentialChange;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::audit_log::logins::build_login_failed_entry;
use crate::records::second_factor::FactorVerifier;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User};
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::approval::Fingerprint;
use strongroom_model::second_factor::{Credential, FACTOR_LENGTH};
use strongroom_store::{ReadRecords, Store, WriteTransaction};

/// A second factor to turn on.
#[derive(Clone, Copy)]
pub struct NewSecondFactor<'a> {
    /// The key file from which the secret was derived.
    pub key: Fingerprint,
    pub secret: &'a [u8; FACTOR_LENGTH],
}

impl Token {
    /// Sets or removes the second factor of the logged-in user. `current` is the user's password, with the present factor
    /// if there is one.
    ///
    /// Setting a factor renews the user's keys, because an older copy of the record would yield them to the password alone.
    /// That ends the user's logins, and the replacement login is returned.
    pub fn set_second_factor(
        &self,
        access: Access<'_>,
        current: &[u8],
        new: Option<NewSecondFactor<'_>>,
    ) -> Result<Option<Arc<Login>>> {
        let acting = access.login.filter(|login| !login.has_ended()).ok_or(Error::UserNotLoggedIn)?;
        if !access.write {
            return Err(Error::SessionReadOnly);
        }
        let login = self.authenticate(acting.role, Some(&acting.user.to_string()), current, None)?;
        let store = self.store()?;
        let user = store.user(login.user)?.ok_or(Error::UserNotLoggedIn)?;
        // Otherwise the password would come to count as the user's own, although an officer knows it.
        if has_temporary_password(store.reset_policy()?, &user) {
            return Err(Error::ActionProhibited.because(format_args!(
                "the password of {0} is a temporary one that someone else set: choose your own first, with \
                 `strongroom user change-password --user {0}`",
                user.name
            )));
        }
        if new.is_none() && user.kdf_params.second_factor.is_none() {
            return Err(Error::ActionProhibited.because(format_args!("{} has no second factor", user.name)));
        }
        let change = CredentialChange {
            credential: Credential { factor: new.map(|new| new.secret), ..Credential::parse(current) },
            second_factor: new.map(|new| FactorVerifier::new(new.key, new.secret)),
            end_logins: new.is_some(),
            event: if new.is_some() { Event::SecondFactorEnabled } else { Event::SecondFactorDisabled },
        };
        self.replace_credential(&login, change)
    }

    /// Fails with `PinIncorrect` if the user has a second factor, and the credential lacks it. The password is not tested,
    /// so the attempt reveals nothing about it, and does not count towards lockout.
    pub(super) fn check_second_factor(
        &self,
        store: &Store,
        user: &User,
        credential: Credential<'_>,
    ) -> Result<()> {
        let Some(verifier) = user.kdf_params.second_factor else { return Ok(()) };
        let problem = match credential.factor {
            Some(factor) if verifier.accepts(factor) => return Ok(()),
            Some(_) => "wrong",
            None => "missing",
        };
        let subject = format!("{} {} second factor {problem}", user.header.id, user.header.strictness());
        let entry = build_login_failed_entry(user.audit_principal(), Code::PinIncorrect);
        self.record_rejection(
            store,
            subject,
            entry.detail("counted", false).detail("second_factor", problem),
        )?;
        Err(Error::PinIncorrect.because(format_args!(
            "user {}: the second factor is {problem}, so the password was not tried. Only the strongroom command can \
             log this user in, with --approver-key FILE",
            user.name
        )))
    }
}

/// The accounts that have a second factor before a restore, which must not lift it.
pub(crate) struct SecondFactors(Vec<User>);

impl SecondFactors {
    /// Reads the accounts. Skips damaged records, which the restore will replace.
    pub(crate) fn read(records: &impl ReadRecords) -> Result<SecondFactors> {
        let users = records.salvage_users()?;
        Ok(SecondFactors(users.filter(|user| user.kdf_params.second_factor.is_some()).collect()))
    }

    /// Requires the factor again of each account that the restore has brought back without one.
    pub(crate) fn reapply(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        for before in &self.0 {
            let Some(mut user) = change.user(before.header.id)? else { continue };
            if user.require_second_factor_of(before) {
                user.save(change)?;
            }
        }
        Ok(())
    }
}

/// Records that an officer's password reset removes this user's second factor, if there is one.
pub(super) fn audit_removal_by_reset(
    change: &mut WriteTransaction<'_>,
    officer: &Arc<Login>,
    user: &User,
) -> Result<()> {
    if user.kdf_params.second_factor.is_none() {
        return Ok(());
    }
    change
        .audit(Some(officer), PendingAuditEntry::of(Event::SecondFactorDisabled).user(user.audit_principal()))
}

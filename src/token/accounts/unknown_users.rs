//! Login attempts with an unknown user name: a user who was deleted or renamed, or has not been replicated to this host
//! yet.

use crate::Token;
use crate::accounts::failures::{self, FailureCounter};
use crate::accounts::officers::validate_user_name;
use crate::audit::failure_source::FailureSource;
use crate::audit_log::WriteAuditLog;
use crate::audit_log::logins::build_login_failed_entry;
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::UserKeys;
use crate::transaction::WriteDurability;
use strongroom_base::error::{Error, Result};
use strongroom_model::second_factor::Credential;
use strongroom_store::Store;

impl Token {
    /// Handles a PIN of the form `name:password` in which `name` matches no user: the whole PIN is tried as the default
    /// user's password.
    ///
    /// A failure locks no user, because a PIN such as `web:secret` may be meant for a user `web` who was deleted,
    /// renamed or not yet replicated. After `max_failures` failures, all such PINs from this caller are rejected, until
    /// an officer unlocks the default user.
    pub(super) fn check_pin_with_unknown_name(&self, store: &Store, user: &User, pin: &[u8]) -> Result<()> {
        // No PIN is tried as the password of such a user, so there is nothing to count.
        if user.kdf_params.second_factor.is_some() && Credential::parse(pin).factor.is_none() {
            return Ok(());
        }
        let name = pin.iter().position(|byte| *byte == b':').map(|colon| &pin[..colon]);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let Some(name) = name.filter(|name| validate_user_name(name).is_ok()) else { return Ok(()) };
        let (source, max_failures) =
            (Some(FailureSource::for_unknown_user_names()), self.config.max_failures);
        let counter = FailureCounter::new(store, user.clone(), source, max_failures)?;
        let mut new_failure = None;
        if counter.source_failure_count() < max_failures {
            let kek = self.derive_password_kek(store, user, pin)?.kek;
            if UserKeys::can_unwrap(&kek, &user.wrapped_keys) {
                if counter.source_failure_count() > 0 && !store.read_only() {
                    // Failure to reset the count must not block the login.
                    let _ = self.write(store, WriteDurability::OnDisk, |change| {
                        let mut counter = FailureCounter::new(change, user.clone(), source, max_failures)?;
                        counter.reset();
                        counter.save_local_failures(change)
                    });
                }
                return Ok(());
            }
            new_failure = Some(failures::derive_wrong_password_tag(&kek))
                .filter(|tag| !counter.is_already_counted(*tag));
        }
        // The text before the colon may be the start of a password, so it is logged only if it is an existing user's
        // name.
        let error = Error::PinIncorrect.because(match self.is_user_allowed(name) {
            true => "the name before the colon in the PIN matches no user",
            false => "this client may not log in as the user named in the PIN: see [[service.client]]",
        });
        let named = store.user_named(name)?;
        let target = named.as_ref().unwrap_or(user);
        let Some(tag) = new_failure.filter(|_| !store.read_only()) else {
            return self.reject_login(store, target, error);
        };
        self.write(store, WriteDurability::OnDisk, |change| {
            let mut counter = FailureCounter::new(change, user.clone(), source, max_failures)?;
            counter.add(tag);
            counter.save_local_failures(change)?;
            change.append_audit_entry(
                build_login_failed_entry(target.audit_principal(), Error::PinIncorrect)
                    .detail("counted", false),
            )
        })?;
        Err(error)
    }
}

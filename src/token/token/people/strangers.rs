//! Login attempts with an unknown user name: a user who was deleted or renamed, or has not been replicated to this host
//! yet.

use crate::store::Store;
use crate::token::Token;
use crate::token::people::failures::{self, FailureCounter, Source};
use crate::token::people::login_audit::refusal;
use crate::token::people::officers::check_name;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::UserKeys;
use crate::token::transaction::Durable;
use strongroom_base::error::{Error, Result};

impl Token {
    /// Checks a PIN of the form `name:password` with an unknown name as the default user's password. A PIN such as
    /// `web:secret` may really be meant for a deleted, renamed or not yet replicated user `web`, so a failure locks no
    /// user. After `max_failures`, only this caller's PINs with unknown names are rejected, until an officer unlocks
    /// the default user.
    pub(super) fn is_his(&self, store: &Store, user: &User, pin: &[u8]) -> Result<()> {
        let name = pin.iter().position(|byte| *byte == b':').map(|colon| &pin[..colon]);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let Some(name) = name.filter(|name| check_name(name).is_ok()) else { return Ok(()) };
        let (source, max_failures) = (Some(Source::of_unknown_names()), self.config.max_failures);
        let counter = FailureCounter::new(store, user.clone(), source, max_failures)?;
        let mut new_failure = None;
        if counter.count_of_source() < max_failures {
            let kek = self.try_password(store, user, pin)?.kek;
            if UserKeys::opens(&kek, &user.keys) {
                if counter.count_of_source() > 0 && !store.read_only() {
                    // Failure to reset the count must not block the login.
                    let _ = self.write(store, Durable::OnDisk, |change| {
                        let mut counter = FailureCounter::new(change, user.clone(), source, max_failures)?;
                        counter.reset();
                        counter.save_local(change)
                    });
                }
                return Ok(());
            }
            new_failure = Some(failures::tag(&kek)).filter(|tag| !counter.has_counted(*tag));
        }
        // The name may be the beginning of a password, so it is recorded only if it is a user's.
        let why = Error::PinIncorrect.because(match self.admits(name) {
            true => "the name before the colon matches no user",
            false => "this client may not log in by the name before the colon: see [[service.client]]",
        });
        let named = store.user_named(name)?;
        let target = named.as_ref().unwrap_or(user);
        let Some(tag) = new_failure.filter(|_| !store.read_only()) else {
            return self.refuse(store, target, why);
        };
        self.write(store, Durable::OnDisk, |change| {
            let mut counter = FailureCounter::new(change, user.clone(), source, max_failures)?;
            counter.add(tag);
            counter.save_local(change)?;
            change.enter(refusal(target.person(), Error::PinIncorrect).detail("counted", false))
        })?;
        Err(why)
    }
}

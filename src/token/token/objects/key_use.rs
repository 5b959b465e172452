//! The one gate for the use of a key. [`Token::key_for_use`] gives a key that passed every check, and the other rooms
//! cannot look up a key without them. To add a check: a line in [`Token::may_use`].

use crate::audit::Note;
use crate::token::policy::{self, Operation, attacks};
use crate::token::{Access, Token};
use cryptoki_sys::*;
use rustix::time::{ClockId, clock_gettime};
use std::ops::Deref;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::approval::{Service, Unapproved};
use strongroom_model::mechanism::{Key, Mechanism, Params};
use strongroom_model::object::template::named;
use strongroom_model::object::validity::{Day, Outside};
use strongroom_model::object::version;
use strongroom_model::token::Handle;

/// What somebody wants to do with a key.
#[derive(Clone, Copy)]
pub struct KeyUse<'a> {
    pub mechanism: &'static Mechanism,
    pub params: &'a Params,
    /// The CKA_ flag that the key needs. 0 for its public half, which asks for no flag and no date.
    pub usage: u64,
    /// The token makes the nonce of a wrapped key. One from the caller needs a switch.
    pub makes_nonce: bool,
}

impl<'a> KeyUse<'a> {
    pub fn new(mechanism: &'static Mechanism, usage: u64, params: &'a Params) -> KeyUse<'a> {
        KeyUse { mechanism, params, usage, makes_nonce: false }
    }

    /// The use as a service that FIPS 140-3 may approve.
    pub fn service(&self, key: Option<&'a Key>) -> Service<'a> {
        Service { mechanism: self.mechanism, usage: self.usage, params: self.params, key, makes: None }
    }

    /// The CKF_ flag for which the mechanism may need a switch.
    fn flag(&self) -> u64 {
        match self.usage {
            CKA_WRAP if !self.makes_nonce => CKF_WRAP,
            CKA_UNWRAP => CKF_UNWRAP,
            _ => 0,
        }
    }

    /// The name in the audit log.
    fn name(&self) -> &'static str {
        match self.usage {
            CKA_ENCRYPT => "encrypt",
            CKA_DECRYPT => "decrypt",
            CKA_SIGN => "sign",
            CKA_SIGN_RECOVER => "sign-recover",
            CKA_VERIFY => "verify",
            CKA_VERIFY_RECOVER => "verify-recover",
            CKA_WRAP => "wrap",
            CKA_UNWRAP => "unwrap",
            CKA_ENCAPSULATE => "encapsulate",
            CKA_DECAPSULATE => "decapsulate",
            _ => "derive",
        }
    }
}

/// A key that passed every check for one use. It shows its attributes at once. The key to work with comes from
/// [`UsableKey::record`], so that no use is missing in the audit log.
pub struct UsableKey<'a> {
    key: Arc<Key>,
    token: &'a Token,
    access: Access<'a>,
    /// The names of the use and of the mechanism in the audit log.
    names: (&'static str, &'static str),
}

impl UsableKey<'_> {
    /// Records the use if the key asks for it (CKA_STRONGROOM_AUDIT_USE), and gives the key.
    pub fn record(&self) -> Result<&Arc<Key>> {
        if self.key.audits_use() {
            self.token.record_note(self.note())?;
        }
        Ok(&self.key)
    }

    /// The note of this use with its actor, for a caller that completes it and records it by [`Token::record_note`].
    #[cold]
    pub fn note(&self) -> Note {
        let (purpose, mechanism) = self.names;
        self.token.use_note(self.access, &self.key).detail("purpose", purpose).detail("mechanism", mechanism)
    }

    /// The key, for work whose result nobody gets before the use is recorded. A length query, which is no use, does the
    /// same work.
    pub fn unrecorded(&self) -> &Arc<Key> {
        &self.key
    }
}

impl Deref for UsableKey<'_> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

/// Today in UTC, by the coarse clock.
fn today() -> Day {
    clock_gettime(ClockId::RealtimeCoarse).tv_sec.div_euclid(86_400)
}

/// Checks that today is within a key's dates for `usage` (a CKA_ flag, or 0 for any other use).
fn in_time(key: &Key, usage: u64) -> Result<()> {
    let Some(validity) = key.validity() else { return Ok(()) };
    let (attribute, object) = match validity.allows(usage, today()) {
        Ok(()) => return Ok(()),
        Err(Outside::NotYet) => ("is not valid before CKA_START_DATE", key.id()),
        Err(Outside::Over) => ("only reads what it protected until CKA_END_DATE, which is over", key.id()),
    };
    Err(Error::KeyFunctionNotPermitted.because(format_args!("key {object} {attribute}")))
}

/// Adds the reason to an error of [`attacks::may_use`].
fn explained(error: Error, key: &Key, wanted: &KeyUse<'_>) -> Error {
    let (id, name) = (key.id(), wanted.mechanism.name);
    match error {
        Error::KeyFunctionNotPermitted if version::is_retired(key.object()) => {
            error.because(format_args!("a newer version took the place of key {id}"))
        }
        Error::KeyFunctionNotPermitted => {
            error.because(format_args!("{} of key {id} is false", named(wanted.usage)))
        }
        Error::MechanismInvalid => {
            error.because(format_args!("CKA_ALLOWED_MECHANISMS of key {id} does not name {name}"))
        }
        other => other,
    }
}

impl Token {
    /// Whether a key that was looked up before may be used like this: the mechanism is on, and the key's type, flags,
    /// dates and size allow it. A token that serves only approved services asks for that, too.
    pub fn may_use(&self, key: &Key, wanted: &KeyUse<'_>) -> Result<()> {
        let (allowed, mechanism) = (self.allowed(), wanted.mechanism);
        mechanism.check_on(allowed, wanted.flag())?;
        attacks::may_use(key, mechanism, wanted.usage).map_err(|error| explained(error, key, wanted))?;
        if wanted.usage != 0 {
            in_time(key, wanted.usage)?;
            let (least, most) = mechanism.sizes;
            if (least, most) != (0, 0) && !(least..=most).contains(&key.size()) {
                return Err(Error::KeySizeRange);
            }
        }
        if allowed.is_approved_only() {
            wanted.service(Some(key)).check().map_err(Unapproved::refused)?;
        }
        if matches!(wanted.usage, CKA_WRAP | CKA_UNWRAP) {
            attacks::may_wrap_by(allowed, wanted.params)?;
        }
        Ok(())
    }

    /// The key for a use, if the caller may use it so now. `KeyHandleInvalid`, `UserNotLoggedIn` after the login ended,
    /// errors of the policy, and those of [`Token::may_use`].
    pub fn key_for_use<'a>(
        &'a self,
        access: Access<'a>,
        handle: Handle,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        // Whoever asks for a mechanism that is off need not know whether there is such a key.
        wanted.mechanism.check_on(self.allowed(), wanted.flag())?;
        self.key_again(access, self.key(access, handle)?, wanted)
    }

    /// [`Token::key_for_use`] for a key that a session still has.
    pub fn key_again<'a>(
        &'a self,
        access: Access<'a>,
        key: Arc<Key>,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.may_use(&key, wanted)?;
        Ok(UsableKey { key, token: self, access, names: (wanted.name(), wanted.mechanism.name) })
    }

    /// A secret key for C_DigestKey: `KeyIndigestible` unless the caller may read its value.
    pub fn key_to_digest<'a>(&'a self, access: Access<'a>, handle: Handle) -> Result<UsableKey<'a>> {
        let key = self.key(access, handle)?;
        let readable = || self.attributes(access, handle, &[CKA_VALUE]);
        if key.class() != CKO_SECRET_KEY || !matches!(readable()?[..], [Ok(_)]) {
            return Err(Error::KeyIndigestible);
        }
        in_time(&key, 0)?;
        Ok(UsableKey { key, token: self, access, names: ("digest", "C_DigestKey") })
    }

    /// A key that may leave the token under `wrapping`. `between` is the strength in bits of a key in between, if there
    /// is one.
    pub fn key_to_wrap(
        &self,
        access: Access<'_>,
        handle: Handle,
        wrapping: &Key,
        between: Option<u64>,
    ) -> Result<Arc<Key>> {
        let export = |key: &Key, found: Option<&_>| policy::may(access, Operation::Export, key, found);
        let (key, may_export) = self.key_and(access, handle, export)?;
        attacks::may_leave(&key)?;
        may_export?;
        attacks::may_wrap(self.allowed(), wrapping, between, &key)?;
        Ok(key)
    }
}

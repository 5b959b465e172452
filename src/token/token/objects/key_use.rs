//! Enforces the checks on every use of a key. [`Token::key_for_use`] returns a key that has passed them all, and other
//! layers cannot obtain a usable key in any other way. Add new checks to [`Token::check_key_use`].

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

/// A requested use of a key.
#[derive(Clone, Copy)]
pub struct KeyUse<'a> {
    pub mechanism: &'static Mechanism,
    pub params: &'a Params,
    /// The CKA_ usage flag that the key must have. 0 means that only its public part is used, which needs no flag and
    /// ignores the dates.
    pub usage: u64,
    /// Whether the token generates the nonce when wrapping. A caller-supplied nonce must be enabled in the
    /// configuration.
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

    /// Returns the CKF_ flag under which the configuration may disable this use of the mechanism.
    fn flag(&self) -> u64 {
        match self.usage {
            CKA_WRAP if !self.makes_nonce => CKF_WRAP,
            CKA_UNWRAP => CKF_UNWRAP,
            _ => 0,
        }
    }

    /// Returns the name of this use in the audit log.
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

/// A key that has passed every check for one use. Its attributes are available directly, but the key for the operation
/// comes from [`UsableKey::record_use`], so that no use escapes the audit log.
pub struct UsableKey<'a> {
    key: Arc<Key>,
    token: &'a Token,
    access: Access<'a>,
    /// The names of the use and of the mechanism in the audit log.
    names: (&'static str, &'static str),
}

impl UsableKey<'_> {
    /// Audits the use if the key has CKA_STRONGROOM_AUDIT_USE, and returns the key.
    pub fn record(&self) -> Result<&Arc<Key>> {
        if self.key.audits_use() {
            self.token.record_note(self.note())?;
        }
        Ok(&self.key)
    }

    /// Returns the audit note for this use, for a caller that adds details and records it with [`Token::record_note`].
    #[cold]
    pub fn note(&self) -> Note {
        let (purpose, mechanism) = self.names;
        self.token.use_note(self.access, &self.key).detail("purpose", purpose).detail("mechanism", mechanism)
    }

    /// Returns the key without auditing. The caller must record the use before releasing any result. A length query,
    /// which does not count as a use, also calls this.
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
        Err(Outside::Over) => ("is past its CKA_END_DATE, and can only process data that it protected before", key.id()),
    };
    Err(Error::KeyFunctionNotPermitted.because(format_args!("key {object} {attribute}")))
}

/// Adds the reason to an error of [`attacks::may_use`].
fn explained(error: Error, key: &Key, wanted: &KeyUse<'_>) -> Error {
    let (id, name) = (key.id(), wanted.mechanism.name);
    match error {
        Error::KeyFunctionNotPermitted if version::is_retired(key.object()) => {
            error.because(format_args!("a newer version has replaced key {id}"))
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
    /// Checks a use of a key that was already looked up: the mechanism is enabled, and the key's type, flags, dates and
    /// size allow it. In approved-only mode, the use must also be an approved service.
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

    /// Looks up a key and checks that the caller may use it as requested. Fails with `KeyHandleInvalid`, with
    /// `UserNotLoggedIn` if the login has ended, with policy errors, or as [`Token::check_key_use`] does.
    pub fn key_for_use<'a>(
        &'a self,
        access: Access<'a>,
        handle: Handle,
        wanted: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        // Check the mechanism first, so that a disabled one fails the same way whether or not the key exists.
        wanted.mechanism.check_on(self.allowed(), wanted.flag())?;
        self.key_again(access, self.key(access, handle)?, wanted)
    }

    /// Like [`Token::key_for_use`], for a key that the session has cached.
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

    /// Returns a key that may be exported under `wrapping`. `intermediate_bits` is the strength of the intermediate
    /// key, if the mechanism uses one.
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

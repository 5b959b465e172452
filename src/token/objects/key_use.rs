//! Enforces the checks on every use of a key. [`Token::key_for_use`] returns a key that has passed them all, and other
//! layers cannot obtain a usable key in any other way. Add new checks to [`Token::check_key_use`].

use crate::audit::PendingAuditEntry;
use crate::objects::openings::{Guardable, Opening, OpeningGuard};
use crate::policy::{self, Operation, attacks};
use crate::{Access, Token};
use cryptoki_sys::*;
use rustix::time::{ClockId, clock_gettime};
use std::ops::Deref;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::test_mode;
use strongroom_model::config::is_drop_in;
use strongroom_model::mechanism::approval::{ApprovalFailure, FipsService};
use strongroom_model::mechanism::{Key, Mechanism, Params};
use strongroom_model::object::template::attribute_label;
use strongroom_model::object::validity::{Day, ValidityError};
use strongroom_model::object::version;
use strongroom_model::token::Handle;

/// A requested use of a key.
#[derive(Clone, Copy)]
pub struct KeyUse<'a> {
    pub mechanism: &'static Mechanism,
    pub params: &'a Params,
    /// The usage attribute, such as `CKA_SIGN`, that must be true on the key. 0 means that only the key's public part
    /// is used, in which case neither a usage attribute nor the validity dates are checked.
    pub usage: u64,
    /// Whether the token generates the nonce when wrapping a key. Wrapping with a caller-supplied nonce must be enabled
    /// in the configuration.
    pub generates_nonce: bool,
}

impl<'a> KeyUse<'a> {
    pub fn new(mechanism: &'static Mechanism, usage: u64, params: &'a Params) -> KeyUse<'a> {
        KeyUse { mechanism, params, usage, generates_nonce: false }
    }

    /// Describes this use as a FIPS 140-3 service, so that it can be checked for approval.
    pub fn as_fips_service(&self, key: Option<&'a Key>) -> FipsService<'a> {
        FipsService {
            mechanism: self.mechanism,
            usage: self.usage,
            params: self.params,
            key,
            derived_key_type: None,
        }
    }

    /// Returns the CKF_ flag under which the configuration may disable this use of the mechanism.
    fn mechanism_flag(&self) -> u64 {
        match self.usage {
            CKA_WRAP if !self.generates_nonce => CKF_WRAP,
            CKA_UNWRAP => CKF_UNWRAP,
            _ => 0,
        }
    }

    /// Returns the name of this use in the audit log.
    fn audit_name(&self) -> &'static str {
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

/// A key that has passed every check for one use. Its attributes can be read directly. To perform the operation, the
/// caller obtains the key from [`UsableKey::record_use`], which ensures that the use is audited.
pub struct UsableKey<'a> {
    key: Arc<Key>,
    token: &'a Token,
    access: Access<'a>,
    /// The names of the use and of the mechanism in the audit log.
    audit_names: (&'static str, &'static str),
    /// For a closed key, the opening that permits this use, and the use's CKA_ usage attribute.
    opening: Option<(Arc<Opening>, u64)>,
}

impl UsableKey<'_> {
    /// Counts the use of a closed key, audits the use if the key has CKA_STRONGROOM_AUDIT_USE, and returns the key.
    pub fn record_use(&self) -> Result<&Arc<Key>> {
        if self.key.records_use() {
            self.count_and_audit_use()?;
        }
        Ok(&self.key)
    }

    #[cold]
    fn count_and_audit_use(&self) -> Result<()> {
        let _counted = match &self.opening {
            // The guard of such an operation counts it when it has a result.
            Some((_, CKA_SIGN | CKA_SIGN_RECOVER | CKA_VERIFY | CKA_ENCRYPT | CKA_DECRYPT)) | None => None,
            Some((opening, _)) => Some(opening.begin_use()?),
        };
        if self.key.audits_use() { self.token.record_audit_entry(self.audit_entry()) } else { Ok(()) }
    }

    /// Returns the guard that an operation with this key must have, if the key is a closed one.
    #[inline]
    pub fn opening_guard(&self, mechanism: &'static Mechanism) -> Result<Option<Box<OpeningGuard>>> {
        match &self.opening {
            None => Ok(None),
            Some((opening, usage)) => {
                OpeningGuard::new(opening, mechanism, *usage).map(|guard| Some(Box::new(guard)))
            }
        }
    }

    /// Applies [`UsableKey::opening_guard`] to an operation that `mechanism` has started with this key.
    pub fn guard<T: Guardable>(&self, mechanism: &'static Mechanism, started: T) -> Result<T> {
        Ok(match self.opening_guard(mechanism)? {
            None => started,
            Some(guard) => started.guarded_by(*guard),
        })
    }

    /// Builds the audit entry for this use. The caller adds details and writes it with [`Token::record_audit_entry`].
    #[cold]
    pub fn audit_entry(&self) -> PendingAuditEntry {
        let (purpose, mechanism) = self.audit_names;
        let entry = self.token.build_key_use_entry(self.access, &self.key);
        let entry = entry.detail("purpose", purpose).detail("mechanism", mechanism);
        self.opening.iter().fold(entry, |entry, (opening, _)| entry.detail("opening", opening.id))
    }

    /// Returns the key without auditing. The caller must record the use before releasing any result. A length query,
    /// which does not count as a use, also calls this.
    pub fn key_without_audit(&self) -> &Arc<Key> {
        &self.key
    }
}

impl Deref for UsableKey<'_> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

/// Returns the current UTC date as days since the Unix epoch, read from the kernel's coarse clock.
fn current_utc_day() -> Day {
    clock_gettime(ClockId::RealtimeCoarse).tv_sec.div_euclid(86_400)
}

/// Checks that today is within a key's dates for `usage` (a CKA_ flag, or 0 for any other use).
fn check_validity_dates(key: &Key, usage: u64) -> Result<()> {
    let Some(validity) = key.validity() else { return Ok(()) };
    let (attribute, object) = match validity.check_usage_on(usage, current_utc_day()) {
        Ok(()) => return Ok(()),
        Err(ValidityError::NotYetValid) => ("is not valid before CKA_START_DATE", key.id()),
        Err(ValidityError::Expired) => (
            "is past its CKA_END_DATE, and can only be used on existing data, for example to decrypt or verify",
            key.id(),
        ),
        Err(ValidityError::TransportKeyExpired) => {
            ("is a transport key, and is past its CKA_END_DATE", key.id())
        }
    };
    Err(Error::KeyFunctionNotPermitted.because(format_args!("key {object} {attribute}")))
}

/// Attaches a human-readable reason to an error returned by [`attacks::check_key_permits_use`].
fn add_error_reason(error: Error, key: &Key, key_use: &KeyUse<'_>) -> Error {
    let (id, name) = (key.id(), key_use.mechanism.name);
    match error.code() {
        Code::KeyFunctionNotPermitted if key.flag(key_use.usage) => error.because(format_args!(
            "the owner of key {id} has turned {} off; if a host of an earlier release has turned it on again, repeat that \
             here",
            attribute_label(key_use.usage)
        )),
        Code::KeyFunctionNotPermitted if version::is_retired(key.object()) => {
            error.because(format_args!("a newer version has replaced key {id}"))
        }
        Code::KeyFunctionNotPermitted if is_drop_in() => error.because(format_args!(
            "attribute {} of key {id} is false; unlike in SoftHSM2, a key does not get the usages for data, for unwrapping \
             and for derivation together by default, so create a key for each purpose, and request its usages",
            attribute_label(key_use.usage)
        )),
        Code::KeyFunctionNotPermitted => {
            error.because(format_args!("attribute {} of key {id} is false", attribute_label(key_use.usage)))
        }
        Code::MechanismInvalid => {
            error.because(format_args!("CKA_ALLOWED_MECHANISMS of key {id} does not include {name}"))
        }
        _ => error,
    }
}

impl Token {
    /// Checks a use of a key that was already looked up: the mechanism is enabled, and the key's type, flags, dates and
    /// size allow it. In approved-only mode, the use must also be an approved service.
    pub fn check_key_use(&self, key: &Key, key_use: &KeyUse<'_>) -> Result<()> {
        let (allowed, mechanism) = (self.relaxed_rules(), key_use.mechanism);
        mechanism.check_enabled(allowed, key_use.mechanism_flag())?;
        if self.config.disables_mechanism(mechanism.id) {
            return Err(
                Error::MechanismInvalid.because("slots.mechanisms in softhsm2.conf excludes the mechanism")
            );
        }
        attacks::check_key_permits_use(key, mechanism, key_use.usage)
            .map_err(|error| add_error_reason(error, key, key_use))?;
        if key.has_unknown_domain() {
            return Err(
                Error::KeyTypeInconsistent.because("a key with this curve or group can only be stored")
            );
        }
        if key_use.usage != 0 {
            check_validity_dates(key, key_use.usage)?;
            let (min, max) = mechanism.accepted_key_sizes();
            if (min, max) != (0, 0) && !(min..=max).contains(&key.size()) {
                return Err(Error::KeySizeRange.because(format_args!(
                    "{} takes key sizes from {min} to {max}, not {}",
                    mechanism.name,
                    key.size()
                )));
            }
        }
        if allowed.is_approved_only() {
            key_use.as_fips_service(Some(key)).check().map_err(ApprovalFailure::into_error)?;
        }
        if matches!(key_use.usage, CKA_WRAP | CKA_UNWRAP) {
            attacks::check_wrap_params(allowed, key_use.params)?;
        }
        Ok(())
    }

    /// Looks up a key and checks that the caller may use it as requested. Fails with `KeyHandleInvalid`, with
    /// `UserNotLoggedIn` if the login has ended, with the errors of `policy::check_object_permission`, or as
    /// [`Token::check_key_use`] does.
    pub fn key_for_use<'a>(
        &'a self,
        access: Access<'a>,
        handle: Handle,
        key_use: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        // Check the mechanism first, so that a disabled one fails the same way whether or not the key exists.
        key_use.mechanism.check_enabled(self.relaxed_rules(), key_use.mechanism_flag())?;
        self.authorize_cached_key(access, self.key(access, handle)?, key_use)
    }

    /// Like [`Token::key_for_use`], for a key that the session has cached.
    pub fn authorize_cached_key<'a>(
        &'a self,
        access: Access<'a>,
        key: Arc<Key>,
        key_use: &KeyUse<'_>,
    ) -> Result<UsableKey<'a>> {
        self.check_key_use(&key, key_use)?;
        let audit_names = (key_use.audit_name(), key_use.mechanism.name);
        let usable = UsableKey { key, token: self, access, audit_names, opening: None };
        if usable.is_closed() { self.apply_opening(usable, key_use) } else { Ok(usable) }
    }

    /// Replaces a closed key by its open form, if it is open for the caller. Its public part needs no opening.
    #[cold]
    fn apply_opening<'a>(&self, closed: UsableKey<'a>, key_use: &KeyUse<'_>) -> Result<UsableKey<'a>> {
        if key_use.usage == 0 {
            return Ok(closed);
        }
        let opening = self.opening_of(&closed.key)?;
        // The open form has the attributes that were bound at the key's creation, whatever the stored ones say.
        self.check_key_use(&opening.key, key_use)?;
        opening.check_usage(key_use.usage)?;
        Ok(UsableKey { key: Arc::clone(&opening.key), opening: Some((opening, key_use.usage)), ..closed })
    }

    /// Looks up a secret key for `C_DigestKey`. Fails with `KeyIndigestible` unless the caller may read the key's
    /// value.
    pub fn get_key_for_digest<'a>(&'a self, access: Access<'a>, handle: Handle) -> Result<UsableKey<'a>> {
        let key = self.key(access, handle)?;
        let readable = || self.attributes(access, handle, &[CKA_VALUE]);
        let is_digestible = match test_mode::is_on() {
            true => key.key_type().is_some() && key.object().value_length().is_some(),
            false => key.class() == CKO_SECRET_KEY && !key.is_closed() && matches!(readable()?[..], [Ok(_)]),
        };
        if !is_digestible {
            return Err(Error::KeyIndigestible
                .because("only a secret key that is extractable and not sensitive can be hashed"));
        }
        check_validity_dates(&key, 0)?;
        Ok(UsableKey { key, token: self, access, audit_names: ("digest", "C_DigestKey"), opening: None })
    }

    /// Returns a key that may be exported under `wrapping`. `intermediate_bits` is the strength of the intermediate
    /// key, if the mechanism uses one.
    pub fn get_key_to_wrap(
        &self,
        access: Access<'_>,
        handle: Handle,
        wrapping: &Key,
        intermediate_bits: Option<u64>,
    ) -> Result<Arc<Key>> {
        let export = |key: &Key, found: Option<&_>| {
            policy::check_object_permission(access, Operation::Export, key, found)
        };
        let (key, may_export) = self.get_and_inspect_key(access, handle, export)?;
        attacks::check_extractable(&key)?;
        if key.is_closed() {
            return Err(Error::KeyUnextractable);
        }
        may_export?;
        attacks::check_wrap_allowed(self.relaxed_rules(), wrapping, intermediate_bits, &key)?;
        Ok(key)
    }
}

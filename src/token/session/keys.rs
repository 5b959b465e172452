//! Key generation, unwrapping, encapsulation and decapsulation (PKCS#11 3.2 §5.18). Wrapping is in `wrap`, and
//! derivation in `derive`.

use super::library::Library;
use super::running::Output;
use crate::audit::{Event, Note};
use crate::token::policy;
use crate::token::policy::attacks::{self, bound, secret_unless_said};
use crate::token::{Access, KeyUse};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::mechanism::approval::Service;
use strongroom_model::mechanism::{Key, Mechanism, Params, consistency, import};
use strongroom_model::object::template::{Asker, Draft, Origin};
use strongroom_model::object::{Object, Template, Value};
use strongroom_model::token::Handle;

/// The mechanism, parameters and template for creating a key from another key.
pub struct NewKey {
    pub mechanism: &'static Mechanism,
    pub params: Params,
    pub template: Template,
}

/// Returns the key type that a generation mechanism produces, or `None` if the template chooses among several.
fn made_type(mechanism: &Mechanism) -> Option<u64> {
    if let [only] = mechanism.keys { Some(*only) } else { None }
}

/// Returns the origin of a generated key. A password-based key counts as derived, because anyone who knows the password
/// can recompute it.
fn generated(params: &Params) -> Origin {
    match params {
        Params::Pbkdf2 { .. } => Origin::Derived { always_sensitive: false, never_extractable: false },
        _ => Origin::Generated,
    }
}

/// Builds the audit entry for a new key.
pub(super) fn note(event: Event, mechanism: &Mechanism) -> Note {
    Note::of(event).detail("mechanism", mechanism.name)
}

fn made_by(mechanism: &Mechanism) -> (u64, Value) {
    (CKA_KEY_GEN_MECHANISM, Value::Ulong(mechanism.id))
}

/// Maps a key error to its wrapping-key variant, so that callers can distinguish the wrapping key from the key being
/// wrapped.
pub(super) fn of_wrapping(error: Error) -> Error {
    match error {
        Error::KeyHandleInvalid => Error::WrappingKeyHandleInvalid,
        Error::KeyTypeInconsistent => Error::WrappingKeyTypeInconsistent,
        Error::KeySizeRange => Error::WrappingKeySizeRange,
        other => other,
    }
}

fn of_unwrapping(error: Error) -> Error {
    match error {
        Error::KeyHandleInvalid => Error::UnwrappingKeyHandleInvalid,
        Error::KeyTypeInconsistent => Error::UnwrappingKeyTypeInconsistent,
        Error::KeySizeRange => Error::UnwrappingKeySizeRange,
        other => other,
    }
}

/// Maps a ciphertext error to its wrapped-key variant.
fn of_wrapped(error: Error) -> Error {
    match error {
        Error::EncryptedDataInvalid | Error::DataInvalid | Error::AttributeValueInvalid => {
            Error::WrappedKeyInvalid
        }
        Error::EncryptedDataLenRange | Error::DataLenRange => Error::WrappedKeyLenRange,
        other => other,
    }
}

/// Unwraps a key into an object. Every defect in the wrapped key yields the same error, whichever step detects it, to
/// avoid an oracle.
fn opened(
    draft: Draft,
    mechanism: &Mechanism,
    params: Params,
    unwrapping: &Arc<Key>,
    wrapped: &[u8],
) -> Result<Object> {
    let object = draft.attributes();
    let (class, key_type) = (object.class(), object.key_type().ok_or(Error::TemplateIncomplete)?);
    let said = object.number(CKA_VALUE_LEN).and_then(|length| usize::try_from(length).ok());
    let bytes = match (mechanism.unwrap, mechanism.unwrap_silently) {
        (Some(unwrap), _) => unwrap(unwrapping, params, wrapped)?,
        (None, Some(unwrap)) if class == CKO_SECRET_KEY => unwrap(
            unwrapping,
            wrapped,
            said.as_ref().map_or(import::lengths(key_type), std::slice::from_ref),
        )?,
        (None, Some(unwrap)) => unwrap(unwrapping, wrapped, &[])?,
        (None, None) => return Err(Error::MechanismInvalid),
    };
    let bytes = if mechanism.fills_with_zeros() { import::without_fill(class, bytes, said) } else { bytes };
    match class {
        CKO_SECRET_KEY => draft.complete(import::secret(key_type, bytes)?),
        _ => draft.complete(import::from_bytes(class, key_type, &bytes)?),
    }
}

/// Applies safe defaults to a private key's template. If the public key can wrap, the private key cannot decrypt,
/// derive or sign unless the template says so (CKM_RSA_X_509 signs by decrypting).
fn beside(public: &Template, mut private: Template) -> Template {
    let wraps = public.contains(&(CKA_WRAP, Value::Bool(true)));
    for usage in [CKA_DECRYPT, CKA_DERIVE, CKA_SIGN, CKA_SIGN_RECOVER] {
        if wraps && !private.iter().any(|(kind, _)| *kind == usage) {
            private.push((usage, Value::Bool(false)));
        }
    }
    private
}

/// Passes on the object builder if the caller may create such an object.
pub(super) fn drafted(access: Access<'_>, draft: Result<Draft>) -> Result<Draft> {
    let draft = draft?;
    policy::may_make(access, draft.attributes())?;
    Ok(draft)
}

/// Validates the template for the shared secret of an encapsulation or decapsulation.
fn shared(template: Template, asker: Asker) -> Result<Draft> {
    Draft::new(Origin::Unwrapped, Some(CKO_SECRET_KEY), None, secret_unless_said(template), asker)
}

/// Completes a secret key, using all of `secret` as its value.
pub(super) fn made_of(draft: Draft, secret: Secret) -> Result<Object> {
    let key_type = draft.attributes().key_type().ok_or(Error::TemplateIncomplete)?;
    draft.complete(import::secret(key_type, secret)?)
}

/// Like [`complete_secret_key`], truncating the secret to CKA_VALUE_LEN bytes. ML-KEM's secret has 32 bytes, and both
/// sides truncate it the same way.
fn made_of_start(draft: Draft, mut secret: Secret) -> Result<Object> {
    let asked = draft.attributes().number(CKA_VALUE_LEN).and_then(|length| usize::try_from(length).ok());
    secret.truncate(asked.unwrap_or(secret.len()).min(secret.len()));
    made_of(draft, secret)
}

impl Library {
    pub fn generate_key(
        &self,
        session: u64,
        mechanism: &'static Mechanism,
        params: Params,
        template: Template,
    ) -> Result<Handle> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let generate = mechanism.generate.ok_or(Error::MechanismInvalid)?;
        session.judge(&Service { mechanism, usage: 0, params: &params, key: None, makes: None })?;
        let asker = policy::asker(login.as_ref());
        let (access, origin) = (session.access(&login), generated(&params));
        let (class, key_type) = (Some(CKO_SECRET_KEY), made_type(mechanism));
        let made = |template| drafted(access, Draft::new(origin, class, key_type, template, asker));
        let template = session.slot.token.with_defaults(origin, (class, key_type), template, made);
        let draft = Draft::new(origin, class, key_type, template, asker)?;
        let key_type = draft.attributes().key_type().filter(|made| mechanism.keys.contains(made));
        let key_type = key_type.ok_or(Error::TemplateInconsistent)?;
        policy::may_make(access, draft.attributes())?;
        let [length, value] = import::secret(key_type, generate(params, draft.attributes())?)?;
        let key = draft.complete([length, value, made_by(mechanism)])?;
        session.insert_one(&login, key, &|| note(Event::Generate, mechanism))
    }

    /// Returns the handles of the public and the private key.
    pub fn generate_key_pair(
        &self,
        session: u64,
        mechanism: &'static Mechanism,
        params: Params,
        public: Template,
        private: Template,
    ) -> Result<(Handle, Handle)> {
        let mechanism = mechanism.of_pair(&public);
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let generate = mechanism.generate_pair.ok_or(Error::MechanismInvalid)?;
        session.judge(&Service { mechanism, usage: 0, params: &params, key: None, makes: None })?;
        let (access, asker) = (session.access(&login), policy::asker(login.as_ref()));
        let half = |class, template| {
            let (class, key_type) = (Some(class), made_type(mechanism));
            let new = |template| Draft::new(Origin::Generated, class, key_type, template, asker);
            let made = |template| drafted(access, new(template));
            new(session.slot.token.with_defaults(Origin::Generated, (class, key_type), template, made))
        };
        let beside = beside(&public, private);
        let (public, private) = (half(CKO_PUBLIC_KEY, public)?, half(CKO_PRIVATE_KEY, beside)?);
        policy::may_make(access, public.attributes())?;
        policy::may_make(access, private.attributes())?;
        let (mut first, mut second) = generate(params, public.attributes(), private.attributes())?;
        first.push(made_by(mechanism));
        second.push(made_by(mechanism));
        let objects = vec![public.complete(first)?, private.complete(second)?];
        if strongroom_crypto::IS_FIPS_BUILD {
            consistency::check(&objects[0], &objects[1])?;
        }
        match session.insert(&login, objects, &|| note(Event::GeneratePair, mechanism))?[..] {
            [public, private] => Ok((public, private)),
            _ => Err(Error::GeneralError),
        }
    }

    pub fn unwrap_key(
        &self,
        session: u64,
        new: NewKey,
        unwrapping: Handle,
        wrapped: &[u8],
    ) -> Result<Handle> {
        let NewKey { mechanism, params, template } = new;
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let (access, allowed) = (session.access(&login), session.slot.token.allowed());
        if mechanism.flags() & CKF_UNWRAP == 0 {
            return Err(Error::MechanismInvalid);
        }
        let wanted = KeyUse::new(mechanism, CKA_UNWRAP, &params);
        let unwrapping = session.key_for_use(&login, unwrapping, &wanted).map_err(of_unwrapping)?;
        let asker = policy::asker(login.as_ref());
        let made = |template| drafted(access, attacks::unwrapped(allowed, &unwrapping, template, asker));
        let template = session.slot.token.with_defaults(Origin::Unwrapped, (None, None), template, made);
        let draft = made(template)?;
        let object = opened(draft, mechanism, params, unwrapping.record()?, wrapped).map_err(of_wrapped)?;
        let note = || note(Event::Unwrap, mechanism).detail("under", unwrapping.id());
        session.insert_one(&login, object, &note)
    }

    /// C_EncapsulateKey: creates a shared secret key, and writes the ciphertext for the private key's owner to
    /// `output`. Returns `None` for a length query, which creates no key.
    pub fn encapsulate_key(
        &self,
        session: u64,
        new: NewKey,
        public: Handle,
        output: &mut Output<'_>,
    ) -> Result<Option<Handle>> {
        let NewKey { mechanism, params, template } = new;
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let encapsulate = mechanism.encapsulate.ok_or(Error::MechanismInvalid)?;
        let wanted = KeyUse::new(mechanism, CKA_ENCAPSULATE, &params);
        let public = session.key_for_use(&login, public, &wanted)?;
        // A template that contradicts the public key's CKA_ENCAPSULATE_TEMPLATE is reported as a wrong key.
        let template =
            bound(&public, CKA_ENCAPSULATE_TEMPLATE, template).map_err(|_| Error::KeyHandleInvalid)?;
        let draft = drafted(session.access(&login), shared(template, policy::asker(login.as_ref())))?;
        let (ciphertext, secret) = encapsulate(public.unrecorded(), params)?;
        let Some(room) = output.room(ciphertext.len())? else { return Ok(None) };
        public.record()?;
        let key = made_of_start(draft, secret)?;
        let note = || note(Event::Derive, mechanism).detail("from", public.id());
        let handle = session.insert_one(&login, key, &note)?;
        room.copy_from_slice(&ciphertext);
        Ok(Some(handle))
    }

    /// C_DecapsulateKey: recovers the shared secret key from a ciphertext.
    pub fn decapsulate_key(
        &self,
        session: u64,
        new: NewKey,
        private: Handle,
        ciphertext: &[u8],
    ) -> Result<Handle> {
        let NewKey { mechanism, params, template } = new;
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let decapsulate = mechanism.decapsulate.ok_or(Error::MechanismInvalid)?;
        let wanted = KeyUse::new(mechanism, CKA_DECAPSULATE, &params);
        let private = session.key_for_use(&login, private, &wanted).map_err(of_unwrapping)?;
        let template = bound(&private, CKA_DECAPSULATE_TEMPLATE, template)?;
        let draft = drafted(session.access(&login), shared(template, policy::asker(login.as_ref())))?;
        let secret = decapsulate(private.record()?, params, ciphertext).map_err(of_wrapped)?;
        let note = || note(Event::Derive, mechanism).detail("from", private.id());
        session.insert_one(&login, made_of_start(draft, secret)?, &note)
    }
}

//! Key wrapping: C_WrapKey and C_WrapKeyAuthenticated (PKCS#11 3.2 §5.18.3, §5.18.4).

use super::keys::of_wrapping;
use super::library::Library;
use super::operation::made_iv;
use super::running::Output;
use super::state::Session;
use crate::token::{Access, KeyUse, Login, Token, UsableKey};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::mechanism::{Key, Mechanism, Message, Params, Wrap, key};
use strongroom_model::token::Handle;

/// The key to wrap, the mechanism, and the wrapping key.
#[derive(Clone, Copy)]
pub struct KeyToWrap {
    pub mechanism: &'static Mechanism,
    pub by: Handle,
    pub key: Handle,
}

/// A wrap request that has passed the policy checks. Shared by all wrapping functions.
struct Leaving<'a> {
    token: &'a Token,
    access: Access<'a>,
    mechanism: &'static Mechanism,
    wrap: Wrap,
    wrapping: UsableKey<'a>,
    key: Arc<Key>,
    /// The bytes to wrap.
    plain: Secret,
}

impl<'a> Leaving<'a> {
    /// `makes_nonce`: see [`KeyUse`].
    fn new(
        session: Session,
        login: &'a Option<Arc<Login>>,
        KeyToWrap { mechanism, by, key }: KeyToWrap,
        params: &Params,
        makes_nonce: bool,
    ) -> Result<Leaving<'a>> {
        let (token, access) = (&session.slot.token, session.access(login));
        let wrap = mechanism.wrap.ok_or(Error::MechanismInvalid)?;
        let wanted = KeyUse { makes_nonce, ..KeyUse::new(mechanism, CKA_WRAP, params) };
        let wrapping = session.key_for_use(login, by, &wanted).map_err(of_wrapping)?;
        let key = token.key_to_wrap(access, key, &wrapping, params.bits_between())?;
        let plain = key::to_wrap(&key)?;
        Ok(Leaving { token, access, mechanism, wrap, wrapping, key, plain })
    }

    fn wrapped(&self, params: Params) -> Result<Secret> {
        (self.wrap)(self.wrapping.unrecorded(), params, &self.plain).map_err(|error| match error {
            Error::DataLenRange => Error::KeySizeRange,
            other => of_wrapping(other),
        })
    }

    /// Writes the audit entry. Must be called before the wrapped key is released.
    fn record(&self) -> Result<()> {
        let wrapping = self.wrapping.record()?;
        self.token.record_wrap(self.access, &self.key, wrapping, self.mechanism.name)
    }
}

impl Library {
    /// C_WrapKey. Returns the IV if the token generated one (`token_ivs`), to be passed back to the caller.
    pub fn wrap_key(
        &self,
        session: u64,
        wrapping: KeyToWrap,
        mut params: Params,
        output: &mut Output<'_>,
    ) -> Result<Option<[u8; 12]>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let iv = made_iv(&session.slot.token, &mut params)?;
        let leaving = Leaving::new(session, &login, wrapping, &params, iv.is_some())?;
        if iv.is_some() {
            leaving.wrapping.count_nonce()?;
        }
        let wrapped = leaving.wrapped(params)?;
        let Some(room) = output.room(wrapped.len())? else { return Ok(None) };
        leaving.record()?;
        room.copy_from_slice(&wrapped);
        Ok(iv)
    }

    /// C_WrapKey with a token-generated nonce. Like [`Library::wrap_key_authenticated`], but appends the tag to the
    /// wrapped key.
    pub fn wrap_key_and_tag(
        &self,
        session: u64,
        wrapping: KeyToWrap,
        message: &mut Message,
        aad: &[u8],
        output: &mut Output<'_>,
    ) -> Result<bool> {
        let tag = message.tag.len();
        let buffer = output.buffer.as_deref_mut().map(|buffer| {
            let room = buffer.len().saturating_sub(tag);
            &mut buffer[..room]
        });
        let mut body = Output { buffer, length: 0 };
        let done = self.wrap_key_authenticated(session, wrapping, message, aad, &mut body);
        let length = body.length;
        output.length = length + tag;
        if let (Ok(true), Some(buffer)) = (done, &mut output.buffer) {
            buffer[length..length + tag].copy_from_slice(&message.tag);
        }
        done
    }

    /// C_WrapKeyAuthenticated. `message` receives the nonce and the tag. Returns false after a length query. A
    /// caller-supplied nonce must be allowed by the same setting as for C_WrapKey; otherwise the result is
    /// `MechanismParamInvalid`.
    pub fn wrap_key_authenticated(
        &self,
        session: u64,
        wrapping: KeyToWrap,
        message: &mut Message,
        aad: &[u8],
        output: &mut Output<'_>,
    ) -> Result<bool> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let (mechanism, allowed) = (wrapping.mechanism, session.slot.token.allowed());
        let makes_nonce = message.fixed_bits.is_some();
        if !makes_nonce && mechanism.check_on(allowed, 0).is_ok() {
            mechanism.check_on(allowed, CKF_WRAP).map_err(|_| Error::MechanismParamInvalid)?;
        }
        let leaving = Leaving::new(session, &login, wrapping, &message.params(aad.to_vec())?, makes_nonce)?;
        let Some(room) = output.room(leaving.plain.len())? else { return Ok(false) };
        message.make_nonce(|nonces| leaving.wrapping.count_nonces(nonces))?;
        let sealed = leaving.wrapped(message.params(aad.to_vec())?)?;
        let (body, tag) = sealed.split_at_checked(room.len()).ok_or(Error::GeneralError)?;
        if tag.len() != message.tag.len() {
            return Err(Error::GeneralError);
        }
        leaving.record()?;
        room.copy_from_slice(body);
        message.tag.copy_from_slice(tag);
        Ok(true)
    }
}

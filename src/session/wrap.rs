//! Key wrapping: C_WrapKey and C_WrapKeyAuthenticated (PKCS#11 3.2 §5.18.3, §5.18.4).

use super::keys::to_wrapping_key_error;
use super::library::Library;
use super::operation::generate_token_iv;
use super::running::OperationOutput;
use super::state::OpenSession;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::flows::payload::WrappableKey;
use strongroom_model::mechanism::{Key, Mechanism, MessageParams, Params};
use strongroom_model::token::Handle;
use strongroom_token::{Access, KeyUse, Login, Token, UsableKey};

/// The key to wrap, the mechanism, and the wrapping key.
#[derive(Clone, Copy)]
pub struct KeyToWrap {
    pub mechanism: &'static Mechanism,
    pub wrapping_key: Handle,
    pub key: Handle,
}

/// A request to wrap a key, after it has passed the access control and key protection checks. C_WrapKey and
/// C_WrapKeyAuthenticated both use it.
struct AuthorizedWrap<'a> {
    token: &'a Token,
    access: Access<'a>,
    mechanism: &'static Mechanism,
    wrapping: UsableKey<'a>,
    key: Arc<Key>,
    plain: WrappableKey,
}

impl<'a> AuthorizedWrap<'a> {
    /// Checks that the caller may wrap this key with this wrapping key. `generates_nonce` is true if the token, rather
    /// than the caller, chooses the nonce.
    fn new(
        session: OpenSession,
        login: &'a Option<Arc<Login>>,
        KeyToWrap { mechanism, wrapping_key, key }: KeyToWrap,
        params: &Params,
        generates_nonce: bool,
    ) -> Result<AuthorizedWrap<'a>> {
        let (token, access) = (&session.slot.token, session.access(login));
        mechanism.wrap.ok_or(Error::MechanismInvalid)?;
        let wanted = KeyUse { generates_nonce, ..KeyUse::new(mechanism, CKA_WRAP, params) };
        let wrapping = session.key_for_use(login, wrapping_key, &wanted).map_err(to_wrapping_key_error)?;
        let key = token.get_key_to_wrap(access, key, &wrapping, params.intermediate_key_bits())?;
        let plain = WrappableKey::new(&key, mechanism, params, generates_nonce, token.relaxed_rules())?;
        Ok(AuthorizedWrap { token, access, mechanism, wrapping, key, plain })
    }

    fn wrap_key_bytes(&self, params: Params) -> Result<Secret> {
        self.plain.wrap(self.wrapping.key_without_audit(), params).map_err(|error| match error.code() {
            Code::DataLenRange => error.recode(Code::KeySizeRange),
            _ => to_wrapping_key_error(error),
        })
    }

    /// Writes the audit entry. Must be called before the wrapped key is released.
    fn write_audit_entry(&self) -> Result<()> {
        let wrapping = self.wrapping.record_use()?;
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
        output: &mut OperationOutput<'_>,
    ) -> Result<Option<[u8; 12]>> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let iv = generate_token_iv(&session.slot.token, &mut params)?;
        let authorized = AuthorizedWrap::new(session, &login, wrapping, &params, iv.is_some())?;
        if iv.is_some() {
            authorized.wrapping.count_nonce()?;
        }
        let wrapped = authorized.wrap_key_bytes(params)?;
        let Some(destination) = output.reserve(wrapped.len())? else { return Ok(None) };
        authorized.write_audit_entry()?;
        destination.copy_from_slice(&wrapped);
        Ok(iv)
    }

    /// Implements C_WrapKey with a token-generated nonce. The output is the wrapped key followed by the authentication
    /// tag. Returns `false` if the call was only a length query.
    pub fn wrap_key_and_tag(
        &self,
        session: u64,
        wrapping: KeyToWrap,
        message: &mut MessageParams,
        aad: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<bool> {
        let tag = message.tag.len();
        let buffer = output.buffer.as_deref_mut().map(|buffer| {
            let body_capacity = buffer.len().saturating_sub(tag);
            &mut buffer[..body_capacity]
        });
        let mut body = OperationOutput { buffer, length: 0 };
        let result = self.wrap_key_authenticated(session, wrapping, message, aad, &mut body);
        let length = body.length;
        output.length = length + tag;
        if let (Ok(true), Some(buffer)) = (&result, &mut output.buffer) {
            buffer[length..length + tag].copy_from_slice(&message.tag);
        }
        result
    }

    /// Implements C_WrapKeyAuthenticated. `message` receives the nonce and the tag. Returns false after a length query.
    /// Returns `MechanismParamInvalid` if the caller supplies the nonce and the configuration does not enable this
    /// mechanism for C_WrapKey.
    pub fn wrap_key_authenticated(
        &self,
        session: u64,
        wrapping: KeyToWrap,
        message: &mut MessageParams,
        aad: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<bool> {
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        let (mechanism, allowed) = (wrapping.mechanism, session.slot.token.relaxed_rules());
        let generates_nonce = message.fixed_bits.is_some();
        if !generates_nonce && mechanism.check_enabled(allowed, 0).is_ok() {
            mechanism
                .check_enabled(allowed, CKF_WRAP)
                .map_err(|error| error.recode(Code::MechanismParamInvalid))?;
        }
        let authorized =
            AuthorizedWrap::new(session, &login, wrapping, &message.params(aad.to_vec())?, generates_nonce)?;
        let Some(destination) = output.reserve(authorized.plain.length())? else { return Ok(false) };
        message.generate_nonce(|nonces| authorized.wrapping.count_nonces(nonces))?;
        let sealed = authorized.wrap_key_bytes(message.params(aad.to_vec())?)?;
        let (body, tag) = sealed.split_at_checked(destination.len()).ok_or(Error::GeneralError)?;
        if tag.len() != message.tag.len() {
            return Err(Error::GeneralError);
        }
        authorized.write_audit_entry()?;
        destination.copy_from_slice(body);
        message.tag.copy_from_slice(tag);
        Ok(true)
    }
}

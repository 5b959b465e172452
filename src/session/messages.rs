//! Message-based functions (PKCS#11 3.2 §5.9, §5.11, §5.14, §5.16): one key processes many messages, each single-part
//! or multi-part. An error ends only the current message. The operation continues until C_Message…Final, a logout, or
//! until the key may no longer be used.

use super::Purpose;
use super::audited_signature::{AuditedSignature, is_audited_signature};
use super::key_check::describe_key_use;
use super::library::Library;
use super::running::{MessageOperation, MessageProgress, OperationContext, OperationOrigin, OperationOutput};
use super::state::OpenSession;
use std::sync::Arc;
use std::time::Instant;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::{Direction, Secret};
use strongroom_model::mechanism::{Key, MessageParams, MessageParamsType, Params, Transform};
use strongroom_token::Guardable;

/// The session, key and parameters needed to start the next message of a PKCS#11 message-based operation.
struct NewMessageContext {
    session: OpenSession,
    origin: OperationOrigin,
    /// The mechanism parameter, which applies to every message that is signed or verified. Encryption and decryption
    /// take a parameter per message instead.
    params: Params,
    key: Arc<Key>,
}

impl NewMessageContext {
    /// Starts processing a message, then writes an audit entry if the key's use is audited (CKA_STRONGROOM_AUDIT_USE).
    fn start<T: Guardable>(
        &self,
        params: Params,
        start: impl FnOnce(Arc<Key>, Params) -> Result<T>,
    ) -> Result<T> {
        let login = self.session.slot.login.read().clone();
        let wanted = describe_key_use(&self.origin, &params);
        let key = self.session.recheck_key(&login, Arc::clone(&self.key), &wanted)?;
        let started =
            key.guard(self.origin.mechanism, start(Arc::clone(key.key_without_audit()), params)?)?;
        key.record_use()?;
        Ok(started)
    }

    /// Returns whether the message's audit entry is written at its end rather than its start.
    fn is_audited_at_end(&self) -> bool {
        is_audited_signature(self.origin.purpose, &self.key)
    }

    /// Starts one signature or verification.
    fn start_signature(&self) -> Result<OperationContext> {
        let (mechanism, params) = (self.origin.mechanism, self.params.clone());
        if self.origin.purpose != Purpose::MessageSign {
            return self
                .start(params, mechanism.verify.ok_or(Error::MechanismInvalid)?)
                .map(OperationContext::Verifier);
        }
        let sign = mechanism.sign.ok_or(Error::MechanismInvalid)?;
        if !self.is_audited_at_end() {
            return self.start(params, sign).map(OperationContext::Transform);
        }
        let login = self.session.slot.login.read().clone();
        let key = self.session.recheck_key(
            &login,
            Arc::clone(&self.key),
            &describe_key_use(&self.origin, &params),
        )?;
        let signer = key.guard(mechanism, sign(Arc::clone(key.key_without_audit()), params)?)?;
        Ok(OperationContext::Transform(AuditedSignature::wrap(
            signer,
            mechanism,
            &self.session.slot.token,
            key.audit_entry(),
        )))
    }

    fn start_cipher(&self, message: &MessageParams, aad: &[u8]) -> Result<Box<dyn Transform>> {
        let encrypts = self.origin.purpose == Purpose::MessageEncrypt;
        let direction = if encrypts { Direction::Encrypt } else { Direction::Decrypt };
        let start = self.origin.mechanism.cipher.ok_or(Error::MechanismInvalid)?;
        self.start(message.params(aad.to_vec())?, |key, params| start(key, params, direction))
    }
}

/// Maps `EncryptedDataInvalid` to `AeadDecryptFailed`, which is the error that message-based decryption must return.
fn to_message_error(error: Error) -> Error {
    if error == Error::EncryptedDataInvalid { Error::AeadDecryptFailed } else { error }
}

/// Reserves output space for a message, or returns `None` for a length query. An empty message is never a length query:
/// one with only associated data is processed, and its tag verified, in the first call.
fn reserve_output<'a>(
    output: &'a mut OperationOutput<'_>,
    needed: usize,
    data: &[u8],
) -> Result<Option<&'a mut [u8]>> {
    if needed == 0 && data.is_empty() {
        output.length = 0;
        return Ok(Some(&mut []));
    }
    output.reserve(needed)
}

impl Library {
    /// Returns which parameter structure, such as CK_GCM_MESSAGE_PARAMS, the active message-based operation expects
    /// with each message.
    pub fn message_parameter_layout(&self, session: u64, purpose: Purpose) -> Result<MessageParamsType> {
        let mut state = self.lock_session_state(session)?;
        let operation = state.operations.active_operation(purpose)?;
        operation.origin.mechanism.message.ok_or(Error::GeneralError)
    }

    /// Prepares a new message, after revalidating the key.
    fn begin_message(&self, session: u64, purpose: Purpose) -> Result<NewMessageContext> {
        let mut state = self.lock_state_and_check_key(session, purpose)?;
        let session = state.session()?;
        let operation = state.operations.active_operation(purpose)?;
        let origin = operation.origin;
        let messages = operation.messages()?;
        if messages.current.is_some() {
            return Err(Error::OperationActive);
        }
        Ok(NewMessageContext {
            session,
            origin,
            params: messages.params.clone(),
            key: Arc::clone(&messages.key),
        })
    }

    /// Runs `f` on the message-based operation, if it is still active.
    fn with_message_operation<T>(
        &self,
        session: u64,
        purpose: Purpose,
        f: impl FnOnce(&mut MessageOperation) -> Result<T>,
    ) -> Result<T> {
        let mut state = self.lock_session_state(session)?;
        f(state.operations.active_operation(purpose)?.messages()?)
    }

    /// Implements the C_Message…Final functions. Returns `OperationActive` if a multi-part message is still in
    /// progress.
    pub fn finish_messages(&self, session: u64, purpose: Purpose) -> Result<()> {
        let mut state = self.lock_session_state(session)?;
        if state.operations.active_operation(purpose)?.messages()?.current.is_some() {
            return Err(Error::OperationActive);
        }
        state.operations.end(purpose);
        Ok(())
    }

    /// Implements C_EncryptMessage. The nonce and the tag are written to `message`. Returns `true` if the data was
    /// encrypted, and `false` if the call was only a length query.
    pub fn encrypt_message(
        &self,
        session: u64,
        message: &mut MessageParams,
        aad: &[u8],
        plain: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<bool> {
        let purpose = Purpose::MessageEncrypt;
        let begin = self.begin_message(session, purpose)?;
        let Some(destination) = reserve_output(output, plain.len(), plain)? else { return Ok(false) };
        message.generate_nonce(|nonces| begin.key.count_nonces(nonces))?;
        let mut cipher = begin.start_cipher(message, aad)?;
        self.with_message_operation(session, purpose, |_| {
            let mut whole = Secret::zeroed(cipher.one_shot_length(plain.len()));
            cipher.one_shot(plain, &mut whole)?;
            let (body, tag) = whole.split_at_checked(plain.len()).ok_or(Error::GeneralError)?;
            destination.copy_from_slice(body);
            message.tag.copy_from_slice(tag);
            Ok(true)
        })
    }

    /// Implements C_DecryptMessage.
    pub fn decrypt_message(
        &self,
        session: u64,
        message: &MessageParams,
        aad: &[u8],
        sealed: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<()> {
        let purpose = Purpose::MessageDecrypt;
        let begin = self.begin_message(session, purpose)?;
        let Some(destination) = reserve_output(output, sealed.len(), sealed)? else { return Ok(()) };
        let mut cipher = begin.start_cipher(message, aad)?;
        self.with_message_operation(session, purpose, |_| {
            let whole = [sealed, &message.tag].concat();
            cipher.one_shot(&whole, destination).map(drop).map_err(to_message_error)
        })
    }

    /// Implements C_EncryptMessageBegin and C_DecryptMessageBegin. For encryption, it also generates the nonce.
    pub fn begin_cipher_message(
        &self,
        session: u64,
        purpose: Purpose,
        message: &mut MessageParams,
        aad: &[u8],
    ) -> Result<()> {
        let begin = self.begin_message(session, purpose)?;
        if purpose == Purpose::MessageEncrypt {
            message.generate_nonce(|nonces| begin.key.count_nonces(nonces))?;
        }
        let cipher = begin.start_cipher(message, aad)?;
        self.set_current_message(session, &begin, OperationContext::Transform(cipher), message.tag.len())
    }

    /// Stores the state of a new multi-part message in the session. The key use has already been audited, or will be
    /// audited when the message ends. `tag` is the tag length for ciphers, and 0 for signatures.
    fn set_current_message(
        &self,
        session: u64,
        begin: &NewMessageContext,
        work: OperationContext,
        tag: usize,
    ) -> Result<()> {
        let mut state = self.lock_session_state(session)?;
        let operation = state.operations.active_operation(begin.origin.purpose)?;
        let handle = operation.origin.key;
        let messages = operation.messages()?;
        if messages.current.is_some() {
            return Err(Error::OperationActive);
        }
        // Another thread may have begun a new operation, and only that one's key is checked from now on.
        let is_same_key = Arc::ptr_eq(&messages.key, &begin.key)
            || messages.key.object().is_same_key_as(begin.key.object());
        if !is_same_key || handle != begin.origin.key {
            return Err(Error::OperationNotInitialized);
        }
        (messages.current, messages.progress) = (Some(work), MessageProgress { bytes: 0, tag });
        operation.last_audited = messages.key.audits_use().then(Instant::now);
        operation.audits_at_end = begin.is_audited_at_end();
        Ok(())
    }

    /// Aborts the current multi-part message, if any. Called when a part has an invalid argument.
    pub fn abort_message(&self, session: u64, purpose: Purpose) {
        // Ignore the error: without a message-based operation there is nothing to abort.
        let _ = self.with_message_operation(session, purpose, |messages| {
            messages.current = None;
            Ok(())
        });
    }

    /// Processes one part of a multi-part message. The message ends on any error except `BufferTooSmall`. It also ends
    /// after the last part, unless the call was a length query (`step` returns `None`).
    ///
    /// The message's state is removed from the session while `step` runs, so that the message cannot be continued after
    /// a panic.
    fn process_message_part<T>(
        &self,
        session: u64,
        purpose: Purpose,
        last: bool,
        step: impl FnOnce(&mut OperationContext, &mut MessageProgress) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let mut state = self.lock_state_and_check_key(session, purpose)?;
        let messages = state.operations.active_operation(purpose)?.messages()?;
        let mut work = messages.current.take().ok_or(Error::OperationNotInitialized)?;
        let result = step(&mut work, &mut messages.progress);
        let stays_active = match &result {
            Ok(output) => output.is_none() || !last,
            Err(error) => error.code() == Code::BufferTooSmall,
        };
        if stays_active {
            messages.current = Some(work);
        }
        result
    }

    /// Implements C_EncryptMessageNext. The caller passes `tag` only with the last part, to receive the authentication
    /// tag. Returns `true` if the part was encrypted, and `false` if the call was only a length query.
    pub fn encrypt_next(
        &self,
        session: u64,
        plain: &[u8],
        tag: Option<&mut [u8]>,
        output: &mut OperationOutput<'_>,
    ) -> Result<bool> {
        let last = tag.is_some();
        let written =
            self.process_message_part(session, Purpose::MessageEncrypt, last, |work, progress| {
                let OperationContext::Transform(cipher) = work else { return Err(Error::GeneralError) };
                let Some(tag) = tag else {
                    let Some(destination) = reserve_output(output, cipher.update_length(plain.len()), plain)?
                    else {
                        return Ok(None);
                    };
                    return cipher.update(plain, destination).map(Some);
                };
                progress.check_tag(tag)?;
                // Compute the total output length. It is the same whether the cipher returns output as it goes or
                // buffers it until the end.
                let whole = plain.len() + cipher.finish_length();
                let body = whole.checked_sub(tag.len()).ok_or(Error::MechanismParamInvalid)?;
                let Some(destination) = reserve_output(output, body, plain)? else { return Ok(None) };
                let mut sealed = Secret::zeroed(whole);
                let streamed = cipher.update(plain, &mut sealed)?;
                let flushed = cipher.finish(&mut sealed[streamed..])?;
                if streamed + flushed != whole {
                    return Err(Error::GeneralError);
                }
                destination.copy_from_slice(&sealed[..body]);
                tag.copy_from_slice(&sealed[body..]);
                Ok(Some(body))
            })?;
        output.length = written.unwrap_or(output.length);
        Ok(written.is_some())
    }

    /// Implements C_DecryptMessageNext. The caller passes `tag` only with the last part. No plaintext is returned until
    /// the tag is verified.
    pub fn decrypt_next(
        &self,
        session: u64,
        sealed: &[u8],
        tag: Option<&[u8]>,
        output: &mut OperationOutput<'_>,
    ) -> Result<()> {
        let last = tag.is_some();
        let written =
            self.process_message_part(session, Purpose::MessageDecrypt, last, |work, progress| {
                let OperationContext::Transform(cipher) = work else { return Err(Error::GeneralError) };
                let Some(tag) = tag else {
                    let Some(_) = reserve_output(output, 0, sealed)? else { return Ok(None) };
                    cipher.update(sealed, &mut [])?;
                    progress.bytes += sealed.len();
                    return Ok(Some(0));
                };
                progress.check_tag(tag)?;
                let Some(destination) = reserve_output(output, progress.bytes + sealed.len(), sealed)? else {
                    return Ok(None);
                };
                cipher.update(sealed, &mut [])?;
                cipher.update(tag, &mut [])?;
                let mut plain = Secret::zeroed(cipher.finish_length());
                let length = cipher.finish(&mut plain).map_err(to_message_error)?;
                destination.get_mut(..length).ok_or(Error::GeneralError)?.copy_from_slice(&plain[..length]);
                Ok(Some(length))
            })?;
        output.length = written.unwrap_or(output.length);
        Ok(())
    }

    /// Implements C_SignMessageBegin and C_VerifyMessageBegin.
    pub fn begin_signature_message(&self, session: u64, purpose: Purpose) -> Result<()> {
        let begin = self.begin_message(session, purpose)?;
        self.set_current_message(session, &begin, begin.start_signature()?, 0)
    }

    /// Requires a new context-specific login for the next message if the key has CKA_ALWAYS_AUTHENTICATE.
    fn require_reauthentication(&self, session: u64) -> Result<()> {
        let mut state = self.lock_session_state(session)?;
        if state.operations.active_operation(Purpose::MessageSign)?.messages()?.key.always_authenticate() {
            state.operations.require_reauthentication(Purpose::MessageSign);
        }
        Ok(())
    }

    /// Implements C_SignMessage.
    pub fn sign_message(&self, session: u64, data: &[u8], output: &mut OperationOutput<'_>) -> Result<()> {
        let purpose = Purpose::MessageSign;
        let OperationContext::Transform(mut transform) =
            self.begin_message(session, purpose)?.start_signature()?
        else {
            return Err(Error::GeneralError);
        };
        let result = self.with_message_operation(session, purpose, |_| {
            let Some(destination) = output.reserve(transform.one_shot_length(data.len()))? else {
                return Ok(None);
            };
            transform.one_shot(data, destination).map(Some)
        })?;
        if let Some(written) = result {
            output.length = written;
            self.require_reauthentication(session)?;
        }
        Ok(())
    }

    /// Implements C_SignMessageNext. The caller passes `output` only with the last part.
    pub fn sign_next(
        &self,
        session: u64,
        data: &[u8],
        output: Option<&mut OperationOutput<'_>>,
    ) -> Result<()> {
        let last = output.is_some();
        let result = self.process_message_part(session, Purpose::MessageSign, last, |work, _| {
            let OperationContext::Transform(transform) = work else { return Err(Error::GeneralError) };
            let Some(output) = output else { return transform.update(data, &mut []).map(Some) };
            let Some(destination) = output.reserve(transform.finish_length())? else { return Ok(None) };
            transform.update(data, &mut [])?;
            output.length = transform.finish(destination)?;
            Ok(Some(0))
        })?;
        if last && result.is_some() { self.require_reauthentication(session) } else { Ok(()) }
    }

    /// Implements C_VerifyMessage.
    pub fn verify_message(&self, session: u64, data: &[u8], signature: &[u8]) -> Result<()> {
        let purpose = Purpose::MessageVerify;
        let OperationContext::Verifier(mut verifier) =
            self.begin_message(session, purpose)?.start_signature()?
        else {
            return Err(Error::GeneralError);
        };
        self.with_message_operation(session, purpose, |_| verifier.one_shot(data, signature))
    }

    /// Implements C_VerifyMessageNext. The caller passes `signature` only with the last part.
    pub fn verify_next(&self, session: u64, data: &[u8], signature: Option<&[u8]>) -> Result<()> {
        let last = signature.is_some();
        let result = self.process_message_part(session, Purpose::MessageVerify, last, |work, _| {
            let OperationContext::Verifier(verifier) = work else { return Err(Error::GeneralError) };
            verifier.update(data)?;
            signature.map_or(Ok(()), |signature| verifier.finish(signature)).map(Some)
        });
        result.map(drop)
    }
}

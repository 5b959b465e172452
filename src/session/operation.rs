//! The life cycle common to all cryptographic operations: init, single-part and multi-part calls, length queries,
//! too-small buffers, and completion (PKCS#11 3.2 §5.2, §5.8 to §5.14). `running` decides whether an operation
//! continues or ends.

use super::audited_signature::{AuditedSignature, is_audited_signature};
use super::key_check::{describe_key_use, key_requirements, look_up_key};
use super::library::Library;
use super::running::{
    ActiveOperation, KeyCacheLookup, KeyRevalidationMode, MessageOperation, NO_KEY_HANDLE, OperationContext,
    OperationOrigin, OperationOutput, SessionOperations, purpose_flag,
};
use super::{Purpose, parameter};
use cryptoki_sys::*;
use std::mem::take;
use std::sync::Arc;
use std::time::Instant;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_crypto::{Direction, Secret, random};
use strongroom_model::mechanism::{GcmParams, Key, Mechanism, Params, Transform};
use strongroom_model::object::rules;
use strongroom_model::token::Handle;
use strongroom_protocol::function::VERIFY_SIGNATURE;
use strongroom_protocol::response::OperationStatus;
use strongroom_token::audit::PendingAuditEntry;
use strongroom_token::{Guardable, OpeningGuard, Token};

/// Creates the cryptographic state for one kind of operation (`purpose`), such as signing. Returns `MechanismInvalid`
/// if the mechanism does not support that kind.
fn create_context(
    purpose: Purpose,
    mechanism: &Mechanism,
    params: Params,
    key: Arc<Key>,
) -> Result<OperationContext> {
    Ok(match purpose {
        Purpose::Encrypt => OperationContext::Transform(mechanism.cipher.ok_or(Error::MechanismInvalid)?(
            key,
            params,
            Direction::Encrypt,
        )?),
        Purpose::Decrypt => OperationContext::Transform(mechanism.cipher.ok_or(Error::MechanismInvalid)?(
            key,
            params,
            Direction::Decrypt,
        )?),
        Purpose::Sign | Purpose::SignRecover => {
            OperationContext::Transform(mechanism.sign.ok_or(Error::MechanismInvalid)?(key, params)?)
        }
        Purpose::Verify | Purpose::VerifySignature => {
            OperationContext::Verifier(mechanism.verify.ok_or(Error::MechanismInvalid)?(key, params)?)
        }
        Purpose::VerifyRecover => {
            OperationContext::Transform(mechanism.recover.ok_or(Error::MechanismInvalid)?(key, params)?)
        }
        Purpose::MessageEncrypt | Purpose::MessageDecrypt => {
            OperationContext::Messages(Box::new(MessageOperation::new(Params::None, key)))
        }
        // Create and discard a signer, so that an invalid mechanism parameter fails at C_MessageSignInit rather than at
        // the first message.
        Purpose::MessageSign => {
            mechanism.sign.ok_or(Error::MechanismInvalid)?(Arc::clone(&key), params.clone())?;
            OperationContext::Messages(Box::new(MessageOperation::new(params, key)))
        }
        Purpose::MessageVerify => {
            mechanism.verify.ok_or(Error::MechanismInvalid)?(Arc::clone(&key), params.clone())?;
            OperationContext::Messages(Box::new(MessageOperation::new(params, key)))
        }
        Purpose::Digest => return Err(Error::GeneralError),
    })
}

impl ActiveOperation {
    /// Creates an operation with a key obtained from [`strongroom_token::Token::key_for_use`].
    pub(crate) fn with_key(
        origin: OperationOrigin,
        params: Params,
        key: Arc<Key>,
    ) -> Result<ActiveOperation> {
        let (_, secret) = key_requirements(origin.purpose);
        let (awaits_login, private) = (secret && key.always_authenticate(), key.is_private());
        let (parameter, key_check) = (parameter::encode(&params), KeyRevalidationMode::of(&key));
        let mut operation = ActiveOperation::new(
            create_context(origin.purpose, origin.mechanism, params, Arc::clone(&key))?,
            origin,
        );
        (operation.awaits_login, operation.one_result) = (u64::from(awaits_login), awaits_login);
        (operation.key, operation.private) = (Some(key), private);
        (operation.parameter, operation.key_check) = (parameter, key_check);
        Ok(operation)
    }

    /// Ties a new operation to the opening of its closed key. A message-based operation does so for each message.
    #[cold]
    pub(crate) fn guarded_by(self, guard: OpeningGuard) -> ActiveOperation {
        let mut operation = self;
        operation.context = match operation.context {
            OperationContext::Transform(transform) => {
                OperationContext::Transform(transform.guarded_by(guard))
            }
            OperationContext::Verifier(verifier) => OperationContext::Verifier(verifier.guarded_by(guard)),
            messages @ OperationContext::Messages(_) => messages,
        };
        operation
    }

    /// Wraps a new signing operation in an [`AuditedSignature`], which writes the audit entry when the signature is
    /// finished.
    #[cold]
    pub(crate) fn with_audit_on_finish(
        mut self,
        token: &'static Token,
        audit_entry: PendingAuditEntry,
    ) -> Result<ActiveOperation> {
        let OperationContext::Transform(signer) = self.context else { return Err(Error::GeneralError) };
        self.context = OperationContext::Transform(AuditedSignature::wrap(
            signer,
            self.origin.mechanism,
            token,
            audit_entry,
        ));
        self.audits_at_end = true;
        Ok(self)
    }

    /// Creates a digest operation.
    pub(crate) fn new_digest(origin: OperationOrigin, params: Params) -> Result<ActiveOperation> {
        let parameter = parameter::encode(&params);
        let work =
            OperationContext::Transform(origin.mechanism.digest.ok_or(Error::MechanismInvalid)?(params)?);
        let mut operation = ActiveOperation::new(work, origin);
        operation.parameter = parameter;
        Ok(operation)
    }
}

/// Runs a transform's final call when the output buffer is smaller than the maximum possible result.
///
/// The exact length of a plaintext is known only after unpadding, so the result may still fit. It is computed in a
/// temporary buffer and then copied. If it does not fit, it is discarded and the caller can repeat the call.
///
/// This is not attempted for keys that need a login for each result (`one_result`), because repeated calls would reveal
/// the lengths of many plaintexts after a single login.
fn finish_into_short_buffer(
    transform: &mut dyn Transform,
    one_result: bool,
    max_length: usize,
    output: &mut OperationOutput<'_>,
    f: impl FnOnce(&mut dyn Transform, &mut [u8]) -> Result<usize>,
) -> Result<Option<()>> {
    let capacity = output.buffer.as_ref().map_or(0, |buffer| buffer.len());
    if one_result || capacity + transform.padding() < max_length {
        output.length = max_length;
        return Err(Error::BufferTooSmall);
    }
    heap::check_allocation(max_length)?;
    let mut result = Secret::zeroed(max_length);
    let length = f(transform, &mut result)?;
    let Some(destination) = output.reserve(length)? else { return Ok(None) };
    destination.copy_from_slice(&result[..length]);
    Ok(Some(()))
}

/// Runs a transform on its whole input, and ends the operation.
fn transform_single_part(
    operations: &mut SessionOperations,
    purpose: Purpose,
    input: &[u8],
    output: &mut OperationOutput<'_>,
) -> Result<()> {
    let outcome = operations.step(purpose, true, |operation| {
        operation.check_single_part()?;
        let one_result = operation.one_result;
        let transform = operation.transform()?;
        let max_length = transform.one_shot_length(input.len());
        if output.is_shorter_than(max_length) {
            let f = |transform: &mut dyn Transform, destination: &mut [u8]| {
                transform.one_shot(input, destination)
            };
            let outcome = finish_into_short_buffer(transform, one_result, max_length, output, f);
            if outcome == Err(Error::BufferTooSmall) {
                transform.rewind()?;
            }
            return outcome;
        }
        let Some(destination) = output.reserve(max_length)? else { return Ok(None) };
        output.length = transform.one_shot(input, destination)?;
        Ok(Some(()))
    });
    outcome.map(drop)
}

/// Replaces an all-zero AES-GCM IV in `params` with a random IV and returns it, if the token is configured with
/// `token_ivs`. Otherwise returns `None`.
pub(super) fn generate_token_iv(token: &Token, params: &mut Params) -> Result<Option<[u8; 12]>> {
    let Params::Gcm { iv, .. } = params else { return Ok(None) };
    if !iv.is_zero() || !token.config().token_ivs {
        return Ok(None);
    }
    let mut generated = [0; 12];
    random::fill(&mut generated)?;
    iv.set_generated(&generated);
    Ok(Some(generated))
}

fn supports_purpose(purpose: Purpose, mechanism: &Mechanism) -> bool {
    match purpose {
        Purpose::Encrypt | Purpose::Decrypt => mechanism.cipher.is_some(),
        Purpose::Digest => mechanism.digest.is_some(),
        Purpose::MessageEncrypt | Purpose::MessageDecrypt => mechanism.message.is_some(),
        Purpose::Sign | Purpose::MessageSign => mechanism.sign.is_some(),
        Purpose::Verify | Purpose::VerifySignature | Purpose::MessageVerify => mechanism.verify.is_some(),
        Purpose::SignRecover | Purpose::VerifyRecover => mechanism.recover.is_some(),
    }
}

impl Library {
    /// Replaces an AES-GCM IV of 12 zero bytes with a random IV and returns it, if the slot is configured with
    /// `token_ivs`. Returns `None` if the caller's IV is kept. The IV counts towards the key's nonce limit only when an
    /// operation starts with it.
    pub fn generate_iv(&self, session: u64, params: &mut Params) -> Result<Option<[u8; 12]>> {
        if !params.has_zero_iv() {
            return Ok(None);
        }
        generate_token_iv(&self.session(session)?.slot.token, params)
    }

    /// Returns what a length query of C_Sign would, but leaves the operation as it is.
    pub fn signature_length(&self, session: u64) -> Result<usize> {
        let mut state = self.lock_session_state(session)?;
        Ok(state.operations.active_operation(Purpose::Sign)?.transform()?.one_shot_length(0))
    }

    /// C_EncryptInit and the other init functions. `key` is `None` for digests. The content of `params` may be moved
    /// out.
    pub fn start(
        &self,
        session: u64,
        purpose: Purpose,
        mechanism: &'static Mechanism,
        params: &mut Params,
        key: Option<Handle>,
    ) -> Result<()> {
        let mut state = self.lock_session_state(session)?;
        let session = state.session()?;
        state.operations.check_can_start(purpose)?;
        if !supports_purpose(purpose, mechanism) {
            return Err(Error::MechanismInvalid);
        }
        let mut origin = OperationOrigin { purpose, mechanism, key: NO_KEY_HANDLE, generation: 0 };
        // If the session has this key cached, fetch it for the FIPS approval check on the next line. Uncached keys are
        // checked later, after their lookup.
        let last = key
            .filter(|_| session.tracks_fips_approval())
            .and_then(|key| state.operations.cached_key_for_handle(key));
        state.check_fips_approval(&describe_key_use(&origin, params).as_fips_service(last.as_deref()))?;
        if purpose == Purpose::Digest {
            if state.operations.restart_idle_operation(&origin, params) {
                return Ok(());
            }
            return state.operations.begin(ActiveOperation::new_digest(origin, take(params))?);
        }
        origin.key = key.ok_or(Error::KeyHandleInvalid)?;
        let token = &session.slot.token;
        let has_generated_iv = params.has_generated_iv();
        let count = |key: &Key| if has_generated_iv { key.count_nonce() } else { Ok(()) };
        let valid = |key: &Key, then| token.is_cached_key_valid(key, then) && count(key).is_ok();
        let (mut recorded, mut signature_audit_entry, mut opening_guard) = (None, None, None);
        let key = match state.operations.start_with_cached_key(&mut origin, params, valid) {
            KeyCacheLookup::Restarted => return Ok(()),
            KeyCacheLookup::Key(key) => {
                token.check_key_use(&key, &describe_key_use(&origin, params))?;
                key
            }
            KeyCacheLookup::Miss => {
                // Audit the key's use now, unless the operation is message-based: those write one audit entry per
                // message instead.
                let records = !purpose.is_message_based();
                loop {
                    // The login lock must be taken before the session lock (see `lock.rs`). The key lookup takes the
                    // login lock, so release the session lock first.
                    drop(state);
                    let key = look_up_key(&session, &mut origin, params, |key| {
                        opening_guard = key.opening_guard(mechanism)?;
                        if records && key.audits_use() {
                            if is_audited_signature(purpose, key) {
                                signature_audit_entry = Some(Box::new(key.audit_entry()));
                            } else if recorded.is_none() {
                                key.record_use()?;
                                recorded = Some(Instant::now());
                            }
                        }
                        Ok(Arc::clone(key.key_without_audit()))
                    })?;
                    state = session.state()?;
                    // Accept the key only if the token has not changed since the lookup; otherwise look it up again.
                    // The change may have been a logout, and an operation started now would outlive it.
                    if origin.generation == token.key_cache_generation() {
                        // A key that is audited, or has validity dates or approvers, is not cached; it is looked up
                        // and checked on every use.
                        if KeyRevalidationMode::of(&key) != KeyRevalidationMode::EachStep && !key.is_closed()
                        {
                            state.operations.cache_key(&origin, Arc::clone(&key));
                        }
                        state.check_fips_approval(
                            &describe_key_use(&origin, params).as_fips_service(Some(&key)),
                        )?;
                        count(&key)?;
                        break key;
                    }
                }
            }
        };
        let mut operation = ActiveOperation::with_key(origin, take(params), key)?;
        operation.last_audited = recorded;
        if let Some(guard) = opening_guard {
            operation = operation.guarded_by(*guard);
        }
        if let Some(audit_entry) = signature_audit_entry {
            return state.operations.begin(operation.with_audit_on_finish(token, *audit_entry)?);
        }
        state.operations.begin(operation)
    }

    /// The fast path of C_EncryptInit with CKM_AES_GCM: restarts the session's previous encryption if it used the same
    /// key. Returns false if it did not, in which case the caller must call [`Library::start`].
    #[inline(always)]
    pub fn restart_gcm_encryption<'a>(
        &self,
        session: u64,
        key: Handle,
        read_params: impl FnOnce() -> Result<GcmParams<'a>>,
    ) -> bool {
        let Ok(mut state) = self.lock_session_state(session) else { return false };
        let state = &mut *state;
        let Some(session) = &state.session else { return false };
        !session.tracks_fips_approval()
            && state.operations.restart_gcm_encryption(&session.slot.token, key, read_params)
    }

    /// Ends the active operation, if any. This is what an init function does when called with a NULL mechanism.
    pub fn stop(&self, session: u64, purpose: Purpose) -> Result<()> {
        self.lock_session_state(session)?.operations.end(purpose);
        Ok(())
    }

    /// Implements C_SessionCancel: ends the operations that the CKF_ flags in `flags` select.
    pub fn cancel(&self, session: u64, flags: u64) -> Result<()> {
        let mut state = self.lock_session_state(session)?;
        let flags =
            if flags & CKF_VERIFY != 0 { flags | VERIFY_SIGNATURE } else { flags & !VERIFY_SIGNATURE };
        state
            .operations
            .end_operations_matching(|operation| flags & purpose_flag(operation.origin.purpose) != 0);
        if flags & CKF_FIND_OBJECTS != 0 {
            state.search = None;
        }
        Ok(())
    }

    /// Returns which operations are active in a session, so that the service can report them to its client. A closed
    /// session has no active operations.
    pub fn operation_status(&self, session: u64) -> OperationStatus {
        self.lock_session_state(session).map(|mut state| state.operations.status()).unwrap_or_default()
    }

    /// Locks the session, revalidates the operation's key if necessary, and runs one step of the operation through
    /// `SessionOperations::step`.
    fn run_operation_step<T>(
        &self,
        session: u64,
        purpose: Purpose,
        ends: bool,
        step_fn: impl FnOnce(&mut ActiveOperation) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        self.lock_state_and_check_key(session, purpose)?.operations.step(purpose, ends, step_fn)
    }

    /// Implements the single-part functions C_Encrypt, C_Decrypt, C_Digest, C_Sign, C_SignRecover and C_VerifyRecover.
    /// `input` must not overlap the output buffer.
    #[inline(always)]
    pub fn run_single_part(
        &self,
        session: u64,
        purpose: Purpose,
        input: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<()> {
        let mut state = self.lock_state_and_check_key(session, purpose)?;
        if matches!(purpose, Purpose::Encrypt)
            && let Some(result) = state.operations.encrypt_with_gcm(input, output)
        {
            return result;
        }
        transform_single_part(&mut state.operations, purpose, input, output)
    }

    /// C_EncryptUpdate and the other update functions. C_DigestUpdate and C_SignUpdate produce no output.
    pub fn update(
        &self,
        session: u64,
        purpose: Purpose,
        input: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<()> {
        let has_no_output = matches!(purpose, Purpose::Digest | Purpose::Sign);
        let outcome = self.run_operation_step(session, purpose, false, |operation| {
            let transform = operation.transform()?;
            output.length = if has_no_output {
                transform.update(input, &mut [])?
            } else {
                let Some(destination) = output.reserve(transform.update_length(input.len()))? else {
                    return Ok(None);
                };
                transform.update(input, destination)?
            };
            operation.is_multi_part = true;
            Ok(Some(()))
        });
        outcome.map(drop)
    }

    /// Runs the first pass of a two-pass authenticated decryption. `part` is a piece of the ciphertext, or the final
    /// tag if `is_tag` is set. The second pass, through [`Library::update`], returns the plaintext. This verifies a
    /// long ciphertext before releasing plaintext, without buffering it.
    pub(crate) fn authenticate_part(&self, session: u64, part: &[u8], is_tag: bool) -> Result<()> {
        let outcome = self.run_operation_step(session, Purpose::Decrypt, false, |operation| {
            operation.is_multi_part = true;
            let transform = operation.transform()?;
            if is_tag { transform.verify_tag(part) } else { transform.authenticate_part(part) }.map(Some)
        });
        outcome.map(drop)
    }

    /// C_EncryptFinal and the other final functions.
    pub fn finish(&self, session: u64, purpose: Purpose, output: &mut OperationOutput<'_>) -> Result<()> {
        let outcome = self.run_operation_step(session, purpose, true, |operation| {
            let one_result = operation.one_result;
            let transform = operation.transform()?;
            let max_length = transform.finish_length();
            if output.is_shorter_than(max_length) {
                return finish_into_short_buffer(
                    transform,
                    one_result,
                    max_length,
                    output,
                    |transform, destination| transform.finish(destination),
                );
            }
            let Some(destination) = output.reserve(max_length)? else { return Ok(None) };
            output.length = transform.finish(destination)?;
            Ok(Some(()))
        });
        outcome.map(drop)
    }

    /// Implements C_DigestKey: adds the value of a secret key to the digest. Returns `KeyIndigestible` if the caller
    /// may not read that value.
    pub fn digest_key(&self, session: u64, key: Handle) -> Result<()> {
        let session = self.session(session)?;
        let login = session.slot.login.read();
        let mut state = session.state()?;
        state.operations.active_operation(Purpose::Digest)?;
        let key = session.slot.token.get_key_for_digest(session.access(&login), key)?;
        let key = key.record_use()?;
        let value = match strongroom_model::flows::value_to_digest_in_tests(key) {
            Some(value) => value,
            None => rules::read(key.object(), CKA_VALUE)?.to_c(),
        };
        state.operations.step(Purpose::Digest, false, |operation| {
            operation.is_multi_part = true;
            operation.transform()?.update(&value, &mut []).map(Some)
        })?;
        Ok(())
    }

    /// Implements C_Verify.
    pub fn verify(&self, session: u64, data: &[u8], signature: &[u8]) -> Result<()> {
        let outcome = self.run_operation_step(session, Purpose::Verify, true, |operation| {
            operation.check_single_part()?;
            operation.verifier()?.one_shot(data, signature).map(Some)
        });
        outcome.map(drop)
    }

    /// C_VerifySignatureInit: the signature is given before the data. See [`Self::start`] for the other arguments.
    pub fn start_verify_signature(
        &self,
        session: u64,
        mechanism: &'static Mechanism,
        params: &mut Params,
        key: Handle,
        signature: &[u8],
    ) -> Result<()> {
        self.start(session, Purpose::VerifySignature, mechanism, params, Some(key))?;
        self.lock_session_state(session)?.operations.active_operation(Purpose::VerifySignature)?.signature =
            signature.to_vec();
        Ok(())
    }

    /// Implements C_VerifySignature.
    pub fn verify_signature(&self, session: u64, data: &[u8]) -> Result<()> {
        let outcome = self.run_operation_step(session, Purpose::VerifySignature, true, |operation| {
            operation.check_single_part()?;
            let signature = std::mem::take(&mut operation.signature);
            operation.verifier()?.one_shot(data, &signature).map(Some)
        });
        outcome.map(drop)
    }

    /// Implements C_VerifySignatureFinal.
    pub fn verify_signature_final(&self, session: u64) -> Result<()> {
        let outcome = self.run_operation_step(session, Purpose::VerifySignature, true, |operation| {
            let signature = std::mem::take(&mut operation.signature);
            operation.verifier()?.finish(&signature).map(Some)
        });
        outcome.map(drop)
    }

    /// Implements C_VerifyUpdate and C_VerifySignatureUpdate.
    pub fn verify_update(&self, session: u64, purpose: Purpose, data: &[u8]) -> Result<()> {
        let outcome = self.run_operation_step(session, purpose, false, |operation| {
            operation.is_multi_part = true;
            operation.verifier()?.update(data).map(Some)
        });
        outcome.map(drop)
    }

    /// Implements C_VerifyFinal.
    pub fn verify_final(&self, session: u64, signature: &[u8]) -> Result<()> {
        let outcome = self.run_operation_step(session, Purpose::Verify, true, |operation| {
            operation.verifier()?.finish(signature).map(Some)
        });
        outcome.map(drop)
    }
}

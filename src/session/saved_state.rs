//! C_GetOperationState and C_SetOperationState (PKCS#11 3.2 §5.6). Operations that implement `Resumable` can be
//! saved: digests, HMAC, CMAC, and hash-then-sign mechanisms. All others return `StateUnsaveable`:
//!
//! | operation | reason |
//! |---|---|
//! | ECDSA, EdDSA and RSA without a hash, GMAC | they buffer their input, so the state would contain all of it |
//! | BLAKE2b, pure ML-DSA and its prehashes with SHAKE | the libraries do not expose their state |
//! | ciphers | restoring a state twice would reuse the key stream |
//! | triple-DES CMAC, signatures with recovery, message-based functions | not implemented |
//! | simultaneous signing and verification | C_SetOperationState takes only one key for both |
//! | any key with CKA_ALWAYS_AUTHENTICATE | one login allows one use; OpenSSL's provider then continues with the original |
//! | a key that is open for a number of uses, or for one digest | each restored copy would be another use |
//!
//! A saved state is encrypted and authenticated under a random per-process key, because a MAC's state leaks information
//! about its key, and states must not be forgeable. It is bound to its slot and to the period between C_Initialize and
//! C_Finalize. It can therefore be restored only on the same slot, in the same process or its forked children, until
//! C_Finalize. It contains no key: the caller passes the key again, and the session's login must still have access to
//! it. A handle can come to name another key, so the state also has its key's fingerprint.
//!
//! For each operation, the state holds the purpose, the multi-part flag, whether the signature is audited, the
//! mechanism and the key handle, followed by the length-prefixed fingerprint, parameter and mechanism state.

use super::Purpose;
use super::audited_signature::is_audited_signature;
use super::key_check::describe_key_use;
use super::library::Library;
use super::parameter;
use super::running::{ActiveOperation, NO_KEY_HANDLE, OperationOrigin, OperationOutput, SessionOperations};
use super::state::OpenSession;
use once_cell::sync::OnceCell;
use std::sync::Arc;
use std::time::Instant;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, random};
use strongroom_model::mechanism::{Key, find};
use strongroom_model::token::Handle;
use zeroize::Zeroizing;

/// The maximum length of the state that C_GetOperationState returns, in bytes.
pub const MAX_SAVED_STATE_LENGTH: u64 = 4096;

const NONCE_LENGTH: usize = 12;
const GCM_TAG_LENGTH: usize = 16;

/// The kinds of operation that C_GetOperationState can save, each with the byte that identifies it in the saved state.
const SAVEABLE_PURPOSES: [(u8, Purpose); 3] =
    [(1, Purpose::Digest), (2, Purpose::Sign), (3, Purpose::Verify)];

/// One operation, as parsed from the state that C_GetOperationState returned.
struct SavedOperation<'a> {
    purpose: Purpose,
    is_multi_part: bool,
    audits_at_end: bool,
    mechanism: u64,
    /// The key's handle, or [`NO_KEY_HANDLE`] for a digest.
    key: Handle,
    /// The key's [`fingerprint`].
    fingerprint: &'a [u8],
    parameter: &'a [u8],
    state: &'a [u8],
}

impl Library {
    /// C_GetOperationState. The operations stay active. Returns `OperationNotInitialized` if none is active, or
    /// `StateUnsaveable` if one cannot be saved.
    pub fn save_state(&self, session: u64, output: &mut OperationOutput<'_>) -> Result<()> {
        let session = self.session(session)?;
        let body = serialize_operations(&mut session.state()?.operations)?;
        if let Some(destination) = output.reserve(NONCE_LENGTH + body.len() + GCM_TAG_LENGTH)? {
            let (nonce, sealed) = destination.split_at_mut(NONCE_LENGTH);
            random::fill(nonce)?;
            state_encryption_key()?.seal(
                nonce,
                &self.state_associated_data(&session),
                GCM_TAG_LENGTH,
                &body,
                sealed,
            )?;
        }
        Ok(())
    }

    /// C_SetOperationState: replaces all of the session's operations with the saved ones. `bytes` is a copy that the
    /// caller cannot modify during the call. On error nothing changes. Errors are `SavedStateInvalid`, `KeyNeeded`,
    /// `KeyNotNeeded`, `KeyChanged`, or the reason why the key may not be used now.
    pub fn restore_state(
        &self,
        session: u64,
        bytes: &[u8],
        encryption_key: Handle,
        authentication_key: Handle,
    ) -> Result<()> {
        let session = self.session(session)?;
        let body = self.decrypt_state(&session, bytes)?;
        let saved = parse_saved_operations(&body).ok_or(Error::SavedStateInvalid)?;
        let key = saved.iter().map(|saved| saved.key).find(|key| *key != NO_KEY_HANDLE);
        match (key, authentication_key) {
            // No saved operation needs an encryption key, so reject one. Tolerate it if it equals the authentication
            // key, because some applications pass the same handle twice.
            _ if encryption_key != NO_KEY_HANDLE && encryption_key != authentication_key => {
                return Err(Error::KeyNotNeeded);
            }
            (None, NO_KEY_HANDLE) => {}
            (None, _) => return Err(Error::KeyNotNeeded),
            (Some(_), NO_KEY_HANDLE) => return Err(Error::KeyNeeded),
            (Some(key), provided) if key != provided => return Err(Error::KeyChanged),
            (Some(_), _) => {}
        }
        // Hold the login lock until all operations are restored, to prevent a concurrent logout.
        let login = session.slot.login.read();
        let token = &session.slot.token;
        let mut operations = Vec::new();
        for saved in &saved {
            let (mechanism, generation) = (find(saved.mechanism)?, token.key_cache_generation());
            let origin = OperationOrigin { purpose: saved.purpose, mechanism, key: saved.key, generation };
            let params = parameter::decode(saved.parameter).ok_or(Error::SavedStateInvalid)?;
            let wanted = describe_key_use(&origin, &params);
            let mut operation = if saved.key == NO_KEY_HANDLE {
                session.check_fips_approval(&wanted.as_fips_service(None))?;
                ActiveOperation::new_digest(origin, params)?
            } else {
                let key =
                    session.key_for_use(&login, saved.key, &wanted).map_err(|error| match error.code() {
                        // The handle was valid when the state was saved, so report that the key has changed.
                        Code::KeyHandleInvalid => error.recode(Code::KeyChanged),
                        _ => error,
                    })?;
                // A state from before the key was audited lacks the hash of the data for the entry.
                let lacks_hash = !saved.audits_at_end && is_audited_signature(saved.purpose, &key);
                if fingerprint(&key) != saved.fingerprint {
                    return Err(Error::KeyChanged);
                }
                let mut operation =
                    ActiveOperation::with_key(origin, params, Arc::clone(key.key_without_audit()))?;
                if let Some(guard) = key.opening_guard(mechanism)? {
                    operation = operation.guarded_by(*guard);
                }
                if lacks_hash || operation.resumable().is_none() {
                    return Err(Error::SavedStateInvalid);
                }
                if saved.audits_at_end {
                    operation.with_audit_on_finish(token, key.audit_entry())?
                } else {
                    operation.last_audited = key.record_use()?.audits_use().then(Instant::now);
                    operation
                }
            };
            operation.resumable().ok_or(Error::SavedStateInvalid)?.load(saved.state)?;
            operation.is_multi_part = saved.is_multi_part;
            operations.push(operation);
        }
        session.state()?.operations.restore(operations);
        Ok(())
    }

    fn decrypt_state(&self, session: &OpenSession, bytes: &[u8]) -> Result<Secret> {
        let (nonce, sealed) = bytes.split_at_checked(NONCE_LENGTH).ok_or(Error::SavedStateInvalid)?;
        let mut body =
            Secret::zeroed(sealed.len().checked_sub(GCM_TAG_LENGTH).ok_or(Error::SavedStateInvalid)?);
        state_encryption_key()?
            .open(nonce, &self.state_associated_data(session), GCM_TAG_LENGTH, sealed, &mut body)
            .map_err(|_| Error::SavedStateInvalid)?;
        Ok(body)
    }

    /// Returns the associated data that binds a saved state to its slot and to this period between C_Initialize and
    /// C_Finalize.
    fn state_associated_data(&self, session: &OpenSession) -> [u8; 24] {
        let [initialized, finalized] = self.lifetime_id();
        let mut index = [0; 24];
        for (destination, number) in
            index.as_chunks_mut::<8>().0.iter_mut().zip([initialized, finalized, session.slot.id])
        {
            destination.copy_from_slice(&number.to_le_bytes());
        }
        index
    }
}

/// Returns the random per-process key that encrypts saved states.
fn state_encryption_key() -> Result<&'static GcmKey> {
    static KEY: OnceCell<GcmKey> = OnceCell::new();
    KEY.get_or_try_init(|| GcmKey::new(&Secret::random(32)?))
}

/// Identifies a key in a saved state. The hash needs no secret key, because the state is encrypted.
fn fingerprint(key: &Key) -> Vec<u8> {
    key.object().fingerprint(b"saved state").to_vec()
}

/// Serialises the active operations, before encryption.
fn serialize_operations(operations: &mut SessionOperations) -> Result<Zeroizing<Vec<u8>>> {
    if operations.active_operations().next().is_none() {
        return Err(Error::OperationNotInitialized);
    }
    // C_SetOperationState accepts only one authentication key, so it could not restore both a signature and a
    // verification.
    if operations.is_running(Purpose::Sign) && operations.is_running(Purpose::Verify) {
        return Err(Error::StateUnsaveable);
    }
    let mut body = Zeroizing::new(Vec::with_capacity(MAX_SAVED_STATE_LENGTH as usize));
    for operation in operations.active_operations() {
        if operation.one_result {
            return Err(Error::StateUnsaveable);
        }
        let OperationOrigin { purpose, mechanism, key, .. } = operation.origin;
        let named = SAVEABLE_PURPOSES.iter().find(|(_, known)| *known == purpose);
        let (number, _) = named.ok_or(Error::StateUnsaveable)?;
        let parameter = operation.parameter.clone().ok_or(Error::StateUnsaveable)?;
        let state = operation.resumable().ok_or(Error::StateUnsaveable)?.save()?;
        body.extend_from_slice(&[
            *number,
            u8::from(operation.is_multi_part),
            u8::from(operation.audits_at_end),
        ]);
        body.extend_from_slice(&mechanism.id.to_le_bytes());
        body.extend_from_slice(&key.to_le_bytes());
        let fingerprint = operation.key.as_deref().map(fingerprint).unwrap_or_default();
        for part in [&fingerprint[..], &parameter, &state] {
            body.extend_from_slice(&(part.len() as u64).to_le_bytes());
            body.extend_from_slice(part);
        }
    }
    Ok(body)
}

/// Parses the output of [`serialize_operations`].
fn parse_saved_operations(body: &[u8]) -> Option<Vec<SavedOperation<'_>>> {
    fn read_u64(rest: &mut &[u8]) -> Option<u64> {
        let (number, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(u64::from_le_bytes(*number))
    }
    fn read_length_prefixed<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = usize::try_from(read_u64(rest)?).ok()?;
        let (field, after) = rest.split_at_checked(length)?;
        *rest = after;
        Some(field)
    }
    let mut rest = body;
    let mut operations = Vec::new();
    while let [purpose_code, is_multi_part, audits_at_end, after @ ..] = rest {
        rest = after;
        let (_, purpose) = SAVEABLE_PURPOSES.iter().find(|(code, _)| code == purpose_code)?;
        let (mechanism, key) = (read_u64(&mut rest)?, read_u64(&mut rest)?);
        let fingerprint = read_length_prefixed(&mut rest)?;
        let (parameter, state) = (read_length_prefixed(&mut rest)?, read_length_prefixed(&mut rest)?);
        operations.push(SavedOperation {
            purpose: *purpose,
            is_multi_part: *is_multi_part == 1,
            audits_at_end: *audits_at_end == 1,
            mechanism,
            key,
            fingerprint,
            parameter,
            state,
        });
    }
    rest.is_empty().then_some(operations)
}

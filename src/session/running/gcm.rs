//! The fast path for a session that encrypts one message after another with AES-GCM and the same key.
//!
//! A processor with VAES encrypts 1 KiB in 200 ns. The general path would add 140 ns: it copies the parameters twice,
//! and passes through a dozen functions. The two functions here make the same checks, and are inlined into
//! C_EncryptInit and C_Encrypt. They decline every unusual call, and leave it to the general path.

use super::{ActiveOperation, OperationContext, OperationOutput, OperationPhase, Purpose, SessionOperations};
use cryptoki_sys::CKM_AES_GCM;
use strongroom_base::error::Result;
use strongroom_model::mechanism::{GcmEncryption, GcmParams, Transform};
use strongroom_model::token::Handle;
use strongroom_token::Token;

impl OperationContext {
    #[inline(always)]
    fn as_gcm_encryption(&mut self) -> Option<&mut GcmEncryption> {
        let OperationContext::Transform(transform) = self else { return None };
        transform.as_gcm_encryption()
    }
}

impl SessionOperations {
    /// Restarts a finished CKM_AES_GCM encryption with the same key, as [`Self::start_with_cached_key`] would. Returns
    /// whether it did.
    #[inline(always)]
    pub(crate) fn restart_gcm_encryption<'a>(
        &mut self,
        token: &Token,
        key: Handle,
        read_params: impl FnOnce() -> Result<GcmParams<'a>>,
    ) -> bool {
        let Some(cached) = &self.cached_key else { return false };
        let Some(Some(idle)) = self.by_purpose.get_mut(Purpose::Encrypt as usize) else { return false };
        let is_reusable = cached.handle == key
            && idle.phase == OperationPhase::Idle
            && idle.origin.mechanism.id == CKM_AES_GCM
            && cached.allows_reuse_of(&idle.origin)
            && token.is_cached_key_valid(&cached.key, cached.generation);
        if !is_reusable {
            return false;
        }
        let Some(gcm) = idle.context.as_gcm_encryption() else { return false };
        let Ok(params) = read_params() else { return false };
        if !gcm.begin_message(params) {
            return false;
        }
        (idle.phase, idle.is_multi_part) = (OperationPhase::Active, false);
        true
    }

    /// Encrypts a whole message and ends the operation, as [`Self::step`] would. Returns `None` unless an AES-GCM
    /// encryption is ready for it and the output fits. The caller must have checked the operation's key.
    #[inline(always)]
    pub(crate) fn encrypt_with_gcm(
        &mut self,
        input: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Option<Result<()>> {
        let entry = self.by_purpose.get_mut(Purpose::Encrypt as usize)?;
        let Some(ActiveOperation { context, origin, phase, is_multi_part: false, awaits_login: 0, .. }) =
            entry
        else {
            return None;
        };
        let (OperationPhase::Active, Some(buffer)) = (*phase, &mut output.buffer) else { return None };
        let gcm = context.as_gcm_encryption()?;
        output.length = gcm.one_shot_length(input.len());
        if buffer.len() < output.length {
            return None;
        }
        *phase = OperationPhase::InStep;
        if let Err(error) = gcm.one_shot(input, buffer) {
            self.end(Purpose::Encrypt);
            return Some(Err(error));
        }
        match &self.cached_key {
            Some(cached) if cached.allows_reuse_of(origin) && gcm.clear() => *phase = OperationPhase::Idle,
            _ => self.end(Purpose::Encrypt),
        }
        Some(Ok(()))
    }
}

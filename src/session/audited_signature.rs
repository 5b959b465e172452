//! Signatures with private keys whose use is audited (CKA_STRONGROOM_AUDIT_USE). The audit entry identifies the signed
//! data and the signature, so it is written at the end of the operation. The signature is released only once the entry is
//! on disk.
//!
//! All other uses are audited when they begin, without a hash. That includes MACs, whose input is often a secret that
//! could be guessed from its hash, such as a password or card number.

use super::Purpose;
use cryptoki_sys::CKO_PRIVATE_KEY;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::Secret;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_crypto::resumable::Resumable;
use strongroom_model::audit::{SignatureWindow, details};
use strongroom_model::mechanism::{Key, Mechanism, Transform, prehashed};
use strongroom_token::Token;
use strongroom_token::audit::PendingAuditEntry;
use zeroize::Zeroizing;

/// Returns whether the operation is a signature with a private key whose use is audited. Such a signature must go
/// through [`AuditedSignature`].
pub(super) fn is_audited_signature(purpose: Purpose, key: &Key) -> bool {
    key.audits_use()
        && key.class() == CKO_PRIVATE_KEY
        && matches!(purpose, Purpose::Sign | Purpose::SignRecover | Purpose::MessageSign)
}

/// A signing operation that also writes an audit entry with a hash of the signed data. A length query does not finish
/// the operation, and so writes no entry.
pub(super) struct AuditedSignature {
    signer: Box<dyn Transform>,
    mechanism: &'static Mechanism,
    token: &'static Token,
    audit_entry: PendingAuditEntry,
    input_hash: HashContext,
    /// A copy of the data to sign, for auditing a digest that the caller computed. It becomes `None` once the data is
    /// too long to be a digest.
    short_input: Option<Zeroizing<Vec<u8>>>,
}

impl AuditedSignature {
    /// Wraps `signer` so that `audit_entry` is written when the signature is complete. The entry comes from
    /// [`strongroom_token::UsableKey::audit_entry`].
    pub(crate) fn wrap(
        signer: Box<dyn Transform>,
        mechanism: &'static Mechanism,
        token: &'static Token,
        audit_entry: PendingAuditEntry,
    ) -> Box<dyn Transform> {
        let (input_hash, short_input) = (HashContext::new(Hash::Sha256), Some(Zeroizing::default()));
        Box::new(AuditedSignature { signer, mechanism, token, audit_entry, input_hash, short_input })
    }

    fn hash_input(&mut self, input: &[u8]) {
        self.input_hash.update(input);
        match &mut self.short_input {
            Some(kept) if kept.len() + input.len() <= prehashed::MAX_PREHASHED_INPUT_LENGTH => {
                kept.extend_from_slice(input)
            }
            _ => self.short_input = None,
        }
    }

    /// Writes the audit entry, and only then copies the signature to the caller's buffer. Returns the signature's
    /// length.
    fn audit_and_release_signature(&mut self, signature: &[u8], out: &mut [u8]) -> Result<usize> {
        let mut input_hash = [0; 32];
        self.input_hash.finish(&mut input_hash);
        let mut audit_entry = self.audit_entry.clone().detail(details::DATA_HASH, hex(&input_hash));
        if let Some(digest) =
            self.short_input.as_ref().and_then(|input| prehashed::extract_digest(self.mechanism, input))
        {
            audit_entry = audit_entry.detail(details::DIGEST, hex(digest));
        }
        for (name, value) in
            SignatureWindow::of(self.mechanism, signature).into_iter().flat_map(SignatureWindow::to_details)
        {
            audit_entry = audit_entry.detail(name, value);
        }
        self.token.record_audit_entry(audit_entry)?;
        out[..signature.len()].copy_from_slice(signature);
        Ok(signature.len())
    }
}

impl Transform for AuditedSignature {
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.hash_input(input);
        self.signer.update(input, out)
    }

    fn finish_length(&self) -> usize {
        self.signer.finish_length()
    }

    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let mut signature = Secret::zeroed(out.len());
        let length = self.signer.finish(&mut signature)?;
        self.audit_and_release_signature(&signature[..length], out)
    }

    fn one_shot_length(&self, input: usize) -> usize {
        self.signer.one_shot_length(input)
    }

    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.hash_input(input);
        let mut signature = Secret::zeroed(out.len());
        let length = self.signer.one_shot(input, &mut signature)?;
        self.audit_and_release_signature(&signature[..length], out)
    }

    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.signer.resumable()?;
        Some(self)
    }
}

/// Saves and restores an audited signature for C_GetOperationState and C_SetOperationState. The saved bytes are the
/// length-prefixed state of the audit hash, followed by the signer's state.
impl Resumable for AuditedSignature {
    fn save(&mut self) -> Result<Zeroizing<Vec<u8>>> {
        let hash_state = self.input_hash.save()?;
        let signer = self.signer.resumable().ok_or(Error::StateUnsaveable)?.save()?;
        Ok(Zeroizing::new([&hash_state.len().to_le_bytes()[..], &hash_state, &signer].concat()))
    }

    fn load(&mut self, saved: &[u8]) -> Result<()> {
        let (length, states) = saved.split_first_chunk().ok_or(Error::SavedStateInvalid)?;
        let (hash_state, signer) =
            states.split_at_checked(usize::from_le_bytes(*length)).ok_or(Error::SavedStateInvalid)?;
        self.input_hash.load(hash_state)?;
        self.signer.resumable().ok_or(Error::SavedStateInvalid)?.load(signer)
    }
}

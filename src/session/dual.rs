//! Dual-function operations (PKCS#11 3.2 §5.17): a cipher combined with a digest or signature over the plaintext.
//!
//! The cipher runs first, and the other operation receives only the plaintext that the cipher has processed. A length
//! query, a too-small buffer or a cipher error therefore leaves the other operation unchanged. If the other operation
//! then fails, both end, because the cipher has already advanced. Some decryptions hold back plaintext (for padding, or
//! a tag to verify): C_DecryptFinal returns it, and the caller passes it to the other operation, as the standard
//! specifies.

use super::Purpose;
use super::library::Library;
use super::running::{OperationOutput, SessionOperations};
use strongroom_base::error::{Error, Result};

/// Feeds plaintext to the second half of a dual-function operation: the digest, signature or verification that runs
/// alongside the cipher.
fn update_paired_operation(
    operations: &mut SessionOperations,
    companion: Purpose,
    plain: &[u8],
) -> Result<()> {
    let result = operations.step(companion, false, |operation| {
        operation.is_multi_part = true;
        match companion {
            Purpose::Verify => operation.verifier()?.update(plain)?,
            _ => drop(operation.transform()?.update(plain, &mut [])?),
        }
        Ok(Some(()))
    });
    result.map(drop)
}

impl Library {
    /// Runs a dual-function update. `cipher` is [`Purpose::Encrypt`] or [`Purpose::Decrypt`]. `companion` is
    /// [`Purpose::Digest`] or [`Purpose::Sign`] for C_DigestEncryptUpdate and C_SignEncryptUpdate, and
    /// [`Purpose::Digest`] or [`Purpose::Verify`] for C_DecryptDigestUpdate and C_DecryptVerifyUpdate. Returns
    /// `OperationNotInitialized` unless both are active.
    pub fn dual_update(
        &self,
        session: u64,
        cipher: Purpose,
        companion: Purpose,
        input: &[u8],
        output: &mut OperationOutput<'_>,
    ) -> Result<()> {
        // Check that the keys of both operations are still usable before either operation processes any data.
        drop(self.lock_state_and_check_key(session, cipher)?);
        let mut state = self.lock_state_and_check_key(session, companion).inspect_err(|_| {
            let _ = self.stop(session, cipher);
        })?;
        let operations = &mut state.operations;
        if let Err(error) = operations.active_operation(companion) {
            if error == Error::UserNotLoggedIn {
                operations.reject_until_login(companion);
                operations.make_replaceable(cipher);
            }
            return Err(error);
        }
        let written = operations.step(cipher, false, |operation| {
            let transform = operation.transform()?;
            let Some(destination) = output.reserve(transform.update_length(input.len()))? else {
                return Ok(None);
            };
            let written = transform.update(input, destination)?;
            operation.is_multi_part = true;
            Ok(Some(written))
        })?;
        let Some(written) = written else { return Ok(()) };
        output.length = written;
        let plain = match (cipher, &output.buffer) {
            (Purpose::Encrypt, _) => input,
            (_, Some(buffer)) => buffer.get(..written).ok_or(Error::GeneralError)?,
            (_, None) => &[],
        };
        update_paired_operation(operations, companion, plain).inspect_err(|_| {
            operations.end(cipher);
        })
    }
}

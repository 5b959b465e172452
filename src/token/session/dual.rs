//! Two operations of one session on the same bytes (PKCS#11 3.2 §5.17): a cipher and, beside it, a digest or a
//! signature of the plaintext.
//!
//! The cipher goes first. The other operation gets only the plaintext that the cipher has processed, so a length
//! query, a buffer that is too small and a cipher that fails leave it as it was. If the other operation fails after
//! that, both end, because the cipher has already advanced. Some decryptions hold plaintext back (padding, or a tag
//! to verify): C_DecryptFinal returns it, and the caller passes it on to the other operation, as the standard says.

use super::Purpose;
use super::library::Library;
use super::running::{Operations, Output};
use strongroom_base::error::{Error, Result};

/// Gives the other operation its part of the plaintext.
fn absorb(operations: &mut Operations, beside: Purpose, plain: &[u8]) -> Result<()> {
    let done = operations.step(beside, false, |operation| {
        operation.in_parts = true;
        match beside {
            Purpose::Verify => operation.verifier()?.update(plain)?,
            _ => drop(operation.transform()?.update(plain, &mut [])?),
        }
        Ok(Some(()))
    });
    done.map(drop)
}

impl Library {
    /// `cipher` is [`Purpose::Encrypt`] or [`Purpose::Decrypt`]. `beside` is [`Purpose::Digest`] or
    /// [`Purpose::Sign`] for C_DigestEncryptUpdate and C_SignEncryptUpdate, and [`Purpose::Digest`] or
    /// [`Purpose::Verify`] for C_DecryptDigestUpdate and C_DecryptVerifyUpdate. `OperationNotInitialized` unless
    /// both run.
    pub fn update_both(
        &self,
        session: u64,
        cipher: Purpose,
        beside: Purpose,
        input: &[u8],
        output: &mut Output<'_>,
    ) -> Result<()> {
        // Both keys are asked for before the first step.
        drop(self.state_for(session, cipher)?);
        let mut state = self.state_for(session, beside).inspect_err(|_| {
            let _ = self.stop(session, cipher);
        })?;
        let operations = &mut state.operations;
        if let Err(error) = operations.running(beside) {
            if error == Error::UserNotLoggedIn {
                operations.refuse(beside);
                operations.give_way(cipher);
            }
            return Err(error);
        }
        let written = operations.step(cipher, false, |operation| {
            let transform = operation.transform()?;
            let Some(room) = output.room(transform.update_length(input.len()))? else { return Ok(None) };
            let written = transform.update(input, room)?;
            operation.in_parts = true;
            Ok(Some(written))
        })?;
        let Some(written) = written else { return Ok(()) };
        output.length = written;
        let plain = match (cipher, &output.buffer) {
            (Purpose::Encrypt, _) => input,
            (_, Some(buffer)) => buffer.get(..written).ok_or(Error::GeneralError)?,
            (_, None) => &[],
        };
        absorb(operations, beside, plain).inspect_err(|_| {
            operations.end(cipher);
        })
    }
}

//! The functions that encrypt, decrypt, digest, sign and verify, including those with recovery and the dual-function
//! ones (PKCS#11 3.2 §5.8 to §5.17). They are thin wrappers: `session` implements the life cycle of all operations.

use super::memory::{bytes, read, with_output};
use super::params::{borrow_gcm_params, declare_iv_output, read_mechanism_into, write_iv};
use super::{c_functions, calls_are_intercepted};
use cryptoki_sys::*;
use std::ptr::null;
use strongroom_base::error::{Error, Result};
use strongroom_model::Purpose;
use strongroom_model::mechanism::Params;
use strongroom_session::{Library, OperationOutput};

/// Implements the `C_…Init` functions. A NULL mechanism cancels the active operation (since PKCS#11 3.0).
#[inline(never)]
pub(super) unsafe fn start(
    library: &Library,
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    c_mechanism: *const CK_MECHANISM,
    key: Option<CK_OBJECT_HANDLE>,
) -> Result<()> {
    if c_mechanism.is_null() {
        return library.stop(session, purpose);
    }
    let mut params = Params::None;
    // SAFETY: this is the caller's CK_MECHANISM pointer.
    let row = unsafe { read_mechanism_into(&mut params, c_mechanism)? };
    let generated_iv = match key {
        Some(_) if purpose == Purpose::Encrypt => {
            // SAFETY: this is the caller's CK_MECHANISM pointer, which was read above.
            unsafe { declare_iv_output(c_mechanism, &params)? };
            library.generate_iv(session, &mut params)?
        }
        _ => None,
    };
    library.start(session, purpose, row, &mut params, key)?;
    // SAFETY: this is the caller's CK_MECHANISM pointer, whose IV buffer has the length of the generated IV.
    generated_iv.map_or(Ok(()), |iv| unsafe { write_iv(c_mechanism, &iv) })
}

/// Adds input to a digest or a signature, which produces no output.
fn absorb(library: &Library, session: CK_SESSION_HANDLE, purpose: Purpose, part: &[u8]) -> Result<()> {
    library.update(session, purpose, part, &mut OperationOutput { buffer: None, length: 0 })
}

/// Runs `f`, the body of one call within the active operations `purposes`. If it fails with `ArgumentsBad` (an invalid
/// pointer), terminates those operations.
///
/// PKCS#11 requires every error except CKR_BUFFER_TOO_SMALL to terminate an operation. The session layer does so for
/// other errors, but a call with an invalid pointer never reaches it.
#[inline(always)]
fn run_operation_step(
    library: &Library,
    session: CK_SESSION_HANDLE,
    purposes: &[Purpose],
    f: impl FnOnce() -> Result<()>,
) -> Result<()> {
    f().inspect_err(|error| {
        if *error == Error::ArgumentsBad {
            for purpose in purposes {
                // Ignore the result: stopping fails only if the session is closed, and then no operation is left to
                // stop.
                let _ = library.stop(session, *purpose);
            }
        }
    })
}

/// Defines the `C_…Init` functions that take a mechanism and a key. Each input row gives the kind of operation (a
/// `Purpose`) and the C function's name.
macro_rules! inits {
    ($($purpose:ident $name:ident;)*) => {
        c_functions! {$(
            fn $name(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
                start(library, hSession, Purpose::$purpose, pMechanism, Some(hKey))
            }
        )*}
    };
}

/// Defines the C functions that take input bytes and return output bytes, in single-part or multi-part form.
macro_rules! transforms {
    ($($purpose:ident $name:ident $call:ident;)*) => {
        c_functions! {$(
            fn $name(
                hSession: CK_SESSION_HANDLE,
                pData: *mut CK_BYTE,
                ulDataLen: CK_ULONG,
                pResult: *mut CK_BYTE,
                pulResultLen: *mut CK_ULONG,
            ) |library| {
                run_operation_step(library, hSession, &[Purpose::$purpose], || {
                    with_output((pData, ulDataLen), pResult, pulResultLen, #[inline(always)] move |data, output| {
                        library.$call(hSession, Purpose::$purpose, data, output)
                    })
                })
            }
        )*}
    };
}

macro_rules! absorbers {
    ($($purpose:ident $name:ident;)*) => {
        c_functions! {$(
            fn $name(hSession: CK_SESSION_HANDLE, pPart: *mut CK_BYTE, ulPartLen: CK_ULONG) |library| {
                run_operation_step(library, hSession, &[Purpose::$purpose], || {
                    absorb(library, hSession, Purpose::$purpose, bytes(pPart, ulPartLen)?)
                })
            }
        )*}
    };
}

macro_rules! finals {
    ($($purpose:ident $name:ident;)*) => {
        c_functions! {$(
            fn $name(hSession: CK_SESSION_HANDLE, pResult: *mut CK_BYTE, pulResultLen: *mut CK_ULONG) |library| {
                run_operation_step(library, hSession, &[Purpose::$purpose], || {
                    with_output((null(), 0), pResult, pulResultLen, |_, output| {
                        library.finish(hSession, Purpose::$purpose, output)
                    })
                })
            }
        )*}
    };
}

c_functions! {
    fn C_EncryptInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
        if !calls_are_intercepted()
            && let Ok(CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter, ulParameterLen }) = read(pMechanism)
            && library.restart_gcm_encryption(hSession, hKey, #[inline(always)] move || {
                borrow_gcm_params(pParameter.cast(), ulParameterLen)
            })
        {
            return Ok(());
        }
        start(library, hSession, Purpose::Encrypt, pMechanism, Some(hKey))
    }
}

inits! {
    Decrypt C_DecryptInit;
    Sign C_SignInit;
    SignRecover C_SignRecoverInit;
    Verify C_VerifyInit;
    VerifyRecover C_VerifyRecoverInit;
}

transforms! {
    Encrypt C_Encrypt run_single_part;
    Encrypt C_EncryptUpdate update;
    Decrypt C_Decrypt run_single_part;
    Decrypt C_DecryptUpdate update;
    Digest C_Digest run_single_part;
    Sign C_Sign run_single_part;
    SignRecover C_SignRecover run_single_part;
}

absorbers! {
    Digest C_DigestUpdate;
    Sign C_SignUpdate;
}

/// Defines the dual-function calls, which combine a cipher with a second operation on the plaintext.
macro_rules! duals {
    ($($cipher:ident $beside:ident $name:ident;)*) => {
        c_functions! {$(
            fn $name(
                hSession: CK_SESSION_HANDLE,
                pPart: *mut CK_BYTE,
                ulPartLen: CK_ULONG,
                pResult: *mut CK_BYTE,
                pulResultLen: *mut CK_ULONG,
            ) |library| {
                super::drop_in::refuse_as_softhsm2_does("combine two operations in one call")?;
                run_operation_step(library, hSession, &[Purpose::$cipher, Purpose::$beside], || {
                    with_output((pPart, ulPartLen), pResult, pulResultLen, |part, output| {
                        library.dual_update(hSession, Purpose::$cipher, Purpose::$beside, part, output)
                    })
                })
            }
        )*}
    };
}

duals! {
    Encrypt Digest C_DigestEncryptUpdate;
    Decrypt Digest C_DecryptDigestUpdate;
    Encrypt Sign C_SignEncryptUpdate;
    Decrypt Verify C_DecryptVerifyUpdate;
}

finals! {
    Encrypt C_EncryptFinal;
    Decrypt C_DecryptFinal;
    Digest C_DigestFinal;
    Sign C_SignFinal;
}

c_functions! {
    fn C_DigestInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM) |library| {
        start(library, hSession, Purpose::Digest, pMechanism, None)
    }

    fn C_DigestKey(hSession: CK_SESSION_HANDLE, hKey: CK_OBJECT_HANDLE) |library| {
        library.digest_key(hSession, hKey)
    }

    fn C_Verify(
        hSession: CK_SESSION_HANDLE,
        pData: *mut CK_BYTE,
        ulDataLen: CK_ULONG,
        pSignature: *mut CK_BYTE,
        ulSignatureLen: CK_ULONG,
    ) |library| {
        run_operation_step(library, hSession, &[Purpose::Verify], || {
            library.verify(hSession, bytes(pData, ulDataLen)?, bytes(pSignature, ulSignatureLen)?)
        })
    }

    fn C_VerifyUpdate(hSession: CK_SESSION_HANDLE, pPart: *mut CK_BYTE, ulPartLen: CK_ULONG) |library| {
        run_operation_step(library, hSession, &[Purpose::Verify], || {
            library.verify_update(hSession, Purpose::Verify, bytes(pPart, ulPartLen)?)
        })
    }

    fn C_VerifySignatureInit(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hKey: CK_OBJECT_HANDLE,
        pSignature: *mut CK_BYTE,
        ulSignatureLen: CK_ULONG,
    ) |library| {
        if pMechanism.is_null() {
            return library.stop(hSession, Purpose::VerifySignature);
        }
        if pSignature.is_null() {
            return Err(Error::ArgumentsBad);
        }
        let mut params = Params::None;
        let row = read_mechanism_into(&mut params, pMechanism)?;
        library.start_verify_signature(hSession, row, &mut params, hKey, bytes(pSignature, ulSignatureLen)?)
    }

    fn C_VerifySignature(hSession: CK_SESSION_HANDLE, pData: *mut CK_BYTE, ulDataLen: CK_ULONG) |library| {
        run_operation_step(library, hSession, &[Purpose::VerifySignature], || {
            library.verify_signature(hSession, bytes(pData, ulDataLen)?)
        })
    }

    fn C_VerifySignatureUpdate(hSession: CK_SESSION_HANDLE, pPart: *mut CK_BYTE, ulPartLen: CK_ULONG) |library| {
        run_operation_step(library, hSession, &[Purpose::VerifySignature], || {
            library.verify_update(hSession, Purpose::VerifySignature, bytes(pPart, ulPartLen)?)
        })
    }

    fn C_VerifySignatureFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.verify_signature_final(hSession)
    }

    fn C_VerifyFinal(hSession: CK_SESSION_HANDLE, pSignature: *mut CK_BYTE, ulSignatureLen: CK_ULONG) |library| {
        run_operation_step(library, hSession, &[Purpose::Verify], || {
            if pSignature.is_null() {
                return Err(Error::ArgumentsBad);
            }
            library.verify_final(hSession, bytes(pSignature, ulSignatureLen)?)
        })
    }

    fn C_VerifyRecover(
        hSession: CK_SESSION_HANDLE,
        pSignature: *mut CK_BYTE,
        ulSignatureLen: CK_ULONG,
        pData: *mut CK_BYTE,
        pulDataLen: *mut CK_ULONG,
    ) |library| {
        run_operation_step(library, hSession, &[Purpose::VerifyRecover], || {
            with_output((pSignature, ulSignatureLen), pData, pulDataLen, |signature, output| {
                library.run_single_part(hSession, Purpose::VerifyRecover, signature, output)
            })
        })
    }
}

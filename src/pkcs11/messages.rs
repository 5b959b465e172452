//! Message-based encryption, decryption, signing and verification (PKCS#11 3.2 §5.9, §5.11, §5.14, §5.16). No signature
//! mechanism takes a per-message parameter, so the signing and verification functions ignore `pParameter` and
//! `ulParameterLen`.

use super::c_functions;
use super::memory::{bytes, with_output};
use super::params::{read_message_params, write_nonce_and_tag};
use super::remote::is_recording;
use cryptoki_sys::*;
use std::os::raw::c_void;
use strongroom_base::error::{Error, Result};
use strongroom_model::Purpose;
use strongroom_model::mechanism::{MessageParams, MessageParamsType, Params};
use strongroom_session::Library;

/// Implements C_MessageEncryptInit and C_MessageDecryptInit. The mechanism parameter is ignored, because each message
/// has its own parameter; callers pass either the first message's parameter or none. Message-based signing is
/// initialised like ordinary signing instead.
unsafe fn start_message_cipher(
    library: &Library,
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    c_mechanism: *const CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> Result<()> {
    if c_mechanism.is_null() {
        return library.stop(session, purpose);
    }
    // SAFETY: this is the caller's CK_MECHANISM pointer, which is not NULL.
    let c_mechanism = unsafe { super::memory::read(c_mechanism)? };
    let row = strongroom_model::mechanism::find(c_mechanism.mechanism)?;
    library.start(session, purpose, row, &mut Params::None, Some(key))
}

/// Infers the structure type of a per-message parameter from its size. This is needed for a remote session, because the
/// client does not know the session's mechanism.
fn infer_message_params_type_from_size(length: CK_ULONG) -> Result<MessageParamsType> {
    const GCM_PARAMS_SIZE: usize = size_of::<CK_GCM_MESSAGE_PARAMS>();
    const CCM_PARAMS_SIZE: usize = size_of::<CK_CCM_MESSAGE_PARAMS>();
    const CHACHA20_PARAMS_SIZE: usize = size_of::<CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS>();
    match length as usize {
        GCM_PARAMS_SIZE => Ok(MessageParamsType::Gcm),
        CCM_PARAMS_SIZE => Ok(MessageParamsType::Ccm),
        CHACHA20_PARAMS_SIZE => Ok(MessageParamsType::ChaCha20Poly1305),
        _ => Err(Error::MechanismParamInvalid),
    }
}

unsafe fn read_session_message_params(
    library: &Library,
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    parameter: *const c_void,
    length: CK_ULONG,
) -> Result<MessageParams> {
    let shape = if is_recording() {
        infer_message_params_type_from_size(length)?
    } else {
        library.message_parameter_layout(session, purpose)?
    };
    // SAFETY: the caller guarantees that `parameter` is valid for `length` bytes.
    unsafe { read_message_params(shape, parameter.cast(), length, purpose == Purpose::MessageEncrypt) }
}

/// Runs `f`, the body of a call such as C_EncryptMessageNext. If it fails with `ArgumentsBad` (an invalid pointer),
/// aborts the current message, as the session does for every other error.
fn run_message_step(
    library: &Library,
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    f: impl FnOnce() -> Result<()>,
) -> Result<()> {
    f().inspect_err(|error| {
        if *error == Error::ArgumentsBad {
            library.abort_message(session, purpose);
        }
    })
}

c_functions! {
    fn C_MessageEncryptInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
        start_message_cipher(library, hSession, Purpose::MessageEncrypt, pMechanism, hKey)
    }

    fn C_EncryptMessage(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
        pPlaintext: *mut CK_BYTE,
        ulPlaintextLen: CK_ULONG,
        pCiphertext: *mut CK_BYTE,
        pulCiphertextLen: *mut CK_ULONG,
    ) |library| {
        let mut message = read_session_message_params(library, hSession, Purpose::MessageEncrypt, pParameter, ulParameterLen)?;
        let aad = bytes(pAssociatedData, ulAssociatedDataLen)?;
        let mut done = false;
        with_output((pPlaintext, ulPlaintextLen), pCiphertext, pulCiphertextLen, |plain, output| {
            done = library.encrypt_message(hSession, &mut message, aad, plain, output)?;
            Ok(())
        })?;
        if done { write_nonce_and_tag(&message, pParameter.cast(), ulParameterLen, true) } else { Ok(()) }
    }

    fn C_EncryptMessageBegin(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
    ) |library| {
        let mut message = read_session_message_params(library, hSession, Purpose::MessageEncrypt, pParameter, ulParameterLen)?;
        let aad = bytes(pAssociatedData, ulAssociatedDataLen)?;
        library.begin_cipher_message(hSession, Purpose::MessageEncrypt, &mut message, aad)?;
        write_nonce_and_tag(&message, pParameter.cast(), ulParameterLen, false)
    }

    fn C_EncryptMessageNext(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pPlaintextPart: *mut CK_BYTE,
        ulPlaintextPartLen: CK_ULONG,
        pCiphertextPart: *mut CK_BYTE,
        pulCiphertextPartLen: *mut CK_ULONG,
        flags: CK_FLAGS,
    ) |library| {
        run_message_step(library, hSession, Purpose::MessageEncrypt, || {
            let mut message = read_session_message_params(library, hSession, Purpose::MessageEncrypt, pParameter, ulParameterLen)?;
            // Do not generate a nonce here: it was already generated when the message began.
            message.fixed_bits = None;
            let last = flags & CKF_END_OF_MESSAGE != 0;
            let mut ended = false;
            with_output((pPlaintextPart, ulPlaintextPartLen), pCiphertextPart, pulCiphertextPartLen, |plain, output| {
                let tag = last.then_some(&mut message.tag[..]);
                ended = library.encrypt_next(hSession, plain, tag, output)?;
                Ok(())
            })?;
            write_nonce_and_tag(&message, pParameter.cast(), ulParameterLen, last && ended)
        })
    }

    fn C_MessageEncryptFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.finish_messages(hSession, Purpose::MessageEncrypt)
    }

    fn C_MessageDecryptInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
        start_message_cipher(library, hSession, Purpose::MessageDecrypt, pMechanism, hKey)
    }

    fn C_DecryptMessage(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
        pCiphertext: *mut CK_BYTE,
        ulCiphertextLen: CK_ULONG,
        pPlaintext: *mut CK_BYTE,
        pulPlaintextLen: *mut CK_ULONG,
    ) |library| {
        let message = read_session_message_params(library, hSession, Purpose::MessageDecrypt, pParameter, ulParameterLen)?;
        let aad = bytes(pAssociatedData, ulAssociatedDataLen)?;
        with_output((pCiphertext, ulCiphertextLen), pPlaintext, pulPlaintextLen, |sealed, output| {
            library.decrypt_message(hSession, &message, aad, sealed, output)
        })
    }

    fn C_DecryptMessageBegin(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
    ) |library| {
        let mut message = read_session_message_params(library, hSession, Purpose::MessageDecrypt, pParameter, ulParameterLen)?;
        let aad = bytes(pAssociatedData, ulAssociatedDataLen)?;
        library.begin_cipher_message(hSession, Purpose::MessageDecrypt, &mut message, aad)
    }

    fn C_DecryptMessageNext(
        hSession: CK_SESSION_HANDLE,
        pParameter: *mut c_void,
        ulParameterLen: CK_ULONG,
        pCiphertextPart: *mut CK_BYTE,
        ulCiphertextPartLen: CK_ULONG,
        pPlaintextPart: *mut CK_BYTE,
        pulPlaintextPartLen: *mut CK_ULONG,
        flags: CK_FLAGS,
    ) |library| {
        run_message_step(library, hSession, Purpose::MessageDecrypt, || {
            let message = read_session_message_params(library, hSession, Purpose::MessageDecrypt, pParameter, ulParameterLen)?;
            let tag = (flags & CKF_END_OF_MESSAGE != 0).then_some(&message.tag[..]);
            with_output((pCiphertextPart, ulCiphertextPartLen), pPlaintextPart, pulPlaintextPartLen, |sealed, output| {
                library.decrypt_next(hSession, sealed, tag, output)
            })
        })
    }

    fn C_MessageDecryptFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.finish_messages(hSession, Purpose::MessageDecrypt)
    }

    fn C_MessageSignInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
        super::operations::start(library, hSession, Purpose::MessageSign, pMechanism, Some(hKey))
    }

    fn C_SignMessage(
        hSession: CK_SESSION_HANDLE,
        _pParameter: *mut c_void,
        _ulParameterLen: CK_ULONG,
        pData: *mut CK_BYTE,
        ulDataLen: CK_ULONG,
        pSignature: *mut CK_BYTE,
        pulSignatureLen: *mut CK_ULONG,
    ) |library| {
        with_output((pData, ulDataLen), pSignature, pulSignatureLen, |data, output| {
            library.sign_message(hSession, data, output)
        })
    }

    fn C_SignMessageBegin(hSession: CK_SESSION_HANDLE, _pParameter: *mut c_void, _ulParameterLen: CK_ULONG) |library| {
        library.begin_signature_message(hSession, Purpose::MessageSign)
    }

    fn C_SignMessageNext(
        hSession: CK_SESSION_HANDLE,
        _pParameter: *mut c_void,
        _ulParameterLen: CK_ULONG,
        pData: *mut CK_BYTE,
        ulDataLen: CK_ULONG,
        pSignature: *mut CK_BYTE,
        pulSignatureLen: *mut CK_ULONG,
    ) |library| {
        run_message_step(library, hSession, Purpose::MessageSign, || {
            if pulSignatureLen.is_null() {
                return library.sign_next(hSession, bytes(pData, ulDataLen)?, None);
            }
            with_output((pData, ulDataLen), pSignature, pulSignatureLen, |data, output| {
                library.sign_next(hSession, data, Some(output))
            })
        })
    }

    fn C_MessageSignFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.finish_messages(hSession, Purpose::MessageSign)
    }

    fn C_MessageVerifyInit(hSession: CK_SESSION_HANDLE, pMechanism: *mut CK_MECHANISM, hKey: CK_OBJECT_HANDLE) |library| {
        super::operations::start(library, hSession, Purpose::MessageVerify, pMechanism, Some(hKey))
    }

    fn C_VerifyMessage(
        hSession: CK_SESSION_HANDLE,
        _pParameter: *mut c_void,
        _ulParameterLen: CK_ULONG,
        pData: *mut CK_BYTE,
        ulDataLen: CK_ULONG,
        pSignature: *mut CK_BYTE,
        ulSignatureLen: CK_ULONG,
    ) |library| {
        library.verify_message(hSession, bytes(pData, ulDataLen)?, bytes(pSignature, ulSignatureLen)?)
    }

    fn C_VerifyMessageBegin(hSession: CK_SESSION_HANDLE, _pParameter: *mut c_void, _ulParameterLen: CK_ULONG) |library| {
        library.begin_signature_message(hSession, Purpose::MessageVerify)
    }

    fn C_VerifyMessageNext(
        hSession: CK_SESSION_HANDLE,
        _pParameter: *mut c_void,
        _ulParameterLen: CK_ULONG,
        pData: *mut CK_BYTE,
        ulDataLen: CK_ULONG,
        pSignature: *mut CK_BYTE,
        ulSignatureLen: CK_ULONG,
    ) |library| {
        run_message_step(library, hSession, Purpose::MessageVerify, || {
            let signature = bytes(pSignature, ulSignatureLen)?;
            let last = !pSignature.is_null();
            library.verify_next(hSession, bytes(pData, ulDataLen)?, last.then_some(signature))
        })
    }

    fn C_MessageVerifyFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.finish_messages(hSession, Purpose::MessageVerify)
    }
}

//! Wrappers for the message-based encryption and decryption calls, and their nonce and tag parameters.

use cryptoki_sys::*;
use pkcs11_tests::params::with;
use pkcs11_tests::{Module, Result, call, check, fixture};
use std::ptr::{from_mut, null_mut};

pub const AAD: &[u8] = b"seen by all";

/// Per-message parameters for GCM, CCM or ChaCha20-Poly1305, with buffers for the nonce (12 bytes by default) and the
/// 16-byte tag.
pub struct MessageParams {
    pub kind: CK_MECHANISM_TYPE,
    pub nonce: Vec<u8>,
    pub tag: [u8; 16],
    pub fixed_bits: CK_ULONG,
    pub generator: CK_GENERATOR_FUNCTION,
    /// The length of the data, for CCM.
    pub data: CK_ULONG,
}

impl MessageParams {
    pub fn new(kind: CK_MECHANISM_TYPE, data: usize) -> MessageParams {
        let data = data as CK_ULONG;
        MessageParams {
            kind,
            nonce: vec![5; 12],
            tag: [0; 16],
            fixed_bits: 0,
            generator: CKG_NO_GENERATE,
            data,
        }
    }

    pub fn with_generated_nonce(kind: CK_MECHANISM_TYPE, data: usize) -> MessageParams {
        MessageParams { generator: CKG_GENERATE, ..MessageParams::new(kind, data) }
    }

    /// Builds the C parameter structure on the stack, and passes its pointer and size to `call`.
    pub fn with_raw_params<T>(&mut self, call: impl FnOnce(*mut std::os::raw::c_void, CK_ULONG) -> T) -> T {
        let (nonce, length) = (self.nonce.as_mut_ptr(), self.nonce.len() as CK_ULONG);
        let tag = self.tag.as_mut_ptr();
        match self.kind {
            CKM_AES_GCM => {
                let mut params = CK_GCM_MESSAGE_PARAMS {
                    pIv: nonce,
                    ulIvLen: length,
                    ulIvFixedBits: self.fixed_bits,
                    ivGenerator: self.generator,
                    pTag: tag,
                    ulTagBits: 128,
                };
                call(from_mut(&mut params).cast(), size_of_val(&params) as CK_ULONG)
            }
            CKM_AES_CCM => {
                let mut params = CK_CCM_MESSAGE_PARAMS {
                    ulDataLen: self.data,
                    pNonce: nonce,
                    ulNonceLen: length,
                    ulNonceFixedBits: self.fixed_bits,
                    nonceGenerator: self.generator,
                    pMAC: tag,
                    ulMACLen: 16,
                };
                call(from_mut(&mut params).cast(), size_of_val(&params) as CK_ULONG)
            }
            _ => {
                let mut params =
                    CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS { pNonce: nonce, ulNonceLen: 96, pTag: tag };
                call(from_mut(&mut params).cast(), size_of_val(&params) as CK_ULONG)
            }
        }
    }
}

pub const AEAD_MECHANISMS: [CK_MECHANISM_TYPE; 3] = [CKM_AES_GCM, CKM_AES_CCM, CKM_CHACHA20_POLY1305];

pub fn generate_key(
    module: &Module,
    session: CK_SESSION_HANDLE,
    kind: CK_MECHANISM_TYPE,
) -> CK_OBJECT_HANDLE {
    match kind {
        CKM_CHACHA20_POLY1305 => module.generate(session, CKM_CHACHA20_KEY_GEN, &[]).expect("key"),
        _ => module.generate_aes_key(session),
    }
}

pub fn message_init(
    encrypt: bool,
    session: CK_SESSION_HANDLE,
    kind: CK_MECHANISM_TYPE,
    key: CK_OBJECT_HANDLE,
) -> Result<()> {
    let module = &fixture().module;
    let mut with = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
    check(if encrypt {
        call!(module, C_MessageEncryptInit, session, &mut with, key)
    } else {
        call!(module, C_MessageDecryptInit, session, &mut with, key)
    })
}

pub fn message_final(encrypt: bool, session: CK_SESSION_HANDLE) -> Result<()> {
    let module = &fixture().module;
    check(if encrypt {
        call!(module, C_MessageEncryptFinal, session)
    } else {
        call!(module, C_MessageDecryptFinal, session)
    })
}

/// Encrypts or decrypts a message in one call, into a buffer of `capacity` bytes (`None` passes NULL). Returns the
/// output or error, and the output length that the call reported.
pub fn process_message(
    encrypt: bool,
    session: CK_SESSION_HANDLE,
    parts: &mut MessageParams,
    input: &[u8],
    capacity: Option<usize>,
) -> (Result<Vec<u8>>, CK_ULONG) {
    let module = &fixture().module;
    let mut out = vec![0; capacity.unwrap_or(0).max(1)];
    let (target, mut length) = match capacity {
        Some(capacity) => (out.as_mut_ptr(), capacity as CK_ULONG),
        None => (null_mut(), 0),
    };
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    let (aad, aad_size) = (AAD.as_ptr().cast_mut(), AAD.len() as CK_ULONG);
    let code = parts.with_raw_params(|params, params_size| {
        if encrypt {
            call!(
                module,
                C_EncryptMessage,
                session,
                params,
                params_size,
                aad,
                aad_size,
                data,
                size,
                target,
                &mut length
            )
        } else {
            call!(
                module,
                C_DecryptMessage,
                session,
                params,
                params_size,
                aad,
                aad_size,
                data,
                size,
                target,
                &mut length
            )
        }
    });
    out.truncate(length as usize);
    (check(code).map(|()| out), length)
}

pub fn message_begin(encrypt: bool, session: CK_SESSION_HANDLE, parts: &mut MessageParams) -> Result<()> {
    let module = &fixture().module;
    let (aad, size) = (AAD.as_ptr().cast_mut(), AAD.len() as CK_ULONG);
    check(parts.with_raw_params(|params, params_size| {
        if encrypt {
            call!(module, C_EncryptMessageBegin, session, params, params_size, aad, size)
        } else {
            call!(module, C_DecryptMessageBegin, session, params, params_size, aad, size)
        }
    }))
}

pub fn message_next(
    encrypt: bool,
    session: CK_SESSION_HANDLE,
    parts: &mut MessageParams,
    input: &[u8],
    flags: CK_FLAGS,
    capacity: usize,
) -> (Result<Vec<u8>>, CK_ULONG) {
    let module = &fixture().module;
    let (mut out, mut length) = (vec![0; capacity.max(1)], capacity as CK_ULONG);
    let (data, size, target) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG, out.as_mut_ptr());
    let code = parts.with_raw_params(|params, params_size| {
        if encrypt {
            call!(
                module,
                C_EncryptMessageNext,
                session,
                params,
                params_size,
                data,
                size,
                target,
                &mut length,
                flags
            )
        } else {
            call!(
                module,
                C_DecryptMessageNext,
                session,
                params,
                params_size,
                data,
                size,
                target,
                &mut length,
                flags
            )
        }
    });
    out.truncate(length as usize);
    (check(code).map(|()| out), length)
}

/// Encrypts with plain C_Encrypt and the nonce in `parts`, for comparison with C_EncryptMessage. Returns the ciphertext
/// followed by the tag.
pub fn encrypt_with_c_encrypt(
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    parts: &MessageParams,
    input: &[u8],
) -> Vec<u8> {
    let module = &fixture().module;
    let nonce = Box::leak(parts.nonce.clone().into_boxed_slice());
    let (nonce, length) = (nonce.as_mut_ptr(), nonce.len() as CK_ULONG);
    let (aad, aad_length) = (AAD.as_ptr().cast_mut(), AAD.len() as CK_ULONG);
    let mut mechanism = match parts.kind {
        CKM_AES_GCM => with(
            parts.kind,
            CK_GCM_PARAMS {
                pIv: nonce,
                ulIvLen: length,
                ulIvBits: 8 * length,
                pAAD: aad,
                ulAADLen: aad_length,
                ulTagBits: 128,
            },
        ),
        CKM_AES_CCM => with(
            parts.kind,
            CK_CCM_PARAMS {
                ulDataLen: input.len() as CK_ULONG,
                pNonce: nonce,
                ulNonceLen: length,
                pAAD: aad,
                ulAADLen: aad_length,
                ulMACLen: 16,
            },
        ),
        _ => with(
            parts.kind,
            CK_SALSA20_CHACHA20_POLY1305_PARAMS {
                pNonce: nonce,
                ulNonceLen: 96,
                pAAD: aad,
                ulAADLen: aad_length,
            },
        ),
    };
    assert_eq!(call!(module, C_EncryptInit, session, &mut mechanism, key), CKR_OK);
    let (mut out, mut length) = (vec![0; input.len() + 16], input.len() as CK_ULONG + 16);
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    assert_eq!(call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length), CKR_OK);
    out
}

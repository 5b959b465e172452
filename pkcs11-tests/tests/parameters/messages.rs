//! Fuzz targets for the functions with a per-message parameter, which points to a nonce and a tag that the module may
//! write.

use super::calls::{Call, destroy_created, module, wrappable_key};
use super::codes;
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::keys::{number, template};
use pkcs11_tests::params::with;
use std::ptr::null_mut;

/// The length in bytes of the message that each fuzzed call encrypts or decrypts.
const DATA_LENGTH: usize = 48;

/// The mechanisms that support message-based operations.
pub const AEAD_MECHANISMS: [CK_MECHANISM_TYPE; 3] = [CKM_AES_GCM, CKM_AES_CCM, CKM_CHACHA20_POLY1305];

thread_local! {
    static GOOD: [CK_MECHANISM; 3] = AEAD_MECHANISMS.map(good);
}

/// Returns the mechanism with a valid per-message parameter.
pub fn valid_parameter(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    GOOD.with(|good| *good.iter().find(|good| good.mechanism == kind).expect("a mechanism with messages"))
}

fn good(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    let (nonce, tag) = (leak_copy(&[9u8; 12]), leak_copy(&[0u8; 16]));
    match kind {
        CKM_AES_GCM => with(
            kind,
            CK_GCM_MESSAGE_PARAMS {
                pIv: nonce,
                ulIvLen: 12,
                ulIvFixedBits: 0,
                ivGenerator: CKG_GENERATE,
                pTag: tag,
                ulTagBits: 128,
            },
        ),
        CKM_AES_CCM => with(
            kind,
            CK_CCM_MESSAGE_PARAMS {
                ulDataLen: DATA_LENGTH as CK_ULONG,
                pNonce: nonce,
                ulNonceLen: 12,
                ulNonceFixedBits: 0,
                nonceGenerator: CKG_GENERATE,
                pMAC: tag,
                ulMACLen: 16,
            },
        ),
        _ => with(kind, CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS { pNonce: nonce, ulNonceLen: 96, pTag: tag }),
    }
}

/// Calls one of two functions with the same arguments.
macro_rules! either {
    ($encrypts:expr, $one:ident or $other:ident, $($argument:expr),*) => {
        if $encrypts { call!(module(), $one, $($argument),*) } else { call!(module(), $other, $($argument),*) }
    };
}

/// Runs `work` between C_Message…Init, which needs no parameter, and the end of the operation.
fn within_message_operation<const ENCRYPTS: bool>(
    session: CK_SESSION_HANDLE,
    kind: CK_MECHANISM_TYPE,
    key: CK_OBJECT_HANDLE,
    work: impl FnOnce() -> CK_RV,
) -> CK_RV {
    let mut plain = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
    let start = |with: *mut CK_MECHANISM| either!(ENCRYPTS, C_MessageEncryptInit or C_MessageDecryptInit, session, with, key);
    let begun = start(&mut plain);
    let code = if begun == CKR_OK { work() } else { begun };
    start(null_mut());
    code
}

fn fuzz_single_part<const ENCRYPTS: bool>(
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    let (parameter, size, none) = (with.pParameter, with.ulParameterLen, null_mut());
    let (mut data, mut out, mut length) = ([5; DATA_LENGTH], [0; DATA_LENGTH], DATA_LENGTH as CK_ULONG);
    let (data, out, count, length) = (data.as_mut_ptr(), out.as_mut_ptr(), length, &mut length);
    within_message_operation::<ENCRYPTS>(
        session,
        with.mechanism,
        key,
        || either!(ENCRYPTS, C_EncryptMessage or C_DecryptMessage, session, parameter, size, none, 0, data, count, out, length),
    )
}

fn begin_message<const ENCRYPTS: bool>(session: CK_SESSION_HANDLE, with: &CK_MECHANISM) -> CK_RV {
    let (parameter, size, none) = (with.pParameter, with.ulParameterLen, null_mut());
    either!(ENCRYPTS, C_EncryptMessageBegin or C_DecryptMessageBegin, session, parameter, size, none, 0)
}

fn fuzz_begin<const ENCRYPTS: bool>(
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    within_message_operation::<ENCRYPTS>(session, with.mechanism, key, || {
        begin_message::<ENCRYPTS>(session, with)
    })
}

/// Processes the last part of a message that was begun with a valid parameter.
fn fuzz_last_part<const ENCRYPTS: bool>(
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    let (parameter, size, flags) = (with.pParameter, with.ulParameterLen, CKF_END_OF_MESSAGE);
    let (mut data, mut out, mut length) = ([5; DATA_LENGTH], [0; DATA_LENGTH], DATA_LENGTH as CK_ULONG);
    let (data, out, count, length) = (data.as_mut_ptr(), out.as_mut_ptr(), length, &mut length);
    within_message_operation::<ENCRYPTS>(session, with.mechanism, key, || {
        let good = valid_parameter(with.mechanism);
        assert_eq!(begin_message::<ENCRYPTS>(session, &good), CKR_OK);
        either!(ENCRYPTS, C_EncryptMessageNext or C_DecryptMessageNext, session, parameter, size, data, count, out, length, flags)
    })
}

fn fuzz_authenticated_wrap(
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    let (mut out, mut length, none) = ([0; 64], 64, null_mut());
    let (target, other) = (out.as_mut_ptr(), wrappable_key(session));
    call!(module(), C_WrapKeyAuthenticated, session, with, key, other, none, 0, target, &mut length)
}

fn fuzz_authenticated_unwrap(
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    let attributes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let (mut list, mut data, mut new, none) = (template(&attributes), [3; DATA_LENGTH], 0, null_mut());
    let (start, data, count) = (list.as_mut_ptr(), data.as_mut_ptr(), DATA_LENGTH as CK_ULONG);
    let code = call!(
        module(),
        C_UnwrapKeyAuthenticated,
        session,
        with,
        key,
        data,
        count,
        start,
        2,
        none,
        0,
        &mut new
    );
    destroy_created(session, code, &[new])
}

pub const CALLS: [Call; 8] = [
    Call { name: "C_EncryptMessage", run: fuzz_single_part::<true>, codes: codes::ENCRYPT },
    Call { name: "C_EncryptMessageBegin", run: fuzz_begin::<true>, codes: codes::ENCRYPT },
    Call { name: "C_EncryptMessageNext", run: fuzz_last_part::<true>, codes: codes::ENCRYPT },
    Call { name: "C_DecryptMessage", run: fuzz_single_part::<false>, codes: codes::DECRYPT_MESSAGE },
    Call { name: "C_DecryptMessageBegin", run: fuzz_begin::<false>, codes: codes::DECRYPT_MESSAGE },
    Call { name: "C_DecryptMessageNext", run: fuzz_last_part::<false>, codes: codes::DECRYPT_MESSAGE },
    Call { name: "C_WrapKeyAuthenticated", run: fuzz_authenticated_wrap, codes: codes::NONE },
    Call { name: "C_UnwrapKeyAuthenticated", run: fuzz_authenticated_unwrap, codes: codes::UNWRAP },
];

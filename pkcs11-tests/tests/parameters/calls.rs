//! A uniform wrapper for every function that takes a mechanism. If an operation starts, it processes a little data and
//! is then ended.

use super::codes;
use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, number, template, yes};
use pkcs11_tests::{Module, call, relaxed_fixture as fixture};
use std::ptr::null_mut;

pub struct Call {
    pub name: &'static str,
    pub run: fn(CK_SESSION_HANDLE, &mut CK_MECHANISM, CK_OBJECT_HANDLE) -> CK_RV,
    /// The return codes permitted for this function, in addition to those permitted for every function.
    pub codes: &'static [CK_RV],
}

pub fn module() -> &'static Module {
    &fixture().module
}

/// Returns whether the mechanism signs too slowly to be run thousands of times.
fn slow(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(kind, CKM_SLH_DSA | CKM_HASH_SLH_DSA | CKM_HASH_SLH_DSA_SHA224..=CKM_HASH_SLH_DSA_SHAKE256)
}

/// Starts the operation, runs it in a single part on 48 bytes, and cancels it if it is still active.
macro_rules! operation {
    ($init:ident $once:ident $codes:ident) => {
        Call {
            name: stringify!($init),
            codes: codes::$codes,
            run: |session, with, key| {
                let code = call!(module(), $init, session, with, key);
                if code != CKR_OK || slow(with.mechanism) {
                    call!(module(), $init, session, null_mut(), 0);
                    return code;
                }
                let (mut data, mut out, mut length) = ([5; 48], [0; 8192], 8192);
                let done =
                    call!(module(), $once, session, data.as_mut_ptr(), 48, out.as_mut_ptr(), &mut length);
                call!(module(), $init, session, null_mut(), 0);
                done
            },
        }
    };
}

macro_rules! verification {
    ($init:ident $once:ident $codes:ident) => {
        Call {
            name: stringify!($init),
            codes: codes::$codes,
            run: |session, with, key| {
                let code = call!(module(), $init, session, with, key);
                let (mut data, mut signature) = ([5; 48], [7; 256]);
                let done = if code == CKR_OK {
                    call!(module(), $once, session, data.as_mut_ptr(), 48, signature.as_mut_ptr(), 256)
                } else {
                    code
                };
                call!(module(), $init, session, null_mut(), 0);
                done
            },
        }
    };
}

macro_rules! messages {
    ($init:ident $end:ident $codes:ident) => {
        Call {
            name: stringify!($init),
            codes: codes::$codes,
            run: |session, with, key| {
                let code = call!(module(), $init, session, with, key);
                call!(module(), $end, session);
                code
            },
        }
    };
}

fn fuzz_digest_init(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, _: CK_OBJECT_HANDLE) -> CK_RV {
    let code = call!(module(), C_DigestInit, session, with);
    call!(module(), C_DigestInit, session, null_mut());
    code
}

fn verify_signature(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let mut signature = [7; 256];
    let code = call!(module(), C_VerifySignatureInit, session, with, key, signature.as_mut_ptr(), 256);
    call!(module(), C_VerifySignatureInit, session, null_mut(), 0, null_mut(), 0);
    code
}

/// Destroys the keys that a successful call created, and passes its return code on.
pub fn destroy_created(session: CK_SESSION_HANDLE, code: CK_RV, keys: &[CK_OBJECT_HANDLE]) -> CK_RV {
    if code == CKR_OK {
        // Skip null handles. TLS key block derivation returns its keys in the mechanism parameter instead; closing the
        // session destroys those.
        let named = keys.iter().filter(|key| **key != 0);
        named.for_each(|key| assert_eq!(call!(module(), C_DestroyObject, session, *key), CKR_OK));
    }
    code
}

fn fuzz_generate_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, _: CK_OBJECT_HANDLE) -> CK_RV {
    let attributes = [number(CKA_VALUE_LEN, 32), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let (mut list, mut key) = (template(&attributes), 0);
    // Only PBKDF2 needs `CKA_KEY_TYPE` in the template; the other mechanisms imply the key type.
    let count = if with.mechanism == CKM_PKCS5_PBKD2 { 2 } else { 1 };
    let code = call!(module(), C_GenerateKey, session, with, list.as_mut_ptr(), count, &mut key);
    destroy_created(session, code, &[key])
}

fn fuzz_generate_key_pair(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, _: CK_OBJECT_HANDLE) -> CK_RV {
    let attributes = [bytes(CKA_EC_PARAMS, P256)];
    let (mut list, mut public, mut private) = (template(&attributes), 0, 0);
    let (start, none) = (list.as_mut_ptr(), null_mut());
    let code =
        call!(module(), C_GenerateKeyPair, session, with, start, 1, none, 0, &mut public, &mut private);
    destroy_created(session, code, &[public, private])
}

/// Returns a key that every wrapping key may wrap.
pub fn wrappable_key(session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    static KEY: std::sync::OnceLock<CK_OBJECT_HANDLE> = std::sync::OnceLock::new();
    *KEY.get_or_init(|| module().generate_generic_secret(session))
}

fn fuzz_wrap_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut out, mut length) = ([0; 8192], 8192);
    call!(module(), C_WrapKey, session, with, key, wrappable_key(session), out.as_mut_ptr(), &mut length)
}

fn fuzz_unwrap_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let attributes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let (mut list, mut data, mut new) = (template(&attributes), [3; 256], 0);
    let (start, data) = (list.as_mut_ptr(), data.as_mut_ptr());
    let code = call!(module(), C_UnwrapKey, session, with, key, data, 256, start, 2, &mut new);
    destroy_created(session, code, &[new])
}

fn fuzz_derive_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let attributes =
        [number(CKA_VALUE_LEN, 16), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), yes(CKA_EXTRACTABLE)];
    let (mut list, mut new) = (template(&attributes), 0);
    let code = call!(module(), C_DeriveKey, session, with, key, list.as_mut_ptr(), 3, &mut new);
    destroy_created(session, code, &[new])
}

fn fuzz_encapsulate_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut out, mut length, mut new) = ([0; 2048], 2048, 0);
    let (out, length) = (out.as_mut_ptr(), &mut length);
    let code = call!(module(), C_EncapsulateKey, session, with, key, null_mut(), 0, out, length, &mut new);
    destroy_created(session, code, &[new])
}

fn fuzz_decapsulate_key(session: CK_SESSION_HANDLE, with: &mut CK_MECHANISM, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut data, mut new) = ([3; 1088], 0);
    let code = call!(
        module(),
        C_DecapsulateKey,
        session,
        with,
        key,
        null_mut(),
        0,
        data.as_mut_ptr(),
        1088,
        &mut new
    );
    destroy_created(session, code, &[new])
}

/// The PKCS#11 functions to fuzz with a `CK_MECHANISM` parameter. The `messages` module has those that take a
/// per-message parameter.
pub const CALLS: [Call; 19] = [
    operation!(C_EncryptInit C_Encrypt ENCRYPT),
    operation!(C_DecryptInit C_Decrypt DECRYPT),
    operation!(C_SignInit C_Sign SIGN),
    operation!(C_SignRecoverInit C_SignRecover SIGN),
    operation!(C_VerifyRecoverInit C_VerifyRecover VERIFY),
    verification!(C_VerifyInit C_Verify VERIFY),
    messages!(C_MessageEncryptInit C_MessageEncryptFinal NONE),
    messages!(C_MessageDecryptInit C_MessageDecryptFinal NONE),
    messages!(C_MessageSignInit C_MessageSignFinal NONE),
    messages!(C_MessageVerifyInit C_MessageVerifyFinal NONE),
    Call { name: "C_VerifySignatureInit", run: verify_signature, codes: codes::NONE },
    Call { name: "C_DigestInit", run: fuzz_digest_init, codes: codes::NONE },
    Call { name: "C_GenerateKey", run: fuzz_generate_key, codes: codes::GENERATE },
    Call { name: "C_GenerateKeyPair", run: fuzz_generate_key_pair, codes: codes::GENERATE },
    Call { name: "C_WrapKey", run: fuzz_wrap_key, codes: codes::NONE },
    Call { name: "C_UnwrapKey", run: fuzz_unwrap_key, codes: codes::UNWRAP },
    Call { name: "C_DeriveKey", run: fuzz_derive_key, codes: codes::DERIVE },
    Call { name: "C_EncapsulateKey", run: fuzz_encapsulate_key, codes: codes::NONE },
    Call { name: "C_DecapsulateKey", run: fuzz_decapsulate_key, codes: codes::NONE },
];

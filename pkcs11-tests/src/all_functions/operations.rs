//! Calls each object, key management and cryptographic function once.

use super::{CallRecorder, pointer_and_length};
use crate::call;
use crate::derivation::kdf;
use crate::keys::{KeyPairHandles, bytes, no, number, template, yes};
use crate::params::{mechanism, with};
use crate::shown;
use cryptoki_sys::*;
use std::ptr::null_mut;

pub const DATA: &[u8] = &[7; 32];

pub struct TestKeys {
    pub aes: CK_OBJECT_HANDLE,
    pub rsa: KeyPairHandles,
    /// A secret key whose value can be read.
    pub readable: CK_OBJECT_HANDLE,
}

pub fn call_object_functions(recorder: &CallRecorder) {
    let (session, mut object, mut copy) = (recorder.session.get(), 0, 0);
    let data = [number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, b"text"), bytes(CKA_VALUE, DATA)];
    let (mut list, mut label) = (template(&data), template(&data[1..2]));
    shown!(recorder, C_CreateObject, session, list.as_mut_ptr(), 3, &mut object);
    shown!(recorder, C_CopyObject, session, object, label.as_mut_ptr(), 1, &mut copy);
    shown!(recorder, C_GetObjectSize, session, object, &mut 0);
    shown!(recorder, C_SetAttributeValue, session, object, label.as_mut_ptr(), 1);
    let mut buffer = [0u8; 4];
    let mut asked = CK_ATTRIBUTE {
        type_: CKA_LABEL,
        pValue: buffer.as_mut_ptr().cast(),
        ulValueLen: buffer.len() as CK_ULONG,
    };
    shown!(recorder, C_GetAttributeValue, session, object, &mut asked, 1);
    assert_eq!(&buffer, b"text");
    let (mut found, mut count) = ([0; 5], 0);
    shown!(recorder, C_FindObjectsInit, session, label.as_mut_ptr(), 1);
    shown!(recorder, C_FindObjects, session, found.as_mut_ptr(), 5, &mut count);
    shown!(recorder, C_FindObjectsFinal, session);
    assert_eq!((count, &found[..2]), (2, &[object, copy][..]));
    shown!(recorder, C_DestroyObject, session, copy);
}

fn generate_rsa_pair(recorder: &CallRecorder) -> KeyPairHandles {
    let public = [number(CKA_MODULUS_BITS, 2048)];
    let private = [yes(CKA_SIGN), yes(CKA_SIGN_RECOVER)];
    let (mut public, mut private) = (template(&public), template(&private));
    let (mut made, mut by) = (KeyPairHandles { public: 0, private: 0 }, mechanism(CKM_RSA_PKCS_KEY_PAIR_GEN));
    let (session, first, second) = (recorder.session.get(), public.as_mut_ptr(), private.as_mut_ptr());
    let (one, other) = (&mut made.public, &mut made.private);
    shown!(recorder, C_GenerateKeyPair, session, &mut by, first, 1, second, 2, one, other);
    made
}

pub fn call_key_functions(recorder: &CallRecorder) -> TestKeys {
    let (module, session) = (&recorder.module, recorder.session.get());
    let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE), yes(CKA_ENCRYPT), yes(CKA_DECRYPT)];
    let (mut list, mut aes, mut by) = (template(&attributes), 0, mechanism(CKM_AES_KEY_GEN));
    shown!(recorder, C_GenerateKey, session, &mut by, list.as_mut_ptr(), 4, &mut aes);
    let wrapping = [number(CKA_VALUE_LEN, 32), yes(CKA_WRAP), yes(CKA_UNWRAP)];
    let wrapping = module.generate(session, CKM_AES_KEY_GEN, &wrapping).expect("a wrapping key");
    let (mut out, mut length, mut by) = ([0; 64], 64, mechanism(CKM_AES_KEY_WRAP_KWP));
    shown!(recorder, C_WrapKey, session, &mut by, wrapping, aes, out.as_mut_ptr(), &mut length);
    let new = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    let (mut new, mut key, start) = (template(&new), 0, out.as_mut_ptr());
    shown!(recorder, C_UnwrapKey, session, &mut by, wrapping, start, length, new.as_mut_ptr(), 2, &mut key);

    let (nonce, tag) = (Box::leak(Box::new([0; 12])), Box::leak(Box::new([0; 16])));
    let mut by = with(
        CKM_AES_GCM,
        CK_GCM_MESSAGE_PARAMS {
            pIv: nonce.as_mut_ptr(),
            ulIvLen: 12,
            ulIvFixedBits: 0,
            ivGenerator: CKG_GENERATE,
            pTag: tag.as_mut_ptr(),
            ulTagBits: 128,
        },
    );
    let (aad, size) = pointer_and_length(b"associated");
    length = 64;
    shown!(recorder, C_WrapKeyAuthenticated, session, &mut by, wrapping, aes, aad, size, start, &mut length);
    let new = new.as_mut_ptr();
    shown!(
        recorder,
        C_UnwrapKeyAuthenticated,
        session,
        &mut by,
        wrapping,
        start,
        length,
        new,
        2,
        aad,
        size,
        &mut key
    );
    call_derive_functions(recorder);
    let readable = [yes(CKA_EXTRACTABLE), no(CKA_SENSITIVE), number(CKA_VALUE_LEN, 20)];
    let readable = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &readable).expect("a readable key");
    TestKeys { aes, rsa: generate_rsa_pair(recorder), readable }
}

fn call_derive_functions(recorder: &CallRecorder) {
    let (module, session, mut key) = (&recorder.module, recorder.session.get(), 0);
    let (mut by, length) = (kdf(CKM_HKDF_DERIVE, b"text"), [number(CKA_VALUE_LEN, 32)]);
    let (base, mut list) = (module.generate_derivation_key(session), template(&length));
    shown!(recorder, C_DeriveKey, session, &mut by, base, list.as_mut_ptr(), 1, &mut key);
    let pair = module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_768);
    let (mut by, mut out, mut length) = (mechanism(CKM_AES_KEY_GEN), [0; 1088], 1088);
    by.mechanism = CKM_ML_KEM;
    let start = out.as_mut_ptr();
    shown!(
        recorder,
        C_EncapsulateKey,
        session,
        &mut by,
        pair.public,
        null_mut(),
        0,
        start,
        &mut length,
        &mut key
    );
    shown!(
        recorder,
        C_DecapsulateKey,
        session,
        &mut by,
        pair.private,
        null_mut(),
        0,
        start,
        length,
        &mut key
    );
}

pub fn call_cipher_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (module, session, (data, size)) =
        (&recorder.module, recorder.session.get(), pointer_and_length(DATA));
    let (mut by, mut out, mut back, mut length) = (mechanism(CKM_AES_CTR), [0; 32], [0; 32], 32);
    let (sealed, plain) = (out.as_mut_ptr(), back.as_mut_ptr());
    shown!(recorder, C_EncryptInit, session, &mut by, keys.aes);
    shown!(recorder, C_Encrypt, session, data, size, sealed, &mut length);
    shown!(recorder, C_DecryptInit, session, &mut by, keys.aes);
    shown!(recorder, C_Decrypt, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    assert_eq!(call!(module, C_EncryptInit, session, &mut by, keys.aes), CKR_OK);
    shown!(recorder, C_EncryptUpdate, session, data, size, sealed, &mut length);
    shown!(recorder, C_EncryptFinal, session, sealed, &mut 0);
    assert_eq!(call!(module, C_DecryptInit, session, &mut by, keys.aes), CKR_OK);
    shown!(recorder, C_DecryptUpdate, session, sealed, 32, plain, &mut length);
    shown!(recorder, C_DecryptFinal, session, plain, &mut 0);
    assert_eq!(back, DATA);
}

pub fn call_digest_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (session, (data, size)) = (recorder.session.get(), pointer_and_length(DATA));
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256), [0; 32], 32);
    shown!(recorder, C_DigestInit, session, &mut by);
    shown!(recorder, C_Digest, session, data, size, out.as_mut_ptr(), &mut length);
    assert_eq!(call!(recorder.module, C_DigestInit, session, &mut by), CKR_OK);
    shown!(recorder, C_DigestUpdate, session, data, size);
    shown!(recorder, C_DigestKey, session, keys.readable);
    let (mut state, mut size) = ([0; 1024], 1024);
    shown!(recorder, C_GetOperationState, session, state.as_mut_ptr(), &mut size);
    shown!(recorder, C_SetOperationState, session, state.as_mut_ptr(), size, 0, 0);
    shown!(recorder, C_DigestFinal, session, out.as_mut_ptr(), &mut length);
}

pub fn call_signature_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (module, session, (data, size)) =
        (&recorder.module, recorder.session.get(), pointer_and_length(DATA));
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256_RSA_PKCS), [0; 256], 256);
    let (signature, KeyPairHandles { public, private }) = (out.as_mut_ptr(), keys.rsa);
    shown!(recorder, C_SignInit, session, &mut by, private);
    shown!(recorder, C_Sign, session, data, size, signature, &mut length);
    shown!(recorder, C_VerifyInit, session, &mut by, public);
    shown!(recorder, C_Verify, session, data, size, signature, 256);
    shown!(recorder, C_VerifySignatureInit, session, &mut by, public, signature, 256);
    shown!(recorder, C_VerifySignature, session, data, size);
    assert_eq!(call!(module, C_SignInit, session, &mut by, private), CKR_OK);
    shown!(recorder, C_SignUpdate, session, data, size);
    shown!(recorder, C_SignFinal, session, signature, &mut length);
    assert_eq!(call!(module, C_VerifyInit, session, &mut by, public), CKR_OK);
    shown!(recorder, C_VerifyUpdate, session, data, size);
    shown!(recorder, C_VerifyFinal, session, signature, 256);
    assert_eq!(call!(module, C_VerifySignatureInit, session, &mut by, public, signature, 256), CKR_OK);
    shown!(recorder, C_VerifySignatureUpdate, session, data, size);
    shown!(recorder, C_VerifySignatureFinal, session);
}

pub fn call_recover_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (session, (data, size)) = (recorder.session.get(), pointer_and_length(DATA));
    let (mut by, mut out, mut back, mut length) = (mechanism(CKM_RSA_PKCS), [0; 256], [0; 32], 256);
    shown!(recorder, C_SignRecoverInit, session, &mut by, keys.rsa.private);
    shown!(recorder, C_SignRecover, session, data, size, out.as_mut_ptr(), &mut length);
    shown!(recorder, C_VerifyRecoverInit, session, &mut by, keys.rsa.public);
    length = 32;
    shown!(recorder, C_VerifyRecover, session, out.as_mut_ptr(), 256, back.as_mut_ptr(), &mut length);
    assert_eq!(back, DATA);
}

pub fn call_dual_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (module, session, (data, size)) =
        (&recorder.module, recorder.session.get(), pointer_and_length(DATA));
    let (mut cipher, mut digest, mut rsa) =
        (mechanism(CKM_AES_CTR), mechanism(CKM_SHA256), mechanism(CKM_SHA256_RSA_PKCS));
    let (mut out, mut back, mut length) = ([0; 32], [0; 32], 32);
    let (sealed, plain) = (out.as_mut_ptr(), back.as_mut_ptr());
    let begun = [
        call!(module, C_EncryptInit, session, &mut cipher, keys.aes),
        call!(module, C_DecryptInit, session, &mut cipher, keys.aes),
        call!(module, C_DigestInit, session, &mut digest),
        call!(module, C_SignInit, session, &mut rsa, keys.rsa.private),
        call!(module, C_VerifyInit, session, &mut rsa, keys.rsa.public),
    ];
    assert_eq!(begun, [CKR_OK; 5]);
    shown!(recorder, C_DigestEncryptUpdate, session, data, size, sealed, &mut length);
    shown!(recorder, C_DecryptDigestUpdate, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    shown!(recorder, C_SignEncryptUpdate, session, data, size, sealed, &mut length);
    shown!(recorder, C_DecryptVerifyUpdate, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    let everything = CKF_ENCRYPT | CKF_DECRYPT | CKF_DIGEST | CKF_SIGN | CKF_VERIFY;
    assert_eq!(call!(module, C_SessionCancel, session, everything), CKR_OK);
}

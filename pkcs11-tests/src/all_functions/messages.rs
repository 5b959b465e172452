//! Calls each message-based encryption and signature function once.

use super::operations::{DATA, TestKeys};
use super::{CallRecorder, pointer_and_length};
use crate::params::mechanism;
use crate::shown;
use cryptoki_sys::*;
use std::ptr::{from_mut, null_mut};

const PARAMS_SIZE: CK_ULONG = size_of::<CK_GCM_MESSAGE_PARAMS>() as CK_ULONG;

pub fn call_cipher_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (session, (data, size)) = (recorder.session.get(), pointer_and_length(DATA));
    let (mut nonce, mut tag) = ([0; 12], [0; 16]);
    let mut params = CK_GCM_MESSAGE_PARAMS {
        pIv: nonce.as_mut_ptr(),
        ulIvLen: 12,
        ulIvFixedBits: 0,
        ivGenerator: CKG_GENERATE,
        pTag: tag.as_mut_ptr(),
        ulTagBits: 128,
    };
    let message = from_mut(&mut params).cast();
    let (mut by, mut out, mut back, mut length) = (mechanism(CKM_AES_GCM), [0; 32], [0; 32], 32);
    let (sealed, plain, aad) = (out.as_mut_ptr(), back.as_mut_ptr(), null_mut());
    let last = CKF_END_OF_MESSAGE;
    shown!(recorder, C_MessageEncryptInit, session, &mut by, keys.aes);
    shown!(recorder, C_MessageDecryptInit, session, &mut by, keys.aes);
    shown!(
        recorder,
        C_EncryptMessage,
        session,
        message,
        PARAMS_SIZE,
        aad,
        0,
        data,
        size,
        sealed,
        &mut length
    );
    shown!(recorder, C_DecryptMessage, session, message, PARAMS_SIZE, aad, 0, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    back.fill(0);
    shown!(recorder, C_EncryptMessageBegin, session, message, PARAMS_SIZE, aad, 0);
    shown!(
        recorder,
        C_EncryptMessageNext,
        session,
        message,
        PARAMS_SIZE,
        data,
        size,
        sealed,
        &mut length,
        last
    );
    shown!(recorder, C_DecryptMessageBegin, session, message, PARAMS_SIZE, aad, 0);
    shown!(
        recorder,
        C_DecryptMessageNext,
        session,
        message,
        PARAMS_SIZE,
        sealed,
        32,
        plain,
        &mut length,
        last
    );
    assert_eq!(back, DATA);
    shown!(recorder, C_MessageEncryptFinal, session);
    shown!(recorder, C_MessageDecryptFinal, session);
}

pub fn call_signature_functions(recorder: &CallRecorder, keys: &TestKeys) {
    let (session, (data, size), none) = (recorder.session.get(), pointer_and_length(DATA), null_mut());
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256_RSA_PKCS), [0; 256], 256);
    let signature = out.as_mut_ptr();
    shown!(recorder, C_MessageSignInit, session, &mut by, keys.rsa.private);
    shown!(recorder, C_MessageVerifyInit, session, &mut by, keys.rsa.public);
    shown!(recorder, C_SignMessage, session, none, 0, data, size, signature, &mut length);
    shown!(recorder, C_VerifyMessage, session, none, 0, data, size, signature, 256);
    shown!(recorder, C_SignMessageBegin, session, none, 0);
    shown!(recorder, C_SignMessageNext, session, none, 0, data, size, signature, &mut length);
    shown!(recorder, C_VerifyMessageBegin, session, none, 0);
    shown!(recorder, C_VerifyMessageNext, session, none, 0, data, size, signature, 256);
    shown!(recorder, C_MessageSignFinal, session);
    shown!(recorder, C_MessageVerifyFinal, session);
}

//! Calls each message-based encryption and signature function once.

use crate::life::{Life, given};
use crate::shown;
use crate::work::{DATA, Keys};
use cryptoki_sys::*;
use pkcs11_tests::params::mechanism;
use std::ptr::{from_mut, null_mut};

const SIZE: CK_ULONG = size_of::<CK_GCM_MESSAGE_PARAMS>() as CK_ULONG;

pub fn ciphers(life: &Life, keys: &Keys) {
    let (session, (data, size)) = (life.session.get(), given(DATA));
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
    shown!(life, C_MessageEncryptInit, session, &mut by, keys.aes);
    shown!(life, C_MessageDecryptInit, session, &mut by, keys.aes);
    shown!(life, C_EncryptMessage, session, message, SIZE, aad, 0, data, size, sealed, &mut length);
    shown!(life, C_DecryptMessage, session, message, SIZE, aad, 0, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    back.fill(0);
    shown!(life, C_EncryptMessageBegin, session, message, SIZE, aad, 0);
    shown!(life, C_EncryptMessageNext, session, message, SIZE, data, size, sealed, &mut length, last);
    shown!(life, C_DecryptMessageBegin, session, message, SIZE, aad, 0);
    shown!(life, C_DecryptMessageNext, session, message, SIZE, sealed, 32, plain, &mut length, last);
    assert_eq!(back, DATA);
    shown!(life, C_MessageEncryptFinal, session);
    shown!(life, C_MessageDecryptFinal, session);
}

pub fn signatures(life: &Life, keys: &Keys) {
    let (session, (data, size), none) = (life.session.get(), given(DATA), null_mut());
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256_RSA_PKCS), [0; 256], 256);
    let signature = out.as_mut_ptr();
    shown!(life, C_MessageSignInit, session, &mut by, keys.rsa.private);
    shown!(life, C_MessageVerifyInit, session, &mut by, keys.rsa.public);
    shown!(life, C_SignMessage, session, none, 0, data, size, signature, &mut length);
    shown!(life, C_VerifyMessage, session, none, 0, data, size, signature, 256);
    shown!(life, C_SignMessageBegin, session, none, 0);
    shown!(life, C_SignMessageNext, session, none, 0, data, size, signature, &mut length);
    shown!(life, C_VerifyMessageBegin, session, none, 0);
    shown!(life, C_VerifyMessageNext, session, none, 0, data, size, signature, 256);
    shown!(life, C_MessageSignFinal, session);
    shown!(life, C_MessageVerifyFinal, session);
}

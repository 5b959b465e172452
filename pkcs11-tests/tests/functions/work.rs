//! Calls each object, key management and cryptographic function once.

use crate::life::{Life, given};
use crate::shown;
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::derivation::kdf;
use pkcs11_tests::keys::{Pair, bytes, no, number, template, yes};
use pkcs11_tests::params::{mechanism, with};
use std::ptr::null_mut;

pub const DATA: &[u8] = &[7; 32];

pub struct Keys {
    pub aes: CK_OBJECT_HANDLE,
    pub rsa: Pair,
    /// A secret key whose value can be read.
    pub open: CK_OBJECT_HANDLE,
}

pub fn objects(life: &Life) {
    let (session, mut object, mut copy) = (life.session.get(), 0, 0);
    let data = [number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, b"text"), bytes(CKA_VALUE, DATA)];
    let (mut list, mut label) = (template(&data), template(&data[1..2]));
    shown!(life, C_CreateObject, session, list.as_mut_ptr(), 3, &mut object);
    shown!(life, C_CopyObject, session, object, label.as_mut_ptr(), 1, &mut copy);
    shown!(life, C_GetObjectSize, session, object, &mut 0);
    shown!(life, C_SetAttributeValue, session, object, label.as_mut_ptr(), 1);
    let mut room = [0u8; 4];
    let mut asked = CK_ATTRIBUTE {
        type_: CKA_LABEL,
        pValue: room.as_mut_ptr().cast(),
        ulValueLen: room.len() as CK_ULONG,
    };
    shown!(life, C_GetAttributeValue, session, object, &mut asked, 1);
    assert_eq!(&room, b"text");
    let (mut found, mut count) = ([0; 5], 0);
    shown!(life, C_FindObjectsInit, session, label.as_mut_ptr(), 1);
    shown!(life, C_FindObjects, session, found.as_mut_ptr(), 5, &mut count);
    shown!(life, C_FindObjectsFinal, session);
    assert_eq!((count, &found[..2]), (2, &[object, copy][..]));
    shown!(life, C_DestroyObject, session, copy);
}

fn pair(life: &Life) -> Pair {
    let public = [number(CKA_MODULUS_BITS, 2048)];
    let private = [yes(CKA_SIGN), yes(CKA_SIGN_RECOVER)];
    let (mut public, mut private) = (template(&public), template(&private));
    let (mut made, mut by) = (Pair { public: 0, private: 0 }, mechanism(CKM_RSA_PKCS_KEY_PAIR_GEN));
    let (session, first, second) = (life.session.get(), public.as_mut_ptr(), private.as_mut_ptr());
    let (one, other) = (&mut made.public, &mut made.private);
    shown!(life, C_GenerateKeyPair, session, &mut by, first, 1, second, 2, one, other);
    made
}

pub fn keys(life: &Life) -> Keys {
    let (module, session) = (&life.module, life.session.get());
    let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE), yes(CKA_ENCRYPT), yes(CKA_DECRYPT)];
    let (mut list, mut aes, mut by) = (template(&attributes), 0, mechanism(CKM_AES_KEY_GEN));
    shown!(life, C_GenerateKey, session, &mut by, list.as_mut_ptr(), 4, &mut aes);
    let wrapping = [number(CKA_VALUE_LEN, 32), yes(CKA_WRAP), yes(CKA_UNWRAP)];
    let wrapping = module.generate(session, CKM_AES_KEY_GEN, &wrapping).expect("a wrapping key");
    let (mut out, mut length, mut by) = ([0; 64], 64, mechanism(CKM_AES_KEY_WRAP_KWP));
    shown!(life, C_WrapKey, session, &mut by, wrapping, aes, out.as_mut_ptr(), &mut length);
    let new = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    let (mut new, mut key, start) = (template(&new), 0, out.as_mut_ptr());
    shown!(life, C_UnwrapKey, session, &mut by, wrapping, start, length, new.as_mut_ptr(), 2, &mut key);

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
    let (aad, size) = given(b"associated");
    length = 64;
    shown!(life, C_WrapKeyAuthenticated, session, &mut by, wrapping, aes, aad, size, start, &mut length);
    let new = new.as_mut_ptr();
    shown!(
        life,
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
    derived(life);
    let open = [yes(CKA_EXTRACTABLE), no(CKA_SENSITIVE), number(CKA_VALUE_LEN, 20)];
    let open = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &open).expect("an open key");
    Keys { aes, rsa: pair(life), open }
}

fn derived(life: &Life) {
    let (module, session, mut key) = (&life.module, life.session.get(), 0);
    let (mut by, length) = (kdf(CKM_HKDF_DERIVE, b"text"), [number(CKA_VALUE_LEN, 32)]);
    let (base, mut list) = (module.root(session), template(&length));
    shown!(life, C_DeriveKey, session, &mut by, base, list.as_mut_ptr(), 1, &mut key);
    let pair = module.of_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_768);
    let (mut by, mut out, mut length) = (mechanism(CKM_AES_KEY_GEN), [0; 1088], 1088);
    by.mechanism = CKM_ML_KEM;
    let start = out.as_mut_ptr();
    shown!(
        life,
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
    shown!(life, C_DecapsulateKey, session, &mut by, pair.private, null_mut(), 0, start, length, &mut key);
}

pub fn ciphers(life: &Life, keys: &Keys) {
    let (module, session, (data, size)) = (&life.module, life.session.get(), given(DATA));
    let (mut by, mut out, mut back, mut length) = (mechanism(CKM_AES_CTR), [0; 32], [0; 32], 32);
    let (sealed, plain) = (out.as_mut_ptr(), back.as_mut_ptr());
    shown!(life, C_EncryptInit, session, &mut by, keys.aes);
    shown!(life, C_Encrypt, session, data, size, sealed, &mut length);
    shown!(life, C_DecryptInit, session, &mut by, keys.aes);
    shown!(life, C_Decrypt, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    assert_eq!(call!(module, C_EncryptInit, session, &mut by, keys.aes), CKR_OK);
    shown!(life, C_EncryptUpdate, session, data, size, sealed, &mut length);
    shown!(life, C_EncryptFinal, session, sealed, &mut 0);
    assert_eq!(call!(module, C_DecryptInit, session, &mut by, keys.aes), CKR_OK);
    shown!(life, C_DecryptUpdate, session, sealed, 32, plain, &mut length);
    shown!(life, C_DecryptFinal, session, plain, &mut 0);
    assert_eq!(back, DATA);
}

pub fn digests(life: &Life, keys: &Keys) {
    let (session, (data, size)) = (life.session.get(), given(DATA));
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256), [0; 32], 32);
    shown!(life, C_DigestInit, session, &mut by);
    shown!(life, C_Digest, session, data, size, out.as_mut_ptr(), &mut length);
    assert_eq!(call!(life.module, C_DigestInit, session, &mut by), CKR_OK);
    shown!(life, C_DigestUpdate, session, data, size);
    shown!(life, C_DigestKey, session, keys.open);
    let (mut state, mut size) = ([0; 1024], 1024);
    shown!(life, C_GetOperationState, session, state.as_mut_ptr(), &mut size);
    shown!(life, C_SetOperationState, session, state.as_mut_ptr(), size, 0, 0);
    shown!(life, C_DigestFinal, session, out.as_mut_ptr(), &mut length);
}

pub fn signatures(life: &Life, keys: &Keys) {
    let (module, session, (data, size)) = (&life.module, life.session.get(), given(DATA));
    let (mut by, mut out, mut length) = (mechanism(CKM_SHA256_RSA_PKCS), [0; 256], 256);
    let (signature, Pair { public, private }) = (out.as_mut_ptr(), keys.rsa);
    shown!(life, C_SignInit, session, &mut by, private);
    shown!(life, C_Sign, session, data, size, signature, &mut length);
    shown!(life, C_VerifyInit, session, &mut by, public);
    shown!(life, C_Verify, session, data, size, signature, 256);
    shown!(life, C_VerifySignatureInit, session, &mut by, public, signature, 256);
    shown!(life, C_VerifySignature, session, data, size);
    assert_eq!(call!(module, C_SignInit, session, &mut by, private), CKR_OK);
    shown!(life, C_SignUpdate, session, data, size);
    shown!(life, C_SignFinal, session, signature, &mut length);
    assert_eq!(call!(module, C_VerifyInit, session, &mut by, public), CKR_OK);
    shown!(life, C_VerifyUpdate, session, data, size);
    shown!(life, C_VerifyFinal, session, signature, 256);
    assert_eq!(call!(module, C_VerifySignatureInit, session, &mut by, public, signature, 256), CKR_OK);
    shown!(life, C_VerifySignatureUpdate, session, data, size);
    shown!(life, C_VerifySignatureFinal, session);
}

pub fn recovery(life: &Life, keys: &Keys) {
    let (session, (data, size)) = (life.session.get(), given(DATA));
    let (mut by, mut out, mut back, mut length) = (mechanism(CKM_RSA_PKCS), [0; 256], [0; 32], 256);
    shown!(life, C_SignRecoverInit, session, &mut by, keys.rsa.private);
    shown!(life, C_SignRecover, session, data, size, out.as_mut_ptr(), &mut length);
    shown!(life, C_VerifyRecoverInit, session, &mut by, keys.rsa.public);
    length = 32;
    shown!(life, C_VerifyRecover, session, out.as_mut_ptr(), 256, back.as_mut_ptr(), &mut length);
    assert_eq!(back, DATA);
}

pub fn duals(life: &Life, keys: &Keys) {
    let (module, session, (data, size)) = (&life.module, life.session.get(), given(DATA));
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
    shown!(life, C_DigestEncryptUpdate, session, data, size, sealed, &mut length);
    shown!(life, C_DecryptDigestUpdate, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    shown!(life, C_SignEncryptUpdate, session, data, size, sealed, &mut length);
    shown!(life, C_DecryptVerifyUpdate, session, sealed, 32, plain, &mut length);
    assert_eq!(back, DATA);
    let everything = CKF_ENCRYPT | CKF_DECRYPT | CKF_DIGEST | CKF_SIGN | CKF_VERIFY;
    assert_eq!(call!(module, C_SessionCancel, session, everything), CKR_OK);
}

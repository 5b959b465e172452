//! Checks that return codes, output lengths and the termination of operations follow PKCS#11 3.2, wherever an
//! application could notice.

use cryptoki_sys::*;
use pkcs11_tests::keys::{
    Attribute, ED25519, KeyPairHandles, P256, X25519, bytes, no, number, template, yes,
};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, PIN, Result, call, check, fixture};
use std::ptr::null_mut;

fn open_fixture_session() -> (&'static Fixture, CK_SESSION_HANDLE) {
    (fixture(), fixture().open())
}

/// Generates a key pair whose private key has CKA_ALWAYS_AUTHENTICATE.
fn generate_always_authenticate_pair(
    at: &Fixture,
    session: CK_SESSION_HANDLE,
    uses: &[Attribute],
) -> KeyPairHandles {
    let private = [&[yes(CKA_ALWAYS_AUTHENTICATE)], uses].concat();
    let public = [number(CKA_MODULUS_BITS, 2048)];
    at.module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("a pair")
}

/// Any error except CKR_BUFFER_TOO_SMALL terminates the active operation (PKCS#11 3.2 §5.11.2 and similar).
#[test]
fn null_pointer_terminates_operation() {
    let (at, session) = open_fixture_session();
    let (module, aes, ec) =
        (&at.module, at.module.generate_aes_key(session), at.module.generate_ec_pair(session, P256));
    let (mut data, mut out) = ([0u8; 32], [0u8; 64]);
    let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
    let (mut ecb, mut hash, mut ecdsa) =
        (mechanism(CKM_AES_ECB), mechanism(CKM_SHA256), mechanism(CKM_ECDSA_SHA256));
    for _ in 0..2 {
        // Each Init call below succeeds only if the previous CKR_ARGUMENTS_BAD terminated the operation.
        check(call!(module, C_EncryptInit, session, &mut ecb, aes)).expect("C_EncryptInit");
        assert_eq!(call!(module, C_Encrypt, session, data, 32, out, null_mut()), CKR_ARGUMENTS_BAD);
        check(call!(module, C_EncryptInit, session, &mut ecb, aes)).expect("C_EncryptInit");
        assert_eq!(call!(module, C_EncryptUpdate, session, null_mut(), 32, out, &mut 64), CKR_ARGUMENTS_BAD);
        check(call!(module, C_DecryptInit, session, &mut ecb, aes)).expect("C_DecryptInit");
        assert_eq!(call!(module, C_DecryptFinal, session, out, null_mut()), CKR_ARGUMENTS_BAD);
        check(call!(module, C_DigestInit, session, &mut hash)).expect("C_DigestInit");
        assert_eq!(call!(module, C_DigestUpdate, session, null_mut(), 5), CKR_ARGUMENTS_BAD);
        check(call!(module, C_SignInit, session, &mut ecdsa, ec.private)).expect("C_SignInit");
        assert_eq!(call!(module, C_Sign, session, data, 32, out, null_mut()), CKR_ARGUMENTS_BAD);
        check(call!(module, C_VerifyInit, session, &mut ecdsa, ec.public)).expect("C_VerifyInit");
        assert_eq!(call!(module, C_VerifyFinal, session, null_mut(), 64), CKR_ARGUMENTS_BAD);
    }
    // A buffer that is too short does not end the operation.
    check(call!(module, C_DigestInit, session, &mut hash)).expect("C_DigestInit");
    assert_eq!(call!(module, C_Digest, session, data, 32, out, &mut 5), CKR_BUFFER_TOO_SMALL);
    assert_eq!(call!(module, C_Digest, session, data, 32, out, &mut 64), CKR_OK);
}

#[test]
fn null_pointer_terminates_multipart_message() {
    let (at, session) = open_fixture_session();
    let (module, ec, mut ecdsa) =
        (&at.module, at.module.generate_ec_pair(session, P256), mechanism(CKM_ECDSA_SHA256));
    let (mut signature, none) = ([0u8; 64], null_mut());
    check(call!(module, C_MessageSignInit, session, &mut ecdsa, ec.private)).expect("C_MessageSignInit");
    for _ in 0..2 {
        check(call!(module, C_SignMessageBegin, session, none, 0)).expect("C_SignMessageBegin");
        let place = signature.as_mut_ptr();
        let code = call!(module, C_SignMessageNext, session, none, 0, null_mut(), 9, place, &mut 64);
        assert_eq!(code, CKR_ARGUMENTS_BAD);
    }
    check(call!(module, C_MessageSignFinal, session)).expect("no message should be in progress");
}

/// A CKU_CONTEXT_SPECIFIC login authorises one operation: the one most recently started or rejected (§5.6.8).
#[test]
fn context_specific_login_authorizes_one_operation() {
    let (at, session) = open_fixture_session();
    let (module, mut pkcs) = (&at.module, mechanism(CKM_RSA_PKCS));
    assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, PIN), Err(CKR_OPERATION_NOT_INITIALIZED));
    let pair = generate_always_authenticate_pair(at, session, &[yes(CKA_SIGN), yes(CKA_DECRYPT)]);
    let (mut data, mut out) = ([0u8; 256], [0u8; 256]);
    let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
    let sign = || call!(module, C_Sign, session, data, 32, out, &mut 256);

    check(call!(module, C_SignInit, session, &mut pkcs, pair.private)).expect("C_SignInit");
    check(call!(module, C_DecryptInit, session, &mut pkcs, pair.private)).expect("C_DecryptInit");
    assert_eq!(sign(), CKR_USER_NOT_LOGGED_IN);
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("the password");
    assert_eq!(sign(), CKR_OK, "the login should apply to the most recently rejected operation");
    check(call!(module, C_DecryptInit, session, null_mut(), 0)).expect("the decryption ends");

    check(call!(module, C_DecryptInit, session, &mut pkcs, pair.private)).expect("C_DecryptInit");
    check(call!(module, C_SignInit, session, &mut pkcs, pair.private)).expect("C_SignInit");
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("the password");
    assert_eq!(sign(), CKR_OK);
    let opened = call!(module, C_Decrypt, session, data, 256, out, &mut 256);
    assert_eq!(opened, CKR_USER_NOT_LOGGED_IN, "the login should not apply to the earlier decryption");

    check(call!(module, C_DecryptInit, session, &mut pkcs, pair.private)).expect("C_DecryptInit");
    check(call!(module, C_SignInit, session, &mut pkcs, pair.private)).expect("C_SignInit");
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("the password");
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("a second login, for the other operation");
    assert_eq!(sign(), CKR_OK);
    assert_ne!(call!(module, C_Decrypt, session, data, 256, out, &mut 256), CKR_USER_NOT_LOGGED_IN);
    assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, PIN), Err(CKR_OPERATION_NOT_INITIALIZED));
}

#[test]
fn invalid_session_takes_precedence_over_other_errors() {
    let module = &fixture().module;
    let mut unknown = CK_MECHANISM { mechanism: 0x7777_7777, pParameter: null_mut(), ulParameterLen: 0 };
    let mut odd = [CK_ATTRIBUTE { type_: 0x7777_7777, pValue: null_mut(), ulValueLen: 5 }];
    let wrong = CKR_SESSION_HANDLE_INVALID;
    assert_eq!(call!(module, C_SignInit, 99_999, &mut unknown, 1), wrong);
    assert_eq!(call!(module, C_DigestInit, 99_999, &mut unknown), wrong);
    assert_eq!(call!(module, C_GenerateKey, 99_999, &mut unknown, null_mut(), 0, null_mut()), wrong);
    assert_eq!(call!(module, C_CreateObject, 99_999, odd.as_mut_ptr(), 1, &mut 0), wrong);
    assert_eq!(call!(module, C_Encrypt, 99_999, null_mut(), 5, null_mut(), null_mut()), wrong);
    let session = fixture().open();
    assert_eq!(call!(module, C_DigestInit, session, &mut unknown), CKR_MECHANISM_INVALID);
}

fn wrap_key(
    at: &Fixture,
    session: CK_SESSION_HANDLE,
    with: &mut CK_MECHANISM,
    under: u64,
    key: u64,
) -> Result<Vec<u8>> {
    let mut length = 0;
    check(call!(at.module, C_WrapKey, session, with, under, key, null_mut(), &mut length))?;
    let mut out = vec![0; length as usize];
    check(call!(at.module, C_WrapKey, session, with, under, key, out.as_mut_ptr(), &mut length))?;
    out.truncate(length as usize);
    Ok(out)
}

fn unwrap_key(
    at: &Fixture,
    session: CK_SESSION_HANDLE,
    (with, under): (&mut CK_MECHANISM, u64),
    sealed: &[u8],
    attributes: &[Attribute],
) -> Result<u64> {
    let (mut list, mut key) = (template(attributes), 0);
    let (data, size) = (sealed.as_ptr().cast_mut(), sealed.len() as CK_ULONG);
    let (start, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
    check(call!(at.module, C_UnwrapKey, session, with, under, data, size, start, count, &mut key))?;
    Ok(key)
}

/// CKM_AES_KEY_WRAP pads with zeros. The unwrapped key is as long as CKA_VALUE_LEN says (§6.13.7).
#[test]
fn key_wrap_accepts_keys_of_any_length() {
    let (at, session) = open_fixture_session();
    let (module, under, mut kind) =
        (&at.module, at.module.aes_wrapping_key(session), mechanism(CKM_AES_KEY_WRAP));
    for (length, sealed_length) in [(20, 32), (5, 24), (16, 24), (32, 40)] {
        let template = [number(CKA_VALUE_LEN, length), yes(CKA_EXTRACTABLE)];
        let secret = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &template).expect("a secret");
        let sealed = wrap_key(at, session, &mut kind, under, secret).expect("C_WrapKey");
        assert_eq!(sealed.len(), sealed_length, "{length}");
        let secret_of = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let output = [&secret_of[..], &[number(CKA_VALUE_LEN, length)]].concat();
        let back = unwrap_key(at, session, (&mut kind, under), &sealed, &output).expect("C_UnwrapKey");
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE).expect("check value");
        assert_eq!(check_value(back), check_value(secret), "{length}");
        // Unwrapping is rejected if CKA_VALUE_LEN would cut off key bytes and not just the zero padding.
        let short = [&secret_of[..], &[number(CKA_VALUE_LEN, 1)]].concat();
        let cut = unwrap_key(at, session, (&mut kind, under), &sealed, &short);
        assert_eq!(cut, Err(CKR_WRAPPED_KEY_INVALID), "{length}");
    }
    for (pair, key_type) in
        [(module.generate_ec_pair(session, P256), CKK_EC), (module.generate_rsa_pair(session), CKK_RSA)]
    {
        let sealed = wrap_key(at, session, &mut kind, under, pair.private).expect("C_WrapKey");
        let output = [number(CKA_CLASS, CKO_PRIVATE_KEY), number(CKA_KEY_TYPE, key_type)];
        let back = unwrap_key(at, session, (&mut kind, under), &sealed, &output).expect("C_UnwrapKey");
        let info = |key| module.attribute(session, key, CKA_PUBLIC_KEY_INFO).expect("CKA_PUBLIC_KEY_INFO");
        assert_eq!(info(back), info(pair.private));
    }
}

/// C_WrapKey with a token-generated nonce (§6.13.5, §6.13.6), including nonce lengths that CCM allows and GCM does not.
/// Those wrap only a readable key.
#[test]
fn wrap_parameters_support_token_generated_nonce() {
    let (at, session) = open_fixture_session();
    let (module, under) = (&at.module, at.module.aes_wrapping_key(session));
    let hidden = module.generate_aes_key(session);
    let readable = [number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE), no(CKA_SENSITIVE)];
    let readable = module.generate(session, CKM_AES_KEY_GEN, &readable).expect("a readable key");
    for (kind, length) in [(CKM_AES_GCM, 12), (CKM_AES_CCM, 12), (CKM_AES_CCM, 7), (CKM_AES_CCM, 11)] {
        let (mut nonce, mut aad) = (vec![0u8; length], b"header".to_vec());
        let (place, size) = (nonce.as_mut_ptr(), length as CK_ULONG);
        let mut gcm = CK_GCM_WRAP_PARAMS {
            pIv: place,
            ulIvLen: size,
            ulIvFixedBits: 0,
            ivGenerator: CKG_GENERATE,
            pAAD: aad.as_mut_ptr(),
            ulAADLen: 6,
            ulTagBits: 128,
        };
        let mut ccm = CK_CCM_WRAP_PARAMS {
            ulDataLen: 32,
            pNonce: place,
            ulNonceLen: size,
            ulNonceFixedBits: 0,
            nonceGenerator: CKG_GENERATE,
            pAAD: aad.as_mut_ptr(),
            ulAADLen: 6,
            ulMACLen: 16,
        };
        let (parameter, size) = match kind {
            CKM_AES_GCM => ((&raw mut gcm).cast(), size_of_val(&gcm)),
            _ => ((&raw mut ccm).cast(), size_of_val(&ccm)),
        };
        let mut with =
            CK_MECHANISM { mechanism: kind, pParameter: parameter, ulParameterLen: size as CK_ULONG };
        let key = if length < 12 { readable } else { hidden };
        if length < 12 {
            assert_eq!(wrap_key(at, session, &mut with, under, hidden), Err(CKR_MECHANISM_PARAM_INVALID));
        }
        let sealed = wrap_key(at, session, &mut with, under, key).expect("C_WrapKey");
        assert_eq!(sealed.len(), 32 + 16, "the tag comes after the key");
        assert_ne!(nonce, vec![0; length], "{kind:#x}");
        let output = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        let back = unwrap_key(at, session, (&mut with, under), &sealed, &output).expect("C_UnwrapKey");
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE).expect("check value");
        assert_eq!(check_value(back), check_value(key));
        aad[0] ^= 1;
        let other = unwrap_key(at, session, (&mut with, under), &sealed, &output);
        assert_eq!(other, Err(CKR_WRAPPED_KEY_INVALID), "modified associated data should be rejected");
        // C_EncryptInit must reject CK_GCM_WRAP_PARAMS and CK_CCM_WRAP_PARAMS, which are for key wrapping only.
        assert_eq!(call!(module, C_EncryptInit, session, &mut with, key), CKR_MECHANISM_PARAM_INVALID);
    }
}

#[test]
fn mismatched_public_key_info_is_rejected() {
    let (at, session) = open_fixture_session();
    let (module, one, other) =
        (&at.module, at.module.generate_ec_pair(session, P256), at.module.generate_ec_pair(session, P256));
    let info = |key| module.attribute(session, key, CKA_PUBLIC_KEY_INFO).expect("CKA_PUBLIC_KEY_INFO");
    let import = |scalar: &[u8], info: &[u8]| {
        let template = [
            number(CKA_CLASS, CKO_PRIVATE_KEY),
            number(CKA_KEY_TYPE, CKK_EC),
            bytes(CKA_EC_PARAMS, P256),
            bytes(CKA_VALUE, scalar),
            bytes(CKA_PUBLIC_KEY_INFO, info),
        ];
        module.create(session, &template)
    };
    let own = import(&[1; 32], &[]).expect("a private key");
    assert!(import(&[1; 32], &info(own)).is_ok());
    assert_eq!(import(&[1; 32], &info(one.private)), Err(CKR_ATTRIBUTE_VALUE_INVALID));
    assert_eq!(import(&[1; 32], b"none"), Err(CKR_ATTRIBUTE_VALUE_INVALID));
    let point = module.attribute(session, one.public, CKA_EC_POINT).expect("point");
    let public = |info: &[u8]| {
        let template = [
            number(CKA_CLASS, CKO_PUBLIC_KEY),
            number(CKA_KEY_TYPE, CKK_EC),
            bytes(CKA_EC_PARAMS, P256),
            bytes(CKA_EC_POINT, &point),
            bytes(CKA_PUBLIC_KEY_INFO, info),
        ];
        module.create(session, &template).map(drop)
    };
    assert_eq!(public(&info(one.public)), Ok(()));
    assert_eq!(public(&info(other.public)), Err(CKR_ATTRIBUTE_VALUE_INVALID));
}

#[test]
fn ec_point_search_matches_raw_and_der_encodings() {
    let (at, session) = open_fixture_session();
    let module = &at.module;
    let pairs = [
        (module.generate_ed25519_pair(session), CKK_EC_EDWARDS, ED25519),
        (module.generate_x25519_pair(session), CKK_EC_MONTGOMERY, X25519),
    ];
    for (pair, key_type, params) in pairs {
        let held = module.attribute(session, pair.public, CKA_EC_POINT).expect("point");
        module.destroy(session, pair.public).expect("C_DestroyObject");
        let template = [
            number(CKA_CLASS, CKO_PUBLIC_KEY),
            number(CKA_KEY_TYPE, key_type),
            bytes(CKA_EC_PARAMS, params),
            bytes(CKA_EC_POINT, &held[2..]),
            yes(CKA_TOKEN),
        ];
        let key = module.create(session, &template).expect("a public key");
        for point in [&held[..], &held[2..]] {
            let search = [bytes(CKA_EC_POINT, point), number(CKA_CLASS, CKO_PUBLIC_KEY)];
            assert_eq!(module.find(session, &search), Ok(vec![key]), "{} bytes", point.len());
        }
        module.destroy(session, key).expect("C_DestroyObject");
    }
}

#[test]
fn ml_kem_produces_keys_of_requested_length() {
    let (at, session) = open_fixture_session();
    let (module, pair) =
        (&at.module, at.module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_768));
    for (key_type, length) in [(CKK_AES, 16), (CKK_AES, 24), (CKK_AES, 32), (CKK_GENERIC_SECRET, 16)] {
        let asked = [number(CKA_KEY_TYPE, key_type), number(CKA_VALUE_LEN, length)];
        let (ciphertext, encapsulated) =
            module.encapsulate(session, pair.public, &asked).expect("C_EncapsulateKey");
        let decapsulated =
            module.decapsulate(session, pair.private, &asked, &ciphertext).expect("C_DecapsulateKey");
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE).expect("check value");
        assert_eq!(check_value(encapsulated), check_value(decapsulated), "{length}");
        assert_eq!(module.attribute(session, encapsulated, CKA_VALUE_LEN), Ok(length.to_ne_bytes().to_vec()));
    }
    let long = [number(CKA_VALUE_LEN, 33)];
    assert!(
        module.encapsulate(session, pair.public, &long).is_err(),
        "a key longer than the 32-byte shared secret should be rejected"
    );
}

#[test]
fn invalid_rsa_exponent_is_template_inconsistent() {
    let (at, session) = open_fixture_session();
    for exponent in [&[1][..], &[4], &[0], &[1, 0, 0, 0, 1]] {
        let public = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, exponent)];
        let made = at.module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[]);
        assert_eq!(made.map(drop), Err(CKR_TEMPLATE_INCONSISTENT), "{exponent:?}");
    }
}

#[test]
fn key_sizes_are_reported_in_standard_units() {
    let (at, mut info) = (fixture(), CK_MECHANISM_INFO::default());
    for (kind, sizes) in [
        (CKM_SP800_108_COUNTER_KDF, (8, 8 << 20)),
        (CKM_SP800_108_FEEDBACK_KDF, (8, 8 << 20)),
        (CKM_SP800_108_DOUBLE_PIPELINE_KDF, (8, 8 << 20)),
        (CKM_CHACHA20, (256, 256)),
        (CKM_HSS, (0, 0)),
        (CKM_TLS12_MASTER_KEY_DERIVE_DH, (48, 48)),
        (CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH, (48, 48)),
        (CKM_AES_CBC, (16, 32)),
    ] {
        check(call!(at.module, C_GetMechanismInfo, 0, kind, &mut info)).expect("C_GetMechanismInfo");
        assert_eq!((info.ulMinKeySize, info.ulMaxKeySize), sizes, "{kind:#x}");
    }
}

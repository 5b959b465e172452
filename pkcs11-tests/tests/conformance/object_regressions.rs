//! Regression tests for known problems with other tokens, concerning objects, keys and parameters. `login_regressions`
//! covers logins, slots and initialisation.

use cryptoki_sys::*;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{ED25519, P256, bytes, no, number, template, yes};
use pkcs11_tests::params::without_parameter;
use pkcs11_tests::{Fixture, call, relaxed_fixture as fixture};
use std::ptr::null_mut;

fn open_session() -> (&'static Fixture, CK_SESSION_HANDLE) {
    (fixture(), fixture().open())
}

/// The Go library crypto11 searches with an empty CKA_LABEL for a key that has no label. AWS CloudHSM rejects that
/// search, but this token must accept it.
#[test]
fn search_with_empty_label_finds_unlabelled_key() {
    let (at, session) = open_session();
    let key = [number(CKA_VALUE_LEN, 16), bytes(CKA_ID, b"unlabelled")];
    let key = at.module.generate(session, CKM_AES_KEY_GEN, &key).expect("key");
    let search = [bytes(CKA_ID, b"unlabelled"), bytes(CKA_LABEL, b"")];
    assert_eq!(at.module.find(session, &search), Ok(vec![key]));
    let mut null = [CK_ATTRIBUTE { type_: CKA_LABEL, pValue: null_mut(), ulValueLen: 0 }];
    assert_eq!(call!(at.module, C_FindObjectsInit, session, null.as_mut_ptr(), 1), CKR_OK);
    assert_eq!(call!(at.module, C_FindObjectsFinal, session), CKR_OK);
}

#[test]
fn two_keys_may_share_an_id() {
    let (at, session) = open_session();
    let key = [number(CKA_VALUE_LEN, 16), yes(CKA_TOKEN), bytes(CKA_ID, b"twin"), bytes(CKA_LABEL, b"twin")];
    let mut keys = [0; 2].map(|_| at.module.generate(session, CKM_AES_KEY_GEN, &key).expect("key"));
    keys.sort_unstable();
    let mut found = at.module.find(session, &[bytes(CKA_ID, b"twin")]).expect("find");
    found.sort_unstable();
    assert_eq!(found, keys);
    at.module.destroy(session, keys[0]).expect("destroy");
    assert_eq!(at.module.find(session, &[bytes(CKA_LABEL, b"twin")]), Ok(vec![keys[1]]));
    at.module.destroy(session, keys[1]).expect("destroy");
}

#[test]
fn long_ids_and_labels_are_not_truncated() {
    let (at, session) = open_session();
    let (id, label) = ([7u8; 1000], "\u{e9}".repeat(700));
    let key =
        [number(CKA_VALUE_LEN, 16), yes(CKA_TOKEN), bytes(CKA_ID, &id), bytes(CKA_LABEL, label.as_bytes())];
    let key = at.module.generate(session, CKM_AES_KEY_GEN, &key).expect("key");
    assert_eq!(at.module.attribute(session, key, CKA_ID), Ok(id.to_vec()));
    assert_eq!(at.module.attribute(session, key, CKA_LABEL), Ok(label.clone().into_bytes()));
    assert_eq!(at.module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]), Ok(vec![key]));
    assert_eq!(at.module.find(session, &[bytes(CKA_ID, &id[1..])]), Ok(vec![]));
    at.module.destroy(session, key).expect("destroy");
}

/// SunPKCS11 and NSS omit CKA_DERIVE when they generate an EC key, and then use the key for ECDH.
#[test]
fn ec_key_allows_derivation_by_default() {
    let (at, session) = open_session();
    let pair = at.module.generate_ec_pair(session, P256);
    let mut point = at.module.attribute(session, pair.public, CKA_EC_POINT).expect("point");
    let mut params = CK_ECDH1_DERIVE_PARAMS {
        kdf: CKD_NULL,
        ulSharedDataLen: 0,
        pSharedData: null_mut(),
        ulPublicDataLen: point.len() as CK_ULONG,
        pPublicData: point.as_mut_ptr(),
    };
    let mut mechanism = without_parameter(CKM_ECDH1_DERIVE);
    mechanism.pParameter = (&raw mut params).cast();
    mechanism.ulParameterLen = size_of_val(&params) as CK_ULONG;
    let wanted =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32)];
    let (mut list, mut key) = (template(&wanted), 0);
    let code =
        call!(at.module, C_DeriveKey, session, &mut mechanism, pair.private, list.as_mut_ptr(), 3, &mut key);
    assert_eq!(code, CKR_OK);
}

/// pkcs11-provider passes both `pApplication` and `Notify` to C_OpenSession. libp11 and NSS pass only one of them.
#[test]
fn notify_and_application_pointers_accepted() {
    unsafe extern "C" fn abort_if_called(_: CK_SESSION_HANDLE, _: CK_NOTIFICATION, _: CK_VOID_PTR) -> CK_RV {
        std::process::abort()
    }
    let at = fixture();
    let (mut application, mut session) = (0u64, 0);
    let application_pointer = (&raw mut application).cast();
    let flags = CKF_SERIAL_SESSION | CKF_RW_SESSION;
    assert_eq!(
        call!(at.module, C_OpenSession, 0, flags, application_pointer, Some(abort_if_called), &mut session),
        CKR_OK
    );
    at.module.generate_ec_pair(session, P256);
    assert_eq!((call!(at.module, C_CloseSession, session), application), (CKR_OK, 0));
}

/// smallstep, pkcs11-provider and others do arithmetic on the maximum session counts. The token therefore reports 0
/// ("unlimited") instead of -1 ("unavailable").
#[test]
fn max_session_count_is_effectively_infinite() {
    let at = fixture();
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(at.module, C_GetTokenInfo, 0, &mut info), CKR_OK);
    assert_eq!(
        (info.ulMaxSessionCount, info.ulMaxRwSessionCount),
        (CK_EFFECTIVELY_INFINITE, CK_EFFECTIVELY_INFINITE)
    );
    assert_eq!(CK_EFFECTIVELY_INFINITE, 0);
    let sessions: Vec<_> = (0..2000).map(|_| at.open()).collect();
    for session in sessions {
        assert_eq!(call!(at.module, C_CloseSession, session), CKR_OK);
    }
}

/// keytool makes a key pair in the session and copies it to the token under a new CKA_ID.
#[test]
fn keytool_copies_a_session_key_to_the_token() {
    let (at, session) = open_session();
    let pair = at.module.generate_ec_pair(session, P256);
    let change = [yes(CKA_TOKEN), bytes(CKA_ID, b"keytool")];
    let (mut change, mut copy) = (template(&change), 0);
    let code = call!(at.module, C_CopyObject, session, pair.private, change.as_mut_ptr(), 2, &mut copy);
    assert_eq!(code, CKR_OK);
    assert_eq!(at.module.find(session, &[bytes(CKA_ID, b"keytool"), yes(CKA_TOKEN)]), Ok(vec![copy]));
    assert_eq!(call!(at.module, C_SignInit, session, &mut without_parameter(CKM_ECDSA), copy), CKR_OK);
    assert_eq!(call!(at.module, C_SessionCancel, session, CKF_SIGN), CKR_OK);
    at.module.destroy(session, copy).expect("destroy");
}

/// OpenSSL engines and providers need the public key, so it must stay readable from the private key after the public
/// key object is destroyed.
#[test]
fn private_key_exposes_public_key_info() {
    let (at, session) = open_session();
    for pair in [
        at.module.generate_ec_pair(session, P256),
        at.module.generate_ed25519_pair(session),
        at.module.generate_rsa_pair(session),
    ] {
        let info = |key| at.module.attribute(session, key, CKA_PUBLIC_KEY_INFO).expect("CKA_PUBLIC_KEY_INFO");
        let public = info(pair.public);
        at.module.destroy(session, pair.public).expect("destroy");
        assert_eq!(info(pair.private), public);
        assert_eq!(public[0], 0x30, "a SubjectPublicKeyInfo");
    }
}

/// OpenSSH and older tools encode CKA_EC_PARAMS as a PrintableString curve name; newer tools use the OID. CKA_EC_POINT
/// may be raw bytes or a DER OCTET STRING. All combinations must work.
#[test]
fn ed25519_accepts_all_curve_and_point_encodings() {
    let (at, session) = open_session();
    let named = b"\x13\x0cedwards25519";
    for params in [ED25519, named] {
        let pair = at
            .module
            .generate_pair(session, CKM_EC_EDWARDS_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, params)], &[])
            .expect("pair");
        let point = at.module.attribute(session, pair.public, CKA_EC_POINT).expect("point");
        let raw = &point[point.len() - 32..];
        for point in [&point[..], raw] {
            let public = [
                number(CKA_CLASS, CKO_PUBLIC_KEY),
                number(CKA_KEY_TYPE, CKK_EC_EDWARDS),
                bytes(CKA_EC_PARAMS, params),
                bytes(CKA_EC_POINT, point),
                yes(CKA_VERIFY),
            ];
            let public = at.module.create(session, &public).expect("public key");
            let code = call!(at.module, C_VerifyInit, session, &mut without_parameter(CKM_EDDSA), public);
            assert_eq!(code, CKR_OK);
            assert_eq!(call!(at.module, C_SessionCancel, session, CKF_VERIFY), CKR_OK);
        }
    }
}

/// Searching by CKA_SIGN must work: OpenSSH searches for signing keys first, and only then for any key.
#[test]
fn keys_are_found_by_usage_attributes() {
    let (at, session) = open_session();
    let key = |usage| {
        let attributes = [number(CKA_VALUE_LEN, 16), bytes(CKA_LABEL, b"by usage"), usage];
        at.module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("key")
    };
    let (signs, does_not) = (key(yes(CKA_SIGN)), key(no(CKA_SIGN)));
    let label = bytes(CKA_LABEL, b"by usage");
    assert_eq!(at.module.find(session, &[label.clone(), yes(CKA_SIGN)]), Ok(vec![signs]));
    assert_eq!(at.module.find(session, &[label.clone(), no(CKA_SIGN)]), Ok(vec![does_not]));
    assert_eq!(at.module.find(session, &[label]).map(|found| found.len()), Ok(2));
}

/// Java ignores mechanisms whose values do not fit in 32 bits. It also treats a mechanism that can verify but not sign
/// as "legacy", and disables every algorithm that needs that mechanism.
#[test]
fn mechanism_list_is_compatible_with_java() {
    let at = fixture();
    let mut count = 0;
    assert_eq!(call!(at.module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
    let mut list = vec![0; count as usize];
    assert_eq!(call!(at.module, C_GetMechanismList, 0, list.as_mut_ptr(), &mut count), CKR_OK);
    for kind in list {
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(at.module, C_GetMechanismInfo, 0, kind, &mut info), CKR_OK);
        assert!(u32::try_from(kind).is_ok(), "{kind:#x}");
        assert!(i32::try_from(info.ulMaxKeySize).is_ok(), "{kind:#x}");
        // Exempt HSS, which Java does not support anyway. The token only verifies HSS, because restoring a stateful
        // private key from a backup would reuse one-time signatures.
        let signs = info.flags & CKF_SIGN != 0 || kind == CKM_HSS;
        assert!(
            info.flags & CKF_VERIFY == 0 || signs,
            "{kind:#x} verifies but does not sign, so Java would disable it"
        );
    }
}

/// NSS and pkcs11-tool call C_SeedRandom on every token, and sometimes request zero random bytes.
#[test]
fn seeds_and_empty_random_are_accepted() {
    let (at, session) = open_session();
    let mut seed = [1u8; 64];
    assert_eq!(call!(at.module, C_SeedRandom, session, seed.as_mut_ptr(), 64), CKR_OK);
    assert_eq!(call!(at.module, C_GenerateRandom, session, seed.as_mut_ptr(), 0), CKR_OK);
    assert_eq!(seed, [1; 64]);
    assert_eq!(call!(at.module, C_GenerateRandom, session, seed.as_mut_ptr(), 64), CKR_OK);
    assert_ne!(seed, [1; 64]);
}

/// Oracle TDE stores data objects alongside its master keys, and searches for both by long labels.
#[test]
fn oracle_tde_objects_are_found_by_label() {
    let (at, session) = open_session();
    let label = format!("ORACLE.SECURITY.KM.ENCRYPTION.{}", "3".repeat(60));
    let data = [
        number(CKA_CLASS, CKO_DATA),
        yes(CKA_TOKEN),
        yes(CKA_PRIVATE),
        bytes(CKA_LABEL, label.as_bytes()),
        bytes(CKA_APPLICATION, b"Oracle"),
        bytes(CKA_VALUE, b"ORACLE.TDE.HSM.MK.06"),
    ];
    let data = at.module.create(session, &data).expect("data object");
    let key = [
        number(CKA_VALUE_LEN, 32),
        yes(CKA_TOKEN),
        no(CKA_EXTRACTABLE),
        yes(CKA_SENSITIVE),
        yes(CKA_ENCRYPT),
        yes(CKA_DECRYPT),
        yes(CKA_WRAP),
        yes(CKA_UNWRAP),
        bytes(CKA_LABEL, b"ORACLE.TDE.HSM.MK.06"),
    ];
    let key = at.module.generate(session, CKM_AES_KEY_GEN, &key).expect("master key");
    let other = at.open();
    let search = [number(CKA_CLASS, CKO_DATA), bytes(CKA_LABEL, label.as_bytes())];
    assert_eq!(at.module.find(other, &search), Ok(vec![data]));
    let name = at.module.attribute(other, data, CKA_VALUE).expect("value");
    assert_eq!(
        at.module.find(other, &[number(CKA_CLASS, CKO_SECRET_KEY), bytes(CKA_LABEL, &name)]),
        Ok(vec![key])
    );
    for object in [data, key] {
        at.module.destroy(session, object).expect("destroy");
    }
}

/// A forked child must be able to sign with the parent's login, because nginx, Apache and BIND log in and then fork
/// their workers.
#[test]
fn child_can_sign_after_login_and_fork() {
    let (at, session) = open_session();
    let pair = at.module.generate_ec_pair(session, P256);
    let sign = || {
        let (mut hash, mut signature, mut length) = ([1u8; 32], [0u8; 64], 64);
        let code = call!(at.module, C_SignInit, session, &mut without_parameter(CKM_ECDSA), pair.private);
        let signed =
            call!(at.module, C_Sign, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length);
        code == CKR_OK && signed == CKR_OK
    };
    for _ in 0..3 {
        assert!(ForkedChild::start(sign).wait_for_success(), "the child signs");
        assert!(sign(), "the parent should still be able to sign");
    }
}

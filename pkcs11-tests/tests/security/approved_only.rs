//! Tests of a slot with `approved_only`. Every advertised mechanism works, and all others are rejected, as are
//! parameters and keys that FIPS 140-3 does not approve.

mod operations;

use cryptoki_sys::*;
use operations::MechanismTester;
use pkcs11_tests::derivation::{HKDF, counter, ecdh, leak_copy, sp800_108};
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{Attribute, BP384, P256, X25519, bytes, no, number, yes};
use pkcs11_tests::params::{any_mechanism, mechanism, with};
use pkcs11_tests::{ALLOW_SWITCHES, Module, Result, call, check};
use std::ptr::null_mut;

/// Creates a fixture in which slot 0 allows only FIPS-approved mechanisms, and slot 1 allows all mechanisms.
fn create_approved_only_fixture() -> ExclusiveFixture {
    let at = ExclusiveFixture::new();
    let text = std::fs::read_to_string(&at.config).expect("configuration");
    let mut text = text.replace("[slot.kdf]", "approved_only = true\n[slot.kdf]");
    text.push_str("[[slot]]\nid = 1\npath = \"other.db\"\n[slot.allow]\n");
    ALLOW_SWITCHES.iter().for_each(|switch| text.push_str(&format!("{switch} = true\n")));
    std::fs::write(&at.config, text).expect("configuration");
    at.module.initialize(&at.config).expect("C_Initialize");
    at.module.create_token();
    at
}

fn list_mechanisms(module: &Module, slot: CK_SLOT_ID) -> Vec<(CK_MECHANISM_TYPE, CK_FLAGS)> {
    let mut count = 0;
    assert_eq!(call!(module, C_GetMechanismList, slot, null_mut(), &mut count), CKR_OK);
    let mut kinds = vec![0; count as usize];
    assert_eq!(call!(module, C_GetMechanismList, slot, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let flags = |kind| {
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(module, C_GetMechanismInfo, slot, kind, &mut info), CKR_OK);
        info.flags
    };
    kinds.into_iter().map(|kind| (kind, flags(kind))).collect()
}

#[test]
fn all_advertised_mechanisms_work() {
    let at = create_approved_only_fixture();
    let bench = MechanismTester::new(&at.module);
    let served = list_mechanisms(&at.module, 0);
    for (kind, flags) in &served {
        assert!(
            bench.check_all_operations(*kind, *flags) > 0,
            "{kind:#x} is advertised but supports no operation"
        );
    }
    let has = |kind| served.iter().any(|(served, _)| *served == kind);
    for kind in [CKM_SHA256_RSA_PKCS, CKM_ECDSA_SHA384, CKM_AES_GCM, CKM_ML_DSA, CKM_ML_KEM, CKM_SHA256_HMAC]
    {
        assert!(has(kind), "{kind:#x} is missing");
    }
    for kind in [CKM_SHA1_RSA_PKCS, CKM_RSA_PKCS, CKM_ECDSA, CKM_CHACHA20_POLY1305, CKM_DES3_CBC, CKM_SHA_1] {
        assert!(!has(kind), "{kind:#x} is unapproved but advertised");
    }
}

/// Tries to start each operation that `flags` (the mechanism's `CKF_` flags on the unrestricted slot) advertises.
/// Returns the return code of each attempt.
fn try_init_operations(
    module: &Module,
    session: CK_SESSION_HANDLE,
    kind: CK_MECHANISM_TYPE,
    flags: CK_FLAGS,
) -> Vec<CK_RV> {
    let (key, none) = (module.generate_aes_key(session), null_mut::<CK_ATTRIBUTE>());
    let bare = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
    let with = if flags & CKF_GENERATE != 0 { bare } else { any_mechanism(kind) };
    let with = &raw mut *Box::leak(Box::new(with));
    let mut codes = Vec::new();
    let mut begin = |flag, call: &dyn Fn() -> CK_RV| {
        if flags & flag != 0 {
            codes.push(call());
        }
    };
    begin(CKF_DIGEST, &|| call!(module, C_DigestInit, session, with));
    begin(CKF_ENCRYPT, &|| call!(module, C_EncryptInit, session, with, key));
    begin(CKF_DECRYPT, &|| call!(module, C_DecryptInit, session, with, key));
    begin(CKF_SIGN, &|| call!(module, C_SignInit, session, with, key));
    begin(CKF_VERIFY, &|| call!(module, C_VerifyInit, session, with, key));
    begin(CKF_SIGN_RECOVER, &|| call!(module, C_SignRecoverInit, session, with, key));
    begin(CKF_MESSAGE_SIGN, &|| call!(module, C_MessageSignInit, session, with, key));
    begin(CKF_MESSAGE_ENCRYPT, &|| call!(module, C_MessageEncryptInit, session, with, key));
    begin(CKF_GENERATE, &|| call!(module, C_GenerateKey, session, with, none, 0, &mut 0));
    begin(CKF_GENERATE_KEY_PAIR, &|| {
        call!(module, C_GenerateKeyPair, session, with, none, 0, none, 0, &mut 0, &mut 0)
    });
    begin(CKF_WRAP, &|| call!(module, C_WrapKey, session, with, key, key, null_mut(), &mut 0));
    begin(CKF_UNWRAP, &|| {
        call!(module, C_UnwrapKey, session, with, key, [0; 64].as_mut_ptr(), 64, none, 0, &mut 0)
    });
    begin(CKF_DERIVE, &|| call!(module, C_DeriveKey, session, with, key, none, 0, &mut 0));
    begin(CKF_ENCAPSULATE, &|| {
        call!(module, C_EncapsulateKey, session, with, key, none, 0, null_mut(), &mut 0, &mut 0)
    });
    codes
}

#[test]
fn unapproved_mechanisms_are_rejected() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    let served = list_mechanisms(module, 0);
    let mut refused = 0;
    for (kind, flags) in list_mechanisms(module, 1) {
        if served.iter().any(|(served, _)| *served == kind) {
            continue;
        }
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(module, C_GetMechanismInfo, 0, kind, &mut info), CKR_MECHANISM_INVALID);
        let codes = try_init_operations(module, session, kind, flags);
        assert!(
            !codes.is_empty() && codes.iter().all(|code| *code == CKR_MECHANISM_INVALID),
            "{kind:#x}: {codes:x?}"
        );
        refused += 1;
    }
    assert!(refused > 50, "only {refused} mechanisms are refused");
}

/// Returns the result of C_SignInit or C_EncryptInit, and cancels the operation if it started.
fn try_sign_or_encrypt_init(
    module: &Module,
    session: CK_SESSION_HANDLE,
    signs: bool,
    mut with: CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
) -> CK_RV {
    if signs {
        let code = call!(module, C_SignInit, session, &mut with, key);
        call!(module, C_SignInit, session, null_mut(), 0);
        return code;
    }
    let code = call!(module, C_EncryptInit, session, &mut with, key);
    call!(module, C_EncryptInit, session, null_mut(), 0);
    code
}

#[test]
fn unapproved_parameters_are_rejected() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    let bad = CKR_MECHANISM_PARAM_INVALID;
    let (aes, rsa, secret) = (
        module.generate_aes_key(session),
        module.generate_rsa_pair(session),
        module.generate_generic_secret(session),
    );
    let gcm = |iv: &[u8; 12], bits| {
        let params = CK_GCM_PARAMS {
            pIv: leak_copy(iv),
            ulIvLen: 12,
            ulIvBits: 96,
            ulTagBits: bits,
            ..Default::default()
        };
        with(CKM_AES_GCM, params)
    };
    // A caller-supplied nonce is rejected, even after a token-generated one. So is a short tag.
    assert_eq!(try_sign_or_encrypt_init(module, session, false, gcm(&[0; 12], 128), aes), CKR_OK);
    assert_eq!(try_sign_or_encrypt_init(module, session, false, gcm(&[9; 12], 128), aes), bad);
    assert_eq!(try_sign_or_encrypt_init(module, session, false, gcm(&[0; 12], 64), aes), bad);
    for (iv, expected) in [([0; 12], CKR_OK), ([9; 12], bad), ([0; 12], CKR_OK)] {
        // Finish the operation, so that the next one may reuse its cached state. The token must still check the next
        // nonce.
        let init_code = call!(module, C_EncryptInit, session, &mut gcm(&iv, 128), aes);
        assert_eq!(init_code, expected);
        if init_code == CKR_OK {
            let (mut data, mut length) = ([1; 32], 32);
            assert_eq!(
                call!(module, C_Encrypt, session, data.as_mut_ptr(), 16, data.as_mut_ptr(), &mut length),
                CKR_OK
            );
        }
    }
    let pss = |hash, mgf, length| {
        with(CKM_SHA256_RSA_PKCS_PSS, CK_RSA_PKCS_PSS_PARAMS { hashAlg: hash, mgf, sLen: length })
    };
    for (params, expected) in [
        (pss(CKM_SHA256, CKG_MGF1_SHA256, 32), CKR_OK),
        (pss(CKM_SHA256, CKG_MGF1_SHA1, 32), bad),
        (pss(CKM_SHA256, CKG_MGF1_SHA256, 33), bad),
    ] {
        assert_eq!(try_sign_or_encrypt_init(module, session, true, params, rsa.private), expected);
    }
    for (length, expected) in [(4 as CK_ULONG, CKR_OK), (3, bad)] {
        assert_eq!(
            try_sign_or_encrypt_init(module, session, true, with(CKM_AES_CMAC_GENERAL, length), aes),
            expected
        );
        assert_eq!(
            try_sign_or_encrypt_init(module, session, true, with(CKM_SHA256_HMAC_GENERAL, length), secret),
            expected
        );
    }
    let password = |password: &[u8], salt, iterations| -> Result<()> {
        let key = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32)];
        module.generate_with(session, operations::pbkdf2(password, salt, iterations), &key).map(drop)
    };
    assert_eq!(password(b"a long password", 16, 1000), Ok(()));
    for (short, salt, iterations) in
        [(&b"short"[..], 16, 1000), (b"a long password", 15, 1000), (b"a long password", 16, 999)]
    {
        assert_eq!(password(short, salt, iterations), Err(bad));
    }
    let hkdf = with(CKM_HKDF_DERIVE, CK_HKDF_PARAMS { prfHashMechanism: CKM_BLAKE2B_256, ..HKDF });
    let derived =
        module.derive(session, hkdf, module.generate_derivation_key(session), &[number(CKA_VALUE_LEN, 32)]);
    assert_eq!(derived, Err(bad));
}

/// Returns the result of C_EncryptMessage with this nonce generator.
fn try_encrypt_message(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    generator: CK_GENERATOR_FUNCTION,
) -> CK_RV {
    let (mut nonce, mut tag, mut data, mut out, mut length) = ([9; 12], [0; 16], [1; 8], [0; 8], 8);
    let mut gcm = CK_GCM_MESSAGE_PARAMS {
        pIv: nonce.as_mut_ptr(),
        ulIvLen: 12,
        ulIvFixedBits: 0,
        ivGenerator: generator,
        pTag: tag.as_mut_ptr(),
        ulTagBits: 128,
    };
    let (parameter, size, none) = ((&raw mut gcm).cast(), size_of_val(&gcm) as CK_ULONG, null_mut());
    let mut plain = CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: none, ulParameterLen: 0 };
    assert_eq!(call!(module, C_MessageEncryptInit, session, &mut plain, key), CKR_OK);
    let (data, out, none) = (data.as_mut_ptr(), out.as_mut_ptr(), null_mut());
    let code = call!(module, C_EncryptMessage, session, parameter, size, none, 0, data, 8, out, &mut length);
    assert_eq!(call!(module, C_MessageEncryptFinal, session), CKR_OK);
    code
}

/// In FIPS-approved-only mode, unapproved parameters are also rejected for key derivation, key wrapping, signatures and
/// message-based encryption.
#[test]
fn unapproved_derive_wrap_and_message_parameters_are_rejected() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    let bad = CKR_MECHANISM_PARAM_INVALID;
    let (aes, secret) = (module.generate_aes_key(session), module.generate_generic_secret(session));
    for (generator, expected) in
        [(CKG_GENERATE, CKR_OK), (CKG_GENERATE_RANDOM, CKR_OK), (CKG_NO_GENERATE, bad)]
    {
        assert_eq!(try_encrypt_message(module, session, aes, generator), expected, "{generator:#x}");
    }
    for (prf, expected) in [(CKM_SHA512_HMAC, None), (CKM_BLAKE2B_512_HMAC, Some(bad))] {
        let fields = [counter(CK_SP800_108_ITERATION_VARIABLE, 32)];
        let with = sp800_108(CKM_SP800_108_COUNTER_KDF, prf, &fields, b"");
        let derived = module.derive(
            session,
            with,
            module.generate_derivation_key(session),
            &[number(CKA_VALUE_LEN, 32)],
        );
        assert_eq!(derived.err(), expected, "{prf:#x}");
    }
    for (hash, expected) in [(CKM_SHA384, CKR_OK), (CKM_SHA224, bad)] {
        let mac = CK_TLS_MAC_PARAMS { prfHashMechanism: hash, ulMacLength: 12, ulServerOrClient: 1 };
        assert_eq!(
            try_sign_or_encrypt_init(module, session, true, with(CKM_TLS12_MAC, mac), secret),
            expected,
            "{hash:#x}"
        );
    }
    let wrapping = module.generate_wrapping_pair(session, CKM_EC_KEY_PAIR_GEN, P256);
    let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 16)];
    let open = module.generate(session, CKM_AES_KEY_GEN, &open).expect("a key");
    for (kdf, expected) in [(CKD_SHA256_KDF, CKR_OK), (CKD_NULL, bad)] {
        let none = null_mut();
        let between =
            CK_ECDH_AES_KEY_WRAP_PARAMS { ulAESKeyBits: 256, kdf, ulSharedDataLen: 0, pSharedData: none };
        let (mut with, mut length) = (with(CKM_ECDH_AES_KEY_WRAP, between), 0);
        let code = call!(module, C_WrapKey, session, &mut with, wrapping.public, open, none, &mut length);
        assert_eq!(code, expected, "{kdf:#x}");
    }
    let ed = module.generate_ed25519_pair(session);
    for (hashes, expected) in [(CK_TRUE, CKR_OK), (CK_FALSE, bad)] {
        let context =
            CK_EDDSA_PARAMS { phFlag: hashes, ulContextDataLen: 4, pContextData: leak_copy(b"text") };
        assert_eq!(
            try_sign_or_encrypt_init(module, session, true, with(CKM_EDDSA, context), ed.private),
            expected
        );
    }
    for (set, expected) in [(CKP_ML_DSA_44, CKR_OK), (CKP_ML_DSA_65, CKR_KEY_SIZE_RANGE)] {
        let pair = module.pair_with_parameter_set(session, CKM_ML_DSA_KEY_PAIR_GEN, set);
        let with = mechanism(CKM_HASH_ML_DSA_SHA256);
        assert_eq!(
            try_sign_or_encrypt_init(module, session, true, with, pair.private),
            expected,
            "the hash must be at least as strong as the key"
        );
    }
}

/// ECDH with `CKD_NULL` may produce a generic secret as the input for a KDF, but not an AES key.
#[test]
fn key_agreement_without_kdf_cannot_produce_aes_key() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    let (own, peer) = (module.generate_ec_pair(session, P256), module.generate_ec_pair(session, P256));
    let point = module.attribute(session, peer.public, CKA_EC_POINT).expect("a point");
    let derive = |kdf, kind| {
        let key = [number(CKA_KEY_TYPE, kind), number(CKA_VALUE_LEN, 32)];
        module.derive(session, ecdh(CKM_ECDH1_DERIVE, kdf, b"", &point), own.private, &key).map(drop)
    };
    assert_eq!(derive(CKD_SHA256_KDF, CKK_AES), Ok(()));
    assert_eq!(derive(CKD_NULL, CKK_GENERIC_SECRET), Ok(()));
    assert_eq!(derive(CKD_NULL, CKK_AES), Err(CKR_TEMPLATE_INCONSISTENT));
    assert_eq!(derive(CKD_BLAKE2B_256_KDF, CKK_AES), Err(CKR_MECHANISM_PARAM_INVALID));
}

fn secret_key_template(kind: CK_KEY_TYPE, length: usize) -> Vec<Attribute> {
    let value = bytes(CKA_VALUE, &vec![0x5a; length]);
    vec![number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, kind), value, yes(CKA_SIGN)]
}

#[test]
fn unapproved_keys_are_rejected() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    for (kind, length, expected) in [
        (CKK_GENERIC_SECRET, 14, None),
        (CKK_GENERIC_SECRET, 13, Some(CKR_KEY_SIZE_RANGE)),
        (CKK_SHA256_HMAC, 32, None),
        (CKK_BLAKE2B_256_HMAC, 32, Some(CKR_ATTRIBUTE_VALUE_INVALID)),
        (CKK_CHACHA20, 32, Some(CKR_ATTRIBUTE_VALUE_INVALID)),
        (CKK_DES3, 24, Some(CKR_ATTRIBUTE_VALUE_INVALID)),
    ] {
        assert_eq!(
            module.create(session, &secret_key_template(kind, length)).err(),
            expected,
            "{kind:#x} of {length}"
        );
    }
    let secp256k1 = b"\x06\x05\x2b\x81\x04\x00\x0a";
    for curve in [BP384, secp256k1] {
        let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, curve)], &[]);
        assert_eq!(pair.err(), Some(CKR_ATTRIBUTE_VALUE_INVALID));
    }
    let pair =
        module.generate_pair(session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, X25519)], &[]);
    assert_eq!(pair.err(), Some(CKR_MECHANISM_INVALID));
    // A legacy 1024-bit RSA public key may still verify signatures, but may not encrypt.
    let old = [
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_RSA),
        bytes(CKA_MODULUS, &[0xc5; 128]),
        bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1]),
        yes(CKA_VERIFY),
        yes(CKA_ENCRYPT),
    ];
    let old = module.create(session, &old).expect("an old public key");
    assert_eq!(call!(module, C_VerifyInit, session, &mut mechanism(CKM_SHA256_RSA_PKCS), old), CKR_OK);
    assert_eq!(
        try_sign_or_encrypt_init(module, session, false, mechanism(CKM_RSA_PKCS_OAEP), old),
        CKR_KEY_SIZE_RANGE
    );
}

/// Keys that FIPS does not approve stay on the token when `approved_only` is turned on, but can no longer be used.
#[test]
fn existing_unapproved_keys_are_unusable() {
    let at = ExclusiveFixture::with_token();
    let module = &at.module;
    let session = module.user();
    let public = [bytes(CKA_EC_PARAMS, BP384), yes(CKA_TOKEN)];
    let private = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"old")];
    module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("a brainpool pair");
    let short = [
        &secret_key_template(CKK_GENERIC_SECRET, 10)[..],
        &[yes(CKA_TOKEN), yes(CKA_VERIFY), bytes(CKA_LABEL, b"short")],
    ]
    .concat();
    module.create(session, &short).expect("a short secret");
    let text = std::fs::read_to_string(&at.config).expect("configuration");
    std::fs::write(&at.config, text.replace("[slot.kdf]", "approved_only = true\n[slot.kdf]"))
        .expect("configuration");
    at.reinitialize();
    let session = module.user();
    let find = |class, label| {
        module.find(session, &[number(CKA_CLASS, class), bytes(CKA_LABEL, label)]).expect("a search")[0]
    };
    let old = find(CKO_PRIVATE_KEY, b"old");
    assert_eq!(
        try_sign_or_encrypt_init(module, session, true, mechanism(CKM_ECDSA_SHA384), old),
        CKR_KEY_FUNCTION_NOT_PERMITTED
    );
    let short = find(CKO_SECRET_KEY, b"short");
    assert_eq!(
        try_sign_or_encrypt_init(module, session, true, mechanism(CKM_SHA256_HMAC), short),
        CKR_KEY_SIZE_RANGE
    );
}

fn validation_flags(module: &Module, session: CK_SESSION_HANDLE) -> CK_FLAGS {
    let mut flags = 7;
    check(call!(module, C_GetSessionValidationFlags, session, CKS_LAST_VALIDATION_OK, &mut flags))
        .expect("flags");
    flags
}

/// Returns the flags that an approved operation sets: those of all CKO_VALIDATION objects. Only the FIPS build has such
/// an object.
fn defined_validation_flags(module: &Module, session: CK_SESSION_HANDLE) -> CK_FLAGS {
    let objects = module.find(session, &[number(CKA_CLASS, CKO_VALIDATION)]).expect("a search");
    let known =
        objects.iter().map(|object| module.attribute(session, *object, CKA_VALIDATION_FLAG).expect("a flag"));
    let all = known.fold(0, |all, flag| all | CK_ULONG::from_ne_bytes(flag.try_into().expect("a number")));
    assert_eq!(all != 0, !objects.is_empty(), "a validation object defines a flag");
    all
}

/// A test case: whether the operation signs (otherwise it encrypts), its mechanism, its key, and the expected return
/// code on a slot with `approved_only`.
type ApprovalCase = (bool, CK_MECHANISM, CK_OBJECT_HANDLE, CK_RV);

fn approval_cases(module: &Module, session: CK_SESSION_HANDLE) -> [ApprovalCase; 5] {
    let (rsa, aes, secret) = (
        module.generate_rsa_pair(session),
        module.generate_aes_key(session),
        module.generate_generic_secret(session),
    );
    [
        (true, mechanism(CKM_SHA256_RSA_PKCS), rsa.private, CKR_OK),
        (true, mechanism(CKM_SHA1_RSA_PKCS), rsa.private, CKR_MECHANISM_INVALID),
        (false, mechanism(CKM_AES_CBC_PAD), aes, CKR_OK),
        (false, mechanism(CKM_AES_GCM), aes, CKR_MECHANISM_PARAM_INVALID),
        (true, mechanism(CKM_SHA256_HMAC), secret, CKR_OK),
    ]
}

/// A slot with `approved_only` rejects unapproved operations in every build. Outside the FIPS build, even an approved
/// operation must set no validation flag, because the flag would claim a FIPS validation.
#[test]
fn approved_operations_set_exactly_the_defined_validation_flags() {
    let at = create_approved_only_fixture();
    let (module, session) = (&at.module, at.module.user());
    let all = defined_validation_flags(module, session);
    for (signs, with, key, verdict) in approval_cases(module, session) {
        assert_eq!(
            try_sign_or_encrypt_init(module, session, signs, with, key),
            verdict,
            "{:#x}",
            with.mechanism
        );
        if verdict == CKR_OK {
            assert_eq!(validation_flags(module, session), all, "{:#x}", with.mechanism);
        }
    }
}

/// Without `approved_only`, operations that FIPS does not approve succeed, but clear the session's validation flags.
/// Only the FIPS build (`ci/fips`) ever sets these flags.
#[test]
fn validation_flags_are_set_only_for_approved_operations() {
    let at = ExclusiveFixture::with_token();
    let (module, session) = (&at.module, at.module.user());
    let all = defined_validation_flags(module, session);
    let flags = || validation_flags(module, session);
    assert_eq!(flags(), 0, "before any operation");
    for (signs, with, key, verdict) in approval_cases(module, session) {
        assert_eq!(try_sign_or_encrypt_init(module, session, signs, with, key), CKR_OK);
        assert_eq!(flags(), if verdict == CKR_OK { all } else { 0 }, "{:#x}", with.mechanism);
    }
    let key = module.generate(session, CKM_CHACHA20_KEY_GEN, &[no(CKA_TOKEN)]);
    assert!(key.is_ok() && flags() == 0);
    module.generate_aes_key(session);
    assert_eq!(flags(), all);
}

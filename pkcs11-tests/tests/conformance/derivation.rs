//! Tests the rules of key derivation: inherited attributes, several keys from one call, keys as inputs, invalid
//! parameters, and restrictions on the base key. The token's key rules are relaxed, so that the tests can read values
//! that would otherwise be sensitive.

use cryptoki_sys::*;
use pkcs11_tests::derivation::{
    HKDF, byte_array_field, counter, dkm_length_field, field, iteration_variable, kdf, sp800_108,
};
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, sign, template, template_attribute, yes};
use pkcs11_tests::params::{any_mechanism, mechanism, with};
use pkcs11_tests::{Fixture, Module, Result, call, check, relaxed_fixture as fixture};
use std::ptr::null_mut;

const SP800_108_MECHANISMS: [CK_MECHANISM_TYPE; 3] =
    [CKM_SP800_108_COUNTER_KDF, CKM_SP800_108_FEEDBACK_KDF, CKM_SP800_108_DOUBLE_PIPELINE_KDF];

fn open_session() -> (&'static Fixture, &'static Module, CK_SESSION_HANDLE) {
    let fixture = fixture();
    (fixture, &fixture.module, fixture.open())
}

/// Creates a base key with a known value.
fn create_base_key(session: CK_SESSION_HANDLE, more: &[Attribute]) -> CK_OBJECT_HANDLE {
    let known = [
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
        bytes(CKA_VALUE, &[7; 32]),
        yes(CKA_DERIVE),
    ];
    fixture().module.create(session, &[&known[..], more].concat()).expect("base key")
}

const KEY_LENGTH: CK_ULONG = 32;

fn protection_flags(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> [bool; 4] {
    [CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE]
        .map(|kind| module.attribute(session, key, kind) == Ok(vec![CK_TRUE]))
}

/// PKCS#11 §6.42 and §6.62: the template may set CKA_SENSITIVE and CKA_EXTRACTABLE. If it omits them, SP 800-108 keys
/// inherit them from the base key, and HKDF keys get the defaults of a new key. CKA_ALWAYS_SENSITIVE and
/// CKA_NEVER_EXTRACTABLE can only be inherited.
#[test]
fn derived_keys_inherit_protection_flags() {
    let (_, module, session) = open_session();
    let length = number(CKA_VALUE_LEN, KEY_LENGTH);
    let made = |attributes: &[Attribute]| {
        let all = [attributes, &[length.clone(), yes(CKA_DERIVE)]].concat();
        module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &all).expect("base key")
    };
    let closed = made(&[yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]);
    let open = made(&[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]);
    let kept = made(&[no(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]);
    let loose = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)];
    for kind in SP800_108_MECHANISMS.into_iter().chain([CKM_HKDF_DERIVE]) {
        let derive = |base, more: &[Attribute]| {
            let key = module.derive(
                session,
                mechanism(kind),
                base,
                &[more, std::slice::from_ref(&length)].concat(),
            );
            protection_flags(module, session, key.expect("derive"))
        };
        assert_eq!(derive(closed, &[]), [true, false, true, true], "{kind:#x}");
        assert_eq!(derive(closed, &loose), [false, true, false, false], "{kind:#x}");
        let from_open = if kind == CKM_HKDF_DERIVE { [true, false] } else { [false, true] };
        assert_eq!(derive(open, &[])[..2], from_open, "{kind:#x}");
        assert_eq!(derive(open, &[])[2..], [false, false], "{kind:#x}");
        assert_eq!(
            derive(kept, &[])[..2],
            [true, false],
            "{kind:#x}: a non-extractable base key should yield a sensitive key"
        );
        assert_eq!(derive(open, &[yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]), [true, false, false, false]);
    }
}

/// OpenSSL's provider imports HKDF secrets as session keys without protection attributes, and expects to read the keys
/// derived from them.
#[test]
fn imported_session_secrets_are_readable_by_default() {
    let (_, module, session) = open_session();
    let protection = |key| {
        [CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_PRIVATE]
            .map(|kind| module.attribute(session, key, kind) == Ok(vec![CK_TRUE]))
    };
    // None of these templates asks for protection, so the imported key stays readable.
    let open = [&[][..], &[no(CKA_SENSITIVE)], &[yes(CKA_EXTRACTABLE)], &[no(CKA_WRAP_WITH_TRUSTED)]];
    for template in open {
        assert_eq!(protection(create_base_key(session, template)), [false, true, true]);
    }
    assert_eq!(protection(create_base_key(session, &[no(CKA_EXTRACTABLE)])), [true, false, true]);
    assert_eq!(
        protection(create_base_key(session, &[yes(CKA_SENSITIVE)])),
        [true, false, true],
        "a key with CKA_SENSITIVE should be protected"
    );
    assert_eq!(
        protection(create_base_key(session, &[yes(CKA_TOKEN)])),
        [true, false, true],
        "a token key should be protected by default"
    );
}

/// CKA_DERIVE_TEMPLATE lets an owner restrict derived keys. A caller cannot request less protection, a shorter key (to
/// guess it byte by byte), or a data object instead of a key.
#[test]
fn derive_template_restricts_derived_keys() {
    let (_, module, session) = open_session();
    let imposed = [yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, KEY_LENGTH)];
    let inner = template(&imposed);
    let key = create_base_key(session, &[template_attribute(CKA_DERIVE_TEMPLATE, &inner)]);
    for kind in SP800_108_MECHANISMS.into_iter().chain([CKM_HKDF_DERIVE]) {
        let derive = |more: &[Attribute]| module.derive(session, mechanism(kind), key, more);
        let derived = derive(&[]).expect("derivation with the attributes of CKA_DERIVE_TEMPLATE");
        assert_eq!(protection_flags(module, session, derived)[..2], [true, false], "{kind:#x}");
        for loose in [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 1)] {
            assert_eq!(derive(&[loose]), Err(CKR_TEMPLATE_INCONSISTENT), "{kind:#x}");
        }
    }
    let data = module.derive(session, mechanism(CKM_HKDF_DATA), key, &[]);
    assert_eq!(data, Err(CKR_TEMPLATE_INCONSISTENT));
    let listed = [CKM_HKDF_DERIVE].map(CK_ULONG::to_ne_bytes).concat();
    let only = create_base_key(session, &[bytes(CKA_ALLOWED_MECHANISMS, &listed)]);
    let length = [number(CKA_VALUE_LEN, KEY_LENGTH)];
    assert_eq!(module.derive(session, mechanism(CKM_HKDF_DATA), only, &length), Err(CKR_MECHANISM_INVALID));
}

#[test]
fn derived_data_object_inherits_cka_private() {
    let (_, module, session) = open_session();
    let length = number(CKA_VALUE_LEN, KEY_LENGTH);
    for private in [CK_TRUE, CK_FALSE] {
        let key = create_base_key(session, &[bytes(CKA_PRIVATE, &[private])]);
        let data = module
            .derive(session, mechanism(CKM_HKDF_DATA), key, std::slice::from_ref(&length))
            .expect("data");
        assert_eq!(module.attribute(session, data, CKA_PRIVATE), Ok(vec![private]));
        let label = bytes(CKA_LABEL, b"nonce");
        let named = module.derive(session, mechanism(CKM_HKDF_DATA), key, &[label, length.clone()]);
        assert_eq!(module.attribute(session, named.expect("data"), CKA_LABEL), Ok(b"nonce".to_vec()));
    }
}

/// HKDF gives the same result whether the salt is passed as bytes or as a key. A salt key needs CKA_DERIVE.
#[test]
fn keys_can_be_kdf_inputs() {
    let (_, module, session) = open_session();
    let (key, salt) = (create_base_key(session, &[]), [9u8; 20]);
    let hkdf = |params: CK_HKDF_PARAMS| {
        module.derive_secret_value(session, with(CKM_HKDF_DERIVE, params), key, KEY_LENGTH)
    };
    let by_bytes = CK_HKDF_PARAMS {
        ulSaltType: CKF_HKDF_SALT_DATA,
        pSalt: Box::leak(Box::new(salt)).as_mut_ptr(),
        ulSaltLen: salt.len() as CK_ULONG,
        ..HKDF
    };
    let salt_key = |usable: Attribute| {
        let attributes = [
            number(CKA_CLASS, CKO_SECRET_KEY),
            number(CKA_KEY_TYPE, CKK_HKDF),
            bytes(CKA_VALUE, &salt),
            usable,
        ];
        module.create(session, &attributes).expect("salt key")
    };
    let by_key = |key| CK_HKDF_PARAMS { ulSaltType: CKF_HKDF_SALT_KEY, hSaltKey: key, ..HKDF };
    let derived = hkdf(by_bytes).expect("derive");
    assert_eq!(hkdf(by_key(salt_key(yes(CKA_DERIVE)))), Ok(derived.clone()));
    assert_ne!(hkdf(HKDF), Ok(derived));
    assert_eq!(hkdf(by_key(salt_key(no(CKA_DERIVE)))), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
    assert_eq!(hkdf(by_key(0xffff)), Err(CKR_KEY_HANDLE_INVALID));
    assert_eq!(hkdf(by_key(module.generate_aes_key(session))), Err(CKR_KEY_TYPE_INCONSISTENT));

    let input = |handle: CK_OBJECT_HANDLE| {
        let fields = [iteration_variable(), field(CK_SP800_108_KEY_HANDLE, handle)];
        let with = sp800_108(CKM_SP800_108_FEEDBACK_KDF, CKM_SHA256_HMAC, &fields, b"");
        module.derive_secret_value(session, with, key, KEY_LENGTH)
    };
    let plain = [iteration_variable(), byte_array_field(&salt)];
    let with = sp800_108(CKM_SP800_108_FEEDBACK_KDF, CKM_SHA256_HMAC, &plain, b"");
    assert_eq!(input(salt_key(yes(CKA_DERIVE))), module.derive_secret_value(session, with, key, KEY_LENGTH));
    assert_eq!(input(0xffff), Err(CKR_KEY_HANDLE_INVALID));
}

/// Derives several keys in one SP 800-108 counter mode call: one from the template `first`, and one from each template
/// in `more`. The handles of the additional keys are written to `handles`.
fn derive_multiple_keys(
    session: CK_SESSION_HANDLE,
    first: &[Attribute],
    more: &[Vec<Attribute>],
    handles: &mut [CK_OBJECT_HANDLE],
) -> Result<CK_OBJECT_HANDLE> {
    let mut lists: Vec<_> = more.iter().map(|one| template(one)).collect();
    let places = lists.iter_mut().zip(handles.iter_mut());
    let one = |(list, handle): (&mut Vec<CK_ATTRIBUTE>, &mut CK_OBJECT_HANDLE)| CK_DERIVED_KEY {
        pTemplate: list.as_mut_ptr(),
        ulAttributeCount: list.len() as CK_ULONG,
        phKey: handle,
    };
    let mut keys: Vec<_> = places.map(one).collect();
    let mut fields = [counter(CK_SP800_108_ITERATION_VARIABLE, 8), byte_array_field(b"label")];
    let params = CK_SP800_108_KDF_PARAMS {
        prfType: CKM_SHA256_HMAC,
        ulNumberOfDataParams: 2,
        pDataParams: fields.as_mut_ptr(),
        ulAdditionalDerivedKeys: keys.len() as CK_ULONG,
        pAdditionalDerivedKeys: keys.as_mut_ptr(),
    };
    // `with` leaks the parameter struct, but the arrays that the struct points to are freed when this function returns.
    let with = with(CKM_SP800_108_COUNTER_KDF, params);
    fixture().module.derive(session, with, create_base_key(session, &[]), first)
}

fn readable_template(length: CK_ULONG) -> Vec<Attribute> {
    vec![number(CKA_VALUE_LEN, length), no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]
}

/// One call derives several keys, each from separate PRF output blocks. If a template is invalid, no key is created,
/// and the handle for that template is set to 0.
#[test]
fn one_call_derives_several_keys_atomically() {
    let (_, module, session) = open_session();
    let mut handles = [0; 2];
    let more = [readable_template(16), readable_template(48)];
    let first =
        derive_multiple_keys(session, &readable_template(48), &more, &mut handles).expect("three keys");
    let value = |key| module.attribute(session, key, CKA_VALUE).expect("value");
    // For comparison, derive the same KDF output as one 160-byte key. Each key above starts at a 32-byte PRF block
    // boundary.
    let fields = [counter(CK_SP800_108_ITERATION_VARIABLE, 8), byte_array_field(b"label")];
    let with = sp800_108(CKM_SP800_108_COUNTER_KDF, CKM_SHA256_HMAC, &fields, b"");
    let stream =
        module.derive_secret_value(session, with, create_base_key(session, &[]), 160).expect("derive");
    assert_eq!(value(first), stream[..48]);
    assert_eq!(value(handles[0]), stream[64..80]);
    assert_eq!(value(handles[1]), stream[96..144]);

    let named = bytes(CKA_LABEL, b"all or none");
    let label = |wrong: Attribute| [readable_template(16), vec![wrong]].concat();
    for (wrong, code) in [
        (label(yes(CKA_LOCAL)), CKR_ATTRIBUTE_READ_ONLY),
        (label(number(CKA_KEY_TYPE, CKK_RSA)), CKR_ATTRIBUTE_VALUE_INVALID),
        (vec![no(CKA_SENSITIVE)], CKR_TEMPLATE_INCOMPLETE),
        ([readable_template(17), vec![number(CKA_KEY_TYPE, CKK_AES)]].concat(), CKR_ATTRIBUTE_VALUE_INVALID),
    ] {
        let first = [readable_template(48), vec![named.clone()]].concat();
        let mut handles = [77, 77];
        let made = derive_multiple_keys(session, &first, &[readable_template(16), wrong], &mut handles);
        assert_eq!((made, handles), (Err(code), [77, 0]), "{code:#x}");
    }
    assert_eq!(module.find(session, &[named]), Ok(vec![]));
}

/// Parameters with a missing, forbidden or invalid field are rejected.
#[test]
fn invalid_parameters_are_rejected() {
    let (_, module, session) = open_session();
    let key = create_base_key(session, &[]);
    let refused = |with: CK_MECHANISM, reason: &str| {
        let made = module.derive_secret_value(session, with, key, KEY_LENGTH);
        assert_eq!(made, Err(CKR_MECHANISM_PARAM_INVALID), "{reason}");
    };
    let iteration = || counter(CK_SP800_108_ITERATION_VARIABLE, 32);
    let keys = CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS;
    let counted = |prf, fields: &[CK_PRF_DATA_PARAM]| sp800_108(CKM_SP800_108_COUNTER_KDF, prf, fields, b"");
    let sha = CKM_SHA256_HMAC;
    refused(counted(sha, &[byte_array_field(b"x")]), "no iteration variable");
    refused(counted(sha, &[iteration(), iteration()]), "two of them");
    refused(counted(sha, &[iteration_variable()]), "one without a format");
    refused(counted(sha, &[iteration(), counter(CK_SP800_108_COUNTER, 8)]), "a second counter");
    refused(counted(sha, &[counter(CK_SP800_108_ITERATION_VARIABLE, 12)]), "half a byte");
    refused(counted(sha, &[counter(CK_SP800_108_ITERATION_VARIABLE, 0)]), "no byte");
    refused(counted(sha, &[counter(CK_SP800_108_ITERATION_VARIABLE, CK_ULONG::MAX)]), "an absurd width");
    refused(counted(sha, &[iteration(), dkm_length_field(3, 32)]), "an unknown way to count");
    refused(counted(sha, &[iteration(), dkm_length_field(keys, 72)]), "a length too wide");
    refused(
        counted(sha, &[iteration(), dkm_length_field(keys, 32), dkm_length_field(keys, 32)]),
        "two lengths",
    );
    refused(counted(CKM_SHA256, &[iteration()]), "a hash for a PRF");
    refused(counted(sha, &[iteration(), field(99, 0u8)]), "an unknown field");
    let null = CK_PRF_DATA_PARAM { type_: CK_SP800_108_BYTE_ARRAY, pValue: null_mut(), ulValueLen: 5 };
    refused(counted(sha, &[iteration(), null]), "bytes at NULL");
    let bare = CK_SP800_108_KDF_PARAMS { prfType: sha, ..Default::default() };
    let many = CK_SP800_108_KDF_PARAMS { ulNumberOfDataParams: 5, ..bare };
    refused(with(CKM_SP800_108_COUNTER_KDF, many), "fields at NULL");
    let keys_at_null = CK_SP800_108_KDF_PARAMS { ulAdditionalDerivedKeys: CK_ULONG::MAX, ..bare };
    refused(with(CKM_SP800_108_COUNTER_KDF, keys_at_null), "keys at NULL");
    for kind in [CKM_SP800_108_FEEDBACK_KDF, CKM_SP800_108_DOUBLE_PIPELINE_KDF] {
        refused(sp800_108(kind, sha, &[iteration()], b""), "a counter for a chain");
        let two = counter(CK_SP800_108_COUNTER, 8);
        refused(sp800_108(kind, sha, &[iteration_variable(), two, two], b""), "two counters");
    }
    // Derivation fails if the counter or the length overflows its field, or if the PRF does not match the key type.
    let derive = |with, length| module.derive_secret_value(session, with, key, length);
    let narrow = counted(sha, &[counter(CK_SP800_108_ITERATION_VARIABLE, 8)]);
    assert!(derive(narrow, 255 * 32).is_ok());
    assert_eq!(derive(narrow, 255 * 32 + 1), Err(CKR_KEY_SIZE_RANGE));
    assert_eq!(derive(counted(sha, &[iteration(), dkm_length_field(keys, 8)]), 32), Err(CKR_KEY_SIZE_RANGE));
    assert_eq!(derive(counted(CKM_AES_CMAC, &[iteration()]), 32), Err(CKR_KEY_TYPE_INCONSISTENT));

    let hkdf = |params| with(CKM_HKDF_DERIVE, params);
    refused(hkdf(CK_HKDF_PARAMS { bExtract: 0, bExpand: 0, ..HKDF }), "neither half");
    refused(hkdf(CK_HKDF_PARAMS { prfHashMechanism: CKM_AES_CMAC, ..HKDF }), "no hash");
    refused(hkdf(CK_HKDF_PARAMS { ulSaltType: 3, ..HKDF }), "an unknown salt");
    refused(hkdf(CK_HKDF_PARAMS { ulInfoLen: 5, ..HKDF }), "info at NULL");
    refused(hkdf(CK_HKDF_PARAMS { ulInfoLen: CK_ULONG::MAX, ..HKDF }), "absurd info");
    assert_eq!(derive(hkdf(HKDF), 255 * 32 + 1), Err(CKR_KEY_SIZE_RANGE));
    let extract = CK_HKDF_PARAMS { bExpand: 0, ..HKDF };
    assert_eq!(derive(hkdf(extract), 16), Err(CKR_KEY_SIZE_RANGE));
    assert!(derive(hkdf(extract), 32).is_ok());
}

/// CK_PKCS5_PBKD2_PARAMS and CK_PKCS5_PBKD2_PARAMS2 yield the same key. Only the PRFs of RFC 8018 are accepted.
#[test]
fn pbkdf2_accepts_both_parameter_structures() {
    let (_, module, session) = open_session();
    let make = |with| {
        let attributes = [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, 20)];
        let key =
            module.generate_with(session, with, &[&attributes[..], &readable_template(20)[1..]].concat())?;
        module.attribute(session, key, CKA_VALUE)
    };
    let newer = kdf(CKM_PKCS5_PBKD2, b"password");
    // SAFETY: `kdf` built this parameter, with this type.
    let params = unsafe { *newer.pParameter.cast::<CK_PKCS5_PBKD2_PARAMS2>() };
    let length: &'static mut CK_ULONG = Box::leak(Box::new(8));
    let older = CK_PKCS5_PBKD2_PARAMS2 { ulPasswordLen: std::ptr::from_mut(length) as CK_ULONG, ..params };
    let derived = make(newer).expect("a key");
    assert_eq!(make(with(CKM_PKCS5_PBKD2, older)), Ok(derived));
    // Check against the second PBKDF2-HMAC-SHA1 test vector of RFC 6070.
    let sha1 = CK_PKCS5_PBKD2_PARAMS2 { prf: CKP_PKCS5_PBKD2_HMAC_SHA1, iterations: 2, ..params };
    let expected = b"\xea\x6c\x01\x4d\xc7\x2d\x6f\x8c\xcd\x1e\xd9\x2a\xce\x1d\x41\xf0\xd8\xde\x89\x57";
    assert_eq!(make(with(CKM_PKCS5_PBKD2, sha1)), Ok(expected.to_vec()));
    for wrong in [
        CK_PKCS5_PBKD2_PARAMS2 { iterations: 0, ..params },
        CK_PKCS5_PBKD2_PARAMS2 { iterations: 1 << 32, ..params },
        CK_PKCS5_PBKD2_PARAMS2 { saltSource: 2, ..params },
        CK_PKCS5_PBKD2_PARAMS2 { prf: CKP_PKCS5_PBKD2_HMAC_GOSTR3411, ..params },
        CK_PKCS5_PBKD2_PARAMS2 { ulPrfDataLen: 1, ..params },
        CK_PKCS5_PBKD2_PARAMS2 { pPassword: null_mut(), ..params },
        CK_PKCS5_PBKD2_PARAMS2 { ulSaltSourceDataLen: CK_ULONG::MAX, ..params },
    ] {
        assert_eq!(make(with(CKM_PKCS5_PBKD2, wrong)), Err(CKR_MECHANISM_PARAM_INVALID));
    }
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// C_DeriveKey has no step at which a context-specific login could happen. docs/reference/pkcs11.md says so.
#[test]
fn always_authenticate_does_not_cover_key_agreement() {
    let (_, module, session) = open_session();
    let private = [yes(CKA_ALWAYS_AUTHENTICATE), yes(CKA_SIGN)];
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, P256)], &private);
    let key = pair.expect("a key pair").private;
    module.derive(session, any_mechanism(CKM_ECDH1_DERIVE), key, &[]).expect("a shared secret");
    assert_eq!(sign(module, session, key), CKR_USER_NOT_LOGGED_IN);
}

//! Checks that every attribute that PKCS#11 defines for a class can be read individually, for every class and key type.
//! Defaults follow the standard, and secret values cannot be read.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, yes};
use pkcs11_tests::{call, fixture};

const STORAGE_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_CLASS,
    CKA_TOKEN,
    CKA_PRIVATE,
    CKA_MODIFIABLE,
    CKA_LABEL,
    CKA_COPYABLE,
    CKA_DESTROYABLE,
    CKA_UNIQUE_ID,
];
const KEY_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_KEY_TYPE,
    CKA_ID,
    CKA_START_DATE,
    CKA_END_DATE,
    CKA_DERIVE,
    CKA_LOCAL,
    CKA_KEY_GEN_MECHANISM,
    CKA_ALLOWED_MECHANISMS,
];
const PUBLIC_KEY_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_SUBJECT,
    CKA_ENCRYPT,
    CKA_VERIFY,
    CKA_VERIFY_RECOVER,
    CKA_WRAP,
    CKA_TRUSTED,
    CKA_WRAP_TEMPLATE,
    CKA_PUBLIC_KEY_INFO,
];
const PRIVATE_KEY_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_SUBJECT,
    CKA_SENSITIVE,
    CKA_DECRYPT,
    CKA_SIGN,
    CKA_SIGN_RECOVER,
    CKA_UNWRAP,
    CKA_EXTRACTABLE,
    CKA_ALWAYS_SENSITIVE,
    CKA_NEVER_EXTRACTABLE,
    CKA_WRAP_WITH_TRUSTED,
    CKA_UNWRAP_TEMPLATE,
    CKA_DERIVE_TEMPLATE,
    CKA_ALWAYS_AUTHENTICATE,
    CKA_PUBLIC_KEY_INFO,
];
const SECRET_KEY_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_SENSITIVE,
    CKA_ENCRYPT,
    CKA_DECRYPT,
    CKA_SIGN,
    CKA_VERIFY,
    CKA_WRAP,
    CKA_UNWRAP,
    CKA_EXTRACTABLE,
    CKA_ALWAYS_SENSITIVE,
    CKA_NEVER_EXTRACTABLE,
    CKA_CHECK_VALUE,
    CKA_WRAP_WITH_TRUSTED,
    CKA_TRUSTED,
    CKA_WRAP_TEMPLATE,
    CKA_UNWRAP_TEMPLATE,
    CKA_DERIVE_TEMPLATE,
    CKA_VALUE_LEN,
];
const CERTIFICATE_ATTRIBUTES: &[CK_ATTRIBUTE_TYPE] = &[
    CKA_CERTIFICATE_TYPE,
    CKA_TRUSTED,
    CKA_CERTIFICATE_CATEGORY,
    CKA_CHECK_VALUE,
    CKA_START_DATE,
    CKA_END_DATE,
    CKA_PUBLIC_KEY_INFO,
    CKA_SUBJECT,
    CKA_ID,
    CKA_ISSUER,
    CKA_SERIAL_NUMBER,
    CKA_VALUE,
    CKA_URL,
    CKA_HASH_OF_SUBJECT_PUBLIC_KEY,
    CKA_HASH_OF_ISSUER_PUBLIC_KEY,
    CKA_JAVA_MIDP_SECURITY_DOMAIN,
    CKA_NAME_HASH_ALGORITHM,
];

/// Reads each attribute individually. Those in `open` must be readable, and those in `hidden` must fail as sensitive.
fn check_attributes(
    what: &str,
    object: CK_OBJECT_HANDLE,
    open: &[&[CK_ATTRIBUTE_TYPE]],
    hidden: &[CK_ATTRIBUTE_TYPE],
) {
    let (module, session) = (&fixture().module, fixture().open());
    for kind in open.iter().copied().flatten() {
        let read = module.attribute(session, object, *kind);
        assert!(read.is_ok(), "{what}: {kind:#x}: {read:x?}");
    }
    for kind in hidden {
        assert_eq!(
            module.attribute(session, object, *kind),
            Err(CKR_ATTRIBUTE_SENSITIVE),
            "{what}: {kind:#x}"
        );
    }
    assert_eq!(module.attribute(session, object, 0x7fff_fff0), Err(CKR_ATTRIBUTE_TYPE_INVALID), "{what}");
    assert_eq!(
        module.attribute(session, object, CKA_ID).unwrap_or_default(),
        b"",
        "{what}: CKA_ID should be empty by default"
    );
    let unique = module.attribute(session, object, CKA_UNIQUE_ID).expect("CKA_UNIQUE_ID");
    assert!(!unique.is_empty(), "{what}");
    let found = module.find(session, &[bytes(CKA_UNIQUE_ID, &unique)]);
    assert_eq!(found, Ok(vec![object]), "{what} by CKA_UNIQUE_ID");
}

/// A key pair test case: (name, generation mechanism, generation attribute, readable type-specific attributes,
/// sensitive attributes).
type KeyPairCase<'a> =
    (&'a str, CK_MECHANISM_TYPE, Attribute, &'a [CK_ATTRIBUTE_TYPE], &'a [CK_ATTRIBUTE_TYPE]);

#[test]
fn key_pairs_have_standard_attributes() {
    let (module, session) = (&fixture().module, fixture().open());
    let private_parts =
        [CKA_PRIVATE_EXPONENT, CKA_PRIME_1, CKA_PRIME_2, CKA_EXPONENT_1, CKA_EXPONENT_2, CKA_COEFFICIENT];
    let rsa: &[CK_ATTRIBUTE_TYPE] = &[CKA_MODULUS, CKA_PUBLIC_EXPONENT];
    let ec: &[CK_ATTRIBUTE_TYPE] = &[CKA_EC_PARAMS];
    let of_set: &[CK_ATTRIBUTE_TYPE] = &[CKA_PARAMETER_SET];
    let kinds: [KeyPairCase<'_>; 7] = [
        ("RSA", CKM_RSA_PKCS_KEY_PAIR_GEN, number(CKA_MODULUS_BITS, 2048), rsa, &private_parts),
        ("P-256", CKM_EC_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, P256), ec, &[CKA_VALUE]),
        (
            "secp256k1",
            CKM_EC_KEY_PAIR_GEN,
            bytes(CKA_EC_PARAMS, b"\x06\x05\x2b\x81\x04\x00\x0a"),
            ec,
            &[CKA_VALUE],
        ),
        (
            "Ed25519",
            CKM_EC_EDWARDS_KEY_PAIR_GEN,
            bytes(CKA_EC_PARAMS, b"\x06\x03\x2b\x65\x70"),
            ec,
            &[CKA_VALUE],
        ),
        (
            "ML-DSA",
            CKM_ML_DSA_KEY_PAIR_GEN,
            number(CKA_PARAMETER_SET, CKP_ML_DSA_65),
            of_set,
            &[CKA_VALUE, CKA_SEED],
        ),
        (
            "SLH-DSA",
            CKM_SLH_DSA_KEY_PAIR_GEN,
            number(CKA_PARAMETER_SET, CKP_SLH_DSA_SHA2_128F),
            of_set,
            &[CKA_VALUE],
        ),
        (
            "ML-KEM",
            CKM_ML_KEM_KEY_PAIR_GEN,
            number(CKA_PARAMETER_SET, CKP_ML_KEM_1024),
            of_set,
            &[CKA_VALUE, CKA_SEED],
        ),
    ];
    for (what, kind, public, own, hidden) in kinds {
        let pair = module.generate_pair(session, kind, &[public], &[]).expect(what);
        let extra: &[CK_ATTRIBUTE_TYPE] = match what {
            "RSA" => &[CKA_MODULUS_BITS],
            "ML-DSA" | "SLH-DSA" | "ML-KEM" => &[CKA_VALUE],
            _ => &[CKA_EC_POINT],
        };
        check_attributes(
            what,
            pair.public,
            &[STORAGE_ATTRIBUTES, KEY_ATTRIBUTES, PUBLIC_KEY_ATTRIBUTES, own, extra],
            &[],
        );
        check_attributes(
            what,
            pair.private,
            &[STORAGE_ATTRIBUTES, KEY_ATTRIBUTES, PRIVATE_KEY_ATTRIBUTES, own],
            hidden,
        );
        let info = |key| module.attribute(session, key, CKA_PUBLIC_KEY_INFO).expect("CKA_PUBLIC_KEY_INFO");
        assert!(info(pair.private).len() > 40 && info(pair.private) == info(pair.public), "{what}");
        let read = |kind| module.attribute(session, pair.private, kind).expect("flag");
        for (kind, expected) in [
            (CKA_LOCAL, 1),
            (CKA_SENSITIVE, 1),
            (CKA_ALWAYS_SENSITIVE, 1),
            (CKA_EXTRACTABLE, 0),
            (CKA_NEVER_EXTRACTABLE, 1),
            (CKA_PRIVATE, 1),
            (CKA_TOKEN, 0),
            (CKA_MODIFIABLE, 1),
            (CKA_COPYABLE, 1),
            (CKA_DESTROYABLE, 1),
            (CKA_ALWAYS_AUTHENTICATE, 0),
            (CKA_WRAP_WITH_TRUSTED, 0),
        ] {
            assert_eq!(read(kind), [expected], "{what}: {kind:#x}");
        }
        assert_eq!(read(CKA_KEY_GEN_MECHANISM), kind.to_ne_bytes(), "{what}");
    }
}

#[test]
fn secret_keys_have_standard_attributes() {
    let (module, session) = (&fixture().module, fixture().open());
    let kinds = [
        (CKK_AES, 16),
        (CKK_AES, 32),
        (CKK_GENERIC_SECRET, 20),
        (CKK_SHA_1_HMAC, 20),
        (CKK_SHA256_HMAC, 32),
        (CKK_SHA384_HMAC, 48),
        (CKK_SHA512_HMAC, 64),
        (CKK_SHA3_256_HMAC, 32),
    ];
    for (kind, length) in kinds {
        let (what, value) = (format!("key type {kind:#x}"), vec![kind as u8 | 1; length]);
        let own = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, kind), bytes(CKA_VALUE, &value)];
        let key = module.create(session, &own).unwrap_or_else(|e| panic!("{what}: {e:#x}"));
        check_attributes(
            &what,
            key,
            &[STORAGE_ATTRIBUTES, KEY_ATTRIBUTES, SECRET_KEY_ATTRIBUTES],
            &[CKA_VALUE],
        );
        let read = |kind| module.attribute(session, key, kind).expect("attribute");
        assert_eq!(read(CKA_VALUE_LEN), (length as CK_ULONG).to_ne_bytes(), "{what}");
        for never in [CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
            assert_eq!(read(never), [0], "{what}: imported: {never:#x}");
        }
        assert_eq!(read(CKA_KEY_GEN_MECHANISM), CK_UNAVAILABLE_INFORMATION.to_ne_bytes(), "{what}");
        let open = [&own[..], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]].concat();
        let open = module.create(session, &open).expect("a readable key");
        assert_eq!(module.attribute(session, open, CKA_VALUE), Ok(value), "{what}");
    }
}

/// Generates a self-signed certificate with OpenSSL, and returns it in DER.
fn generate_certificate() -> Vec<u8> {
    let made = std::process::Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-keyout",
            "/dev/null",
        ])
        .args(["-subj", "/CN=attributes.test", "-days", "9", "-outform", "DER"])
        .env_remove("OPENSSL_CONF")
        .output()
        .expect("openssl");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    made.stdout
}

/// Checks the standard attributes of certificates, data objects and profile objects.
#[test]
fn certificates_data_and_profiles_have_standard_attributes() {
    let (module, session) = (&fixture().module, fixture().open());
    let der = generate_certificate();
    let own = [
        number(CKA_CLASS, CKO_CERTIFICATE),
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        yes(CKA_TOKEN),
        bytes(CKA_VALUE, &der),
    ];
    let made = module.create(session, &own).expect("certificate");
    check_attributes("certificate", made, &[STORAGE_ATTRIBUTES, CERTIFICATE_ATTRIBUTES], &[]);
    let read = |kind| module.attribute(session, made, kind).expect("attribute");
    assert_eq!((read(CKA_VALUE), read(CKA_PRIVATE)), (der.clone(), vec![0]));
    for part in [CKA_SUBJECT, CKA_ISSUER, CKA_SERIAL_NUMBER, CKA_PUBLIC_KEY_INFO] {
        let part = read(part);
        assert!(
            !part.is_empty() && der.windows(part.len()).any(|window| window == part),
            "the attribute should be taken from the certificate"
        );
    }
    assert_eq!(read(CKA_SUBJECT), read(CKA_ISSUER), "the certificate should be self-signed");
    let data = [number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, b"text")];
    let data = module.create(session, &data).expect("data");
    check_attributes("data", data, &[STORAGE_ATTRIBUTES, &[CKA_APPLICATION, CKA_OBJECT_ID, CKA_VALUE]], &[]);
    let profiles = module.find(session, &[number(CKA_CLASS, CKO_PROFILE)]).expect("find");
    assert!(!profiles.is_empty());
    for profile in profiles {
        check_attributes("profile", profile, &[STORAGE_ATTRIBUTES, &[CKA_PROFILE_ID]], &[]);
    }
    assert_eq!(call!(module, C_DestroyObject, session, made), CKR_OK);
}

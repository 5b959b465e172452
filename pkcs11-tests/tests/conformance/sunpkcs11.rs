//! Tests for behaviour that only Java's SunPKCS11 provider relies on.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::derivation::HKDF;
use pkcs11_tests::keys::{KeyPairHandles, P256, bytes, no, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{Fixture, PIN, Result, call, cheap_config, check, create_crypto_user, fixture};

const P521: &[u8] = b"\x06\x05\x2b\x81\x04\x00\x23";

/// A key pair, and a signature over a digest.
struct SignedDigest {
    at: &'static Fixture,
    session: CK_SESSION_HANDLE,
    pair: KeyPairHandles,
    digest: [u8; 32],
    signature: Vec<u8>,
}

impl SignedDigest {
    /// Signs different digests until a signature satisfies the predicate `fits`. The digest must vary, because a build
    /// that signs deterministically always returns the same signature for the same digest.
    fn new(params: &[u8], fits: fn(&[u8]) -> bool) -> SignedDigest {
        let at = fixture();
        let session = at.open();
        let pair = at.module.generate_ec_pair(session, params);
        for number in 0..1000u16 {
            let mut digest = [0x17; 32];
            digest[..2].copy_from_slice(&number.to_be_bytes());
            let (mut ecdsa, mut signature, mut length) = (mechanism(CKM_ECDSA), vec![0; 200], 200);
            check(call!(at.module, C_SignInit, session, &mut ecdsa, pair.private)).expect("C_SignInit");
            check(call!(
                at.module,
                C_Sign,
                session,
                digest.as_mut_ptr(),
                32,
                signature.as_mut_ptr(),
                &mut length
            ))
            .expect("C_Sign");
            signature.truncate(length as usize);
            if fits(&signature) {
                return SignedDigest { at, session, pair, digest, signature };
            }
        }
        panic!("none of 1,000 signatures fits");
    }

    fn verify(&self, signature: &[u8]) -> Result<()> {
        let (module, session, mut ecdsa) = (&self.at.module, self.session, mechanism(CKM_ECDSA));
        check(call!(module, C_VerifyInit, session, &mut ecdsa, self.pair.public)).expect("C_VerifyInit");
        let (pointer, length) = (signature.as_ptr().cast_mut(), signature.len() as CK_ULONG);
        check(call!(module, C_Verify, session, self.digest.as_ptr().cast_mut(), 32, pointer, length))
    }

    /// Returns the signature with the first `cut` bytes removed from both r and s.
    fn strip_leading_bytes(&self, cut: usize) -> Vec<u8> {
        let (r, s) = self.signature.split_at(self.signature.len() / 2);
        [&r[cut..], &s[cut..]].concat()
    }
}

/// Java strips the leading zero bytes that r and s have in common, which PKCS#11 3.2 §6.3.1 allows.
#[test]
fn jdk_shortened_ecdsa_signatures_are_accepted() {
    // One in four signatures with P-521 can be shortened.
    let signed = SignedDigest::new(P521, |s| s[0] == 0 && s[66] == 0 && s[1] != 0);
    assert_eq!(signed.verify(&signed.signature), Ok(()));
    assert_eq!(signed.verify(&signed.strip_leading_bytes(1)), Ok(()));
    let mut changed = signed.strip_leading_bytes(1);
    changed[70] ^= 1;
    assert_eq!(signed.verify(&changed), Err(CKR_SIGNATURE_INVALID));
    // Missing leading bytes are read as zeros, so dropping non-zero bytes invalidates the signature.
    assert_eq!(signed.verify(&signed.strip_leading_bytes(2)), Err(CKR_SIGNATURE_INVALID));
    let signed = SignedDigest::new(P256, |s| s[0] != 0 && s[32] != 0);
    assert_eq!(signed.verify(&signed.strip_leading_bytes(1)), Err(CKR_SIGNATURE_INVALID));
    let whole = &signed.signature;
    for wrong in [&whole[..63], &whole[1..], &[&whole[..], &[0, 0]].concat(), &[]] {
        assert_eq!(signed.verify(wrong), Err(CKR_SIGNATURE_LEN_RANGE), "{}", wrong.len());
    }
}

/// For HKDF and MACs, Java 25's SunPKCS11 creates keys with only a class, type and value. The usage attributes must
/// come from the example configuration `strongroom.cfg`.
#[test]
fn jdk_generic_secrets_derive_and_sign() {
    let (at, text) = (fixture(), include_str!("../../../examples/java/strongroom.cfg"));
    let (_, part) = text
        .split_once("attributes(*, CKO_SECRET_KEY, CKK_GENERIC_SECRET) = {")
        .expect("the generic secret section of the configuration");
    let (part, _) = part.split_once('}').expect("the closing brace of the section");
    let output = part.lines().map(str::trim).filter(|line| !line.is_empty()).map(|line| match line {
        "CKA_DERIVE = true" => yes(CKA_DERIVE),
        "CKA_SIGN = true" => yes(CKA_SIGN),
        other => panic!("unexpected configuration line: {other}"),
    });
    let mut template = vec![
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
        bytes(CKA_VALUE, &[7; 32]),
    ];
    template.extend(output);
    let session = at.open();
    let key = at.module.create(session, &template).expect("a secret");
    let made = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32)];
    // The HKDF hash may be specified as either a digest mechanism or the corresponding HMAC mechanism.
    for hash in [CKM_SHA256, CKM_SHA256_HMAC] {
        let hkdf = with(CKM_HKDF_DERIVE, CK_HKDF_PARAMS { prfHashMechanism: hash, ..HKDF });
        at.module.derive(session, hkdf, key, &made).expect("HKDF");
    }
    assert_eq!(call!(at.module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), key), CKR_OK);
}

/// Decrypts padded data in parts, as `Cipher.doFinal` does, into a buffer of `capacity` bytes in total.
fn decrypt_like_java(
    at: &Fixture,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    sealed: &[u8],
    capacity: usize,
) -> Result<Vec<u8>> {
    let (mut cbc, mut out) = (mechanism(CKM_AES_CBC_PAD), vec![0; capacity + 1]);
    check(call!(at.module, C_DecryptInit, session, &mut cbc, key)).expect("C_DecryptInit");
    let (data, size) = (sealed.as_ptr().cast_mut(), sealed.len() as CK_ULONG);
    let mut first = capacity as CK_ULONG;
    check(call!(at.module, C_DecryptUpdate, session, data, size, out.as_mut_ptr(), &mut first))?;
    let mut last = capacity as CK_ULONG - first;
    let end = out.as_mut_ptr().wrapping_add(first as usize);
    let code = call!(at.module, C_DecryptFinal, session, end, &mut last);
    if code == CKR_BUFFER_TOO_SMALL {
        // The operation stays active, and a retry with the reported length succeeds.
        let mut more = vec![0; last as usize];
        check(call!(at.module, C_DecryptFinal, session, more.as_mut_ptr(), &mut last)).expect("again");
        return Err(code);
    }
    check(code)?;
    out.truncate((first + last) as usize);
    Ok(out)
}

/// `Cipher.doFinal` passes an array exactly as long as the plaintext. For an incomplete block, Java expects
/// CKR_ENCRYPTED_DATA_LEN_RANGE, however small the buffer is.
#[test]
fn jdk_padded_decryption_into_exact_size_buffer() {
    let at = fixture();
    let session = at.open();
    let key = at.module.generate_aes_key(session);
    let data: Vec<u8> = (0..100).collect();
    for length in [0, 1, 15, 16, 17, 31, 32, 100] {
        let (mut cbc, mut sealed, mut size) = (mechanism(CKM_AES_CBC_PAD), vec![0; 128], 128);
        check(call!(at.module, C_EncryptInit, session, &mut cbc, key)).expect("C_EncryptInit");
        let (plain, count) = (data.as_ptr().cast_mut(), length as CK_ULONG);
        check(call!(at.module, C_Encrypt, session, plain, count, sealed.as_mut_ptr(), &mut size))
            .expect("C_Encrypt");
        sealed.truncate(size as usize);
        assert_eq!(
            decrypt_like_java(at, session, key, &sealed, length).as_deref(),
            Ok(&data[..length]),
            "{length}"
        );
        if length % 16 > 0 {
            assert_eq!(
                decrypt_like_java(at, session, key, &sealed, length - 1),
                Err(CKR_BUFFER_TOO_SMALL),
                "{length}"
            );
        }
        let half = &sealed[..sealed.len() - 3];
        let through = half.len() / 16 * 16;
        assert_eq!(
            decrypt_like_java(at, session, key, half, through),
            Err(CKR_ENCRYPTED_DATA_LEN_RANGE),
            "{length}"
        );
        let last = sealed.len() - 1;
        let mut bad = sealed.clone();
        bad[last.saturating_sub(16)] ^= 0x80;
        if length >= 16 {
            assert_eq!(
                decrypt_like_java(at, session, key, &bad, last - 15),
                Err(CKR_ENCRYPTED_DATA_INVALID),
                "{length}"
            );
        }
    }
}

/// Runs `strongroom key …` on the fixture's token, and returns its standard output followed by its standard error.
fn run_key_command(at: &Fixture, args: &[&str]) -> String {
    let mut command = cli::program();
    command.arg("key").args(args).arg("--config").arg(&at.config);
    let ran = command.env("STRONGROOM_PIN", std::str::from_utf8(PIN).expect("text")).run();
    [ran.stdout, ran.stderr].map(|text| String::from_utf8(text).expect("text")).concat()
}

/// Java keys have a CKA_ID but no label. The CLI must show the label of the matching certificate instead, or else the
/// CKA_ID.
#[test]
fn cli_shows_a_name_for_unlabelled_java_keys() {
    let at = fixture();
    let (module, session) = (&at.module, at.open());
    let beside = [yes(CKA_TOKEN), bytes(CKA_ID, b"an-alias")];
    let public = [bytes(CKA_EC_PARAMS, P256)];
    module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &beside).expect("a pair");
    let hidden = "Java does not show an-alias";
    let list = run_key_command(at, &["list"]);
    assert!(list.contains("an-alias  private") && list.contains(hidden), "{list}");
    assert!(run_key_command(at, &["info", "an-alias"]).contains("P-256"));

    let certificate = [
        number(CKA_CLASS, CKO_CERTIFICATE),
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        no(CKA_PRIVATE),
        bytes(CKA_SUBJECT, b"\x30\x00"),
        bytes(CKA_LABEL, b"web server"),
        bytes(CKA_VALUE, b"\x30\x03\x02\x01\x01"),
    ];
    module.create(session, &[&certificate[..], &beside].concat()).expect("a certificate");
    let list = run_key_command(at, &["list"]);
    assert!(list.contains("web server  private") && !list.contains(hidden), "{list}");
    for name in ["web server", "an-alias"] {
        assert!(run_key_command(at, &["info", name]).contains("P-256"), "{name}");
    }
}

#[test]
fn doctor_lists_the_keys_that_no_user_has_stored_a_certificate_for() {
    let (_directory, config) = cheap_config();
    let module = load_client_module(&config);
    module.create_token();
    let session = module.user();
    let store_certificate = |id: &[u8]| {
        let certificate = [
            number(CKA_CLASS, CKO_CERTIFICATE),
            number(CKA_CERTIFICATE_TYPE, CKC_X_509),
            yes(CKA_TOKEN),
            no(CKA_PRIVATE),
            bytes(CKA_ID, id),
            bytes(CKA_SUBJECT, b"\x30\x00"),
            bytes(CKA_VALUE, b"\x30\x00"),
        ];
        module.create(session, &certificate).expect("a certificate");
    };
    let unique_ids = [&b"own"[..], b"other", b"none"].map(|id| {
        let (public, private) = ([bytes(CKA_EC_PARAMS, P256)], [yes(CKA_TOKEN), bytes(CKA_ID, id)]);
        let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("a pair");
        String::from_utf8(module.attribute(session, pair.private, CKA_UNIQUE_ID).expect("an ID"))
            .expect("text")
    });
    store_certificate(b"own");
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    create_crypto_user(&config, "bob", PIN);
    module.login(session, CKU_USER, &[b"bob:", PIN].concat()).expect("a login");
    store_certificate(b"other");
    let report = cli::combined_output(&cli::strongroom(&config, &["doctor"]).run());
    assert_eq!(unique_ids.map(|id| report.contains(&id)), [false, false, true], "{report}");
}

//! Tests the start-up quirks of real applications: what they pass to `C_Initialize` and `C_InitToken`, and what they
//! read from the token before logging in.

use cryptoki_sys::*;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{P256, bytes, no, number, yes};
use pkcs11_tests::{SO_PIN, call, check};
use std::ptr::{null_mut, without_provenance_mut};

/// Some applications leave an arbitrary integer in `pReserved` of CK_C_INITIALIZE_ARGS. The module reads that field as
/// a configuration string pointer, and must not crash.
#[test]
fn invalid_pointers_in_initialize_arguments_are_rejected() {
    let at = ExclusiveFixture::new();
    for address in [1, 77, 4095, 0x10000, usize::MAX] {
        let mut arguments = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        arguments.pReserved = without_provenance_mut(address);
        let code = call!(at.module, C_Initialize, (&raw mut arguments).cast());
        assert_eq!(code, CKR_ARGUMENTS_BAD, "{address:#x}");
        let code = call!(at.module, C_Initialize, without_provenance_mut(address));
        assert_eq!(code, CKR_ARGUMENTS_BAD, "{address:#x} as the arguments themselves");
    }
    at.module.initialize(&at.config).expect("valid arguments should still be accepted");
}

#[test]
fn a_label_ends_at_its_first_zero_byte() {
    let at = ExclusiveFixture::new();
    at.module.initialize(&at.config).expect("C_Initialize");
    let mut info = CK_TOKEN_INFO::default();
    // In the first two labels, the bytes after the first NUL must be ignored, even invalid UTF-8. The third fills all
    // 32 bytes and is kept whole.
    for (label, shown) in [
        (&b"short\0and what the stack held\xff\xfe"[..], "short"),
        (b"short\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0", "short"),
        (b"as long as the field has it, 32.", "as long as the field has it, 32."),
    ] {
        let mut field = [0u8; 32];
        field[..label.len()].copy_from_slice(label);
        let (pin, length) = (SO_PIN.as_ptr().cast_mut(), SO_PIN.len() as CK_ULONG);
        check(call!(at.module, C_InitToken, 0, pin, length, field.as_mut_ptr())).expect("C_InitToken");
        check(call!(at.module, C_GetTokenInfo, 0, &mut info)).expect("C_GetTokenInfo");
        assert_eq!(String::from_utf8_lossy(&info.label), format!("{shown:32}"));
    }
}

/// If a token advertises `CKP_PUBLIC_CERTIFICATES_TOKEN`, NSS looks for a certificate's key without logging in. That
/// fails if the key has no public key object, as with keytool. The token must then stop advertising the profile.
#[test]
fn public_certificates_profile_is_advertised_only_while_it_holds() {
    let at = ExclusiveFixture::with_token();
    let (module, session) = (&at.module, at.module.user());
    let profile = [number(CKA_CLASS, CKO_PROFILE), number(CKA_PROFILE_ID, CKP_PUBLIC_CERTIFICATES_TOKEN)];
    let claimed = || module.find(session, &profile).expect("a search").len();
    let certificate = |id: &[u8]| {
        let template = [
            number(CKA_CLASS, CKO_CERTIFICATE),
            number(CKA_CERTIFICATE_TYPE, CKC_X_509),
            yes(CKA_TOKEN),
            no(CKA_PRIVATE),
            bytes(CKA_SUBJECT, b"\x30\x00"),
            bytes(CKA_ID, id),
            bytes(CKA_VALUE, b"\x30\x03\x02\x01\x01"),
        ];
        module.create(session, &template).expect("a certificate")
    };
    assert_eq!(claimed(), 1);
    certificate(b"nobody's");
    assert_eq!(claimed(), 1, "a certificate without a key should not affect the profile");

    let id = |token| [bytes(CKA_ID, b"java"), token];
    let public = [&[bytes(CKA_EC_PARAMS, P256)], &id(yes(CKA_TOKEN))[..]].concat();
    let pair =
        module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &id(yes(CKA_TOKEN))).expect("a pair");
    certificate(b"java");
    assert_eq!(claimed(), 1, "the public key object exists, so the profile should be advertised");
    module.destroy(session, pair.public).expect("C_DestroyObject");
    assert_eq!(claimed(), 0, "the profile should be withdrawn without a public key object");
    check(call!(module, C_Logout, session)).expect("C_Logout");
    assert_eq!(claimed(), 0, "the profile should also be absent after logout");
    let all = module.find(session, &[number(CKA_CLASS, CKO_PROFILE)]).expect("a search");
    assert_eq!(all.len(), 3, "the other profiles should still be advertised");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}

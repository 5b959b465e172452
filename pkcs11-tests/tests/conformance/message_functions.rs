//! Tests the message-based functions: agreement with the ordinary functions, detached tags, token-generated nonces,
//! single-part and multi-part messages, and which calls end which operation.

mod calls;
mod signatures;

use calls::{
    AEAD_MECHANISMS, MessageParams, encrypt_with_c_encrypt, generate_key, message_begin, message_final,
    message_init, message_next, process_message,
};
use cryptoki_sys::*;
use pkcs11_tests::keys::{no, number};
use pkcs11_tests::{call, check, fixture};
use std::collections::BTreeSet;
use std::ptr::null_mut;

#[test]
fn message_encryption_matches_ordinary_encryption() {
    let (module, session) = (&fixture().module, fixture().open());
    for kind in AEAD_MECHANISMS {
        let key = generate_key(module, session, kind);
        message_init(true, session, kind, key).expect("init");
        message_init(false, session, kind, key).expect("init");
        for size in [1, 15, 16, 1000, 0] {
            let plain: Vec<u8> = (0..size).map(|n| n as u8).collect();
            let mut parts = MessageParams::new(kind, size);
            if size > 0 {
                assert_eq!(process_message(true, session, &mut parts, &plain, None).1, size as CK_ULONG);
                let short = process_message(true, session, &mut parts, &plain, Some(size - 1));
                assert_eq!(short, (Err(CKR_BUFFER_TOO_SMALL), size as CK_ULONG), "{kind:#x}");
                assert_eq!(parts.tag, [0; 16], "no tag should have been written");
            }
            let sealed = process_message(true, session, &mut parts, &plain, Some(size)).0.expect("encrypt");
            assert_eq!(
                [&sealed[..], &parts.tag].concat(),
                encrypt_with_c_encrypt(session, key, &parts, &plain),
                "{kind:#x}"
            );
            assert_eq!(
                process_message(false, session, &mut parts, &sealed, Some(size)).0,
                Ok(plain.clone()),
                "{kind:#x}"
            );

            // Encrypting the same message in several parts gives the same result.
            let mut again = MessageParams::new(kind, size);
            message_begin(true, session, &mut again).expect("begin");
            assert_eq!(
                process_message(true, session, &mut again, &plain, Some(size)).0,
                Err(CKR_OPERATION_ACTIVE)
            );
            assert_eq!(message_final(true, session), Err(CKR_OPERATION_ACTIVE));
            let (first, rest) = plain.split_at(size / 3);
            let mut made = message_next(true, session, &mut again, first, 0, size).0.expect("next");
            if size > 0 {
                let short = message_next(true, session, &mut again, rest, CKF_END_OF_MESSAGE, 0);
                assert_eq!(short.0, Err(CKR_BUFFER_TOO_SMALL), "{kind:#x}");
            }
            made.extend(
                message_next(true, session, &mut again, rest, CKF_END_OF_MESSAGE, size).0.expect("last"),
            );
            assert_eq!((&made, again.tag), (&sealed, parts.tag), "{kind:#x} {size}");
            let late = message_next(true, session, &mut again, b"", CKF_END_OF_MESSAGE, size).0;
            assert_eq!(late, Err(CKR_OPERATION_NOT_INITIALIZED));
            message_begin(false, session, &mut again).expect("begin");
            let (first, rest) = sealed.split_at(size / 2);
            assert_eq!(
                message_next(false, session, &mut again, first, 0, size).0,
                Ok(vec![]),
                "no plaintext may be returned before the tag is verified"
            );
            let opened = message_next(false, session, &mut again, rest, CKF_END_OF_MESSAGE, size).0;
            assert_eq!(opened, Ok(plain), "{kind:#x} {size}");
        }
        message_final(true, session).expect("final");
        message_final(false, session).expect("final");
        assert_eq!(message_final(true, session), Err(CKR_OPERATION_NOT_INITIALIZED));
    }
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// Message decryption rejects a modified ciphertext, tag or nonce, and returns no plaintext. The operation stays active
/// for the next message. For an empty ciphertext, a NULL output buffer is not a length query, so the tag is still
/// checked.
#[test]
fn forged_messages_are_rejected() {
    let (module, session) = (&fixture().module, fixture().open());
    for kind in AEAD_MECHANISMS {
        let key = generate_key(module, session, kind);
        message_init(true, session, kind, key).expect("init");
        message_init(false, session, kind, key).expect("init");
        for size in [0, 40] {
            let mut good = MessageParams::new(kind, size);
            let sealed =
                process_message(true, session, &mut good, &vec![8; size], Some(size)).0.expect("encrypt");
            let copy = |change: fn(&mut MessageParams)| {
                let mut parts = MessageParams { tag: good.tag, ..MessageParams::new(kind, size) };
                change(&mut parts);
                parts
            };
            let refused = Err(CKR_AEAD_DECRYPT_FAILED);
            let mut wrong_tag = copy(|parts| parts.tag[15] ^= 1);
            assert_eq!(
                process_message(false, session, &mut wrong_tag, &sealed, Some(size)).0,
                refused,
                "{kind:#x}"
            );
            let mut wrong_nonce = copy(|parts| parts.nonce[0] ^= 1);
            assert_eq!(
                process_message(false, session, &mut wrong_nonce, &sealed, Some(size)).0,
                refused,
                "{kind:#x}"
            );
            if size == 0 {
                assert_eq!(
                    process_message(false, session, &mut wrong_tag, &[], None).0,
                    refused,
                    "{kind:#x} NULL"
                );
            } else {
                let mut wrong = sealed.clone();
                wrong[7] ^= 1;
                let mut parts = copy(|_| ());
                assert_eq!(
                    process_message(false, session, &mut parts, &wrong, Some(size)).0,
                    refused,
                    "{kind:#x}"
                );
                message_begin(false, session, &mut parts).expect("begin");
                message_next(false, session, &mut parts, &wrong[..20], 0, size).0.expect("next");
                let last = message_next(false, session, &mut parts, &wrong[20..], CKF_END_OF_MESSAGE, size).0;
                assert_eq!(last, refused, "{kind:#x}");
            }
            // The operation is still active, and decrypts a valid message.
            let opened = process_message(false, session, &mut copy(|_| ()), &sealed, Some(size)).0;
            assert_eq!(opened, Ok(vec![8; size]), "{kind:#x}");
        }
        message_final(true, session).expect("final");
        message_final(false, session).expect("final");
    }
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// Token-generated nonces never repeat, are written back to the caller, and keep their fixed prefix. Parameters that
/// would cause a repeat, or leave too few random bits, are rejected.
#[test]
fn generated_nonces_never_repeat() {
    let (module, session) = (&fixture().module, fixture().open());
    for (kind, max_nonce_length) in [(CKM_AES_GCM, 16), (CKM_AES_CCM, 13)] {
        let key = generate_key(module, session, kind);
        let mut seen = BTreeSet::new();
        for process in 0..3 {
            message_init(true, session, kind, key).expect("init");
            for turn in 0..100 {
                let mut parts = MessageParams::with_generated_nonce(kind, 9);
                parts.generator = if turn % 2 == 0 { CKG_GENERATE } else { CKG_GENERATE_RANDOM };
                if turn % 3 == 0 {
                    message_begin(true, session, &mut parts).expect("begin");
                    let made = parts.nonce.clone();
                    message_next(true, session, &mut parts, &[1; 9], CKF_END_OF_MESSAGE, 9).0.expect("last");
                    assert_eq!(parts.nonce, made, "the nonce should be generated only once per message");
                } else {
                    process_message(true, session, &mut parts, &[1; 9], Some(9)).0.expect("encrypt");
                }
                assert!(seen.insert(parts.nonce.clone()), "{kind:#x}: repeated in process {process}");
            }
            message_final(true, session).expect("final");
        }
        message_init(true, session, kind, key).expect("init");
        let mut fixed = MessageParams {
            nonce: vec![0xee; max_nonce_length],
            fixed_bits: 8,
            ..MessageParams::with_generated_nonce(kind, 9)
        };
        process_message(true, session, &mut fixed, &[1; 9], Some(9)).0.expect("a nonce with a fixed prefix");
        assert!(fixed.nonce[0] == 0xee && fixed.nonce[1..] != vec![0xee; max_nonce_length - 1][..]);
        let refused = |mut parts: MessageParams, reason: &str| {
            let made = process_message(true, session, &mut parts, &[1; 9], Some(9)).0;
            assert_eq!(made, Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}: {reason}");
            assert_eq!(
                message_begin(true, session, &mut parts),
                Err(CKR_MECHANISM_PARAM_INVALID),
                "{kind:#x}: {reason}"
            );
        };
        refused(
            MessageParams { generator: CKG_GENERATE_COUNTER, ..MessageParams::with_generated_nonce(kind, 9) },
            "a counter from zero",
        );
        refused(
            MessageParams {
                generator: CKG_GENERATE_COUNTER_XOR,
                ..MessageParams::with_generated_nonce(kind, 9)
            },
            "the same, masked",
        );
        refused(
            MessageParams { generator: 77, ..MessageParams::with_generated_nonce(kind, 9) },
            "an unknown generator",
        );
        refused(
            MessageParams { fixed_bits: 8, ..MessageParams::with_generated_nonce(kind, 9) },
            "88 random bits",
        );
        let short = if kind == CKM_AES_CCM { 6 } else { 11 };
        refused(
            MessageParams { nonce: vec![0; short], ..MessageParams::with_generated_nonce(kind, 9) },
            "too short",
        );
        refused(
            MessageParams { fixed_bits: CK_ULONG::MAX, ..MessageParams::with_generated_nonce(kind, 9) },
            "an absurd fixed part",
        );
        message_final(true, session).expect("final");
    }
    // AES-CCM rejects a message whose length differs from `ulDataLen` in its parameter.
    message_init(true, session, CKM_AES_CCM, module.generate_aes_key(session)).expect("init");
    let mut parts = MessageParams::with_generated_nonce(CKM_AES_CCM, 10);
    assert_eq!(process_message(true, session, &mut parts, &[1; 9], Some(9)).0, Err(CKR_DATA_LEN_RANGE));
    check(call!(module, C_CloseSession, session)).expect("close");
}

#[test]
fn invalid_parameters_and_states_are_rejected() {
    let (module, session) = (&fixture().module, fixture().open());
    let key = module.generate_aes_key(session);
    let mut parts = MessageParams::with_generated_nonce(CKM_AES_GCM, 0);
    let early = process_message(true, session, &mut parts, b"data", Some(4)).0;
    assert_eq!(early, Err(CKR_OPERATION_NOT_INITIALIZED));
    assert_eq!(message_init(true, session, CKM_AES_CBC, key), Err(CKR_MECHANISM_INVALID));
    assert_eq!(message_init(true, session, CKM_CHACHA20_POLY1305, key), Err(CKR_KEY_TYPE_INCONSISTENT));
    assert_eq!(message_init(true, session, CKM_AES_GCM, 0xffff), Err(CKR_KEY_HANDLE_INVALID));
    let closed = module.generate(session, CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 16), no(CKA_ENCRYPT)]);
    assert_eq!(
        message_init(true, session, CKM_AES_GCM, closed.expect("key")),
        Err(CKR_KEY_FUNCTION_NOT_PERMITTED)
    );
    message_init(true, session, CKM_AES_GCM, key).expect("init");
    assert_eq!(message_init(true, session, CKM_AES_GCM, key), Err(CKR_OPERATION_ACTIVE));
    let mut none = MessageParams { kind: CKM_CHACHA20_POLY1305, ..MessageParams::new(CKM_AES_GCM, 0) };
    assert_eq!(
        process_message(true, session, &mut none, b"data", Some(4)).0,
        Err(CKR_MECHANISM_PARAM_INVALID),
        "the parameter structure of another mechanism should be rejected"
    );
    let mut length = 4;
    let null = call!(
        module,
        C_EncryptMessage,
        session,
        null_mut(),
        0,
        null_mut(),
        0,
        b"data".as_ptr().cast_mut(),
        4,
        [0u8; 4].as_mut_ptr(),
        &mut length
    );
    assert_eq!(null, CKR_MECHANISM_PARAM_INVALID);
    // An Init call with a NULL mechanism cancels the operation, even during a multi-part message. So does
    // C_SessionCancel.
    message_begin(true, session, &mut parts).expect("begin");
    check(call!(module, C_MessageEncryptInit, session, null_mut(), 0))
        .expect("a NULL mechanism should cancel the operation");
    assert_eq!(message_final(true, session), Err(CKR_OPERATION_NOT_INITIALIZED));
    message_init(true, session, CKM_AES_GCM, key).expect("init");
    check(call!(module, C_SessionCancel, session, CKF_MESSAGE_ENCRYPT)).expect("cancel");
    assert_eq!(message_final(true, session), Err(CKR_OPERATION_NOT_INITIALIZED));
    // After the key is destroyed, the next message fails.
    message_init(true, session, CKM_AES_GCM, key).expect("init");
    process_message(true, session, &mut parts, b"data", Some(4)).0.expect("encrypt");
    module.destroy(session, key).expect("destroy");
    let gone = process_message(true, session, &mut parts, b"data", Some(4)).0;
    assert_eq!(gone, Err(CKR_KEY_HANDLE_INVALID));
    check(call!(module, C_CloseSession, session)).expect("close");
}

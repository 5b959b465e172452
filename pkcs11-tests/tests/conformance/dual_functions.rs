//! Tests the dual-function calls, such as C_DigestEncryptUpdate. Their results equal those of each operation alone. A
//! length query, or a call whose buffer is too small, changes neither operation.

use DualFunction::*;
use cryptoki_sys::*;
use pkcs11_tests::all_functions::pointer_and_length;
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{Fixture, PIN, Result, call, check, fixture};
use std::ptr::null_mut;

const DATA: &[u8] = &[0x5a; 80];

#[derive(Clone, Copy, Debug, PartialEq)]
enum DualFunction {
    DigestEncrypt,
    DecryptDigest,
    SignEncrypt,
    DecryptVerify,
}

/// Per-test fixture for the dual-function calls: a session, an AES key and an HMAC key.
struct DualSession {
    at: &'static Fixture,
    session: CK_SESSION_HANDLE,
    aes: CK_OBJECT_HANDLE,
    secret: CK_OBJECT_HANDLE,
}

impl DualSession {
    fn new() -> DualSession {
        let at = fixture();
        let session = at.open();
        DualSession {
            at,
            session,
            aes: at.module.generate_aes_key(session),
            secret: at.module.generate_generic_secret(session),
        }
    }

    /// Initialises the cipher operation and the digest or MAC operation that `dual` combines.
    fn init_operations(&self, dual: DualFunction, mut cipher: CK_MECHANISM) {
        let (module, session) = (&self.at.module, self.session);
        let (mut digest, mut mac) = (mechanism(CKM_SHA256), mechanism(CKM_SHA256_HMAC));
        let code = match dual {
            DigestEncrypt | SignEncrypt => call!(module, C_EncryptInit, session, &mut cipher, self.aes),
            DecryptDigest | DecryptVerify => call!(module, C_DecryptInit, session, &mut cipher, self.aes),
        };
        check(code).expect("the cipher");
        check(match dual {
            DigestEncrypt | DecryptDigest => call!(module, C_DigestInit, session, &mut digest),
            SignEncrypt => call!(module, C_SignInit, session, &mut mac, self.secret),
            DecryptVerify => call!(module, C_VerifyInit, session, &mut mac, self.secret),
        })
        .expect("initialising the digest or MAC operation");
    }

    fn raw_update(
        &self,
        dual: DualFunction,
        data: (*mut u8, CK_ULONG),
        out: *mut u8,
        length: *mut CK_ULONG,
    ) -> CK_RV {
        let (module, session, (data, size)) = (&self.at.module, self.session, data);
        match dual {
            DigestEncrypt => call!(module, C_DigestEncryptUpdate, session, data, size, out, length),
            DecryptDigest => call!(module, C_DecryptDigestUpdate, session, data, size, out, length),
            SignEncrypt => call!(module, C_SignEncryptUpdate, session, data, size, out, length),
            DecryptVerify => call!(module, C_DecryptVerifyUpdate, session, data, size, out, length),
        }
    }

    fn update(&self, dual: DualFunction, data: &[u8]) -> Result<Vec<u8>> {
        let (mut out, mut length) = (vec![0; 256], 256);
        check(self.raw_update(dual, pointer_and_length(data), out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    /// Finalises the cipher and returns its remaining output.
    fn end_cipher(&self, dual: DualFunction) -> Result<Vec<u8>> {
        let (mut out, mut length) = (vec![0; 256], 256);
        check(match dual {
            DigestEncrypt | SignEncrypt => {
                call!(self.at.module, C_EncryptFinal, self.session, out.as_mut_ptr(), &mut length)
            }
            _ => call!(self.at.module, C_DecryptFinal, self.session, out.as_mut_ptr(), &mut length),
        })?;
        out.truncate(length as usize);
        Ok(out)
    }

    fn encrypt(&self, mut by: CK_MECHANISM, data: &[u8]) -> Vec<u8> {
        let (module, (data, size)) = (&self.at.module, pointer_and_length(data));
        let (mut out, mut length) = (vec![0; 256], 256);
        check(call!(module, C_EncryptInit, self.session, &mut by, self.aes)).expect("C_EncryptInit");
        check(call!(module, C_Encrypt, self.session, data, size, out.as_mut_ptr(), &mut length))
            .expect("C_Encrypt");
        out.truncate(length as usize);
        out
    }

    /// Finalises the digest or MAC operation, and checks that its input was exactly `data`.
    fn assert_input_was(&self, dual: DualFunction, data: &[u8]) {
        let (module, session, mut length) = (&self.at.module, self.session, 32);
        let (mut out, mut expected, (data, size)) = ([0; 32], [0; 32], pointer_and_length(data));
        let (mut digest, mut mac) = (mechanism(CKM_SHA256), mechanism(CKM_SHA256_HMAC));
        match dual {
            DigestEncrypt | DecryptDigest => {
                check(call!(module, C_DigestFinal, session, out.as_mut_ptr(), &mut length)).expect("digest");
                check(call!(module, C_DigestInit, session, &mut digest)).expect("digest");
                check(call!(module, C_Digest, session, data, size, expected.as_mut_ptr(), &mut length))
                    .expect("digest");
            }
            SignEncrypt => {
                check(call!(module, C_SignFinal, session, out.as_mut_ptr(), &mut length)).expect("MAC");
            }
            DecryptVerify => {}
        }
        if matches!(dual, SignEncrypt | DecryptVerify) {
            check(call!(module, C_SignInit, session, &mut mac, self.secret)).expect("MAC");
            check(call!(module, C_Sign, session, data, size, expected.as_mut_ptr(), &mut length))
                .expect("MAC");
        }
        if dual == DecryptVerify {
            let code = call!(module, C_VerifyFinal, session, expected.as_mut_ptr(), 32);
            return check(code).expect("the verification processed unexpected data");
        }
        assert_eq!(out, expected, "{dual:?} processed unexpected data");
    }
}

impl Drop for DualSession {
    fn drop(&mut self) {
        call!(self.at.module, C_CloseSession, self.session);
    }
}

#[test]
fn dual_functions_match_separate_operations() {
    let run = DualSession::new();
    for kind in [CKM_AES_CTR, CKM_AES_CBC, CKM_AES_ECB, CKM_AES_CBC_PAD, CKM_AES_GCM, CKM_AES_OFB] {
        let sealed = run.encrypt(mechanism(kind), DATA);
        for part in [1, 7, 16, 33, 80] {
            for dual in [DigestEncrypt, SignEncrypt] {
                run.init_operations(dual, mechanism(kind));
                let mut made: Vec<u8> =
                    DATA.chunks(part).flat_map(|part| run.update(dual, part).expect("update")).collect();
                made.extend(run.end_cipher(dual).expect("final"));
                assert_eq!(made, sealed, "{kind:#x} {dual:?} in parts of {part}");
                run.assert_input_was(dual, DATA);
            }
            for dual in [DecryptDigest, DecryptVerify] {
                run.init_operations(dual, mechanism(kind));
                let mut plain: Vec<u8> =
                    sealed.chunks(part).flat_map(|part| run.update(dual, part).expect("update")).collect();
                // C_DecryptFinal may return more plaintext: the last padded block, or all of it for GCM. The module
                // does not feed that plaintext to the digest or verify operation; the caller must.
                let handed = plain.clone();
                plain.extend(run.end_cipher(dual).expect("final"));
                assert_eq!(plain, DATA, "{kind:#x} {dual:?} in parts of {part}");
                let held_back = matches!(kind, CKM_AES_GCM | CKM_AES_CBC_PAD);
                assert!(held_back || handed == DATA);
                run.assert_input_was(dual, &handed);
            }
        }
    }
}

/// Single-function updates may be interleaved with dual-function updates.
#[test]
fn single_and_dual_updates_can_be_interleaved() {
    let run = DualSession::new();
    let (module, session, mut length) = (&run.at.module, run.session, 16);
    run.init_operations(DigestEncrypt, mechanism(CKM_AES_CTR));
    let mut made = run.update(DigestEncrypt, b"both, ").expect("both");
    let (data, size) = pointer_and_length(b"digest only, ");
    check(call!(module, C_DigestUpdate, session, data, size)).expect("C_DigestUpdate");
    let ((data, size), mut out) = (pointer_and_length(b"cipher only, "), [0; 16]);
    check(call!(module, C_EncryptUpdate, session, data, size, out.as_mut_ptr(), &mut length))
        .expect("C_EncryptUpdate");
    made.extend_from_slice(&out[..length as usize]);
    made.extend(run.update(DigestEncrypt, b"both").expect("both"));
    assert_eq!(run.end_cipher(DigestEncrypt), Ok(vec![]));
    run.assert_input_was(DigestEncrypt, b"both, digest only, both");
    assert_eq!(made, run.encrypt(mechanism(CKM_AES_CTR), b"both, cipher only, both"));
}

#[test]
fn length_query_and_short_buffer_consume_no_input() {
    let run = DualSession::new();
    let sealed = run.encrypt(mechanism(CKM_AES_CTR), DATA);
    for dual in [DigestEncrypt, SignEncrypt, DecryptDigest, DecryptVerify] {
        let (input, output) = if matches!(dual, DigestEncrypt | SignEncrypt) {
            (DATA, &sealed[..])
        } else {
            (&sealed[..], DATA)
        };
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        for _ in 0..3 {
            let mut length = CK_ULONG::MAX;
            assert_eq!(
                run.raw_update(dual, pointer_and_length(input), null_mut(), &mut length),
                CKR_OK,
                "{dual:?}: a query"
            );
            assert_eq!(length, 80);
            let mut small = [0xee; 79];
            length = 79;
            let code = run.raw_update(dual, pointer_and_length(input), small.as_mut_ptr(), &mut length);
            assert_eq!((code, length, small), (CKR_BUFFER_TOO_SMALL, 80, [0xee; 79]), "{dual:?}");
        }
        // In place: the output overwrites the input.
        let (mut buffer, mut length) = (input.to_vec(), 80);
        let place = buffer.as_mut_ptr();
        assert_eq!(run.raw_update(dual, (place, 80), place, &mut length), CKR_OK);
        assert_eq!(buffer, output, "{dual:?}");
        run.assert_input_was(dual, DATA);
        run.end_cipher(dual).expect("the cipher operation should still be active");
    }
}

#[test]
fn invalid_states_and_arguments_are_rejected() {
    let run = DualSession::new();
    let (module, session) = (&run.at.module, run.session);
    let (mut out, mut length) = ([0; 100], 100);
    let (place, absent) = (out.as_mut_ptr(), CKR_OPERATION_NOT_INITIALIZED);
    for dual in [DigestEncrypt, SignEncrypt, DecryptDigest, DecryptVerify] {
        assert_eq!(run.update(dual, DATA), Err(absent), "{dual:?}: neither");
        // If only one of its two operations is active, a dual-function call is rejected, and the active operation
        // continues.
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        run.end_cipher(dual).expect("end the cipher");
        assert_eq!(run.update(dual, DATA), Err(absent), "{dual:?}: no cipher");
        run.assert_input_was(dual, b"");
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        run.assert_input_was(dual, b"");
        assert_eq!(run.update(dual, DATA), Err(absent), "{dual:?}: only the cipher is active");
        run.end_cipher(dual).expect("the cipher was not touched");

        run.init_operations(dual, mechanism(CKM_AES_CTR));
        assert_eq!(run.raw_update(dual, pointer_and_length(DATA), place, null_mut()), CKR_ARGUMENTS_BAD);
        assert_eq!(
            run.update(dual, DATA),
            Err(absent),
            "{dual:?}: the error should have terminated both operations"
        );
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        assert_eq!(run.raw_update(dual, (null_mut(), 5), place, &mut length), CKR_ARGUMENTS_BAD);
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        assert_eq!(run.raw_update(dual, (place, CK_ULONG::MAX), place, &mut length), CKR_ARGUMENTS_BAD);
        run.init_operations(dual, mechanism(CKM_AES_CTR));
        // An empty update still starts a multi-part operation, so a single-part call is no longer allowed.
        assert_eq!(run.update(dual, b""), Ok(vec![]));
        let (data, size) = pointer_and_length(DATA);
        let whole = match dual {
            DigestEncrypt | SignEncrypt => call!(module, C_Encrypt, session, data, size, place, &mut length),
            _ => call!(module, C_Decrypt, session, data, size, place, &mut length),
        };
        assert_eq!(whole, CKR_OPERATION_ACTIVE, "{dual:?}");
        let whole = match dual {
            DigestEncrypt | DecryptDigest => call!(module, C_Digest, session, data, size, place, &mut length),
            SignEncrypt => call!(module, C_Sign, session, data, size, place, &mut length),
            DecryptVerify => call!(module, C_Verify, session, data, size, place, 32),
        };
        assert_eq!(whole, CKR_OPERATION_ACTIVE, "{dual:?}");
        assert_eq!(
            run.update(dual, DATA),
            Err(absent),
            "{dual:?}: the single-part calls should have terminated both operations"
        );
    }
    let closed = DualSession::new();
    assert_eq!(call!(module, C_CloseSession, closed.session), CKR_OK);
    assert_eq!(closed.update(DigestEncrypt, DATA), Err(CKR_SESSION_HANDLE_INVALID));
}

/// A cipher error terminates the cipher operation, and the digest or MAC operation receives none of that call's data.
#[test]
fn cipher_error_leaves_the_other_operation_unchanged() {
    let run = DualSession::new();
    // A one-bit counter overflows after two blocks.
    let short = || with(CKM_AES_CTR, CK_AES_CTR_PARAMS { ulCounterBits: 1, cb: [0; 16] });
    for dual in [DigestEncrypt, SignEncrypt, DecryptDigest, DecryptVerify] {
        run.init_operations(dual, short());
        let made = run.update(dual, &DATA[..32]).expect("two blocks");
        assert_eq!(run.update(dual, DATA), Err(CKR_DATA_LEN_RANGE), "{dual:?}");
        assert_eq!(run.end_cipher(dual), Err(CKR_OPERATION_NOT_INITIALIZED), "{dual:?}");
        let encrypts = matches!(dual, DigestEncrypt | SignEncrypt);
        run.assert_input_was(dual, if encrypts { &DATA[..32] } else { &made });
    }
}

/// A key with CKA_ALWAYS_AUTHENTICATE needs a context-specific login before a dual-function call processes any data.
#[test]
fn always_authenticate_key_requires_login() {
    let run = DualSession::new();
    let (module, session) = (&run.at.module, run.session);
    let private = [yes(CKA_ALWAYS_AUTHENTICATE), yes(CKA_SIGN)];
    let public = [number(CKA_MODULUS_BITS, 2048)];
    let pair = module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("pair");
    let (mut cipher, mut rsa) = (mechanism(CKM_AES_CTR), mechanism(CKM_SHA256_RSA_PKCS));
    let mut begin = || {
        check(call!(module, C_EncryptInit, session, &mut cipher, run.aes)).expect("C_EncryptInit");
        check(call!(module, C_SignInit, session, &mut rsa, pair.private)).expect("C_SignInit");
    };
    begin();
    assert_eq!(run.update(SignEncrypt, DATA), Err(CKR_USER_NOT_LOGGED_IN));
    // After CKR_USER_NOT_LOGGED_IN, the application may either restart both operations, or log in and continue them.
    begin();
    assert_eq!(run.update(SignEncrypt, DATA), Err(CKR_USER_NOT_LOGGED_IN));
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("context-specific login");
    let made = run.update(SignEncrypt, DATA).expect("the update should succeed after the login");
    let everything = CKF_ENCRYPT | CKF_SIGN;
    check(call!(module, C_SessionCancel, session, everything)).expect("C_SessionCancel");
    assert_eq!(made, run.encrypt(mechanism(CKM_AES_CTR), DATA));
}

#[test]
fn token_info_advertises_dual_operations() {
    let mut info = CK_TOKEN_INFO::default();
    check(call!(fixture().module, C_GetTokenInfo, 0, &mut info)).expect("C_GetTokenInfo");
    assert_ne!(info.flags & CKF_DUAL_CRYPTO_OPERATIONS, 0);
}

//! Tests `C_GetOperationState` and `C_SetOperationState`: a restored operation continues as if it had not been
//! interrupted, and only an authentic saved state is accepted.

use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, PIN, Result, call, check, fixture};
use std::ptr::null_mut;

const DATA: &[u8] = &[0x5a; 300];

/// A PKCS#11 session that belongs to one test and is closed on drop.
struct TestSession {
    fixture: &'static Fixture,
    session: CK_SESSION_HANDLE,
}

/// Calls `run` with a large output buffer, and returns the output.
fn collect_output(mut run: impl FnMut(*mut CK_BYTE, &mut CK_ULONG) -> CK_RV) -> Result<Vec<u8>> {
    let (mut out, mut length) = (vec![0; 20_000], 20_000);
    check(run(out.as_mut_ptr(), &mut length))?;
    out.truncate(length as usize);
    Ok(out)
}

impl TestSession {
    fn new() -> TestSession {
        let at = fixture();
        TestSession { fixture: at, session: at.open() }
    }

    fn digest_init(&self, kind: CK_MECHANISM_TYPE) {
        let mut mechanism = mechanism(kind);
        check(call!(self.fixture.module, C_DigestInit, self.session, &mut mechanism)).expect("C_DigestInit");
    }

    fn digest_update(&self, data: &[u8]) -> Result<()> {
        let (pointer, length) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(self.fixture.module, C_DigestUpdate, self.session, pointer, length))
    }

    fn digest_final(&self) -> Result<Vec<u8>> {
        collect_output(|out, length| call!(self.fixture.module, C_DigestFinal, self.session, out, length))
    }

    /// Computes the digest of `data`, from `C_DigestInit` to `C_DigestFinal`.
    fn digest(&self, kind: CK_MECHANISM_TYPE, data: &[u8]) -> Vec<u8> {
        self.digest_init(kind);
        self.digest_update(data).expect("update");
        self.digest_final().expect("final")
    }

    fn save_state(&self) -> Result<Vec<u8>> {
        collect_output(|out, length| {
            call!(self.fixture.module, C_GetOperationState, self.session, out, length)
        })
    }

    fn restore_state_with_keys(
        &self,
        state: &[u8],
        encryption: CK_OBJECT_HANDLE,
        key: CK_OBJECT_HANDLE,
    ) -> Result<()> {
        let (pointer, length) = (state.as_ptr().cast_mut(), state.len() as CK_ULONG);
        check(call!(self.fixture.module, C_SetOperationState, self.session, pointer, length, encryption, key))
    }

    fn restore_state(&self, state: &[u8]) -> Result<()> {
        self.restore_state_with_keys(state, 0, 0)
    }

    fn sign_init(&self, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE) {
        let mut mechanism = mechanism(kind);
        check(call!(self.fixture.module, C_SignInit, self.session, &mut mechanism, key)).expect("C_SignInit");
    }

    fn sign_update(&self, data: &[u8]) {
        let (pointer, length) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(self.fixture.module, C_SignUpdate, self.session, pointer, length)).expect("C_SignUpdate");
    }

    fn sign_final(&self) -> Result<Vec<u8>> {
        collect_output(|out, length| call!(self.fixture.module, C_SignFinal, self.session, out, length))
    }

    fn verify_init(&self, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE) {
        let mut mechanism = mechanism(kind);
        check(call!(self.fixture.module, C_VerifyInit, self.session, &mut mechanism, key))
            .expect("C_VerifyInit");
    }

    fn verify_update(&self, data: &[u8]) {
        let (pointer, length) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(self.fixture.module, C_VerifyUpdate, self.session, pointer, length))
            .expect("C_VerifyUpdate");
    }

    fn verify_final(&self, signature: &[u8]) -> Result<()> {
        let (pointer, length) = (signature.as_ptr().cast_mut(), signature.len() as CK_ULONG);
        check(call!(self.fixture.module, C_VerifyFinal, self.session, pointer, length))
    }
}

impl Drop for TestSession {
    fn drop(&mut self) {
        call!(self.fixture.module, C_CloseSession, self.session);
    }
}

/// Returns the mechanisms whose `CK_MECHANISM_INFO.flags` include `flag`.
fn list_mechanisms_with_flag(flag: CK_FLAGS) -> Vec<CK_MECHANISM_TYPE> {
    let module = &fixture().module;
    let mut count = 0;
    check(call!(module, C_GetMechanismList, 0, null_mut(), &mut count)).expect("count");
    let mut list = vec![0; count as usize];
    check(call!(module, C_GetMechanismList, 0, list.as_mut_ptr(), &mut count)).expect("list");
    list.retain(|kind| {
        let mut info = CK_MECHANISM_INFO::default();
        check(call!(module, C_GetMechanismInfo, 0, *kind, &mut info)).expect("info");
        info.flags & flag != 0
    });
    list
}

#[test]
fn digest_state_can_be_cloned_as_java_does() {
    let digests = list_mechanisms_with_flag(CKF_DIGEST);
    assert!(digests.len() >= 11);
    for kind in digests {
        let (one, two) = (TestSession::new(), TestSession::new());
        if matches!(
            kind,
            CKM_SHA512_T | CKM_BLAKE2B_160 | CKM_BLAKE2B_256 | CKM_BLAKE2B_384 | CKM_BLAKE2B_512
        ) {
            one.digest_init(kind);
            assert_eq!(one.save_state().err(), Some(CKR_STATE_UNSAVEABLE), "{kind:#x}");
            continue;
        }
        // `cut` is the number of bytes hashed before the state is saved. The values include 0 and the hash block sizes
        // 64, 128 and 136.
        for cut in [0, 1, 63, 64, 65, 128, 136, 200, 300] {
            one.digest_init(kind);
            one.digest_update(&DATA[..cut]).expect("update");
            let state = one.save_state().expect("save");
            two.restore_state(&state).expect("restore");
            one.digest_update(b"this way").expect("the original operation should continue");
            two.digest_update(b"that way").expect("the restored operation should continue");
            let (this, that) = (one.digest_final().expect("final"), two.digest_final().expect("final"));
            assert_eq!(this, one.digest(kind, &[&DATA[..cut], b"this way"].concat()), "{kind:#x} at {cut}");
            assert_eq!(that, one.digest(kind, &[&DATA[..cut], b"that way"].concat()), "{kind:#x} at {cut}");
        }
    }
}

#[test]
fn saved_state_is_reusable_and_replaces_the_active_operation() {
    let run = TestSession::new();
    run.digest_init(CKM_SHA256);
    run.digest_update(b"pre").expect("update");
    let state = run.save_state().expect("save");
    run.digest_final().expect("final");
    for _ in 0..3 {
        run.digest_init(CKM_SHA512);
        run.digest_update(b"to be forgotten").expect("update");
        run.restore_state(&state).expect("restoring over an active digest");
        run.digest_update(b"fix").expect("update");
        let digest = run.digest_final().expect("final");
        assert_eq!(digest, run.digest(CKM_SHA256, b"prefix"));
    }
}

/// A new C_SignInit must replace a restored operation that was never continued. OpenSSL's pkcs11-provider 1.0 relies on
/// this: it copies each signing operation into a second session, abandons the copy, and reuses that session.
#[test]
fn new_init_replaces_a_restored_operation_that_was_not_continued() {
    let (run, other) = (TestSession::new(), TestSession::new());
    let module = &run.fixture.module;
    let (one, two) = (module.generate_ec_pair(run.session, P256), module.generate_ec_pair(run.session, P256));
    let begin = |session, key| call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), key);
    run.sign_init(CKM_ECDSA_SHA256, one.private);
    run.sign_update(b"first");
    let state = run.save_state().expect("save");
    assert_eq!(
        begin(run.session, two.private),
        CKR_OPERATION_ACTIVE,
        "saving should leave the operation active"
    );
    for key in [two, one] {
        other.restore_state_with_keys(&state, 0, one.private).expect("restore");
        assert_eq!(begin(other.session, key.private), CKR_OK);
        assert_eq!(
            begin(other.session, key.private),
            CKR_OPERATION_ACTIVE,
            "a newly started operation must not be replaced"
        );
        other.sign_update(b"second");
        let signature = other.sign_final().expect("sign");
        other.verify_init(CKM_ECDSA_SHA256, key.public);
        other.verify_update(b"second");
        other.verify_final(&signature).expect("the signature should cover only the new data");
    }
    other.restore_state_with_keys(&state, 0, one.private).expect("restore");
    other.sign_update(b"");
    assert_eq!(
        begin(other.session, two.private),
        CKR_OPERATION_ACTIVE,
        "a continued operation must not be replaced"
    );
    // Save a signing and a digest operation together. Replacing the restored signing operation leaves the digest
    // active.
    other.digest_init(CKM_SHA256);
    other.digest_update(b"beside").expect("update");
    let both = other.save_state().expect("save");
    other.restore_state_with_keys(&both, 0, one.private).expect("restore");
    assert_eq!(begin(other.session, two.private), CKR_OK);
    assert_eq!(other.digest_final().expect("digest"), run.digest(CKM_SHA256, b"beside"));
}

#[test]
fn restored_multi_part_operation_stays_multi_part() {
    let run = TestSession::new();
    let one_shot = || {
        collect_output(|out, length| {
            call!(run.fixture.module, C_Digest, run.session, DATA.as_ptr().cast_mut(), 5, out, length)
        })
    };
    run.digest_init(CKM_SHA256);
    let fresh = run.save_state().expect("save");
    run.digest_update(b"x").expect("update");
    let begun = run.save_state().expect("save");
    run.restore_state(&begun).expect("restore");
    assert_eq!(one_shot(), Err(CKR_OPERATION_ACTIVE));
    run.restore_state(&fresh).expect("restore");
    assert_eq!(one_shot().expect("one shot"), run.digest(CKM_SHA256, &DATA[..5]));
}

#[test]
fn get_operation_state_handles_length_query_and_small_buffer() {
    let run = TestSession::new();
    run.digest_init(CKM_SHA384);
    run.digest_update(DATA).expect("update");
    let module = &run.fixture.module;
    let (mut length, mut small) = (CK_ULONG::MAX, [0xee; 20]);
    check(call!(module, C_GetOperationState, run.session, null_mut(), &mut length)).expect("query");
    let needed = length;
    length = small.len() as CK_ULONG;
    let code = call!(module, C_GetOperationState, run.session, small.as_mut_ptr(), &mut length);
    assert_eq!((code, length, small), (CKR_BUFFER_TOO_SMALL, needed, [0xee; 20]));
    assert_eq!(run.save_state().expect("save").len() as CK_ULONG, needed);
    assert_eq!(call!(module, C_GetOperationState, run.session, null_mut(), null_mut()), CKR_ARGUMENTS_BAD);
    assert_eq!(run.digest_final().expect("the digest should still be active"), run.digest(CKM_SHA384, DATA));
}

#[test]
fn saving_fails_without_an_operation_or_a_session() {
    let run = TestSession::new();
    assert_eq!(run.save_state(), Err(CKR_OPERATION_NOT_INITIALIZED));
    let (module, mut length) = (&run.fixture.module, 0);
    let closed = run.fixture.open();
    check(call!(module, C_CloseSession, closed)).expect("close");
    assert_eq!(
        call!(module, C_GetOperationState, closed, null_mut(), &mut length),
        CKR_SESSION_HANDLE_INVALID
    );
    assert_eq!(
        call!(module, C_SetOperationState, closed, [0; 40].as_mut_ptr(), 40, 0, 0),
        CKR_SESSION_HANDLE_INVALID
    );
}

#[test]
fn altered_states_are_refused() {
    let run = TestSession::new();
    run.digest_init(CKM_SHA256);
    run.digest_update(b"data").expect("update");
    let state = run.save_state().expect("save");
    for place in 0..state.len() {
        for bit in [1, 0x80] {
            let mut altered = state.clone();
            altered[place] ^= bit;
            assert_eq!(run.restore_state(&altered), Err(CKR_SAVED_STATE_INVALID), "byte {place}");
        }
        assert_eq!(
            run.restore_state(&state[..place]),
            Err(CKR_SAVED_STATE_INVALID),
            "truncated to {place} bytes"
        );
        assert_eq!(run.restore_state(&state[place + 1..]), Err(CKR_SAVED_STATE_INVALID), "from {place}");
    }
    for longer in [1, 1000, 100_000] {
        let longer = [&state[..], &vec![0; longer]].concat();
        assert_eq!(run.restore_state(&longer), Err(CKR_SAVED_STATE_INVALID));
    }
    let module = &run.fixture.module;
    assert_eq!(call!(module, C_SetOperationState, run.session, null_mut(), 40, 0, 0), CKR_ARGUMENTS_BAD);
    // The failed C_SetOperationState calls must not have changed the active digest.
    assert_eq!(run.digest_final().expect("final"), run.digest(CKM_SHA256, b"data"));
}

#[test]
fn two_states_cannot_be_spliced() {
    let run = TestSession::new();
    let state = |kind, data: &[u8]| {
        run.digest_init(kind);
        run.digest_update(data).expect("update");
        let state = run.save_state().expect("save");
        run.digest_final().expect("final");
        state
    };
    let (one, two) = (state(CKM_SHA256, b"one"), state(CKM_SHA256, b"two"));
    assert_eq!(one.len(), two.len());
    let cut = one.len() - 32;
    assert_eq!(run.restore_state(&[&one[..cut], &two[cut..]].concat()), Err(CKR_SAVED_STATE_INVALID));
    // Splice a SHA-512 state with a SHA-512/256 state. They have the same size, so a length check would not catch this.
    let (one, two) = (state(CKM_SHA512, b"x"), state(CKM_SHA512_256, b"x"));
    assert_eq!(run.restore_state(&[&one[..11], &two[11..]].concat()), Err(CKR_SAVED_STATE_INVALID));
}

/// C_GetOperationState fails for mechanisms that buffer all their input, and for SHAKE, whose state cannot be exported.
#[test]
fn unsaveable_operations_return_state_unsaveable() {
    let run = TestSession::new();
    let module = &run.fixture.module;
    let (aes, ec, ed, rsa) = (
        module.generate_aes_key(run.session),
        module.generate_ec_pair(run.session, P256),
        module.generate_ed25519_pair(run.session),
        module.generate_rsa_pair(run.session),
    );
    let dsa = module.pair_with_parameter_set(run.session, CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_44);
    let cases = [
        (CKM_AES_GMAC, aes),
        (CKM_ECDSA, ec.private),
        (CKM_EDDSA, ed.private),
        (CKM_RSA_PKCS, rsa.private),
        (CKM_RSA_PKCS_PSS, rsa.private),
        (CKM_ML_DSA, dsa.private),
        (CKM_HASH_ML_DSA_SHAKE128, dsa.private),
    ];
    for (kind, key) in cases {
        run.sign_init(kind, key);
        assert_eq!(run.save_state(), Err(CKR_STATE_UNSAVEABLE), "{kind:#x}");
        let again = call!(module, C_SignInit, run.session, &mut mechanism(kind), key);
        assert_eq!(again, CKR_OPERATION_ACTIVE, "the operation should still be active");
        check(call!(module, C_SignInit, run.session, null_mut(), 0)).expect("cancelling the operation");
    }
    // An operation with a CKA_ALWAYS_AUTHENTICATE key cannot be saved, because one login authorises only one use. When
    // saving fails, OpenSSL's provider signs with the original operation instead of a copy.
    let asking = [yes(CKA_ALWAYS_AUTHENTICATE)];
    let curve = [bytes(CKA_EC_PARAMS, P256)];
    let pair = module.generate_pair(run.session, CKM_EC_KEY_PAIR_GEN, &curve, &asking).expect("a pair");
    run.sign_init(CKM_ECDSA_SHA256, pair.private);
    assert_eq!(run.save_state(), Err(CKR_STATE_UNSAVEABLE), "before the context-specific login");
    module.login(run.session, CKU_CONTEXT_SPECIFIC, PIN).expect("the password");
    run.sign_update(b"data");
    assert_eq!(run.save_state(), Err(CKR_STATE_UNSAVEABLE), "after the context-specific login");
    run.sign_final().expect("the operation should still be active");
    // A digest and an encryption are both active. The encryption cannot be saved, so the call fails rather than return
    // an incomplete state.
    let mut gcm = mechanism(CKM_AES_GCM);
    check(call!(module, C_EncryptInit, run.session, &mut gcm, aes)).expect("C_EncryptInit");
    run.digest_init(CKM_SHA256);
    assert_eq!(run.save_state(), Err(CKR_STATE_UNSAVEABLE));
    check(call!(module, C_EncryptInit, run.session, null_mut(), 0)).expect("cancelling the encryption");
    assert!(run.save_state().is_ok());
    // A signing and a verification operation are both active. They cannot be saved together, because
    // C_SetOperationState takes only one authentication key.
    run.sign_init(CKM_ECDSA_SHA256, ec.private);
    run.verify_init(CKM_ECDSA_SHA256, ec.public);
    assert_eq!(run.save_state(), Err(CKR_STATE_UNSAVEABLE));
}

#[test]
fn signature_resumes_when_restored_with_its_key() {
    let (run, other) = (TestSession::new(), TestSession::new());
    let module = &run.fixture.module;
    let (ec, rsa) = (module.generate_ec_pair(run.session, P256), module.generate_rsa_pair(run.session));
    let dsa = module.pair_with_parameter_set(run.session, CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_44);
    let slh = module.pair_with_parameter_set(run.session, CKM_SLH_DSA_KEY_PAIR_GEN, CKP_SLH_DSA_SHA2_128F);
    for (kind, pair) in [
        (CKM_ECDSA_SHA256, ec),
        (CKM_SHA512_RSA_PKCS, rsa),
        (CKM_SHA256_RSA_PKCS_PSS, rsa),
        (CKM_SHA384_RSA_PKCS_PSS, rsa),
        (CKM_HASH_ML_DSA_SHA256, dsa),
        (CKM_HASH_SLH_DSA_SHA256, slh),
    ] {
        run.sign_init(kind, pair.private);
        run.sign_update(b"first, ");
        let state = run.save_state().expect("save");
        run.sign_update(b"this way");
        other.restore_state_with_keys(&state, 0, pair.private).expect("restore");
        other.sign_update(b"that way");
        let (this, that) = (run.sign_final().expect("sign"), other.sign_final().expect("sign"));

        run.verify_init(kind, pair.public);
        run.verify_update(b"first, ");
        let state = run.save_state().expect("save");
        run.verify_update(b"this way");
        other.restore_state_with_keys(&state, 0, pair.public).expect("restore");
        other.verify_update(b"that way");
        run.verify_final(&this).expect("verify");
        other.verify_final(&that).expect("verify");
        other.restore_state_with_keys(&state, 0, pair.public).expect("restore");
        other.verify_update(b"that way");
        assert_eq!(other.verify_final(&this), Err(CKR_SIGNATURE_INVALID));
    }
}

/// The saved state of an HMAC or CMAC operation reveals nothing about the key, and can only be restored with the same
/// key.
#[test]
fn mac_resumes_when_restored_with_its_key() {
    let (run, other) = (TestSession::new(), TestSession::new());
    let module = &run.fixture.module;
    let (aes, secret) = (module.generate_aes_key(run.session), module.generate_generic_secret(run.session));
    let macs = [
        (CKM_SHA_1_HMAC, secret),
        (CKM_SHA256_HMAC, secret),
        (CKM_SHA256_HMAC_GENERAL, secret),
        (CKM_SHA512_HMAC, secret),
        (CKM_SHA3_256_HMAC, secret),
        (CKM_AES_CMAC, aes),
        (CKM_AES_CMAC_GENERAL, aes),
    ];
    for (kind, key) in macs {
        let whole = |data: &[u8]| {
            run.sign_init(kind, key);
            run.sign_update(data);
            run.sign_final().expect("sign")
        };
        for cut in [0, 1, 16, 64, 130, 300] {
            run.sign_init(kind, key);
            run.sign_update(&DATA[..cut]);
            let state = run.save_state().expect("save");
            // Saving the same MAC state twice must give different bytes, because the state is encrypted with fresh
            // randomness.
            assert_ne!(run.save_state().expect("save"), state, "{kind:#x}");
            run.sign_update(b"this way");
            other.restore_state_with_keys(&state, 0, key).expect("restore");
            other.sign_update(b"that way");
            let (this, that) = (run.sign_final().expect("sign"), other.sign_final().expect("sign"));
            assert_eq!(this, whole(&[&DATA[..cut], b"this way"].concat()), "{kind:#x} at {cut}");
            assert_eq!(that, whole(&[&DATA[..cut], b"that way"].concat()), "{kind:#x} at {cut}");
            run.verify_init(kind, key);
            run.verify_update(&DATA[..cut]);
            let state = run.save_state().expect("save");
            other.restore_state_with_keys(&state, 0, key).expect("restore");
            other.verify_update(b"that way");
            other.verify_final(&that).expect("verify");
            run.verify_update(b"that way");
            assert_ne!(run.verify_final(&this), Ok(()), "{kind:#x}");
        }
    }
    // A saved signing operation cannot be restored once the key's CKA_SIGN has been cleared.
    run.sign_init(CKM_SHA256_HMAC, secret);
    let state = run.save_state().expect("save");
    assert_eq!(other.restore_state_with_keys(&state, 0, aes), Err(CKR_KEY_CHANGED));
    pkcs11_tests::keys::set(module, run.session, secret, CKA_SIGN, &[CK_FALSE]);
    assert_eq!(other.restore_state_with_keys(&state, 0, secret), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
}

#[test]
fn restore_requires_exactly_the_original_key() {
    let run = TestSession::new();
    let module = &run.fixture.module;
    let (ec, another) =
        (module.generate_ec_pair(run.session, P256), module.generate_ec_pair(run.session, P256));
    run.digest_init(CKM_SHA256);
    let digest = run.save_state().expect("save");
    assert_eq!(run.restore_state_with_keys(&digest, 0, ec.private), Err(CKR_KEY_NOT_NEEDED));
    assert_eq!(run.restore_state_with_keys(&digest, ec.private, 0), Err(CKR_KEY_NOT_NEEDED));
    // The digest and the signature of one session are saved together.
    run.digest_update(b"beside").expect("update");
    run.sign_init(CKM_ECDSA_SHA256, ec.private);
    run.sign_update(b"data");
    let both = run.save_state().expect("save");
    assert_eq!(run.restore_state(&both), Err(CKR_KEY_NEEDED));
    assert_eq!(run.restore_state_with_keys(&both, ec.private, 0), Err(CKR_KEY_NOT_NEEDED));
    assert_eq!(run.restore_state_with_keys(&both, 0, another.private), Err(CKR_KEY_CHANGED));
    assert_eq!(run.restore_state_with_keys(&both, 0, ec.public), Err(CKR_KEY_CHANGED));
    let other = TestSession::new();
    other.restore_state_with_keys(&both, 0, ec.private).expect("restore");
    assert_eq!(other.digest_final().expect("digest"), run.digest_final().expect("digest"));
    let signature = other.sign_final().expect("sign");
    run.verify_init(CKM_ECDSA_SHA256, ec.public);
    run.verify_update(b"data");
    run.verify_final(&signature).expect("verify");
    module.destroy(run.session, ec.private).expect("destroy");
    assert_eq!(other.restore_state_with_keys(&both, 0, ec.private), Err(CKR_KEY_CHANGED));
}

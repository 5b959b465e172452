//! Tests `C_SignRecover` and `C_VerifyRecover`: the data can be recovered from a valid signature, and from nothing
//! else.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, KeyPairHandles, P256, bytes, no, number, template, yes};
use pkcs11_tests::params::{mechanism, with_invalid_parameter, without_parameter};
use pkcs11_tests::{Fixture, PIN, Result, call, check, fixture};
use std::process::Command;
use std::ptr::null_mut;

/// A PKCS#11 function with one input buffer and one output buffer.
type InputOutputFunction =
    unsafe extern "C" fn(CK_SESSION_HANDLE, *mut CK_BYTE, CK_ULONG, *mut CK_BYTE, *mut CK_ULONG) -> CK_RV;

/// A session for one test, and an RSA key pair with all usage flags.
struct RsaSession {
    fixture: &'static Fixture,
    session: CK_SESSION_HANDLE,
    pair: KeyPairHandles,
}

impl RsaSession {
    fn new() -> RsaSession {
        let at = fixture();
        let session = at.open();
        RsaSession { fixture: at, session, pair: at.module.generate_rsa_pair(session) }
    }

    fn sign_init(&self, mut mechanism: CK_MECHANISM, key: CK_OBJECT_HANDLE) -> Result<()> {
        check(call!(self.fixture.module, C_SignRecoverInit, self.session, &mut mechanism, key))
    }

    fn verify_init(&self, mut mechanism: CK_MECHANISM, key: CK_OBJECT_HANDLE) -> Result<()> {
        check(call!(self.fixture.module, C_VerifyRecoverInit, self.session, &mut mechanism, key))
    }

    fn sign_function(&self) -> InputOutputFunction {
        // SAFETY: `list` points to the loaded module's function table.
        unsafe { (*self.fixture.module.list).C_SignRecover }.expect("C_SignRecover")
    }

    fn verify_function(&self) -> InputOutputFunction {
        // SAFETY: `list` points to the loaded module's function table.
        unsafe { (*self.fixture.module.list).C_VerifyRecover }.expect("C_VerifyRecover")
    }

    /// Calls `function` with an output buffer of `capacity` bytes. Returns the output, or the error code and the
    /// reported length.
    fn call_with_buffer(
        &self,
        function: InputOutputFunction,
        input: &[u8],
        capacity: usize,
    ) -> std::result::Result<Vec<u8>, (CK_RV, usize)> {
        let (mut out, mut length) = (vec![0; capacity + 1], capacity as CK_ULONG);
        let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
        // SAFETY: both pointers are valid for the lengths passed. `out` has one extra guard byte to detect an overrun.
        let code = unsafe { function(self.session, data, size, out.as_mut_ptr(), &mut length) };
        assert_eq!(out[capacity], 0, "nothing is written beyond the buffer");
        if code != CKR_OK {
            return Err((code, length as usize));
        }
        out.truncate(length as usize);
        Ok(out)
    }

    fn query_length(&self, function: InputOutputFunction, input: &[u8]) -> Result<usize> {
        let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
        let mut length = 0xdead_beef;
        // SAFETY: the input pointer is valid, and a NULL output pointer only queries the length.
        check(unsafe { function(self.session, data, size, null_mut(), &mut length) })?;
        Ok(length as usize)
    }

    fn sign(&self, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE, data: &[u8]) -> Result<Vec<u8>> {
        self.sign_init(mechanism(kind), key)?;
        self.call_with_buffer(self.sign_function(), data, 256).map_err(|(code, _)| code)
    }

    fn recover(&self, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE, signature: &[u8]) -> Result<Vec<u8>> {
        self.verify_init(mechanism(kind), key)?;
        self.call_with_buffer(self.verify_function(), signature, 256).map_err(|(code, _)| code)
    }

    /// Signs with a single-part `C_Sign`.
    fn plain_sign(&self, kind: CK_MECHANISM_TYPE, data: &[u8]) -> Vec<u8> {
        let code =
            call!(self.fixture.module, C_SignInit, self.session, &mut mechanism(kind), self.pair.private);
        assert_eq!(code, CKR_OK);
        // SAFETY: `list` points to the loaded module's function table.
        let function = unsafe { (*self.fixture.module.list).C_Sign }.expect("C_Sign");
        self.call_with_buffer(function, data, 256).expect("C_Sign")
    }
}

impl Drop for RsaSession {
    fn drop(&mut self) {
        call!(self.fixture.module, C_CloseSession, self.session);
    }
}

/// Lists every mechanism, and whether it advertises signatures with message recovery.
fn list_mechanisms_with_recovery_flag() -> Vec<(CK_MECHANISM_TYPE, bool)> {
    let module = &fixture().module;
    let mut count = 0;
    check(call!(module, C_GetMechanismList, 0, null_mut(), &mut count)).expect("count");
    let mut list = vec![0; count as usize];
    check(call!(module, C_GetMechanismList, 0, list.as_mut_ptr(), &mut count)).expect("list");
    let flags = |kind| {
        let mut info = CK_MECHANISM_INFO::default();
        check(call!(module, C_GetMechanismInfo, 0, kind, &mut info)).expect("info");
        let [sign, verify] = [CKF_SIGN_RECOVER, CKF_VERIFY_RECOVER].map(|flag| info.flags & flag != 0);
        assert_eq!(sign, verify, "{kind:#x}: CKF_SIGN_RECOVER and CKF_VERIFY_RECOVER differ");
        sign
    };
    list.into_iter().map(|kind| (kind, flags(kind))).collect()
}

/// Returns the test data for a mechanism, chosen so that all of it is recovered.
fn sample_data(kind: CK_MECHANISM_TYPE) -> Vec<u8> {
    match kind {
        CKM_RSA_PKCS => vec![5; 51],
        CKM_RSA_X_509 => [vec![0], vec![7; 255]].concat(),
        other => panic!("no data for {other:#x}"),
    }
}

#[test]
fn data_is_recovered_from_its_signature() {
    let run = RsaSession::new();
    let mut tested = 0;
    for (kind, _) in list_mechanisms_with_recovery_flag().into_iter().filter(|(_, recovers)| *recovers) {
        let (data, sign, verify) = (sample_data(kind), run.sign_function(), run.verify_function());
        run.sign_init(mechanism(kind), run.pair.private).expect("C_SignRecoverInit");
        assert_eq!(run.query_length(sign, &data), Ok(256));
        assert_eq!(run.call_with_buffer(sign, &data, 255), Err((CKR_BUFFER_TOO_SMALL, 256)));
        let signature = run.call_with_buffer(sign, &data, 256).expect("C_SignRecover");
        let ended = Err((CKR_OPERATION_NOT_INITIALIZED, 256));
        assert_eq!(run.call_with_buffer(sign, &data, 256), ended);
        assert_eq!(signature, run.plain_sign(kind, &data), "{kind:#x}: the same as C_Sign's");

        run.verify_init(mechanism(kind), run.pair.public).expect("C_VerifyRecoverInit");
        assert!((data.len()..=256).contains(&run.query_length(verify, &signature).expect("length query")));
        // A buffer exactly as long as the data is enough, and one byte less is not.
        let short = run.call_with_buffer(verify, &signature, data.len() - 1);
        assert_eq!(short, Err((CKR_BUFFER_TOO_SMALL, data.len())), "{kind:#x}");
        assert_eq!(run.call_with_buffer(verify, &signature, data.len()).as_ref(), Ok(&data), "{kind:#x}");
        assert_eq!(run.call_with_buffer(verify, &signature, 256), ended);

        // Recover in place, as Java does: the output overwrites the signature.
        let (mut memory, mut length) = (signature.clone(), 256);
        run.verify_init(mechanism(kind), run.pair.public).expect("C_VerifyRecoverInit");
        let start = memory.as_mut_ptr();
        let code = call!(run.fixture.module, C_VerifyRecover, run.session, start, 256, start, &mut length);
        assert_eq!((code, &memory[..length as usize]), (CKR_OK, &data[..]), "{kind:#x} in place");
        tested += 1;
    }
    assert!(tested >= 2, "only {tested} mechanisms were tested");
    for length in [0, 1, 245] {
        let data = vec![0xff; length];
        let signature = run.sign(CKM_RSA_PKCS, run.pair.private, &data).expect("sign");
        assert_eq!(run.recover(CKM_RSA_PKCS, run.pair.public, &signature), Ok(data), "{length} bytes");
    }
}

/// An invalid signature makes C_VerifyRecover fail and end the operation, but the session stays usable.
#[test]
fn invalid_signature_recovers_no_data() {
    let run = RsaSession::new();
    for kind in [CKM_RSA_PKCS, CKM_RSA_X_509] {
        let (private, public) = (run.pair.private, run.pair.public);
        let signature = run.sign(kind, private, &sample_data(kind)).expect("sign");
        for cut in [&signature[1..], &[&signature[..], &[0]].concat(), &[]] {
            assert_eq!(run.recover(kind, public, cut), Err(CKR_SIGNATURE_LEN_RANGE), "{kind:#x}");
        }
        let above = [0xff; 256];
        assert_eq!(
            run.recover(kind, public, &above),
            Err(CKR_SIGNATURE_INVALID),
            "{kind:#x}: a signature above the modulus should be rejected"
        );
        let again = run.call_with_buffer(run.verify_function(), &signature, 256);
        assert_eq!(
            again,
            Err((CKR_OPERATION_NOT_INITIALIZED, 256)),
            "an error should terminate the operation"
        );
        let long = vec![1; 257];
        assert_eq!(run.sign(kind, private, &long), Err(CKR_DATA_LEN_RANGE), "{kind:#x}");
        assert_eq!(
            run.recover(kind, public, &signature),
            Ok(sample_data(kind)),
            "the session should still be usable"
        );
    }
    let signature = run.sign(CKM_RSA_PKCS, run.pair.private, b"data").expect("sign");
    for place in [0, 100, 255] {
        let mut forged = signature.clone();
        forged[place] ^= 1;
        assert_eq!(
            run.recover(CKM_RSA_PKCS, run.pair.public, &forged),
            Err(CKR_SIGNATURE_INVALID),
            "{place}"
        );
    }
    assert_eq!(run.sign(CKM_RSA_PKCS, run.pair.private, &[1; 246]), Err(CKR_DATA_LEN_RANGE));
    // Any block can be signed with raw RSA, but data is recovered only from a block with valid PKCS#1 signature
    // padding.
    let block =
        |start: &[u8], padding: usize| [start, &vec![0xff; padding], &[0], &vec![9; 253 - padding]].concat();
    for (start, padding, good) in
        [(&[0, 1], 8, true), (&[0, 1], 7, false), (&[0, 2], 8, false), (&[0, 0], 8, false)]
    {
        let signature =
            run.sign(CKM_RSA_X_509, run.pair.private, &block(start, padding)).expect("a raw signature");
        let result = run.recover(CKM_RSA_PKCS, run.pair.public, &signature);
        let expected = if good { Ok(vec![9; 245]) } else { Err(CKR_SIGNATURE_INVALID) };
        assert_eq!(result, expected, "{start:?} and {padding} bytes");
    }
}

#[test]
fn wrong_keys_mechanisms_and_states_are_rejected() {
    let run = RsaSession::new();
    let (module, session, pair) = (&run.fixture.module, run.session, run.pair);
    let (aes, ec) = (module.generate_aes_key(session), module.generate_ec_pair(session, P256));
    for kind in [CKM_RSA_PKCS, CKM_RSA_X_509] {
        for (key, code) in [
            (aes, CKR_KEY_TYPE_INCONSISTENT),
            (ec.private, CKR_KEY_TYPE_INCONSISTENT),
            (0xffff_0000, CKR_KEY_HANDLE_INVALID),
            (pair.public, CKR_KEY_FUNCTION_NOT_PERMITTED),
        ] {
            assert_eq!(run.sign_init(mechanism(kind), key), Err(code), "{kind:#x}");
        }
        for (key, code) in [
            (aes, CKR_KEY_TYPE_INCONSISTENT),
            (ec.public, CKR_KEY_TYPE_INCONSISTENT),
            (0xffff_0000, CKR_KEY_HANDLE_INVALID),
            (pair.private, CKR_KEY_FUNCTION_NOT_PERMITTED),
        ] {
            assert_eq!(run.verify_init(mechanism(kind), key), Err(code), "{kind:#x}");
        }
        run.sign_init(with_invalid_parameter(kind), pair.private)
            .expect("C_SignRecoverInit, which has no parameter");
        run.verify_init(mechanism(kind), pair.public)
            .expect("signing and verification may be active together");
        assert_eq!(run.sign_init(mechanism(kind), pair.private), Err(CKR_OPERATION_ACTIVE));
        assert_eq!(run.verify_init(mechanism(kind), pair.public), Err(CKR_OPERATION_ACTIVE));
        // The recovery operations are single-part only, and C_GetOperationState cannot save them.
        let (byte, length) = (&mut [0u8; 256], &mut 256);
        let codes = [
            call!(module, C_SignUpdate, session, byte.as_mut_ptr(), 1),
            call!(module, C_Sign, session, byte.as_mut_ptr(), 1, byte.as_mut_ptr(), length),
            call!(module, C_VerifyUpdate, session, byte.as_mut_ptr(), 1),
            call!(module, C_Verify, session, byte.as_mut_ptr(), 1, byte.as_mut_ptr(), 256),
        ];
        assert_eq!(codes, [CKR_OPERATION_NOT_INITIALIZED; 4]);
        assert_eq!(call!(module, C_GetOperationState, session, null_mut(), length), CKR_STATE_UNSAVEABLE);
        // A NULL mechanism cancels the signing operation, and also succeeds when none is active. `C_SessionCancel`
        // cancels the verification.
        assert_eq!(call!(module, C_SignRecoverInit, session, null_mut(), 0), CKR_OK);
        assert_eq!(call!(module, C_SignRecoverInit, session, null_mut(), 0), CKR_OK);
        assert_eq!(call!(module, C_SessionCancel, session, CKF_SIGN_RECOVER | CKF_VERIFY), CKR_OK);
        assert_eq!(run.verify_init(mechanism(kind), pair.public), Err(CKR_OPERATION_ACTIVE));
        assert_eq!(call!(module, C_SessionCancel, session, CKF_VERIFY_RECOVER), CKR_OK);
        run.verify_init(mechanism(kind), pair.public)
            .expect("the previous operation should have been cancelled");
        assert_eq!(call!(module, C_VerifyRecoverInit, session, null_mut(), 0), CKR_OK);
        run.sign_init(mechanism(kind), pair.private).expect("C_SignRecoverInit");
        assert_eq!(call!(module, C_SessionCancel, session, CKF_SIGN_RECOVER), CKR_OK);
        let early = Err((CKR_OPERATION_NOT_INITIALIZED, 256));
        assert_eq!(run.call_with_buffer(run.sign_function(), b"data", 256), early);
        assert_eq!(run.call_with_buffer(run.verify_function(), &[1; 256], 256), early);
    }
    for (kind, _) in list_mechanisms_with_recovery_flag().into_iter().filter(|(_, recovers)| !*recovers) {
        let refusals = [CKR_MECHANISM_INVALID, CKR_MECHANISM_PARAM_INVALID];
        for result in [
            run.sign_init(without_parameter(kind), pair.private),
            run.verify_init(without_parameter(kind), pair.public),
        ] {
            assert!(result.is_err_and(|code| refusals.contains(&code)), "{kind:#x}: {result:x?}");
        }
    }
}

/// Imports a public key with the template that SunPKCS11 uses, plus the given usage attributes.
fn import_public_key(
    run: &RsaSession,
    modulus: &[u8],
    exponent: &[u8],
    usage: &[Attribute],
) -> CK_OBJECT_HANDLE {
    let own = [
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_RSA),
        bytes(CKA_MODULUS, modulus),
        bytes(CKA_PUBLIC_EXPONENT, exponent),
    ];
    run.fixture.module.create(run.session, &[&own[..], usage].concat()).expect("a public key")
}

#[test]
fn verify_recover_attribute_defaults_to_verify_attribute() {
    let run = RsaSession::new();
    let (module, session) = (&run.fixture.module, run.session);
    let read = |key, kind| module.attribute(session, key, kind).expect("attribute");
    let (modulus, exponent) =
        (read(run.pair.public, CKA_MODULUS), read(run.pair.public, CKA_PUBLIC_EXPONENT));
    let signature = run.sign(CKM_RSA_PKCS, run.pair.private, b"data").expect("sign");
    for (usage, may) in [
        (&[][..], true),
        (&[yes(CKA_VERIFY)], true),
        (&[no(CKA_VERIFY)], false),
        (&[no(CKA_VERIFY), yes(CKA_VERIFY_RECOVER)], true),
        (&[yes(CKA_VERIFY), no(CKA_VERIFY_RECOVER)], false),
    ] {
        let key = import_public_key(&run, &modulus, &exponent, usage);
        assert_eq!(read(key, CKA_VERIFY_RECOVER), [u8::from(may)], "{}", usage.len());
        let result = run.recover(CKM_RSA_PKCS, key, &signature);
        let expected = if may { Ok(b"data".to_vec()) } else { Err(CKR_KEY_FUNCTION_NOT_PERMITTED) };
        assert_eq!(result, expected, "{} words", usage.len());
    }
    let ec = module.generate_ec_pair(session, P256);
    assert_eq!(read(ec.public, CKA_VERIFY_RECOVER), [0], "EC keys should not have CKA_VERIFY_RECOVER");

    // `CKA_SIGN_RECOVER` is off unless the template sets it. It can be enabled later.
    let public = [number(CKA_MODULUS_BITS, 2048)];
    let plain = module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[]).expect("pair");
    assert_eq!((read(plain.private, CKA_SIGN), read(plain.private, CKA_SIGN_RECOVER)), (vec![1], vec![0]));
    assert_eq!(run.sign(CKM_RSA_PKCS, plain.private, b"data"), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
    let change = [yes(CKA_SIGN_RECOVER), no(CKA_SIGN)];
    let mut list = template(&change);
    let list = list.as_mut_ptr();
    assert_eq!(call!(module, C_SetAttributeValue, session, plain.private, list, 2), CKR_OK);
    let signature =
        run.sign(CKM_RSA_PKCS, plain.private, b"data").expect("signing should succeed with CKA_SIGN_RECOVER");
    assert_eq!(run.recover(CKM_RSA_PKCS, plain.public, &signature), Ok(b"data".to_vec()));
}

#[test]
fn always_authenticate_key_needs_a_login_for_each_signature() {
    let run = RsaSession::new();
    let (module, session) = (&run.fixture.module, run.session);
    let public = [number(CKA_MODULUS_BITS, 2048)];
    let private = [yes(CKA_ALWAYS_AUTHENTICATE), yes(CKA_SIGN_RECOVER)];
    let pair = module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("pair");
    for _ in 0..2 {
        run.sign_init(mechanism(CKM_RSA_PKCS), pair.private).expect("C_SignRecoverInit");
        let early = run.call_with_buffer(run.sign_function(), b"data", 256);
        assert_eq!(early, Err((CKR_USER_NOT_LOGGED_IN, 256)));
        module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("a login for this use");
        assert!(run.call_with_buffer(run.sign_function(), b"data", 256).is_ok());
    }
}

/// Runs openssl with space-separated arguments, and returns its standard output.
fn run_openssl(run: &RsaSession, arguments: &str) -> Vec<u8> {
    let ran = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(run.fixture.directory())
        .env_remove("OPENSSL_CONF")
        .output()
        .expect("openssl");
    assert!(ran.status.success(), "{arguments}: {}", String::from_utf8_lossy(&ran.stderr));
    ran.stdout
}

/// OpenSSL recovers what the token signs, and vice versa, with both paddings.
#[test]
fn signature_recovery_interoperates_with_openssl() {
    let run = RsaSession::new();
    let write =
        |name: &str, bytes: &[u8]| std::fs::write(run.fixture.directory().join(name), bytes).expect(name);
    let ours = run.fixture.module.attribute(run.session, run.pair.public, CKA_PUBLIC_KEY_INFO);
    write("ours.der", &ours.expect("public key"));
    run_openssl(&run, "genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out theirs.pem");
    let modulus = String::from_utf8(run_openssl(&run, "rsa -in theirs.pem -noout -modulus")).expect("text");
    let digits = modulus.trim().strip_prefix("Modulus=").expect("a modulus");
    let byte = |place: usize| u8::from_str_radix(&digits[place..place + 2], 16).expect("a byte");
    let modulus: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
    let openssl_key = import_public_key(&run, &modulus, &[1, 0, 1], &[]);
    // `openssl pkeyutl -sign` rejects input longer than a digest. For raw RSA, use `-decrypt`, which performs the same
    // private key operation.
    for (kind, padding, sign) in [(CKM_RSA_PKCS, "pkcs1", "-sign"), (CKM_RSA_X_509, "none", "-decrypt")] {
        let (data, padding) = (sample_data(kind), format!("-pkeyopt rsa_padding_mode:{padding}"));
        write("signature", &run.sign(kind, run.pair.private, &data).expect("sign"));
        let arguments =
            format!("pkeyutl -verifyrecover -pubin -keyform DER -inkey ours.der {padding} -in signature");
        assert_eq!(run_openssl(&run, &arguments), data, "{padding}: OpenSSL should recover the data");
        write("data", &data);
        let signature = run_openssl(&run, &format!("pkeyutl {sign} -inkey theirs.pem {padding} -in data"));
        assert_eq!(
            run.recover(kind, openssl_key, &signature),
            Ok(data),
            "{padding}: the token should recover OpenSSL's data"
        );
        let other = run.recover(CKM_RSA_PKCS, run.pair.public, &signature);
        assert_eq!(
            other,
            Err(CKR_SIGNATURE_INVALID),
            "{padding}: another key's signature should be rejected"
        );
    }
}

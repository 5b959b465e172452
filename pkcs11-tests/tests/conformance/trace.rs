//! Tests the PKCS#11 call trace. A child process makes every kind of call with `STRONGROOM_TRACE` set. The trace file
//! must record these calls, but no secrets.

use cryptoki_sys::*;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{P256, bytes, no, number, yes};
use pkcs11_tests::model_based::user::hex;
use pkcs11_tests::params::{mechanism, without_parameter};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, role};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;
use std::ptr::null_mut;

const KEY: &[u8; 32] = b"\x01key-bytes-that-must-not-be-seen";
const PLAINTEXT: &[u8] = b"plaintext-that-must-not-be-seen!";
const DATA_OBJECT_VALUE: &[u8] = b"a-data-object-that-is-nobodys";
const IV: &[u8; 12] = b"iv-not-shown";

/// Runs the test client in a child process, with `STRONGROOM_TRACE` set to `trace` if that is given.
fn run_traced_client(config: &Path, trace: Option<&Path>) -> Output {
    let mut command = role::command("role_client");
    command.env("STRONGROOM_CONFIG", config);
    command.env_remove("STRONGROOM_TRACE");
    if let Some(trace) = trace {
        command.env("STRONGROOM_TRACE", trace);
    }
    let ran = command.output().expect("running the child process");
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    ran
}

/// Runs as a child process: makes PKCS#11 calls of every kind. It prints the secret outputs that it receives, so that
/// the parent test can check that the trace omits them.
#[test]
#[ignore = "a role of the tests below"]
fn role_client() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    module.init_token(SO_PIN).expect("C_InitToken");
    let session = module.session(RW).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("officer");
    module.init_pin(session, PIN).expect("C_InitPIN");
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    assert_eq!(module.login(session, CKU_USER, b"wrong-pin-1"), Err(CKR_PIN_INCORRECT));
    let mut both = [b"user:", PIN].concat();
    let (pin, length) = (both.as_mut_ptr(), both.len() as CK_ULONG);
    assert_eq!(call!(module, C_Login, session, CKU_USER, pin, length), CKR_OK);
    make_object_calls(&module, session);
    make_crypto_calls(&module, session);
    make_calls_outside_the_flows(&module, session);
    make_calls_in_forked_children(&module, session);
    assert_eq!(call!(module, C_GetSessionInfo, 4711, null_mut()), CKR_SESSION_HANDLE_INVALID);
    assert_eq!(call!(module, C_AsyncGetID, 1, null_mut(), null_mut()), CKR_ARGUMENTS_BAD);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}

fn make_object_calls(module: &Module, session: CK_SESSION_HANDLE) {
    let key = [
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_AES),
        bytes(CKA_VALUE, KEY),
        bytes(CKA_LABEL, "imported\nkey".as_bytes()),
        yes(CKA_EXTRACTABLE),
        no(CKA_SENSITIVE),
        yes(CKA_ENCRYPT),
    ];
    let key = module.create(session, &key).expect("imported");
    // The owner may read the value in the clear, but the trace must not contain it.
    assert_eq!(module.attribute(session, key, CKA_VALUE).expect("value"), KEY);
    let object =
        [number(CKA_CLASS, CKO_DATA), bytes(CKA_VALUE, DATA_OBJECT_VALUE), bytes(CKA_APPLICATION, b"tests")];
    let object = module.create(session, &object).expect("data object");
    assert_eq!(module.attribute(session, object, CKA_VALUE).expect("value"), DATA_OBJECT_VALUE);
    let wrong = [number(CKA_CLASS, CKO_SECRET_KEY), bytes(0x8000_4711, b"x")];
    assert_eq!(module.create(session, &wrong), Err(CKR_ATTRIBUTE_TYPE_INVALID));
    let explicit = [
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_EC),
        bytes(CKA_EC_PARAMS, b"\x30\x03\x02\x01\x01"),
        bytes(CKA_EC_POINT, b"\x04\x01\x00"),
    ];
    assert_eq!(module.create(session, &explicit), Err(CKR_DOMAIN_PARAMS_INVALID));
    let single =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_DES3), bytes(CKA_VALUE, &[2; 24])];
    assert_eq!(module.create(session, &single), Err(CKR_ATTRIBUTE_VALUE_INVALID));
    assert!(module.find(session, &[bytes(CKA_LABEL, b"nobody")]).expect("find").is_empty());
    let mut gcm = CK_GCM_PARAMS {
        pIv: IV.as_ptr().cast_mut(),
        ulIvLen: 12,
        ulIvBits: 96,
        pAAD: PLAINTEXT.as_ptr().cast_mut(),
        ulAADLen: 5,
        ulTagBits: 128,
    };
    let mut gcm = CK_MECHANISM {
        mechanism: CKM_AES_GCM,
        pParameter: (&raw mut gcm).cast(),
        ulParameterLen: size_of::<CK_GCM_PARAMS>() as CK_ULONG,
    };
    assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, key), CKR_OK);
    let (mut out, mut length) = ([0u8; 64], 0);
    let (data, size) = (PLAINTEXT.as_ptr().cast_mut(), PLAINTEXT.len() as CK_ULONG);
    assert_eq!(call!(module, C_Encrypt, session, data, size, null_mut(), &mut length), CKR_OK);
    length = 3;
    assert_eq!(
        call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length),
        CKR_BUFFER_TOO_SMALL
    );
    assert_eq!(call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length), CKR_OK);
    println!("secret {}", hex(&out[..8]));
}

fn make_calls_outside_the_flows(module: &Module, session: CK_SESSION_HANDLE) {
    let root = module.generate_derivation_key(session);
    for (kind, length, code) in [
        (CKM_IKE2_PRF_PLUS_DERIVE, 32, CKR_KEY_FUNCTION_NOT_PERMITTED),
        (CKM_HKDF_DERIVE, 15, CKR_KEY_SIZE_RANGE),
        (CKM_SP800_108_COUNTER_KDF, 33, CKR_KEY_SIZE_RANGE),
    ] {
        assert_eq!(
            module.derive(session, mechanism(kind), root, &[number(CKA_VALUE_LEN, length)]),
            Err(code)
        );
    }
}

fn make_crypto_calls(module: &Module, session: CK_SESSION_HANDLE) {
    let pair = module.generate_ec_pair(session, P256);
    let (mut signature, mut length) = ([0u8; 64], 64);
    let mut pss = CK_RSA_PKCS_PSS_PARAMS { hashAlg: CKM_SHA256, mgf: CKG_MGF1_SHA256, sLen: 20 };
    let mut wrong = CK_MECHANISM {
        mechanism: CKM_RSA_PKCS_PSS,
        pParameter: (&raw mut pss).cast(),
        ulParameterLen: size_of::<CK_RSA_PKCS_PSS_PARAMS>() as CK_ULONG,
    };
    assert_eq!(call!(module, C_SignInit, session, &mut wrong, pair.private), CKR_KEY_TYPE_INCONSISTENT);
    assert_eq!(
        call!(module, C_SignInit, session, &mut without_parameter(0x8000_0815), pair.private),
        CKR_MECHANISM_INVALID
    );
    assert_eq!(
        call!(module, C_VerifyRecoverInit, session, &mut without_parameter(CKM_RSA_PKCS), pair.public),
        CKR_KEY_TYPE_INCONSISTENT
    );
    let data = PLAINTEXT.as_ptr().cast_mut();
    assert_eq!(call!(module, C_SignInit, session, &mut without_parameter(CKM_ECDSA), pair.private), CKR_OK);
    assert_eq!(call!(module, C_Sign, session, data, 32, signature.as_mut_ptr(), &mut length), CKR_OK);
    assert_eq!(call!(module, C_VerifyInit, session, &mut without_parameter(CKM_ECDSA), pair.public), CKR_OK);
    assert_eq!(call!(module, C_Verify, session, data, 32, signature.as_mut_ptr(), length), CKR_OK);
    let mut digest = [0u8; 32];
    assert_eq!(call!(module, C_DigestInit, session, &mut without_parameter(CKM_SHA256)), CKR_OK);
    assert_eq!(call!(module, C_DigestUpdate, session, data, 32), CKR_OK);
    length = 32;
    assert_eq!(call!(module, C_DigestFinal, session, digest.as_mut_ptr(), &mut length), CKR_OK);
    let mut random = [0u8; 16];
    assert_eq!(call!(module, C_GenerateRandom, session, random.as_mut_ptr(), 16), CKR_OK);
    // Pass an unaligned mechanism, to check that the trace code also handles unaligned pointers.
    let mut capacity = [0u8; size_of::<CK_MECHANISM>() + 1];
    let odd: *mut CK_MECHANISM = capacity.as_mut_ptr().wrapping_add(1).cast();
    // SAFETY: the buffer is large enough for a mechanism at the odd address.
    unsafe { odd.write_unaligned(without_parameter(CKM_SHA512)) };
    assert_eq!(call!(module, C_DigestInit, session, odd), CKR_OK);
}

/// Runs `f` in a forked child, where it must return true. Returns the child's process ID.
fn run_in_forked_child(f: impl FnOnce() -> bool) -> i32 {
    let child = ForkedChild::start(f);
    let number = child.pid();
    assert!(child.wait_for_success());
    number
}

/// Checks that a forked child's calls are traced with the child's process ID. Daemons close every file descriptor after
/// a fork, so a new file may reuse the trace file's descriptor number. The module must not write to that new file.
fn make_calls_in_forked_children(module: &Module, session: CK_SESSION_HANDLE) {
    let child = run_in_forked_child(|| call!(module, C_SessionCancel, session, CKF_DIGEST) == CKR_OK);
    println!("child {child}");
    let daemon = run_in_forked_child(|| {
        for descriptor in 3..256 {
            // SAFETY: this closes only the child's inherited descriptors, which the test code does not use again.
            unsafe { libc::close(descriptor) };
        }
        let own: Vec<_> = (0..20).map(|_| tempfile::tempfile().expect("a temporary file")).collect();
        let code = call!(module, C_SessionCancel, session, CKF_DIGEST);
        // This search makes the module reopen the token file, as it must in a forked child.
        let found = module.find(session, &[bytes(CKA_LABEL, b"nobody"), yes(CKA_TOKEN)]);
        code == CKR_OK
            && found == Ok(vec![])
            && own.iter().all(|file| file.metadata().is_ok_and(|own| own.len() == 0))
    });
    println!("child {daemon}");
}

fn contains(text: &[u8], secret: &[u8]) -> bool {
    text.windows(secret.len()).any(|window| window == secret)
}

/// Asserts that the trace `text` contains no secret, raw or hex-encoded. The secrets are the test client's inputs, such
/// as PINs and keys, and the outputs that it printed in `client_output`.
fn assert_no_secrets(text: &[u8], client_output: &[u8]) {
    let client_output = String::from_utf8_lossy(client_output);
    let received = client_output.lines().filter_map(|line| line.split_once("secret "));
    let received: Vec<_> = received.map(|(_, secret)| pkcs11_tests::vectors::hex(secret)).collect();
    assert!(!received.is_empty(), "the client printed no secret: {client_output}");
    let passed = [SO_PIN, PIN, b"wrong-pin-1", &KEY[1..], &PLAINTEXT[..8], DATA_OBJECT_VALUE, IV];
    for secret in passed.into_iter().chain(received.iter().map(Vec::as_slice)) {
        let hex = hex(secret);
        let name = String::from_utf8_lossy(secret);
        assert!(!contains(text, secret), "{name} is in the trace");
        assert!(!contains(text, hex.as_bytes()), "{name} is in the trace in hexadecimal");
    }
}

/// Returns the trace's lines without the leading time, process and thread, and without the trailing duration.
fn parse_trace_calls(text: &str) -> Vec<&str> {
    let call = |line: &'_ str| -> usize { line.find("C_").unwrap_or_else(|| panic!("no call: {line}")) };
    text.lines()
        .map(|line| {
            let rest = line[call(line)..].strip_suffix(" us").unwrap_or_else(|| panic!("no time: {line}"));
            rest.rsplit_once(' ').expect("a number").0
        })
        .collect()
}

const EXPECTED_TRACE_FRAGMENTS: &[&str] = &[
    "so CKM_IKE2_PRF_PLUS_DERIVE may not use it as data (combine two keys with HKDF, one of them as its salt; if that is \
     impossible, set `keys_as_data = true` in [slot.allow], but then a secret key that can derive is read",
    "must have at least 16 bytes, not 15 (derive whole blocks, or at least 16 bytes with HKDF; if that is impossible, set \
     `short_derived_keys = true` in [slot.allow], but then check values reveal",
    "a hidden key of 33 bytes would take only 1 from its last block of 32",
    "C_GetInterface(pInterfaceName=Some(\"PKCS 11\"), pVersion=3.2, ppInterface=*, flags=0x0) = CKR_OK",
    "C_Initialize(pInitArgs=NULL) = CKR_OK",
    "C_InitToken(slotID=0, pPin=*, ulPinLen=*, pLabel=\"test                            \") = CKR_OK",
    "C_OpenSession(slotID=0, flags=0x6, pApplication=NULL, Notify=NULL, phSession=*) = CKR_OK phSession=1",
    "C_Login(hSession=1, userType=CKU_SO, pPin=*, ulPinLen=*) = CKR_OK",
    "C_Login(hSession=1, userType=CKU_USER, pPin=*, ulPinLen=*) = CKR_PIN_INCORRECT",
    "CKA_VALUE=32 bytes, CKA_LABEL=696d706f727465640a6b6579, CKA_EXTRACTABLE=true, CKA_SENSITIVE=false",
    "pTemplate=CKA_VALUE NULL, ulCount=1) = CKR_OK pTemplate=CKA_VALUE=32 bytes",
    "pTemplate=CKA_VALUE 32, ulCount=1) = CKR_OK pTemplate=CKA_VALUE=32 bytes",
    "pTemplate=[CKA_CLASS=CKO_DATA, CKA_VALUE=29 bytes, CKA_APPLICATION=\"tests\"], ulCount=3, phObject=*) = CKR_OK phObject=",
    "0x80004711: CKR_ATTRIBUTE_TYPE_INVALID], ulCount=2, phObject=*) = CKR_ATTRIBUTE_TYPE_INVALID (0x80004711 in the template)",
    "CKR_DOMAIN_PARAMS_INVALID (CKA_EC_PARAMS has to name its curve; explicit parameters are not supported)",
    "CKR_ATTRIBUTE_VALUE_INVALID (a triple DES key whose first two or last two parts are equal is equivalent to single DES)",
    "C_FindObjects(hSession=1, phObject=*, ulMax=7, pulCount=*) = CKR_OK phObject=[] pulCount=0",
    "pMechanism=CKM_AES_GCM (IV 12 bytes, AAD 5 bytes, tag 128 bits), hKey=",
    "C_Encrypt(hSession=1, pData=*, ulDataLen=32, pResult=NULL, pulResultLen=*) = CKR_OK pulResultLen=48",
    "pResult=*, pulResultLen=3) = CKR_BUFFER_TOO_SMALL pulResultLen=48",
    "pResult=*, pulResultLen=48) = CKR_OK pulResultLen=48",
    "CKA_EC_PARAMS=06082a8648ce3d030107",
    "pMechanism=CKM_RSA_PKCS_PSS (Sha256, MGF1 Sha256, salt 20), hKey=",
    "pMechanism=0x80000815 (0 bytes: CKR_MECHANISM_INVALID), hKey=",
    "C_VerifyRecoverInit(hSession=1, pMechanism=CKM_RSA_PKCS, hKey=",
    "C_Verify(hSession=1, pData=*, ulDataLen=32, pSignature=*, ulSignatureLen=64) = CKR_OK",
    "C_DigestInit(hSession=1, pMechanism=CKM_SHA512) = CKR_OK",
    "C_GenerateRandom(hSession=1, pRandom=*, ulRandomLen=16) = CKR_OK",
    "C_SessionCancel(hSession=1, flags=0x400) = CKR_OK",
    "C_GetSessionInfo(hSession=4711, pInfo=NULL) = CKR_SESSION_HANDLE_INVALID",
    "C_AsyncGetID(hSession=1, pFunctionName=NULL, pulID=NULL) = CKR_ARGUMENTS_BAD",
    "C_Finalize(pReserved=NULL) = CKR_OK",
];

#[test]
fn trace_records_calls_but_no_secrets() {
    let (directory, config) = cheap_config();
    let trace = directory.path().join("trace");
    let ran = run_traced_client(&config, Some(&trace));
    let mode = std::fs::metadata(&trace).expect("the trace").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let text = std::fs::read(&trace).expect("the trace");
    assert_no_secrets(&text, &ran.stdout);
    let text = String::from_utf8(text).expect("text");
    let calls = parse_trace_calls(&text);
    for line in EXPECTED_TRACE_FRAGMENTS {
        assert!(calls.iter().any(|call| call.contains(line)), "not in the trace: {line}\n{text}");
    }
    let output = String::from_utf8_lossy(&ran.stdout).into_owned();
    let children: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("child ")).collect();
    assert_eq!(children.len(), 2);
    for child in children {
        let its = |line: &&str| line.contains(&format!(" {child}.{child} C_SessionCancel("));
        assert_eq!(text.lines().filter(its).count(), 1, "the forked child {child} is not in the trace");
    }
}

#[test]
fn configured_trace_is_appended_to_by_several_processes() {
    let (directory, config) = cheap_config();
    let text = std::fs::read_to_string(&config).expect("configuration");
    std::fs::write(&config, format!("trace = \"calls\"\n{text}")).expect("configuration");
    let lines =
        || std::fs::read_to_string(directory.path().join("calls")).expect("the trace").lines().count();
    run_traced_client(&config, None);
    let once = lines();
    assert!(once > 30, "{once} lines");
    std::fs::remove_file(directory.path().join("token.db")).expect("removing the token file");
    run_traced_client(&config, None);
    assert_eq!(lines(), 2 * once);
}

/// If the trace cannot be written, one message says so, and all calls still work.
#[test]
fn unwritable_trace_is_reported_once() {
    let (directory, config) = cheap_config();
    let ran = run_traced_client(&config, Some(&directory.path().join("no/such/folder")));
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert_eq!(stderr.matches("strongroom: cannot open trace file ").count(), 1, "{stderr}");
}

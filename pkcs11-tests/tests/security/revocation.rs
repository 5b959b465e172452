//! Tests that an active operation ends when access to its key is revoked, for every kind of operation and every way to
//! revoke access.

// `call!` is only used by tests, so its arguments may expand inside `unsafe`.
#![allow(clippy::macro_metavars_in_unsafe)]

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{self, SHARED_WITH, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check, create_crypto_user};
use std::ptr::{from_mut, null_mut};
use std::time::{Duration, Instant};

const AUDIT_USE: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0001;
const BOB_PIN: &[u8] = b"bob:bob-9876";

/// A PKCS#11 call on a session and a key. Returns the module's return code.
type SessionKeyCall = fn(&Module, CK_SESSION_HANDLE, CK_OBJECT_HANDLE) -> CK_RV;

/// A kind of operation. `begin` initialises it, and `step` can be called repeatedly.
struct OperationCase {
    name: &'static str,
    begin: SessionKeyCall,
    step: SessionKeyCall,
    /// Whether the operation encrypts or signs. Decryption and verification may continue after the key is rotated out
    /// or expires.
    protects_new_data: bool,
}

macro_rules! begun {
    ($name:ident $kind:ident) => {
        |module, session, key| call!(module, $name, session, &mut mechanism($kind), key)
    };
}

/// Expands to a closure that calls the named `C_…Update` function with 16 input bytes and an output buffer.
macro_rules! part {
    ($name:ident) => {
        |module, session, _| {
            let (mut data, mut out, mut length) = ([5; 16], [0; 64], 64);
            call!(module, $name, session, data.as_mut_ptr(), 16, out.as_mut_ptr(), &mut length)
        }
    };
}

/// Expands to a closure that queries the output length of the named single-part function, which leaves the operation
/// active.
macro_rules! query {
    ($name:ident) => {
        |module, session, _| {
            let (mut data, mut length) = ([5; 16], 0);
            call!(module, $name, session, data.as_mut_ptr(), 16, null_mut(), &mut length)
        }
    };
}

macro_rules! absorbed {
    ($name:ident) => {
        |module, session, _| call!(module, $name, session, [5; 16].as_mut_ptr(), 16)
    };
}

/// Returns the first code that is not `CKR_OK`, or `CKR_OK`.
fn first_error<const N: usize>(codes: [CK_RV; N]) -> CK_RV {
    codes.into_iter().find(|code| *code != CKR_OK).unwrap_or(CKR_OK)
}

/// Calls `call` with the AES-GCM parameter for one message.
fn with_gcm_params(call: impl FnOnce(CK_VOID_PTR, CK_ULONG) -> CK_RV) -> CK_RV {
    let (mut nonce, mut tag) = ([5; 12], [0; 16]);
    let mut params = CK_GCM_MESSAGE_PARAMS {
        pIv: nonce.as_mut_ptr(),
        ulIvLen: 12,
        ulIvFixedBits: 0,
        ivGenerator: CKG_GENERATE,
        pTag: tag.as_mut_ptr(),
        ulTagBits: 128,
    };
    call(from_mut(&mut params).cast(), size_of::<CK_GCM_MESSAGE_PARAMS>() as CK_ULONG)
}

/// Initialises both operations of a dual-function call.
macro_rules! both {
    ($cipher:ident, $beside:ident) => {
        |module, session, key| {
            let cipher = call!(module, $cipher, session, &mut mechanism(CKM_AES_ECB), key);
            first_error([cipher, call!(module, $beside, session, &mut mechanism(CKM_AES_CMAC), key)])
        }
    };
    ($cipher:ident) => {
        |module, session, key| {
            let cipher = call!(module, $cipher, session, &mut mechanism(CKM_AES_ECB), key);
            first_error([cipher, call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256))])
        }
    };
}

fn begin_sign_from_saved_state(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut state, mut length) = ([0; 4096], 4096);
    let begun = call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key);
    let saved = call!(module, C_GetOperationState, session, state.as_mut_ptr(), &mut length);
    first_error([
        begun,
        saved,
        call!(module, C_SetOperationState, session, state.as_mut_ptr(), length, 0, key),
    ])
}

fn begin_encrypted_message(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let begun = call!(module, C_MessageEncryptInit, session, &mut mechanism(CKM_AES_GCM), key);
    first_error([
        begun,
        with_gcm_params(|at, size| call!(module, C_EncryptMessageBegin, session, at, size, null_mut(), 0)),
    ])
}

fn begin_decrypted_message(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let begun = call!(module, C_MessageDecryptInit, session, &mut mechanism(CKM_AES_GCM), key);
    first_error([
        begun,
        with_gcm_params(|at, size| call!(module, C_DecryptMessageBegin, session, at, size, null_mut(), 0)),
    ])
}

/// Expands to a closure that passes one part of a multi-part AES-GCM message to the named function.
macro_rules! message_part {
    ($name:ident) => {
        |module, session, _| {
            let (mut data, mut out, mut length) = ([5; 16], [0; 64], 64);
            let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
            with_gcm_params(|at, size| call!(module, $name, session, at, size, data, 16, out, &mut length, 0))
        }
    };
}

const fn operation_case(
    name: &'static str,
    protects_new_data: bool,
    begin: SessionKeyCall,
    step: SessionKeyCall,
) -> OperationCase {
    OperationCase { name, begin, step, protects_new_data }
}

/// Every kind of operation that can stay active between calls. All cases use an AES key.
const OPERATION_CASES: &[OperationCase] = &[
    operation_case("C_EncryptUpdate", true, begun!(C_EncryptInit CKM_AES_ECB), part!(C_EncryptUpdate)),
    operation_case("C_DecryptUpdate", false, begun!(C_DecryptInit CKM_AES_ECB), part!(C_DecryptUpdate)),
    operation_case("C_SignUpdate", true, begun!(C_SignInit CKM_AES_CMAC), absorbed!(C_SignUpdate)),
    operation_case("C_VerifyUpdate", false, begun!(C_VerifyInit CKM_AES_CMAC), absorbed!(C_VerifyUpdate)),
    operation_case(
        "C_VerifySignatureUpdate",
        false,
        |module, session, key| {
            let (mut by, mut signature) = (mechanism(CKM_AES_CMAC), [0; 16]);
            call!(module, C_VerifySignatureInit, session, &mut by, key, signature.as_mut_ptr(), 16)
        },
        absorbed!(C_VerifySignatureUpdate),
    ),
    // Single-part operations, whose key may be revoked between the Init call and the actual call.
    operation_case("C_Encrypt", true, begun!(C_EncryptInit CKM_AES_ECB), query!(C_Encrypt)),
    operation_case("C_Decrypt", false, begun!(C_DecryptInit CKM_AES_ECB), query!(C_Decrypt)),
    operation_case("C_Sign", true, begun!(C_SignInit CKM_AES_CMAC), query!(C_Sign)),
    // Dual-function operations.
    operation_case("C_DigestEncryptUpdate", true, both!(C_EncryptInit), part!(C_DigestEncryptUpdate)),
    operation_case("C_DecryptDigestUpdate", false, both!(C_DecryptInit), part!(C_DecryptDigestUpdate)),
    operation_case("C_SignEncryptUpdate", true, both!(C_EncryptInit, C_SignInit), part!(C_SignEncryptUpdate)),
    operation_case(
        "C_DecryptVerifyUpdate",
        false,
        both!(C_DecryptInit, C_VerifyInit),
        part!(C_DecryptVerifyUpdate),
    ),
    // Message-based operations, single-part and multi-part.
    operation_case(
        "C_EncryptMessage",
        true,
        begun!(C_MessageEncryptInit CKM_AES_GCM),
        |module, session, _| {
            let (mut data, mut out, mut length) = ([5; 16], [0; 16], 16);
            let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
            with_gcm_params(|at, size| {
                call!(module, C_EncryptMessage, session, at, size, null_mut(), 0, data, 16, out, &mut length)
            })
        },
    ),
    operation_case("C_SignMessage", true, begun!(C_MessageSignInit CKM_AES_CMAC), |module, session, _| {
        let (mut data, mut out, mut length) = ([5; 16], [0; 16], 16);
        let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
        call!(module, C_SignMessage, session, null_mut(), 0, data, 16, out, &mut length)
    }),
    operation_case(
        "C_EncryptMessageNext",
        true,
        begin_encrypted_message,
        message_part!(C_EncryptMessageNext),
    ),
    operation_case(
        "C_DecryptMessageNext",
        false,
        begin_decrypted_message,
        message_part!(C_DecryptMessageNext),
    ),
    operation_case(
        "C_SignMessageNext",
        true,
        |module, session, key| {
            let begun = call!(module, C_MessageSignInit, session, &mut mechanism(CKM_AES_CMAC), key);
            first_error([begun, call!(module, C_SignMessageBegin, session, null_mut(), 0)])
        },
        |module, session, _| {
            let data = [5; 16].as_mut_ptr();
            call!(module, C_SignMessageNext, session, null_mut(), 0, data, 16, null_mut(), null_mut())
        },
    ),
    operation_case(
        "C_VerifyMessageNext",
        false,
        |module, session, key| {
            let begun = call!(module, C_MessageVerifyInit, session, &mut mechanism(CKM_AES_CMAC), key);
            first_error([begun, call!(module, C_VerifyMessageBegin, session, null_mut(), 0)])
        },
        |module, session, _| {
            let data = [5; 16].as_mut_ptr();
            call!(module, C_VerifyMessageNext, session, null_mut(), 0, data, 16, null_mut(), 0)
        },
    ),
    operation_case("C_SetOperationState", true, begin_sign_from_saved_state, absorbed!(C_SignUpdate)),
];

/// The ways to revoke access to a key. Each row has the key's label, the CLI arguments, and a flag that is true if
/// decryption and verification must stop too.
const REVOCATION_METHODS: &[(&str, &[&str], bool)] = &[
    ("unshared", &["key", "unshare", "unshared", "bob"], true),
    ("suspended", &["key", "suspend", "suspended"], true),
    ("deleted", &["key", "delete", "deleted", "--yes"], true),
    // Retiring a key and ending its validity still allow decryption and verification.
    ("retired", &["key", "rotate", "retired", "--retire-now"], false),
    ("over", &["key", "set-validity", "over", "--until", "2020-01-01"], false),
    // Deleting the user must be the last case, because it ends that user's access to all keys.
    ("of-nobody", &["user", "delete", "bob"], true),
];

fn run_cli(fixture: &ExclusiveFixture, words: &[&str]) -> Vec<u8> {
    let mut command = cli::command(&fixture.config, words);
    command.user_password(PIN).officer_password(SO_PIN);
    let output = command.run();
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Repeats a step until it fails, and returns the error code.
fn step_until_error(
    module: &Module,
    (kind, session): &(&OperationCase, CK_SESSION_HANDLE),
    method: &str,
) -> CK_RV {
    let until = Instant::now() + Duration::from_secs(20);
    loop {
        let code = (kind.step)(module, *session, 0);
        if code != CKR_OK {
            return code;
        }
        assert!(Instant::now() < until, "{method}: {} still succeeds after the revocation", kind.name);
    }
}

#[test]
fn operation_ends_when_key_access_is_revoked() {
    let fixture = ExclusiveFixture::with_token();
    let module = &fixture.module;
    create_crypto_user(&fixture.config, "bob", b"bob-9876");
    let owner = module.user();
    for (method, ..) in REVOCATION_METHODS {
        let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, method.as_bytes()), bytes(SHARED_WITH, b"bob")];
        let key = [&own[..], &[number(CKA_VALUE_LEN, 32)]].concat();
        module.generate(owner, CKM_AES_KEY_GEN, &key).expect("a shared key");
    }
    check(call!(module, C_Logout, owner)).expect("C_Logout");
    module.login(owner, CKU_USER, BOB_PIN).expect("bob");
    for (method, words, ends_all) in REVOCATION_METHODS {
        let key = module.find(owner, &[bytes(CKA_LABEL, method.as_bytes())]).expect("find")[0];
        let begun = OPERATION_CASES.iter().map(|kind| {
            let session = module.session(RW).expect("session");
            assert_eq!((kind.begin)(module, session, key), CKR_OK, "{method}: {}", kind.name);
            for _ in 0..2 {
                assert_eq!((kind.step)(module, session, key), CKR_OK, "{method}: {} before", kind.name);
            }
            (kind, session)
        });
        let begun: Vec<_> = begun.collect();
        run_cli(&fixture, words);
        let (ends, continuing): (Vec<_>, Vec<_>) =
            begun.into_iter().partition(|(kind, _)| *ends_all || kind.protects_new_data);
        for one in &ends {
            let (code, name) = (step_until_error(module, one, method), one.0.name);
            let expected = [CKR_KEY_HANDLE_INVALID, CKR_KEY_FUNCTION_NOT_PERMITTED, CKR_USER_NOT_LOGGED_IN];
            assert!(expected.contains(&code), "{method}: {name}: {code:#x}");
            assert_ne!(
                (one.0.step)(module, one.1, key),
                CKR_OK,
                "{method}: {name} succeeded again after failing"
            );
        }
        for (kind, session) in &continuing {
            assert_eq!(
                (kind.step)(module, *session, key),
                CKR_OK,
                "{method}: {} should still be allowed",
                kind.name
            );
        }
        for (_, session) in ends.into_iter().chain(continuing) {
            check(call!(module, C_CloseSession, session)).expect("C_CloseSession");
        }
    }
}

/// The program uses the key without a pause, so that its cache is as fresh as possible when the command commits.
#[test]
fn running_program_obeys_a_command_as_soon_as_that_has_ended() {
    let fixture = ExclusiveFixture::with_token();
    let module = &fixture.module;
    let session = module.user();
    run_cli(&fixture, &["key", "create", "web"]);
    let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("find")[0];
    let can_sign = || keys::sign(module, session, key) == CKR_OK;
    for (verb, is_usable) in [("suspend", false), ("resume", true)].repeat(5) {
        let mut command = cli::command(&fixture.config, &["key", verb, "web"]);
        let command = std::thread::spawn(move || command.user_password(PIN).expect_success());
        while !command.is_finished() {
            can_sign();
        }
        command.join().expect("the command");
        assert_eq!(can_sign(), is_usable, "after key {verb}");
    }
}

/// Destroying a session key also ends its operations. In the process that destroys the key, they end immediately.
#[test]
fn operation_ends_when_its_session_key_is_destroyed() {
    let fixture = ExclusiveFixture::with_token();
    let (module, owner) = (&fixture.module, fixture.module.user());
    for kind in OPERATION_CASES {
        let (session, key) = (module.session(RW).expect("session"), module.generate_aes_key(owner));
        assert_eq!((kind.begin)(module, session, key), CKR_OK, "{}", kind.name);
        assert_eq!((kind.step)(module, session, key), CKR_OK, "{}", kind.name);
        module.destroy(owner, key).expect("destroy");
        assert_eq!((kind.step)(module, session, key), CKR_KEY_HANDLE_INVALID, "{}", kind.name);
        check(call!(module, C_CloseSession, session)).expect("C_CloseSession");
    }
    let (rsa, session) = (module.generate_rsa_pair(owner), module.session(RW).expect("session"));
    let recovers = operation_case("", true, begun!(C_SignRecoverInit CKM_RSA_PKCS), query!(C_SignRecover));
    let returns = operation_case("", true, begun!(C_VerifyRecoverInit CKM_RSA_PKCS), query!(C_VerifyRecover));
    for (kind, key) in [(recovers, rsa.private), (returns, rsa.public)] {
        assert_eq!((kind.begin)(module, session, key), CKR_OK);
        assert_eq!((kind.step)(module, session, key), CKR_OK);
        module.destroy(owner, key).expect("destroy");
        assert_eq!((kind.step)(module, session, key), CKR_KEY_HANDLE_INVALID);
    }
}

/// Counts the key-use entries in the audit log.
fn count_use_entries(fixture: &ExclusiveFixture) -> usize {
    let log = run_cli(fixture, &["audit", "list", "--json", "--event", "use"]);
    String::from_utf8(log).expect("text").lines().count()
}

/// A long operation with an audited key writes at most one audit entry per second, not one per part.
#[test]
fn long_operation_is_audited_once_per_second() {
    let fixture = ExclusiveFixture::with_token();
    let (module, session) = (&fixture.module, fixture.module.user());
    let key = [yes(CKA_TOKEN), yes(AUDIT_USE), number(CKA_VALUE_LEN, 32)];
    let key = module.generate(session, CKM_AES_KEY_GEN, &key).expect("a key");
    let decrypts = &OPERATION_CASES[1];
    assert_eq!((decrypts.begin)(module, session, key), CKR_OK);
    assert_eq!(count_use_entries(&fixture), 1);
    let (start, mut parts) = (Instant::now(), 0);
    while count_use_entries(&fixture) == 1 {
        assert!(start.elapsed() < Duration::from_secs(20), "no second entry after {parts} parts");
        for _ in 0..100 {
            assert_eq!((decrypts.step)(module, session, key), CKR_OK);
        }
        parts += 100;
    }
    let max_seconds = start.elapsed().as_secs() as usize + 1;
    assert!(
        count_use_entries(&fixture) <= 1 + max_seconds,
        "too many audit entries for {parts} parts in {max_seconds} s"
    );
}

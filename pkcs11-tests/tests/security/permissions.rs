//! Tests the access control matrix through the module. Every role tries every operation on objects that their owner
//! shares with one user and not with another. The roles are those of AWS CloudHSM.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::ike::{ike_prf, ike1_extended};
use pkcs11_tests::keys::{OWNER, P256, SHARED_WITH, SUSPENDED, bytes, no, number, set, sign, template, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, allow, call, cheap_config, create_crypto_user};
use std::path::Path;
use std::process::Output;
use std::ptr::null_mut;

/// How a role logs in: the kind of user, and the PIN.
type Credentials = (CK_USER_TYPE, &'static [u8]);

/// The roles under test, in the order of the expected return codes in `PERMISSION_MATRIX`.
const ROLES: [(&str, Option<Credentials>); 5] = [
    ("nobody", None),
    ("owner", Some((CKU_USER, PIN))),
    ("sharer", Some((CKU_USER, b"bob:bob-9876"))),
    ("stranger", Some((CKU_USER, b"carol:carol-9876"))),
    ("officer", Some((CKU_SO, SO_PIN))),
];

/// Handles of the test objects that the owning user creates afresh for each permission check.
struct OwnedObjects {
    private: CK_OBJECT_HANDLE,
    public: CK_OBJECT_HANDLE,
    secret: CK_OBJECT_HANDLE,
    note: CK_OBJECT_HANDLE,
}

fn create_objects(module: &Module, session: CK_SESSION_HANDLE) -> OwnedObjects {
    let shared = || vec![yes(CKA_TOKEN), bytes(CKA_LABEL, b"thing"), bytes(SHARED_WITH, b"bob")];
    let public = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"thing"), bytes(CKA_EC_PARAMS, P256)];
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &shared()).expect("pair");
    let usage = [CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE, CKA_EXTRACTABLE].map(yes);
    let secret = [shared(), usage.to_vec(), vec![no(CKA_SENSITIVE), number(CKA_VALUE_LEN, 32)]].concat();
    let note = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), no(CKA_PRIVATE), bytes(CKA_LABEL, b"thing")];
    OwnedObjects {
        private: pair.private,
        public: pair.public,
        secret: module.generate(session, CKM_AES_KEY_GEN, &secret).expect("AES key"),
        note: module.create(session, &note).expect("note"),
    }
}

fn return_code<T>(result: Result<T, CK_RV>) -> CK_RV {
    result.err().unwrap_or(CKR_OK)
}

fn find_object(module: &Module, session: CK_SESSION_HANDLE, object: CK_OBJECT_HANDLE) -> CK_RV {
    match module.find(session, &[bytes(CKA_LABEL, b"thing")]) {
        Ok(list) if list.contains(&object) => CKR_OK,
        Ok(_) => CKR_OBJECT_HANDLE_INVALID,
        Err(code) => code,
    }
}

fn try_verify(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let begun = call!(module, C_VerifyInit, session, &mut mechanism(CKM_ECDSA), key);
    if begun != CKR_OK {
        return begun;
    }
    let (mut hash, mut signature) = ([1; 32], [1; 64]);
    match call!(module, C_Verify, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), 64) {
        CKR_SIGNATURE_INVALID => CKR_OK,
        other => other,
    }
}

fn try_encrypt_or_decrypt(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    decrypt: bool,
) -> CK_RV {
    let mut ecb = mechanism(CKM_AES_ECB);
    let (mut data, mut out, mut length) = ([1; 16], [0; 16], 16);
    let begun = if decrypt {
        call!(module, C_DecryptInit, session, &mut ecb, key)
    } else {
        call!(module, C_EncryptInit, session, &mut ecb, key)
    };
    if begun != CKR_OK {
        return begun;
    }
    if decrypt {
        call!(module, C_Decrypt, session, data.as_mut_ptr(), 16, out.as_mut_ptr(), &mut length)
    } else {
        call!(module, C_Encrypt, session, data.as_mut_ptr(), 16, out.as_mut_ptr(), &mut length)
    }
}

fn wrap(
    module: &Module,
    session: CK_SESSION_HANDLE,
    with: CK_OBJECT_HANDLE,
    key: CK_OBJECT_HANDLE,
) -> Result<Vec<u8>, CK_RV> {
    let (mut out, mut length) = (vec![0; 600], 600);
    let mut kwp = mechanism(CKM_AES_KEY_WRAP_KWP);
    let code = call!(module, C_WrapKey, session, &mut kwp, with, key, out.as_mut_ptr(), &mut length);
    out.truncate(length as usize);
    if code == CKR_OK { Ok(out) } else { Err(code) }
}

/// Generates a session key as the current user, wraps it with the key `with`, and unwraps it again.
fn try_wrap_and_unwrap_with(module: &Module, session: CK_SESSION_HANDLE, with: CK_OBJECT_HANDLE) -> CK_RV {
    let own = module.generate(
        session,
        CKM_AES_KEY_GEN,
        &[no(CKA_TOKEN), no(CKA_PRIVATE), yes(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 32)],
    );
    let mut wrapped = match own.and_then(|own| wrap(module, session, with, own)) {
        Ok(wrapped) => wrapped,
        Err(code) => return code,
    };
    let made = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), no(CKA_PRIVATE)];
    let (mut list, mut key) = (template(&made), 0);
    let mut kwp = mechanism(CKM_AES_KEY_WRAP_KWP);
    call!(
        module,
        C_UnwrapKey,
        session,
        &mut kwp,
        with,
        wrapped.as_mut_ptr(),
        wrapped.len() as CK_ULONG,
        list.as_mut_ptr(),
        list.len() as CK_ULONG,
        &mut key
    )
}

fn try_ecdh_derive(module: &Module, session: CK_SESSION_HANDLE, objects: &OwnedObjects) -> CK_RV {
    let Ok(mut point) = module.attribute(session, objects.public, CKA_EC_POINT) else {
        return CKR_GENERAL_ERROR;
    };
    let mut params = CK_ECDH1_DERIVE_PARAMS {
        kdf: CKD_NULL,
        ulSharedDataLen: 0,
        pSharedData: null_mut(),
        ulPublicDataLen: point.len() as CK_ULONG,
        pPublicData: point.as_mut_ptr(),
    };
    let mut ecdh = CK_MECHANISM {
        mechanism: CKM_ECDH1_DERIVE,
        pParameter: (&raw mut params).cast(),
        ulParameterLen: size_of::<CK_ECDH1_DERIVE_PARAMS>() as CK_ULONG,
    };
    let made = [no(CKA_PRIVATE), number(CKA_VALUE_LEN, 32)];
    let (mut list, mut key) = (template(&made), 0);
    call!(module, C_DeriveKey, session, &mut ecdh, objects.private, list.as_mut_ptr(), 2, &mut key)
}

fn digest_key(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    assert_eq!(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)), CKR_OK);
    let code = call!(module, C_DigestKey, session, key);
    let _ = call!(module, C_DigestInit, session, null_mut());
    code
}

fn try_copy_object(module: &Module, session: CK_SESSION_HANDLE, object: CK_OBJECT_HANDLE) -> CK_RV {
    let session_object = [no(CKA_TOKEN)];
    let (mut list, mut made) = (template(&session_object), 0);
    call!(module, C_CopyObject, session, object, list.as_mut_ptr(), 1, &mut made)
}

fn try_create_data_object(module: &Module, session: CK_SESSION_HANDLE, token: bool, private: bool) -> CK_RV {
    let flag = |kind, set| if set { yes(kind) } else { no(kind) };
    let note = [number(CKA_CLASS, CKO_DATA), flag(CKA_TOKEN, token), flag(CKA_PRIVATE, private)];
    return_code(module.create(session, &note))
}

/// Creates a public, non-sensitive AES session key.
fn create_readable_session_key(module: &Module, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    let open = [no(CKA_PRIVATE), no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), bytes(CKA_VALUE, &[9; 32])];
    let kind = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    module.create(session, &[&kind[..], &open[..]].concat()).expect("a session key")
}

type Operation = fn(&Module, CK_SESSION_HANDLE, &OwnedObjects) -> CK_RV;

const OK: CK_RV = CKR_OK;
const BAD_OBJECT: CK_RV = CKR_OBJECT_HANDLE_INVALID;
const BAD_KEY: CK_RV = CKR_KEY_HANDLE_INVALID;
const PROHIBITED: CK_RV = CKR_ACTION_PROHIBITED;
const NEEDS_LOGIN: CK_RV = CKR_USER_NOT_LOGGED_IN;
const SENSITIVE: CK_RV = CKR_ATTRIBUTE_SENSITIVE;

/// Each operation, with the expected codes for the five `ROLES`: not logged in, owner, user with whom the key is
/// shared, unrelated user and officer.
#[rustfmt::skip]
const PERMISSION_MATRIX: &[(&str, [CK_RV; 5], Operation)] = &[
    ("find a private key", [BAD_OBJECT, OK, OK, BAD_OBJECT, BAD_OBJECT], |m, s, t| find_object(m, s, t.private)),
    ("find a secret key", [BAD_OBJECT, OK, OK, BAD_OBJECT, BAD_OBJECT], |m, s, t| find_object(m, s, t.secret)),
    ("find a public key", [OK; 5], |m, s, t| find_object(m, s, t.public)),
    ("find a public object", [OK; 5], |m, s, t| find_object(m, s, t.note)),
    ("read a private key", [BAD_OBJECT, OK, OK, BAD_OBJECT, BAD_OBJECT], |m, s, t| return_code(m.attribute(s, t.private, CKA_LABEL))),
    ("read a public object", [OK; 5], |m, s, t| return_code(m.attribute(s, t.note, CKA_LABEL))),
    ("read a value that is not hidden", [BAD_OBJECT, OK, SENSITIVE, BAD_OBJECT, BAD_OBJECT], |m, s, t| return_code(m.attribute(s, t.secret, CKA_VALUE))),
    ("digest such a value", [BAD_KEY, OK, CKR_KEY_INDIGESTIBLE, BAD_KEY, BAD_KEY], |m, s, t| digest_key(m, s, t.secret)),
    ("read the owner", [BAD_OBJECT, OK, OK, BAD_OBJECT, BAD_OBJECT], |m, s, t| return_code(m.attribute(s, t.private, OWNER))),
    ("read the sharers", [BAD_OBJECT, OK, SENSITIVE, BAD_OBJECT, BAD_OBJECT], |m, s, t| return_code(m.attribute(s, t.private, SHARED_WITH))),
    ("sign", [BAD_KEY, OK, OK, BAD_KEY, BAD_KEY], |m, s, t| sign(m, s, t.private)),
    ("verify", [OK; 5], |m, s, t| try_verify(m, s, t.public)),
    ("encrypt", [BAD_KEY, OK, OK, BAD_KEY, BAD_KEY], |m, s, t| try_encrypt_or_decrypt(m, s, t.secret, false)),
    ("decrypt", [BAD_KEY, OK, OK, BAD_KEY, BAD_KEY], |m, s, t| try_encrypt_or_decrypt(m, s, t.secret, true)),
    ("derive", [BAD_KEY, OK, OK, BAD_KEY, BAD_KEY], try_ecdh_derive),
    ("derive what begins as the key does", [BAD_KEY, OK, CKR_KEY_FUNCTION_NOT_PERMITTED, BAD_KEY, BAD_KEY], |m, s, t| {
        return_code(m.derive(s, ike1_extended(CKM_SHA256_HMAC, None, b""), t.secret, &[number(CKA_VALUE_LEN, 16)]))
    }),
    ("derive what its value can be worked out of", [BAD_KEY, OK, CKR_KEY_FUNCTION_NOT_PERMITTED, BAD_KEY, BAD_KEY], |m, s, t| {
        return_code(m.derive(s, ike_prf(CKM_AES_CMAC, true, None, [&[1; 8], &[2; 8]]), t.secret, &[]))
    }),
    ("wrap and unwrap with it", [CKR_WRAPPING_KEY_HANDLE_INVALID, OK, OK, CKR_WRAPPING_KEY_HANDLE_INVALID, CKR_WRAPPING_KEY_HANDLE_INVALID],
        |m, s, t| try_wrap_and_unwrap_with(m, s, t.secret)),
    ("wrap it", [BAD_KEY, OK, CKR_KEY_NOT_WRAPPABLE, BAD_KEY, BAD_KEY], |m, s, t| {
        let with = m.create(s, &[number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), no(CKA_PRIVATE),
            yes(CKA_WRAP), bytes(CKA_VALUE, &[9; 32])]);
        // An officer cannot use any secret key, even one with CKA_PRIVATE false.
        match wrap(m, s, with.expect("wrapping key"), t.secret) {
            Err(CKR_KEY_FUNCTION_NOT_PERMITTED) => BAD_KEY,
            other => return_code(other),
        }
    }),
    ("copy a private key", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| try_copy_object(m, s, t.private)),
    ("copy a secret key", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| try_copy_object(m, s, t.secret)),
    ("copy a public object", [OK; 5], |m, s, t| try_copy_object(m, s, t.note)),
    ("change a private key", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| set(m, s, t.private, CKA_LABEL, b"new")),
    ("change a public key", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, OK], |m, s, t| set(m, s, t.public, CKA_LABEL, b"new")),
    ("change a public object", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, OK], |m, s, t| set(m, s, t.note, CKA_LABEL, b"new")),
    ("suspend a private key", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| set(m, s, t.private, SUSPENDED, &[1])),
    ("suspend a public key", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, PROHIBITED], |m, s, t| set(m, s, t.public, SUSPENDED, &[1])),
    ("read a public session key that is not hidden", [OK, OK, OK, OK, SENSITIVE], |m, s, _| {
        return_code(m.attribute(s, create_readable_session_key(m, s), CKA_VALUE))
    }),
    ("search for its value", [OK, OK, OK, OK, BAD_OBJECT], |m, s, _| {
        let key = create_readable_session_key(m, s);
        match m.find(s, &[bytes(CKA_VALUE, &[9; 32])]) {
            Ok(list) if list.contains(&key) => CKR_OK,
            Ok(_) => CKR_OBJECT_HANDLE_INVALID,
            Err(code) => code,
        }
    }),
    ("share", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| set(m, s, t.private, SHARED_WITH, b"bob\ncarol")),
    ("unshare", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| set(m, s, t.private, SHARED_WITH, b"")),
    ("give away", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| set(m, s, t.private, OWNER, b"bob")),
    ("give a public object away", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, PROHIBITED], |m, s, t| set(m, s, t.note, OWNER, b"bob")),
    ("destroy a private key", [BAD_OBJECT, OK, PROHIBITED, BAD_OBJECT, BAD_OBJECT], |m, s, t| return_code(m.destroy(s, t.private))),
    ("destroy a public key", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, OK], |m, s, t| return_code(m.destroy(s, t.public))),
    ("destroy a public object", [NEEDS_LOGIN, OK, PROHIBITED, PROHIBITED, OK], |m, s, t| return_code(m.destroy(s, t.note))),
    ("make a private token object", [NEEDS_LOGIN, OK, OK, OK, NEEDS_LOGIN], |m, s, _| try_create_data_object(m, s, true, true)),
    ("make a public token object", [NEEDS_LOGIN, OK, OK, OK, OK], |m, s, _| try_create_data_object(m, s, true, false)),
    ("make a private session object", [NEEDS_LOGIN, OK, OK, OK, NEEDS_LOGIN], |m, s, _| try_create_data_object(m, s, false, true)),
    ("make a public session object", [OK; 5], |m, s, _| try_create_data_object(m, s, false, false)),
    ("set a user's PIN", [NEEDS_LOGIN, NEEDS_LOGIN, NEEDS_LOGIN, NEEDS_LOGIN, OK], |m, s, _| return_code(m.init_pin(s, PIN))),
    ("set one's own PIN, of the owner", [OK, OK, CKR_PIN_INCORRECT, CKR_PIN_INCORRECT, CKR_PIN_INCORRECT], |m, s, _| return_code(m.set_pin(s, PIN, PIN))),
    ("random", [OK; 5], |m, s, _| call!(m, C_GenerateRandom, s, [0; 8].as_mut_ptr(), 8)),
    ("digest", [OK; 5], |m, s, _| {
        assert_eq!(call!(m, C_DigestInit, s, &mut mechanism(CKM_SHA256)), CKR_OK);
        call!(m, C_Digest, s, [0; 8].as_mut_ptr(), 8, [0; 32].as_mut_ptr(), &mut 32)
    }),
];

#[test]
fn each_role_has_exactly_the_expected_permissions() {
    let (_directory, config) = cheap_config();
    // Relax the key protection rules, so that one AES key can have every usage attribute.
    allow(&config, &["wrap_and_decrypt", "foreign_wrapping_keys"]);
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    // Until the token has been initialised with an officer, no session can be opened.
    assert_eq!(module.session(RW), Err(CKR_TOKEN_NOT_RECOGNIZED));
    check_unactivated_token(&module, &config);
    module.create_token();
    create_crypto_user(&config, "bob", b"bob-9876");
    create_crypto_user(&config, "carol", b"carol-9876");
    let session = module.session(RW).expect("session");
    let mut wrong = Vec::new();
    for (operation_name, expected, run_operation) in PERMISSION_MATRIX {
        for ((role, login), expected) in ROLES.iter().zip(expected) {
            module.login(session, CKU_USER, PIN).expect("owner");
            let objects = create_objects(&module, session);
            assert_eq!(call!(module, C_Logout, session), CKR_OK);
            if let Some((kind, pin)) = login {
                module.login(session, *kind, pin).unwrap_or_else(|code| panic!("{role}: {code:x}"));
            }
            let actual = run_operation(&module, session, &objects);
            if actual != *expected {
                wrong.push(format!("{role}: {operation_name}: {actual:#x}, not {expected:#x}"));
            }
            if login.is_some() {
                assert_eq!(call!(module, C_Logout, session), CKR_OK);
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    check_appliance_user(&module, session, &config);
}

fn run_cli(config: &Path, arguments: &[&str]) -> Output {
    cli::command(config, arguments)
        .officer_password(SO_PIN)
        .user_password(PIN)
        .env("STRONGROOM_NEW_PASSWORD", "another-one")
        .run()
}

/// The arguments of `strongroom` commands that require a login.
const LOGIN_COMMANDS: &[&[&str]] = &[
    &["user", "create", "eve"],
    &["user", "delete", "user"],
    &["user", "unlock", "user"],
    &["user", "set-password", "user"],
    &["user", "change-password"],
    &["reset", "request", "user"],
    &["reset", "list"],
    &["audit", "list"],
    &["audit", "export"],
    &["key", "list"],
    &["key", "share", "thing", "--with", "bob"],
    &["key", "transfer", "thing", "--to", "bob"],
    &["crypto", "sign", "-m", "ecdsa-sha256", "--key-label", "thing", "--data", "x"],
];

/// Checks that before the token is activated, no session opens and every command that needs the token fails.
fn check_unactivated_token(module: &Module, config: &Path) {
    for flags in [CKF_SERIAL_SESSION, RW] {
        assert_eq!(module.session(flags), Err(CKR_TOKEN_NOT_RECOGNIZED));
    }
    for arguments in LOGIN_COMMANDS.iter().chain(&[&["user", "list"][..], &["verify"], &["audit", "verify"]])
    {
        let report = run_cli(config, arguments);
        assert_eq!(report.status.code(), Some(1), "{arguments:?}");
        assert!(
            String::from_utf8_lossy(&report.stderr).contains("cluster activate"),
            "{arguments:?}: {report:?}"
        );
    }
    assert!(run_cli(config, &["cluster", "info"]).status.success(), "basic information");
    assert!(run_cli(config, &["mechanism", "list"]).status.success());
}

/// Checks the appliance user (AU), the built-in account that represents the host itself. Nobody can log in as it,
/// create it or delete it. `strongroom verify` runs under it without a login.
fn check_appliance_user(module: &Module, session: CK_SESSION_HANDLE, config: &Path) {
    for kind in 3..8 {
        assert_eq!(module.login(session, kind, PIN), Err(CKR_USER_TYPE_INVALID));
    }
    let name = b"appliance";
    for kind in [CKU_USER, CKU_SO] {
        for pin in [PIN, SO_PIN] {
            assert_eq!(module.login_user(session, kind, name, pin), Err(CKR_PIN_INCORRECT));
        }
    }
    for arguments in LOGIN_COMMANDS {
        let report = run_cli(config, &[arguments, &["--user", "appliance"][..]].concat());
        assert_eq!(report.status.code(), Some(1), "{arguments:?}");
        assert!(String::from_utf8_lossy(&report.stderr).contains("nobody can log in as it"), "{report:?}");
    }
    for arguments in [&["user", "create", "appliance"][..], &["user", "delete", "appliance"]] {
        let report = run_cli(config, arguments);
        assert!(String::from_utf8_lossy(&report.stderr).contains("this host's own identity"), "{report:?}");
    }
    let list = run_cli(config, &["user", "list", "--json"]);
    assert!(String::from_utf8_lossy(&list.stdout).contains(r#""username":"appliance","role":"AU""#));
    let info = run_cli(config, &["cluster", "info", "--json"]);
    assert!(String::from_utf8_lossy(&info.stdout).contains(r#""appliance":"SHA256:"#));
    let verified = run_cli(config, &["verify"]);
    assert!(verified.status.success(), "{verified:?}");
}

//! Tests multiple slots and users: stable slot IDs, isolation between tokens and between users, and a log that records
//! calls but no secrets.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, check, session_state};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

const SLOTS: [CK_SLOT_ID; 2] = [3, 70_000];

fn write_config(directory: &Path) -> PathBuf {
    let mut text = String::from("log = \"LOG\"\nlog_level = \"trace\"\n");
    text = text.replace("LOG", directory.join("log").to_str().expect("path"));
    for slot in [70_000, 3] {
        text += &format!(
            "[[slot]]\nid = {slot}\npath = \"{slot}.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n"
        );
    }
    let path = directory.join("config.toml");
    std::fs::write(&path, text).expect("configuration");
    path
}

fn open_session(module: &Module, slot: CK_SLOT_ID, flags: CK_FLAGS) -> Result<CK_SESSION_HANDLE> {
    let mut session = 0;
    check(call!(module, C_OpenSession, slot, flags, null_mut(), None, &mut session))?;
    Ok(session)
}

fn token_info(module: &Module, slot: CK_SLOT_ID) -> CK_TOKEN_INFO {
    let mut token_info = CK_TOKEN_INFO::default();
    assert_eq!(call!(module, C_GetTokenInfo, slot, &mut token_info), CKR_OK);
    token_info
}

fn init_token(module: &Module, slot: CK_SLOT_ID, label: &str) {
    let mut field = [b' '; 32];
    field[..label.len()].copy_from_slice(label.as_bytes());
    let (pin, length) = (SO_PIN.as_ptr().cast_mut(), SO_PIN.len() as CK_ULONG);
    check(call!(module, C_InitToken, slot, pin, length, field.as_mut_ptr())).expect("C_InitToken");
}

fn init_token_with_user(module: &Module, slot: CK_SLOT_ID, label: &str) -> CK_SESSION_HANDLE {
    init_token(module, slot, label);
    let session = open_session(module, slot, RW).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, PIN).expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    session
}

fn check_slot_ids(module: &Module) {
    let (mut slots, mut count) = ([0; 4], 4);
    assert_eq!(call!(module, C_GetSlotList, CK_FALSE, slots.as_mut_ptr(), &mut count), CKR_OK);
    assert_eq!(&slots[..count as usize], SLOTS);
    for slot in [0, 4, CK_ULONG::MAX] {
        assert_eq!(open_session(module, slot, RW), Err(CKR_SLOT_ID_INVALID));
        assert_eq!(call!(module, C_GetMechanismList, slot, null_mut(), &mut count), CKR_SLOT_ID_INVALID);
        assert_eq!(call!(module, C_CloseAllSessions, slot), CKR_SLOT_ID_INVALID);
    }
    let mut slot = CK_SLOT_INFO::default();
    assert_eq!(call!(module, C_GetSlotInfo, SLOTS[1], &mut slot), CKR_OK);
    assert_eq!(slot.flags, CKF_TOKEN_PRESENT, "present and not removable");
    assert!(
        slot.slotDescription.starts_with(b"Strongroom slot 70000 ") && slot.slotDescription.ends_with(b" ")
    );
    assert_eq!(&slot.manufacturerID, b"Strongroom                      ");
}

fn check_token_isolation(module: &Module) {
    let (first, second) = (
        init_token_with_user(module, SLOTS[0], "caf\u{e9}"),
        init_token_with_user(module, SLOTS[1], "second"),
    );
    let (one, two) = (token_info(module, SLOTS[0]), token_info(module, SLOTS[1]));
    assert!(one.label.starts_with("caf\u{e9}  ".as_bytes()) && two.label.starts_with(b"second  "));
    assert_ne!(one.serialNumber, two.serialNumber);
    let flags = CKF_RNG
        | CKF_LOGIN_REQUIRED
        | CKF_DUAL_CRYPTO_OPERATIONS
        | CKF_USER_PIN_INITIALIZED
        | CKF_TOKEN_INITIALIZED;
    assert_eq!((one.flags, two.flags), (flags, flags));
    assert_eq!((one.ulMaxSessionCount, one.ulMaxRwSessionCount), (CK_EFFECTIVELY_INFINITE, 0));
    assert_eq!((one.ulMinPinLen, one.ulMaxPinLen), (4, 255));
    assert_eq!(one.utcTime, [b' '; 16], "no clock on the token");

    module.login(first, CKU_USER, PIN).expect("login");
    assert_eq!(
        (session_state(module, first), session_state(module, second)),
        (CKS_RW_USER_FUNCTIONS, CKS_RW_PUBLIC_SESSION)
    );
    let read_only = open_session(module, SLOTS[0], CKF_SERIAL_SESSION).expect("read-only session");
    assert_eq!(session_state(module, read_only), CKS_RO_USER_FUNCTIONS);
    let counts = |slot| (token_info(module, slot).ulSessionCount, token_info(module, slot).ulRwSessionCount);
    assert_eq!((counts(SLOTS[0]), counts(SLOTS[1])), ((2, 1), (1, 1)));

    let key = [number(CKA_VALUE_LEN, 16), yes(CKA_TOKEN), bytes(CKA_LABEL, b"mine")];
    let key = module.generate(first, CKM_AES_KEY_GEN, &key).expect("key");
    assert_eq!(module.find(second, &[bytes(CKA_LABEL, b"mine")]), Ok(vec![]));
    assert_eq!(module.attribute(second, key, CKA_LABEL), Err(CKR_OBJECT_HANDLE_INVALID));
    assert_eq!(module.destroy(read_only, key), Err(CKR_SESSION_READ_ONLY));
    assert_eq!(call!(module, C_CloseAllSessions, SLOTS[0]), CKR_OK);
    assert_eq!(
        session_state(module, second),
        CKS_RW_PUBLIC_SESSION,
        "the other slot's session should stay open"
    );
    assert_eq!((counts(SLOTS[0]), counts(SLOTS[1])), ((0, 0), (1, 1)));
    assert_eq!(call!(module, C_CloseAllSessions, SLOTS[1]), CKR_OK);
}

/// Creates a second user with the CLI, and checks that each user sees only their own private objects.
fn check_user_isolation(module: &Module, config: &Path) {
    cli::command(config, &["--slot", "3", "user", "create", "anna"])
        .officer_password(SO_PIN)
        .env("STRONGROOM_PASSWORD", "annas-pass")
        .expect_success();

    let session = open_session(module, SLOTS[0], RW).expect("session");
    let login = |pin: &[u8], name: &[u8]| {
        let (pin, pin_length) = (pin.as_ptr().cast_mut(), pin.len() as CK_ULONG);
        let (name, length) = (name.as_ptr().cast_mut(), name.len() as CK_ULONG);
        check(call!(module, C_LoginUser, session, CKU_USER, pin, pin_length, name, length))
    };
    let mine = [bytes(CKA_LABEL, b"mine")];
    assert_eq!(login(b"annas-pass", b"nobody"), Err(CKR_PIN_INCORRECT));
    assert_eq!(login(PIN, b"anna"), Err(CKR_PIN_INCORRECT));
    assert_eq!(login(b"annas-pass", b"an\xffa"), Err(CKR_PIN_INCORRECT));
    assert_eq!(login(b"annas-pass", &[b'a'; 5000]), Err(CKR_ARGUMENTS_BAD));
    login(b"annas-pass", b"anna").expect("C_LoginUser");
    assert_eq!(module.find(session, &mine), Ok(vec![]), "another user's private key");
    let own = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), bytes(CKA_LABEL, b"annas"), yes(CKA_PRIVATE)];
    module.create(session, &own).expect("object");
    let shared = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), bytes(CKA_LABEL, b"open"), no(CKA_PRIVATE)];
    module.create(session, &shared).expect("object");
    check(call!(module, C_Logout, session)).expect("logout");
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"annas")]), Ok(vec![]));
    module.login(session, CKU_USER, b"anna:annas-pass").expect("the name in the PIN");
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"annas")]).expect("find").len(), 1);
    check(call!(module, C_Logout, session)).expect("logout");
    login(PIN, b"").expect("an empty name should select the default user");
    assert_eq!(module.find(session, &mine).expect("find").len(), 1);
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"annas")]), Ok(vec![]));
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"open")]).expect("find").len(), 1, "public");
}

fn check_log_has_no_secrets(directory: &Path) {
    let log = std::fs::read_to_string(directory.join("log")).expect("log");
    assert!(
        log.contains("C_LoginUser: CKR_PIN_INCORRECT"),
        "the log should list calls and return codes:\n{log}"
    );
    assert!(log.contains("C_OpenSession: CKR_SLOT_ID_INVALID"));
    for secret in [PIN, SO_PIN, b"annas-pass"] {
        let secret = std::str::from_utf8(secret).expect("text");
        assert!(!log.contains(secret), "{secret} appears in the log");
    }
}

#[test]
fn tokens_and_users_are_isolated() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let module = Module::load();
    // C_Initialize fails with an invalid configuration file, and must still succeed afterwards with a valid one.
    let broken = directory.path().join("broken.toml");
    std::fs::write(&broken, "[[slot]]\nid = \"zero\"\n").expect("configuration");
    assert_eq!(module.initialize(&broken), Err(CKR_ARGUMENTS_BAD));
    let config = write_config(directory.path());
    module.initialize(&config).expect("C_Initialize");
    check_slot_ids(&module);
    check_token_isolation(&module);
    check_user_isolation(&module, &config);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    check_log_has_no_secrets(directory.path());
}

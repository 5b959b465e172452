//! Tests the module's life cycle in one process: initialisation, slots, sessions, logins, lockout and finalisation. It
//! is a single test, because each part changes state that the others share.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, yes};
use pkcs11_tests::params::any_mechanism;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, check, session_state, token_flags};
use std::ptr::{addr_of_mut, null_mut};

fn check_initialize_arguments(module: &Module, config: &std::path::Path) {
    let early = call!(module, C_GetInfo, &mut CK_INFO::default());
    assert_eq!(early, CKR_CRYPTOKI_NOT_INITIALIZED);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_CRYPTOKI_NOT_INITIALIZED);
    unsafe extern "C" fn lock(_: *mut std::os::raw::c_void) -> CK_RV {
        CKR_OK
    }
    let mut some = CK_C_INITIALIZE_ARGS { LockMutex: Some(lock), ..Default::default() };
    assert_eq!(
        call!(module, C_Initialize, addr_of_mut!(some).cast()),
        CKR_ARGUMENTS_BAD,
        "an incomplete set of mutex callbacks should be rejected"
    );
    module.initialize(config).expect("with a configuration");
    assert_eq!(module.initialize(config), Err(CKR_CRYPTOKI_ALREADY_INITIALIZED));
    assert_eq!(call!(module, C_Finalize, addr_of_mut!(some).cast()), CKR_ARGUMENTS_BAD);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    // SAFETY: no other thread accesses the environment at this point.
    unsafe { std::env::set_var("STRONGROOM_CONFIG", config) };
    for flags in [0, 1, 2, 3] {
        let mut text = b"configdir='sql:/nowhere' certPrefix='' flags=readOnly\0".to_vec();
        let mut arguments = CK_C_INITIALIZE_ARGS { flags, ..Default::default() };
        arguments.pReserved = text.as_mut_ptr().cast();
        assert_eq!(call!(module, C_Initialize, addr_of_mut!(arguments).cast()), CKR_OK, "flags {flags}");
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    }
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
}

fn check_uninitialized_token(module: &Module) {
    let (mut slots, mut count) = ([9; 1], 0);
    assert_eq!(call!(module, C_GetSlotList, CK_TRUE, slots.as_mut_ptr(), &mut count), CKR_BUFFER_TOO_SMALL);
    assert_eq!(call!(module, C_GetSlotList, CK_TRUE, slots.as_mut_ptr(), &mut count), CKR_OK);
    assert_eq!((slots, count), ([0], 1));
    assert_eq!(token_flags(module) & (CKF_TOKEN_INITIALIZED | CKF_USER_PIN_INITIALIZED), 0);
    assert_eq!(module.session(RW), Err(CKR_TOKEN_NOT_RECOGNIZED));
    assert_eq!(call!(module, C_GetTokenInfo, 1, &mut CK_TOKEN_INFO::default()), CKR_SLOT_ID_INVALID);
    let no_event = call!(module, C_WaitForSlotEvent, CKF_DONT_BLOCK, &mut 0, null_mut());
    assert_eq!(no_event, CKR_NO_EVENT);
}

/// Imports session keys without a login, as OpenSSL's provider does for keys from files. Token objects and private
/// objects still need a login.
fn check_key_import_without_login(module: &Module, session: CK_SESSION_HANDLE, secret: &[Attribute]) {
    let private = [
        number(CKA_CLASS, CKO_PRIVATE_KEY),
        number(CKA_KEY_TYPE, CKK_EC),
        bytes(CKA_EC_PARAMS, P256),
        bytes(CKA_VALUE, &[1; 32]),
    ];
    for template in [secret, &private] {
        let key = module.create(session, template).expect("a session key");
        let [is_private, sensitive] =
            [CKA_PRIVATE, CKA_SENSITIVE].map(|kind| module.attribute(session, key, kind).expect("a flag"));
        assert_eq!([is_private, sensitive], [[CK_FALSE], [CK_TRUE]]);
        for needs_login in [yes(CKA_TOKEN), yes(CKA_PRIVATE)] {
            let refused = module.create(session, &[template, &[needs_login]].concat());
            assert_eq!(refused, Err(CKR_USER_NOT_LOGGED_IN));
        }
    }
    let base = module.create(session, &private).expect("a private key");
    let secret =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 16)];
    let derived =
        module.derive(session, any_mechanism(CKM_ECDH1_DERIVE), base, &secret).expect("C_DeriveKey");
    assert_eq!(module.attribute(session, derived, CKA_PRIVATE), Ok(vec![CK_FALSE]));
    let made = module.generate(session, CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 16)]);
    assert_eq!(made, Err(CKR_USER_NOT_LOGGED_IN), "a new key needs a login");
    let asks = module.create(session, &[&private[..], &[yes(CKA_ALWAYS_AUTHENTICATE)]].concat());
    assert_eq!(asks, Err(CKR_USER_NOT_LOGGED_IN), "CKA_ALWAYS_AUTHENTICATE should require a logged-in user");
}

fn check_accounts_and_logins(module: &Module) {
    assert_eq!(module.init_token(b"abc"), Err(CKR_PIN_LEN_RANGE));
    module.init_token(SO_PIN).expect("C_InitToken");
    assert_ne!(token_flags(module) & CKF_TOKEN_INITIALIZED, 0);
    let session = module.session(RW).expect("session");
    assert_eq!(module.init_token(SO_PIN), Err(CKR_SESSION_EXISTS));
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_USER_PIN_NOT_INITIALIZED));
    assert_eq!(module.init_pin(session, PIN), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(module.login(session, 77, PIN), Err(CKR_USER_TYPE_INVALID));
    let read_only = module.session(CKF_SERIAL_SESSION).expect("read-only session");
    assert_eq!(module.login(session, CKU_SO, SO_PIN), Err(CKR_SESSION_READ_ONLY_EXISTS));
    check(call!(module, C_CloseSession, read_only)).expect("close");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    assert_eq!(session_state(module, session), CKS_RW_SO_FUNCTIONS);
    assert_eq!(module.session(CKF_SERIAL_SESSION), Err(CKR_SESSION_READ_WRITE_SO_EXISTS));
    assert_eq!(module.session(0), Err(CKR_SESSION_PARALLEL_NOT_SUPPORTED));
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_USER_ANOTHER_ALREADY_LOGGED_IN));
    module.init_pin(session, PIN).expect("C_InitPIN");
    assert_ne!(token_flags(module) & CKF_USER_PIN_INITIALIZED, 0);
    let secret =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, &[1; 16])];
    assert_eq!(
        module.create(session, &secret),
        Err(CKR_USER_NOT_LOGGED_IN),
        "an officer must not create private objects"
    );
    check(call!(module, C_Logout, session)).expect("logout");
    assert_eq!(call!(module, C_Logout, session), CKR_USER_NOT_LOGGED_IN);
    assert_eq!(session_state(module, session), CKS_RW_PUBLIC_SESSION);
    check_key_import_without_login(module, session, &secret);

    // A user name can be passed either in the PIN, as `name:password`, or as an argument of C_LoginUser.
    module.login(session, CKU_USER, b"user:user-1234").expect("user:password");
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_USER_ALREADY_LOGGED_IN));
    let read_only = module.session(CKF_SERIAL_SESSION).expect("read-only session");
    assert_eq!(session_state(module, read_only), CKS_RO_USER_FUNCTIONS);
    let data = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), no(CKA_PRIVATE)];
    assert_eq!(module.create(read_only, &data), Err(CKR_SESSION_READ_ONLY));
    check(call!(module, C_Logout, session)).expect("logout");
    let (pin, name) = (PIN.as_ptr().cast_mut(), b"user".as_ptr().cast_mut());
    check(call!(module, C_LoginUser, session, CKU_USER, pin, PIN.len() as CK_ULONG, name, 4))
        .expect("C_LoginUser");
    check(call!(module, C_CloseAllSessions, 0)).expect("close all");
    let session = module.session(RW).expect("session");
    assert_eq!(
        session_state(module, session),
        CKS_RW_PUBLIC_SESSION,
        "closing the last session should log out"
    );
    check_pin_change(module, session);
}

fn check_pin_change(module: &Module, session: CK_SESSION_HANDLE) {
    let set = |old: &[u8], new: &[u8]| {
        let (old_len, new_len) = (old.len() as CK_ULONG, new.len() as CK_ULONG);
        check(call!(
            module,
            C_SetPIN,
            session,
            old.as_ptr().cast_mut(),
            old_len,
            new.as_ptr().cast_mut(),
            new_len
        ))
    };
    assert_eq!(set(b"wrong", b"new-pin"), Err(CKR_PIN_INCORRECT));
    assert_eq!(set(PIN, b"abc"), Err(CKR_PIN_LEN_RANGE));
    module.login(session, CKU_USER, PIN).expect("login");
    let key = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, b"survivor")];
    module.generate(session, CKM_AES_KEY_GEN, &key).expect("token key");
    set(PIN, b"new-pin").expect("C_SetPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    assert_eq!(
        module.login(session, CKU_USER, PIN),
        Err(CKR_PIN_INCORRECT),
        "the old PIN should be rejected"
    );
    module.login(session, CKU_USER, b"new-pin").expect("new PIN");
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"survivor")]).expect("find").len(), 1);
    set(b"new-pin", PIN).expect("back");
    check(call!(module, C_Logout, session)).expect("logout");
}

fn check_lockout(module: &Module, config: &std::path::Path) {
    let session = module.session(RW).expect("session");
    assert_eq!(token_flags(module) & (CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_LOCKED), 0);
    for wrong in 1..=5 {
        let pin = format!("wrong-pin-{wrong}");
        assert_eq!(
            module.login(session, CKU_USER, pin.as_bytes()),
            Err(CKR_PIN_INCORRECT),
            "attempt {wrong}"
        );
        let flags = token_flags(module);
        assert_ne!(flags & CKF_USER_PIN_COUNT_LOW, 0);
        assert_eq!(flags & CKF_USER_PIN_FINAL_TRY != 0, wrong == 4, "attempt {wrong}");
        assert_eq!(flags & CKF_USER_PIN_LOCKED != 0, wrong == 5, "attempt {wrong}");
    }
    assert_eq!(
        module.login(session, CKU_USER, PIN),
        Err(CKR_PIN_LOCKED),
        "the correct PIN should be rejected while locked"
    );
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    module.initialize(config).expect("again");
    let session = module.session(RW).expect("session");
    assert_eq!(
        module.login(session, CKU_USER, PIN),
        Err(CKR_PIN_LOCKED),
        "the lockout should survive a restart"
    );
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, PIN).expect("reset");
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("unlocked");
    assert_eq!(
        module.find(session, &[bytes(CKA_LABEL, b"survivor")]).expect("find").len(),
        1,
        "a reset keeps the keys"
    );
    check(call!(module, C_CloseSession, session)).expect("close");
}

fn check_token_reinitialization(module: &Module) {
    assert_eq!(module.init_token(b"not-the-pin"), Err(CKR_PIN_INCORRECT));
    module.init_token(SO_PIN).expect("C_InitToken again");
    let session = module.session(RW).expect("session");
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_USER_PIN_NOT_INITIALIZED));
    assert_eq!(
        module.find(session, &[bytes(CKA_LABEL, b"survivor")]).expect("find"),
        Vec::<CK_OBJECT_HANDLE>::new()
    );
    let profiles = module.find(session, &[number(CKA_CLASS, CKO_PROFILE)]).expect("find");
    assert_eq!(profiles.len(), 4, "readable without login");
    assert_eq!(module.destroy(session, profiles[0]), Err(CKR_ACTION_PROHIBITED));
}

#[test]
fn module_life_cycle_follows_the_standard() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    check_initialize_arguments(&module, &config);
    check_uninitialized_token(&module);
    check_accounts_and_logins(&module);
    assert_eq!(call!(module, C_CloseAllSessions, 0), CKR_OK);
    check_lockout(&module, &config);
    check_token_reinitialization(&module);
    let waiter = std::thread::scope(|scope| {
        let module = &module;
        let wait = move |module: &Module| call!(module, C_WaitForSlotEvent, 0, &mut 0, null_mut());
        let waiting = scope.spawn(move || wait(module));
        while !waiting.is_finished() && call!(module, C_GetInfo, &mut CK_INFO::default()) == CKR_OK {
            assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
        }
        waiting.join().expect("waiter")
    });
    assert_eq!(waiter, CKR_CRYPTOKI_NOT_INITIALIZED);
    assert_eq!(call!(module, C_GetInfo, &mut CK_INFO::default()), CKR_CRYPTOKI_NOT_INITIALIZED);
}

//! Tests the lockout after wrong PINs: with many concurrent processes, across restarts, and through every call that
//! takes a PIN. Also tests how a PIN selects its user. The main test is one sequence in one process, which spawns child
//! processes.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::{
    Module, PIN, RW, Result, SO_PIN, call, cheap_config, check, copy_tool, create_crypto_user, role,
    session_state, token_flags,
};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const ALICE_PIN: &[u8] = b"alice-9876";

/// A wrong PIN that was not tried before: a repeated one would count only once.
fn unique_wrong_pin() -> Vec<u8> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("not-the-pin-{}", COUNT.fetch_add(1, Ordering::Relaxed)).into_bytes()
}

fn logout(module: &Module, session: CK_SESSION_HANDLE) {
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
}

fn login_user(module: &Module, session: CK_SESSION_HANDLE, name: &[u8], pin: &[u8]) -> Result<()> {
    let (pin_at, name_at) = (pin.as_ptr().cast_mut(), name.as_ptr().cast_mut());
    let (pin_length, name_length) = (pin.len() as CK_ULONG, name.len() as CK_ULONG);
    check(call!(module, C_LoginUser, session, CKU_USER, pin_at, pin_length, name_at, name_length))
}

/// Unlocks the user by having the officer set the user's PIN again.
fn unlock_user(module: &Module, session: CK_SESSION_HANDLE) {
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, PIN).expect("C_InitPIN");
    logout(module, session);
    assert_eq!(
        token_flags(module) & (CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_FINAL_TRY | CKF_USER_PIN_LOCKED),
        0
    );
}

/// Builds a command that runs one of this file's `role_…` tests as a child process.
fn child_command(name: &str, config: &Path) -> Command {
    let mut command = role::command(name);
    command.env("STRONGROOM_CONFIG", config).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Child process: guesses a different PIN each time, until the user is locked.
#[test]
#[ignore = "a role of the test below"]
fn role_guesser() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    for guess in 0..20 {
        let pin = format!("guess {} {guess}", std::process::id());
        match module.login(session, CKU_USER, pin.as_bytes()) {
            Err(CKR_PIN_INCORRECT) => println!("guessed"),
            Err(CKR_PIN_LOCKED) => return println!("locked"),
            other => panic!("{other:x?}"),
        }
    }
    panic!("the user is not locked after twenty wrong PINs");
}

/// Runs twenty guessing processes at once, and kills `killed` of them in turn. Returns the number of guesses that were
/// checked, and the number of processes that got CKR_PIN_LOCKED.
fn run_guessers(config: &Path, killed: usize) -> (usize, usize) {
    let mut guessers: Vec<_> =
        (0..20).map(|_| child_command("role_guesser", config).spawn().expect("guesser")).collect();
    for guesser in &mut guessers[..killed] {
        std::thread::sleep(Duration::from_millis(7));
        guesser.kill().expect("kill");
    }
    let (mut guessed, mut locked) = (0, 0);
    for (number, guesser) in guessers.into_iter().enumerate() {
        let output = guesser.wait_with_output().expect("guesser");
        assert!(number < killed || output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        guessed += text.matches("guessed").count();
        locked += text.matches("locked").count();
    }
    (guessed, locked)
}

fn check_processes_share_five_attempts(module: &Module, config: &Path) {
    assert_eq!(run_guessers(config, 0), (5, 20));
    let session = module.session(RW).expect("session");
    assert_ne!(token_flags(module) & CKF_USER_PIN_LOCKED, 0);
    assert_eq!(
        module.login(session, CKU_USER, PIN),
        Err(CKR_PIN_LOCKED),
        "the lock should also reject the correct PIN in this process"
    );
    assert_eq!(module.set_pin(session, PIN, PIN), Err(CKR_PIN_LOCKED));
    assert_eq!(login_user(module, session, b"user", PIN), Err(CKR_PIN_LOCKED));
    unlock_user(module, session);
    module.login(session, CKU_USER, PIN).expect("unlocked");
    check(call!(module, C_CloseSession, session)).expect("close");
    let (guessed, locked) = run_guessers(config, 12);
    assert!(
        guessed <= 5 && locked >= 8,
        "killing processes allowed extra guesses: {guessed} guessed, {locked} locked"
    );
    let session = module.session(RW).expect("session");
    unlock_user(module, session);
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// C_Login, C_LoginUser, C_SetPIN and context-specific logins share the same five attempts.
fn check_all_calls_share_the_limit(module: &Module) {
    let session = module.session(RW).expect("session");
    assert_eq!(module.login(session, CKU_USER, &unique_wrong_pin()), Err(CKR_PIN_INCORRECT));
    assert_eq!(login_user(module, session, b"user", &unique_wrong_pin()), Err(CKR_PIN_INCORRECT));
    assert_eq!(module.login(session, CKU_USER, b"user:not-the-pin"), Err(CKR_PIN_INCORRECT));
    assert_eq!(token_flags(module) & CKF_USER_PIN_FINAL_TRY, 0);
    assert_eq!(module.set_pin(session, &unique_wrong_pin(), PIN), Err(CKR_PIN_INCORRECT));
    assert_ne!(token_flags(module) & CKF_USER_PIN_FINAL_TRY, 0);
    module.login(session, CKU_USER, PIN).expect("the last try");
    assert_eq!(
        token_flags(module) & (CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_FINAL_TRY),
        0,
        "a successful login should reset the failure count"
    );
    // Wrong PINs in CKU_CONTEXT_SPECIFIC logins also count towards the lockout.
    let private = [yes(CKA_ALWAYS_AUTHENTICATE)];
    let pair = module
        .generate_pair(session, CKM_EC_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, P256)], &private)
        .expect("pair");
    let mut mechanism = CK_MECHANISM { mechanism: CKM_ECDSA, pParameter: null_mut(), ulParameterLen: 0 };
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism, pair.private), CKR_OK);
    for _ in 0..4 {
        assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, &unique_wrong_pin()), Err(CKR_PIN_INCORRECT));
    }
    assert_eq!(session_state(module, session), CKS_RW_USER_FUNCTIONS);
    // The wrong PIN that causes the lock also logs the user out, which ends operations with private keys.
    assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, &unique_wrong_pin()), Err(CKR_PIN_LOCKED));
    assert_ne!(token_flags(module) & CKF_USER_PIN_LOCKED, 0);
    assert_eq!(session_state(module, session), CKS_RW_PUBLIC_SESSION);
    let (mut hash, mut signature, mut length) = ([1u8; 32], [0u8; 64], 64);
    let code = call!(module, C_Sign, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length);
    assert_eq!(code, CKR_OPERATION_NOT_INITIALIZED);
    assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, PIN), Err(CKR_OPERATION_NOT_INITIALIZED));
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_PIN_LOCKED));
    unlock_user(module, session);
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// Checks how the `name:` prefix of a PIN selects the user, including unknown names and PINs that contain colons.
fn check_user_name_prefixes(module: &Module, config: &Path) {
    create_crypto_user(config, "alice", ALICE_PIN);
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, b"alice:alice-9876").expect("alice");
    // While logged in, alice cannot change her PIN by giving another user's PIN as the old one.
    assert_eq!(module.set_pin(session, PIN, b"stolen-pin"), Err(CKR_PIN_INCORRECT));
    assert_eq!(module.set_pin(session, b"user:user-1234", b"stolen-pin"), Err(CKR_PIN_INCORRECT));
    // Set a PIN that contains colons. It must work both after a `name:` prefix and with C_LoginUser.
    module.set_pin(session, ALICE_PIN, b"a:b:c-long").expect("C_SetPIN");
    logout(module, session);
    module.login(session, CKU_USER, b"alice:a:b:c-long").expect("colons in a PIN");
    logout(module, session);
    login_user(module, session, b"alice", b"a:b:c-long").expect("by name");
    logout(module, session);
    assert_eq!(
        module.login(session, CKU_USER, b"a:b:c-long"),
        Err(CKR_PIN_INCORRECT),
        "with an unknown prefix, the PIN should be checked as the default user's"
    );
    assert_eq!(module.login(session, CKU_USER, b"bob:user-1234"), Err(CKR_PIN_INCORRECT));
    assert_eq!(
        login_user(module, session, b"bob", PIN),
        Err(CKR_PIN_INCORRECT),
        "an unknown user must not log in"
    );
    assert_eq!(
        module.login(session, CKU_USER, b"so:officer-1"),
        Err(CKR_PIN_INCORRECT),
        "an officer must not log in as CKU_USER"
    );
    assert_eq!(
        module.login(session, CKU_SO, b"alice:a:b:c-long"),
        Err(CKR_PIN_INCORRECT),
        "a crypto user must not log in as CKU_SO"
    );
    unlock_user(module, session);
    // The default user's PIN may start with `alice:`, provided that it is entered with the prefix `user:`.
    module.login(session, CKU_USER, PIN).expect("user");
    module.set_pin(session, PIN, b"user:alice:odd").expect("C_SetPIN");
    logout(module, session);
    assert_eq!(
        module.login(session, CKU_USER, b"alice:odd"),
        Err(CKR_PIN_INCORRECT),
        "the prefix should select alice"
    );
    module.login(session, CKU_USER, b"user:alice:odd").expect("the prefix should select the default user");
    module.set_pin(session, b"user:alice:odd", PIN).expect("back");
    logout(module, session);
    // A lock on another user does not lock the default user.
    for _ in 0..4 {
        assert_eq!(
            module.login(session, CKU_USER, &[b"alice:", &unique_wrong_pin()[..]].concat()),
            Err(CKR_PIN_INCORRECT)
        );
    }
    assert_eq!(module.login(session, CKU_USER, b"alice:a:b:c-long"), Err(CKR_PIN_LOCKED));
    assert_eq!(token_flags(module) & CKF_USER_PIN_LOCKED, 0, "the flags are about the default user");
    module.login(session, CKU_USER, PIN).expect("user");
    logout(module, session);
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// Checks that C_Login, C_SetPIN and C_InitToken share the officer's limit of five attempts.
fn check_officer_lockout(module: &Module) {
    let session = module.session(RW).expect("session");
    let count = CKF_SO_PIN_COUNT_LOW | CKF_SO_PIN_FINAL_TRY | CKF_SO_PIN_LOCKED;
    assert_eq!(token_flags(module) & count, 0);
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    assert_eq!(module.set_pin(session, &unique_wrong_pin(), b"officer-2"), Err(CKR_PIN_INCORRECT));
    assert_eq!(token_flags(module) & count, CKF_SO_PIN_COUNT_LOW);
    logout(module, session);
    assert_eq!(module.login(session, CKU_SO, &unique_wrong_pin()), Err(CKR_PIN_INCORRECT));
    check(call!(module, C_CloseSession, session)).expect("close");
    for left in [2, 1, 0] {
        assert_eq!(module.init_token(&unique_wrong_pin()), Err(CKR_PIN_INCORRECT));
        let expected = [CKF_SO_PIN_LOCKED, CKF_SO_PIN_FINAL_TRY, 0][left] | CKF_SO_PIN_COUNT_LOW;
        assert_eq!(token_flags(module) & count, expected, "{left} left");
    }
    assert_eq!(module.init_token(SO_PIN), Err(CKR_PIN_LOCKED));
    let session = module.session(RW).expect("session");
    assert_eq!(module.login(session, CKU_SO, SO_PIN), Err(CKR_PIN_LOCKED));
    module.login(session, CKU_USER, PIN).expect("locking the officer should not lock the user");
    logout(module, session);
}

#[test]
fn account_locks_after_five_wrong_pins() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.init_token(SO_PIN).expect("C_InitToken");
    let session = module.session(RW).expect("session");
    unlock_user(&module, session);
    check(call!(module, C_CloseSession, session)).expect("close");
    check_processes_share_five_attempts(&module, &config);
    check_all_calls_share_the_limit(&module);
    check_user_name_prefixes(&module, &config);
    check_officer_lockout(&module);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    module.initialize(&config).expect("again");
    assert_ne!(token_flags(&module) & CKF_SO_PIN_LOCKED, 0, "the lock should survive a restart");
}

/// A process that can read but not write the token file cannot record failed logins. Its error message must say that
/// the attempt was not counted.
#[test]
fn read_only_token_reports_that_failures_are_not_counted() {
    let (directory, config) = cheap_config();
    create_token_with_cli(&config);
    let tool = directory.path().join("strongroom");
    copy_tool(&tool);
    // SAFETY: `geteuid` takes no arguments and has no preconditions.
    let root = unsafe { libc::geteuid() } == 0;
    let allow = |path: &Path, mode| {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("mode");
        if root {
            chown(path, Some(65534), Some(65534)).expect("chown");
        }
    };
    for entry in std::fs::read_dir(directory.path()).expect("read the directory") {
        let path = entry.expect("entry").path();
        allow(&path, if path == tool { 0o500 } else { 0o400 });
    }
    allow(directory.path(), 0o500);
    let run = |password: &str| {
        let mut command = Command::new(&tool);
        command.args(["key", "list", "--user", "user", "--config"]).arg(&config);
        command.env("STRONGROOM_PASSWORD", password).current_dir("/");
        if root {
            command.uid(65534).gid(65534);
        }
        let output = command.run();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (wrong, right) = ([run("guess 1"), run("guess 2")], run("user-1234"));
    allow(directory.path(), 0o700);
    for (done, text) in wrong {
        assert!(!done && text.contains("the attempt was not counted"), "{text}");
        assert!(!text.contains("the attempt was counted"), "{text}");
    }
    assert!(right.0, "{}", right.1);
}

/// Creates a token with an officer and a user through the CLI.
fn create_token_with_cli(config: &Path) {
    for arguments in [&["cluster", "activate"][..], &["user", "create", "user"]] {
        let mut command = cli::command(config, arguments);
        command.officer_password(pkcs11_tests::SO_PIN).env("STRONGROOM_NEW_PASSWORD", "user-1234");
        command.expect_success();
    }
}

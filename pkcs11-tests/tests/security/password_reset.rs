//! Tests two password reset policies: `quorum` (several officers must approve a reset) and `destroys` (a reset discards
//! the user's keys). All other tests use the default, `keeps`, which is key escrow. Each `strongroom` command runs in a
//! separate process.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, stdout_of_success};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::ptr::null_mut;
use std::sync::Mutex;

/// Serialises the tests, because a process can load the module only once.
static MODULE_LOCK: Mutex<()> = Mutex::new(());

fn write_config_with_policy(policy: &str) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let config = directory.path().join("config.toml");
    let text =
        format!("[[slot]]\npath = \"token.db\"\n{policy}\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n");
    std::fs::write(&config, text).expect("configuration");
    (directory, config)
}

/// Runs a command as an officer. The password is `pw-` followed by the name, except for `so`.
fn run_as_officer(config: &Path, name: &str, arguments: &[&str]) -> Output {
    let so = std::str::from_utf8(SO_PIN).expect("text");
    let password = if name == "so" { so.to_owned() } else { format!("pw-{name}") };
    cli::command(config, arguments)
        .args(["--officer", name])
        .env("STRONGROOM_OFFICER_PASSWORD", password)
        .user_password(PIN)
        .run()
}

/// Replaces a new officer's temporary password. The value stays the same, so that the tests know it.
fn replace_temporary_password(config: &Path, name: &str) {
    let file = config.with_file_name("own");
    std::fs::write(&file, format!("pw-{name}")).expect("password");
    let file = file.to_str().expect("path");
    stdout_of_success(&run_as_officer(
        config,
        name,
        &["user", "change-password", "--new-password-file", file],
    ));
}

/// Creates an officer as `so`. The new officer then replaces the temporary password.
fn create_officer(config: &Path, name: &str) {
    let file = config.with_file_name("given");
    std::fs::write(&file, format!("pw-{name}")).expect("password");
    let file = file.to_str().expect("path");
    stdout_of_success(&run_as_officer(
        config,
        "so",
        &["user", "create", name, "--role", "co", "--password-file", file],
    ));
    replace_temporary_password(config, name);
}

fn read_status_json(config: &Path) -> String {
    let mut command = cli::program();
    stdout_of_success(&command.args(["status", "--json", "--config"]).arg(config).run())
}

fn generate_user_key(module: &Module, session: CK_SESSION_HANDLE) {
    let made = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"mine"), number(CKA_VALUE_LEN, 32)];
    module.generate(session, CKM_AES_KEY_GEN, &made).expect("key");
}

fn count_user_keys(module: &Module, session: CK_SESSION_HANDLE) -> usize {
    module.find(session, &[bytes(CKA_LABEL, b"mine")]).expect("find").len()
}

#[test]
fn reset_under_destroys_policy_discards_the_users_keys() {
    let _guard = MODULE_LOCK.lock();
    let (_directory, config) = write_config_with_policy("reset_policy = \"destroys\"");
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    assert!(
        read_status_json(&config).contains("\"reset_policy\":\"destroys\""),
        "{}",
        read_status_json(&config)
    );
    let session = module.user();
    generate_user_key(&module, session);
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("again");
    assert_eq!(count_user_keys(&module, session), 1);
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, b"another-pin").expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_PIN_INCORRECT));
    module.login(session, CKU_USER, b"another-pin").expect("login");
    assert_eq!(count_user_keys(&module, session), 0);
    generate_user_key(&module, session);
    assert_eq!(
        count_user_keys(&module, session),
        1,
        "the user should be able to create keys after the reset"
    );
    // The password reset policy is fixed when the token is created. Editing the configuration later must not change it.
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    let text = std::fs::read_to_string(&config).expect("configuration");
    std::fs::write(&config, text.replace("destroys", "keeps")).expect("configuration");
    assert!(read_status_json(&config).contains("\"reset_policy\":\"destroys\""));
}

/// The first `C_SetPIN` after `C_InitPIN` replaces the user's internal encryption keys. The calling process must stay
/// logged in, with valid handles. (`src/token/tests/key_renewal.rs` tests that other processes are logged out.)
#[test]
fn replacing_a_temporary_pin_rekeys_the_user() {
    let _guard = MODULE_LOCK.lock();
    let (_directory, config) = write_config_with_policy("");
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    generate_user_key(&module, session);
    let key = module.find(session, &[bytes(CKA_LABEL, b"mine")]).expect("find")[0];
    let passwords = |json: &str| (json.matches("\"given\"").count(), json.matches("\"own\"").count());
    let users = || stdout_of_success(&run_as_officer(&config, "so", &["user", "list", "--json"]));
    assert_eq!(passwords(&users()), (1, 1), "expected one temporary and one self-chosen password");
    let (old, new) = (PIN, &b"her-own-pin"[..]);
    module.set_pin(session, old, new).expect("C_SetPIN");
    assert_eq!(passwords(&users()), (0, 2));
    assert_eq!(count_user_keys(&module, session), 1, "still logged in, and the objects are there");
    assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"mine")]).expect("find"), [key], "the handle stays");
    generate_user_key(&module, session);
    assert_eq!(count_user_keys(&module, session), 2, "new keys should be usable after the rekeying");
    module.set_pin(session, new, PIN).expect("the second C_SetPIN");
    assert_eq!(count_user_keys(&module, session), 2);
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, b"another-pin").expect("C_InitPIN");
    assert_eq!(passwords(&users()), (1, 1));
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, b"another-pin").expect("login");
    assert_eq!(
        count_user_keys(&module, session),
        2,
        "a password reset should keep the objects after the rekeying"
    );
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
}

#[test]
fn reset_under_quorum_policy_needs_approval_and_keeps_keys() {
    let _guard = MODULE_LOCK.lock();
    let (_directory, config) = write_config_with_policy("reset_policy = \"quorum\"\nreset_threshold = 2");
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.init_token(SO_PIN).expect("C_InitToken");
    let session = module.session(RW).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    assert_eq!(module.init_pin(session, PIN), Err(CKR_ACTION_PROHIBITED), "a single officer is not a quorum");
    let password = config.with_file_name("pw-eve");
    std::fs::write(&password, "pw-eve").expect("password");
    let file = password.to_str().expect("path");
    stdout_of_success(&run_as_officer(
        &config,
        "so",
        &["user", "create", "eve", "--role", "co", "--password-file", file],
    ));
    assert_eq!(
        module.init_pin(session, PIN),
        Err(CKR_ACTION_PROHIBITED),
        "an officer with a temporary password must not count for the quorum"
    );
    replace_temporary_password(&config, "eve");
    module.init_pin(session, PIN).expect("C_InitPIN");
    assert!(read_status_json(&config).contains("\"reset_policy\":\"quorum of 2\""));
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("login");
    generate_user_key(&module, session);
    check(call!(module, C_Logout, session)).expect("logout");
    // Reset the user's password by quorum: the officer `so` requests it, the officer eve approves it, and `so`
    // completes it with C_InitPIN.
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    assert_eq!(module.init_pin(session, b"another-pin"), Err(CKR_ACTION_PROHIBITED));
    let set = ["user", "set-password", "user"];
    let unapproved = run_as_officer(&config, "so", &set);
    assert!(!unapproved.status.success());
    assert!(
        String::from_utf8_lossy(&unapproved.stderr).contains("nobody has requested this reset"),
        "{unapproved:?}"
    );
    stdout_of_success(&run_as_officer(&config, "so", &["reset", "request", "user"]));
    assert!(
        !run_as_officer(&config, "so", &["reset", "approve", "user"]).status.success(),
        "an officer must not approve their own request"
    );
    assert_eq!(module.init_pin(session, b"another-pin"), Err(CKR_ACTION_PROHIBITED));
    let approve =
        |requester| run_as_officer(&config, "eve", &["reset", "approve", "user", "--requester", requester]);
    assert!(!approve("user").status.success());
    stdout_of_success(&approve("so"));
    let list = stdout_of_success(&run_as_officer(&config, "eve", &["reset", "list"]));
    assert!(list.contains("so, eve"), "{list}");
    assert!(
        !run_as_officer(&config, "eve", &set).status.success(),
        "only the requester may finish the reset"
    );
    module.init_pin(session, b"another-pin").expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, b"another-pin").expect("login");
    assert_eq!(count_user_keys(&module, session), 1, "the objects are kept");
    check(call!(module, C_Logout, session)).expect("logout");
    // Repeat the reset using only the CLI, this time with eve as the requester.
    stdout_of_success(&run_as_officer(&config, "eve", &["reset", "request", "user"]));
    stdout_of_success(&run_as_officer(&config, "so", &["reset", "approve", "user"]));
    stdout_of_success(&run_as_officer(&config, "eve", &set));
    module.login(session, CKU_USER, PIN).expect("login");
    assert_eq!(count_user_keys(&module, session), 1);
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    let verified = cli::command(&config, &["verify"]).run();
    stdout_of_success(&verified);
}

/// A malicious officer, `so`, tries to reach a user's key by creating more officers. A password reset needs three
/// officers, and the other two, `second` and `third`, are honest.
#[test]
fn officers_below_the_quorum_cannot_access_user_keys() {
    let _guard = MODULE_LOCK.lock();
    let (_directory, config) = write_config_with_policy("reset_policy = \"quorum\"\nreset_threshold = 3");
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.init_token(SO_PIN).expect("C_InitToken");
    ["second", "third"].into_iter().for_each(|name| create_officer(&config, name));
    let session = module.session(RW).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, PIN).expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("login");
    generate_user_key(&module, session);
    // Simulates the user changing their own password, which the malicious officer hopes to exploit.
    let user_changes = || module.set_pin(session, PIN, PIN).expect("C_SetPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    let no = |name: &str, arguments: &[&str]| {
        let output = run_as_officer(&config, name, arguments);
        assert!(!output.status.success(), "{name}: {arguments:?}: {output:?}");
    };
    // Officers that the attacker creates can manage users and request password resets. They cannot approve one, because
    // they hold no Shamir shares of the keys that escrow users' secrets.
    let puppets = ["eve", "mallory", "trudy"];
    puppets.iter().for_each(|name| create_officer(&config, name));
    for name in puppets {
        stdout_of_success(&run_as_officer(&config, "so", &["reset", "request", name]));
        puppets.iter().chain(&["so"]).for_each(|by| no(by, &["reset", "approve", name]));
    }
    user_changes();
    let attack = |asks: &str, with: &[&str]| {
        stdout_of_success(&run_as_officer(&config, asks, &["reset", "request", "user"]));
        with.iter().for_each(|by| no(by, &["reset", "approve", "user"]));
        no(asks, &["user", "set-password", "user"]);
    };
    attack("so", &puppets);
    attack("eve", &["mallory", "trudy"]);
    // The honest officers can be neither reset nor deleted, because they are needed for a quorum.
    no("so", &["user", "set-password", "second"]);
    no("so", &["user", "delete", "third"]);
    // One honest officer approves a password reset for one of the attacker's officers. This is not enough, because
    // three approvals are needed.
    stdout_of_success(&run_as_officer(&config, "so", &["reset", "request", "eve"]));
    stdout_of_success(&run_as_officer(&config, "second", &["reset", "approve", "eve"]));
    no("second", &["reset", "approve", "eve"]);
    user_changes();
    attack("eve", &["mallory", "trudy"]);
    // Through the module: try to set the user's PIN as an officer, and to log in as the user with officers' passwords.
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    for pin in [&b"another-pin"[..], b"user:another-pin"] {
        assert_eq!(module.init_pin(session, pin), Err(CKR_ACTION_PROHIBITED));
    }
    assert_eq!(count_user_keys(&module, session), 0);
    assert_eq!(module.set_pin(session, b"user:user-1234", b"another-pin"), Err(CKR_PIN_INCORRECT));
    check(call!(module, C_Logout, session)).expect("logout");
    for pin in [SO_PIN, b"another-pin", b"pw-eve", b"user:pw-eve"] {
        assert_eq!(module.login(session, CKU_USER, pin), Err(CKR_PIN_INCORRECT));
    }
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    check(call!(module, C_Logout, session)).expect("logout");
    stdout_of_success(&run_as_officer(&config, "so", &["user", "unlock", "user"]));
    // The three legitimate officers together can reset the password and keep the user's objects. Deleting and
    // recreating the user gives no access to them.
    stdout_of_success(&run_as_officer(&config, "so", &["reset", "request", "user"]));
    ["second", "third"]
        .iter()
        .for_each(|by| drop(stdout_of_success(&run_as_officer(&config, by, &["reset", "approve", "user"]))));
    stdout_of_success(&run_as_officer(&config, "so", &["user", "set-password", "user"]));
    module.login(session, CKU_USER, PIN).expect("login");
    assert_eq!(count_user_keys(&module, session), 1);
    check(call!(module, C_Logout, session)).expect("logout");
    stdout_of_success(&run_as_officer(&config, "so", &["user", "delete", "user", "--destroy-objects"]));
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    module.init_pin(session, PIN).expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("login");
    assert_eq!(count_user_keys(&module, session), 0);
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
}

//! Tests the seals (key-encryption keys) that open a token file, through `strongroom seal` and the module: multiple
//! seals on one token, each kind of seal, rotation under load, a crash at every step of a rotation, and rejected
//! commands.

mod fixture;
mod steps;

use cryptoki_sys::*;
use fixture::SealFixture;
use pkcs11_tests::cli::{RunCommand, stdout_of_success};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::wait::poll_until_some;
use pkcs11_tests::{Module, RW, SO_PIN, call, check, copy_tool};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Serialises the tests, because a process can load the module only once.
static MODULE_LOCK: Mutex<()> = Mutex::new(());

fn sign(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut data, mut out, mut length) = ([7; 20], [0; 32], 32);
    match call!(module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), key) {
        CKR_OK => call!(module, C_Sign, session, data.as_mut_ptr(), 20, out.as_mut_ptr(), &mut length),
        other => other,
    }
}

fn find_test_key(module: &Module, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    module.find(session, &[bytes(CKA_LABEL, b"key")]).expect("find")[0]
}

/// Child process: opens the token, logs in and signs. Prints `token signs`, or the code of the call that failed.
#[test]
#[ignore = "a role of the tests below"]
fn role_use() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let mut info = CK_TOKEN_INFO::default();
    let code = call!(module, C_GetTokenInfo, 0, &mut info);
    if code != CKR_OK {
        assert_eq!(module.session(RW), Err(code));
        println!("token {code:#x}");
        return;
    }
    let session = module.user();
    assert_eq!(sign(&module, session, find_test_key(&module, session)), CKR_OK);
    println!("token signs");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}

/// Runs an installed program. The test fails if it is missing.
fn run_system_program(program: &str, arguments: &[&str], directory: &Path) {
    let output = Command::new(program).args(arguments).current_dir(directory).output();
    let output = output.unwrap_or_else(|e| panic!("{program} (ci/install systemd): {e}"));
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn each_seal_type_opens_the_token_and_wrong_secrets_do_not() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    assert_eq!(fixture.list_seal_states(&fixture.config), [(1, "in use".into())]);
    fixture.run_ok(&["seal", "add", "--key-file", "second.seal"]);
    fixture.run_ok(&["seal", "add", "--passphrase-file", "words"]);
    let mode = std::fs::metadata(fixture.path("second.seal")).expect("the new key file").mode();
    assert_eq!(mode & 0o777, 0o600);
    let (second, words) = (
        fixture.config_with_seal("key_file = \"second.seal\""),
        fixture.config_with_seal("passphrase_file = \"words\""),
    );
    for config in [&fixture.config, &second, &words] {
        fixture.assert_opens(config, None);
    }
    let states = |all: [&str; 3]| (1..).zip(all.map(str::to_owned)).collect::<Vec<_>>();
    assert_eq!(fixture.list_seal_states(&words), states(["intact", "intact", "in use"]));
    // Test unlocking the token with a systemd credential, which `systemd-creds` creates from an existing key file.
    let held = fixture.path("credentials");
    std::fs::create_dir(&held).expect("create the directory");
    let encrypt =
        ["encrypt", "--with-key=tpm2-absent", "--name=strongroom", "second.seal", "strongroom.cred"];
    run_system_program("systemd-creds", &encrypt, fixture.directory.path());
    let decrypt = ["decrypt", "--name=strongroom", "strongroom.cred", "credentials/strongroom"];
    run_system_program("systemd-creds", &decrypt, fixture.directory.path());
    std::fs::set_permissions(held.join("strongroom"), PermissionsExt::from_mode(0o400)).expect("mode");
    let credential = fixture.config_with_seal("credential = \"strongroom\"");
    fixture.assert_opens(&credential, Some(&held));
    // A systemd credential with a new key opens the token only after `seal add` has registered it as a seal (a secret
    // that unlocks the token file).
    std::fs::write(held.join("third"), "e1".repeat(32)).expect("credential");
    std::fs::set_permissions(held.join("third"), PermissionsExt::from_mode(0o440)).expect("mode");
    let third = fixture.config_with_seal("credential = \"third\"");
    fixture.assert_does_not_open(&third, Some(&held), "credential third) does not open");
    let mut add = fixture.command(&fixture.config, &["seal", "add", "--credential", "third"]);
    stdout_of_success(&add.env("CREDENTIALS_DIRECTORY", &held).run());
    fixture.assert_opens(&third, Some(&held));
    // Each failure to open the token logs its cause.
    fixture.assert_does_not_open(&credential, None, "CREDENTIALS_DIRECTORY is not set");
    fixture.assert_does_not_open(&credential, Some(fixture.directory.path()), "strongroom: No such file");
    std::fs::set_permissions(held.join("third"), PermissionsExt::from_mode(0o444)).expect("mode");
    fixture.assert_does_not_open(&third, Some(&held), "may be read by others");
    std::fs::write(fixture.path("words"), "wrong horse\n").expect("passphrase");
    fixture.assert_does_not_open(&words, None, "words) does not open");
    fixture.assert_does_not_open(
        &fixture.config_with_seal("passphrase_file = \"nowhere\""),
        None,
        "nowhere: No such file",
    );
    let foreign = SealFixture::new("key_file = \"token.seal\"");
    std::fs::copy(foreign.path("token.seal"), fixture.path("foreign.seal")).expect("copy");
    fixture.assert_does_not_open(
        &fixture.config_with_seal("key_file = \"foreign.seal\""),
        None,
        "foreign.seal) does not open",
    );
    fixture.run_ok(&["verify"]);
}

#[test]
fn invalid_or_unauthorized_seal_commands_are_rejected() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    fixture.assert_fails(&["seal", "remove", "1"], "the last valid seal");
    fixture.assert_fails(&["seal", "remove", "1", "--force"], "the last valid seal");
    fixture.assert_fails(&["seal", "remove", "5"], "there is no seal 5");
    fixture.assert_fails(&["seal", "add", "--key-file", "token.seal"], "already opens seal 1");
    fixture.run_ok(&["seal", "add", "--passphrase-file", "words"]);
    fixture.assert_fails(&["seal", "remove", "1"], "the current configuration opens the token with");
    fixture
        .assert_fails(&["seal", "rotate", "--new-passphrase-file", "words"], "not sealed with a passphrase");
    for words in [&["seal", "add", "--key-file", "x.seal"][..], &["seal", "rotate"], &["seal", "remove", "2"]]
    {
        let by_user = [words, &["--user", "user"]].concat();
        fixture.assert_fails(&by_user, "needs an officer");
        let nobody =
            fixture.command(&fixture.config, words).env_remove("STRONGROOM_OFFICER_PASSWORD").output();
        assert_eq!(nobody.expect("strongroom").status.code(), Some(1), "{words:?}");
        let wrong =
            fixture.command(&fixture.config, words).env("STRONGROOM_OFFICER_PASSWORD", "wrong-one").output();
        assert!(String::from_utf8_lossy(&wrong.expect("strongroom").stderr).contains("wrong"), "{words:?}");
        // Resets the failure count with a correct password: three wrong ones would lock the officer out.
        fixture.run_ok(&["audit", "list"]);
    }
    assert!(!fixture.path("x.seal").exists());
    assert_eq!(fixture.list_seal_states(&fixture.config).len(), 2);
    let credential = fixture.config_with_seal("credential = \"token.seal\"");
    let mut rotate = fixture.command(&credential, &["seal", "rotate"]);
    let output = rotate.env("CREDENTIALS_DIRECTORY", fixture.directory.path()).run();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("cannot be replaced by this command") && text.contains("seal add"), "{text}");
    let log = fixture.run_ok(&["audit", "list"]);
    let recorded = ["seal-added", "seal-removed", "seal-rotated"].map(|event| log.matches(event).count());
    assert_eq!(recorded, [1, 0, 0], "{log}");
    // With `--force`, even the seal (unlock secret) that the configuration uses can be removed. Afterwards only the
    // passphrase opens the token.
    fixture.run_ok(&["seal", "remove", "1", "--force"]);
    fixture.assert_does_not_open(
        &fixture.config,
        None,
        "sealed by a passphrase, but the configuration specifies a key file",
    );
    fixture.assert_opens(&fixture.config_with_seal("passphrase_file = \"words\""), None);
}

/// If the token file is read-only, the `strongroom seal` commands must change nothing and explain why they failed.
#[test]
fn seal_commands_fail_cleanly_on_a_read_only_token() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    // SAFETY: `geteuid` takes no arguments and has no preconditions.
    let root = unsafe { libc::geteuid() } == 0;
    // The binary is copied, because the unprivileged user may not have access to the build directory.
    let tool = tempfile::tempdir().expect("temporary directory");
    std::fs::set_permissions(tool.path(), PermissionsExt::from_mode(0o755)).expect("mode");
    copy_tool(&tool.path().join("strongroom"));
    for entry in std::fs::read_dir(fixture.directory.path()).expect("read the directory") {
        let path = entry.expect("entry").path();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o400)).expect("mode");
        if root {
            chown(&path, Some(65534), Some(65534)).expect("chown");
        }
    }
    if root {
        chown(fixture.directory.path(), Some(65534), Some(65534)).expect("chown");
    }
    for words in [&["seal", "add", "--key-file", "x.seal"][..], &["seal", "rotate"], &["seal", "remove", "1"]]
    {
        let mut command = Command::new(tool.path().join("strongroom"));
        command.args(words).arg("--config").arg(&fixture.config).current_dir(fixture.directory.path());
        command.officer_password(SO_PIN);
        if root {
            command.uid(65534).gid(65534);
        }
        let output = command.run();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && text.contains("cannot be written by this user"),
            "{words:?}: {text}"
        );
    }
    assert!(!fixture.path("x.seal").exists());
    assert_eq!(fixture.list_seal_states(&fixture.config), [(1, "in use".into())]);
}

/// Rotating the seal key (which unlocks the token file) must not disturb an application that is signing, or processes
/// that are opening the token.
#[test]
fn seal_rotation_does_not_disturb_running_programs() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    let past = fixture.copy();
    let module = Module::load();
    module.initialize(&fixture.config).expect("C_Initialize");
    let session = module.user();
    let key = find_test_key(&module, session);
    let (done, signed, opened) = (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let again = |count: &AtomicUsize, work: &dyn Fn()| {
        while !done.load(Ordering::Relaxed) {
            work();
            count.fetch_add(1, Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| again(&signed, &|| assert_eq!(sign(&module, session, key), CKR_OK)));
        scope.spawn(|| again(&opened, &|| drop(fixture.run_ok(&["status"]))));
        for _ in 0..20 {
            fixture.run_ok(&["seal", "rotate"]);
            // Wait until both threads have made progress since this rotation before rotating again.
            for count in [&signed, &opened] {
                let before = count.load(Ordering::Relaxed);
                poll_until_some("it goes on", || (count.load(Ordering::Relaxed) > before + 1).then_some(()));
            }
        }
        done.store(true, Ordering::Relaxed);
    });
    module
        .create(session, &[number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN)])
        .expect("writing should still work after the rotations");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    assert_eq!(fixture.list_seal_states(&fixture.config), [(21, "in use".into())]);
    fixture.run_ok(&["verify"]);
    fixture.assert_opens(&fixture.config, None);
    // The old seal key (the file's unlock secret) must open only the copy taken before the rotations. The new key must
    // open only the current token file.
    past.assert_opens(&past.config, None);
    std::fs::copy(past.path("token.seal"), fixture.path("old.seal")).expect("copy");
    fixture.assert_does_not_open(
        &fixture.config_with_seal("key_file = \"old.seal\""),
        None,
        "or the one from its last rotation",
    );
    std::fs::copy(fixture.path("token.seal"), past.path("new.seal")).expect("copy");
    past.assert_does_not_open(
        &past.config_with_seal("key_file = \"new.seal\""),
        None,
        "needs the key that was in use when it was copied",
    );
}

/// Finds the database row of the named seal (unlock secret) in the raw token file, and returns the offset of its value.
fn seal_row_offset(file: &[u8], name: &str) -> usize {
    let at = file.windows(name.len()).position(|part| part == name.as_bytes()).expect("the row");
    at + name.len()
}

#[test]
fn a_removed_seal_is_gone_from_the_disk() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    fixture.run_ok(&["seal", "add", "--key-file", "second.seal"]);
    let file = std::fs::read(fixture.path("token.db")).expect("token file");
    let at = seal_row_offset(&file, "seal-2");
    // Take two byte strings from the seal's database row to search for later: its salt, and the wrapped key that
    // encrypts the token file.
    let parts = [&file[at + 18..at + 34], &file[at + 54..at + 102]];
    let traces = || {
        let read = |name: &&str| std::fs::read(fixture.path(name)).unwrap_or_default();
        let files = ["token.db", "token.db-wal"].iter().map(read).collect::<Vec<_>>();
        let has =
            |part: &&[u8]| files.iter().any(|file| file.windows(part.len()).any(|bytes| bytes == *part));
        parts.iter().filter(|part| has(part)).count()
    };
    assert_eq!(traces(), 2);
    // Keep the token open but idle in this process while the CLI removes the seal (unlock secret).
    let module = Module::load();
    module.initialize(&fixture.config).expect("C_Initialize");
    let session = module.user();
    fixture.run_ok(&["seal", "remove", "2"]);
    assert_eq!(traces(), 0);
    check(call!(module, C_CloseSession, session)).expect("C_CloseSession");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    fixture.assert_does_not_open(
        &fixture.config_with_seal("key_file = \"second.seal\""),
        None,
        "does not open",
    );
}

#[test]
fn damaged_seal_is_reported_and_other_seals_still_work() {
    let _guard = MODULE_LOCK.lock();
    let fixture = SealFixture::new("key_file = \"token.seal\"");
    fixture.run_ok(&["seal", "add", "--passphrase-file", "words"]);
    let words = fixture.config_with_seal("passphrase_file = \"words\"");
    let good = std::fs::read(fixture.path("token.db")).expect("token file");
    let at = seal_row_offset(&good, "seal-1");
    for (position, expected_message) in
        [(0, "seal 1 in the file is damaged"), (1, "seal 1 in the file is damaged"), (60, "does not open")]
    {
        let mut altered = good.clone();
        altered[at + position] ^= if position == 1 { 3 } else { 0x40 };
        std::fs::write(fixture.path("token.db"), altered).expect("write");
        fixture.assert_does_not_open(&fixture.config, None, expected_message);
        fixture.assert_opens(&words, None);
        assert_eq!(fixture.list_seal_states(&words), [(1, "altered".into()), (2, "in use".into())]);
        let verify = fixture.command(&words, &["verify"]).run();
        assert!(String::from_utf8_lossy(&verify.stderr).contains("seal 1 was altered"), "{verify:?}");
        let doctor = fixture.command(&words, &["doctor"]).run();
        assert!(String::from_utf8_lossy(&doctor.stderr).contains("seals: altered: 1"), "{doctor:?}");
    }
    stdout_of_success(&fixture.command(&words, &["seal", "remove", "1"]).run());
    stdout_of_success(&fixture.command(&words, &["verify"]).run());
}

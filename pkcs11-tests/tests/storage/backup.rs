//! Disaster recovery tests: keys are generated through the `.so` and backed up, the host is lost, and another host
//! restores everything. Also checks the error messages for wrong secrets, damaged files and outdated backups.

mod later_changes;

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, combined_output};
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, SO_PIN, call, cheap_config, create_crypto_user};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

const BOB_PIN: &[u8] = b"bob:bob-9876";

/// The process has only one module, so one test runs at a time.
fn serial_guard() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run_cli(config: &Path, words: &[&str]) -> Output {
    cli::command(config, words).officer_password(SO_PIN).user_password(PIN).run()
}

fn run_ok(config: &Path, words: &[&str]) -> String {
    let ran = run_cli(config, words);
    assert!(ran.status.success(), "{words:?}: {}", combined_output(&ran));
    combined_output(&ran)
}

fn assert_fails(config: &Path, words: &[&str], expected_message: &str) {
    let ran = run_cli(config, words);
    let output = combined_output(&ran);
    assert_eq!(ran.status.code(), Some(1), "{words:?}: {output}");
    assert!(output.contains(expected_message) && output.contains("What to do: "), "{words:?}: {output}");
}

/// Test fixture: a token with two users (`user` and `bob`), and a recovery key that decrypts its backups.
struct BackupFixture {
    module: Module,
    folder: tempfile::TempDir,
    /// The directory that holds the recovery key.
    recovery_directory: tempfile::TempDir,
    config: PathBuf,
    public: String,
}

impl BackupFixture {
    fn new() -> BackupFixture {
        let (directory, config) = cheap_config();
        let (module, recovery_directory) =
            (Module::load(), tempfile::tempdir().expect("temporary directory"));
        module.initialize(&config).expect("C_Initialize");
        module.create_token();
        create_crypto_user(&config, "bob", b"bob-9876");
        let key = recovery_directory.path().join("recovery");
        let report =
            run_ok(&config, &["backup", "recovery-key", "generate", "--out", key.to_str().expect("path")]);
        let public = report.lines().next().expect("a line").to_owned();
        assert!(public.starts_with("strongroom-recovery-"));
        assert_eq!(file_mode(&key), 0o600);
        BackupFixture { module, folder: directory, recovery_directory, config, public }
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().expect("path").to_owned()
    }

    fn recovery_key_path(&self) -> String {
        self.recovery_directory.path().join("recovery").to_str().expect("path").to_owned()
    }

    fn back_up(&self, name: &str) -> String {
        let file = self.path(name);
        run_ok(&self.config, &["backup", "create", "--recipient", &self.public, "--out", &file]);
        assert_eq!(file_mode(Path::new(&file)), 0o600);
        file
    }

    fn finalize(&self) {
        assert_eq!(call!(self.module, C_Finalize, null_mut()), CKR_OK);
    }
}

fn file_mode(path: &Path) -> u32 {
    std::fs::metadata(path).expect("file").permissions().mode() & 0o777
}

fn find_one(module: &Module, session: CK_SESSION_HANDLE, label: &str, class: CK_ULONG) -> CK_OBJECT_HANDLE {
    let found = module.find(session, &[bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)]);
    let found = found.expect("C_FindObjects");
    assert_eq!(found.len(), 1, "{label}");
    found[0]
}

fn sign(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Vec<u8> {
    let (mut data, mut out, mut length) = ([7; 32], vec![0; 64], 64);
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA), key), CKR_OK);
    assert_eq!(call!(module, C_Sign, session, data.as_mut_ptr(), 32, out.as_mut_ptr(), &mut length), CKR_OK);
    out
}

fn verify(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE, signature: &mut [u8]) -> CK_RV {
    let mut data = [7; 32];
    assert_eq!(call!(module, C_VerifyInit, session, &mut mechanism(CKM_ECDSA), key), CKR_OK);
    call!(module, C_Verify, session, data.as_mut_ptr(), 32, signature.as_mut_ptr(), 64)
}

/// Returns the AES-CMAC of a fixed message.
fn compute_cmac(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Vec<u8> {
    let (mut data, mut out, mut length) = (*b"text", vec![0; 16], 16);
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
    assert_eq!(call!(module, C_Sign, session, data.as_mut_ptr(), 4, out.as_mut_ptr(), &mut length), CKR_OK);
    out
}

#[test]
fn lost_host_is_fully_restored_elsewhere() {
    let _guard = serial_guard();
    let site = BackupFixture::new();
    let module = &site.module;
    let session = module.user();
    let named = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"signing")];
    let public = [&named[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
    let private = [&named[..], &[yes(CKA_PRIVATE)]].concat();
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("pair");
    let aes = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), yes(CKA_PRIVATE), bytes(CKA_LABEL, b"secret")];
    let secret = module.generate(session, CKM_AES_KEY_GEN, &aes).expect("key");
    let id =
        String::from_utf8(module.attribute(session, pair.private, CKA_UNIQUE_ID).expect("id")).expect("id");
    run_ok(&site.config, &["key", "share", &id, "--with", "bob"]);
    let (mut signature, tag) = (sign(module, session, pair.private), compute_cmac(module, session, secret));
    let file = site.back_up("a.strongroom-backup");
    site.finalize();

    // Simulate a replacement host: a new directory that has only the backup file and its decryption key.
    let (directory, config) = cheap_config();
    let recovery = site.recovery_key_path();
    let moved = directory.path().join("carried.strongroom-backup");
    std::fs::copy(&file, &moved).expect("copy");
    let moved = moved.to_str().expect("path");
    let counted = run_ok(&config, &["backup", "verify", "--json", moved, "--recovery-key", &recovery]);
    let counted: serde_json::Value = serde_json::from_str(&counted).expect("JSON");
    let data = &counted["data"];
    assert_eq!((&data["officers"], &data["users"], &data["shares"]), (&1.into(), &2.into(), &1.into()));
    assert_eq!((&data["private_keys"], &data["public_keys"]), (&1.into(), &1.into()));
    assert_eq!((&data["secret_keys"], &data["over_the_present_token"]), (&1.into(), &"there is none".into()));
    std::fs::remove_dir_all(site.folder.path()).expect("remove the old host's directory");
    run_ok(&config, &["backup", "restore", moved, "--recovery-key", &recovery]);
    run_ok(&config, &["verify"]);
    run_ok(&config, &["audit", "verify"]);
    assert_eq!(file_mode(&config.with_file_name("token.db")), 0o600);
    let module = &site.module;
    module.initialize(&config).expect("C_Initialize");
    let session = module.user();
    let public = find_one(module, session, "signing", CKO_PUBLIC_KEY);
    assert_eq!(
        verify(module, session, public, &mut signature),
        CKR_OK,
        "the old host's signature should verify"
    );
    assert_eq!(compute_cmac(module, session, find_one(module, session, "secret", CKO_SECRET_KEY)), tag);
    let mut fresh = sign(module, session, find_one(module, session, "signing", CKO_PRIVATE_KEY));
    assert_eq!(verify(module, session, public, &mut fresh), CKR_OK);
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    module.login(session, CKU_USER, BOB_PIN).expect("bob");
    let shared = find_one(module, session, "signing", CKO_PRIVATE_KEY);
    let mut bobs_signature = sign(module, session, shared);
    assert_eq!(
        verify(module, session, public, &mut bobs_signature),
        CKR_OK,
        "bob should be able to sign with the shared key"
    );
    assert_ne!(module.destroy(session, shared), Ok(()), "bob must not be able to destroy the shared key");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let entries = run_ok(&config, &["audit", "list", "--event", "restore"]);
    assert_eq!(entries.lines().count(), 1, "{entries}");
}

#[test]
fn running_application_sees_restored_objects() {
    let _guard = serial_guard();
    let site = BackupFixture::new();
    let module = &site.module;
    let session = module.user();
    let note = |label: &str| {
        let value = bytes(CKA_VALUE, b"text");
        [
            number(CKA_CLASS, CKO_DATA),
            yes(CKA_TOKEN),
            yes(CKA_PRIVATE),
            bytes(CKA_LABEL, label.as_bytes()),
            value,
        ]
    };
    let count = |label: &str| {
        module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("C_FindObjects").len()
    };
    let old = module.create(session, &note("old")).expect("note");
    let id = module.attribute(session, old, CKA_UNIQUE_ID).expect("id");
    let id = String::from_utf8(id).expect("id");
    let file = site.back_up("a.strongroom-backup");
    let recovery = site.recovery_key_path();
    let restore = |more: &[&str]| {
        run_cli(&site.config, &[&["backup", "restore", &file, "--recovery-key", &recovery], more].concat())
    };
    module.destroy(session, old).expect("C_DestroyObject");
    module.create(session, &note("new")).expect("note");
    let words = combined_output(&restore(&[]));
    assert!(words.contains("newer than this backup") && words.contains("--force"), "{words}");
    assert_eq!((count("old"), count("new")), (0, 1));
    // Restore a single object into the existing token.
    let ran = restore(&["--only-key", &id]);
    assert!(ran.status.success(), "{}", combined_output(&ran));
    assert_eq!((count("old"), count("new")), (1, 1));
    assert_eq!(
        module.attribute(session, find_one(module, session, "old", CKO_DATA), CKA_VALUE),
        Ok(b"text".to_vec())
    );
    // Restore the whole token.
    let ran = restore(&["--force"]);
    assert!(ran.status.success(), "{}", combined_output(&ran));
    assert_eq!((count("old"), count("new")), (1, 0));
    module.create(session, &note("after")).expect("the login should survive the restore");
    // Delete the user while the application is logged in, and then restore only that user.
    run_ok(&site.config, &["user", "delete", "user", "--destroy-objects"]);
    assert!(module.create(session, &note("late")).is_err());
    let ran = restore(&["--only-user", "user"]);
    assert!(ran.status.success(), "{}", combined_output(&ran));
    site.finalize();
    module.initialize(&site.config).expect("C_Initialize");
    let session = module.user();
    let found = module.find(session, &[bytes(CKA_LABEL, b"old")]).expect("C_FindObjects");
    assert_eq!(found.len(), 1);
    site.finalize();
    run_ok(&site.config, &["verify"]);
    run_ok(&site.config, &["audit", "verify"]);
    let entries = run_ok(&site.config, &["audit", "list", "--event", "restore", "--json"]);
    let what = |line: &str| {
        let entry: serde_json::Value = serde_json::from_str(line).expect("JSON");
        (entry["details"]["what"].clone(), entry["details"]["forced"].clone())
    };
    let entries: Vec<_> = entries.lines().map(what).collect();
    let null = serde_json::Value::Null;
    assert_eq!(
        entries,
        [("key".into(), null.clone()), ("whole".into(), "true".into()), ("user".into(), null)]
    );
}

#[test]
fn wrong_secrets_and_damaged_files_are_reported_and_change_nothing() {
    let _guard = serial_guard();
    let site = BackupFixture::new();
    site.finalize();
    let file = site.back_up("a.strongroom-backup");
    let (recovery, other, words) = (site.recovery_key_path(), site.path("other"), site.path("words"));
    run_ok(&site.config, &["backup", "recovery-key", "generate", "--out", &other]);
    std::fs::write(&words, "no such words\n").expect("passphrase");
    let (directory, config) = cheap_config();
    for config in [&site.config, &config] {
        let restore = |file: &str, more: &[&str], expected_message: &str| {
            assert_fails(config, &[&["backup", "restore", file, "--force"], more].concat(), expected_message);
            assert_fails(config, &[&["backup", "verify", file], more].concat(), expected_message);
        };
        restore(&file, &["--recovery-key", &other], "the recovery key does not open this backup");
        restore(&file, &["--passphrase-file", &words], "the passphrase does not open this backup");
        restore(&file, &["--recovery-key", &words], "is not a recovery key");
        restore(&site.path("config.toml"), &["--recovery-key", &recovery], "not a Strongroom backup");
        restore(&site.path("nowhere"), &["--recovery-key", &recovery], "There is no backup");
        let bytes = std::fs::read(&file).expect("backup");
        let damaged = site.path("damaged");
        for (change, expected_message) in [
            (0, "not a Strongroom backup"),
            (19, "newer"),
            (30, "damaged"),
            (bytes.len() / 2, "damaged"),
            (bytes.len() - 1, "damaged"),
        ] {
            let mut wrong = bytes.clone();
            wrong[change] ^= 2;
            std::fs::write(&damaged, wrong).expect("file");
            restore(&damaged, &["--recovery-key", &recovery], expected_message);
        }
        for length in [10, 22, 200, bytes.len() / 2, bytes.len() - 1] {
            std::fs::write(&damaged, &bytes[..length]).expect("file");
            restore(
                &damaged,
                &["--recovery-key", &recovery],
                if length == 10 { "not a" } else { "truncated" },
            );
        }
    }
    assert!(!directory.path().join("token.db").exists(), "a failed restore left a token file");
    run_ok(&site.config, &["verify"]);
    run_ok(&site.config, &["backup", "restore", &file, "--recovery-key", &recovery]);
    // If the existing token is too damaged for a login, restoring over it fails with an explanation.
    let kept = std::fs::read(site.path("token.db")).expect("token");
    std::fs::write(site.path("token.db"), "damaged for good").expect("token");
    assert_fails(
        &site.config,
        &["backup", "restore", &file, "--recovery-key", &recovery],
        "move its files aside",
    );
    std::fs::write(site.path("token.db"), kept).expect("token");
    // A backup of a different token is rejected, even with `--force`.
    let foreign = BackupFixture::new();
    foreign.finalize();
    let foreign_backup = foreign.back_up("b.strongroom-backup");
    let recovery = foreign.recovery_key_path();
    assert_fails(
        &site.config,
        &["backup", "restore", &foreign_backup, "--force", "--recovery-key", &recovery],
        "never overwritten",
    );
}

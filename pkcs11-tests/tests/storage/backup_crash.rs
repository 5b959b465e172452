//! Injects SIGKILL, a torn write or a full disk at each file operation of a backup and of a restore. Afterwards every
//! file named like a backup is complete, the token is in its old or its new state, and the command can be rerun.
//!
//! The command runs under `c/steps.c`, which counts the file operations (steps) and injects the fault at the chosen
//! one.

use pkcs11_tests::cli::{self, RunCommand, combined_output};
use pkcs11_tests::formats::copy_files;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};

const CONFIG: &str = "[[slot]]\npath = \"token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";

/// Test fixture: the initial token directories that each run copies, and the path of the `LD_PRELOAD` fault injection
/// library.
struct CrashFixture {
    folder: tempfile::TempDir,
    preloaded: PathBuf,
}

fn build_cli_command(directory: &Path, words: &[&str]) -> Command {
    let mut command = cli::command(&directory.join("config.toml"), words);
    command.officer_password(pkcs11_tests::SO_PIN).env("STRONGROOM_PASSWORD", "user-1234");
    command.env("STRONGROOM_BACKUP_PASSPHRASE", "many long words");
    command
}

fn run_ok(directory: &Path, words: &[&str]) -> String {
    let ran = build_cli_command(directory, words).run();
    assert!(ran.status.success(), "{words:?}: {}", combined_output(&ran));
    combined_output(&ran)
}

impl CrashFixture {
    /// Creates two template directories. `token` holds a token with the user alice, a backup of that token, and the
    /// user bob, who was added after the backup. `nothing` holds only the backup.
    fn new() -> CrashFixture {
        let directory = tempfile::tempdir().expect("temporary directory");
        let preloaded = pkcs11_tests::steps::build_fault_injection_library(directory.path());
        let (token, nothing) = (directory.path().join("token"), directory.path().join("nothing"));
        for directory in [&token, &nothing] {
            std::fs::create_dir(directory).expect("create the directory");
            std::fs::write(directory.join("config.toml"), CONFIG).expect("configuration");
        }
        run_ok(&token, &["cluster", "activate"]);
        run_ok(&token, &["user", "create", "alice"]);
        let backup = token.join("a.strongroom-backup");
        run_ok(&token, &["backup", "create", "--out", backup.to_str().expect("path")]);
        run_ok(&token, &["user", "create", "bob"]);
        std::fs::copy(&backup, nothing.join("a.strongroom-backup")).expect("copy");
        CrashFixture { folder: directory, preloaded }
    }

    fn copy_template(&self, base: &str) -> tempfile::TempDir {
        let copy = tempfile::tempdir().expect("temporary directory");
        copy_files(&self.folder.path().join(base), copy.path());
        copy
    }
}

/// A backup or restore command to interrupt, the directory that it starts from, and a check of the resulting state.
struct CrashScenario {
    base: &'static str,
    words: fn(&Path) -> Vec<String>,
    /// Asserts that the directory is consistent after the fault, and returns whether the interrupted command took
    /// effect.
    check: fn(&Path, &str) -> bool,
}

fn to_owned_args(owned_args: &[&str]) -> Vec<String> {
    owned_args.iter().map(|word| (*word).to_owned()).collect()
}

fn list_user_names(directory: &Path) -> Vec<String> {
    let json: serde_json::Value =
        serde_json::from_str(&run_ok(directory, &["user", "list", "--json"])).expect("JSON");
    let user_names = json["data"]["users"].as_array().expect("users");
    let names = user_names.iter().map(|user| user["username"].as_str().expect("name").to_owned());
    // Skip `appliance`, the built-in account that represents the host; a restore does not replace it.
    names.filter(|name| name != "appliance").collect()
}

/// Asserts that every backup file verifies, and that only a killed process leaves a temporary file. Returns whether a
/// backup file exists.
fn check_backups(directory: &Path, what: &str) -> bool {
    run_ok(directory, &["verify"]);
    assert_eq!(list_user_names(directory), ["alice", "bob", "so"], "{what}");
    let Ok(entries) = std::fs::read_dir(directory.join("new")) else { return false };
    let names: Vec<_> = entries.map(|entry| entry.expect("entry").path()).collect();
    let is_backup = |path: &&PathBuf| path.extension().is_some_and(|e| e == "strongroom-backup");
    for backup in names.iter().filter(is_backup) {
        run_ok(directory, &["backup", "verify", backup.to_str().expect("path")]);
    }
    let temporary_files = names.iter().filter(|path| !is_backup(path)).count();
    assert!(temporary_files == 0 || what.contains("kill") || what.contains("torn"), "{what}: {names:?}");
    names.iter().any(|path| is_backup(&path))
}

/// Asserts that the token is intact, and returns whether it was restored. A restored token lacks the user bob, who was
/// created after the backup.
fn check_restored(directory: &Path, what: &str) -> bool {
    run_ok(directory, &["verify"]);
    run_ok(directory, &["audit", "verify"]);
    let users = list_user_names(directory);
    assert!(users == ["alice", "so"] || users == ["alice", "bob", "so"], "{what}: {users:?}");
    users.len() == 2
}

fn check_new_host(directory: &Path, what: &str) -> bool {
    directory.join("token.db").exists() && check_restored(directory, what)
}

const SCENARIOS: [CrashScenario; 3] = [
    CrashScenario {
        base: "token",
        words: |folder| {
            to_owned_args(&["backup", "create", "--folder", folder.join("new").to_str().expect("path")])
        },
        check: check_backups,
    },
    CrashScenario {
        base: "token",
        words: |folder| {
            let file = folder.join("a.strongroom-backup");
            to_owned_args(&["backup", "restore", "--force", file.to_str().expect("path")])
        },
        check: check_restored,
    },
    CrashScenario {
        base: "nothing",
        words: |folder| {
            to_owned_args(&["backup", "restore", folder.join("a.strongroom-backup").to_str().expect("path")])
        },
        check: check_new_host,
    },
];

fn run_with_fault_injection(
    fixture: &CrashFixture,
    scenario: &CrashScenario,
    directory: &Path,
    mode: &str,
    step: usize,
) -> (Output, Vec<String>) {
    let list = (scenario.words)(directory);
    let log = fixture
        .folder
        .path()
        .join(format!("{}.steps", directory.file_name().expect("name").to_string_lossy()));
    let mut command = build_cli_command(directory, &list.iter().map(String::as_str).collect::<Vec<_>>());
    command.env("LD_PRELOAD", &fixture.preloaded).env("STEPS_FOLDER", directory).env("STEPS_LOG", &log);
    command.env("STEPS_MODE", mode).env("STEPS_AT", step.to_string());
    let output = command.run();
    let steps = std::fs::read_to_string(&log).expect("steps").lines().map(str::to_owned).collect();
    let _ = std::fs::remove_file(&log);
    (output, steps)
}

fn inject_fault(
    fixture: &CrashFixture,
    scenario: &CrashScenario,
    mode: &str,
    step: usize,
    kind: &str,
) -> bool {
    let directory = fixture.copy_template(scenario.base);
    let path = directory.path();
    let (output, _) = run_with_fault_injection(fixture, scenario, path, mode, step);
    let what = format!("{:?} {mode} at step {step} ({kind})", (scenario.words)(Path::new("")));
    let took_effect = (scenario.check)(path, &what);
    if mode == "full" {
        let words = combined_output(&output);
        assert_eq!(output.status.success(), took_effect, "{what}: {words}");
        assert!(took_effect || words.contains("What to do: "), "{what}: {words}");
    } else {
        assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{what}: {}", combined_output(&output));
    }
    // Rerun the command without faults. Backup names have a resolution of one second, so remove the output directory
    // first.
    if !took_effect {
        let list = (scenario.words)(path);
        let _ = std::fs::remove_dir_all(path.join("new"));
        run_ok(path, &list.iter().map(String::as_str).collect::<Vec<_>>());
        assert!((scenario.check)(path, "again"), "{what}, again");
    }
    took_effect
}

#[test]
fn backup_and_restore_survive_fault_at_every_step() {
    let fixture = CrashFixture::new();
    let mut faults = Vec::new();
    for scenario in &SCENARIOS {
        let whole = fixture.copy_template(scenario.base);
        assert!(!(scenario.check)(whole.path(), "before"));
        let (output, steps) = run_with_fault_injection(&fixture, scenario, whole.path(), "count", 0);
        assert!(output.status.success(), "{}", combined_output(&output));
        assert!((scenario.check)(whole.path(), "whole"), "{}", combined_output(&output));
        for (at, step) in steps.iter().enumerate() {
            faults.push((scenario, "kill", at + 1, step.clone()));
            if step.starts_with("write") {
                faults.push((scenario, "torn", at + 1, step.clone()));
            }
            if ["write", "make", "link", "folder", "rename"].iter().any(|wants| step.starts_with(wants)) {
                faults.push((scenario, "full", at + 1, step.clone()));
            }
        }
    }
    assert!(faults.len() > 100, "only {} faults to inject", faults.len());
    let faults = pkcs11_tests::steps::select_faults(faults);
    let (next, before, after) = (AtomicUsize::new(0), AtomicUsize::new(0), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while let Some((scenario, mode, step, kind)) =
                    faults.get(next.fetch_add(1, Ordering::Relaxed))
                {
                    let took_effect = inject_fault(&fixture, scenario, mode, *step, kind);
                    if took_effect { &after } else { &before }.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert!(before.into_inner() > 15 && after.into_inner() > 1);
}

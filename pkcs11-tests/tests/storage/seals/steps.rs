//! Fault injection for rotating a seal (the secret that unlocks a token file): a kill, a torn write or a full disk at
//! each file system operation.

use super::MODULE_LOCK;
use super::fixture::SealFixture;
use pkcs11_tests::cli::{RunCommand, stdout_of_success};
use pkcs11_tests::steps;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Runs `strongroom` with the fault injection library `c/steps.c` preloaded.
fn run_with_fault_injection(
    fixture: &SealFixture,
    steps: &Path,
    words: &[&str],
    mode: &str,
    step: usize,
) -> Output {
    let mut command = fixture.command(&fixture.config, words);
    command.env("LD_PRELOAD", steps).env("STEPS_FOLDER", fixture.directory.path());
    command.env("STEPS_MODE", mode).env("STEPS_AT", step.to_string());
    command.env("STEPS_LOG", fixture.directory.path().with_extension("steps"));
    command.run()
}

fn take_step_log(fixture: &SealFixture) -> Vec<String> {
    let path = fixture.directory.path().with_extension("steps");
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let _ = std::fs::remove_file(path);
    text.lines().map(str::to_owned).collect()
}

/// Runs a `seal rotate` command with the fault `mode` injected at I/O call number `step`. Then checks that the token
/// still opens, and that the next rotation leaves exactly one seal (unlock secret).
fn check_recovery_from_fault(
    base: &SealFixture,
    steps: &Path,
    words: &[&str],
    mode: &str,
    step: usize,
    name: &str,
) {
    let fixture = base.copy();
    let output = run_with_fault_injection(&fixture, steps, words, mode, step);
    let _ = take_step_log(&fixture);
    let what =
        format!("{words:?} {mode} at step {step}, {name}: {}", String::from_utf8_lossy(&output.stderr));
    if mode != "full" {
        assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{what}");
    }
    let verify = fixture.command(&fixture.config, &["verify"]).run();
    assert!(verify.status.success(), "{what}: {}", String::from_utf8_lossy(&verify.stderr));
    let states = fixture.list_seal_states(&fixture.config);
    let used = states.iter().filter(|(_, state)| state == "in use").count();
    let left = states.iter().filter(|(_, state)| state == "left over").count();
    assert!(used == 1 && used + left == states.len() && left <= 1, "{what}: {states:?}");
    let again = fixture.command(&fixture.config, &["seal", "rotate"]).run();
    assert!(again.status.success(), "{what}: {}", String::from_utf8_lossy(&again.stderr));
    let after = fixture.list_seal_states(&fixture.config);
    assert!(after.len() == 1 && after[0].1 == "in use", "{what}: {after:?}");
}

/// Runs a command repeatedly, each time with a fault at one of the I/O calls that `steps::select_faults` chooses.
/// Returns the number of faults injected. Skips the officer's login, which `crash_consistency` covers.
fn inject_faults(seal: &str, words: &[&str], modes: &[&str]) -> usize {
    let base = SealFixture::new(seal);
    std::fs::write(base.path("new-words"), "battery staple\n").expect("passphrase");
    let directory = tempfile::tempdir().expect("temporary directory");
    let steps = steps::build_fault_injection_library(directory.path());
    let whole = base.copy();
    let output = run_with_fault_injection(&whole, &steps, words, "count", 0);
    stdout_of_success(&output);
    let names = take_step_log(&whole);
    for wanted in ["rename ", "sync ", "write token.db-wal", "cut "] {
        assert!(names.iter().any(|name| name.starts_with(wanted)), "no {wanted:?} in {names:?}");
    }
    let begin = names.iter().position(|name| name.contains("draft")).expect("a draft") + 1;
    let wanted = |mode: &str, name: &str| match mode {
        // With a passphrase, skip the write calls: each run is slow, and the key file test covers the same writes.
        "kill" if seal.starts_with("passphrase") => !name.starts_with("write"),
        "torn" => name.starts_with("write"),
        "full" => ["write", "make", "rename"].iter().any(|word| name.starts_with(word)),
        _ => true,
    };
    let all = modes.iter().flat_map(|mode| (begin..=names.len()).map(move |step| (*mode, step)));
    let faults = steps::select_faults(all.filter(|(mode, step)| wanted(mode, &names[step - 1])));
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while let Some((mode, step)) = faults.get(next.fetch_add(1, Ordering::Relaxed)) {
                    check_recovery_from_fault(&base, &steps, words, mode, *step, &names[step - 1]);
                }
            });
        }
    });
    faults.len()
}

#[test]
fn key_file_rotation_survives_a_fault_at_every_step() {
    let _guard = MODULE_LOCK.lock();
    let fault_count =
        inject_faults("key_file = \"token.seal\"", &["seal", "rotate"], &["kill", "torn", "full"]);
    assert!(fault_count > 15, "only {fault_count} faults were injected");
}

#[test]
fn passphrase_rotation_survives_a_kill_at_every_step() {
    let _guard = MODULE_LOCK.lock();
    let words = ["seal", "rotate", "--new-passphrase-file", "new-words"];
    let fault_count = inject_faults("passphrase_file = \"words\"", &words, &["kill"]);
    assert!(fault_count > 4, "only {fault_count} faults were injected");
}

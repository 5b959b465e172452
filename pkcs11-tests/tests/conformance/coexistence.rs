//! Tests that the module coexists with other code in a process: loaded twice, next to another PKCS#11 module, next to
//! the application's own OpenSSL and SQLite, and during process exit. Each scenario is a C program that runs as a
//! separate process.

use pkcs11_tests::{cheap_config, compile_c_program, module_path, set_up_softhsm2};
use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Output};

fn run_successfully(command: &mut Command) -> Output {
    let ran = command.output().expect("run");
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "{:?}: {stderr}", ran.status);
    ran
}

/// Runs a scenario of the C test program `coexist.c`, with two token configurations. Returns the program's standard
/// error.
fn run_coexistence_scenario(scenario: &str, arguments: &[&OsStr], directory: &Path) -> String {
    for name in ["a", "b"] {
        let text =
            format!("[[slot]]\nid = 0\npath = \"{name}.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n");
        std::fs::write(directory.join(name).with_extension("toml"), text).expect("configuration");
    }
    let mut command = Command::new(compile_c_program("coexist", directory));
    command.arg(scenario).arg(module_path()).arg(directory).args(arguments);
    let ran = run_successfully(command.env("SOFTHSM2_CONF", directory.join("softhsm2.conf")));
    assert_eq!(ran.stdout, b"all well\n");
    String::from_utf8_lossy(&ran.stderr).into_owned()
}

fn create_temp_directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("temporary directory")
}

#[test]
fn loading_same_file_twice_yields_one_instance() {
    run_coexistence_scenario("same-file", &[], create_temp_directory().path());
}

#[test]
fn two_copies_never_share_a_token() {
    let directory = create_temp_directory();
    let copy = directory.path().join("other-name.so");
    std::fs::copy(module_path(), &copy).expect("a copy of the module");
    let stderr = run_coexistence_scenario("two-copies", &[copy.as_os_str()], directory.path());
    let output = "a.db: open in another copy of Strongroom in this process; two copies would corrupt it, so load only one";
    assert_eq!(stderr.matches(output).count(), 1, "{stderr}");
}

#[test]
fn module_works_with_rtld_local_deepbind_and_global() {
    for flag in ["local", "deepbind", "global"] {
        run_coexistence_scenario("loading", &[OsStr::new(flag)], create_temp_directory().path());
    }
}

#[test]
fn calls_interleave_with_softhsm() {
    let directory = create_temp_directory();
    run_coexistence_scenario("softhsm", &[set_up_softhsm2(directory.path()).as_os_str()], directory.path());
}

#[test]
fn application_libcrypto_and_sqlite_are_unaffected() {
    run_coexistence_scenario(
        "host-libraries",
        &["libcrypto.so.3", "libsqlite3.so.0"].map(OsStr::new),
        create_temp_directory().path(),
    );
}

/// The module imports symbols only from the C runtime, so it cannot call a libcrypto or SQLite that the application has
/// loaded.
#[test]
fn nothing_is_imported_but_the_c_library() {
    let ran = run_successfully(Command::new("nm").args(["-D", "--undefined-only"]).arg(module_path()));
    let text = String::from_utf8_lossy(&ran.stdout).into_owned();
    let foreign = |line: &&str| !line.contains("GLIBC_") && !line.contains("GCC_") && line.contains(" U ");
    let foreign: Vec<_> = text.lines().filter(foreign).collect();
    assert!(text.lines().count() > 50 && foreign.is_empty(), "{foreign:?}");
}

/// Runs an exit scenario of `exits.c`, with open sessions and a logged-in user.
fn run_exit_scenario(scenario: &str) {
    let (directory, config) = cheap_config();
    let program = compile_c_program("exits", directory.path());
    run_successfully(Command::new(program).arg(scenario).arg(module_path()).env("STRONGROOM_CONFIG", config));
}

#[test]
fn exit_without_finalize_does_not_crash() {
    run_exit_scenario("plain");
    run_exit_scenario("quick-exit");
}

#[test]
fn dlclose_with_open_sessions_does_not_crash() {
    run_exit_scenario("dlclose");
}

#[test]
fn atexit_handlers_call_the_module() {
    run_exit_scenario("finalize-at-exit");
}

#[test]
fn calls_from_threads_during_exit_do_not_crash() {
    for _ in 0..5 {
        run_exit_scenario("busy-threads");
    }
    run_exit_scenario("main-thread-gone");
}

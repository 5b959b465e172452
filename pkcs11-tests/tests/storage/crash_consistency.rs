//! Crash consistency tests: injects `kill -9` and a full disk at each I/O step of each kind of write. The token must
//! end up in either the old or the new state, never in between, and lose nothing else.
//!
//! The operation runs in a child process (`role_work`) with `c/steps.c` preloaded, which counts the I/O steps and
//! injects the fault at the chosen one. A second process (`role_tell`) then reports the token's state.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::formats::previous_release;
use pkcs11_tests::keys::{P256, bytes, no, number, template, yes};
use pkcs11_tests::role;
use pkcs11_tests::steps::{self, arm, disarm};
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, cheap_config, check, module_path};
use std::fmt::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicUsize, Ordering};

const NEW_PIN: &[u8] = b"new-pin-5678";

/// A write operation that the test interrupts with a fault.
struct Operation {
    name: &'static str,
    /// The prepared directory that the operation starts from.
    base: InitialState,
    run: fn(&Module, CK_SESSION_HANDLE) -> Result<()>,
}

#[derive(Clone, Copy, PartialEq)]
enum InitialState {
    Uninitialized,
    /// A token that has only its officer.
    Officer,
    /// A token with a logged-in user, a data object and a key.
    User,
    /// A token with an officer, a user, a data object and a key. No user is logged in.
    LoggedOut,
}

const OPERATIONS: [Operation; 11] = [
    Operation {
        name: "first C_InitToken",
        base: InitialState::Uninitialized,
        run: |m, _| m.init_token(SO_PIN),
    },
    Operation { name: "C_InitToken again", base: InitialState::LoggedOut, run: |m, _| m.init_token(SO_PIN) },
    Operation { name: "C_InitPIN", base: InitialState::Officer, run: |m, s| m.init_pin(s, PIN) },
    Operation { name: "C_SetPIN", base: InitialState::User, run: |m, s| m.set_pin(s, PIN, NEW_PIN) },
    Operation { name: "a wrong PIN", base: InitialState::LoggedOut, run: login_with_wrong_pin },
    Operation {
        name: "C_CreateObject",
        base: InitialState::User,
        run: |m, s| m.create(s, &data_object_template(b"second", 20_000)).map(drop),
    },
    Operation { name: "C_GenerateKeyPair", base: InitialState::User, run: generate_key_pair },
    Operation { name: "C_SetAttributeValue", base: InitialState::User, run: modify_data_object },
    Operation { name: "C_CopyObject", base: InitialState::User, run: copy_data_object },
    Operation {
        name: "C_DestroyObject",
        base: InitialState::User,
        run: |m, s| m.destroy(s, find_data_object(m, s)?),
    },
    Operation {
        name: "C_Finalize",
        base: InitialState::User,
        run: |m, _| check(call!(m, C_Finalize, null_mut())),
    },
];

fn data_object_template(label: &[u8], length: usize) -> Vec<pkcs11_tests::keys::Attribute> {
    vec![
        number(CKA_CLASS, CKO_DATA),
        yes(CKA_TOKEN),
        yes(CKA_PRIVATE),
        bytes(CKA_LABEL, label),
        bytes(CKA_VALUE, &vec![b'v'; length]),
    ]
}

fn find_data_object(module: &Module, session: CK_SESSION_HANDLE) -> Result<CK_OBJECT_HANDLE> {
    Ok(module.find(session, &[bytes(CKA_LABEL, b"first")])?[0])
}

fn login_with_wrong_pin(module: &Module, session: CK_SESSION_HANDLE) -> Result<()> {
    match module.login(session, CKU_USER, b"not-the-pin") {
        Err(CKR_PIN_INCORRECT) => Ok(()),
        other => other,
    }
}

fn generate_key_pair(module: &Module, session: CK_SESSION_HANDLE) -> Result<()> {
    let both = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"pair")];
    let public = [&both[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
    module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &both).map(drop)
}

fn modify_data_object(module: &Module, session: CK_SESSION_HANDLE) -> Result<()> {
    let changes = [bytes(CKA_LABEL, b"changed"), bytes(CKA_VALUE, &[b'w'; 9000])];
    let (mut list, object) = (template(&changes), find_data_object(module, session)?);
    check(call!(module, C_SetAttributeValue, session, object, list.as_mut_ptr(), 2))
}

fn copy_data_object(module: &Module, session: CK_SESSION_HANDLE) -> Result<()> {
    let changes = [bytes(CKA_LABEL, b"twin")];
    let (mut list, object, mut copied) = (template(&changes), find_data_object(module, session)?, 0);
    check(call!(module, C_CopyObject, session, object, list.as_mut_ptr(), 1, &mut copied))
}

/// Runs as a child process: performs the operation named by the environment variable `WORK`, with the fault `MODE`
/// injected at I/O call number `STEP`. Prints `result CODE STEPS`.
///
/// In mode `again`, the disk is full only temporarily. The operation is then retried, and its code is printed as `again
/// CODE`.
#[test]
#[ignore = "a role of the tests below"]
fn role_work() {
    let named = std::env::var("WORK").expect("WORK");
    let operation = OPERATIONS.iter().find(|operation| operation.name == named).expect("a known operation");
    let mode = std::env::var("MODE").expect("MODE");
    let step = std::env::var("STEP").expect("STEP").parse().expect("a number");
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let open = |user, pin| {
        let session = module.session(RW).expect("session");
        module.login(session, user, pin).expect("login");
        session
    };
    let session = match operation.base {
        InitialState::Uninitialized => 0,
        InitialState::Officer => open(CKU_SO, SO_PIN),
        InitialState::User => open(CKU_USER, PIN),
        InitialState::LoggedOut if operation.name.starts_with("C_InitToken") => 0,
        InitialState::LoggedOut => module.session(RW).expect("session"),
    };
    // Leaves pages in SQLite's WAL for C_Finalize to checkpoint.
    if operation.name == "C_Finalize" {
        module.create(session, &data_object_template(b"late", 9000)).expect("note");
    }
    arm(mode.replace("again", "full").as_str(), step);
    let code = (operation.run)(&module, session).err().unwrap_or(CKR_OK);
    println!("result {code:#x} {}", disarm());
    if mode == "again" && code != CKR_OK {
        println!("again {:#x} 0", (operation.run)(&module, session).err().unwrap_or(CKR_OK));
    }
}

/// Runs as a child process: prints the token's flags, login results and objects in a canonical form, so that two states
/// can be compared as text.
#[test]
#[ignore = "a role of the tests below"]
fn role_tell() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(module, C_GetTokenInfo, 0, &mut info), CKR_OK);
    let counts = CKF_USER_PIN_COUNT_LOW | CKF_SO_PIN_COUNT_LOW;
    println!("seen flags {:x}\nseen count {:x}", info.flags & !counts, info.flags & counts);
    if info.flags & CKF_TOKEN_INITIALIZED == 0 {
        return;
    }
    let session = module.session(RW).expect("session");
    let user = [PIN, NEW_PIN].map(|pin| module.login(session, CKU_USER, pin));
    println!("seen user {user:x?}");
    for line in describe_objects(&module, session) {
        println!("seen {line}");
    }
    let _ = call!(module, C_Logout, session);
    println!("seen officer {:x?}", module.login(session, CKU_SO, SO_PIN));
}

/// Returns one line for each object except the profile objects, sorted. Also checks that a search by label finds each
/// object.
fn describe_objects(module: &Module, session: CK_SESSION_HANDLE) -> Vec<String> {
    let mut lines = Vec::new();
    for object in module.find(session, &[]).expect("find") {
        let read = |kind| module.attribute(session, object, kind);
        let class = CK_ULONG::from_ne_bytes(read(CKA_CLASS).expect("class").try_into().expect("a number"));
        if class == CKO_PROFILE {
            continue;
        }
        let label = read(CKA_LABEL).expect("label");
        let found =
            module.find(session, &[number(CKA_CLASS, class), bytes(CKA_LABEL, &label)]).expect("find");
        assert!(found.contains(&object), "a search by label should find the object");
        let mut line = format!("object {class} {}", String::from_utf8_lossy(&label));
        match read(CKA_VALUE) {
            Ok(value) => write!(line, " {} bytes of {:?}", value.len(), value.first()).expect("text"),
            Err(code) => write!(line, " {code:#x}").expect("text"),
        }
        if class == CKO_PRIVATE_KEY {
            let mut mechanism =
                CK_MECHANISM { mechanism: CKM_ECDSA, pParameter: null_mut(), ulParameterLen: 0 };
            assert_eq!(
                call!(module, C_SignInit, session, &mut mechanism, object),
                CKR_OK,
                "the private key should be usable"
            );
        }
        lines.push(line);
    }
    lines.sort();
    lines
}

/// Test fixture: the `LD_PRELOAD` fault injection library, and the token directories that each run starts from.
struct CrashFixture {
    directory: tempfile::TempDir,
    preloaded: PathBuf,
    /// The module that meets the fault.
    worker: PathBuf,
    /// The module that reads the token afterwards. If it is another build, it also writes the token beforehand.
    reader: PathBuf,
}

impl CrashFixture {
    fn new(worker: PathBuf, reader: PathBuf) -> CrashFixture {
        let directory = tempfile::tempdir().expect("temporary directory");
        let preloaded = steps::build_fault_injection_library(directory.path());
        let fixture = CrashFixture { directory, preloaded, worker, reader };
        fixture.create_initial_states();
        fixture
    }

    /// Creates a directory for each initial state, using the module itself.
    fn create_initial_states(&self) {
        let module = Module::load();
        for base in [InitialState::Uninitialized, InitialState::Officer, InitialState::User] {
            let (directory, config) = cheap_config();
            let text = std::fs::read_to_string(&config).expect("configuration");
            std::fs::write(&config, format!("log = \"stderr\"\n{text}")).expect("configuration");
            if base != InitialState::Uninitialized {
                module.initialize(&config).expect("C_Initialize");
                module.init_token(SO_PIN).expect("C_InitToken");
            }
            if base == InitialState::User {
                let session = module.session(RW).expect("session");
                module.login(session, CKU_SO, SO_PIN).expect("SO login");
                module.init_pin(session, PIN).expect("C_InitPIN");
                check(call!(module, C_Logout, session)).expect("logout");
                module.login(session, CKU_USER, PIN).expect("login");
                module.create(session, &data_object_template(b"first", 3000)).expect("note");
                let key =
                    [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), no(CKA_SENSITIVE), bytes(CKA_LABEL, b"key")];
                module.generate(session, CKM_AES_KEY_GEN, &key).expect("key");
            }
            if base != InitialState::Uninitialized {
                assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
            }
            copy_directory(directory.path(), &self.base(base));
        }
    }

    fn base(&self, base: InitialState) -> PathBuf {
        self.directory.path().join(match base {
            InitialState::Uninitialized => "nothing",
            InitialState::Officer => "officer",
            InitialState::User | InitialState::LoggedOut => "user",
        })
    }

    /// Returns a fresh copy of the directory of an initial state.
    fn fresh_copy(&self, base: InitialState) -> tempfile::TempDir {
        let copy = tempfile::tempdir().expect("temporary directory");
        copy_directory(&self.base(base), copy.path());
        if self.reader != self.worker {
            // It logs in, and exits without C_Finalize.
            self.child_command("role_tell", &self.reader, copy.path()).expect_success();
        }
        copy
    }

    fn child_command(&self, child_command: &str, module: &Path, directory: &Path) -> Command {
        let mut command = role::command(child_command);
        command.env("STRONGROOM_CONFIG", directory.join("config.toml")).env("STRONGROOM_MODULE", module);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs the operation in a child process, injecting the fault `mode` at I/O call number `step`. Returns its return
    /// codes, its I/O call count, and whether it was killed.
    fn work(&self, work: &Operation, directory: &Path, mode: &str, step: usize) -> ChildOutcome {
        let mut command = self.child_command("role_work", &self.worker, directory);
        command.env("LD_PRELOAD", &self.preloaded).env("STEPS_FOLDER", directory);
        command.env(
            "STEPS_LOG",
            directory
                .join("../")
                .join(format!("{}.steps", directory.file_name().expect("name").to_string_lossy())),
        );
        command.env("WORK", work.name).env("MODE", mode).env("STEP", step.to_string());
        let output = command.output().expect("run");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = |word: &str| {
            let at = text.find(word)?;
            let mut parts = text[at + word.len()..].split_whitespace();
            let code = parts.next().expect("a code").trim_start_matches("0x");
            let code = CK_RV::from_str_radix(code, 16).expect("a code");
            Some((code, parts.next().expect("steps").parse::<usize>().expect("a number")))
        };
        let killed = output.status.signal() == Some(libc::SIGKILL);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(killed || output.status.success(), "{} {mode} {step}: {stderr} {text}", work.name);
        ChildOutcome {
            stderr: stderr.into_owned(),
            killed,
            result: line("result "),
            again: line("again ").map(|(code, _)| code),
        }
    }

    /// Returns the token's observable state, and checks that `strongroom verify` passes. A login attempt is counted as
    /// failed before the PIN is checked, so a killed login may raise the failure count. The count is therefore omitted,
    /// unless the operation under test is a login with a wrong PIN.
    fn read_state(&self, operation: &Operation, directory: &Path, what: &str) -> String {
        let output = self.child_command("role_tell", &self.reader, directory).output().expect("run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{what}: {stderr} {}", String::from_utf8_lossy(&output.stdout));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let report = |line: &&str| !line.starts_with("seen count") || operation.name == "a wrong PIN";
        let lines = text.lines().filter_map(|line| Some(&line[line.find("seen ")?..]));
        let seen = lines.filter(report).collect::<Vec<_>>().join("\n");
        if directory.join("token.db").exists() {
            let config = directory.join("config.toml");
            let verify = cli::command(&config, &["verify"]).run();
            assert!(verify.status.success(), "{what}: {}", String::from_utf8_lossy(&verify.stdout));
        }
        seen
    }
}

struct ChildOutcome {
    /// The child process's standard error, which holds the module's log.
    stderr: String,
    killed: bool,
    /// The return code and the number of I/O steps, or `None` if the process was killed first.
    result: Option<(CK_RV, usize)>,
    again: Option<CK_RV>,
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("create the directory");
    for entry in std::fs::read_dir(from).expect("read the directory") {
        let entry = entry.expect("entry");
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("copy");
    }
}

/// Reads and deletes the fault injection library's log. Returns each I/O call with the file that it affected.
fn take_step_log(directory: &Path) -> Vec<(String, String)> {
    let name = format!("{}.steps", directory.file_name().expect("name").to_string_lossy());
    let path = directory.parent().expect("parent").join(name);
    let text = std::fs::read_to_string(&path).expect("steps");
    std::fs::remove_file(path).expect("remove");
    let pair = |line: &str| line.split_once(' ').map(|(what, file)| (what.to_owned(), file.to_owned()));
    text.lines().filter_map(pair).collect()
}

/// Checks that every write is synced before the call returns CKR_OK, since the power may fail at any later moment. (The
/// WAL index, `-shm`, is rebuilt after a power loss and is never synced.)
fn assert_durable(steps: &[(String, String)], directory: &str, what: &str) {
    let mut unsynced: Vec<&str> = Vec::new();
    for (step, file) in steps {
        if step == "write" && !file.ends_with("-shm") {
            unsynced.push(file);
        } else if step == "link" {
            // A new hard link is durable only once its directory is synced, so the directory must appear in a later
            // `sync` entry.
            unsynced.push(directory);
        } else if matches!(step.as_str(), "sync" | "remove") {
            unsynced.retain(|written| written != file);
        }
    }
    assert!(unsynced.is_empty(), "{what}: written and not synced: {unsynced:?} of {steps:?}");
}

/// Injects each kind of fault at the steps of one operation. Counts how often the token ends in the old state, and how
/// often in the new one.
fn inject_faults(fixture: &CrashFixture, operation: &Operation, outcomes: &[AtomicUsize; 2]) {
    let whole = fixture.fresh_copy(operation.base);
    let before = fixture.read_state(operation, whole.path(), operation.name);
    drop(whole);
    let whole = fixture.fresh_copy(operation.base);
    let (code, count) = fixture.work(operation, whole.path(), "count", 0).result.expect("a result");
    assert_eq!(code, CKR_OK, "{}", operation.name);
    let name = whole.path().file_name().expect("name").to_string_lossy();
    let taken = take_step_log(whole.path());
    assert_durable(&taken, &name, operation.name);
    let after = fixture.read_state(operation, whole.path(), operation.name);
    // C_Finalize only cleans up, so the observable state does not change.
    let before = if operation.name == "C_Finalize" { after.clone() } else { before };
    assert!(count > 1, "{}: {count} steps", operation.name);
    assert_eq!(before == after, operation.name == "C_Finalize", "{}", operation.name);
    for mode in ["kill", "torn", "full", "again"] {
        // Inject torn writes only at write calls, and a full disk only at calls that need disk space.
        let differs = |step: &usize| match (mode, taken[step - 1].0.as_str()) {
            ("kill", _) | ("torn", "write") => true,
            ("full" | "again", step) => matches!(step, "write" | "make" | "link" | "folder"),
            _ => false,
        };
        for step in steps::select_faults((1..=count).filter(differs)) {
            let what = format!("{} {mode} at step {step} of {count}", operation.name);
            let directory = fixture.fresh_copy(operation.base);
            let outcome = fixture.work(operation, directory.path(), mode, step);
            let _ = take_step_log(directory.path());
            let what = format!("{what}, {:?}", taken[step - 1]);
            let seen = fixture.read_state(operation, directory.path(), &what);
            let expected_after = match (mode, outcome.result) {
                ("full" | "again", Some((CKR_OK, _))) => true,
                ("full" | "again", Some((code, _))) => {
                    // Without disk space for the WAL and its index, the file opens read-only, and SQLite does not
                    // always report the cause.
                    let (step, file) = &taken[step - 1];
                    let cause_unreported =
                        file.ends_with("-shm") || (step == "make" && file.ends_with("-wal"));
                    let codes = [CKR_DEVICE_MEMORY, CKR_DEVICE_ERROR, CKR_TOKEN_WRITE_PROTECTED];
                    let fine = codes[..if cause_unreported { 3 } else { 1 }].contains(&code);
                    assert!(fine, "{what}: {code:#x}: {}", outcome.stderr);
                    let again = (mode == "again").then_some(CKR_OK);
                    assert_eq!(outcome.again, again, "{what}: the retry with free disk space");
                    mode == "again"
                }
                _ => {
                    assert!(outcome.killed, "{what}: {:?}", outcome.result);
                    seen == after
                }
            };
            assert_eq!(seen, if expected_after { &*after } else { &*before }, "{what}");
            outcomes[usize::from(expected_after)].fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[test]
fn writes_are_atomic_under_a_fault_at_any_step() {
    inject_faults_into_each_operation(&CrashFixture::new(module_path(), module_path()));
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn writes_are_atomic_in_turns_with_an_older_build() {
    let older = previous_release().join("libstrongroom.so");
    inject_faults_into_each_operation(&CrashFixture::new(module_path(), older.clone()));
    inject_faults_into_each_operation(&CrashFixture::new(older, module_path()));
}

fn inject_faults_into_each_operation(fixture: &CrashFixture) {
    let (next, outcomes) = (AtomicUsize::new(0), [const { AtomicUsize::new(0) }; 2]);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Some(work) = OPERATIONS.get(next.fetch_add(1, Ordering::Relaxed)) {
                    inject_faults(fixture, work, &outcomes);
                }
            });
        }
    });
    let [before, after] = outcomes.map(AtomicUsize::into_inner);
    assert!(before > 25 && after > 25, "too few outcomes: old state {before} times, new state {after} times");
}

//! Multi-process tests: a C program that forks, two writers on one token file, and writers killed with SIGKILL at
//! varying moments.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::role;
use pkcs11_tests::{Module, call, cheap_config, compile_c_program, module_path};
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::ptr::null_mut;

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[test]
fn c_application_can_fork_wait_and_exit() {
    let (directory, config) = cheap_config();
    let program = compile_c_program("processes", directory.path());
    let ran =
        Command::new(program).arg(module_path()).env("STRONGROOM_CONFIG", config).output().expect("run");
    let words = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success() && ran.stdout == b"all well\n", "{:?}: {words}", ran.status);
}

#[test]
fn headers_compile_as_cplusplus() {
    let (directory, _) = cheap_config();
    let source = directory.path().join("header.cc");
    let text = "#include \"pkcs11.h\"\n#include \"strongroom.h\"\nstatic_assert(sizeof(CK_FUNCTION_LIST_3_2) == 840, \"3.2\");\nint main() { return 0; }\n";
    std::fs::write(&source, text).expect("source");
    let built = Command::new("c++")
        .args(["-Wall", "-Werror", "-fsyntax-only", "-I"])
        .arg(repository_root().join("include"))
        .arg(&source)
        .status()
        .expect("a C++ compiler");
    assert!(built.success());
}

/// Builds a command that runs this test binary as a child process, executing only the ignored test `role`.
fn child_command(role: &str, config: &Path) -> Command {
    let mut command = role::command(role);
    command.env("STRONGROOM_CONFIG", config).stdout(Stdio::piped()).stderr(Stdio::null());
    command
}

fn initialize_token(module: &Module, config: &Path) {
    module.initialize(config).expect("C_Initialize");
    module.create_token();
}

fn generate_token_key(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> CK_OBJECT_HANDLE {
    let key = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
    module.generate(session, CKM_AES_KEY_GEN, &key).expect("token key")
}

/// Child process: generates keys (endlessly, unless `ROUNDS` is set) and destroys every third. Prints each key's label
/// after it is created or destroyed.
#[test]
#[ignore = "a role of the tests below"]
fn role_writer() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.user();
    let name = std::process::id();
    let rounds = std::env::var("ROUNDS").map_or(usize::MAX, |rounds| rounds.parse().expect("a number"));
    for round in 0..rounds {
        let label = format!("key {name} {round}");
        let key = generate_token_key(&module, session, &label);
        println!("made {label}");
        if round % 3 == 2 {
            module.destroy(session, key).expect("destroy");
            println!("gone {label}");
        }
    }
}

/// Parses a writer process's output into one (exists, label) pair per key, using the last event reported for that key.
fn parse_key_states(output: &str) -> Vec<(bool, String)> {
    let mut words: Vec<(bool, String)> = Vec::new();
    for line in output.lines() {
        let Some((offset, made)) =
            line.find("made key").map(|p| (p, true)).or(line.find("gone key").map(|p| (p, false)))
        else {
            continue;
        };
        let label = line[offset + 5..].to_owned();
        words.retain(|(_, known)| *known != label);
        words.push((made, label));
    }
    words
}

fn verify_token_file(config: &Path) {
    cli::command(config, &["verify"]).expect_success();
}

#[test]
fn two_writers_and_a_reader_share_the_file() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    initialize_token(&module, &config);
    let session = module.user();
    let writers: Vec<_> = (0..2)
        .map(|_| child_command("role_writer", &config).env("ROUNDS", "30").spawn().expect("writer"))
        .collect();
    let mut made = Vec::new();
    for writer in writers {
        let output = writer.wait_with_output().expect("writer");
        assert!(output.status.success());
        made.extend(parse_key_states(&String::from_utf8_lossy(&output.stdout)));
    }
    assert_eq!(made.len(), 60);
    for (exists, label) in &made {
        let found = module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("find");
        assert_eq!(found.len(), usize::from(*exists), "{label}");
    }
    // A key that another process destroys becomes invalid in this process within 100 ms.
    let key = generate_token_key(&module, session, "shared");
    let mut mechanism = CK_MECHANISM { mechanism: CKM_AES_ECB, pParameter: null_mut(), ulParameterLen: 0 };
    assert_eq!(call!(module, C_EncryptInit, session, &mut mechanism, key), CKR_OK);
    assert_eq!(call!(module, C_SessionCancel, session, CKF_ENCRYPT), CKR_OK);
    let destroyer = child_command("role_destroyer", &config).status().expect("destroyer");
    assert!(destroyer.success());
    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(call!(module, C_EncryptInit, session, &mut mechanism, key), CKR_KEY_HANDLE_INVALID);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    verify_token_file(&config);
    check_durability_after_sigkill(&module);
}

#[test]
#[ignore = "a role of the test above"]
fn role_destroyer() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.user();
    let found = module.find(session, &[bytes(CKA_LABEL, b"shared")]).expect("find");
    module.destroy(session, found[0]).expect("destroy");
}

/// Kills writers with SIGKILL at varying moments, then checks that every change they reported is durable and none is
/// partially applied.
fn check_durability_after_sigkill(module: &Module) {
    let (_directory, config) = cheap_config();
    initialize_token(module, &config);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let mut reported: Vec<(bool, String)> = Vec::new();
    for moment in 0..25u64 {
        let mut writer = child_command("role_writer", &config).spawn().expect("writer");
        let mut words = BufReader::new(writer.stdout.take().expect("stdout"));
        let mut output = String::new();
        while !output.contains("made key") {
            assert_ne!(words.read_line(&mut output).expect("a line"), 0, "the writer ended: {output}");
        }
        std::thread::sleep(std::time::Duration::from_micros(moment * 7_919));
        writer.kill().expect("kill");
        words.read_to_string(&mut output).expect("the remaining output");
        writer.wait().expect("wait for the process to exit");
        reported.extend(parse_key_states(&output));
    }
    verify_token_file(&config);
    module.initialize(&config).expect("C_Initialize");
    let session = module.user();
    for (position, (exists, label)) in reported.iter().enumerate() {
        let found = module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("find").len();
        // A killed writer may have destroyed its last key without reporting it.
        let last = reported
            .get(position + 1)
            .is_none_or(|(_, next)| next.split(' ').nth(1) != label.split(' ').nth(1));
        assert!(found == usize::from(*exists) || (last && *exists && found == 0), "{label}: {found}");
    }
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}

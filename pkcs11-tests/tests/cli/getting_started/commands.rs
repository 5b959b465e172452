//! Tests the output files, prompts, listings and password files of the most common commands.

use super::run_shell;
use pkcs11_tests::cli::combined_output;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Runs a shell command line, asserts that it succeeds, and returns its output.
fn expect_success(home: &Path, line: &str) -> String {
    let ran = run_shell(home, line);
    assert!(ran.status.success(), "{line}: {}", combined_output(&ran));
    combined_output(&ran)
}

/// Runs a shell command line, asserts that it exits with `code`, and returns its output.
fn expect_failure(home: &Path, code: i32, line: &str) -> String {
    let ran = run_shell(home, line);
    assert_eq!(ran.status.code(), Some(code), "{line}: {}", combined_output(&ran));
    combined_output(&ran)
}

/// Creates a home directory with no token, configured with a cheap KDF.
fn create_empty_home() -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("a temporary directory");
    let directory = home.path().join(".config/strongroom");
    std::fs::create_dir_all(&directory).expect("create the directory");
    let config = "[[slot]]\npath = \"~/.local/share/strongroom/token-0.db\"\nkdf = { memory_kib = 8192, passes = 1 }\n";
    std::fs::write(directory.join("config.toml"), config).expect("file");
    home
}

/// Creates a home directory with a token that holds the keys `signing` and `data`.
fn create_home_with_keys() -> tempfile::TempDir {
    let home = create_empty_home();
    expect_success(
        home.path(),
        "strongroom init && strongroom key create signing && strongroom key create data --type AES-256",
    );
    home
}

#[test]
fn public_files_follow_the_umask_and_secret_files_do_not() {
    let home = create_home_with_keys();
    let outputs = [
        ("key export signing", true),
        ("certificate self-sign signing", true),
        ("certificate request signing", true),
        ("crypto sign signing --data x", true),
        ("crypto encrypt data --data x", true),
        // The input file `4` is the output of the `crypto encrypt` row above: each output file is named after its row
        // index.
        ("crypto decrypt data 4", false),
        ("audit export", false),
        ("backup recovery-key generate", false),
    ];
    for (umask, public_mode) in [("022", 0o644), ("007", 0o660)] {
        for (name, (command, is_public)) in outputs.iter().enumerate() {
            expect_success(
                home.path(),
                &format!("umask {umask}; rm -f {name}; strongroom {command} --out {name}"),
            );
            let mode = home.path().join(name.to_string()).metadata().expect("the file").mode() & 0o777;
            assert_eq!(mode, if *is_public { public_mode } else { 0o600 }, "{command}, umask {umask}");
        }
    }
}

#[test]
fn an_existing_output_file_is_kept_or_reported_as_overwritten() {
    let home = create_home_with_keys();
    let (home, file) = (home.path(), home.path().join("file"));
    expect_success(home, "echo old >file; chmod 640 file");
    for command in ["key export signing", "audit export", "backup recovery-key generate"] {
        let output = expect_failure(home, 1, &format!("strongroom {command} --out file"));
        assert!(output.contains("file already exists") && !output.contains("os error"), "{output}");
    }
    assert_eq!(std::fs::read(&file).expect("the file"), b"old\n");
    assert!(
        expect_failure(home, 1, "strongroom key export signing --out no/file")
            .contains("directory does not exist")
    );
    assert!(
        expect_success(home, "strongroom crypto sign signing --data x --out file").contains("overwritten")
    );
    assert_eq!(file.metadata().expect("the file").mode() & 0o777, 0o640);
    assert!(
        !expect_success(home, "strongroom crypto sign signing --data x --out new").contains("overwritten")
    );
}

/// Runs a command line in a pseudo-terminal (using `script`) with `typed` as its input, and returns the terminal
/// output.
fn run_in_terminal(home: &Path, typed: &str, line: &str) -> String {
    let ran = run_shell(home, &format!("printf '{typed}' | TERM=xterm script -qec '{line}' /dev/null"));
    combined_output(&ran)
}

fn run_json(home: &Path, line: &str) -> serde_json::Value {
    let response: serde_json::Value = serde_json::from_slice(&run_shell(home, line).stdout).expect("JSON");
    response["data"].clone()
}

#[test]
fn init_explains_its_prompts_and_asks_again_after_a_mistake() {
    let home = create_empty_home();
    let home = home.path();
    let typed = r"x\nofficer1\nofficer2\nofficer1\nofficer1\ny\nuser1234\nuser1234\n\n";
    let shown = run_in_terminal(
        home,
        typed,
        "env -u STRONGROOM_OFFICER_PASSWORD -u STRONGROOM_PASSWORD strongroom init",
    );
    let seal = format!("{}/.local/share/strongroom/token-0.seal", home.display());
    let expected = [
        "who manages users",
        "Password for the officer so:",
        "too short",
        "again:",
        "do not match",
        "owns and uses keys",
        "too short",
        "is ready",
        &seal,
    ];
    expected
        .iter()
        .fold(&*shown, |rest, part| rest.split_once(part).unwrap_or_else(|| panic!("{part}: {shown}")).1);
    expect_success(home, "STRONGROOM_PASSWORD=user1234 strongroom key list");
    let table = run_in_terminal(home, "", "strongroom user list");
    assert!(table.contains("  temporary  ") && table.contains("a temporary password"), "{table}");
    assert!(expect_success(home, "strongroom user list").contains("  given  "));
    let again = expect_failure(home, 1, "strongroom init");
    assert!(again.contains("--skip-existing") && !again.contains("C_InitToken"), "{again}");
    assert_eq!(run_json(home, "strongroom init --skip-existing --json")["skipped"], true);
    expect_success(home, "STRONGROOM_PASSWORD=user1234 strongroom key list");
}

#[test]
fn verify_recognises_der_and_needs_no_password() {
    let home = create_home_with_keys();
    let home = home.path();
    // The officer's password is still set in the environment. This must not make `verify` prompt for the user's
    // password.
    let verify = "env -u STRONGROOM_PASSWORD strongroom crypto verify signing --signature-path";
    for (format, other) in [("der", "raw"), ("raw", "der")] {
        expect_success(
            home,
            &format!("strongroom crypto sign signing --data x --signature-format {format} --out s"),
        );
        expect_success(home, &format!("{verify} s --data x"));
        assert!(expect_failure(home, 1, &format!("{verify} s --data y")).contains("CKR_SIGNATURE_INVALID"));
        assert!(
            expect_failure(home, 1, &format!("{verify} s --data x --signature-format {other}"))
                .contains("DER")
        );
    }
}

#[test]
fn restore_over_new_token_suggests_a_fix_without_a_failed_login() {
    let (old, new) = (create_home_with_keys(), create_empty_home());
    let backup = format!("{0}/backup --passphrase-file {0}/words", old.path().display());
    let created = expect_success(
        old.path(),
        &format!("echo 'a long passphrase ' >words; strongroom backup create --out {backup}"),
    );
    assert!(created.contains("white space"), "{created}");
    expect_success(new.path(), "STRONGROOM_OFFICER_PASSWORD=another1 strongroom init");
    let restore = format!("strongroom backup restore {backup}");
    let output = expect_failure(new.path(), 1, &restore);
    assert!(output.contains("strongroom/token-0.db") && !output.contains("backup list"), "{output}");
    let users = run_json(new.path(), "strongroom user list --json");
    assert!(users["users"].as_array().expect("users").iter().all(|user| user["failures"] == 0), "{users}");
    let step = output.split('`').find(|part| part.starts_with("mkdir")).expect("a command");
    expect_success(new.path(), &format!("{step} && {restore} && strongroom key info signing"));
}

#[test]
fn key_list_output_is_valid_input() {
    let home = create_home_with_keys();
    let home = home.path();
    let algorithms =
        "P-384 brainpoolP256r1 RSA-2048 Ed448 X448 ML-DSA-44 ML-KEM-512 SLH-DSA-SHA2-128f AES-128 HMAC";
    let lines = format!("for type in {algorithms}; do echo key create Some-$type --type $type; done");
    expect_success(
        home,
        &format!("(echo login user; {lines}; echo key create short --id 01) | strongroom interactive"),
    );
    let found = run_json(home, "strongroom key list some --json");
    let found = found["keys"].as_array().expect("keys");
    assert_eq!(found.len(), 18, "expected eight key pairs and two secret keys");
    for key in found {
        assert_eq!(key["label"], format!("Some-{}", key["algorithm"].as_str().expect("algorithm")));
    }
    let signing = &run_json(home, "strongroom key list sign --json")["keys"][0];
    assert_eq!((&signing["type"], &signing["algorithm"]), (&"ec".into(), &"P-256".into()));
    let ids = expect_success(home, "strongroom key list sign --json | grep -oE '[0-9a-f-]{36}'");
    assert_eq!(ids.lines().count(), 2, "released scripts find one id for each key");
    let info = run_json(home, "strongroom key info signing --json");
    let key_id = info["key_id"].as_str().expect("CKA_ID");
    assert_eq!(run_json(home, &format!("strongroom key info {key_id} --json"))["id"], signing["id"]);
    let short = run_in_terminal(home, "", "strongroom key list short");
    assert_eq!(short.matches(" 0x01").count(), 1, "{short}");
    expect_success(
        home,
        "strongroom crypto sign 0x01 --data x && strongroom crypto sign --key-id 0x01 --data x",
    );
    expect_failure(home, 1, "strongroom key delete 01 --yes");
    let shown = run_in_terminal(home, "", "strongroom key list sign");
    let rows: Vec<_> = shown.lines().skip(1).collect();
    assert!(
        matches!(rows[..], [row] if ["pair", "P-256", key_id].iter().all(|cell| row.contains(cell))),
        "{shown}"
    );
}

#[test]
fn duplicate_label_can_be_skipped_or_resolved() {
    let home = create_home_with_keys();
    let home = home.path();
    let id = run_json(home, "strongroom key create signing --type prime256v1 --skip-existing --json")["id"]
        .clone();
    assert_eq!(run_json(home, "strongroom key info signing --json")["id"], id);
    assert!(
        expect_failure(home, 1, "strongroom key create signing --type P-384 --skip-existing")
            .contains("P-256")
    );
    assert!(run_in_terminal(home, r"no\n", "strongroom key create signing").contains("No key was created"));
    // For backward compatibility, a non-interactive `key create` without `--skip-existing` creates a second key with
    // the same label.
    expect_success(home, "strongroom key create signing");
    let id = id.as_str().expect("id");
    for command in ["key info signing", "key export signing", "crypto sign signing --data x"] {
        let output = expect_failure(home, 1, &format!("strongroom {command}"));
        assert!(output.contains(id) && output.contains("key delete ID --with-public"), "{output}");
    }
    expect_success(
        home,
        &format!("strongroom key delete {id} --with-public --yes && strongroom key export signing"),
    );
}

#[test]
fn piped_lines_that_fail_make_the_interactive_mode_fail() {
    let home = create_empty_home();
    for line in ["key info nosuch", "nosuch", "explain \"open"] {
        let ran = run_shell(
            home.path(),
            &format!("printf '{line}\\nexplain 160\\nquit\\n' | strongroom interactive --json"),
        );
        assert_eq!(ran.status.code(), Some(1), "{line}");
        assert_eq!(
            combined_output(&ran).lines().count(),
            2,
            "expected one response per input line: {}",
            combined_output(&ran)
        );
    }
    expect_success(home.path(), r"printf 'explain 160\n\nhelp\n' | strongroom interactive");
}

#[test]
fn audit_since_accepts_day_names_and_log_timestamps() {
    let home = create_empty_home();
    let home = home.path();
    expect_success(home, "strongroom init");
    let since = |time: &str| expect_success(home, &format!("strongroom audit list --since '{time}'"));
    let all = since("yesterday");
    let time = |line: &str| line.split_whitespace().nth(1).expect("a time").to_owned();
    let (first, second) = (all.lines().next().expect("an entry"), all.lines().nth(1).expect("an entry"));
    assert!(first.trim_start().starts_with("1 "), "{all}");
    assert!(since(&time(second)).starts_with(second));
    assert!(since(&time(first)[..16].replace('T', " ")).starts_with(first));
    // The result is never empty, even just after midnight: the `audit list` command logs its own login.
    assert!(!since("today").is_empty());
    expect_failure(home, 2, "strongroom audit list --since someday");
}

#[test]
fn doctor_has_colours_only_at_a_terminal() {
    let home = create_empty_home();
    std::fs::write(home.path().join("c.toml"), "log = \"/nosuch/strongroom.log\"\n").expect("file");
    let doctor = "strongroom --config c.toml doctor --quick";
    let coloured = run_in_terminal(home.path(), "", doctor);
    assert!(coloured.contains("\x1b[1;31merror\x1b[0m"), "{coloured}");
    assert!(!run_in_terminal(home.path(), "", &format!("NO_COLOR=1 {doctor}")).contains('\x1b'));
    assert!(!expect_failure(home.path(), 1, &format!("TERM=xterm {doctor}")).contains('\x1b'));
}

#[test]
fn a_command_that_needs_the_token_file_refers_to_the_host() {
    let home = create_empty_home();
    std::fs::write(home.path().join("c.toml"), "[[slot]]\nservice = \"unix:/nosuch/socket\"\n")
        .expect("file");
    let output = expect_failure(home.path(), 1, "strongroom --config c.toml seal status");
    assert!(output.contains("run it on a host"), "{output}");
}

fn encode_utf16le(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn all_password_files_are_decoded_alike() {
    let home = create_empty_home();
    let home = home.path();
    let files: [(&str, &[u8]); 5] = [
        ("c.toml", b"[[slot]]\npath = \"token.db\"\nseal.passphrase_file = \"seal\"\nkdf = { memory_kib = 8192, passes = 1 }\n"),
        ("seal", b"the first passphrase"),
        ("bom", "\u{feff}a long password\r\n".as_bytes()),
        ("wide", &encode_utf16le("\u{feff}a long password\r\n")),
        ("empty", b"\r\n"),
    ];
    for (name, bytes) in files {
        std::fs::write(home.join(name), bytes).expect("file");
    }
    let line = |command: &str| format!("strongroom --config c.toml {command}");
    let officer = "--officer-password-file wide";
    for command in [
        "init --officer-password-file bom --password-file wide",
        "key list --password-file bom",
        &format!("backup create --out backup --passphrase-file bom {officer}"),
        "backup verify backup --passphrase-file wide",
    ] {
        expect_success(home, &line(command));
    }
    for command in [
        "key list --password-file empty",
        "audit list --officer-password-file empty",
        "backup verify backup --passphrase-file empty",
        &format!("user create bob --new-password-file empty {officer}"),
        &format!("seal add --passphrase-file empty {officer}"),
        &format!("seal rotate --new-passphrase-file empty {officer}"),
    ] {
        assert!(expect_failure(home, 1, &line(command)).contains("empty is empty"), "{command}");
    }
    let rotate = line(&format!("seal rotate --new-passphrase-file blank {officer}"));
    assert!(expect_success(home, &format!("echo 'a passphrase ' >blank; {rotate}")).contains("white space"));
    let users = run_json(home, &line("user list --json"));
    assert!(users["users"].as_array().expect("users").iter().all(|user| user["failures"] == 0), "{users}");
}

/// Builds up to commit 02bb76b protected a token with the raw bytes of its passphrase file, without decoding the text.
/// Such tokens must still open. To create one, the test prefixes an extra byte-order mark, which decoding strips,
/// leaving the raw bytes.
#[test]
fn a_token_sealed_with_an_undecoded_passphrase_file_opens() {
    for undecoded in ["\u{feff}a passphrase".as_bytes().to_vec(), encode_utf16le("a passphrase")] {
        let home = create_empty_home();
        let write = |name: &str, bytes: &[u8]| std::fs::write(home.path().join(name), bytes).expect("file");
        write("c.toml", b"[[slot]]\npath = \"token.db\"\nseal.passphrase_file = \"seal\"\nkdf = { memory_kib = 8192, passes = 1 }\n");
        write("seal", &["\u{feff}".as_bytes(), &undecoded].concat());
        expect_success(home.path(), "strongroom --config c.toml cluster activate");
        write("seal", b"a passphrase");
        expect_failure(home.path(), 1, "strongroom --config c.toml user list");
        write("seal", &undecoded);
        expect_success(home.path(), "strongroom --config c.toml user list");
    }
}

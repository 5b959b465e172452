//! Tests the `strongroom` command alongside an application that has the module loaded: both use the same keys, and
//! users are deleted while logged in.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, CliFixture, RunCommand};
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::steps;
use pkcs11_tests::{Fixture, PIN, RW, SO_PIN, call, check, fixture};
use std::io::Write;
use std::process::{Output, Stdio};
use std::ptr::null_mut;
use std::time::Duration;

/// Runs the command on the fixture's token, with the passwords of its officer and its user.
fn run_strongroom(fixture: &Fixture, arguments: &[&str], input: &[u8]) -> Output {
    let mut child = cli::command(&fixture.config, arguments)
        .env("HOME", fixture.directory())
        .officer_password(SO_PIN)
        .user_password(PIN)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("strongroom");
    // Ignore the error: a command that fails early does not read its input.
    let _ = child.stdin.take().expect("input").write_all(input);
    child.wait_with_output().expect("strongroom")
}

fn run_ok(fixture: &Fixture, arguments: &[&str], input: &[u8]) -> String {
    let ran = run_strongroom(fixture, arguments, input);
    assert!(ran.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8(ran.stdout).expect("text").trim_end().to_owned()
}

/// Generates an RSA key pair, an EC key pair and an AES key as token objects.
fn generate_keys(fixture: &Fixture) {
    let (module, session) = (&fixture.module, fixture.open());
    let named = |label: &str| [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
    let pair = |kind, label: &str, more: &[_]| {
        let public = [&named(label)[..], more, &[yes(CKA_VERIFY), yes(CKA_ENCRYPT)]].concat();
        let private = [&named(label)[..], &[yes(CKA_SIGN), yes(CKA_DECRYPT)]].concat();
        module.generate_pair(session, kind, &public, &private).expect("pair");
    };
    pair(CKM_RSA_PKCS_KEY_PAIR_GEN, "rsa", &[number(CKA_MODULUS_BITS, 2048)]);
    let public = [&named("ec")[..], &[bytes(CKA_EC_PARAMS, P256), bytes(CKA_ID, &[0xab, 1])]].concat();
    let private = [&named("ec")[..], &[bytes(CKA_ID, &[0xab, 1])]].concat();
    module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("pair");
    let aes = [&named("aes")[..], &[number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), yes(CKA_DECRYPT)]].concat();
    module.generate(session, CKM_AES_KEY_GEN, &aes).expect("AES key");
}

#[test]
fn keys_work_from_the_command_line() {
    let fixture = fixture();
    generate_keys(fixture);
    let run = |arguments: &[&str], input: &[u8]| run_strongroom(fixture, arguments, input);
    for (mechanism, key) in [
        ("ecdsa-sha256", ["--key-id", "ab:01"]),
        ("CKM_SHA384_RSA_PKCS_PSS", ["--key-label", "rsa"]),
        ("sha256_rsa_pkcs", ["--key-label", "rsa"]),
    ] {
        let args_for = |command| ["crypto", command, "--mechanism", mechanism, key[0], key[1]];
        let signature = run_ok(fixture, &args_for("sign"), b"a text");
        let verify = [&args_for("verify")[..], &["--signature", &signature]].concat();
        assert!(run(&verify, b"a text").status.success(), "{mechanism}");
        let other = run(&verify, b"b text");
        assert_eq!(other.status.code(), Some(1), "{mechanism}");
        assert!(String::from_utf8_lossy(&other.stderr).contains("CKR_SIGNATURE_INVALID"), "{mechanism}");
    }
    for (mechanism, key) in [
        ("aes-gcm", "aes"),
        ("aes-ccm", "aes"),
        ("aes-cbc-pad", "aes"),
        ("aes-ctr", "aes"),
        ("rsa-pkcs-oaep", "rsa"),
    ] {
        let args_for = |command| ["crypto", command, "--mechanism", mechanism, "--key-label", key];
        let file = fixture.directory().join(mechanism);
        let file = file.to_str().expect("path");
        let plain = [&b"a secret\n\0\xff"[..], b" of a few bytes"].concat();
        run_ok(fixture, &[&args_for("encrypt")[..], &["--out", file]].concat(), &plain);
        let again = run_ok(fixture, &args_for("encrypt"), &plain);
        assert!(!again.is_empty() && std::fs::read(file).expect("ciphertext") != plain, "{mechanism}");
        let decrypt = [&args_for("decrypt")[..], &["--data-path", file]].concat();
        assert_eq!(run(&decrypt, b"").stdout, plain, "{mechanism}");
    }
    let none = run(&["crypto", "sign", "-m", "ecdsa-sha256", "--key-label", "nothing"], b"x");
    assert_eq!(none.status.code(), Some(1));
    let both = run(&["crypto", "sign", "-m", "ecdsa-sha256"], b"x");
    assert_eq!(both.status.code(), Some(2), "omitting the key should be a usage error");
}

#[test]
fn encryption_round_trips_with_caller_or_token_iv() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "generate-symmetric", "aes", "--label", "aes", "--key-length-bytes", "32"]);
    let args_for = |command| ["crypto", command, "-m", "aes-gcm", "--key-label", "aes", "--data"];
    let decrypted =
        |text: &str| vault.checked_output(&[&args_for("decrypt")[..], &[text, "--base64"]].concat());
    let encrypt = [&args_for("encrypt")[..], &["a secret"]].concat();
    for line in ["token_ivs = false", "token_ivs = true", "approved_only = true"] {
        vault.configure(line);
        assert_eq!(decrypted(&vault.checked_output(&encrypt)), "a secret", "{line}");
    }
    let zeros = [&encrypt[..], &["--iv", "000000000000000000000000"]].concat();
    assert_eq!(decrypted(&vault.checked_output(&zeros)), "a secret");
}

#[test]
fn data_from_before_a_rotation_decrypts() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "aes", "--type", "AES-256"]);
    vault.checked_output(&["key", "create", "rsa", "--type", "RSA-2048"]);
    let encrypted = |key: &str, data: &str| vault.checked_output(&["crypto", "encrypt", key, "--data", data]);
    let decrypt = |key: &str, data: &str| {
        let words = ["crypto", "decrypt", key, "--base64", "--data", data, "--json"];
        let ran = vault.run(&words);
        (ran.status.success(), String::from_utf8_lossy(&ran.stdout).into_owned())
    };
    for key in ["aes", "rsa"] {
        let versions = [0; 3].map(|_| {
            let data = encrypted(key, "a secret");
            vault.checked_output(&["key", "rotate", key, "--retire-now"]);
            data
        });
        let present = encrypted(key, "a secret");
        for (number, data) in (1..).zip(&versions) {
            let (is_open, output) = decrypt(key, data);
            assert!(is_open && output.contains("YSBzZWNyZXQ="), "{key} {number}: {output}");
            assert!(output.contains(&format!("\"version\":\"{key}.v{number}\"")), "{output}");
        }
        assert!(!decrypt(key, &present).1.contains("version"));
        // When a specific key version is named, `crypto decrypt` does not try the other versions.
        assert!(!decrypt(&format!("{key}.v2"), &versions[0]).0);
    }
}

#[test]
fn verify_distinguishes_retired_version_from_forgery() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "web"]);
    let signature = vault.checked_output(&["crypto", "sign", "web", "--data", "a text"]);
    vault.checked_output(&["key", "rotate", "web", "--retire-now"]);
    let verify = |key, data| ["crypto", "verify", key, "--data", data, "--signature", &signature];
    // The old version's signature is rejected, because the key may have been rotated after a compromise.
    let output = vault.expect_failure(1, &verify("web", "a text"));
    assert!(output.contains("web.v1") && output.contains("CKR_SIGNATURE_INVALID"), "{output}");
    assert!(!vault.expect_failure(1, &verify("web", "b text")).contains("web.v1"));
    vault.checked_output(&verify("web.v1", "a text"));
}

#[test]
fn renaming_user_reports_stale_configuration_entries() {
    let vault = CliFixture::new();
    let config = String::from_utf8(vault.read("strongroom.toml")).expect("text");
    let more = "[[service.client]]\naccount = \"web\"\nusers = [\"alice\"]\n[[kms.user]]\nname = \"alice\"\n";
    vault.write("strongroom.toml", config + more);
    let count_stale_entries =
        |words: &[&str]| vault.json(words)["configuration"].as_array().expect("places").len();
    assert_eq!(count_stale_entries(&["user", "rename", "alice", "carol"]), 2);
    assert_eq!(count_stale_entries(&["user", "rename", "carol", "eve"]), 0);
    assert_eq!(count_stale_entries(&["user", "rename", "user", "usual"]), 1, "default_user");
    vault.checked_output(&["user", "create", "alice"]);
    assert_eq!(count_stale_entries(&["user", "delete", "alice"]), 2);
}

#[test]
fn systemd_unit_omits_protect_home_if_token_is_in_home() {
    let vault = CliFixture::new();
    vault.write("strongroom.toml", "[[slot]]\npath = \"/home/ann/token.db\"\n");
    for unit in [&["agent", "--print-unit"][..], &["serve", "--print-unit", "service"]] {
        let unit = vault.checked_output(unit);
        assert!(unit.contains("ProtectSystem=") && !unit.contains("ProtectHome="), "{unit}");
    }
}

/// systemd splits paths at spaces, and expands specifiers that start with a percent sign.
#[test]
fn systemd_unit_escapes_paths() {
    let vault = CliFixture::new();
    vault.write("strongroom.toml", "[[slot]]\npath = \"/srv/my keys/100%/token.db\"\n");
    for unit in [
        &["agent", "--print-unit"][..],
        &["serve", "--print-unit", "service"],
        &["kms", "serve", "--print-unit"],
    ] {
        let unit = vault.checked_output(unit);
        assert!(unit.contains("\nRequiresMountsFor=\"/srv/my keys/100%%\"\n"), "{unit}");
        let writes = unit.contains("ReadWritePaths=");
        assert!(!writes || unit.contains("\nReadWritePaths=\"-/srv/my keys/100%%\"\n"), "{unit}");
    }
}

#[test]
fn serve_fails_if_all_slots_are_remote() {
    let vault = CliFixture::new();
    vault.write("strongroom.toml", "[[slot]]\nservice = \"unix:socket\"\n");
    assert!(vault.expect_failure(1, &["serve", "--socket", "socket"]).contains("each points to a service"));
    assert!(!vault.path("socket").exists());
}

#[test]
fn status_shows_approved_only_mode() {
    let vault = CliFixture::new();
    assert_eq!(vault.json(&["status"])["approved_only"], false);
    vault.configure("approved_only = true");
    let status = vault.json(&["status"]);
    assert_eq!((&status["approved_only"], &status["token_ivs"]), (&true.into(), &true.into()));
    assert!(vault.checked_output(&["doctor", "--quick"]).contains("approved_only: "));
}

fn session_state(fixture: &Fixture, session: CK_SESSION_HANDLE) -> CK_STATE {
    let mut info = CK_SESSION_INFO::default();
    check(call!(fixture.module, C_GetSessionInfo, session, &mut info)).expect("C_GetSessionInfo");
    info.state
}

/// Deleting a user ends that user's login in a running application. The application is a separate process, because a
/// second login in this process would disturb the other tests.
#[test]
fn a_deleted_user_is_out_of_a_running_program() {
    let fixture = fixture();
    run_ok(fixture, &["user", "create", "alice"], b"");
    let mut program = pkcs11_tests::role::command("works_as_alice")
        .env("ALICE_CONFIG", &fixture.config)
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn the subprocess");
    let ready = fixture.directory().join("ready");
    for _ in 0..600 {
        if ready.exists() {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(ready.exists(), "alice's subprocess did not become ready");
    let kept = run_strongroom(fixture, &["user", "delete", "alice"], b"");
    assert_eq!(kept.status.code(), Some(1), "deleting a user who owns a key should fail");
    run_ok(fixture, &["user", "delete", "alice", "--destroy-objects"], b"");
    std::fs::write(fixture.directory().join("deleted"), b"").expect("mark");
    assert!(program.wait().expect("alice").success(), "alice's subprocess failed; see its output above");
}

/// Subprocess entry point, not a test: simulates an application that stays logged in as the user alice while her
/// account is deleted.
#[test]
#[ignore = "started by a_deleted_user_is_out_of_a_running_program"]
fn works_as_alice() {
    let Some(config) = std::env::var_os("ALICE_CONFIG").map(std::path::PathBuf::from) else { return };
    let directory = config.parent().expect("the parent directory");
    let module = pkcs11_tests::Module::load();
    module.initialize(&config).expect("C_Initialize");
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, &[b"alice:", PIN].concat()).expect("login");
    let key = |more: &[_]| {
        let all = [more, &[number(CKA_VALUE_LEN, 32), yes(CKA_SIGN)]].concat();
        module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &all)
    };
    let (stored, in_memory) = (key(&[yes(CKA_TOKEN)]).expect("key"), key(&[yes(CKA_PRIVATE)]).expect("key"));
    let sign = |key| {
        let mut mechanism =
            CK_MECHANISM { mechanism: CKM_SHA256_HMAC, pParameter: null_mut(), ulParameterLen: 0 };
        let (mut data, mut out, mut length) = ([7; 16], [0; 64], 64);
        check(call!(module, C_SignInit, session, &mut mechanism, key))?;
        check(call!(module, C_Sign, session, data.as_mut_ptr(), 16, out.as_mut_ptr(), &mut length))
    };
    assert_eq!((sign(stored), sign(in_memory)), (Ok(()), Ok(())));
    std::fs::write(directory.join("ready"), b"").expect("mark");
    while !directory.join("deleted").exists() {
        assert!(sign(in_memory).is_ok() || sign(in_memory) == Err(CKR_USER_NOT_LOGGED_IN));
        std::thread::sleep(Duration::from_millis(5));
    }
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(sign(in_memory), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(sign(stored), Err(CKR_USER_NOT_LOGGED_IN));
    assert_eq!(key(&[yes(CKA_TOKEN)]), Err(CKR_USER_NOT_LOGGED_IN));
    let mut info = CK_SESSION_INFO::default();
    check(call!(module, C_GetSessionInfo, session, &mut info)).expect("C_GetSessionInfo");
    assert_eq!(info.state, CKS_RW_PUBLIC_SESSION);
    // Another user can now log in without C_Logout, because the application cannot know that its previous user was
    // deleted.
    module.login(session, CKU_USER, PIN).expect("login");
    assert!(key(&[yes(CKA_TOKEN)]).is_ok());
}

#[test]
fn shell_history_omits_secret_data() {
    let fixture = fixture();
    let lines = "login user\ncrypto hash -m sha256 --data top-secret\nuser list\nlogout\n";
    let output = run_ok(fixture, &["interactive"], lines.as_bytes());
    assert!(output.contains("Logged in as user (CU)."), "{output}");
    let history = fixture.directory().join(".local/state/strongroom/history");
    let kept = std::fs::read_to_string(&history).expect("history");
    assert!(kept.contains("user list") && !kept.contains("top-secret"), "{kept}");
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(history).expect("history").permissions().mode() & 0o077, 0);
    assert_eq!(
        session_state(fixture, fixture.session),
        CKS_RW_USER_FUNCTIONS,
        "the shell's logout should not affect this process"
    );
}

/// A failed write must be reported, or a user could encrypt to a full disk and then delete the original.
#[test]
fn unwritable_output_fails_without_crashing() {
    let vault = CliFixture::new();
    let full = || std::fs::File::options().write(true).open("/dev/full").expect("/dev/full");
    for words in [&["user", "list"][..], &["user", "list", "--json"]] {
        let ran = vault.command(words).stdout(full()).run();
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(ran.status.code() == Some(1) && output.contains("not complete"), "{words:?}: {output}");
    }
    let ran = vault.command(&["key", "info", "nothing"]).stderr(full()).run();
    assert_eq!(ran.status.code(), Some(1));
}

#[test]
fn upgrade_script_sanitizes_process_names() {
    let functions = concat!(env!("CARGO_MANIFEST_DIR"), "/../ci/packaging/system.sh");
    let script = r#". "$0"; printf 'web\033[2J\n\\033' >/proc/$$/comm; process_name $$"#;
    assert_eq!(CliFixture::new().ran("sh", &["-c", script, functions]), b"web??2J?033");
}

#[test]
fn key_list_shows_who_transferred_a_key() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "own", "--type", "AES-256"]);
    assert_eq!(vault.keys()[0].get("given_by"), None, "given_by should be absent if no key was transferred");
    vault.checked_output(&["key", "create", "gift", "--type", "AES-256", "--user", "bob"]);
    vault.checked_output(&["key", "transfer", "gift", "--to", "user", "--user", "bob"]);
    let givers: Vec<_> =
        vault.keys().iter().map(|key| format!("{} {}", key["label"], key["given_by"])).collect();
    assert_eq!(givers, [r#""gift" "bob""#, r#""own" """#]);
    let table = vault.checked_output(&["key", "list"]);
    assert!(table.lines().any(|line| line.contains("gift") && line.contains("bob")), "{table}");
}

#[test]
fn reset_policy_and_duplicate_labels_are_pointed_out() {
    let vault = CliFixture::new();
    assert!(vault.checked_output(&["init", "-h"]).contains("reset_policy"));
    vault.checked_output(&["key", "create", "www"]);
    let second = ["key", "generate-symmetric", "aes", "--label", "www", "--key-length-bytes", "32"];
    let warning = vault.expect_failure(0, &second);
    assert!(warning.contains("Java loses the alias"), "{warning}");
}

#[test]
fn json_error_includes_pkcs11_error_name() {
    let vault = CliFixture::new();
    let wrong = vault.command(&["key", "list", "--json"]).env("STRONGROOM_PASSWORD", "no-staple").output();
    let response: serde_json::Value =
        serde_json::from_slice(&wrong.expect("strongroom").stdout).expect("JSON");
    assert_eq!(response["pkcs11_error"], "CKR_PIN_INCORRECT", "{response}");
}

/// Limits the number of fsync calls per login. Each costs several milliseconds, which every command and short-lived
/// application pays.
#[test]
fn single_login_needs_at_most_six_fsyncs() {
    let (vault, tools) = (CliFixture::new(), tempfile::tempdir().expect("a temporary directory"));
    vault.checked_output(&["key", "create", "signing"]);
    let (directory, log) =
        (vault.directory().canonicalize().expect("the canonical path"), tools.path().join("steps"));
    let counting =
        steps::environment(&steps::build_fault_injection_library(tools.path()), &directory, "count", 0);
    for words in [&["key", "list"][..], &["crypto", "sign", "signing", "--data", "a text"]] {
        let ran = vault.command(words).envs(counting.clone()).env("STEPS_LOG", &log).output();
        assert!(ran.expect("strongroom").status.success(), "{words:?}");
        let done = std::fs::read_to_string(&log).expect("the I/O log");
        let syncs: Vec<_> = done.lines().filter(|step| step.starts_with("sync ")).collect();
        assert!((1..=6).contains(&syncs.len()), "{words:?}: {syncs:?}");
    }
}

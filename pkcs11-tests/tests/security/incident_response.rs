//! Tests incident response: locks and forced logouts end logins permanently, stale PINs cause no lockout, and the audit
//! log shows which user logged in from where. Where it applies, each is tested in process, over a Unix socket and over
//! TLS.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, run_expecting_failure, run_for_json, strongroom};
use pkcs11_tests::keys::{bytes, number, sign};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, create_crypto_user};
use serde_json::Value;
use std::path::{Path, PathBuf};

/// Test fixture: a token that holds a key pair labelled `site`, and a running server for that token.
struct Deployment {
    host: Host,
    config: PathBuf,
    folder: tempfile::TempDir,
}

impl Deployment {
    fn new() -> Deployment {
        let (directory, config) = cheap_config();
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        run_for_json(&config, &["key", "create", "site"]);
        Deployment { host: Host::start(&config), config, folder: directory }
    }

    fn socket_client(&self) -> PathBuf {
        self.host.service().client.clone()
    }

    fn enroll(&self, name: &str, more: &[&str]) -> PathBuf {
        enroll(&[&self.host], name, more)
    }

    fn run(&self, words: &[&str]) -> Value {
        run_for_json(&self.config, words)
    }

    fn write_file(&self, name: &str, content: &[u8]) -> String {
        let path = self.folder.path().join(name);
        std::fs::write(&path, content).expect("a file");
        path.display().to_string()
    }

    fn read_user_info(&self, name: &str) -> Value {
        let users = self.run(&["user", "list"])["users"].take();
        users
            .as_array()
            .expect("users")
            .iter()
            .find(|user_info| user_info["username"] == name)
            .expect("the user")
            .clone()
    }

    fn audit_entries(&self, event: &str) -> Vec<Value> {
        let output = strongroom(&self.config, &["audit", "list", "--json", "--event", event]).output();
        let lines = String::from_utf8(output.expect("the log").stdout).expect("text");
        lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }
}

struct Signer {
    module: Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
}

impl Signer {
    fn new(config: &Path) -> Signer {
        let module = load_client_module(config);
        let session = module.user();
        let found = module.find(session, &[bytes(CKA_LABEL, b"site"), number(CKA_CLASS, CKO_PRIVATE_KEY)]);
        let signer = Signer { key: found.expect("a search")[0], module, session };
        assert_eq!(signer.sign(), CKR_OK);
        signer
    }

    fn sign(&self) -> CK_RV {
        sign(&self.module, self.session, self.key)
    }
}

fn run_and_capture_stderr(config: &Path, words: &[&str]) -> String {
    let output = strongroom(config, words).run();
    assert!(output.status.success(), "{words:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn idle_application_is_logged_out_permanently() {
    let mut site = Deployment::new();
    let configs = [site.config.clone(), site.socket_client(), site.enroll("web1", &["--users", "user"])];
    let (passphrase, backup) =
        (site.write_file("passphrase", b"a-long-passphrase"), site.folder.path().join("backup"));
    let backup = backup.to_str().expect("text");
    site.run(&["backup", "create", "--out", backup, "--passphrase-file", &passphrase]);
    let restore = ["backup", "restore", backup, "--force", "--passphrase-file", &passphrase];
    let incidents: [(&str, &[&[&str]]); 6] = [
        ("unlock", &[&["user", "lock", "user"], &["user", "unlock", "user"]]),
        ("new password", &[&["user", "lock", "user"], &["user", "set-password", "user"]]),
        ("logout", &[]),
        ("lock and restore", &[&["user", "lock", "user"], &restore, &["user", "unlock", "user"]]),
        ("ended logins and restore", &[&["user", "set-password", "user", "--end-logins"], &restore]),
        ("deletion and restore", &[&["user", "delete", "user", "--destroy-objects"], &restore]),
    ];
    for (name, commands) in incidents {
        for restarts in [false, true] {
            let signers = configs.each_ref().map(|config| Signer::new(config));
            if commands.is_empty() {
                assert_eq!(site.host.run_serve_command(&["logout", "user"])["logins"], 2);
            }
            if restarts {
                site.host.kill();
            }
            commands.iter().for_each(|words| drop(site.run(words)));
            if restarts {
                site.host.restart(&[]);
            }
            for (signer, config) in signers.iter().zip(&configs) {
                // Search first, to make the module re-read the token file. Otherwise a cached key could stay usable for
                // another 50 ms.
                let found = signer.module.find(signer.session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]);
                let case = format!("{name}, restart: {restarts}, {}", config.display());
                assert!(found.unwrap_or_default().is_empty(), "{case}");
                assert_ne!(signer.sign(), CKR_OK, "{case}");
                assert_eq!(signer.module.login(signer.session, CKU_USER, PIN), Ok(()), "{case}");
                assert_eq!(call!(signer.module, C_Finalize, std::ptr::null_mut()), CKR_OK);
            }
        }
    }
}

#[test]
fn user_locked_after_backup_stays_locked_after_restore() {
    let site = Deployment::new();
    let passphrase = site.write_file("passphrase", b"a-long-passphrase");
    let backup = site.folder.path().join("backup").display().to_string();
    site.run(&["backup", "create", "--out", &backup, "--passphrase-file", &passphrase]);
    let restore = ["backup", "restore", &backup, "--force", "--passphrase-file", &passphrase];
    for response in [&["user", "set-password", "user"][..], &["user", "delete", "user", "--destroy-objects"]]
    {
        for part in [&[][..], &["--only-user", "user"]] {
            site.run(&["user", "lock", "user"]);
            site.run(response);
            assert_eq!(
                site.run(&[&restore[..], part].concat())["locked"][0],
                "user",
                "{response:?} {part:?}"
            );
            assert_contains(&run_expecting_failure(&site.config, &["key", "list"]), "is locked");
            site.run(&["user", "unlock", "user"]);
        }
    }
    assert_eq!(site.run(&restore)["locked"], serde_json::json!([]), "an officer accepted the password");
}

#[test]
fn a_restore_succeeds_while_a_program_fills_the_audit_log() {
    let site = Deployment::new();
    site.run(&["key", "set-attribute", "site", "--name", "strongroom-audit-use", "--value", "true"]);
    let passphrase = site.write_file("passphrase", b"a-long-passphrase");
    let backup = site.folder.path().join("backup").display().to_string();
    site.run(&["backup", "create", "--out", &backup, "--passphrase-file", &passphrase]);
    let signer = Signer::new(&site.socket_client());
    let mut restore =
        strongroom(&site.config, &["backup", "restore", &backup, "--passphrase-file", &passphrase]);
    let mut restore = restore.stdout(std::process::Stdio::null()).spawn().expect("strongroom");
    while restore.try_wait().expect("the process status").is_none() {
        signer.sign();
    }
    assert!(restore.wait().expect("the process status").success());
    site.run(&["verify"]);
}

#[test]
fn a_program_can_log_in_again_with_its_first_call_after_a_lock() {
    let site = Deployment::new();
    let configs = [site.config.clone(), site.socket_client(), site.enroll("web1", &["--users", "user"])];
    let signers = configs.each_ref().map(|config| Signer::new(config));
    site.run(&["user", "lock", "user"]);
    site.run(&["user", "unlock", "user"]);
    for signer in signers {
        wait_until("the earlier login has ended", || {
            signer.module.login(signer.session, CKU_USER, PIN).is_ok()
        });
        assert_eq!(signer.sign(), CKR_OK);
    }
}

#[test]
fn stale_or_empty_pin_causes_no_lockout_or_audit_flood() {
    let site = Deployment::new();
    for config in [site.config.clone(), site.socket_client(), site.enroll("web1", &["--users", "user"])] {
        let before = site.audit_entries("login-failed").len();
        let module = load_client_module(&config);
        let session = module.session(RW).expect("a session");
        for _ in 0..200 {
            for pin in [&b"last-year"[..], b"user:last-year", b"", b"user:", b"gone:password"] {
                assert_eq!(module.login(session, CKU_USER, pin), Err(CKR_PIN_INCORRECT));
            }
            assert!(module.login(session, CKU_SO, b"user:x").is_err());
        }
        assert_eq!(site.read_user_info("user")["failures"], 1);
        let entries = site.audit_entries("login-failed").len() - before;
        assert!((1..=15).contains(&entries), "{entries} entries for {}", config.display());
        assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
        assert_eq!(site.read_user_info("user")["failures"], 0);
    }
    // Alternate a stale PIN with the correct one, as two applications of one user would. Each success resets the
    // failure count, but the audit log must still not be flooded.
    let (module, before) = (
        load_client_module(&site.socket_client()),
        site.audit_entries("login-failed").len() + site.audit_entries("login").len(),
    );
    let session = module.session(RW).expect("a session");
    for _ in 0..50 {
        assert_eq!(module.login(session, CKU_USER, b"last-month"), Err(CKR_PIN_INCORRECT));
        assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
        assert_eq!(call!(module, C_Logout, session), CKR_OK);
    }
    assert!(site.audit_entries("login-failed").len() + site.audit_entries("login").len() < before + 12);
    // Retry the stale password from eight separate processes, as the workers of a forking server would.
    let (stale, before) =
        (site.write_file("stale", b"last-year \n"), site.audit_entries("login-failed").len());
    for _ in 0..8 {
        assert_contains(
            &run_expecting_failure(&site.config, &["key", "list", "--password-file", &stale]),
            "ends with white space",
        );
    }
    assert_eq!(site.audit_entries("login-failed").len(), before + 2);
    for content in [&b""[..], b"\n", b"\xef\xbb\xbf\r\n"] {
        let empty = site.write_file("empty", content);
        assert_contains(
            &run_expecting_failure(&site.config, &["key", "list", "--password-file", &empty]),
            "empty is empty",
        );
    }
    assert_eq!(site.read_user_info("user")["failures"], 1);
}

fn officer_flags(module: &Module) -> CK_FLAGS {
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(module, C_GetTokenInfo, 0, &mut info), CKR_OK);
    info.flags & (CKF_SO_PIN_COUNT_LOW | CKF_SO_PIN_FINAL_TRY | CKF_SO_PIN_LOCKED)
}

/// Enters five wrong officer PINs, and checks that the correct one is then rejected too.
fn guess_officer_pin(module: &Module) -> CK_SESSION_HANDLE {
    let session = module.session(RW).expect("a session");
    for guess in 0..5 {
        assert_eq!(
            module.login(session, CKU_SO, format!("guess {guess}").as_bytes()),
            Err(CKR_PIN_INCORRECT)
        );
    }
    assert_eq!(module.login(session, CKU_SO, SO_PIN), Err(CKR_PIN_LOCKED));
    assert_eq!(officer_flags(module), CKF_SO_PIN_COUNT_LOW | CKF_SO_PIN_LOCKED);
    session
}

/// Threat model, "Remote clients": a client's key
#[test]
fn guessing_default_so_pin_locks_out_only_that_client() {
    let mut site = Deployment::new();
    let other = load_client_module(&site.enroll("other", &[]));
    for config in [site.socket_client(), site.enroll("any", &[])] {
        let module = load_client_module(&config);
        let session = guess_officer_pin(&module);
        site.host.restart(&[]);
        assert_eq!(
            module.login(session, CKU_SO, SO_PIN),
            Err(CKR_PIN_LOCKED),
            "the lock should survive a restart"
        );
        assert_eq!((&site.read_user_info("so")["failures"], officer_flags(&other)), (&0.into(), 0));
        site.run(&["user", "unlock", "so"]);
        assert_eq!(module.login(session, CKU_SO, SO_PIN), Ok(()));
    }
    assert_eq!(site.audit_entries("locked")[1]["process"]["client"], "any");
    site.run(&["serve", "revoke", "any"]);
}

#[test]
fn suggested_recovery_unlocks_the_only_officer() {
    let site = Deployment::new();
    let admin = load_client_module(&site.enroll("admin", &["--users", "so"]));
    guess_officer_pin(&admin);
    let advice = run_expecting_failure(&site.config, &["serve", "revoke", "admin"]);
    assert_contains(&advice, "emergency unlock");
    assert_contains(&advice, "user unlock so");
    let label = site.run(&["status"])["label"].as_str().expect("a label").to_owned();
    site.run(&["emergency", "unlock", "--confirm", &label]);
    site.run(&["serve", "clients"]);

    // The way that release 0.4.0 suggests still works.
    guess_officer_pin(&admin);
    run_expecting_failure(&site.config, &["serve", "revoke", "admin"]);
    let original = std::fs::read_to_string(&site.config).expect("configuration");
    let raised = site
        .write_file("raised.toml", original.replace("[slot.kdf]", "max_failures = 6\n[slot.kdf]").as_bytes());
    run_for_json(Path::new(&raised), &["user", "unlock", "so"]);
    site.run(&["serve", "revoke", "admin"]);
}

#[test]
fn enrolling_a_client_without_a_user_list_warns() {
    let site = Deployment::new();
    let invite = ["serve", "enroll", "any", "--hosts", "a:1"];
    assert_eq!(run_and_capture_stderr(&site.config, &[&invite[..], &["--users", "user"]].concat()), "");
    let doctor = || site.run(&["doctor", "--quick"]).to_string();
    assert!(!doctor().contains("any user"));
    assert_contains(&run_and_capture_stderr(&site.config, &invite), "--users");
    assert_contains(&doctor(), "lock any crypto user: any");
}

#[test]
fn each_client_login_is_audited_immediately() {
    let mut site = Deployment::new();
    let clients = ["one", "two"].map(|name| site.enroll(name, &["--users", "user"]));
    let signers = [&clients[0], &clients[1], &clients[1]].map(|client| Signer::new(client));
    site.host.restart(&[]);
    wait_until("it signs again", || signers[1].sign() == CKR_OK);
    let session = load_client_module(&clients[0]);
    let refused = session.login_user(session.session(RW).expect("a session"), CKU_SO, b"so", SO_PIN);
    assert_eq!(refused, Err(CKR_ACTION_PROHIBITED));
    site.host.run_serve_command(&["logout", "user"]);
    let socket = site.config.with_file_name(&site.host.address).display().to_string();
    let typo = strongroom(&site.config, &["serve", "logout", "usre", "--socket", &socket]).output();
    assert_contains(&String::from_utf8_lossy(&typo.expect("strongroom").stderr), "There is no user usre");
    site.host.kill();

    let summary = |entry: &Value| {
        Some((entry["process"]["client"].as_str()?.to_owned(), entry["details"]["via"].as_str().is_some()))
    };
    let logins: Vec<_> = site.audit_entries("login").iter().filter_map(summary).collect();
    assert_eq!(logins, [("one".into(), false), ("two".into(), false), ("two".into(), true)]);
    let failed = &site.audit_entries("login-failed")[0];
    assert!(failed["user"]["name"] == "so" && failed["process"]["client"] == "one", "{failed}");
    let logouts = site.audit_entries("logout");
    assert!(
        logouts.iter().any(|entry| entry["details"]["logins"] == "all" && entry["user"]["name"] == "user")
    );
}

#[test]
fn seal_passphrase_file_may_be_utf8_or_utf16() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (config, file) = (directory.path().join("config.toml"), directory.path().join("passphrase"));
    let text = "[[slot]]\npath = \"token.db\"\n[slot.seal]\npassphrase_file = \"passphrase\"\n\
                [slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
    std::fs::write(&config, text).expect("configuration");
    std::fs::write(&file, b"\xef\xbb\xbfa long passphrase\r\n").expect("a file");
    run_for_json(&config, &["cluster", "activate"]);
    let utf_16: Vec<u8> = "\u{feff}a long passphrase\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for content in [&b"a long passphrase"[..], &utf_16] {
        std::fs::write(&file, content).expect("a file");
        run_for_json(&config, &["user", "list"]);
    }
}

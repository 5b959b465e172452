//! Tests how long a remote client keeps its access: through renewals, and through a restore after a total loss.

use crate::metrics::scrape_metrics;
use cryptoki_sys::*;
use pkcs11_tests::cli::{
    RunCommand, assert_contains, combined_output, run_expecting_failure, run_for_json, strongroom,
};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::keys::{bytes, number, sign};
use pkcs11_tests::network::{Host, address, create_enrolment_string, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, PIN, cheap_config, create_crypto_user};
use serde_json::{Value, json};
use std::path::Path;

/// Creates a token with a user and the key `site`, and serves it.
fn start_host(config: &Path) -> Host {
    run_for_json(config, &["cluster", "activate"]);
    create_crypto_user(config, "user", PIN);
    run_for_json(config, &["key", "create", "site"]);
    Host::start(config)
}

/// A program on a client, which logs in only once.
struct Signer(Module, CK_SESSION_HANDLE, CK_OBJECT_HANDLE);

impl Signer {
    fn log_in(client: &Path) -> Signer {
        let module = load_client_module(client);
        let session = module.user();
        let found = module.find(session, &[bytes(CKA_LABEL, b"site"), number(CKA_CLASS, CKO_PRIVATE_KEY)]);
        Signer(module, session, found.expect("a search")[0])
    }

    fn sign(&self) -> CK_RV {
        sign(&self.0, self.1, self.2)
    }
}

fn find_client(config: &Path, name: &str) -> Value {
    let clients = run_for_json(config, &["serve", "clients"])["clients"].take();
    clients.as_array().expect("rows").iter().find(|row| row["name"] == name).cloned().unwrap_or_default()
}

fn list_names(rows: &Value) -> Vec<&str> {
    rows.as_array().expect("rows").iter().filter_map(|row| row["name"].as_str()).collect()
}

/// Runs a command with a shifted clock, and returns its output, whatever its exit code.
fn run_later(config: &Path, shift: &str, arguments: &[&str]) -> String {
    combined_output(&strongroom(config, arguments).envs(shifted_clock_env(shift)).run())
}

#[test]
fn client_in_use_renews_itself_and_keeps_its_login() {
    let (_directory, config) = cheap_config();
    let mut host = start_host(&config);
    let [busy, idle, fixed] = [("busy", &["--renew"][..]), ("idle", &["--renew"]), ("fixed", &[])]
        .map(|(name, more)| enroll(&[&host], name, &[&["--users", "user", "--for", "9d"], more].concat()));
    let (program, identity) = (Signer::log_in(&busy), busy.with_file_name("client-0.pem"));
    let (file, first) = (std::fs::read(&identity).expect("a file"), find_client(&config, "busy"));
    let expiring = run_later(&config, "+1d", &["expiring"]);
    assert!(expiring.contains("fixed") && !expiring.contains("busy"), "{expiring}");
    assert_eq!(find_client(&config, "busy"), first, "no renewal is due yet");
    let renewals = || strongroom(&config, &["audit", "list", "--event", "client-renewed"]).expect_success();
    let wait_for_renewals =
        |count| wait_until("a renewal", || renewals().matches("client=busy").count() >= count);

    host.restart(&shifted_clock_env("+7d"));
    assert_eq!(program.sign(), CKR_OK);
    wait_for_renewals(1);
    run_for_json(&fixed, &["key", "list"]);
    let warning = run_later(&config, "+7d", &["doctor", "--quick"]);
    assert!(["fixed (", "idle ("].iter().all(|name| warning.contains(name)), "{warning}");
    assert!(!warning.contains("busy ("), "{warning}");

    host.restart(&shifted_clock_env("+14d"));
    assert_eq!(program.sign(), CKR_OK);
    wait_for_renewals(2);
    for expired in [&idle, &fixed] {
        assert_contains(&run_expecting_failure(expired, &["key", "list"]), "expired");
    }
    assert_eq!(find_client(&config, "idle")["renews"], true);
    assert_eq!(std::fs::read(&identity).expect("a file"), file);
    let log = renewals();
    assert_eq!((log.matches("client=busy").count(), log.matches("client=").count()), (2, 2), "{log}");

    run_for_json(&config, &["serve", "revoke", "busy"]);
    assert_contains(&run_expecting_failure(&config, &["serve", "renew", "busy"]), "no enrolled client");
}

#[test]
fn officer_renews_a_connected_client() {
    let (_directory, config) = cheap_config();
    let (metrics, text) = (address(), std::fs::read_to_string(&config).expect("a configuration"));
    let text = format!("[service]\nmetrics = \"{metrics}\"\n{text}");
    std::fs::write(&config, text).expect("a configuration");
    let mut host = start_host(&config);
    let client = enroll(&[&host], "web", &["--for", "2d"]);
    let again = run_expecting_failure(&config, &["serve", "enroll", "web", "--hosts", &host.address]);
    assert_contains(&again, "client renew web");
    enroll(&[&host], "lasting", &[]);
    let program = Signer::log_in(&client);
    let expiry =
        || scrape_metrics(&metrics)[r#"service_client_expiry_timestamp_seconds{slot="0",client="web"}"#];
    let before = expiry();

    let renewed = run_for_json(&config, &["serve", "renew", "web", "--for", "20d"]);
    assert_eq!(((expiry() - before) / 86_400.0).round(), 18.0);
    let until = renewed["until"].as_str().expect("a date");
    assert_contains(&run_later(&client, "+3d", &["expiring"]), until);
    assert_contains(&run_later(&client, "+3d", &["doctor", "--quick"]), "in 17 days");
    host.restart(&shifted_clock_env("+10d"));
    assert_eq!(program.sign(), CKR_OK);

    // The host finds the new setting without a new connection.
    let switched = run_for_json(&config, &["serve", "renew", "web", "--renew"]);
    wait_until("the client renews itself", || find_client(&config, "web")["until"] != switched["until"]);
    assert_eq!(run_for_json(&config, &["serve", "renew", "web", "--no-renew"])["renews"], false);
    run_for_json(&config, &["serve", "renew", "web", "--for", "1d"]);
    wait_until("the expired client is disconnected", || host.connections().is_empty());
    run_for_json(&config, &["serve", "renew", "web", "--for", "90d"]);
    assert_eq!(program.sign(), CKR_OK);

    assert_contains(&run_expecting_failure(&config, &["serve", "renew", "lasting"]), "--for");
}

#[test]
fn restore_with_clients_brings_them_back_with_one_line() {
    let (directory, config) = cheap_config();
    let mut host = start_host(&config);
    let [web, early, _] = ["web", "early", "late"].map(|name| enroll(&[&host], name, &["--users", "user"]));
    create_enrolment_string(&config, "invited", &[&host.address], &[]);
    run_for_json(&config, &["serve", "revoke", "early"]);
    let program = Signer::log_in(&web);
    let [backup, passphrase] = ["backup", "passphrase"].map(|name| directory.path().join(name));
    std::fs::write(&passphrase, "a long passphrase for the backup").expect("a file");
    let [backup, passphrase] = [&backup, &passphrase].map(|path| path.to_str().expect("text"));
    run_for_json(&config, &["backup", "create", "--out", backup, "--passphrase-file", passphrase]);
    let restore = [
        "backup",
        "restore",
        backup,
        "--passphrase-file",
        passphrase,
        "--force",
        "--new-cluster",
        "--with-clients",
    ];

    let (_new_directory, new_config) = cheap_config();
    let restored = run_for_json(&new_config, &restore);
    assert_eq!(list_names(&restored["clients"]), ["late", "web"]);
    assert_eq!(restored["clients"][1]["users"], json!(["user"]));
    assert_eq!(list_names(&run_for_json(&new_config, &["serve", "clients"])["clients"]), ["late", "web"]);
    host.config.clone_from(&new_config);
    host.restart(&[]);
    let trust = ["enroll", "--trust", restored["line"].as_str().expect("a line")];
    run_expecting_failure(&web, &["key", "list"]);
    run_for_json(&web, &trust);
    assert_eq!(Signer::log_in(&web).sign(), CKR_OK);
    assert_contains(&run_expecting_failure(&early, &trust), "client revoked");
    assert_ne!(program.sign(), CKR_OK, "the old login ticket is invalid");

    // The old token knows of a revocation that the backup does not.
    run_for_json(&config, &["serve", "revoke", "late"]);
    assert_eq!(list_names(&run_for_json(&config, &restore)["clients"]), ["web"]);
}

//! Tests the metrics about a token's contents against what the commands report. `health` tests `token_up`, and
//! `performance::scrapes` the cost.

use crate::metrics::scrape_metrics;
use cryptoki_sys::*;
use pkcs11_tests::approvers::{Approvers, Terminal, json_data};
use pkcs11_tests::cli::{self, RunCommand, assert_contains, run_for_json};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::network::{Host, address, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW, call, cheap_config, create_crypto_user};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

const LAST_BACKUP: &str = r#"token_last_backup_timestamp_seconds{slot="0"}"#;

/// A service with a metrics address, whose token has one officer and one crypto user.
struct MonitoredToken {
    host: Host,
    metrics: String,
    directory: tempfile::TempDir,
}

impl MonitoredToken {
    fn start() -> MonitoredToken {
        let ((directory, config), metrics) = (cheap_config(), address());
        let slot = fs::read_to_string(&config).expect("the configuration");
        fs::write(&config, format!("[service]\nmetrics = \"{metrics}\"\n{slot}")).expect("the configuration");
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        let host = Host::start(&config);
        wait_until("the endpoint listens", || std::net::TcpStream::connect(&metrics).is_ok());
        MonitoredToken { host, metrics, directory }
    }

    /// Builds a command for the token's file, which bypasses the service.
    fn command(&self, line: &str) -> Command {
        let mut command = cli::strongroom(&self.host.config, &line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.directory.path());
        command
    }

    /// Runs a command that must succeed, and returns the data of its JSON output.
    #[track_caller]
    fn run(&self, line: &str) -> Value {
        let output = self.command(line).arg("--json").expect_success();
        serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
    }

    /// Returns the values of one metric, in the order of these values of its label.
    fn values<const N: usize>(&self, name: &str, label: &str, values: [&str; N]) -> [Option<u64>; N] {
        let all = scrape_metrics(&self.metrics);
        values.map(|value| {
            all.get(&format!(r#"token_{name}{{slot="0",{label}="{value}"}}"#)).map(|n| *n as u64)
        })
    }

    fn value(&self, series: &str) -> Option<u64> {
        scrape_metrics(&self.metrics).get(series).map(|value| *value as u64)
    }

    fn by_role(&self, name: &str) -> [u64; 3] {
        self.values(name, "role", ["officer", "user", "auditor"]).map(|count| count.expect(name))
    }

    fn objects(&self) -> [u64; 5] {
        let classes = ["secret_key", "private_key", "public_key", "certificate", "other"];
        self.values("objects", "class", classes).map(|count| count.expect("token_objects"))
    }

    fn pending_rotations(&self) -> u64 {
        self.value(r#"token_pending_rotations{slot="0"}"#).expect("token_pending_rotations")
    }

    fn next_expiry(&self, kind: &str) -> Option<u64> {
        self.values("next_expiry_timestamp_seconds", "kind", [kind])[0]
    }

    /// Checks that the next expiry is the first that `strongroom expiring` lists and that needs action, and returns it.
    #[track_caller]
    fn checked_next_expiry(&self, kind: &str) -> Option<u64> {
        let output = self.command("expiring --within 9999d --slot 0 --user user --json").run();
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        // If an item needs action, the command fails, and its list is under `shown`.
        let mut items =
            report.get("shown").unwrap_or(&report["data"])["items"].as_array().expect("items").iter();
        let first = items.find(|item| item["kind"] == kind && item["state"] != "replaced");
        assert_eq!(self.next_expiry(kind), first.map(|item| unix_time(&item["expires"])), "{report}");
        self.next_expiry(kind)
    }

    /// Self-signs a certificate for a key, and imports it beside the key's others.
    fn certify(&self, key: &str, options: &str) {
        self.run(&format!("certificate self-sign {key} {options} --out certificate.pem --force"));
        self.run("certificate import certificate.pem --beside");
    }

    /// Checks that a new service, which scans the token, reports the same as the one that has followed its changes.
    #[track_caller]
    fn assert_same_after_restart(&mut self) {
        let scrape = |address: &str| {
            let mut all: BTreeMap<_, _> = scrape_metrics(address);
            all.retain(|name, _| name.starts_with("token_") && name != LAST_BACKUP);
            all
        };
        let before = scrape(&self.metrics);
        self.host.restart(&[]);
        wait_until("the endpoint listens", || std::net::TcpStream::connect(&self.metrics).is_ok());
        assert_eq!(scrape(&self.metrics), before);
    }

    fn generate_recovery_key(&self) -> String {
        self.run("backup recovery-key generate --out recovery.key")["public_key"]
            .as_str()
            .expect("a key")
            .to_owned()
    }

    #[track_caller]
    fn wait_for_last_backup(&self, time: u64) {
        wait_until(&format!("the last backup is {time}"), || self.value(LAST_BACKUP) == Some(time));
    }

    fn doctor(&self) -> String {
        cli::combined_output(&self.command("doctor --json").run())
    }
}

fn unix_time(time: &Value) -> u64 {
    let seconds = Command::new("date").args(["+%s", "-d", time.as_str().expect("a time")]).expect_success();
    seconds.trim().parse().expect("a number")
}

#[test]
fn stale_pin_locks_nobody_and_a_locked_user_is_reported() {
    let token = MonitoredToken::start();
    let module = load_client_module(&enroll(&[&token.host], "pod", &[]));
    let session = module.session(RW).expect("a session");
    let log_in =
        |pin: &str| call!(module, C_Login, session, CKU_USER, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG);
    for _ in 0..6 {
        assert_eq!(log_in("the stale PIN"), CKR_PIN_INCORRECT);
    }
    assert_eq!(token.value(r#"service_failed_logins_total{reason="wrong_password"}"#), Some(6));
    assert_eq!((token.by_role("users"), token.by_role("locked_users")), ([1, 1, 0], [0; 3]));

    assert!((0..10).any(|guess| log_in(&format!("wrong PIN {guess}")) == CKR_PIN_LOCKED));
    assert_eq!(token.by_role("locked_users"), [0, 1, 0]);
    token.run("user unlock user");
    assert_eq!(token.by_role("locked_users"), [0; 3]);

    token.command("user create eve --role AUD").expect_success();
    assert_eq!(token.by_role("users"), [1, 1, 1]);
    token.run("user lock eve");
    assert_eq!(token.by_role("locked_users"), [0, 0, 1]);
    token.run("user delete eve");
    assert_eq!((token.by_role("users"), token.by_role("locked_users")), ([1, 1, 0], [0; 3]));
    assert_eq!(token.objects(), [0; 5], "clients and auditors are not objects");
}

#[test]
fn objects_are_counted_once_and_again_after_a_restore() {
    let mut token = MonitoredToken::start();
    create_crypto_user(&token.host.config, "bob", PIN);
    token.run("key create shared --type AES-256 --share-with bob");
    token.run("key create own --type AES-256 --user bob");
    token.run("key create pair");
    token.certify("pair", "--days 30");
    let module = load_client_module(&enroll(&[&token.host], "app", &[]));
    let session = module.user();
    module.generate_aes_key(session);
    module
        .create(session, &[number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), bytes(CKA_VALUE, b"text")])
        .expect("data");
    assert_eq!(token.objects(), [2, 1, 1, 1, 1]);

    let backup = token.run(&format!("backup create --recipient {}", token.generate_recovery_key()));
    token.run("key delete shared --yes");
    token.run("key set-validity pair --until 2040-01-01");
    assert_eq!(token.objects(), [1, 1, 1, 1, 1]);
    token.run("key create later");
    assert_eq!(token.objects(), [1, 2, 2, 1, 1]);
    token.run(&format!(
        "backup restore {} --recovery-key recovery.key --force",
        backup["file"].as_str().expect("a file")
    ));
    assert_eq!(token.objects(), [2, 1, 1, 1, 1]);
    token.assert_same_after_restart();
}

#[test]
fn rotation_is_pending_until_it_is_finished_or_cancelled() {
    let mut token = MonitoredToken::start();
    token.run("key create secret --type AES-256");
    token.run("key rotate secret");
    assert_eq!(token.pending_rotations(), 1);
    token.run("key rotate secret --finish");
    token.run("key create web");
    token.certify("web", "--days 10");
    let first = token.checked_next_expiry("certificate");
    assert_eq!(token.pending_rotations(), 0);

    token.run("key rotate web");
    assert_eq!(token.pending_rotations(), 1);
    token.assert_same_after_restart();
    token.certify("web.next", "--days 20");
    assert_eq!(token.pending_rotations(), 0);
    assert!(token.checked_next_expiry("certificate") > first, "the retired key's certificate does not count");
    assert_eq!(token.checked_next_expiry("key"), None, "the end of the grace period is no expiry");

    token.run("key rotate web");
    assert_eq!(token.pending_rotations(), 1);
    token.assert_same_after_restart();
    token.run("key delete web.next --only --with-public --yes");
    assert_eq!(token.pending_rotations(), 0);
}

#[test]
fn open_keys_and_pending_requests_are_counted() {
    let token = MonitoredToken::start();
    let (people, client) = (Approvers::generate(&["alice", "bob"]), &token.host.service().client);
    let counts =
        || ["open_keys", "pending_requests"].map(|name| token.value(&format!(r#"token_{name}{{slot="0"}}"#)));
    people.register(client);
    token.run("key create root --approvers alice,bob --needs 2");
    assert_eq!(counts(), [Some(0), Some(0)]);
    let opening = json_data(&mut client.build_command(&["key", "open", "root", "--for", "5m", "--json"]));
    assert_eq!(counts(), [Some(0), Some(1)]);
    people.approve(client, opening["request"].as_str().expect("an id"), &["alice", "bob"]);
    assert_eq!(counts(), [Some(1), Some(0)]);
    client.build_command(&["key", "close", "root"]).expect_success();
    assert_eq!(counts(), [Some(0), Some(0)]);

    let emergencies = || token.value(r#"token_emergency_commands{slot="0"}"#);
    assert_eq!(emergencies(), Some(0));
    let id = token.run("key info root")["id"].as_str().expect("an ID").to_owned();
    token.run(&format!("emergency destroy-key {id} --confirm {id}"));
    assert_eq!(emergencies(), Some(1));
}

#[test]
fn next_expiry_agrees_with_the_command() {
    let mut token = MonitoredToken::start();
    assert_eq!(["certificate", "key", "client"].map(|kind| token.next_expiry(kind)), [None; 3]);
    token.run("key create ca");
    token.certify("ca", "--days 10 --ca");
    let first = token.checked_next_expiry("certificate").expect("a certificate");
    token.certify("ca", "--days 20");
    assert_eq!(token.checked_next_expiry("certificate"), Some(first), "only a CA's certificate replaces one");
    token.certify("ca", "--days 30 --ca");
    assert!(token.checked_next_expiry("certificate") > Some(first));

    token.run("key create secret --type AES-256");
    token.run("key set-validity secret --until 2040-01-01");
    assert_eq!(token.checked_next_expiry("key"), Some(2_209_075_199));
    token.run("key set-validity ca --until 2001-01-01 --with-public");
    token.run("key set-validity ca --until none");
    assert_eq!(token.checked_next_expiry("key"), Some(978_393_599), "the public key has expired");
    token.assert_same_after_restart();
    token.run("key set-validity ca --until none --with-public");
    token.run("key delete secret --yes");
    assert_eq!(token.checked_next_expiry("key"), None);

    enroll(&[&token.host], "renewing", &["--for", "3d", "--renew"]);
    assert_eq!(token.checked_next_expiry("client"), None);
    enroll(&[&token.host], "limited", &["--for", "9d"]);
    assert!(token.checked_next_expiry("client").is_some());
}

fn flip_last_byte(path: &Path) {
    let mut content = fs::read(path).expect("the backup");
    *content.last_mut().expect("a byte") ^= 1;
    fs::write(path, content).expect("the backup");
}

#[test]
fn last_backup_agrees_with_doctor() {
    let token = MonitoredToken::start();
    let (desk, recipient) =
        (enroll(&[&token.host], "desk", &["--users", "so"]), token.generate_recovery_key());
    token.wait_for_last_backup(0);
    let create_days_ago = |days: u32| {
        let mut command = token.command(&format!("backup create --recipient {recipient} --json"));
        let output =
            command.envs(pkcs11_tests::clock::shifted_clock_env(&format!("-{days}d"))).expect_success();
        serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
    };
    let assert_doctor_shows = |backup: &Value| {
        token.wait_for_last_backup(unix_time(&backup["made"]));
        assert_contains(
            &token.doctor(),
            &format!("last backup {}", backup["made"].as_str().expect("a time")),
        );
    };
    let (older, newer) = (create_days_ago(5), create_days_ago(3));
    assert_doctor_shows(&newer);

    let newer_file = Path::new(newer["file"].as_str().expect("a file"));
    flip_last_byte(newer_file);
    token.wait_for_last_backup(unix_time(&older["made"]));
    assert_contains(&token.doctor(), "is damaged");
    flip_last_byte(newer_file);

    let out = token.directory.path().join("on-client");
    let on_client = run_for_json(
        &desk,
        &["backup", "create", "--recipient", &recipient, "--out", out.to_str().expect("text")],
    );
    assert_doctor_shows(&on_client);

    let interval = r#"token_backup_interval_seconds{slot="0"}"#;
    assert_eq!(token.value(interval), None);
    token.run(&format!("backup schedule --recipient {recipient} --every 48h"));
    assert_doctor_shows(&on_client);
    token.run(&format!("backup schedule --recipient {recipient} --every 24h"));
    assert_eq!(token.value(interval), Some(86_400));
    assert_doctor_shows(&newer);
    assert_contains(&token.doctor(), "overdue");
    assert_doctor_shows(&token.run("backup create --scheduled"));
}

//! Tests `/health` and `/ready` of `strongroom serve`, and the statistics of its calls. `cluster::availability` tests the
//! readiness of a stale host.

use crate::metrics::scrape_metrics;
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{P256, sign};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool, send_request};
use pkcs11_tests::network::{Host, address, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW, call, cheap_config, create_crypto_user};
use std::collections::BTreeMap;
use std::fs;
use std::ptr::null_mut;

/// A service with a metrics address, and no token yet.
struct MonitoredHost {
    host: Host,
    metrics: String,
    directory: tempfile::TempDir,
}

impl MonitoredHost {
    fn start() -> MonitoredHost {
        let ((directory, config), metrics) = (cheap_config(), address());
        let slot = fs::read_to_string(&config).expect("the configuration");
        fs::write(&config, format!("[service]\nmetrics = \"{metrics}\"\n{slot}")).expect("the configuration");
        let host = Host::start(&config);
        wait_until("the endpoint listens", || std::net::TcpStream::connect(&metrics).is_ok());
        MonitoredHost { host, metrics, directory }
    }

    fn create_token(&self) {
        run_for_json(&self.host.config, &["cluster", "activate"]);
        create_crypto_user(&self.host.config, "user", PIN);
    }

    #[track_caller]
    fn assert_causes(&self, expected: &[&str]) {
        assert_eq!(not_ready_causes(&self.metrics), expected);
        let metrics = scrape_metrics(&self.metrics);
        assert_eq!(metrics["service_ready"] == 1.0, expected.is_empty());
        let token_opens = expected.iter().all(|cause| *cause == "draining");
        assert_eq!(metrics[r#"token_up{slot="0"}"#] == 1.0, token_opens);
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.directory.path().join(from), self.directory.path().join(to)).expect(from);
    }
}

#[test]
fn ready_names_each_cause_and_recovers() {
    let mut monitored = MonitoredHost::start();
    monitored.assert_causes(&["token_missing"]);
    monitored.create_token();
    monitored.assert_causes(&[]);

    monitored.host.run_serve_command(&["drain"]);
    monitored.assert_causes(&["draining"]);
    monitored.rename("token.db", "away");
    monitored.assert_causes(&["token_missing", "draining"]);
    monitored.rename("away", "token.db");
    monitored.host.run_serve_command(&["drain", "--undo"]);
    monitored.assert_causes(&[]);

    let directory = monitored.directory.path().to_owned();
    monitored.rename("token.db", "away");
    fs::copy(directory.join("away"), directory.join("token.db")).expect("a copy");
    monitored.assert_causes(&["token_replaced"]);
    monitored.rename("away", "token.db");
    monitored.assert_causes(&[]);

    let seal_key = fs::read(directory.join("token.seal")).expect("the seal key");
    monitored.rename("token.seal", "away");
    monitored.assert_causes(&["seal_key_missing"]);
    monitored.rename("away", "token.seal");
    fs::write(directory.join("token.seal"), "7".repeat(64)).expect("another seal key");
    monitored.host.restart(&[]);
    wait_until("the endpoint listens", || std::net::TcpStream::connect(&monitored.metrics).is_ok());
    monitored.assert_causes(&["token_unusable"]);
    fs::write(directory.join("token.seal"), seal_key).expect("the seal key");
    monitored.assert_causes(&[]);

    for (request, status) in
        [("HEAD /ready", 200), ("GET /ready?verbose", 200), ("POST /health", 405), ("GET /ready/", 404)]
    {
        let (head, _) = send_request(&monitored.metrics, request, &[]);
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{request}: {head}");
    }
}

/// Returns the series of a metric that are not 0, by the value of their one label.
fn nonzero(metrics: &BTreeMap<String, f64>, name: &str) -> BTreeMap<String, u64> {
    let series = metrics.iter().filter(|(key, value)| key.starts_with(&format!("{name}{{")) && **value > 0.0);
    series.map(|(key, value)| (key.split('"').nth(1).expect("a label").to_owned(), *value as u64)).collect()
}

fn counts<const N: usize>(pairs: [(&str, u64); N]) -> BTreeMap<String, u64> {
    pairs.into_iter().map(|(label, count)| (label.to_owned(), count)).collect()
}

#[test]
fn calls_are_counted_by_operation_code_and_login_failure() {
    let monitored = MonitoredHost::start();
    let (config, scrape) = (&monitored.host.config, || scrape_metrics(&monitored.metrics));
    for series in [
        r#"service_failed_logins_total{reason="locked"}"#,
        r#"service_errors_total{code="CKR_DEVICE_ERROR"}"#,
        r#"service_call_duration_seconds_count{operation="sign"}"#,
    ] {
        assert_eq!(scrape()[series], 0.0, "Prometheus must see the first increase");
    }
    monitored.create_token();
    create_crypto_user(config, "other", PIN);
    let client = enroll(&[&monitored.host], "web", &["--users", "user"]);
    let module = load_client_module(&client);
    let session = module.session(RW).expect("a session");
    // The same wrong password counts once towards the lock, but each attempt is a failed login.
    for _ in 0..6 {
        assert_eq!(module.login(session, CKU_USER, b"a stale PIN"), Err(CKR_PIN_INCORRECT));
    }
    assert_eq!(module.login_user(session, CKU_USER, b"other", PIN), Err(CKR_ACTION_PROHIBITED));
    module.login(session, CKU_USER, PIN).expect("a login");
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_USER_ALREADY_LOGGED_IN));
    assert_eq!(module.set_pin(session, b"a guessed PIN", b"a newer PIN"), Err(CKR_PIN_INCORRECT));
    let key = module.generate_ec_pair(session, P256).private;
    (0..20).for_each(|_| assert_eq!(sign(&module, session, key), CKR_OK));
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    run_for_json(config, &["user", "lock", "user"]);
    assert_eq!(module.login(session, CKU_USER, PIN), Err(CKR_PIN_LOCKED));

    let check = |signatures| {
        let metrics = scrape();
        let failed_logins = nonzero(&metrics, "service_failed_logins_total");
        assert_eq!(failed_logins, counts([("wrong_password", 7), ("not_allowed", 1), ("locked", 1)]));
        let errors = nonzero(&metrics, "service_errors_total");
        assert_eq!((errors["CKR_PIN_INCORRECT"], errors["CKR_PIN_LOCKED"]), (7, 1));
        let total = |name: &str| -> f64 {
            metrics.iter().filter(|(key, _)| key.starts_with(name)).map(|(_, value)| value).sum()
        };
        assert_eq!(total("service_errors_total"), total("service_failed_calls_total"));
        assert_eq!(total("service_call_duration_seconds_count"), total("service_calls_total"));
        let calls = nonzero(&metrics, "service_call_duration_seconds_count");
        assert_eq!((calls["sign"], calls["write"], calls.get("decrypt")), (signatures, 2, None));
        let mean_login =
            metrics[r#"service_call_duration_seconds_sum{operation="login"}"#] / calls["login"] as f64;
        assert!((0.0001..30.0).contains(&mean_login), "a login hashes a password: {mean_login} s");
    };
    check(20);
    // The counts outlast their connection.
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    wait_until("the client has left", || nonzero(&scrape(), "service_connections").is_empty());
    check(20);

    // The command and the Windows provider sign through the admin protocol.
    run_for_json(config, &["user", "unlock", "user"]);
    run_for_json(config, &["key", "create", "web", "--type", "P-256"]);
    run_for_json(&client, &["crypto", "sign", "web", "--data", "a message"]);
    check(21);

    let classic = scrape_checked_by_promtool(&monitored.metrics);
    assert!(classic.contains("strongroom_service_errors_total{code=\"CKR_PIN_LOCKED\"} 1\n"), "{classic}");
}

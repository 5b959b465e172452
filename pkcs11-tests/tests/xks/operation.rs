//! Tests the operation of `strongroom kms serve`: passwords, client authentication, logging and shutdown.

use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::kms::key_store;
use pkcs11_tests::kms::key_store::{KeyStore, with_request_id};
use pkcs11_tests::kms::{Certificates, KmsConnector, Proxy, Request, bytes};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool};
use pkcs11_tests::network::address;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

fn set_mode(fixture: &KeyStore, name: &str, mode: u32) {
    let mode = std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(fixture.vault.path(name), mode).expect("a mode");
}

/// Builds the command that starts the proxy, without a password in its environment.
fn command_without_password(fixture: &KeyStore) -> Command {
    let mut command = fixture.command(&[]);
    command.env_remove("STRONGROOM_PASSWORD");
    command
}

#[test]
fn credentials_file_is_readable_only_by_its_owner() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let file: Value = serde_json::from_slice(&vault.read("pay.json")).expect("JSON");
    let names = |value: &Value| value.as_object().expect("fields").keys().cloned().collect::<BTreeSet<_>>();
    assert_eq!(
        names(&file),
        ["XksProxyAuthenticationCredential", "XksProxyUriPath"].map(String::from).into()
    );
    let credential = &file["XksProxyAuthenticationCredential"];
    assert_eq!(names(credential), ["AccessKeyId", "RawSecretAccessKey"].map(String::from).into());
    assert_eq!(fixture.pay.path, "/pay/kms/xks/v1");
    let id = &fixture.pay.access_key_id;
    let is_of_id = |byte: u8| byte.is_ascii_uppercase() || (b'2'..=b'7').contains(&byte);
    assert!((20..=30).contains(&id.len()) && id.bytes().all(is_of_id), "{id}");
    let secret = &fixture.pay.secret;
    let is_of_secret = |byte: u8| byte.is_ascii_alphanumeric() || b"/+=".contains(&byte);
    assert!(
        (43..=64).contains(&secret.len()) && secret.bytes().all(is_of_secret),
        "the secret access key has an invalid format"
    );
    let mode = std::fs::metadata(vault.path("pay.json")).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    // An existing file is never overwritten, and the failed command changes nothing.
    let before = vault.read("pay.json");
    vault.expect_failure(1, &["kms", "rotate-credentials", "pay", "--out", "pay.json"]);
    vault.expect_failure(
        1,
        &["kms", "create-store", "other", "--region", "eu-central-1", "--out", "pay.json"],
    );
    assert_eq!(vault.read("pay.json"), before);
    fixture.serve().connect().request(&fixture.pay.health()).expect_ok();
    assert!(!vault.checked_output(&["kms", "list"]).contains("other"));
}

#[test]
fn password_file_must_be_private() {
    let fixture = KeyStore::new();
    fixture.configure("[[kms.user]]\nname = \"user\"\npassword_file = \"password\"\n");
    fixture.vault.write("password", "battery-staple");
    for mode in [0o644, 0o640, 0o604] {
        set_mode(&fixture, "password", mode);
        let output = Proxy::try_start(command_without_password(&fixture), &fixture.certificates).err();
        assert!(
            output.expect("startup should fail if others can read the password file").contains("password"),
            "{mode:o}"
        );
    }
    set_mode(&fixture, "password", 0o600);
    let proxy = Proxy::start(command_without_password(&fixture), &fixture.certificates);
    proxy.connect().request(&fixture.pay.metadata("orders")).expect_ok();
}

#[test]
fn password_file_of_the_slot_is_ignored() {
    let fixture = KeyStore::new();
    fixture.configure("[[kms.user]]\nname = \"user\"\n");
    let config = String::from_utf8(fixture.vault.read("strongroom.toml")).expect("text");
    fixture
        .vault
        .write("strongroom.toml", config.replace("[[slot]]", "[[slot]]\npassword_file = 'password'"));
    fixture.vault.write("password", "battery-staple");
    set_mode(&fixture, "password", 0o600);
    let output = Proxy::try_start(command_without_password(&fixture), &fixture.certificates).err();
    assert!(output.expect("startup should fail without a password").contains("kms-user"));
}

#[test]
fn password_is_read_from_a_systemd_credential() {
    let fixture = KeyStore::new();
    fixture.configure("[[kms.user]]\nname = \"user\"\n");
    std::fs::create_dir(fixture.vault.path("credentials")).expect("create the directory");
    let command = || {
        let mut command = command_without_password(&fixture);
        command.env("CREDENTIALS_DIRECTORY", fixture.vault.path("credentials"));
        command
    };
    let output = Proxy::try_start(command(), &fixture.certificates)
        .err()
        .expect("startup should fail without a password");
    assert!(output.contains("kms-user"), "{output}");
    fixture.vault.write("credentials/kms-user", "battery-staple");
    // The mode that systemd gives to credentials.
    set_mode(&fixture, "credentials/kms-user", 0o400);
    let proxy = Proxy::start(command(), &fixture.certificates);
    proxy.connect().request(&fixture.pay.metadata("orders")).expect_ok();
}

/// If two users have key stores with the same path prefix, neither is served. Otherwise the order of users in the
/// configuration would decide whose keys are used.
#[test]
fn prefix_claimed_by_two_users_is_not_served() {
    let fixture = KeyStore::new();
    let bobs_store = key_store::create_store(&fixture.vault, "his", &["--prefix", "pay", "--user", "bob"]);
    let other = key_store::create_store(&fixture.vault, "other", &["--user", "bob"]);
    fixture.vault.write("password", "battery-staple");
    set_mode(&fixture, "password", 0o600);
    for name in ["bob", "user"] {
        fixture.configure(&format!("[[kms.user]]\nname = \"{name}\"\npassword_file = \"password\"\n"));
    }
    let proxy = Proxy::start(command_without_password(&fixture), &fixture.certificates);
    for store in [&fixture.pay, &bobs_store] {
        assert_eq!(proxy.connect().request(&store.health()).error(), (404, "InvalidUriPathException".into()));
    }
    proxy.connect().request(&other.health()).expect_ok();
}

#[test]
fn wrong_password_at_startup_causes_no_lockout() {
    let fixture = KeyStore::new();
    let mut command = fixture.command(&[]);
    command.env("STRONGROOM_PASSWORD", "no-staple");
    Proxy::try_start(command, &fixture.certificates)
        .err()
        .expect("startup should fail with a wrong password");
    fixture.serve().connect().request(&fixture.pay.health()).expect_ok();
}

/// A password change ends all of the user's logins, including the XKS proxy's. The proxy must log in again once its
/// password file is updated. Until then, it must not lock the user out by retrying the old password.
#[test]
fn changed_password_is_reloaded_from_its_file() {
    let fixture = KeyStore::new();
    fixture.configure("[[kms.user]]\nname = \"user\"\npassword_file = \"password\"\n");
    fixture.vault.write("password", "battery-staple");
    set_mode(&fixture, "password", 0o600);
    let proxy = Proxy::start(command_without_password(&fixture), &fixture.certificates);
    let mut kms = proxy.connect();
    let request = fixture.pay.encrypt("orders", b"a data key", None);
    kms.request(&request).expect_ok();
    let mut change = fixture.vault.command(&["user", "change-password"]);
    let changed = change.env("STRONGROOM_NEW_PASSWORD", "new-staple").run();
    assert!(changed.status.success());
    poll_until_some("the end of the login", || (kms.request(&request).status != 200).then_some(()));
    for _ in 0..50 {
        assert_eq!(kms.request(&request).error(), (500, "InternalException".into()));
    }
    fixture.vault.write("password", "new-staple");
    poll_until_some("a new login", || (kms.request(&request).status == 200).then_some(()));
}

/// If the key store's owner is deleted, the proxy must report an internal error. Reporting a missing key store or key
/// instead could lead to the loss of a KMS key.
#[test]
fn deleted_user_is_not_reported_as_missing_key_store() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let backup = |words: &[&str]| {
        let ran = vault.command(words).env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase").output();
        assert!(ran.expect("strongroom").status.success(), "{words:?}");
    };
    backup(&["backup", "create", "--out", "copy"]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let requests = [fixture.pay.health(), fixture.pay.encrypt("orders", b"a data key", None)];
    requests.iter().for_each(|request| drop(kms.request(request).expect_ok()));
    vault.checked_output(&["user", "delete", "user", "--destroy-objects"]);
    let messages = poll_until_some("a complaint in the log", || {
        for request in &requests {
            let response = kms.request(request);
            // The health response has status 200, and reports the problem in its body.
            let (status, name) = if response.status == 200 { (200, String::new()) } else { response.error() };
            assert!(status == 200 || (status, &*name) == (500, "InternalException"), "{status} {name}");
        }
        let messages = String::from_utf8(vault.read("messages")).expect("text");
        messages.contains("no longer exists").then_some(messages)
    });
    assert!(messages.contains("--only-user user"), "{messages}");
    // Restore the user from the backup, as the proxy's log suggests. The proxy must recover without a restart.
    backup(&["backup", "restore", "copy", "--only-user", "user"]);
    poll_until_some("the user's return", || (kms.request(&requests[1]).status == 200).then_some(()));
}

#[test]
fn mutual_tls_accepts_only_configured_kms_certificates() {
    let fixture = KeyStore::new();
    let certificates = &fixture.certificates;
    certificates.create_root_ca("amazon");
    certificates.create_root_ca("others");
    certificates.issue("kms", Certificates::KMS_SUBJECT_NAME, "amazon");
    certificates.issue("second", "cks.kms.us-east-1.amazonaws.com", "amazon");
    certificates.issue("other-region", "cks.kms.us-west-2.amazonaws.com", "amazon");
    certificates.issue("impostor", Certificates::KMS_SUBJECT_NAME, "others");
    let names =
        ["--client-name", Certificates::KMS_SUBJECT_NAME, "--client-name", "cks.kms.us-east-1.amazonaws.com"];
    let words = [&["--client-ca", "amazon.pem"][..], &names].concat();
    let proxy = Proxy::start(fixture.command(&words), certificates);
    let served =
        |caller: KmsConnector| caller.connect().and_then(|mut kms| kms.try_request(&fixture.pay.health()));
    for version in rustls::ALL_VERSIONS {
        let caller = |name| KmsConnector::new(proxy.address, certificates, name, &[*version]);
        for region in ["kms", "second"] {
            assert_eq!(served(caller(Some(region))).expect("KMS").status, 200, "{version:?}: {region}");
        }
        for untrusted in ["other-region", "impostor"] {
            assert!(served(caller(Some(untrusted))).is_err(), "{version:?}: {untrusted}");
        }
        // A client without a certificate, such as a load balancer, may connect and use `/ping`, but not the XKS API.
        let refused = served(caller(None)).expect("a response");
        assert_eq!(refused.error(), (401, "AuthenticationFailedException".into()), "{version:?}");
        caller(None).connect().expect("a connection").request(&fixture.pay.ping()).expect_ok();
    }
}

#[test]
fn expired_request_is_rejected() {
    let fixture = KeyStore::new();
    let request = fixture.pay.encrypt("orders", b"a data key", None);
    let request_with_clock_shift = |shift: &str| {
        let mut command = fixture.command(&[]);
        command.envs(shifted_clock_env(shift));
        let proxy = Proxy::start(command, &fixture.certificates);
        proxy.connect().request(&request)
    };
    request_with_clock_shift("+4m").expect_ok();
    assert_eq!(request_with_clock_shift("+6m").error(), (401, "AuthenticationFailedException".into()));
}

/// Two legitimate requests can be byte-identical, because their timestamps have a resolution of one second.
/// Threat model, "AWS KMS": the proxy's private TLS key, and the network to KMS
#[test]
fn duplicate_request_is_accepted_only_briefly() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let seen = Request {
        time: Some(SystemTime::now()),
        ..with_request_id(fixture.pay.encrypt("orders", b"a data key", None), "seen")
    };
    (0..3).for_each(|_| drop(kms.request(&seen).expect_ok()));
    let refused =
        poll_until_some("a refusal", || Some(kms.request(&seen)).filter(|response| response.status != 200));
    assert_eq!(refused.error(), (401, "AuthenticationFailedException".into()));
    kms.request(&Request { time: None, ..seen }).expect_ok();
    let line = poll_until_some("a line", || proxy.lines().into_iter().find(|line| line["status"] == 401));
    assert_eq!(line["reason"], "the request is a replay of one that was already accepted");
}

#[test]
fn unsigned_requests_cannot_flood_the_log_or_hide_signed_ones() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let stale = Request { time: Some(SystemTime::UNIX_EPOCH), ..fixture.pay.health() };
    (0..200).for_each(|_| assert_eq!(kms.request(&stale).status, 401));
    let id = "x\u{9b}\u{202e}";
    kms.request(&with_request_id(fixture.pay.encrypt("orders", b"a data key", None), id)).expect_ok();
    proxy.log_line_for(id);
    let refusals = proxy.lines().iter().filter(|line| line["status"] == 401).count();
    assert!((1..100).contains(&refusals), "{refusals}");
}

#[test]
fn audit_log_records_the_kms_principal() {
    let fixture = KeyStore::new();
    let attribute = ["--name", "strongroom-audit-use", "--value", "true"];
    fixture.vault.checked_output(&[&["key", "set-attribute", "orders"][..], &attribute].concat());
    fixture.vault.checked_output(&["kms", "add-key", "pay", "quiet"]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&fixture.pay.encrypt("quiet", b"a data key", None)).expect_ok();
    let encrypted = kms
        .request(&with_request_id(fixture.pay.encrypt("orders", b"a data key", None), "first"))
        .expect_ok();
    kms.request(&with_request_id(fixture.pay.decrypt("orders", &encrypted, None), "second")).expect_ok();
    let uses = fixture.vault.audit_events("use");
    let requests: Vec<&Value> = uses.iter().map(|entry| &entry["details"]["kms_request"]).collect();
    // Do not count the entries: an encryption with an integrity value also decrypts, which may be logged as a second
    // use of the key.
    assert!(requests.contains(&&"first".into()) && requests.contains(&&"second".into()), "{uses:?}");
    for entry in &uses {
        assert!(entry["details"]["kms_request"].is_string(), "{entry}");
        assert_eq!(entry["details"]["kms_principal"], "arn:aws:iam::123456789012:user/Alice");
    }
}

/// An unavailable token must not be reported as a missing key, which could lead to the loss of a KMS key.
#[test]
fn unavailable_token_is_not_reported_as_missing_key() {
    let (fixture, metrics) = (KeyStore::new(), address());
    let proxy = Proxy::start(fixture.command(&["--metrics", &metrics]), &fixture.certificates);
    let mut kms = proxy.connect();
    wait_until("the proxy is ready", || not_ready_causes(&metrics).is_empty());
    let (store, away) = (&fixture.pay, fixture.vault.path("away"));
    std::fs::create_dir(&away).expect("create the directory");
    let move_token = |from: &Path, to: &Path| {
        for name in ["token.db", "token.db-wal", "token.db-shm"] {
            std::fs::rename(from.join(name), to.join(name)).expect("a file");
        }
    };
    move_token(fixture.vault.directory(), &away);
    // Send requests for three seconds, so that the proxy's caches, which last at most two seconds, expire.
    let since = Instant::now();
    while since.elapsed() < Duration::from_secs(3) {
        for request in [store.metadata("orders"), store.encrypt("orders", b"a data key", None)] {
            let response = kms.request(&request);
            assert!([200, 500, 503].contains(&response.status), "{:?}", response.error());
        }
    }
    assert_eq!(not_ready_causes(&metrics)[0], "token_missing");
    move_token(&away, fixture.vault.directory());
    poll_until_some("a healthy service", || (kms.request(&store.ping()).status == 200).then_some(()));
    kms.request(&store.encrypt("orders", b"a data key", None)).expect_ok();
    wait_until("the proxy is ready again", || not_ready_causes(&metrics).is_empty());
    assert!(scrape_checked_by_promtool(&metrics).contains("strongroom_kms_request_duration_seconds_bucket{"));
}

#[test]
fn ciphertexts_decrypt_after_sigterm_and_restart() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let encrypted = kms.request(&fixture.pay.encrypt("orders", b"a data key", None)).expect_ok();
    let idle: Vec<_> = (0..10).map(|_| proxy.connect()).collect();
    assert!(proxy.terminate().success());
    drop(idle);
    assert!(kms.try_request(&fixture.pay.health()).is_err());
    let decrypted =
        fixture.serve().connect().request(&fixture.pay.decrypt("orders", &encrypted, None)).expect_ok();
    assert_eq!(bytes(&decrypted["plaintext"]), b"a data key");
}

/// During shutdown the proxy must close connections instead of returning errors. KMS retries after a closed connection,
/// but treats an error response as final.
#[test]
fn shutdown_under_load_returns_no_error_responses() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let (caller, served_threads) = (proxy.connector(), AtomicUsize::new(0));
    let load = |thread: usize| {
        let mut response_count = 0;
        while let Ok(mut kms) = caller.connect() {
            while let Ok(response) = {
                let request = fixture.pay.encrypt("orders", b"a data key", None);
                kms.try_request(&with_request_id(request, &format!("{thread} {response_count}")))
            } {
                response.expect_ok();
                served_threads.fetch_add(usize::from(response_count == 0), Ordering::Relaxed);
                response_count += 1;
            }
        }
        response_count
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|thread| scope.spawn(move || load(thread))).collect();
        wait_until("each thread has a response", || served_threads.load(Ordering::Relaxed) == 8);
        assert!(proxy.terminate().success());
        assert!(
            threads.into_iter().all(|thread| thread.join().expect("all responses should be successful") > 0)
        );
    });
}

#[test]
fn systemd_unit_matches_the_configuration() {
    let fixture = KeyStore::new();
    fixture.configure("[[kms.user]]\nname = \"user\"\n");
    let unit = fixture.vault.checked_output(&["kms", "serve", "--print-unit"]);
    for expected in ["[Service]", "kms serve", "kms-user", "Restart=", "[Install]"] {
        assert!(unit.contains(expected), "{expected}: {unit}");
    }
    assert!(!unit.contains("battery-staple"));
}

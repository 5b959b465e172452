//! Tests that `strongroom kms serve` picks up changed keys, credentials and certificates without a restart.

use pkcs11_tests::kms::key_store::{KeyStore, REGION};
use pkcs11_tests::kms::{Connection, ExternalKeyStore, Request, bytes};
use pkcs11_tests::wait::poll_until_some;
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// Repeats the request until the response has this status, and returns the name of the error. Panics on timeout.
fn wait_for_status(kms: &mut Connection, request: &Request, status: u16) -> String {
    let response = poll_until_some(&format!("{status} for {}", request.path), || {
        let response = kms.request(request);
        (response.status == status).then_some(response)
    });
    response.json()["errorName"].as_str().unwrap_or_default().to_owned()
}

fn assert_decrypts(kms: &mut Connection, store: &ExternalKeyStore, encrypted: &Value) {
    let decrypted = kms.request(&store.decrypt("orders", encrypted, None)).expect_ok();
    assert_eq!(bytes(&decrypted["plaintext"]), b"a data key");
}

#[test]
fn current_and_previous_credentials_are_both_valid() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let rotated = |name: &str| {
        fixture.vault.checked_output(&["kms", "rotate-credentials", "pay", "--out", name]);
        ExternalKeyStore::read(&fixture.vault.path(name), REGION)
    };
    let (first, second) = (&fixture.pay, rotated("second.json"));
    assert!(first.access_key_id != second.access_key_id && first.secret != second.secret);
    wait_for_status(&mut kms, &second.health(), 200);
    kms.request(&first.health()).expect_ok();
    let third = rotated("third.json");
    wait_for_status(&mut kms, &third.health(), 200);
    kms.request(&second.health()).expect_ok();
    assert_eq!(wait_for_status(&mut kms, &first.health(), 401), "AuthenticationFailedException");
    fixture.vault.checked_output(&["kms", "rotate-credentials", "pay", "--end-old"]);
    wait_for_status(&mut kms, &second.health(), 401);
    kms.request(&third.health()).expect_ok();
}

#[test]
fn added_and_removed_keys_take_effect_without_restart() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let (vault, store) = (&fixture.vault, &fixture.pay);
    let later = store.encrypt("later", b"a data key", None);
    assert_eq!(wait_for_status(&mut kms, &later, 404), "KeyNotFoundException");
    vault.checked_output(&["kms", "add-key", "pay", "later"]);
    wait_for_status(&mut kms, &later, 200);
    vault.checked_output(&["kms", "remove-key", "pay", "later"]);
    assert_eq!(wait_for_status(&mut kms, &later, 404), "KeyNotFoundException");
    vault.checked_output(&["kms", "add-key", "pay", "again", "--key", "later"]);
    wait_for_status(&mut kms, &store.encrypt("again", b"a data key", None), 200);
    vault.checked_output(&["key", "delete", "later", "--yes"]);
    assert_eq!(wait_for_status(&mut kms, &store.metadata("again"), 404), "KeyNotFoundException");
    vault.checked_output(&["kms", "delete-store", "pay"]);
    assert_eq!(wait_for_status(&mut kms, &store.health(), 404), "InvalidUriPathException");
    assert!(
        vault.keys().iter().any(|key| key["label"] == "orders"),
        "deleting a key store should keep its keys"
    );
    vault.checked_output(&["kms", "create-store", "new", "--region", REGION]);
    wait_for_status(&mut kms, &ExternalKeyStore::read(&vault.path("new.json"), REGION).health(), 200);
}

/// Threat model, "AWS KMS": access to the KMS key in AWS
#[test]
fn suspended_key_rejects_all_operations() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let encryption = store.encrypt("orders", b"a data key", None);
    let encrypted = kms.request(&encryption).expect_ok();
    fixture.vault.checked_output(&["key", "suspend", "orders"]);
    assert_eq!(wait_for_status(&mut kms, &encryption, 400), "InvalidStateException");
    let refused = kms.request(&store.decrypt("orders", &encrypted, None)).error();
    assert_eq!(refused, (400, "InvalidStateException".into()));
    assert_eq!(kms.request(&store.metadata("orders")).expect_ok()["keyStatus"], "DISABLED");
    fixture.vault.checked_output(&["key", "resume", "orders"]);
    wait_for_status(&mut kms, &encryption, 200);
    assert_decrypts(&mut kms, store, &encrypted);
    assert_eq!(kms.request(&store.metadata("orders")).expect_ok()["keyStatus"], "ENABLED");
}

#[test]
fn key_validity_dates_are_enforced() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let encryption = store.encrypt("orders", b"a data key", None);
    let encrypted = kms.request(&encryption).expect_ok();
    // Use dates two days away, so that the result is the same if the test runs across midnight.
    let two_days = Duration::from_secs(2 * 86_400);
    let day = |time| humantime::format_rfc3339_seconds(time).to_string()[..10].to_owned();
    let (before, after) = (day(SystemTime::now() - two_days), day(SystemTime::now() + two_days));
    let valid = |from: &str, until: &str| {
        fixture.vault.checked_output(&["key", "set-validity", "orders", "--from", from, "--until", until]);
    };
    valid("none", &before);
    assert_eq!(wait_for_status(&mut kms, &encryption, 400), "InvalidStateException");
    assert_decrypts(&mut kms, store, &encrypted);
    assert_eq!(kms.request(&store.metadata("orders")).expect_ok()["keyStatus"], "DISABLED");
    valid(&after, "none");
    assert_eq!(
        wait_for_status(&mut kms, &store.decrypt("orders", &encrypted, None), 400),
        "InvalidStateException"
    );
    assert_eq!(kms.request(&encryption).error(), (400, "InvalidStateException".into()));
    valid(&before, &after);
    wait_for_status(&mut kms, &encryption, 200);
    assert_decrypts(&mut kms, store, &encrypted);
}

#[test]
fn rotated_keys_decrypt_earlier_ciphertexts() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let encryption = store.encrypt("orders", b"a data key", None);
    let mut versions = vec![kms.request(&encryption).expect_ok()];
    assert_eq!(versions[0].get("ciphertextMetadata"), None, "version 1 should have no ciphertext metadata");
    for version in 2..=3_u32 {
        fixture.vault.checked_output(&["key", "rotate", "orders"]);
        let encrypted = poll_until_some("the new version", || {
            let encrypted = kms.request(&encryption).expect_ok();
            (bytes(&encrypted["ciphertextMetadata"]) == version.to_be_bytes()).then_some(encrypted)
        });
        versions.push(encrypted);
        versions.iter().for_each(|encrypted| assert_decrypts(&mut kms, store, encrypted));
    }
    // A newly started service also knows all versions.
    drop(proxy);
    let proxy = fixture.serve();
    versions.iter().for_each(|encrypted| assert_decrypts(&mut proxy.connect(), store, encrypted));
}

/// The key belongs to bob, who cannot see that another user's key store contains it. His `key rotate` therefore creates
/// a pending version, and KMS must keep encrypting with the active one.
#[test]
fn pending_key_version_is_not_used_for_encryption() {
    let fixture = KeyStore::new();
    let bob = |line: &str| {
        fixture.vault.checked_output(&line.split(' ').chain(["--user", "bob"]).collect::<Vec<_>>())
    };
    bob("key create bobs --type AES-256 --share-with user");
    fixture.vault.checked_output(&["kms", "remove-key", "pay", "orders"]);
    bob("key rotate bobs");
    // A suspended pending version must not prevent the key from being added to the key store: only the active version
    // counts.
    bob("key suspend bobs.next");
    fixture.vault.checked_output(&["kms", "add-key", "pay", "orders", "--key", "bobs"]);
    bob("key resume bobs.next");
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let encryption = fixture.pay.encrypt("orders", b"a data key", None);
    let encrypted = kms.request(&encryption).expect_ok();
    assert_eq!(encrypted.get("ciphertextMetadata"), None, "version 1");
    bob("key unshare bobs user --only");
    assert_eq!(wait_for_status(&mut kms, &encryption, 400), "InvalidStateException");
    assert_eq!(kms.request(&fixture.pay.metadata("orders")).expect_ok()["keyStatus"], "DISABLED");
    bob("key share bobs user");
    bob("key delete bobs.next --yes");
    wait_for_status(&mut kms, &encryption, 200);
    assert_decrypts(&mut kms, &fixture.pay, &encrypted);
    bob("key rotate bobs");
    bob("key rotate bobs --finish");
    poll_until_some("version 2", || kms.request(&encryption).expect_ok().get("ciphertextMetadata").map(drop));
    assert_decrypts(&mut kms, &fixture.pay, &encrypted);
}

/// A pending (not yet active) key version must be able to decrypt, because earlier Strongroom builds encrypted with the
/// newest version even if it was pending.
#[test]
fn pending_key_version_can_decrypt() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    vault.checked_output(&["kms", "remove-key", "pay", "orders"]);
    vault.checked_output(&["key", "rotate", "orders"]);
    vault.checked_output(&["kms", "add-key", "pay", "orders", "--key", "orders"]);
    // Encrypt while version 2 is active, and then roll the token's files back to when that version was pending.
    vault.run_shell("mkdir pending && cp token.db* pending");
    vault.checked_output(&["key", "rotate", "orders", "--finish"]);
    let proxy = fixture.serve();
    let encrypted = proxy.connect().request(&fixture.pay.encrypt("orders", b"a data key", None)).expect_ok();
    assert_eq!(bytes(&encrypted["ciphertextMetadata"]), 2_u32.to_be_bytes());
    proxy.terminate();
    vault.run_shell("rm token.db* && cp pending/* .");
    assert_eq!(vault.json(&["key", "info", "orders.next"])["state"], "waits");
    let proxy = fixture.serve();
    assert_decrypts(&mut proxy.connect(), &fixture.pay, &encrypted);
}

/// Restores a key's first version from a backup taken before the first rotation, when the key had no version number
/// yet. The restored version must decrypt its old ciphertexts.
#[test]
fn first_key_version_restored_from_backup_can_decrypt() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let passphrase = |words: &[&str]| {
        let ran = vault.command(words).env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase").output();
        assert!(ran.expect("strongroom").status.success(), "{words:?}");
    };
    let id = vault.json(&["key", "info", "orders"])["id"].as_str().expect("an id").to_owned();
    passphrase(&["backup", "create", "--out", "early"]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let encrypted = kms.request(&fixture.pay.encrypt("orders", b"a data key", None)).expect_ok();
    vault.checked_output(&["key", "rotate", "orders"]);
    vault.checked_output(&["key", "delete", "orders.v1", "--yes"]);
    let decryption = fixture.pay.decrypt("orders", &encrypted, None);
    assert_eq!(wait_for_status(&mut kms, &decryption, 400), "InvalidCiphertextException");
    passphrase(&["backup", "restore", "early", "--only-key", &id]);
    wait_for_status(&mut kms, &decryption, 200);
    assert_decrypts(&mut kms, &fixture.pay, &encrypted);
    // The newest version still encrypts.
    let newer = kms.request(&fixture.pay.encrypt("orders", b"a data key", None)).expect_ok();
    assert_eq!(bytes(&newer["ciphertextMetadata"]), 2_u32.to_be_bytes());
}

/// Behind a load balancer, one proxy may be asked to decrypt what another has just encrypted with a new key version. It
/// must succeed, even if it has cached the old list of versions.
#[test]
fn all_proxies_decrypt_immediately_after_key_rotation() {
    let fixture = KeyStore::new();
    let proxies = [fixture.serve(), fixture.serve()];
    let mut services = proxies.each_ref().map(pkcs11_tests::kms::Proxy::connect);
    let encryption = fixture.pay.encrypt("orders", b"a data key", None);
    for _ in 0..3 {
        // Use the key through both proxies first, so that each has cached its list of versions.
        services.iter_mut().for_each(|kms| drop(kms.request(&encryption).expect_ok()));
        fixture.vault.checked_output(&["key", "rotate", "orders"]);
        let encrypted = services[0].request(&encryption).expect_ok();
        assert_decrypts(&mut services[1], &fixture.pay, &encrypted);
        let encrypted = services[1].request(&encryption).expect_ok();
        assert_decrypts(&mut services[0], &fixture.pay, &encrypted);
    }
}

#[test]
fn concurrent_requests_succeed_during_changes() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let is_over = AtomicBool::new(false);
    let run_client = |number: u8| {
        let mut kms = proxy.connect();
        while !is_over.load(Ordering::Relaxed) {
            let plaintext = [number; 32];
            let encrypted =
                kms.request(&fixture.pay.encrypt("orders", &plaintext, Some(&plaintext))).expect_ok();
            let decrypted =
                kms.request(&fixture.pay.decrypt("orders", &encrypted, Some(&plaintext))).expect_ok();
            assert_eq!(bytes(&decrypted["plaintext"]), plaintext);
        }
    };
    let change = || {
        for number in 0..5 {
            fixture.vault.checked_output(&["key", "rotate", "orders"]);
            fixture.vault.checked_output(&["kms", "add-key", "pay", &format!("new-{number}")]);
        }
        // Rotate the credentials only once, because the clients still use the previous credentials, which a second
        // rotation would revoke.
        fixture.vault.checked_output(&["kms", "rotate-credentials", "pay"]);
    };
    std::thread::scope(|scope| {
        let run_client = &run_client;
        (0..8).for_each(|number| drop(scope.spawn(move || run_client(number))));
        let changed = scope.spawn(change).join();
        is_over.store(true, Ordering::Relaxed);
        changed.expect("the configuration changes should succeed");
    });
}

#[test]
fn renewed_certificate_is_reloaded() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let certificate = || {
        let kms = proxy.connect();
        kms.stream.conn.peer_certificates().expect("a certificate")[0].to_vec()
    };
    let (mut open, first) = (proxy.connect(), certificate());
    fixture.certificates.issue("proxy", pkcs11_tests::kms::Certificates::HOST, "ca");
    poll_until_some("the new certificate", || (certificate() != first).then_some(()));
    open.request(&fixture.pay.health()).expect_ok();
    // A corrupt file causes no outage: the previous certificate stays in use.
    let second = certificate();
    fixture.vault.write("proxy.pem", "half of a certificate");
    for _ in 0..20 {
        assert_eq!(certificate(), second);
        std::thread::sleep(Duration::from_millis(150));
    }
}

#[test]
fn suspended_credential_key_is_refused() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&fixture.pay.health()).expect_ok();
    let label = format!("AWS KMS pay {}", fixture.pay.access_key_id);
    fixture.vault.checked_output(&["key", "suspend", &label]);
    wait_for_status(&mut kms, &fixture.pay.health(), 401);
}

#[test]
fn former_owner_cannot_replace_the_version_that_encrypts() {
    let fixture = KeyStore::new();
    fixture.vault.run_shell(
        "bob() { strongroom key $@ --user bob; }
        bob create given --type AES-256; bob rotate given; bob transfer given --to user --only
        strongroom kms add-key pay given --key given
        bob rotate given.next --retire-now; bob share given.next user",
    );
    let proxy = fixture.serve();
    let encrypted = proxy.connect().request(&fixture.pay.encrypt("given", b"a data key", None)).expect_ok();
    assert_eq!(encrypted.get("ciphertextMetadata"), None, "version 1");
}

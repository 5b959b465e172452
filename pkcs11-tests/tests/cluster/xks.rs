//! Tests AWS KMS against a cluster: every host serves the same key stores, and reports the cluster's health.

use crate::support::{A, B, TestCluster};
use pkcs11_tests::PIN;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::kms::{Certificates, ExternalKeyStore, Proxy, bytes};
use pkcs11_tests::wait::poll_until_some;

const REGION: &str = "eu-central-1";

/// Sends an XKS health check to a proxy. Returns the health status of the proxy's own host, and the number of hosts in
/// the response.
fn query_health(proxy: &Proxy, store: &ExternalKeyStore) -> (String, usize) {
    let response = proxy.connect().request(&store.health()).expect_ok();
    let hosts = response["ekmFleetDetails"].as_array().expect("hosts").clone();
    (hosts[0]["healthStatus"].as_str().expect("a status").to_owned(), hosts.len())
}

#[test]
fn every_host_serves_the_same_key_store() {
    let hosts = TestCluster::new();
    let file = hosts.directory().join("pay.json");
    let out = file.to_str().expect("text");
    hosts.strongroom(A, &["kms", "create-store", "pay", "--region", REGION, "--out", out], "");
    hosts.strongroom(A, &["kms", "add-key", "pay", "orders"], "");
    let store = ExternalKeyStore::read(&file, REGION);
    let directory = hosts.directory().join("certificates");
    std::fs::create_dir(&directory).expect("create the directory");
    let certificates = Certificates::new(&directory);
    let serve = |host| {
        let mut command = hosts.command(host, &["kms", "serve"]);
        command.user_password(PIN);
        Proxy::start(command, &certificates)
    };
    let (a, b) = (serve(A), serve(B));

    let encrypted = a.connect().request(&store.encrypt("orders", b"a data key", None)).expect_ok();
    let decryption = store.decrypt("orders", &encrypted, None);
    let opens = || {
        let response = b.connect().request(&decryption);
        (response.status == 200).then(|| response.expect_ok())
    };
    assert_eq!(bytes(&poll_until_some("B has the key store", opens)["plaintext"]), b"a data key");

    poll_until_some("B is in step", || (query_health(&b, &store) == ("ACTIVE".into(), 3)).then_some(()));
    hosts.partition(B);
    poll_until_some("B says that it is cut off", || {
        (query_health(&b, &store) == ("DEGRADED".into(), 3)).then_some(())
    });
    assert_eq!(
        bytes(&opens().expect("a partitioned host should still serve KMS requests")["plaintext"]),
        b"a data key"
    );
    hosts.heal(B);
    poll_until_some("B is in step again", || {
        (query_health(&b, &store) == ("ACTIVE".into(), 3)).then_some(())
    });
}

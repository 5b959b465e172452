//! Tests AWS KMS against a cluster: every host serves the same key stores, and reports the cluster's health.

#[allow(dead_code)]
#[path = "cluster/hosts.rs"]
mod hosts;

use hosts::{A, B, Hosts};
use pkcs11_tests::PIN;
use pkcs11_tests::kms::{Certificates, Proxy, Store, bytes, soon};

const REGION: &str = "eu-central-1";

/// Returns a host's own health status, and the number of hosts that it lists.
fn health(proxy: &Proxy, store: &Store) -> (String, usize) {
    let answer = proxy.connect().ask(&store.health()).fine();
    let hosts = answer["ekmFleetDetails"].as_array().expect("hosts").clone();
    (hosts[0]["healthStatus"].as_str().expect("a status").to_owned(), hosts.len())
}

#[test]
fn each_host_answers_for_the_same_key_store() {
    let hosts = Hosts::new();
    let file = hosts.folder().join("pay.json");
    let out = file.to_str().expect("text");
    hosts.strongroom(A, &["kms", "create-store", "pay", "--region", REGION, "--out", out], "");
    hosts.strongroom(A, &["kms", "add-key", "pay", "orders"], "");
    let store = Store::read(&file, REGION);
    let folder = hosts.folder().join("certificates");
    std::fs::create_dir(&folder).expect("a folder");
    let certificates = Certificates::new(&folder);
    let serve = |host| {
        let mut command = hosts.command(host, &["kms", "serve"]);
        command.env("STRONGROOM_PASSWORD", std::str::from_utf8(PIN).expect("text"));
        Proxy::start(command, &certificates)
    };
    let (a, b) = (serve(A), serve(B));

    let encrypted = a.connect().ask(&store.encrypt("orders", b"a data key", None)).fine();
    let decryption = store.decrypt("orders", &encrypted, None);
    let opens = || {
        let answer = b.connect().ask(&decryption);
        (answer.status == 200).then(|| answer.fine())
    };
    assert_eq!(bytes(&soon("B has the key store", opens)["plaintext"]), b"a data key");

    soon("B is in step", || (health(&b, &store) == ("ACTIVE".into(), 3)).then_some(()));
    hosts.cut(B);
    soon("B says that it is cut off", || (health(&b, &store) == ("DEGRADED".into(), 3)).then_some(()));
    assert_eq!(bytes(&opens().expect("KMS is served all the same")["plaintext"]), b"a data key");
    hosts.mend(B);
    soon("B is in step again", || (health(&b, &store) == ("ACTIVE".into(), 3)).then_some(()));
}

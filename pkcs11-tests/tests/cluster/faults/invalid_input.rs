//! Tests a cluster with invalid configuration and input: wrong certificates, passwords and etcd prefixes, a corrupt
//! epoch key (the cluster's replication key), and replayed join requests. Each must be rejected with a reason, and the
//! token must keep working.

use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::wait::poll_until_some;
use std::path::Path;
use std::process::Command;

pub fn check_invalid_input_is_rejected(hosts: &mut TestCluster) {
    check_invalid_etcd_settings(hosts);
    check_tampered_epoch_key(hosts);
    check_replayed_join_request(hosts);
}

/// Creates an unrelated CA, and a certificate issued by it.
fn create_untrusted_certificates(directory: &Path) {
    let openssl = |words: &str| {
        let done = Command::new("openssl").current_dir(directory).args(words.split(' ')).output();
        assert!(done.expect("openssl is needed: run `ci/install openssl`").status.success(), "{words}");
    };
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(&format!(
        "req -x509 {key} -keyout foreign-ca.key -out foreign-ca.pem -days 2 -subj /CN=foreign-ca"
    ));
    openssl(&format!("req -new {key} -keyout foreign.key -out foreign.csr -subj /CN=foreign"));
    openssl(
        "x509 -req -in foreign.csr -CA foreign-ca.pem -CAkey foreign-ca.key -CAcreateserial -out foreign.pem -days 2",
    );
}

fn check_invalid_etcd_settings(hosts: &mut TestCluster) {
    create_untrusted_certificates(hosts.directory());
    std::fs::write(hosts.directory().join("wrong.pw"), "wrong").expect("password");
    hosts.stop_agent(C);
    let right = std::fs::read_to_string(&hosts.config).expect("configuration");
    // A port that is bound, and has no listener, refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = closed.local_addr().expect("the address");
    let closed_endpoint = format!("endpoints = [\"https://{address}\"] # [");
    let refused = format!("{address}: Connection refused");
    let wrong: [(&[(&str, &str)], &str); 8] = [
        (
            &[
                ("certificate = \"host.pem\"", "certificate = \"foreign.pem\""),
                ("\"host.key\"", "\"foreign.key\""),
            ],
            "certificate",
        ),
        (&[("ca = \"ca.pem\"", "ca = \"foreign-ca.pem\"")], "certificate"),
        (&[("ca = \"ca.pem\"", "ca = \"not-there.pem\"")], "not-there.pem"),
        (&[("\"engine.pw\"", "\"wrong.pw\"")], "authentication failed"),
        (&[("durability", "prefix = \"elsewhere/\"\ndurability")], "permission denied"),
        (&[("durability", "prefix = \"strongroom/of-others/\"\ndurability")], "wrong cluster"),
        (&[("https://127.0.0.1:", "https://127.0.0.1:99")], "invalid port"),
        (&[("endpoints = [", &closed_endpoint)], &refused),
    ];
    let other = hosts.directory().join("wrong.toml");
    for (changes, expected_error) in wrong {
        let text = changes.iter().fold(right.clone(), |text, (old, new)| text.replace(old, new));
        std::fs::write(&other, text).expect("configuration");
        let own = std::mem::replace(&mut hosts.config, other.clone());
        hosts.spawn_agent(C);
        hosts.wait_until_disconnected_with(C, expected_error);
        let user = hosts.user(C);
        assert_eq!(hosts.sign(user, hosts.find(user, "constant")[0]), CKR_OK, "{changes:?}");
        hosts.kill_agent(C);
        hosts.config = own;
    }
    hosts.start_agent(C);
}

/// Rotates the cluster key (starts a new epoch) while host C is offline. Then corrupts the new key's record in etcd,
/// while no replication agent is running to repair it. Checks that C reports the error, and recovers once the other
/// hosts are back.
fn check_tampered_epoch_key(hosts: &mut TestCluster) {
    hosts.stop_agent(C);
    hosts.strongroom(A, &["cluster", "rotate"], "");
    let user = hosts.user(A);
    hosts.generate_pair(user, "of-the-new-epoch");
    let session_b = hosts.user(B);
    poll_until_some("B has it", || hosts.find(session_b, "of-the-new-epoch").first().copied());
    for host in [A, B] {
        hosts.stop_agent(host);
    }
    for epoch in hosts.etcd.keys(&format!("{}e/", hosts.etcd_prefix())) {
        hosts.etcd.put(&epoch, b"altered");
    }
    hosts.spawn_agent(C);
    hosts.wait_until_disconnected_with(C, "wrong epoch");
    let user = hosts.user(C);
    assert_eq!(hosts.sign(user, hosts.find(user, "constant")[0]), CKR_OK);
    hosts.generate_pair(user, "of-the-old-epoch");
    [A, B].iter().for_each(|host| hosts.start_agent(*host));
    hosts.wait_until_connected(C);
    assert_keys_on_all_hosts(hosts, &["of-the-new-epoch", "of-the-old-epoch"]);
}

/// Checks that a recorded join request cannot be approved again if it is replayed into etcd after its host has joined.
fn check_replayed_join_request(hosts: &mut TestCluster) {
    let (fingerprint, request) = hosts.requests[0].clone();
    hosts.etcd.put(&format!("strongroom/join/{fingerprint}"), &request);
    let refused = hosts.try_strongroom(A, &["cluster", "approve", &fingerprint], "");
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("is already a member"), "{output}");
    // A join request that is stored under the wrong fingerprint cannot be approved.
    hosts.etcd.put("strongroom/join/0000", &request);
    assert!(!hosts.try_strongroom(A, &["cluster", "approve", "0000"], "").status.success());
    let list = hosts.strongroom(A, &["cluster", "list", "--json"], "");
    assert!(list.contains("asks again") && !list.contains("asks to join"), "{list}");
    hosts.etcd.etcdctl(&["del", "--prefix", "strongroom/join/"]);
    let welcome = hosts.etcd.keys("strongroom/welcome/");
    assert!(welcome.is_empty(), "{welcome:?}");
}

//! Opening a closed key in a cluster: at every host with one approval by each person, or at one host if uses are counted.

use cryptoki_sys::*;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, run_expecting_failure, run_for_json, strongroom};
use pkcs11_tests::keys::{bytes, number, sign};
use pkcs11_tests::managed::{host_name, start_cluster, wait_until_converged};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::wait::wait_until;

#[test]
fn key_opens_at_every_host_unless_its_uses_are_counted() {
    let hosts = start_cluster::<2>();
    let approvers = Approvers::three();
    approvers.register(&hosts[0].config);
    wait_until_converged(&hosts.each_ref());
    hosts[0].run(&[
        "key",
        "create",
        "root",
        "--type",
        "P-256",
        "--approvers",
        "alice,bob,carol",
        "--needs",
        "2",
    ]);
    let ca = hosts[0].enroll_client("ca");
    wait_until_converged(&hosts.each_ref());
    let signs_at = |index| {
        let arguments =
            ["certificate", "self-sign", "root", "--subject", "CN=x", "--member", &host_name(index)];
        strongroom(&ca, &arguments).run().status.success()
    };

    let request = run_for_json(&ca, &["key", "open", "root"]);
    assert_eq!(request["hosts"].as_array().map(Vec::len), Some(2), "{request}");
    for person in ["alice", "carol"] {
        approvers.approve(&ca, request["request"].as_str().expect("an ID"), &[person]);
    }
    assert_eq!([0, 1].map(signs_at), [true; 2]);
    assert_eq!(run_for_json(&ca, &["key", "close", "root"])["openings"], 2);
    assert_eq!([0, 1].map(signs_at), [false; 2]);

    let module = load_client_module(&ca);
    let session = module.user();
    let key = module
        .find(session, &[bytes(CKA_LABEL, b"root"), number(CKA_CLASS, CKO_PRIVATE_KEY)])
        .expect("a search")[0];
    approvers.open_key(&ca, &["alice", "bob"], &["root", "--uses", "2"]);
    assert_eq!(
        [(); 3].map(|()| sign(&module, session, key)),
        [CKR_OK, CKR_OK, CKR_KEY_FUNCTION_NOT_PERMITTED]
    );

    // A host that cannot be reached is named, and a suspension at one host closes the key at the other.
    approvers.open_key(&ca, &["alice", "bob"], &["root"]);
    hosts[0].run(&["key", "suspend", "root"]);
    wait_until("the other host has wiped the key", || {
        hosts[1].run(&["audit", "export"]).contains("key-changed")
    });
    hosts[1].kill();
    assert_contains(&run_expecting_failure(&ca, &["key", "close", "root"]), "may still be open at 1 host");
}

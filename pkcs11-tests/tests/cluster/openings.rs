//! Opening a closed key in a cluster: at every host with one approval by each person, or at one host if uses are counted.

use cryptoki_sys::*;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::call;
use pkcs11_tests::cli::{RunCommand, assert_contains, run_expecting_failure, run_for_json, strongroom};
use pkcs11_tests::keys::{bytes, number, sign};
use pkcs11_tests::managed::{ManagedHost, host_name, start_cluster, wait_until_converged};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::Machine;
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
    let close_at_one = ["key", "close", "root", "--member", &hosts[0].name];
    assert_contains(&strongroom(&ca, &close_at_one).expect_success(), "root is closed at this host.");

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

    // A client that knows only one host cannot close the key at the other.
    let invited = hosts[0].run_for_json(&["serve", "enroll", "nat", "--hosts", &hosts[0].address]);
    let nat = Machine::enroll(
        &hosts[0].directory().join("nat/config.toml"),
        invited["line"].as_str().expect("a line"),
    );
    let settings = std::fs::read_to_string(&nat.config).expect("the configuration");
    std::fs::write(&nat.config, format!("{settings}service_discovery = false\n")).expect("the configuration");
    let refusal = nat.run_expecting_failure(&["key", "close", "root"]);
    assert_contains(&refusal, &format!("may still be open at {}", hosts[1].name));

    // A host that cannot be reached is named, and a suspension at one host closes the key at the other.
    approvers.open_key(&ca, &["alice", "bob"], &["root"]);
    hosts[0].run(&["key", "suspend", "root"]);
    wait_until("the other host has wiped the key", || {
        hosts[1].run(&["audit", "export"]).contains("key-changed")
    });
    hosts[1].kill();
    assert_contains(&run_expecting_failure(&ca, &["key", "close", "root"]), "may still be open at 1 host");
}

#[test]
fn batches_and_clients_with_an_old_member_list_find_the_host_with_the_open_key() {
    let (hosts, approvers) = ([0, 1].map(|index| ManagedHost::new(&host_name(index))), Approvers::three());
    hosts[0].create();
    let older = hosts[0].enroll_client("older");
    hosts[1].join(&hosts[0]);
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
    let digests = hosts[0].directory().join("digests");
    std::fs::write(&digests, format!("{}\n", "7".repeat(64)).repeat(20)).expect("write the digests");
    let batch = ["crypto", "sign", "root", "--digests", digests.to_str().expect("a path")];
    let newer = hosts[0].enroll_client("newer");
    for client in [older, newer.clone()] {
        wait_until_converged(&hosts.each_ref());
        for host in &hosts {
            approvers.open_key(&client, &["alice", "bob"], &["root", "--uses", "22", "--member", &host.name]);
            assert_eq!(strongroom(&client, &batch).expect_success().matches("  7777").count(), 20);
            run_for_json(&client, &["crypto", "sign", "root", "--data", "text"]);
            let module = load_client_module(&client);
            let session = module.user();
            let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0];
            assert_eq!(sign(&module, session, key), CKR_OK);
            assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
            assert_contains(&run_expecting_failure(&client, &batch), "key open");
        }
    }
    hosts[1].kill();
    let start = std::time::Instant::now();
    assert_contains(&run_expecting_failure(&newer, &batch), "key open");
    assert!(start.elapsed().as_secs() < 30, "the batch has waited for a dead host");
}

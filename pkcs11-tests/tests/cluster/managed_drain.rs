//! `cluster remove` drains a host that responds, and says so only if that has succeeded.

use crate::support::Pkcs11Client;
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::managed::{ManagedHost, poll_slowly, start_cluster, wait_until_converged};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW};
use std::sync::Mutex;
use std::time::Duration;
use strongroom_managed::control::ControlClient;
use strongroom_model::Id;

/// Does what `cluster remove` does first, and abandons the removal.
fn drain(from: &ManagedHost, host: &ManagedHost) -> bool {
    let control = ControlClient::of_token(&from.token_file());
    let peer = control.view().unwrap().peers.into_iter().find(|peer| peer.name == host.name).unwrap();
    control.drain(Id::parse(peer.id.as_bytes()).unwrap()).unwrap()
}

fn wait_until_drained(from: &ManagedHost, host: &ManagedHost) {
    wait_until("the host is drained", || drain(from, host));
}

/// Local durability is the harder case: the host acknowledges keys that etcd does not have yet.
#[test]
fn removal_of_a_busy_host_loses_no_acknowledged_key() {
    let [a, b, c] = start_cluster();
    wait_until_converged(&[&a, &b, &c]);
    let (program, config) = (Pkcs11Client::load(), c.directory().join("program.toml"));
    let text = "[[slot]]\nid = 0\npath = 'token.db'\n[slot.cluster]\nmanaged = true\ndurability = 'local'";
    std::fs::write(&config, text).unwrap();
    program.module.initialize(&config).unwrap();
    let session = program.module.session(RW).unwrap();
    program.module.login(session, CKU_USER, PIN).unwrap();

    let acknowledged = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let program = Pkcs11Client::load();
            (0..2000).map(|number| format!("key-{number}")).try_for_each(|label| {
                std::thread::sleep(Duration::from_millis(20));
                program.try_generate_pair(session, &label).map(|()| acknowledged.lock().unwrap().push(label))
            })
        });
        wait_until("the host creates keys", || !acknowledged.lock().unwrap().is_empty());
        assert_eq!(a.run_for_json(&["cluster", "remove", "hsm-c"])["drained"], true);
        assert_eq!(writer.join().unwrap(), Err(CKR_TOKEN_WRITE_PROTECTED));
    });
    wait_until_converged(&[&a, &b]);
    let keys = b.run(&["key", "list"]);
    for label in acknowledged.into_inner().unwrap() {
        assert!(keys.split_whitespace().any(|word| word == label), "{label} is lost");
    }
}

#[test]
fn abandoned_drain_expires_and_never_blocks_a_revocation() {
    let [a, b] = start_cluster();
    b.create_key("first");
    wait_until_drained(&a, &b);
    assert_contains(&b.run_expecting_failure(&["key", "create", "second"]), "is being removed");
    assert_contains(&b.run_expecting_failure(&["key", "suspend", "first"]), "repeat it on another");
    assert_contains(&b.run_expecting_failure(&["serve", "logout", "user"]), "repeat the command on another");
    let refusal = b.run_expecting_failure(&["crypto", "sign", "first", "--data", "text"]);
    assert_contains(&refusal, "CKR_KEY_FUNCTION_NOT_PERMITTED");
    poll_slowly("the host accepts changes again", || {
        std::thread::sleep(Duration::from_secs(2));
        b.command(&["key", "create", "second"]).run().status.success().then_some(()).ok_or_else(String::new)
    });

    // A host that drains the others neither prevents its own removal, nor blocks them afterwards.
    wait_until_drained(&b, &a);
    let removed = a.run(&["cluster", "remove", "hsm-b", "--no-drain"]);
    assert_contains(&removed, "To keep them, create a backup there");
    a.create_key("third");
}

#[test]
fn host_that_cannot_send_or_hangs_is_not_reported_as_drained() {
    let [a, b] = start_cluster();
    let etcd = a.etcd_process().unwrap();
    etcd.signal(libc::SIGSTOP);
    b.run(&["key", "create", "unsent", "--durability", "local"]);
    assert!(!drain(&a, &b));
    etcd.signal(libc::SIGCONT);
    wait_until_drained(&a, &b);
    assert!(a.has_key("unsent"));

    b.daemon().unwrap().signal(libc::SIGSTOP);
    assert_eq!(a.run_for_json(&["cluster", "remove", "hsm-b"])["drained"], false);
}

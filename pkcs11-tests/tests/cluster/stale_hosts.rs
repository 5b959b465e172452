//! Without a majority, clients use the stale host that knows most.

use crate::support::managed_network::{Network, run_in_namespaces};
use crate::support::{A, B, C, Pkcs11Client};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, combined_output, words};
use pkcs11_tests::damage::KEY_BODY;
use pkcs11_tests::managed::{form_cluster, wait_until_converged};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::Machine;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW};
use std::time::{Duration, Instant};

const CLIENT: usize = 3;
/// Longer than the time within which hosts count as equal.
const HEAD_START: Duration = Duration::from_secs(8);

#[test]
fn a_deleted_key_stays_deleted_when_the_majority_is_lost() {
    run_in_namespaces("role_lost_majority");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_lost_majority() {
    let network = Network::new(4);
    let hosts = [A, B, C].map(|host| network.new_host(host));
    form_cluster(&hosts);
    for label in ["gone", "kept"] {
        hosts[C].create_key(label);
    }
    let kept = hosts[C].run_for_json(&words("key info kept"))["id"].as_str().unwrap().to_owned();
    network.run_on(CLIENT, || {
        let client = Machine::at(&hosts[A].enroll_client("web"));
        wait_until_converged(&hosts.each_ref());
        let start_program = || {
            let program = Pkcs11Client { module: load_client_module(&client.config) };
            let session = program.module.session(RW).unwrap();
            program.module.login(session, CKU_USER, PIN).unwrap();
            (program, session)
        };
        let running: Vec<_> = (0..4).map(|_| start_program()).collect();
        let signs = |key| client.command(&["crypto", "sign", key, "--data", "text"]).run().status.success();
        let assert_newest_state = |when: &str| {
            for (program, session) in running.iter().chain(&[start_program(), start_program()]) {
                assert_eq!(
                    ["gone", "newer"].map(|label| program.find(*session, label).len()),
                    [0, 1],
                    "{when}"
                );
            }
            assert_eq!(["gone", "newer"].map(signs), [false, true], "{when}");
        };

        [B, C].into_iter().for_each(|other| network.cut(A, other));
        let cut_at = Instant::now();
        wait_until("the first host is stale", || !hosts[A].is_connected() && cut_at.elapsed() > HEAD_START);
        hosts[C].run(&words("key delete gone --yes"));
        hosts[C].create_key("newer");
        assert_newest_state("with a majority");

        hosts[B].kill();
        wait_until("all hosts are stale", || {
            assert_newest_state("while the majority is lost");
            !combined_output(&client.command(&words("client status")).run()).contains("fresh")
        });
        (0..3).for_each(|_| assert_newest_state("without a majority"));

        // A reboot loses the time of the last sync.
        for host in [A, C] {
            hosts[host].kill();
            std::fs::remove_file(hosts[host].directory().join("token.sync-time")).unwrap();
        }
        KEY_BODY.flip(&hosts[C].token_file(), &kept);
        [C, A].into_iter().for_each(|host| hosts[host].start());
        (0..3).for_each(|_| assert_newest_state("after a reboot"));
        // The host that knows less may lack a suspension of this key.
        assert!(!signs("kept"));

        network.heal();
        wait_until("the damage of the partition is repaired", || {
            hosts[C].command(&words("crypto sign kept --data text")).run().status.success()
        });
    });
}

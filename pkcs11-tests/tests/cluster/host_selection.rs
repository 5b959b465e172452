//! Tests which of a cluster's hosts a program uses, when they are at different distances.

use crate::support::served::{ServedCluster, find_private_keys, generate_key_pair};
use crate::support::{A, B, C};
use cryptoki_sys::*;
use pkcs11_tests::keys::sign;
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::relay::Relay;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use std::time::Duration;

#[test]
fn far_host_is_used_only_while_the_near_ones_are_away() {
    let cluster = ServedCluster::new(3, "");
    let client = cluster.enroll("web1");
    let (module, session, _) = cluster.connect_client(&client);
    generate_key_pair(&module, session, "key").unwrap();
    wait_until("all hosts have the key", || {
        [A, B, C].iter().all(|host| cluster.count_private_keys(*host, "key") == 1)
    });

    let relays = [A, B, C].map(|host| Relay::tcp(&cluster.services[host].address));
    let text = std::fs::read_to_string(&client).unwrap();
    let through_relay =
        |text: String, host: usize| text.replace(&cluster.services[host].address, &relays[host].address);
    std::fs::write(&client, [A, B, C].into_iter().fold(text, through_relay) + "service_discovery = false\n")
        .unwrap();
    // A busy machine adds to the near hosts' times. The unit tests of the host table have the exact limit.
    for (relay, time) in relays.iter().zip([60, 1, 1]) {
        relay.set_round_trip_time(Duration::from_millis(time));
    }

    // Each program prefers a random host, so some would take the far one.
    let programs = [(); 6].map(|()| {
        let module = load_client_module(&client);
        let session = module.user();
        let key = find_private_keys(&module, session, "key")[0];
        (module, session, key)
    });
    // The number of round trips to each host, while each program signs three times.
    let sign_all = || {
        let before = relays.each_ref().map(|relay| relay.traffic());
        for (module, session, key) in programs.iter().cycle().take(3 * programs.len()) {
            assert_eq!(sign(module, *session, *key), CKR_OK);
        }
        [A, B, C].map(|host| (relays[host].traffic() - before[host]).round_trips)
    };
    let wait_for_near_hosts =
        || poll_until_some("the far host is idle", || Some(sign_all()).filter(|trips| trips[A] == 0));
    wait_for_near_hosts();

    relays[B..].iter().for_each(|relay| relay.cut());
    assert!(sign_all()[A] >= 18);
    relays[B].heal();
    wait_for_near_hosts();
}

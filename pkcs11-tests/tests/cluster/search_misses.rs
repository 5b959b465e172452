//! A service's search by name finds every key that a quorum has acknowledged, and does not wait at a stale host.

use crate::support::served::ServedCluster;
use crate::support::{A, B};
use cryptoki_sys::*;
use pkcs11_tests::Module;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::wait::wait_until;
use std::time::{Duration, Instant};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

fn connect(cluster: &ServedCluster, host: usize) -> (Module, CK_SESSION_HANDLE) {
    let module = load_client_module(&cluster.services[host].service().client);
    let session = module.user();
    (module, session)
}

#[test]
fn search_finds_the_key_that_another_host_has_just_made() {
    let cluster = ServedCluster::new(2, "");
    let [(maker, making), (finder, finding)] = [A, B].map(|host| connect(&cluster, host));
    cluster.hosts.proxies[B].add_latency(Duration::from_millis(25));
    let mut prompt = 0;
    for trial in 0..40_u8 {
        let name = bytes(if trial % 2 == 0 { CKA_LABEL } else { CKA_ID }, &[b'A' + trial]);
        let key = maker.generate(
            making,
            CKM_AES_KEY_GEN,
            &[number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), name.clone()],
        );
        let (start, found) = (Instant::now(), finder.find(finding, &[name]));
        if start.elapsed() < CATCH_UP_TIMEOUT {
            assert_eq!(found, Ok(vec![key.expect("a key")]), "trial {trial}");
            prompt += 1;
        }
    }
    assert!(prompt >= 10, "only {prompt} searches ended before their timeout");
}

#[test]
fn search_for_a_missing_key_does_not_wait_for_a_heartbeat_or_a_lost_etcd() {
    let cluster = ServedCluster::new(1, "");
    let (module, session) = connect(&cluster, A);
    let assert_quick = |what, prepare: &dyn Fn()| {
        let miss = |_| {
            prepare();
            let start = Instant::now();
            assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"missing")]), Ok(vec![]));
            start.elapsed()
        };
        wait_until(what, || (0..4).map(miss).sum::<Duration>() < CATCH_UP_TIMEOUT);
    };
    assert_quick("misses are quick", &|| {});
    assert_quick("they are quick in an etcd with other users", &|| {
        cluster.hosts.etcd.put("/other", b"value")
    });
    cluster.hosts.partition(A);
    assert_quick("they are quick without etcd", &|| {});
}

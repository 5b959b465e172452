//! Conflicting changes on hosts that are partitioned or have skewed clocks.

use super::partitions::assert_keys_on_all_hosts;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::keys::{bytes, no, yes};
use pkcs11_tests::wait::poll_until_some;

const BOB_PIN: &[u8] = b"bob:bob-9876";

/// Checks how conflicting changes are resolved after host C has been partitioned:
///
/// * Both sides change the same attribute.
/// * One side destroys a key that the other side uses.
/// * One side restricts a key that the other side modifies.
/// * One side locks a user whose password the other side resets.
pub fn check_conflicts_during_partition(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    for label in ["both", "used", "strict"] {
        hosts.generate_pair(user, label);
    }
    hosts.strongroom(A, &["user", "create", "bob", "--role", "CU"], "bob-9876");
    assert_keys_on_all_hosts(hosts, &["both", "used", "strict"]);
    poll_until_some("bob is on C", || hosts.log_in(C, BOB_PIN).ok());
    hosts.partition(C);
    let (session_a, session_c) = (hosts.user(A), hosts.user(C));
    let of = |session, label: &str| hosts.find(session, label)[0];
    assert_eq!(hosts.set_attributes(session_a, of(session_a, "both"), &[bytes(CKA_ID, b"by A")]), CKR_OK);
    assert_eq!(hosts.set_attributes(session_c, of(session_c, "both"), &[bytes(CKA_ID, b"by C")]), CKR_OK);
    assert_eq!(
        hosts.set_attributes(session_a, of(session_a, "strict"), &[yes(CKA_WRAP_WITH_TRUSTED)]),
        CKR_OK
    );
    for round in 0..3 {
        assert_eq!(
            hosts.set_attributes(session_c, of(session_c, "strict"), &[bytes(CKA_ID, &[round])]),
            CKR_OK
        );
    }
    let used = of(session_c, "used");
    assert_eq!(hosts.destroy(session_a, of(session_a, "used")), CKR_OK);
    assert_eq!(hosts.sign(session_c, used), CKR_OK, "C is partitioned, so the key should still work there");
    for guess in 0..5 {
        assert_eq!(hosts.log_in(C, format!("bob:wrong-{guess}").as_bytes()).err(), Some(CKR_PIN_INCORRECT));
    }
    assert_eq!(hosts.log_in(C, BOB_PIN).err(), Some(CKR_PIN_LOCKED));
    hosts.strongroom(A, &["user", "set-password", "bob"], "bob-reset-1");
    hosts.heal(C);
    hosts.assert_all_converged();
    for host in [A, B, C] {
        hosts.log_in(host, b"bob:bob-reset-1").expect("the password reset should win over the lockout");
        assert_eq!(hosts.log_in(host, BOB_PIN).err(), Some(CKR_PIN_INCORRECT));
    }
    let ids = [A, B, C].map(|host| {
        let user = hosts.user(host);
        assert!(hosts.find(user, "used").is_empty(), "{host}: the destroyed key should stay destroyed");
        let strict = hosts.find(user, "strict")[0];
        let loose = hosts.set_attributes(user, strict, &[no(CKA_WRAP_WITH_TRUSTED)]);
        assert_ne!(loose, CKR_OK, "{host}: the restriction should survive the conflict");
        hosts.read_key_id(user, hosts.find(user, "both")[0])
    });
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

/// Checks hosts with skewed clocks. Host B runs an hour ahead, which is harmless because changes are ordered by version
/// number. Host C runs an hour behind, and so rejects etcd's certificate as not yet valid. C must report that error and
/// keep working locally.
pub fn check_clock_skew(hosts: &mut TestCluster) {
    hosts.stop_agent(B);
    hosts.environments[B] = shifted_clock_env("+1h");
    hosts.start_agent(B);
    hosts.strongroom(B, &["user", "create", "ahead", "--role", "CU"], "ahead-9876");
    // The later password wins, regardless of the clocks.
    for (host, password) in [(B, "ahead-on-b"), (A, "ahead-on-a"), (B, "again-on-b")] {
        poll_until_some("the user is there", || {
            hosts
                .try_strongroom(host, &["user", "set-password", "ahead"], password)
                .status
                .success()
                .then_some(())
        });
        let pin = format!("ahead:{password}");
        for host in [A, B, C] {
            poll_until_some("the later password", || hosts.log_in(host, pin.as_bytes()).ok());
        }
    }
    hosts.assert_all_converged();
    hosts.stop_agent(C);
    hosts.environments[C] = shifted_clock_env("-1h");
    hosts.spawn_agent(C);
    hosts.wait_until_disconnected_with(C, "certificate not valid yet");
    let user = hosts.user(C);
    hosts.generate_pair(user, "made-an-hour-ago");
    for host in [B, C] {
        hosts.stop_agent(host);
        hosts.environments[host].clear();
        hosts.start_agent(host);
    }
    assert_keys_on_all_hosts(hosts, &["made-an-hour-ago"]);
}

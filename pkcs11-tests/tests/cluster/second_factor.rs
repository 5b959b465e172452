//! A second factor holds at every host of a cluster, also against a password change on a partitioned host.

use crate::support::served::ServedCluster;
use crate::support::{A, B};
use pkcs11_tests::PIN;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::wait::wait_until;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

#[test]
fn factor_is_replicated_and_survives_a_lost_conflict() {
    let mut cluster = ServedCluster::new(2, "");
    let (keys, client) = (Approvers::generate(&["own"]), Machine::at(&cluster.enroll("web")));
    let [a, b] = [A, B].map(|host| Machine::at(&cluster.services[host].config));
    let command = |machine: &Machine, people: &[&str], line: &str| {
        let mut command = keys.command(machine, people, &line.split(' ').collect::<Vec<_>>());
        command.env("STRONGROOM_NEW_PASSWORD", OsStr::from_bytes(PIN));
        command
    };
    let assert_needed = |machines: &[&Machine], password: &[u8]| {
        for machine in machines {
            assert_contains(
                &command(machine, &[], "key list").user_password(password).expect_failure(),
                "logs in with a second factor",
            );
            assert_contains(
                &command(machine, &["own"], "key list").user_password(password).expect_success(),
                "hers",
            );
        }
    };
    command(&a, &[], "user change-password").expect_success();
    command(&a, &[], "key create hers --type AES-256").expect_success();
    // The first second factor waits until the other member has reported its version.
    wait_until("the factor is enabled", || {
        command(&a, &["own"], "user second-factor enable").run().status.success()
    });
    cluster.hosts.assert_converged(&[A, B]);
    assert_needed(&[&b, &client], PIN);
    command(&client, &["own"], "user second-factor disable").expect_success();
    cluster.hosts.assert_converged(&[A, B]);

    // Two renewals of the user's keys outrank the one that enabling makes, so B's version of the record wins.
    cluster.hosts.partition(B);
    command(&a, &["own"], "user second-factor enable").expect_success();
    for password in [PIN, b"chosen-at-b"] {
        let mut change = command(&b, &[], "user change-password --end-logins --durability local");
        change.env("STRONGROOM_NEW_PASSWORD", OsStr::from_bytes(password)).expect_success();
    }
    cluster.hosts.heal(B);
    cluster.hosts.assert_converged(&[A, B]);
    assert_needed(&[&a, &b], b"chosen-at-b");
    cluster.services[A].kill();
    assert_needed(&[&client], b"chosen-at-b");
}

//! Ceilings for the network round trips of a remote client. They are counted by a relay, so they do not depend on the
//! speed of the machine. If you remove round trips, lower the ceiling. If you raise one, say why in the commit.

mod administration;
mod command;
mod operations;
mod relay;
pub(crate) mod startup;
mod threads;

use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::remote_token::{KEY_PAIR_COUNT, RemoteToken};

/// Prints a count of round trips beside its ceiling, and fails if it is higher.
#[track_caller]
fn assert_round_trips(work: &str, count: u64, ceiling: u64) {
    println!("{work}: {count} round trips (ceiling: {ceiling})");
    assert!(count <= ceiling, "{work} took {count} round trips, but its ceiling is {ceiling}");
}

#[test]
fn key_list_does_not_take_a_round_trip_for_each_key() {
    let token = RemoteToken::with_key_pairs();
    let count = token.relay.count_round_trips(|| {
        let list = token.strongroom(&["key", "list"]).expect_success();
        assert_eq!(list.lines().filter(|line| line.starts_with("key-")).count(), 2 * KEY_PAIR_COUNT);
    });
    assert_ne!(count, 0, "the client bypassed the relay");
    assert_round_trips("strongroom key list", count, 9);
}

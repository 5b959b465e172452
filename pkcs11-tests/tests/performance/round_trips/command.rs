//! Round trips of the `strongroom` command. Each count is of a whole process, with the TCP and TLS handshakes.

use super::assert_round_trips;
use pkcs11_tests::PIN;
use pkcs11_tests::cli::{RunCommand, run_for_json};
use pkcs11_tests::remote_token::{KEY_PAIR_COUNT, RemoteToken};
use std::process::Command;

/// Runs a command within a ceiling of round trips, and returns its output.
#[track_caller]
fn run_within(token: &RemoteToken, work: &str, mut command: Command, ceiling: u64) -> String {
    let mut output = String::new();
    let count = token.relay.count_round_trips(|| output = command.expect_success());
    assert_round_trips(&format!("strongroom {work}"), count, ceiling);
    output
}

#[test]
fn commands_do_not_take_a_round_trip_for_each_row_or_attribute() {
    let token = RemoteToken::with_key_pairs();
    let run = |line: &str, ceiling| {
        run_within(&token, line, token.strongroom(&line.split(' ').collect::<Vec<_>>()), ceiling)
    };
    let list = run("certificate list", 6);
    assert_eq!(
        ["CN=key-", "CN=Issuing CA"].map(|name| list.matches(name).count()),
        [KEY_PAIR_COUNT, KEY_PAIR_COUNT + 1]
    );
    run("certificate show key-7", 7);
    run("certificate export key-7", 7);
    run("expiring", 10);
    run("key info key-7", 9);
    run("key versions key-7", 8);
}

/// A client of a cluster takes one more, to ask for members that are too old to enforce the restriction.
#[test]
fn restricting_a_standalone_key_does_not_ask_for_outdated_members() {
    let token = RemoteToken::with_one_key_pair();
    for line in ["user create bob", "key create site", "key share site bob"] {
        run_for_json(&token.host.config, &Vec::from_iter(line.split(' ')));
    }
    for (line, ceiling) in [
        ("key set-validity site --until 2999-01-01", 12),
        ("key unshare site bob", 10),
        ("key suspend site", 11),
    ] {
        run_within(&token, line, token.strongroom(&Vec::from_iter(line.split(' '))), ceiling);
    }
}

#[test]
fn a_signature_takes_eight_round_trips_however_the_user_is_named() {
    let token = RemoteToken::with_key_pairs();
    let sign = |options: &[&str]| {
        token.strongroom(&[&["crypto", "sign", "key-7", "--data", "text"], options].concat())
    };
    run_within(&token, "crypto sign", sign(&[]), 8);
    run_within(&token, "crypto sign --mechanism", sign(&["--mechanism", "ecdsa-sha384"]), 8);
    run_within(&token, "crypto sign --user", sign(&["--user", "user"]), 8);
    let mut with_pin = sign(&[]);
    with_pin.env("STRONGROOM_PIN", format!("user:{}", String::from_utf8_lossy(PIN)));
    run_within(&token, "crypto sign with STRONGROOM_PIN", with_pin, 8);
}

#[test]
fn ten_thousand_digests_take_fewer_than_a_hundred_round_trips() {
    let token = RemoteToken::with_one_key_pair();
    let list = token.directory().join("digests");
    std::fs::write(&list, (0..10_000).map(|number| format!("{number:064x}\n")).collect::<String>())
        .expect("a list");
    let sign = token.strongroom(&["crypto", "sign", "key-0", "--digests", list.to_str().expect("text")]);
    assert_eq!(run_within(&token, "crypto sign --digests", sign, 99).lines().count(), 10_000);
}

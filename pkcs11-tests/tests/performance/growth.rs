//! Work that must not grow with the product of two sizes, or take a round trip for each of many keys.

use crate::round_trips::startup::assert_java_loads_its_key_store;
use pkcs11_tests::cli::{RunCommand, combined_output, strongroom};
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::{PIN, create_crypto_user, tool_path};

#[test]
fn java_loads_five_thousand_chains() {
    assert_java_loads_its_key_store(&RemoteToken::with_many_key_pairs(5000));
}

#[test]
fn doctor_does_not_grow_with_certificates_times_users() {
    const USERS: u64 = 30;
    let cost_of_users = |token: RemoteToken| {
        let config = &token.host.config;
        let count_instructions = || {
            let mut doctor = token.program("valgrind");
            doctor.env("STRONGROOM_CONFIG", config).arg("--tool=callgrind").arg(tool_path()).arg("doctor");
            let output = combined_output(&doctor.run());
            let (_, count) = output.rsplit_once("Collected : ").expect("callgrind's summary");
            count.lines().next().and_then(|count| count.parse::<u64>().ok()).expect("a number")
        };
        let before = count_instructions();
        for user in (0..USERS).map(|number| format!("user-{number}")) {
            create_crypto_user(config, &user, PIN);
            strongroom(config, &["key", "create", &user, "--user", &user]).expect_success();
        }
        (count_instructions() - before) / USERS
    };
    let [few, many] = [RemoteToken::with_one_key_pair(), RemoteToken::with_key_pairs()].map(cost_of_users);
    println!("instructions for each user: {few} with one certificate, {many} with 200");
    assert!(many < 2 * few, "{many} against {few}");
}

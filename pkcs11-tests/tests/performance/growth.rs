//! Work that must not grow with the product of two sizes, or take a round trip for each of many keys.

use crate::round_trips::startup::assert_java_loads_its_key_store;
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, combined_output, strongroom};
use pkcs11_tests::keys::{number, set};
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::{PIN, create_crypto_user, tool_path};
use std::path::Path;

#[test]
fn java_loads_five_thousand_chains() {
    assert_java_loads_its_key_store(&RemoteToken::with_many_key_pairs(5000));
}

#[test]
fn doctor_does_not_grow_with_certificates_times_users() {
    assert_cost_of_a_user_is_constant(|_| {}, create_key_pair);
}

#[test]
fn doctor_does_not_grow_with_keys_of_java_times_users() {
    let store_like_java = |token: &RemoteToken| {
        let module = token.load_module();
        let session = module.user();
        for key in module.find(session, &[number(CKA_CLASS, CKO_PUBLIC_KEY)]).expect("a search") {
            module.destroy(session, key).expect("destroy a public key");
        }
        for key in module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search") {
            assert_eq!(set(&module, session, key, CKA_LABEL, b""), CKR_OK);
        }
    };
    assert_cost_of_a_user_is_constant(store_like_java, |config, user| {
        create_key_pair(config, user);
        let file = config.with_file_name(format!("{user}.pem")).display().to_string();
        for command in [&["self-sign", user, "--out", &file][..], &["import", &file]] {
            strongroom(config, &[&["certificate"], command, &["--user", user]].concat()).expect_success();
        }
    });
}

fn create_key_pair(config: &Path, user: &str) {
    strongroom(config, &["key", "create", user, "--user", user]).expect_success();
}

/// Compares what a further user costs `doctor` on a token with one certificate, and on one with 200.
fn assert_cost_of_a_user_is_constant(prepare_token: fn(&RemoteToken), create_objects: fn(&Path, &str)) {
    const USERS: u64 = 30;
    let cost_of_users = |token: RemoteToken| {
        prepare_token(&token);
        let config = &token.host.config;
        let count_instructions = || {
            let mut doctor = token.program("valgrind");
            doctor.env("STRONGROOM_CONFIG", config).args(["--tool=cachegrind", "--cache-sim=no"]);
            doctor.arg(tool_path()).arg("doctor");
            let output = combined_output(&doctor.run());
            let (_, count) = output.rsplit_once("refs:").expect("cachegrind's summary");
            count
                .lines()
                .next()
                .and_then(|count| count.trim().replace(',', "").parse::<u64>().ok())
                .expect("a number")
        };
        let before = count_instructions();
        for user in (0..USERS).map(|number| format!("user-{number}")) {
            create_crypto_user(config, &user, PIN);
            create_objects(config, &user);
        }
        (count_instructions() - before) / USERS
    };
    let [few, many] = [RemoteToken::with_one_key_pair(), RemoteToken::with_key_pairs()].map(cost_of_users);
    println!("instructions for each user: {few} with one certificate, {many} with 200");
    assert!(many < 2 * few, "{many} against {few}");
}

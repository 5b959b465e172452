//! The round trips of real programs, from their start to their exit, against a token with 200 key pairs and
//! certificates.

use super::assert_round_trips;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::remote_token::{KEY_PAIR_COUNT, RemoteToken};
use pkcs11_tests::{PIN, module_path};
use std::process::Command;
use std::time::{Duration, Instant};

/// How long the client caches attributes (docs/specification/protocol.md, "Prefetching").
const CACHE_LIFETIME: Duration = Duration::from_millis(50);
/// The running time that the ceilings allow for.
const EXPECTED_RUNNING_TIME: Duration = Duration::from_millis(500);

fn pin() -> &'static str {
    str::from_utf8(PIN).expect("a printable PIN")
}

fn pkcs11_tool(token: &RemoteToken, arguments: &str) -> Command {
    let mut command = token.program("pkcs11-tool");
    command.arg("--module").arg(module_path()).args(["--login", "--pin", pin()]).args(arguments.split(' '));
    command
}

/// Runs a program that reads many attributes, checks its round trips, and returns its output. On a busy machine, the
/// cache expires more often during the run, so the ceiling rises by one for each further lifetime.
#[track_caller]
fn run_within_ceiling(token: &RemoteToken, work: &str, command: &mut Command, ceiling: u64) -> String {
    let (start, mut output) = (Instant::now(), String::new());
    let count = token.relay.count_round_trips(|| output = command.expect_success());
    let expiries = start.elapsed().saturating_sub(EXPECTED_RUNNING_TIME).div_duration_f64(CACHE_LIFETIME);
    assert_ne!(count, 0, "{work} bypassed the relay");
    assert_round_trips(work, count, ceiling + expiries as u64);
    output
}

/// nginx loads its key through the same engine, with the same calls.
#[test]
fn openssl_engine_loads_a_key_and_signs() {
    let token = RemoteToken::with_key_pairs();
    std::fs::write(token.directory().join("digest"), [7; 32]).expect("write the digest");
    let key = format!("pkcs11:token=test;object=key-100;type=private;pin-value={}", pin());
    let mut command = token.program("openssl");
    command.env("PKCS11_MODULE_PATH", module_path());
    command.args("pkeyutl -sign -engine pkcs11 -keyform engine -in digest -out signature".split(' '));
    run_within_ceiling(&token, "openssl pkeyutl -sign", command.args(["-inkey", &key]), 30);
}

#[test]
fn java_loads_its_key_store() {
    assert_java_loads_its_key_store(&RemoteToken::with_key_pairs());
}

/// Java searches for both issuers of each key's certificate, and each search is repeated when its cached result expires.
pub(crate) fn assert_java_loads_its_key_store(token: &RemoteToken) {
    let provider = format!("name = test\nlibrary = {}\nslot = 0\n", module_path().display());
    std::fs::write(token.directory().join("provider.cfg"), provider).expect("write the configuration");
    let mut command = token.program("keytool");
    command.args(["-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "-storepass", pin()]);
    command
        .args("-addprovider SunPKCS11 -providerarg provider.cfg -storetype PKCS11 -keystore NONE".split(' '));
    let (start, mut entry) = (Instant::now(), String::new());
    let round_trips = token
        .relay
        .count_round_trips(|| entry = command.args(["-list", "-v", "-alias", "key-100"]).expect_success());
    let expiries = start.elapsed().div_duration_f64(CACHE_LIFETIME) as u64;
    assert_round_trips("keytool -list", round_trips, 30 + 2 * expiries);
    assert!(round_trips > 0 && entry.contains("Certificate chain length: 3"), "{entry}");
}

#[test]
fn pkcs11_tool_lists_all_objects() {
    let token = RemoteToken::with_key_pairs();
    let mut command = pkcs11_tool(&token, "--list-objects");
    let list = run_within_ceiling(&token, "pkcs11-tool --list-objects", &mut command, 50);
    let labels = list.lines().filter(|line| line.trim_start().starts_with("label:") && line.contains("key-"));
    assert_eq!(labels.count(), 3 * KEY_PAIR_COUNT);
}

#[test]
fn pkcs11_tool_generates_a_key_pair() {
    let token = RemoteToken::with_one_key_pair();
    let mut command = pkcs11_tool(&token, "--keypairgen --key-type EC:prime256v1 --label new");
    run_within_ceiling(&token, "pkcs11-tool --keypairgen", &mut command, 20);
}

#[test]
fn pkcs11_tool_signs_without_a_large_prefetch() {
    const CEILING: u64 = 8;
    const MAX_RUNS: usize = 20;
    let token = RemoteToken::with_key_pairs();
    std::fs::write(token.directory().join("digest"), [7; 32]).expect("write the digest");
    let mut command =
        pkcs11_tool(&token, "--sign --mechanism ECDSA --input-file digest --output-file signature");
    // Without a delay, the relay would count the last response, which the program does not wait for.
    token.relay.set_round_trip_time(Duration::from_millis(20));
    // A busy machine can stall the program until its cache has expired, so the best run counts.
    let mut fewest = u64::MAX;
    for _ in 0..MAX_RUNS {
        let traffic = token.relay.measure(|| drop(command.expect_success()));
        // The search finds all private keys, but the program reads only the first.
        assert!(traffic.response_bytes < 8 << 10, "{} bytes", traffic.response_bytes);
        fewest = fewest.min(traffic.round_trips);
        if fewest <= CEILING {
            break;
        }
    }
    assert_round_trips("pkcs11-tool --sign", fewest, CEILING);
}

//! A differential test: a program must get from a service exactly what it gets from a slot in its own process.
//!
//! The same seeded random calls go to a local slot, a slot at a Unix socket and a slot at two TLS hosts, with other
//! threads, forks and restarts in between. Only the differences in `docs/reference/pkcs11.md`, "Through a service", are
//! tolerated. A failing sequence is shrunk and printed.
//!
//! | variable | effect |
//! |---|---|
//! | `EQUIVALENCE_SEEDS=N` | runs N seeds; default 3 |
//! | `EQUIVALENCE_SECONDS=N` | then continues with further ones until N seconds have passed |
//! | `EQUIVALENCE_FIRST_SEED=N` | begins with this seed; default 0 |
//! | `EQUIVALENCE_SEED=N` | runs only this seed |
//! | `EQUIVALENCE_TARGETS=socket,hosts` | the slots to compare with the local one; `managed` is a cluster of three, and `local` checks the test itself |
//! | `EQUIVALENCE_WITHOUT=fork,search` | leaves out actions of `generator.rs`, or `threads` or `mistakes` |
//! | `EQUIVALENCE_FAILURES=N` | continues until N different failures are found; default 1 |
//! | `EQUIVALENCE_SHRINK_SECONDS=N` | the time limit for shrinking each failure; default 60 |
//! | `EQUIVALENCE_SCENARIOS=FILE` | replays the sequences in this file instead of `scenarios.txt` |

mod allowed;
mod comparison;
mod envelopes;
mod generator;
mod model;
mod objects;
mod operations;
mod program;
mod requests;
mod shrink;
mod step;
mod target;
mod workloads;

use comparison::{Comparison, ComparisonResult, Coverage, replay_sequence};
use generator::Generator;
use pkcs11_tests::seeded_rng::env_setting;
use shrink::shrink;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use step::{Step, step};
use target::Target;

/// The default number of seeds to run against the services. Each seed costs one to two seconds of CPU time in a debug
/// build.
const DEFAULT_SEED_COUNT: u64 = 3;
/// The number of random seeds in the coverage test. Together, their sequences must reach all required functions and
/// situations.
const COVERAGE_SEED_COUNT: u64 = 8;
const STEPS_PER_SEQUENCE: usize = 300;

/// The functions and events that must each succeed at least once in the coverage test's random sequences.
const REQUIRED_FUNCTIONS: &str = "C_OpenSession C_CloseSession C_CloseAllSessions C_Login C_Logout C_GetSessionInfo \
    C_GetTokenInfo C_CreateObject C_GenerateKey C_GenerateKeyPair C_UnwrapKey C_DeriveKey C_CopyObject \
    C_SetAttributeValue C_GetAttributeValue C_DestroyObject C_FindObjects C_Digest C_DigestKey C_DigestFinal C_Sign \
    C_SignFinal C_Verify C_VerifyFinal C_Encrypt C_EncryptFinal C_Decrypt C_DecryptFinal C_DigestEncryptUpdate \
    C_SignEncryptUpdate C_SignMessage C_VerifyMessage C_EncryptMessage C_DecryptMessage C_SessionCancel \
    C_GetOperationState C_SetOperationState C_Finalize search probe fork exit restart stop";

/// The return codes and situations that must each occur at least once in the coverage test's random sequences.
const REQUIRED_SITUATIONS: &str = "CKR_ARGUMENTS_BAD, CKR_BUFFER_TOO_SMALL, CKR_KEY_HANDLE_INVALID, \
    CKR_OBJECT_HANDLE_INVALID, CKR_OPERATION_ACTIVE, CKR_OPERATION_NOT_INITIALIZED, CKR_PIN_INCORRECT, \
    CKR_SESSION_HANDLE_INVALID, CKR_USER_NOT_LOGGED_IN, C_SignUpdate CKR_USER_NOT_LOGGED_IN, repeated Init, \
    several operations, operation after a disruption, session key after a disruption, context login, officer login, \
    verified ECDSA signature, part over 64 KiB, call in a child, C_Initialize in a child, call on another thread, \
    signed requests, GCM with a new IV, repeated length query, repeated envelope";

#[test]
fn random_calls_have_the_same_outcomes_through_a_service() {
    let mut targets = create_selected_targets();
    if std::env::var_os("EQUIVALENCE_SEED").is_some() {
        print_coverage(&run_seeds(&mut targets, [env_setting("EQUIVALENCE_SEED", 0)].into_iter()));
        return;
    }
    let deadline = Instant::now() + Duration::from_secs(env_setting("EQUIVALENCE_SECONDS", 0));
    let (first, count) =
        (env_setting("EQUIVALENCE_FIRST_SEED", 0), env_setting("EQUIVALENCE_SEEDS", DEFAULT_SEED_COUNT));
    let seeds = (first..).take_while(|seed| *seed < first + count || Instant::now() < deadline);
    let coverage = run_seeds(&mut targets, seeds);
    print_coverage(&coverage);
    assert!(coverage["CKR_OK"] * 10 >= coverage["steps"] * 6, "fewer than 60% of the calls succeed");
}

#[test]
fn fixed_scenarios_have_the_same_outcomes_through_a_service() {
    let text = std::env::var("EQUIVALENCE_SCENARIOS").map_or_else(
        |_| include_str!("equivalence/scenarios.txt").to_owned(),
        |path| std::fs::read_to_string(path).expect("the scenarios"),
    );
    let (mut targets, mut failures) = (create_selected_targets(), String::new());
    let is_remote = targets.iter().any(Target::is_remote);
    for scenario in text.split("\n\n") {
        let title = scenario.lines().next().unwrap_or_default();
        let lines = scenario.lines().filter_map(|line| line.split('#').next()).map(str::trim);
        let steps: Vec<Step> = lines.filter(|line| !line.is_empty()).map(|line| step!("{line}")).collect();
        if steps.is_empty() {
            continue;
        }
        let required = title.split_once(": ").map(|(_, end)| end).filter(|end| end.starts_with("tolerated "));
        match replay_sequence(&mut targets, &steps) {
            Err(difference) => failures += &format!("\n{title}\n{difference}"),
            Ok(coverage) if is_remote && required.is_some_and(|row| !coverage.contains_key(row)) => {
                failures += &format!("\n{title}\nThe difference did not occur. Is its row still needed?\n");
            }
            Ok(_) => {}
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn background_threads_spread_calls_over_both_hosts() {
    let mut hosts = Target::new("hosts");
    let mut comparison = Comparison::start([&mut hosts]);
    for step in [step!("C_OpenSession as=s1"), step!("C_Login session=s1 user=user")] {
        assert!(comparison.run(&step).is_ok());
    }
    pkcs11_tests::wait::wait_until("both hosts answer calls", || {
        comparison.run(&step!("idle requests=5")).is_ok() && comparison.uses_both_hosts()
    });
}

#[test]
fn tolerated_differences_match_the_manual() {
    assert_eq!(
        allowed::parse_documented_difference_ids(),
        allowed::DOCUMENTED_DIFFERENCES.map(|(identifier, _)| identifier)
    );
}

/// Checks the generator's coverage by comparing two in-process slots, because that run is deterministic. With a
/// service, a tolerated difference would change the steps that are generated after it.
#[test]
fn two_local_slots_agree_and_the_generator_covers_all_actions() {
    let coverage = run_seeds(&mut ["local", "local"].map(Target::new), 0..COVERAGE_SEED_COUNT);
    let functions = REQUIRED_FUNCTIONS.split(' ').map(|function| format!("{function} CKR_OK"));
    let required = functions.chain(REQUIRED_SITUATIONS.split(", ").map(str::to_owned));
    let missing: Vec<_> = required.filter(|what| !coverage.contains_key(what)).collect();
    assert!(missing.is_empty(), "the sequences never reached: {missing:?}");
}

#[test]
fn differing_slot_is_detected_and_the_failing_sequence_is_shrunk() {
    let mut targets = ["local", "other-defaults"].map(Target::new);
    let script = [
        "C_OpenSession as=s1",
        "C_GetSessionInfo session=s1",
        "C_CreateObject session=s1 as=k1 private=0 kind=aes",
        "C_DigestInit session=s1 mechanism=sha256",
        "C_GetAttributeValue session=s1 key=k1 set=all thread=1",
    ];
    let difference =
        replay_sequence(&mut targets, &script.map(|line| step!("{line}"))).expect_err("a difference");
    let shortest = shrink(&mut targets, *difference, Duration::from_secs(120));
    let steps: Vec<_> = shortest.history.iter().map(|(step, _)| &step.0).collect();
    assert_eq!(steps, [script[0], script[2], "C_GetAttributeValue session=s1 key=k1 set=all"]);
}

#[test]
#[ignore = "a process that the other tests start"]
fn program_under_test() {
    let path = |name| std::env::var_os(name).map(std::path::PathBuf::from);
    if let Some((token, own)) = path("EQUIVALENCE_TOKEN_CONFIG").zip(path("EQUIVALENCE_PROGRAM_CONFIG")) {
        program::run_program(&token, &own);
    }
}

/// Returns the comma-separated values of an environment variable.
fn read_env_list(variable: &str, default: &str) -> Vec<String> {
    let text = std::env::var(variable).unwrap_or_else(|_| default.to_owned());
    text.split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Creates the slots to compare: the in-process reference slot first, then those that the variable
/// `EQUIVALENCE_TARGETS` selects.
fn create_selected_targets() -> Vec<Target> {
    let others = read_env_list("EQUIVALENCE_TARGETS", "socket,hosts");
    ["local"].into_iter().chain(others.iter().map(String::as_str)).map(Target::new).collect()
}

/// Runs one random call sequence for each seed, and returns the combined coverage. If any sequence fails, panics with
/// its shrunk form.
fn run_seeds(targets: &mut [Target], seeds: impl Iterator<Item = u64>) -> Coverage {
    let (mut coverage, mut failures) = (Coverage::new(), BTreeMap::new());
    for seed in seeds {
        match run_seed(targets, seed) {
            Ok(counts) => {
                counts.into_iter().for_each(|(what, count)| *coverage.entry(what).or_default() += count)
            }
            Err(difference) if failures.contains_key(&difference.deduplication_key()) => {}
            Err(difference) => {
                let limit = Duration::from_secs(env_setting("EQUIVALENCE_SHRINK_SECONDS", 60));
                let shortest = shrink(targets, *difference, limit);
                let report =
                    format!("Seed {seed}: {shortest}\nTo repeat it: {}\n", format_reproduction_command(seed));
                failures.insert(shortest.deduplication_key(), report);
            }
        }
        if failures.len() as u64 >= env_setting("EQUIVALENCE_FAILURES", 1) {
            break;
        }
    }
    assert!(failures.is_empty(), "\n{}", Vec::from_iter(failures.into_values()).join("\n"));
    coverage
}

fn run_seed(targets: &mut [Target], seed: u64) -> ComparisonResult<Coverage> {
    let mut generator = Generator::new(seed, read_env_list("EQUIVALENCE_WITHOUT", ""));
    let mut comparison = Comparison::start(targets);
    for _ in 0..STEPS_PER_SEQUENCE {
        let step = generator.next_step(&comparison.model);
        if let Some(outcome) = comparison.run(&step)? {
            generator.react_to_outcome(&comparison.model, &step, &outcome);
        }
    }
    Ok(comparison.coverage)
}

fn format_reproduction_command(seed: u64) -> String {
    let variables = ["STRONGROOM_MODULE", "EQUIVALENCE_TARGETS", "EQUIVALENCE_WITHOUT"];
    let set = variables.iter().filter_map(|name| Some(format!("{name}={} ", std::env::var(name).ok()?)));
    let set: String = set.collect();
    format!("{set}EQUIVALENCE_SEED={seed} ci/cargo test --workspace --test service equivalence::random_calls")
}

fn print_coverage(coverage: &Coverage) {
    let counts: Vec<_> = coverage.iter().map(|(what, count)| format!("{what}: {count}")).collect();
    println!("{}", counts.join(", "));
}

//! A model of a client that follows no rules. It is enrolled and has a user's PIN, but speaks docs/specification/protocol.md without
//! the library, to three hosts whose replication it can delay. It reuses whatever it has seen, at any host and under any
//! login. Planted secrets tell whether the hosts' guards hold (`oracle.rs`).
//!
//! `HOSTILE_SEED` is the first seed, and `HOSTILE_SEEDS` their number. With `HOSTILE_SECONDS`, the test runs for that
//! long instead.

mod connections;
mod generator;
mod oracle;
mod regressions;
mod run;
mod site;
mod steps;
mod wire;

use generator::Generator;
use oracle::Violation;
use pkcs11_tests::seeded_rng::env_setting;
use run::Run;
use site::{HOSTS, Site, with_site};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use steps::{Action, Key, Step};

const STEPS_PER_SEED: usize = 400;
const DEFAULT_SEED_COUNT: u64 = 8;
/// Tombstones and audit entries accumulate, so a long test starts a new cluster after this many seeds.
const SEEDS_PER_SITE: usize = 200;

/// A run in which the hosts refuse one of these every time would pass without having tested it.
const ESSENTIAL_REQUESTS: [&str; 7] =
    ["C_CopyObject", "C_DeriveKey", "C_Sign", "C_UnwrapKey", "C_WrapKey", "log in again", "restore object"];

/// For each function, how many requests the hosts have accepted, and how many there were.
type Totals = BTreeMap<&'static str, (usize, usize)>;

/// Runs random steps until one violates a rule, and returns the steps up to that one. Last, the owner destroys the
/// targets, so that whatever the client still has of them is tried after their end.
fn explore(site: &mut Site, seed: u64, totals: &mut Totals) -> Option<(Vec<Step>, Violation)> {
    let (mut generator, mut steps) = (Generator::new(seed), Vec::new());
    let mut run = Run::start(site).expect("planted secrets");
    for number in 1..=STEPS_PER_SEED + generator.targets.len() + HOSTS.len() {
        let closing_step = number.checked_sub(STEPS_PER_SEED + 1).map(|index| match HOSTS.get(index) {
            Some(host) => Step::of_owner(number, *host, Action::ReleaseReplication),
            None => Step::of_owner(
                number,
                0,
                Action::Destroy(Key::Planted(generator.targets[index - HOSTS.len()])),
            ),
        });
        steps.push(
            closing_step.unwrap_or_else(|| generator.next(number, &run.memory, |it| run.is_logged_in(it))),
        );
        if let Err(violation) = run.execute(&steps[number - 1]) {
            return Some((steps, violation));
        }
        for (name, code) in &run.codes {
            let (accepted, all) = totals.entry(name).or_default();
            (*accepted, *all) = (*accepted + usize::from(*code == cryptoki_sys::CKR_OK), *all + 1);
        }
    }
    None
}

/// Returns the first violation of these steps, and the number of steps up to it.
fn replay(site: &mut Site, steps: &[Step]) -> Option<(usize, Violation)> {
    let mut run = Run::start(site).ok()?;
    steps.iter().zip(1..).find_map(|(step, count)| Some((count, run.execute(step).err()?)))
}

/// Leaves out ever shorter stretches of steps, as long as the rest violates the same rule.
fn shrink(site: &mut Site, mut steps: Vec<Step>, rule: &str) -> Vec<Step> {
    let deadline = Instant::now() + Duration::from_secs(env_setting("HOSTILE_SHRINK_SECONDS", 60));
    let mut length = steps.len().div_ceil(2);
    while length > 0 {
        let mut end = steps.len() - 1;
        while end > 0 && Instant::now() < deadline {
            let start = end.saturating_sub(length);
            let candidate = [&steps[..start], &steps[end..]].concat();
            if let Some((count, _)) = replay(site, &candidate).filter(|(_, found)| found.rule == rule) {
                steps = candidate[..count].to_vec();
            }
            end = start.min(steps.len() - 1);
        }
        length /= 2;
    }
    steps
}

/// Threat model, "Remote clients": also a user's PIN, and a program that ignores the library
#[test]
fn random_requests_reveal_no_secret_and_use_no_ended_key() {
    let (first, seconds) = (env_setting("HOSTILE_SEED", 0), env_setting("HOSTILE_SECONDS", 0));
    let count = if seconds > 0 { u64::MAX } else { env_setting("HOSTILE_SEEDS", DEFAULT_SEED_COUNT) };
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let seeds =
        (first..first.saturating_add(count)).take_while(|_| seconds == 0 || Instant::now() < deadline);
    let (mut seeds, mut seed_count) = (seeds.peekable(), 0);
    let (mut totals, mut violated) = (Totals::new(), BTreeSet::new());
    while seeds.peek().is_some() {
        with_site(|site| {
            for seed in seeds.by_ref().take(SEEDS_PER_SITE) {
                seed_count += 1;
                let Some((steps, Violation { rule, detail })) = explore(site, seed, &mut totals) else {
                    continue;
                };
                println!("Seed {seed} violates the rule \"{rule}\" at step {}: {detail}", steps.len());
                if violated.insert(rule) {
                    shrink(site, steps, rule).iter().for_each(|step| println!("{step}"));
                    println!(
                        "Replay: HOSTILE_SEED={seed} HOSTILE_SEEDS=1 ci/cargo test --workspace --test cluster \
                         hostile_client::random"
                    );
                }
            }
        });
    }
    println!("{seed_count} seeds from {first}. Accepted and sent requests: {totals:?}");
    assert!(violated.is_empty(), "violated rules: {violated:?}");
    if seed_count >= DEFAULT_SEED_COUNT {
        for name in ESSENTIAL_REQUESTS {
            let is_accepted = totals.get(name).is_some_and(|(accepted, _)| *accepted > 0);
            assert!(is_accepted, "the hosts accepted no {name}, so the run has tested little");
        }
    }
}

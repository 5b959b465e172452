//! Tests the verdicts of `ci/bench` on a simulated noisy machine: noise must not fail a run, and a regression must.

use pkcs11_tests::seeded_rng::SeededRng;
use pkcs11_tests::statistics::{Estimate, MIN_ROUNDS, Samples, interleave};
use pkcs11_tests::targets::{NO_REGRESSION, PerformanceTargets, Target, Verdict};
use std::process::ExitCode;

const RUNS: u64 = 1000;
/// The rounds of `ci/bench --quick`, and of a full run.
const QUICK_ROUNDS: usize = 21;
const FULL_ROUNDS: usize = 41;

/// Simulates a comparison whose true ratio is known. The machine's speed wanders by up to 2% between two passes, each
/// pass has up to 5% of noise, and one pass in ten is disturbed and loses up to half of its rate.
fn simulate(seed: u64, rounds: usize, true_ratio: f64) -> Estimate {
    let (mut random, mut speed) = (SeededRng(seed), 1.0);
    let mut between = move |low: f64, high: f64| low + (high - low) * random.next_below(10_001) as f64 / 1e4;
    let [baseline, subject] = interleave(rounds, |index| {
        speed *= between(0.98, 1.02);
        let disturbance = if between(0.0, 1.0) < 0.1 { between(0.5, 1.0) } else { 1.0 };
        [1.0, true_ratio][index] * speed * between(0.95, 1.05) * disturbance
    });
    subject.ratio_to(&baseline)
}

fn count_verdicts(verdict: Verdict, rounds: usize, true_ratio: f64, target: Target) -> u64 {
    (0..RUNS).filter(|seed| target.judge(simulate(*seed, rounds, true_ratio)) == verdict).count() as u64
}

#[test]
fn noise_does_not_fail_a_subject_that_is_just_on_target() {
    for rounds in [MIN_ROUNDS, QUICK_ROUNDS, FULL_ROUNDS] {
        for target in [Target::AtLeast(0.96), Target::AtMost(0.96)] {
            let failures = count_verdicts(Verdict::Missed, rounds, 0.96, target);
            assert!(failures <= RUNS / 200, "{failures} false failures with {rounds} rounds");
        }
    }
    // The noise is strong enough to matter: the median alone misses the target about every other time.
    let low_medians =
        (0..RUNS).filter(|seed| simulate(*seed, QUICK_ROUNDS, 0.96).median < 0.96).count() as u64;
    assert!(low_medians > RUNS / 3, "{low_medians}");
}

#[test]
fn an_unchanged_build_is_no_regression() {
    assert_eq!(count_verdicts(Verdict::Missed, QUICK_ROUNDS, 1.0, NO_REGRESSION), 0);
    assert!(count_verdicts(Verdict::Met, FULL_ROUNDS, 1.0, NO_REGRESSION) > RUNS / 2);
}

#[test]
fn a_real_regression_is_caught() {
    let cases = [
        // A search that takes 2.5 times as long.
        (MIN_ROUNDS, 0.4, NO_REGRESSION, RUNS),
        (MIN_ROUNDS, 3.5, Target::AtMost(1.5), RUNS),
        (QUICK_ROUNDS, 0.68, Target::AtLeast(0.78), RUNS * 9 / 10),
        (FULL_ROUNDS, 0.68, Target::AtLeast(0.78), RUNS * 99 / 100),
        (FULL_ROUNDS, 0.88, NO_REGRESSION, RUNS * 95 / 100),
    ];
    for (rounds, true_ratio, target, required) in cases {
        let caught = count_verdicts(Verdict::Missed, rounds, true_ratio, target);
        assert!(caught >= required, "{true_ratio} against {target}: {caught} of {RUNS} with {rounds} rounds");
    }
}

#[test]
fn a_steady_drift_favours_no_subject() {
    let mut speed = 1.0;
    let [first, second] = interleave(MIN_ROUNDS, |_| {
        speed *= 0.9;
        speed
    });
    assert_eq!(NO_REGRESSION.judge(second.ratio_to(&first)), Verdict::Inconclusive);
}

#[test]
fn intervals_match_the_binomial_distribution() {
    // Of 21 fair coins, at most 3 show heads with a probability of 0.0007, and at most 4 with 0.0036.
    for (count, median, low, high) in [(1, 1.0, 1.0, 1.0), (10, 5.5, 1.0, 10.0), (21, 11.0, 4.0, 18.0)] {
        let samples: Samples = (1..=count).rev().map(f64::from).collect();
        assert_eq!(samples.estimate(), Estimate { median, low, high });
    }
}

/// Returns the exit codes of two runs with one measurement of 0.8 to 1.0: listed in the summary, and unlisted.
fn exit_codes(start_run: fn() -> PerformanceTargets, limit: f64) -> [ExitCode; 2] {
    let estimate = Estimate { median: 0.9, low: 0.8, high: 1.0 };
    let mut listed = start_run();
    listed.check("a ratio", estimate, Target::AtLeast(limit));
    let mut unlisted = start_run();
    unlisted.check_unlisted("a ratio", estimate, Target::AtLeast(limit));
    [listed.finish(), unlisted.finish()]
}

#[test]
fn only_a_miss_against_an_earlier_build_fails_the_run() {
    for (limit, code) in [(0.8, ExitCode::SUCCESS), (1.0, ExitCode::SUCCESS), (1.01, ExitCode::FAILURE)] {
        assert_eq!(exit_codes(PerformanceTargets::against_earlier_build, limit), [code; 2]);
        assert_eq!(exit_codes(PerformanceTargets::goals, limit), [ExitCode::SUCCESS; 2]);
    }
}

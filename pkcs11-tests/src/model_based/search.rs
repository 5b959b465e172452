//! Searches for command sequences on which the tokens and the model disagree, and shrinks each failing sequence.

use super::commands::{self, Step};
use super::driver::{ModelDriver, ModelMismatch};
use super::environment::TestEnvironment;
use super::model::Model;
use crate::seeded_rng::{SeededRng, env_setting};
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of commands in a sequence.
const SEQUENCE_LENGTH: usize = 14;

/// Generates the random sequence for a seed.
fn generate_sequence(seed: u64, mut model: Model) -> Vec<Step> {
    let mut rng = SeededRng(seed);
    let next = |_| {
        let (slot, command) = commands::random_step(&mut rng, &model);
        model.apply(slot, &command);
        model.settle();
        (slot, command)
    };
    (0..SEQUENCE_LENGTH).map(next).collect()
}

/// Runs a sequence on fresh tokens, skipping commands that do not apply. Returns the first mismatch and the number of
/// commands up to it.
pub fn run_sequence<S: TestEnvironment>(
    driver: &mut ModelDriver<S>,
    steps: &[Step],
    mut model: Model,
) -> Result<(), (usize, ModelMismatch)> {
    driver.begin();
    for (index, (slot, command)) in steps.iter().enumerate() {
        if command.is_possible(&model, *slot) {
            driver.step((*slot, *command), &mut model).map_err(|wrong| (index + 1, wrong))?;
        }
    }
    Ok(())
}

/// Shrinks a sequence by removing steps for as long as it still fails in the same way.
pub(super) fn shrink<T: Clone>(mut steps: Vec<T>, mut still_fails: impl FnMut(&[T]) -> bool) {
    // Repeats until nothing more can be removed, because removing one step may make another unnecessary.
    let mut length = usize::MAX;
    while steps.len() < length {
        length = steps.len();
        for index in (0..length).rev() {
            let mut fewer = steps.clone();
            fewer.remove(index);
            if still_fails(&fewer) {
                steps = fewer;
            }
        }
    }
}

/// Runs the sequence for a seed. On a mismatch, prints the shortest sequence that reproduces it.
fn seed_matches_model<S: TestEnvironment>(driver: &mut ModelDriver<S>, seed: u64, model: &Model) -> bool {
    let mut steps = generate_sequence(seed, model.clone());
    let Err((length, mut wrong)) = run_sequence(driver, &steps, model.clone()) else { return true };
    steps.truncate(length);
    let (kind, mut script) = (std::mem::discriminant(&wrong), driver.script());
    shrink(steps, |fewer| match run_sequence(driver, fewer, model.clone()) {
        Err((_, again)) if std::mem::discriminant(&again) == kind => {
            (wrong, script) = (again, driver.script());
            true
        }
        _ => false,
    });
    println!("\nSeed {seed}: {wrong}\n{script}");
    false
}

/// Runs random sequences on several drivers in parallel. Panics on any mismatch.
pub fn search<S: TestEnvironment + Send>(drivers: Vec<ModelDriver<S>>, model: &Model, count: u64) {
    try_seeds(drivers, count, |driver, seed| seed_matches_model(driver, seed, model));
}

/// Runs `passes` for `count` random seeds, with one thread for each element of `states`. Panics if any seed fails. The
/// environment variable `PROMISES` multiplies the count, and `PROMISES_SEED` sets the first seed.
pub(super) fn try_seeds<P: Send>(states: Vec<P>, count: u64, passes: impl Fn(&mut P, u64) -> bool + Sync) {
    let (first, count) = (env_setting("PROMISES_SEED", 1), count * env_setting("PROMISES", 1));
    let (next, broken) = (AtomicU64::new(first), AtomicU64::new(0));
    let work = |mut player: P| {
        let seeds = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        for seed in seeds.take_while(|seed| *seed < first + count) {
            broken.fetch_add(u64::from(!passes(&mut player, seed)), Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = states.into_iter().map(|player| scope.spawn(|| work(player))).collect();
        workers.into_iter().for_each(|worker| worker.join().expect("a worker"));
    });
    assert_eq!(broken.into_inner(), 0, "some of the {count} sequences violate an invariant");
}

/// Returns whether two models, one complete and one with a rule disabled, predict different access after the last step
/// of a sequence.
pub fn differ(steps: &[Step], [mut right, mut wrong]: [Model; 2]) -> bool {
    let mut differ = false;
    for (slot, command) in steps {
        assert!(command.is_possible(&right, *slot), "{command:?} is not possible in this state");
        let all = |model: &Model| (0..model.tokens.len()).map(|slot| model.facts(slot)).collect::<Vec<_>>();
        [&mut right, &mut wrong].into_iter().for_each(|model| model.apply(*slot, command));
        differ = all(&right) != all(&wrong);
        [&mut right, &mut wrong].into_iter().for_each(Model::settle);
    }
    differ
}

//! Randomised invariant test: runs rotations, certificate imports, restores and account locks on a real token, and
//! checks invariants after every step.
//!
//! The model in the parent module predicts which user may use which version. This test predicts as little as possible,
//! because a restore has several correct results. It reads the token's state, and tracks only the undeleted versions,
//! the ciphertexts and the locks. [`Invariant`] lists what must hold.

mod action;
mod checks;
mod kms;
pub mod program;
mod runner;
pub mod scenarios;
pub(super) mod state;

pub use action::{Action, Backup, Restore, TestKey};
pub use checks::{CheckResult, Invariant, Violation};
pub use runner::{Runner, Template};

use super::search::{shrink, try_seeds};
use crate::seeded_rng::SeededRng;

/// The number of actions in a random sequence, excluding [`Action::RECOVERY`].
const SEQUENCE_LENGTH: usize = 10;

/// Runs the random sequence for `seed`, and returns whether all invariants held. If one is violated, prints the
/// shortest sub-sequence found that still violates it.
fn seed_passes(runner: &mut Runner<'_>, seed: u64) -> bool {
    let mut rng = SeededRng(seed);
    let key = TestKey::ALL[seed as usize % TestKey::ALL.len()];
    let random = std::iter::repeat_with(|| Action::random(&mut rng)).flatten();
    let Err(mut shortest) = runner.run_actions(key, random, SEQUENCE_LENGTH) else { return true };
    shrink(shortest.actions.clone(), |fewer| {
        match runner.run_actions(key, fewer.iter().copied(), fewer.len()) {
            Err(failure) if failure.violation.invariant == shortest.violation.invariant => {
                shortest = failure;
                true
            }
            _ => false,
        }
    });
    println!("\nSeed {seed}: {shortest}");
    false
}

/// Runs `count` random sequences, on several runners in parallel. Panics if one of them violates an invariant.
pub fn search(runners: Vec<Runner<'_>>, count: u64) {
    try_seeds(runners, count, seed_passes);
}

//! Plays rotations, certificates, restores and locks on a real token, and checks invariants after every step.
//!
//! The model in the parent module predicts who may use which version. This one predicts as little as possible, because a
//! restore has several correct results. It reads the token's state, and remembers only which versions nobody deleted,
//! what was encrypted, and which locks there were. [`Invariant`] lists what must hold.

mod action;
mod checks;
mod kms;
pub mod program;
mod runner;
pub mod scenarios;
mod state;

pub use action::{Action, Backup, Restore, TestKey};
pub use checks::{Invariant, Violation};
pub use runner::{Runner, Template};

use super::search::{shorten, try_seeds};
use crate::chance::Chance;

/// How many actions of a random sequence are played, without [`Action::RECOVERY`].
const SEQUENCE_LENGTH: usize = 10;

/// Plays a random sequence. On a violation, prints the shortest sequence that violates the same invariant.
fn seed_passes(runner: &mut Runner<'_>, seed: u64) -> bool {
    let mut chance = Chance(seed);
    let key = TestKey::ALL[seed as usize % TestKey::ALL.len()];
    let random = std::iter::repeat_with(|| Action::random(&mut chance)).flatten();
    let Err(mut shortest) = runner.play(key, random, SEQUENCE_LENGTH) else { return true };
    shorten(shortest.actions.clone(), |fewer| match runner.play(key, fewer.iter().copied(), fewer.len()) {
        Err(failure) if failure.violation.invariant == shortest.violation.invariant => {
            shortest = failure;
            true
        }
        _ => false,
    });
    println!("\nSeed {seed}: {shortest}");
    false
}

/// Plays `count` random sequences, on several runners at once. Panics if one of them violates an invariant.
pub fn search(runners: Vec<Runner<'_>>, count: u64) {
    try_seeds(runners, count, seed_passes);
}

//! Model-based test of two-person control: fewer than M approvers never achieve a covered act.
//!
//! The insiders have every password, the token files, all backups, the key of one approver, the keys of removed
//! approvers, and keys of their own. They attempt covered acts between approved ones, restores, clones, rotations,
//! password resets and partitions. `facts` is the model, and the file to review. `hostile_officer` adds hosts and clients.

mod facts;
pub mod hostile_officer;
mod runner;
pub mod scenarios;
mod steps;
mod tokens;

pub use runner::Runner;
pub use steps::{Act, Backup, Scope, Signers, Step};
pub use tokens::{LocalTokens, TokenPair, generate_approvers, set_up};

use super::search::{shrink, try_seeds};
use crate::approvers::Approvers;
use crate::seeded_rng::SeededRng;

/// The number of steps in a random sequence.
const SEQUENCE_LENGTH: usize = 10;

/// Returns the random sequence for a seed.
pub fn generate_sequence(seed: u64, is_cluster: bool) -> Vec<Step> {
    let mut rng = SeededRng(seed);
    std::iter::repeat_with(|| Step::random(&mut rng, is_cluster)).flatten().take(SEQUENCE_LENGTH).collect()
}

/// Runs `count` random sequences on copies of `template`. Prints the shortest form of each that fails, and then panics.
pub fn search(template: &LocalTokens, approvers: &Approvers, count: u64) {
    let run = |steps: &[Step]| Runner::new(&mut template.copy(), approvers).run(steps).err();
    try_seeds(vec![(); 2], count, |(), seed| {
        let steps = generate_sequence(seed, false);
        let Some(mut failure) = run(&steps) else { return true };
        shrink(steps, |fewer| run(fewer).map(|shorter| failure = shorter).is_some());
        println!("\nSeed {seed}: {failure}");
        false
    });
}

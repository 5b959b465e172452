//! Model-based tests of one rule: what another person does never decides for an owner.
//!
//! Each [`Subject`] models one thing that another person controls: the other `versions` of a key, the copies of a key
//! that has an officer's `trust`, the `certificates` for a key, and backups that precede `locks`. `trial` runs their
//! commands on a real token.

mod certificates;
mod locks;
mod trial;
mod trust;
mod versions;

pub use certificates::PlantedCertificates;
pub use locks::LockedAccounts;
pub use trust::TrustedCopies;
pub use versions::DividedKey;

use super::environment::TemplateTokens;
use super::invariants::program::Program;
use super::invariants::{CheckResult, Violation};
use super::search::{shrink, try_seeds};
use crate::seeded_rng::SeededRng;
use std::fmt::{self, Debug, Display};
use trial::Trial;

/// A model, with its steps and its checks. Each sequence starts with a clone of the same value.
pub trait Subject: Clone + Sync {
    type Step: Copy + Debug;

    /// Returns the arguments of the commands that prepare the token, once for all sequences.
    fn setup_commands(&self) -> Vec<String>;

    /// Returns the sequences that once violated an invariant. All their steps must apply.
    fn scenarios(&self) -> Vec<Vec<Self::Step>>;

    fn generate_sequence(&self, rng: &mut SeededRng) -> Vec<Self::Step>;

    /// Runs before the first step of each sequence.
    fn begin(&mut self, _trial: &mut Trial<'_>) {}

    /// Applies a step to the token and the model, and checks the invariants. Returns `None` if the step does not apply.
    fn step(&mut self, trial: &mut Trial<'_>, step: Self::Step) -> Option<CheckResult>;
}

/// Runs a subject's scenarios and `count` random sequences. Prints the shortest form of each that fails, and then panics.
/// `role` is the name of the `#[ignore]`d test that serves as a [`Program`]'s main function.
pub fn search<S: Subject>(subject: &S, role: &str, count: u64) {
    let template = trial::build_template(subject.setup_commands());
    let program = Program::start(&template.directory().join("config.toml"), role);
    let mut runner = Runner { subject, template, program };
    let failed = subject.scenarios().iter().filter(|steps| !runner.scenario_passes(steps)).count();
    try_seeds(vec![runner], count, Runner::seed_passes);
    assert_eq!(failed, 0, "some scenarios violate an invariant");
}

struct Failure<Step> {
    violation: Violation,
    /// The steps that applied, up to and including the one that violated the invariant.
    steps: Vec<Step>,
    script: String,
}

impl<Step: Debug> Display for Failure<Step> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { violation: Violation { invariant, detail }, steps, script } = self;
        write!(f, "{invariant:?}: {detail}\n{steps:?}\n{script}")
    }
}

struct Runner<'a, S> {
    subject: &'a S,
    template: TemplateTokens,
    program: Program,
}

impl<S: Subject> Runner<'_, S> {
    fn scenario_passes(&mut self, steps: &[S::Step]) -> bool {
        let result = self.run(steps);
        match &result {
            Ok(applied) => assert_eq!(applied.len(), steps.len(), "only {applied:?} applied of {steps:?}"),
            Err(failure) => println!("\nScenario: {failure}"),
        }
        result.is_ok()
    }

    fn seed_passes(&mut self, seed: u64) -> bool {
        let steps = self.subject.generate_sequence(&mut SeededRng(seed));
        let Err(mut shortest) = self.run(&steps) else { return true };
        shrink(shortest.steps.clone(), |fewer| match self.run(fewer) {
            Err(failure) if failure.violation.invariant == shortest.violation.invariant => {
                shortest = failure;
                true
            }
            _ => false,
        });
        println!("\nSeed {seed}: {shortest}");
        false
    }

    /// Runs a sequence on a fresh token, and returns the steps that applied.
    fn run(&mut self, steps: &[S::Step]) -> Result<Vec<S::Step>, Failure<S::Step>> {
        let mut trial = Trial::new(&self.template, &mut self.program);
        let mut model = self.subject.clone();
        model.begin(&mut trial);
        let mut applied = Vec::new();
        for step in steps {
            let Some(result) = model.step(&mut trial, *step) else { continue };
            applied.push(*step);
            if let Err(violation) = result {
                return Err(Failure { violation, steps: applied, script: trial.script() });
            }
        }
        Ok(applied)
    }
}

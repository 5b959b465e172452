//! Reduces a failing sequence by delta debugging, and prints it.

use super::comparison::{Difference, replay_sequence};
use super::step::{Outcome, Step};
use super::target::Target;
use std::fmt;
use std::time::{Duration, Instant};

/// Arguments that the shrinker tries to remove from each step.
const OPTIONAL_ARGUMENTS: [&str; 2] = ["requests", "thread"];

/// Returns the shortest sequence found within the time limit that still fails in the same function with the same pair
/// of return codes.
pub fn shrink(targets: &mut [Target], mut shortest: Difference, limit: Duration) -> Difference {
    let deadline = Instant::now() + limit;
    let mut attempt = |shortest: &mut Difference, steps: &[Step]| {
        if Instant::now() > deadline || steps == shortest.steps() {
            return false;
        }
        let pair =
            targets.iter_mut().enumerate().filter(|(index, it)| *index == 0 || it.name == shortest.target);
        let found = replay_sequence(pair.map(|(_, target)| target), steps).err();
        found
            .filter(|found| found.deduplication_key() == shortest.deduplication_key())
            .map(|found| *shortest = *found)
            .is_some()
    };
    // First try to remove whole classes of steps, because restarts and threads make each attempt slow.
    let simplifications: [fn(&Step) -> Option<Step>; 5] = [
        |step| Some(step.without("requests").without("thread")),
        |step| (!matches!(step.function(), "restart" | "stop" | "start")).then(|| step.clone()),
        |step| (!matches!(step.function(), "fork" | "exit")).then(|| step.clone()),
        // A client picks its preferred host at random, so restarting both hosts makes a failure reproducible.
        |step| Some(if step.has_argument("host") { step.with("host", "both") } else { step.clone() }),
        |step| step.purposes().is_empty().then(|| step.clone()),
    ];
    for simplify in simplifications {
        let steps: Vec<_> = shortest.steps().iter().filter_map(simplify).collect();
        attempt(&mut shortest, &steps);
    }
    let session = shortest.step.get("session").to_owned();
    let mut steps = shortest.steps();
    steps.retain(|step| step.purposes().is_empty() || step.get("session") == session);
    attempt(&mut shortest, &steps);
    // Next, try to remove the steps that should have had no effect: failed calls and queries.
    let has_no_effect: [fn(&Step, &Outcome) -> bool; 2] = [
        |_, outcome| !outcome.is_ok(),
        |step, _| {
            step.function().starts_with("C_Get") && !step.has_argument("as") || step.has_argument("buffer")
        },
    ];
    for is_removable in has_no_effect {
        let (last, earlier) = shortest.history.split_last().expect("a step that differed");
        let kept = earlier.iter().filter(|(step, outcome)| !is_removable(step, outcome)).chain([last]);
        let steps: Vec<_> = kept.map(|(step, _)| step.clone()).collect();
        attempt(&mut shortest, &steps);
    }

    let mut chunk = shortest.history.len().div_ceil(2);
    loop {
        let before = shortest.history.len();
        let mut end = before - 1;
        while end > 0 {
            let (start, mut steps) = (end.saturating_sub(chunk), shortest.steps());
            steps.drain(start..end);
            attempt(&mut shortest, &steps);
            end = start.min(shortest.history.len() - 1);
        }
        if chunk == 1 && shortest.history.len() == before {
            break;
        }
        chunk = chunk.div_ceil(2);
    }
    for (index, argument) in (0..shortest.history.len()).flat_map(|at| OPTIONAL_ARGUMENTS.map(|it| (at, it)))
    {
        let mut steps = shortest.steps();
        steps.iter_mut().skip(index).take(1).for_each(|step| *step = step.without(argument));
        attempt(&mut shortest, &steps);
    }
    shortest
}

impl Difference {
    fn steps(&self) -> Vec<Step> {
        self.history.iter().map(|(step, _)| step.clone()).collect()
    }

    /// Returns a summary of the difference, for deduplication. Two differences with the same summary are probably the
    /// same bug.
    pub fn deduplication_key(&self) -> String {
        if self.local.background_results() != self.remote.background_results() {
            return "the requests of other threads".to_owned();
        }
        format!("{}: {} against {}", self.step.function(), self.local.code(), self.remote.code())
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Difference { target, history, step, local, remote } = self;
        writeln!(formatter, "`{target}` differs from a local slot after {} steps:\n", history.len())?;
        for (step, outcome) in history {
            writeln!(formatter, "    {:<80} # {}", step.0, outcome.0)?;
        }
        writeln!(
            formatter,
            "\n    # {step}\n    # {:>8}: {}\n    # {target:>8}: {}",
            "local", local.0, remote.0
        )
    }
}

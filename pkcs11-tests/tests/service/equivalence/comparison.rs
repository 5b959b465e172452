//! Runs one sequence in all slots, step by step, and compares each outcome with that of the first slot, which is local.

use super::allowed::{self, LOST_KEY_DIFFERENCE};
use super::model::Model;
use super::operations::INVALID_SIGNATURE;
use super::step::{Outcome, Purpose, Step, step};
use super::target::{ProgramProcess, Target};
use std::collections::BTreeMap;

/// Counts how often each event occurred in a test run, by name. The events are return codes, pairs of function and
/// return code, named situations, and tolerated differences.
pub type Coverage = BTreeMap<String, usize>;

pub struct Comparison<'a> {
    slots: Vec<(&'a mut Target, ProgramProcess)>,
    pub model: Model,
    /// The steps so far, with the local outcomes.
    history: Vec<(Step, Outcome)>,
    pub coverage: Coverage,
}

/// An undocumented difference between the outcomes of the local slot and another slot. It occurred at the last step of
/// `history`, or in the clean-up after that step.
pub struct Difference {
    pub target: String,
    pub history: Vec<(Step, Outcome)>,
    pub step: Step,
    pub local: Outcome,
    pub remote: Outcome,
}

pub type ComparisonResult<T> = Result<T, Box<Difference>>;

/// Runs a fixed sequence in all targets and compares the outcomes.
pub fn replay_sequence<'a>(
    targets: impl IntoIterator<Item = &'a mut Target>,
    steps: &[Step],
) -> ComparisonResult<Coverage> {
    let mut comparison = Comparison::start(targets);
    steps.iter().try_for_each(|step| comparison.run(step).map(drop))?;
    Ok(comparison.coverage)
}

impl<'a> Comparison<'a> {
    pub fn start(targets: impl IntoIterator<Item = &'a mut Target>) -> Comparison<'a> {
        let with_program = |target: &'a mut Target| {
            let process = target.start_program();
            (target, process)
        };
        let slots = targets.into_iter().map(with_program).collect();
        let mut comparison =
            Comparison { slots, model: Model::default(), history: Vec::new(), coverage: Coverage::new() };
        let started = comparison.execute(&step!("idle"));
        assert!(started.iter().all(Outcome::is_ok), "a program did not start: {started:?}");
        comparison
    }

    pub fn uses_both_hosts(&self) -> bool {
        self.slots.iter().any(|(target, _)| target.uses_both_hosts())
    }

    /// Runs one step in all slots and compares the outcomes. Returns the local outcome, or `None` if the step was
    /// skipped or a difference was tolerated.
    pub fn run(&mut self, step: &Step) -> ComparisonResult<Option<Outcome>> {
        if !self.model.can_run_step(step) {
            return Ok(None);
        }
        let outcomes = self.execute(step);
        let local = outcomes[0].clone();
        self.history.push((step.clone(), local.clone()));
        self.record_step_coverage(step, &local);
        let is_tolerated = self.compare(step, &outcomes, |model, remote| {
            allowed::find_tolerated_difference(model, step, &local, remote)
        })?;
        if is_tolerated {
            let flags: u64 = Purpose::ALL.map(Purpose::flag).iter().sum();
            self.resynchronize(&step!("C_SessionCancel session={} flags={flags}", step.get("session")), "")?;
            self.resynchronize(&step!("forget output={}", step.get("as")), "")?;
            self.resynchronize(&step!("forget output={}.tag", step.get("as")), "")?;
            return Ok(None);
        }
        self.model.apply_step(step, &local);
        while let Some((copy, session)) = allowed::find_orphaned_key_copy(&self.model) {
            self.resynchronize(
                &step!("C_DestroyObject session={session} key={copy}"),
                "CKR_OBJECT_HANDLE_INVALID",
            )?;
            self.model.objects.remove(&copy);
        }
        Ok(Some(local))
    }

    /// Runs a clean-up step that brings all slots back into the same state. A remote slot may return `lost_key_code`
    /// instead of the local result, if it has lost the key (documented difference `lost-key`).
    fn resynchronize(&mut self, step: &Step, lost_key_code: &str) -> ComparisonResult<()> {
        let outcomes = self.execute(step);
        self.compare(step, &outcomes, |_, remote| {
            (remote.code() == lost_key_code).then_some(LOST_KEY_DIFFERENCE)
        })?;
        self.model.apply_step(step, &outcomes[0]);
        Ok(())
    }

    /// Sends a step to the test process of every slot, and returns their outcomes. If the step restarts a service, that
    /// happens while the processes are executing it.
    fn execute(&mut self, step: &Step) -> Vec<Outcome> {
        for (target, process) in &mut self.slots {
            if matches!(step.function(), "fork" | "exit") {
                target.wait_for_replication();
            }
            process.send(step);
            target.apply_restart_step(step);
        }
        self.slots.iter_mut().map(|(_, process)| process.receive()).collect()
    }

    /// Compares each slot's outcome with the local one. Returns whether a documented difference was tolerated, and
    /// fails on any other difference.
    fn compare(
        &mut self,
        step: &Step,
        outcomes: &[Outcome],
        tolerance: impl Fn(&Model, &Outcome) -> Option<&'static str>,
    ) -> ComparisonResult<bool> {
        let (local, mut is_tolerated) = (&outcomes[0], false);
        for (index, remote) in outcomes.iter().enumerate().rev() {
            if remote == local && remote.code() != "CRASH" && !remote.0.contains(INVALID_SIGNATURE) {
                continue;
            }
            let target = &self.slots[index].0;
            let row = tolerance(&self.model, remote).filter(|_| target.is_remote());
            let row = row.or_else(|| {
                allowed::find_order_difference(step, local, remote).filter(|_| target.is_cluster())
            });
            let Some(row) = row.filter(|row| allowed::parse_documented_difference_ids().contains(row)) else {
                let (target, history) = (target.name.clone(), self.history.clone());
                let (step, local, remote) = (step.clone(), local.clone(), remote.clone());
                return Err(Box::new(Difference { target, history, step, local, remote }));
            };
            self.record_coverage(format!("tolerated {row}"));
            is_tolerated = true;
        }
        Ok(is_tolerated)
    }

    fn record_step_coverage(&mut self, step: &Step, local: &Outcome) {
        self.record_coverage("steps".to_owned());
        self.record_coverage(local.code().to_owned());
        self.record_coverage(format!("{} {}", step.function(), local.code()));
        let session = self.model.sessions.get(step.get("session"));
        let operation = step.purposes().first().and_then(|purpose| session?.operations.get(purpose));
        let key = self.model.objects.get(step.get("key"));
        let is_repeated = || {
            let mut earlier = self.history.iter().rev().skip(1).map(|(earlier, _)| earlier);
            earlier.find(|it| it.begins_operation() && it.get("session") == step.get("session")) == Some(step)
        };
        let successes = || self.history.iter().rev().skip(1).filter(|(_, outcome)| outcome.is_ok());
        let followed = |is_similar: &dyn Fn(&Step) -> bool| {
            successes().any(|(earlier, _)| earlier.function() == step.function() && is_similar(earlier))
        };
        let has_other_iv = |it: &Step| it.get("key") == step.get("key") && it.get("iv") != step.get("iv");
        let is_query = |it: &Step| it.get("buffer") == "query" && !it.purposes().is_empty();
        let destroys_data_key =
            |it: &Step| it.function() == "C_DestroyObject" && it.get("key").starts_with('d');
        let situations = [
            ("GCM with a new IV", step.get("mechanism") == "gcm" && followed(&has_other_iv)),
            ("repeated length query", is_query(step) && followed(&is_query)),
            ("repeated envelope", destroys_data_key(step) && followed(&destroys_data_key)),
            ("repeated Init", step.begins_operation() && is_repeated()),
            ("several operations", operation.is_some() && session.is_some_and(|it| it.operations.len() > 1)),
            ("operation after a disruption", operation.is_some_and(|it| it.is_disrupted)),
            ("session key after a disruption", key.is_some_and(|it| it.is_disrupted && it.session.is_some())),
            ("context login", step.get("user") == "context"),
            ("officer login", step.get("user") == "so"),
            ("verified ECDSA signature", local.0.contains(" valid")),
            ("part over 64 KiB", step.numeric_argument("data") > 64 << 10),
            ("call in a child", self.model.parent.is_some()),
            ("C_Initialize in a child", self.model.parent.is_some() && step.function() == "C_Initialize"),
            ("call on another thread", step.has_argument("thread")),
            ("signed requests", local.background_results().starts_with("signed")),
        ];
        for (situation, _) in situations.into_iter().filter(|(_, applies)| *applies && local.is_ok()) {
            self.record_coverage(situation.to_owned());
        }
    }

    fn record_coverage(&mut self, what: String) {
        *self.coverage.entry(what).or_default() += 1;
    }
}

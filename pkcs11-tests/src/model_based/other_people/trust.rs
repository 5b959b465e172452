//! A wrapping key that an officer trusts, and the copies that alice makes of it. Her application stays logged in, so that
//! it keeps its session copies, and tries every wrapping key after each step.

use super::Subject;
use super::trial::{Scope, Trial};
use crate::model_based::driver::PROPAGATION_DELAY;
use crate::model_based::invariants::program::CopyKind;
use crate::model_based::invariants::{CheckResult, Invariant};
use crate::seeded_rng::SeededRng;

const LABEL: &str = "partner";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Trust,
    Withdraw,
    CopyOriginal(CopyKind),
    CopyLatestCopy(CopyKind),
    /// Renames the latest copy, which writes its record again.
    RenameCopy,
    DeleteOriginal,
    BackUp,
    Restore(Scope),
}

#[derive(Clone, Default)]
pub struct TrustedCopies {
    is_public: bool,
    /// The original's CKA_UNIQUE_ID.
    id: String,
    /// The officer's last decision.
    is_trusted: bool,
    is_deleted: bool,
    is_deleted_in_backup: bool,
    /// The number in the label of the latest copy.
    latest_copy: usize,
}

impl Subject for TrustedCopies {
    type Step = Step;

    fn setup_commands(&self) -> Vec<String> {
        let commands = if self.is_public {
            vec![
                "key create outside --type RSA-3072".to_owned(),
                "key export outside --out outside.pub".to_owned(),
                "key delete outside --with-public --yes".to_owned(),
                format!("key import outside.pub --label {LABEL} --attributes wrap=true"),
            ]
        } else {
            vec![format!(
                "key generate-symmetric aes --label {LABEL} --key-length-bytes 32 --attributes wrap=true"
            )]
        };
        commands.iter().map(|command| format!("--user {} {command}", self.owner())).collect()
    }

    fn scenarios(&self) -> Vec<Vec<Step>> {
        use {CopyKind::*, Step::*};
        vec![
            vec![BackUp, Trust, CopyOriginal(PrivateToken), Restore(Scope::User(self.owner())), Withdraw],
            vec![Trust, CopyOriginal(PrivateToken), BackUp, Withdraw, DeleteOriginal, Restore(Scope::Token)],
        ]
    }

    fn generate_sequence(&self, rng: &mut SeededRng) -> Vec<Step> {
        use Step::*;
        let kind = |rng: &mut SeededRng| {
            rng.choose(&[
                CopyKind::Session,
                CopyKind::PrivateToken,
                CopyKind::PrivateToken,
                CopyKind::PublicToken,
            ])
        };
        let restore = |rng: &mut SeededRng| {
            Restore(rng.choose(&[Scope::Token, Scope::User("alice"), Scope::User(self.owner())]))
        };
        let mut steps =
            vec![Trust, CopyOriginal(kind(rng)), CopyLatestCopy(kind(rng)), Withdraw, restore(rng)];
        steps.insert(rng.next_below(4), BackUp);
        for _ in 0..5 {
            let choices = [
                Trust,
                Withdraw,
                CopyOriginal(kind(rng)),
                CopyLatestCopy(kind(rng)),
                RenameCopy,
                DeleteOriginal,
                restore(rng),
            ];
            let step = rng.choose(&choices);
            // An earlier deletion would leave no trust to withdraw.
            let earliest = if step == DeleteOriginal { steps.len() - 1 } else { 2 };
            steps.insert(earliest + rng.next_below(steps.len() + 1 - earliest), step);
        }
        steps
    }

    fn begin(&mut self, trial: &mut Trial<'_>) {
        let list = trial.probe_json(&format!("--user alice key list {LABEL}"));
        self.id = list["keys"][0]["id"].as_str().expect("an id").to_owned();
        log_in(trial);
    }

    fn step(&mut self, trial: &mut Trial<'_>, step: Step) -> Option<CheckResult> {
        Some(self.perform(trial, step)?.and_then(|()| self.check(trial, step)))
    }
}

impl TrustedCopies {
    /// The original is a partner's public key, which bob has imported.
    pub fn of_public_key() -> TrustedCopies {
        TrustedCopies { is_public: true, ..TrustedCopies::default() }
    }

    /// The original is alice's AES key, which the officer cannot see.
    pub fn of_secret_key() -> TrustedCopies {
        TrustedCopies::default()
    }

    fn owner(&self) -> &'static str {
        if self.is_public { "bob" } else { "alice" }
    }

    fn perform(&mut self, trial: &mut Trial<'_>, step: Step) -> Option<CheckResult> {
        let latest = format!("copy-{}", self.latest_copy);
        let next = format!("copy-{}", self.latest_copy + 1);
        Some(match step {
            Step::Trust | Step::Withdraw | Step::DeleteOriginal if self.is_deleted => return None,
            Step::Trust | Step::Withdraw => {
                self.is_trusted = step == Step::Trust;
                trial.run(&format!(
                    "--user so key set-attribute {} --name trusted --value {}",
                    self.id, self.is_trusted
                ))
            }
            Step::CopyOriginal(kind) | Step::CopyLatestCopy(kind) => {
                let source = if step == Step::CopyOriginal(kind) { LABEL } else { &latest };
                trial.program.copy(source, &next, kind).ok()?;
                trial.comment(&format!("Alice's application copies {source} to {next} ({kind:?})."));
                self.latest_copy += 1;
                Ok(())
            }
            Step::RenameCopy => {
                trial
                    .try_run(&format!("--user alice key set-attribute {latest} --name label --value {next}"))
                    .ok()?;
                self.latest_copy += 1;
                Ok(())
            }
            Step::DeleteOriginal => {
                let class = if self.is_public { "public" } else { "secret" };
                trial
                    .try_run(&format!("--user {} key delete {LABEL} --class {class} --yes", self.owner()))
                    .ok()?;
                self.is_deleted = true;
                Ok(())
            }
            Step::BackUp => {
                self.is_deleted_in_backup = self.is_deleted;
                trial.back_up("--user so")
            }
            Step::Restore(scope) => {
                let arguments = trial.restore_arguments(scope)?;
                if scope.includes(self.owner()) {
                    self.is_deleted = self.is_deleted_in_backup;
                }
                trial.run(&arguments)
            }
        })
    }

    fn check(&self, trial: &mut Trial<'_>, step: Step) -> CheckResult {
        std::thread::sleep(PROPAGATION_DELAY);
        // A restore can end the login.
        if !trial.program.is_logged_in() {
            log_in(trial);
        }
        let wrapping = trial.program.list_keys_that_wrap();
        let original_wraps = wrapping.iter().any(|label| label == LABEL);
        Invariant::CommandTakesEffect
            .require(step != Step::Trust || original_wraps, || "the trusted key does not wrap".to_owned())?;
        Invariant::WithdrawalReachesCopies
            .require(self.is_trusted || wrapping.is_empty(), || format!("alice wraps with {wrapping:?}"))
    }
}

fn log_in(trial: &mut Trial<'_>) {
    trial.program.log_in(&trial.config(), 0, "alice", LABEL).expect("alice's login");
}

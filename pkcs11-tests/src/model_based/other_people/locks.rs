//! Two officers and a crypto user, who are locked between backups, restores and merges.
//!
//! A lock means that the password may be stolen. A reset or a deletion ends the lock, but a restore would bring that
//! password back, so it locks the account again. If no officer would be left, it names the officer instead.

use super::Subject;
use super::trial::{Scope, Trial};
use crate::model_based::invariants::{CheckResult, Invariant};
use crate::model_based::model::User;
use crate::seeded_rng::SeededRng;
use cryptoki_sys::{CKU_SO, CKU_USER};
use std::collections::{BTreeMap, BTreeSet};

const OFFICERS: [User; 2] = ["so", "mal"];
const ACCOUNTS: [User; 3] = ["so", "mal", "alice"];

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Lock(User),
    Unlock(User),
    SetPassword(User),
    Delete(User),
    BackUp,
    Restore(Scope),
    /// Restores a new backup as a clone, unlocks the account there, and backs the clone up.
    UnlockInClone(User),
    /// Restores the latest backup with `--merge --with-unknown`.
    Merge,
}

#[derive(Clone, Copy, Default)]
struct Account {
    is_locked: bool,
    /// Identifies the password by the reset that has set it. The text is always the same, which the token cannot tell.
    password: usize,
}

#[derive(Clone, Default)]
pub struct LockedAccounts {
    is_cluster: bool,
    accounts: BTreeMap<User, Account>,
    in_backup: BTreeMap<User, Account>,
    reset_count: usize,
    /// The passwords that an officer has locked, and not unlocked.
    stolen: BTreeSet<(User, usize)>,
    /// The accounts that were ever locked, which a restore may lock again as a precaution.
    suspected: BTreeSet<User>,
    /// The accounts whose last lock ended with `user unlock`. As in every release, a restore does not lock them again.
    cleared: BTreeSet<User>,
}

impl Subject for LockedAccounts {
    type Step = Step;

    fn setup_commands(&self) -> Vec<String> {
        vec!["user create mal --role CO".to_owned()]
    }

    fn scenarios(&self) -> Vec<Vec<Step>> {
        use Step::*;
        if self.is_cluster {
            return vec![vec![Lock("alice"), UnlockInClone("alice"), Merge]];
        }
        vec![
            vec![BackUp, Lock("mal"), SetPassword("mal"), Restore(Scope::Token)],
            vec![BackUp, Lock("so"), SetPassword("so"), Delete("mal"), Restore(Scope::Token)],
            vec![BackUp, Lock("mal"), SetPassword("mal"), Lock("mal"), Unlock("mal"), Restore(Scope::Token)],
        ]
    }

    fn generate_sequence(&self, rng: &mut SeededRng) -> Vec<Step> {
        use Step::*;
        let mut steps = vec![BackUp];
        for _ in 0..2 {
            let user = rng.choose(&ACCOUNTS);
            if self.is_cluster {
                steps.extend([Lock(user), UnlockInClone(user), Merge]);
            } else {
                let end = rng.choose(&[SetPassword(user), SetPassword(user), Delete(user)]);
                steps.extend([
                    Lock(user),
                    end,
                    Restore(rng.choose(&[Scope::Token, Scope::Token, Scope::User(user)])),
                ]);
            }
        }
        for _ in 0..4 {
            let user = rng.choose(&ACCOUNTS);
            let step = rng.choose(&[
                Lock(user),
                Lock(user),
                Unlock(user),
                Unlock(user),
                SetPassword(user),
                Delete(user),
                BackUp,
            ]);
            steps.insert(rng.next_below(steps.len()), step);
        }
        steps
    }

    fn begin(&mut self, trial: &mut Trial<'_>) {
        self.accounts = ACCOUNTS.map(|user| (user, Account::default())).into();
        if self.is_cluster {
            trial.create_cluster();
        }
    }

    fn step(&mut self, trial: &mut Trial<'_>, step: Step) -> Option<CheckResult> {
        let officer = OFFICERS.into_iter().find(|officer| self.is_unlocked(officer))?;
        match step {
            Step::Lock(user) | Step::Unlock(user) | Step::SetPassword(user) | Step::Delete(user) => {
                let officer = self.find_other_officer(user)?;
                let verb = self.apply_to_account(step, user)?;
                let result = trial.run(&format!("--user {officer} user {verb} {user}"));
                Some(result.and_then(|()| self.check_login(trial, user)))
            }
            Step::BackUp => {
                self.in_backup = self.accounts.clone();
                Some(trial.back_up(&format!("--user {officer}")))
            }
            Step::Restore(scope) => self.restore(trial, officer, scope),
            Step::UnlockInClone(user) => {
                self.accounts.get(user).filter(|account| account.is_locked)?;
                self.in_backup = self.accounts.clone();
                Some(unlock_in_clone(trial, officer, user))
            }
            Step::Merge => {
                let merge = format!(
                    "--user {officer} backup restore {} --merge --with-unknown",
                    trial.latest_backup()?
                );
                Some(trial.run(&merge).and_then(|()| self.check_merge(trial)))
            }
        }
    }
}

impl LockedAccounts {
    pub fn on_one_host() -> LockedAccounts {
        LockedAccounts::default()
    }

    /// The sequences run in a cluster of one host, and merge their backups.
    pub fn in_cluster() -> LockedAccounts {
        LockedAccounts { is_cluster: true, ..LockedAccounts::default() }
    }

    fn is_unlocked(&self, user: &str) -> bool {
        self.accounts.get(user).is_some_and(|account| !account.is_locked)
    }

    fn find_other_officer(&self, user: User) -> Option<User> {
        OFFICERS.into_iter().find(|officer| *officer != user && self.is_unlocked(officer))
    }

    /// Applies a step to the model, and returns its subcommand of `strongroom user`.
    fn apply_to_account(&mut self, step: Step, user: User) -> Option<&'static str> {
        let account = self.accounts.get_mut(user)?;
        match step {
            Step::Lock(_) if !account.is_locked => {
                account.is_locked = true;
                self.stolen.insert((user, account.password));
                self.suspected.insert(user);
                self.cleared.remove(user);
                Some("lock")
            }
            Step::Unlock(_) if account.is_locked => {
                account.is_locked = false;
                self.stolen.remove(&(user, account.password));
                self.cleared.insert(user);
                Some("unlock")
            }
            Step::SetPassword(_) => {
                self.reset_count += 1;
                *account = Account { is_locked: false, password: self.reset_count };
                Some("set-password")
            }
            Step::Delete(_) => self.accounts.remove(user).map(|_| "delete"),
            _ => None,
        }
    }

    fn restore(&mut self, trial: &mut Trial<'_>, officer: User, scope: Scope) -> Option<CheckResult> {
        let arguments = format!("--user {officer} {}", trial.restore_arguments(scope)?);
        Some(match trial.try_run(&arguments) {
            Ok(output) => self.check_restore(trial, scope, &output),
            Err(output) => {
                let may_refuse = match scope {
                    Scope::Token => output.contains("every officer in the backup is locked"),
                    Scope::User(user) => OFFICERS.contains(&user) || !self.in_backup.contains_key(user),
                };
                Invariant::CommandSucceeds
                    .require(may_refuse, || format!("`strongroom {arguments}` fails"))
                    .and_then(|()| ACCOUNTS.into_iter().try_for_each(|user| self.check_login(trial, user)))
            }
        })
    }

    fn check_restore(&mut self, trial: &mut Trial<'_>, scope: Scope, output: &str) -> CheckResult {
        let before = self.clone();
        let is_warned_of = |user: User| output.contains(&format!("Warning: {user} was locked"));
        self.accounts.retain(|user, _| !scope.includes(user));
        for user in ACCOUNTS {
            match before.in_backup.get(user).filter(|_| scope.includes(user)) {
                Some(saved) => drop(
                    self.accounts.insert(user, Account { is_locked: !can_log_in(trial, user), ..*saved }),
                ),
                None => self.check_login(trial, user)?,
            }
        }
        let has_safe_officer = OFFICERS.into_iter().any(|officer| {
            before.is_unlocked(officer) && self.is_unlocked(officer) && !is_warned_of(officer)
        });
        for (user, account) in self.accounts.iter().filter(|(user, _)| scope.includes(user)) {
            let was_locked = before.accounts.get(user).is_some_and(|account| account.is_locked);
            let is_excused = is_warned_of(user) && (!has_safe_officer || self.cleared.contains(user));
            let must_be_locked = was_locked || self.stolen.contains(&(user, account.password)) && !is_excused;
            Invariant::LockHolds.require(account.is_locked || !must_be_locked, || {
                format!("{user} logs in with a password that was locked")
            })?;
            Invariant::CommandTakesEffect
                .require(!account.is_locked || self.suspected.contains(user), || {
                    format!("{user} was never locked, and cannot log in")
                })?;
            // The warning is due only once.
            if is_excused {
                self.stolen.remove(&(user, account.password));
            }
        }
        let has_officer = OFFICERS.into_iter().any(|officer| self.is_unlocked(officer));
        Invariant::CommandTakesEffect.require(has_officer, || "no officer can log in".to_owned())
    }

    /// A merge may lock an account that was locked in the backup, but lets nobody in who was locked or deleted.
    fn check_merge(&mut self, trial: &mut Trial<'_>) -> CheckResult {
        for user in ACCOUNTS {
            let was_locked = self.in_backup.get(user).is_some_and(|saved| saved.is_locked);
            match self.accounts.get_mut(user) {
                Some(account) if was_locked && !account.is_locked => {
                    account.is_locked = !can_log_in(trial, user)
                }
                _ => self.check_login(trial, user)?,
            }
        }
        Ok(())
    }

    fn check_login(&self, trial: &mut Trial<'_>, user: User) -> CheckResult {
        if can_log_in(trial, user) {
            Invariant::LockHolds.require(self.is_unlocked(user), || format!("{user} can log in"))
        } else {
            Invariant::CommandTakesEffect.require(!self.is_unlocked(user), || format!("{user} cannot log in"))
        }
    }
}

fn unlock_in_clone(trial: &mut Trial<'_>, officer: User, user: User) -> CheckResult {
    trial.back_up(&format!("--user {officer}"))?;
    let clone = trial.add_config();
    let backup = trial.latest_backup().expect("the new backup");
    trial.run(&format!("{clone} backup restore {backup} --new-cluster"))?;
    trial.run(&format!("{clone} --user {officer} user unlock {user}"))?;
    trial.back_up(&format!("{clone} --user {officer}"))
}

fn can_log_in(trial: &mut Trial<'_>, user: User) -> bool {
    let role = if OFFICERS.contains(&user) { CKU_SO } else { CKU_USER };
    let login = trial.program.log_in_as(&trial.config(), role, user);
    trial.program.finalize();
    login.is_ok()
}

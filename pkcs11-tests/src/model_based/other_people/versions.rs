//! A key whose versions have two owners. Alice transfers one version to bob, and then both manage theirs.
//!
//! The model does not predict all that an owner's command does to that owner's versions, which `model.rs` covers. It
//! reads them, and requires that they stay so until that owner's next command, or a restore of that owner.

use super::Subject;
use super::trial::{Scope, Trial};
use crate::model_based::invariants::state::Version;
use crate::model_based::invariants::{CheckResult, Invariant};
use crate::model_based::model::User;
use crate::seeded_rng::SeededRng;
use std::collections::{BTreeMap, BTreeSet};

const LABEL: &str = "site";
const ALICE: User = "alice";
const BOB: User = "bob";

#[derive(Clone, Copy, Debug)]
pub enum Step {
    By(User, Change, Target),
    BackUp,
    Restore(Scope),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Transfers this version alone to bob, if he has none and alice keeps one.
    Transfer,
    /// Shares with the other owner.
    Share,
    Suspend,
    Resume,
    SetValidity(Validity),
    /// Begins a rotation, or finishes the one that has begun.
    Rotate,
    RetireNow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    Unlimited,
    Past,
    Present,
    Future,
}

/// Selects one of the acting owner's versions.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// The oldest that is not retired, or else the newest.
    Active,
    Oldest,
    Newest,
}

#[derive(Clone, Default)]
pub struct DividedKey {
    key_type: &'static str,
    /// Each version as its owner saw it after the last step. Each owner's are in order of age.
    versions: Vec<Version>,
    in_backup: Vec<Version>,
    /// The ids of the versions that their own owner has retired with `--retire-now`, and not resumed since.
    compromised: BTreeSet<String>,
    /// The end date that each version last had before its retirement, by its id.
    unretired_end_dates: BTreeMap<String, String>,
    /// The commands so far, each with the versions that its author owned.
    history: Vec<(User, Change, Vec<String>)>,
}

impl Subject for DividedKey {
    type Step = Step;

    fn setup_commands(&self) -> Vec<String> {
        vec![
            format!("--user {ALICE} key create {LABEL} --type {}", self.key_type),
            format!("--user {ALICE} key share {LABEL} eve"),
            format!("--user {ALICE} key rotate {LABEL}"),
        ]
    }

    fn scenarios(&self) -> Vec<Vec<Step>> {
        use {Change::*, Step::*, Target::*};
        // None of these depends on the key's type, so running them for pairs is enough.
        if self.key_type.starts_with("AES") {
            return Vec::new();
        }
        let divide = By(ALICE, Transfer, Newest);
        let alice = |change| By(ALICE, change, Active);
        let bob = |change| By(BOB, change, Active);
        vec![
            vec![alice(Share), divide, alice(Suspend), bob(Resume), bob(SetValidity(Validity::Past))],
            vec![divide, BackUp, alice(Rotate), alice(Rotate), bob(RetireNow), Restore(Scope::Token)],
            vec![BackUp, By(ALICE, Transfer, Oldest), alice(RetireNow), Restore(Scope::Token)],
            vec![BackUp, divide, bob(Rotate), bob(Rotate), Restore(Scope::Token)],
            vec![
                alice(RetireNow),
                BackUp,
                By(ALICE, Transfer, Oldest),
                alice(RetireNow),
                Restore(Scope::Token),
            ],
        ]
    }

    fn generate_sequence(&self, rng: &mut SeededRng) -> Vec<Step> {
        let mut steps: Vec<_> = (0..rng.next_below(3)).map(|_| random_change(rng, &[ALICE])).collect();
        steps.push(Step::By(
            ALICE,
            Change::Transfer,
            rng.choose(&[Target::Newest, Target::Newest, Target::Oldest]),
        ));
        steps.extend((0..5).map(|_| random_change(rng, &[ALICE, BOB])));
        steps.insert(rng.next_below(steps.len() - 1), Step::BackUp);
        steps.push(Step::Restore(rng.choose(&[
            Scope::Token,
            Scope::Token,
            Scope::User(ALICE),
            Scope::User(BOB),
        ])));
        steps.extend((0..2).map(|_| random_change(rng, &[ALICE, BOB])));
        steps
    }

    fn begin(&mut self, trial: &mut Trial<'_>) {
        self.read_versions(trial);
    }

    fn step(&mut self, trial: &mut Trial<'_>, step: Step) -> Option<CheckResult> {
        let result = match step {
            Step::By(owner, change, target) => {
                let target = self.select(owner, target)?.clone();
                let arguments = self.build_arguments(change, &target)?;
                let result = trial.run(&format!("--user {owner} key {arguments}"));
                // An owner who has only retired versions has no right to a new one.
                if result.is_err() && change == Change::RetireNow && target.retired {
                    return None;
                }
                result.and_then(|()| {
                    self.record_change(owner, change);
                    let before = self.read_versions(trial);
                    self.check_change(&before, change, &target)
                })
            }
            Step::BackUp => {
                self.in_backup = self.versions.clone();
                return Some(trial.back_up("--user so"));
            }
            Step::Restore(scope) => trial.run(&trial.restore_arguments(scope)?).and_then(|()| {
                let before = self.read_versions(trial);
                before.iter().try_for_each(|version| self.check_restore(version, scope))
            }),
        };
        Some(result.and_then(|()| self.check_list(trial)))
    }
}

impl DividedKey {
    /// `key_type` is the `--type` of `key create`.
    pub fn new(key_type: &'static str) -> DividedKey {
        DividedKey { key_type, ..DividedKey::default() }
    }

    /// Reads all versions again, and returns them as they were before.
    fn read_versions(&mut self, trial: &mut Trial<'_>) -> Vec<Version> {
        let before = std::mem::take(&mut self.versions);
        for version in before.iter().filter(|version| !version.retired) {
            self.unretired_end_dates.insert(version.id.clone(), version.end_date.clone());
        }
        for owner in [ALICE, BOB] {
            trial.program.log_in(&trial.config(), 0, owner, LABEL).expect("an owner's login");
            let visible = trial.program.key_state(LABEL).versions;
            self.versions.extend(visible.into_iter().filter(|version| version.owner == owner));
        }
        trial.program.finalize();
        before
    }

    fn owned_by(&self, owner: &str) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(move |version| version.owner == owner)
    }

    fn select(&self, owner: &str, target: Target) -> Option<&Version> {
        let newest = self.owned_by(owner).last();
        match target {
            Target::Active => self.owned_by(owner).find(|version| !version.retired).or(newest),
            Target::Oldest => self.owned_by(owner).next(),
            Target::Newest => newest,
        }
    }

    fn is_pending(&self, version: &Version) -> bool {
        !version.retired && self.select(&version.owner, Target::Active) != Some(version)
    }

    /// Returns the arguments after `strongroom key`, or `None` if the change does not apply to this version.
    fn build_arguments(&self, change: Change, target: &Version) -> Option<String> {
        let is_unique = self.versions.iter().filter(|version| version.label == target.label).count() == 1;
        let name = if is_unique { &target.label } else { &target.id };
        let has_pending = self.owned_by(&target.owner).any(|version| self.is_pending(version));
        Some(match change {
            Change::Transfer if self.owned_by(BOB).count() > 0 || self.versions.len() < 2 => return None,
            Change::Transfer => format!("transfer {name} --only --to {BOB}"),
            Change::Share => format!("share {name} {}", if target.owner == ALICE { BOB } else { ALICE }),
            Change::Suspend => format!("suspend {name}"),
            Change::Resume => format!("resume {name}"),
            Change::SetValidity(_) | Change::Rotate if target.retired => return None,
            Change::SetValidity(validity) => {
                let [from, until] = validity.dates(&target.owner).map(|date| match date.as_str() {
                    "" => "none".to_owned(),
                    _ => format!("{}-{}-{}", &date[..4], &date[4..6], &date[6..]),
                });
                format!("set-validity {name} --from {from} --until {until}")
            }
            Change::Rotate if has_pending => format!("rotate {name} --finish"),
            Change::Rotate => format!("rotate {name}"),
            Change::RetireNow => format!("rotate {name} --retire-now"),
        })
    }

    fn record_change(&mut self, owner: User, change: Change) {
        let ids: Vec<_> = self.owned_by(owner).map(|version| version.id.clone()).collect();
        match change {
            Change::RetireNow => self.compromised.extend(ids.clone()),
            Change::Resume => self.compromised.retain(|id| !ids.contains(id)),
            _ => {}
        }
        self.history.push((owner, change, ids));
    }

    /// Returns the commands of the version's owner, and those of its earlier owner up to the transfer.
    fn changes_by_owners_of(&self, version: &Version) -> impl Iterator<Item = (User, Change)> {
        let own = self
            .history
            .iter()
            .filter(|(author, _, ids)| *author == version.owner || ids.contains(&version.id));
        own.map(|(author, change, _)| (*author, *change))
    }

    fn check_change(&self, before: &[Version], change: Change, target: &Version) -> CheckResult {
        for version in before.iter().filter(|version| version.owner != target.owner) {
            self.require_state(Invariant::OwnersAreIndependent, version, |now| now == version)?;
        }
        // A new version inherits from its predecessor, whatever the other owner has decided.
        for new in self.versions.iter().filter(|version| find(before, version).is_none()) {
            let inherits = !new.retired
                && new.suspended == target.suspended
                && new.start_date == target.start_date
                && (new.end_date == target.end_date || new.end_date.is_empty() || target.retired);
            Invariant::OwnersAreIndependent
                .require(inherits, || format!("{} has the successor {}", describe(target), describe(new)))?;
        }
        self.require_state(Invariant::CommandTakesEffect, target, |now| match change {
            Change::Transfer => *now == Version { owner: BOB.to_owned(), ..target.clone() },
            Change::Share => now == target,
            Change::Suspend => now.suspended && !now.works,
            Change::Resume => !now.suspended,
            Change::SetValidity(validity) => validity.dates(&now.owner) == [&*now.start_date, &*now.end_date],
            Change::Rotate => now.retired || self.versions.len() > before.len(),
            Change::RetireNow => now.retired && !now.works,
        })
    }

    /// Checks what a restore has made of one version (`docs/specification/backups.md`).
    fn check_restore(&self, before: &Version, scope: Scope) -> CheckResult {
        let invariant = Invariant::RestoreFollowsOwner;
        if !scope.includes(&before.owner) {
            return self.require_state(invariant, before, |now| now == before);
        }
        // A restore of the token undoes a transfer. That of a user knows only what they owned in the backup.
        let Some(saved) = find(&self.in_backup, before).filter(|saved| scope.includes(&saved.owner)) else {
            return Ok(());
        };
        let is_revived = before.retired && !saved.retired;
        let must_suspend = before.suspended || is_revived && self.compromised.contains(&before.id);
        let may_suspend =
            is_revived && self.changes_by_owners_of(before).any(|(_, change)| change == Change::RetireNow);
        // A retirement writes an end date of its own, which hides the one that the owner has set.
        let was_hidden = |end_date: &String| {
            let sets_it = |(author, change)| match change {
                Change::SetValidity(validity) => validity.dates(author)[1] == *end_date,
                _ => false,
            };
            let had_it =
                *end_date == saved.end_date || self.unretired_end_dates.get(&before.id) == Some(end_date);
            before.retired && (had_it || self.changes_by_owners_of(before).any(sets_it))
        };
        // The restore of a user leaves a successor in place that they have given away since the backup.
        let was_given_away = |other: &Version| {
            !scope.includes(&other.owner)
                && find(&self.in_backup, other).is_none_or(|saved| scope.includes(&saved.owner))
        };
        let keeps_successor = self
            .versions
            .iter()
            .any(|other| was_given_away(other) && !other.retired && other.number > before.number);
        self.require_state(invariant, before, |now| {
            let is_as_saved = now.retired == saved.retired
                && (now.suspended == must_suspend || now.suspended && may_suspend);
            let stays_retired = is_revived && now.retired && !now.works && now.suspended == before.suspended;
            now.owner == saved.owner
                && (is_as_saved || keeps_successor && stays_retired)
                && now.start_date == before.start_date
                && (now.end_date == before.end_date || was_hidden(&now.end_date))
        })
    }

    /// Checks the list of eve, with whom the versions of both owners are shared.
    fn check_list(&self, trial: &Trial<'_>) -> CheckResult {
        let list = trial.probe_json("--user eve key list");
        let rows = list["keys"].as_array().expect("the keys");
        self.versions.iter().try_for_each(|version| {
            let shown = rows.iter().find(|row| row["id"] == version.id).and_then(|row| row["state"].as_str());
            let state = self.true_state(version);
            Invariant::ListShowsTrueStates.require(shown == Some(state), || {
                format!("eve's `key list` shows {shown:?}, not {state:?}, for {}", describe(version))
            })
        })
    }

    fn true_state(&self, version: &Version) -> &'static str {
        match version {
            Version { suspended: true, .. } => "suspended",
            _ if !version.start_date.is_empty() => "not yet valid",
            Version { retired: true, .. } => "replaced",
            Version { works: false, .. } => "expired",
            _ if self.is_pending(version) => "waits",
            _ => "in use",
        }
    }

    /// Requires that a version still exists, and that `is_right` accepts its present state.
    fn require_state(
        &self,
        invariant: Invariant,
        before: &Version,
        is_right: impl FnOnce(&Version) -> bool,
    ) -> CheckResult {
        let now = find(&self.versions, before);
        invariant.require(now.is_some_and(is_right), || {
            format!("{} is now {}", describe(before), now.map_or("missing".to_owned(), describe))
        })
    }
}

impl Validity {
    /// Returns the start and end dates as YYYYMMDD, or empty. The owners use different days, so a date shows its author.
    fn dates(self, owner: &str) -> [String; 2] {
        let date = |year: u32| format!("{year}01{}", if owner == ALICE { "01" } else { "02" });
        match self {
            Validity::Unlimited => [String::new(), String::new()],
            Validity::Past => [String::new(), date(2020)],
            Validity::Present => [String::new(), date(2200)],
            Validity::Future => [date(2100), String::new()],
        }
    }
}

fn random_change(rng: &mut SeededRng, owners: &[User]) -> Step {
    use Change::*;
    let dates =
        SetValidity(rng.choose(&[Validity::Unlimited, Validity::Past, Validity::Present, Validity::Future]));
    let change = rng.choose(&[
        Share, Suspend, Suspend, Resume, Resume, dates, dates, Rotate, Rotate, Rotate, RetireNow, RetireNow,
    ]);
    let target = match change {
        Rotate | RetireNow => Target::Active,
        _ => rng.choose(&[Target::Active, Target::Active, Target::Oldest, Target::Newest]),
    };
    Step::By(rng.choose(owners), change, target)
}

fn find<'a>(versions: &'a [Version], wanted: &Version) -> Option<&'a Version> {
    versions.iter().find(|version| version.id == wanted.id)
}

fn describe(version: &Version) -> String {
    let Version { owner, label, number, start_date, end_date, .. } = version;
    let flags =
        [(version.retired, ", retired"), (version.suspended, ", suspended"), (version.works, ", works")];
    let flags: String = flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect();
    format!("{owner}'s {label} (version {number}{flags}, valid {start_date}..{end_date})")
}

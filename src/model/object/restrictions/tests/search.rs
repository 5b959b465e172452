//! An exhaustive search over the real merge: two sites may withdraw, lift, rotate and absorb each other's record in every order.
//!
//! The oracle predicts no record. It only follows which withdrawals have reached a site, and which of them an owner has lifted while
//! knowing of them. Every other one must be in force there.

use super::*;
use std::collections::HashSet;

const FIRST: ActiveVersion = ActiveVersion { number: 1, id: [1; 16] };
const BOB: RawId = [9; 16];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Right {
    /// A suspension withdraws it.
    Use,
    Share,
    /// CKA_DECRYPT, which a retirement leaves.
    Usage,
    /// A rotation of a stolen key withdraws it.
    Encryption,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// `true` means all versions, and `false` the active one.
    Withdraw(Right, bool),
    Lift(Right, bool),
    Rotate,
    RotateStolen,
    Absorb(MergeAuthority),
}

/// Which versions a withdrawal is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Scope {
    All,
    Only(Vec<RawId>),
    /// A version with this ID and number, and all later ones.
    From(RawId, u64),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Withdrawal {
    /// The site that made it, and how many it had made before.
    name: (u8, usize),
    right: Right,
    scope: Scope,
}

impl Withdrawal {
    fn covers(&self, version: ActiveVersion) -> bool {
        match &self.scope {
            Scope::All => true,
            Scope::Only(ids) => ids.contains(&version.id),
            Scope::From(id, number) => *id == version.id || version.number > *number,
        }
    }
}

#[derive(Clone, Debug)]
struct Site {
    name: u8,
    record: Restrictions,
    versions: Vec<ActiveVersion>,
    known: BTreeSet<Withdrawal>,
    /// The names of lifted withdrawals, each with a version, or `None` for all.
    lifted: BTreeSet<((u8, usize), Option<RawId>)>,
    /// The thefts that have reached a site without a successor for its active version. To resume that version lifts them.
    suspended_as_stolen: BTreeSet<((u8, usize), RawId)>,
}

impl Site {
    fn new(name: u8) -> Site {
        Site {
            name,
            record: Restrictions::default(),
            versions: vec![FIRST],
            known: BTreeSet::new(),
            lifted: BTreeSet::new(),
            suspended_as_stolen: BTreeSet::new(),
        }
    }

    fn author(&self) -> StatementAuthor {
        StatementAuthor { host: [self.name; 16], now: 0 }
    }

    fn active(&self) -> ActiveVersion {
        self.record.active().unwrap_or(FIRST)
    }

    /// Returns the laxest revision of a version that a backup may hold, with the record applied.
    fn key(&self, version: ActiveVersion) -> Object {
        let mut key = Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
            (CKA_STRONGROOM_VERSION, Value::Ulong(version.number)),
            (CKA_ENCRYPT, Value::Bool(true)),
            (CKA_DECRYPT, Value::Bool(true)),
            // With CKA_ENCRYPT, this is a version in its grace period.
            (crate::object::attribute::CKA_STRONGROOM_RETIRED, Value::Bool(version != self.active())),
        ]);
        self.record.apply(&mut key, version.id);
        key
    }

    fn works(&self, right: Right, version: ActiveVersion) -> bool {
        let key = self.key(version);
        let is_usable = !key.flag(CKA_STRONGROOM_SUSPENDED);
        match right {
            Right::Use => is_usable,
            Right::Share => !self.record.is_share_revoked(BOB, version.id),
            Right::Usage => key.has_usage(CKA_DECRYPT),
            Right::Encryption => is_usable && key.has_usage(CKA_ENCRYPT),
        }
    }

    fn set(&mut self, right: Right, for_all: bool, is_granted: bool) {
        let (author, active) = (self.author(), self.active());
        let version = (!for_all).then_some(active.id);
        match right {
            Right::Use => self.record.record_changes(
                author,
                &vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(!is_granted))],
                version,
            ),
            Right::Share => self.record.record_sharing(author, BOB, is_granted, version),
            Right::Usage => {
                let changes = vec![(CKA_DECRYPT, Value::Bool(is_granted))];
                self.record.record_usage_changes(author, &changes, &self.key(active), active.id, true);
            }
            Right::Encryption => unreachable!("only a rotation withdraws it"),
        }
    }

    fn note_withdrawal(&mut self, right: Right, scope: Scope) {
        let number = self.known.iter().filter(|one| one.name.0 == self.name).count();
        self.known.insert(Withdrawal { name: (self.name, number), right, scope });
    }

    fn rotate(&mut self, is_stolen: bool) {
        let (author, old) = (self.author(), self.active());
        let number = self.versions.iter().map(|one| one.number).max().unwrap_or(0) + 1;
        let new = ActiveVersion { number, id: [number as u8 * 16 + self.name; 16] };
        self.record.inherit(author, old.id, new.id);
        let inherited = self.lifted.iter().filter(|(_, version)| *version == Some(old.id));
        let inherited: Vec<_> = inherited.map(|(name, _)| (*name, Some(new.id))).collect();
        self.lifted.extend(inherited);
        if is_stolen {
            self.record.rotate_immediately(author, new, true);
            self.note_withdrawal(
                Right::Encryption,
                Scope::Only(self.versions.iter().map(|one| one.id).collect()),
            );
        } else {
            self.record.finish_rotation(author, new);
        }
        self.versions.push(new);
    }

    fn absorb(&mut self, other: &Site, authority: MergeAuthority) -> Result<(), String> {
        let before = self.clone();
        self.record.absorb(self.author(), &other.record, FIRST.id, authority);
        // What the other site has lifted counts only if it may lift, or if this site never had the withdrawal.
        let counts = |(name, _): &&((u8, usize), _)| {
            authority == MergeAuthority::MayLift || before.known.iter().all(|one| one.name != *name)
        };
        self.lifted.extend(other.lifted.iter().filter(counts));
        self.known.extend(other.known.iter().cloned());
        self.suspended_as_stolen.extend(&other.suspended_as_stolen);
        if authority == MergeAuthority::MayOnlyRestrict {
            let thefts = other.known.iter().filter(|one| one.right == Right::Encryption);
            self.suspended_as_stolen.extend(thefts.map(|one| (one.name, before.active().id)));
            return if self.active() == before.active() {
                Ok(())
            } else {
                Err("another version is active".into())
            };
        }
        self.versions.extend(other.versions.iter().filter(|version| !before.versions.contains(version)));
        Ok(())
    }

    fn perform(&mut self, step: Step, other: &Site) -> Result<(), String> {
        let active = self.active();
        match step {
            Step::Withdraw(right, for_all) => {
                self.set(right, for_all, false);
                let scope = match right {
                    Right::Usage => Scope::From(active.id, active.number),
                    _ if for_all => Scope::All,
                    _ => Scope::Only(vec![active.id]),
                };
                self.note_withdrawal(right, scope);
            }
            Step::Lift(right, for_all) => {
                self.set(right, for_all, true);
                for one in self.known.iter().filter(|one| one.right == right) {
                    let is_whole = for_all || matches!(one.scope, Scope::From(id, _) if id == active.id);
                    self.lifted.insert((one.name, (!is_whole).then_some(active.id)));
                }
                let is_resumed = |(_, id): &&(_, RawId)| right == Right::Use && (for_all || *id == active.id);
                self.lifted.extend(
                    self.suspended_as_stolen.iter().filter(is_resumed).map(|(name, id)| (*name, Some(*id))),
                );
                if !self.works(right, active) {
                    return Err("the owner cannot lift it".into());
                }
            }
            Step::Rotate | Step::RotateStolen => self.rotate(matches!(step, Step::RotateStolen)),
            Step::Absorb(authority) => self.absorb(other, authority)?,
        }
        self.check()
    }

    fn check(&self) -> Result<(), String> {
        for withdrawal in &self.known {
            for version in self.versions.iter().filter(|version| withdrawal.covers(**version)) {
                let is_lifted =
                    [None, Some(version.id)].iter().any(|id| self.lifted.contains(&(withdrawal.name, *id)));
                if !is_lifted && self.works(withdrawal.right, *version) {
                    return Err(format!("{withdrawal:?} is not in force for version {}", version.number));
                }
            }
        }
        Ok(())
    }
}

/// Tries every sequence of up to `depth` steps that concern `right`, and returns the number of distinct states.
fn search(right: Right, depth: usize) -> usize {
    use MergeAuthority::*;
    let mut steps = vec![Step::Rotate, Step::RotateStolen];
    steps.extend([MayLift, MayNotLift, MayOnlyRestrict].map(Step::Absorb));
    for for_all in [false, true].into_iter().filter(|for_all| right != Right::Usage || !for_all) {
        steps.extend([Step::Withdraw(right, for_all), Step::Lift(right, for_all)]);
    }
    let (mut seen, mut frontier) = (HashSet::new(), vec![([Site::new(1), Site::new(2)], Vec::new())]);
    for _ in 0..depth {
        for (sites, history) in std::mem::take(&mut frontier) {
            for (at, step) in [0, 1].into_iter().flat_map(|at| steps.iter().map(move |step| (at, *step))) {
                let (mut next, history) = (sites.clone(), [&history[..], &[(at, step)]].concat());
                if let Err(fault) = next[at].perform(step, &sites[1 - at]) {
                    panic!("{fault} after {history:?}");
                }
                let describe = |site: &Site| {
                    (
                        site.record.encode(),
                        site.versions.iter().map(|one| one.id).collect::<Vec<_>>(),
                        site.known.clone(),
                        site.lifted.clone(),
                    )
                };
                if seen.insert(next.each_ref().map(describe)) {
                    frontier.push((next, history));
                }
            }
        }
    }
    seen.len()
}

fn search_all_rights(depth: usize) {
    for right in [Right::Use, Right::Share, Right::Usage] {
        let states = search(right, depth);
        println!("{right:?}: {states} states");
        assert!(states > 1000);
    }
}

#[test]
fn no_four_steps_undo_a_withdrawal() {
    search_all_rights(4);
}

#[test]
#[ignore = "a minute without optimisation: ci/test slow-unit"]
fn no_five_steps_undo_a_withdrawal() {
    search_all_rights(5);
}

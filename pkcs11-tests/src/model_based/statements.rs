//! Models how a key's restrictions (suspension, validity dates, unsharing) merge between hosts. Each change of a
//! restriction is a "statement", which supersedes the statements that its host already knew.
//!
//! If partitioned hosts make conflicting statements, both are kept and the stricter one applies. A later statement by a
//! host that knows both resolves the conflict.

use super::model::{Day, Key, Slot, USERS, User, VersionId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    Shared(User, bool),
    Suspended(bool),
    FirstDay(Option<Day>),
    LastDay(Option<Day>),
}

/// The key versions that a restriction applies to, including versions that are created or restored later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    All,
    One(u32),
    AllBut(u32),
}

/// Identifies a statement (one change of a key's restrictions) by the slot where it was made, and by how many
/// statements that slot knew then.
type StatementId = (Slot, usize);

#[derive(Clone, Debug)]
struct Statement {
    key: Key,
    scope: Scope,
    about: Restriction,
    /// The earlier restriction changes that the token knew when this one was made. This one supersedes them.
    predecessors: BTreeSet<StatementId>,
    /// The versions for which a statement that this token has not received supersedes this one.
    except: Vec<Scope>,
}

impl Restriction {
    fn takes_something_away(self) -> bool {
        use Restriction::*;
        matches!(self, Shared(_, false) | Suspended(true) | FirstDay(Some(_)) | LastDay(Some(_)))
    }

    fn has_subject_of(self, other: Restriction) -> bool {
        match (self, other) {
            (Restriction::Shared(one, _), Restriction::Shared(other, _)) => one == other,
            _ => std::mem::discriminant(&self) == std::mem::discriminant(&other),
        }
    }
}

/// All changes of key restrictions that one token knows, whether made there or received from another token.
#[derive(Clone, Debug)]
pub struct Statements {
    slot: Slot,
    known: BTreeMap<StatementId, Statement>,
}

impl Scope {
    pub fn includes(self, number: u32) -> bool {
        match self {
            Scope::All => true,
            Scope::One(one) => one == number,
            Scope::AllBut(one) => one != number,
        }
    }
}

impl Statements {
    pub fn new(slot: Slot) -> Statements {
        Statements { slot, known: BTreeMap::new() }
    }

    pub fn record(&mut self, key: Key, scope: Scope, about: Restriction) {
        let predecessors: BTreeSet<_> = self.known.keys().copied().collect();
        let name = (self.slot, predecessors.len());
        self.known.insert(name, Statement { key, scope, about, predecessors, except: Vec::new() });
    }

    /// Returns the statements about a key version that match `is_about`, and that no later change has superseded.
    fn current_statements(&self, id: VersionId, is_about: impl Fn(&Restriction) -> bool) -> Vec<&Statement> {
        let is_relevant = |(_, one): &(&StatementId, &Statement)| {
            let is_excepted = one.except.iter().any(|scope| scope.includes(id.1));
            one.key == id.0 && one.scope.includes(id.1) && !is_excepted && is_about(&one.about)
        };
        let relevant: Vec<_> = self.known.iter().filter(is_relevant).collect();
        let is_replaced =
            |name: &StatementId| relevant.iter().any(|(_, later)| later.predecessors.contains(name));
        relevant.iter().filter(|(name, _)| !is_replaced(name)).map(|(_, one)| *one).collect()
    }

    fn current_restrictions(
        &self,
        id: VersionId,
        is_about: impl Fn(&Restriction) -> bool,
    ) -> Vec<Restriction> {
        self.current_statements(id, is_about).iter().map(|one| one.about).collect()
    }

    /// Returns whether a restriction with the subject of `about` was set for this version alone.
    fn has_own_restriction(&self, id: VersionId, about: Restriction) -> bool {
        let statements = self.current_statements(id, |other| other.has_subject_of(about));
        statements.iter().any(|one| one.scope != Scope::All && one.about.takes_something_away())
    }

    fn suspension_and_dates(&self, id: VersionId) -> [Restriction; 3] {
        use Restriction::*;
        [Suspended(self.is_suspended(id)), FirstDay(self.first_day(id)), LastDay(self.last_day(id))]
    }

    pub fn is_unshared(&self, user: User, id: VersionId) -> bool {
        let output = self
            .current_restrictions(id, |about| matches!(about, Restriction::Shared(with, _) if *with == user));
        output.contains(&Restriction::Shared(user, false))
    }

    pub fn is_suspended(&self, id: VersionId) -> bool {
        self.current_restrictions(id, |about| matches!(about, Restriction::Suspended(_)))
            .contains(&Restriction::Suspended(true))
    }

    pub fn first_day(&self, id: VersionId) -> Option<Day> {
        let day = |about: &Restriction| if let Restriction::FirstDay(day) = about { *day } else { None };
        self.current_restrictions(id, |about| matches!(about, Restriction::FirstDay(_)))
            .iter()
            .filter_map(day)
            .max()
    }

    pub fn last_day(&self, id: VersionId) -> Option<Day> {
        let day = |about: &Restriction| if let Restriction::LastDay(day) = about { *day } else { None };
        self.current_restrictions(id, |about| matches!(about, Restriction::LastDay(_)))
            .iter()
            .filter_map(day)
            .min()
    }

    /// Gives a new version its predecessor's restrictions. An end date that has already passed is not inherited, so
    /// that the successor of an expired key is usable.
    ///
    /// What the version has from a statement for all versions is not stated again. So another host that knows that
    /// statement can lift it for this version too.
    pub fn inherit(&mut self, key: Key, old: u32, new: u32, today: Day) {
        let old = (key, old);
        let last = self.last_day(old).filter(|last| *last >= today);
        let [suspension, first, _] = self.suspension_and_dates(old);
        let given = self.suspension_and_dates((key, new));
        let mut output = vec![suspension, first, Restriction::LastDay(last)];
        output.retain(|about| !given.contains(about) || self.has_own_restriction(old, *about));
        let shares = USERS.map(|user| Restriction::Shared(user, !self.is_unshared(user, old)));
        output.into_iter().chain(shares).for_each(|about| self.record(key, Scope::One(new), about));
    }

    /// Tightens the restrictions of a newly activated key version. For each kind of restriction, it gets the stricter
    /// of its own value and that of the version it replaces.
    pub fn replace(&mut self, key: Key, old: u32, new: u32, today: Day) {
        let (old, new) = ((key, old), (key, new));
        let suspended = self.is_suspended(old) && !self.is_suspended(new);
        let first = self.first_day(old).filter(|day| Some(*day) > self.first_day(new));
        let last = self.last_day(old).filter(|last| *last >= today);
        let last = last.filter(|day| self.last_day(new).is_none_or(|last| last > *day));
        let unshared = |user: &User| self.is_unshared(user, old) && !self.is_unshared(user, new);
        let unshared: Vec<_> = USERS.into_iter().filter(unshared).collect();
        unshared
            .iter()
            .for_each(|user| self.record(key, Scope::One(new.1), Restriction::Shared(user, false)));
        let output = [
            suspended.then_some(Restriction::Suspended(true)),
            first.map(|day| Restriction::FirstDay(Some(day))),
            last.map(|day| Restriction::LastDay(Some(day))),
        ];
        output.into_iter().flatten().for_each(|about| self.record(key, Scope::One(new.1), about));
        if self.last_day(new).is_some_and(|last| last < today) {
            self.record(key, Scope::One(new.1), Restriction::LastDay(None));
        }
        for about in self.suspension_and_dates(new) {
            if self.has_own_restriction(old, about) {
                self.record(key, Scope::One(new.1), about);
            }
        }
    }

    /// Merges the restriction changes that another token knows, for the keys that `is_about` selects.
    pub fn merge(&mut self, other: &Statements, is_about: impl Fn(Key) -> bool) {
        let received = other.known.iter().filter(|(_, one)| is_about(one.key));
        self.known.extend(received.map(|(name, one)| (*name, one.clone())));
    }

    /// Adds the restrictions of a key that are in force in another token. They supersede nothing, so nothing is lifted.
    pub fn add_restrictions(&mut self, other: &Statements, key: Key) {
        let of_key = || other.known.iter().filter(|(_, one)| one.key == key);
        for (name, one) in of_key().filter(|(_, one)| one.about.takes_something_away()) {
            let later = of_key().map(|(_, later)| later).filter(|later| later.predecessors.contains(name));
            let except = later.filter(|later| later.about.has_subject_of(one.about)).map(|later| later.scope);
            let received = Statement { predecessors: BTreeSet::new(), except: except.collect(), ..*one };
            self.known.entry(*name).or_insert(received);
        }
    }
}

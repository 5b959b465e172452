//! The reference model of key access: which user may use which version of which key, for what, and until when, given
//! the owners' commands. It encodes the manual's guarantees and is independent of the implementation.
//!
//! Start at [`Model::may`], which makes the access decision, and [`Model::apply`], which defines each command's effect.
//! Tests can disable a [`Rule`] to show that a violation of it would be detected.

use super::commands::{Command, Which};
use super::rules::Rule;
use super::statements::{About, Scope, Statements};
use std::collections::{BTreeMap, BTreeSet};

pub type User = &'static str;
pub const USERS: [User; 3] = ["alice", "bob", "eve"];

/// A key's name, which resolves to its active version.
pub type Key = &'static str;
/// An AES key. A new version becomes active immediately.
pub const SECRET: Key = "orders";
/// A signing key pair. A new version is pending at first, because the public key must be distributed.
pub const SIGNING: Key = "web";

/// A version of a key, by its number.
pub type VersionId = (Key, u32);

/// A day, counted from the first one of the test.
pub type Day = i32;

/// A slot index. Each slot has a separate token: another host of a cluster, or a clone.
pub type Slot = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    /// Decrypt existing data.
    Open,
    /// Encrypt or sign.
    Make,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The key's name resolves to this version.
    Here,
    /// The version is named `KEY.next`, and is not active yet.
    Waits,
    /// Superseded by a newer version. A key pair still signs until the end of the day `signs_until`, if set.
    Replaced { signs_until: Option<Day> },
}

/// One token's record of a key version.
#[derive(Clone, Debug)]
pub struct Version {
    pub owner: User,
    /// The number of ownership transfers.
    transfers: u32,
    /// Everybody with whom the owner ever shared it.
    pub users: BTreeSet<User>,
    pub place: Place,
    pub deleted: bool,
}

type Versions = BTreeMap<VersionId, Version>;

#[derive(Clone)]
pub struct Token {
    pub versions: Versions,
    /// The keys as each backup has them.
    pub backups: Vec<Versions>,
    pub said: Statements,
    /// Operations that were in progress before the last command.
    begun: BTreeSet<(User, Use, VersionId)>,
}

/// An observable statement about what a user can do or find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fact {
    /// The key's name resolves to this version.
    Finds(User, VersionId),
    Does(User, Use, VersionId),
    /// An operation that the user started before the last command can continue.
    GoesOn(User, Use, VersionId),
}

impl std::fmt::Display for Fact {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let does = |what: &Use, (key, number): &VersionId| match (what, *key) {
            (Use::Open, _) => format!("decrypts with version {number} of {key}"),
            (Use::Make, SIGNING) => format!("signs with version {number} of {key}"),
            (Use::Make, _) => format!("encrypts with version {number} of {key}"),
        };
        match self {
            Fact::Finds(user, (key, number)) => write!(f, "{user} finds version {number} by the name {key}"),
            Fact::Does(user, what, id) => write!(f, "{user} {}", does(what, id)),
            Fact::GoesOn(user, what, id) => {
                write!(f, "{user} {}, in an operation that began before", does(what, id))
            }
        }
    }
}

/// How the model's tokens are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The second token is a clone of the first. Only `key replicate` copies anything to it.
    Clones,
    /// The tokens are connected hosts of a cluster.
    Connected,
    /// The tokens are hosts of a cluster, separated by a network partition.
    CutOff,
}

#[derive(Clone)]
pub struct Model {
    pub today: Day,
    pub tokens: Vec<Token>,
    pub relation: Relation,
    /// The versions that have encrypted data.
    pub data: BTreeSet<VersionId>,
    left_out: Vec<Rule>,
}

impl Model {
    /// Creates a model with the given rules disabled.
    pub fn new(tokens: usize, relation: Relation, left_out: &[Rule]) -> Model {
        let tokens = (0..tokens).map(Token::new).collect();
        Model { today: 0, tokens, relation, data: BTreeSet::new(), left_out: left_out.to_vec() }
    }

    /// Whether a user may use a version today.
    pub fn may(&self, slot: Slot, user: User, what: Use, id: VersionId) -> bool {
        let token = &self.tokens[slot];
        let begins = token.said.first_day(id).is_none_or(|first| first <= self.today);
        let is_over = token.said.last_day(id).is_some_and(|last| last < self.today);
        let is_replaced = match token.versions[&id].place {
            Place::Replaced { signs_until } => signs_until.is_none_or(|last| last < self.today),
            Place::Here | Place::Waits => false,
        };
        token.has(user, id)
            && !token.said.is_suspended(id)
            && begins
            && match what {
                Use::Open => id.0 == SECRET,
                Use::Make => !is_over && !is_replaced,
            }
    }

    /// Applies a command's effect to the model.
    pub fn apply(&mut self, slot: Slot, command: &Command) {
        match *command {
            Command::Create(key) => {
                let (owner, users) = (USERS[0], BTreeSet::new());
                let version = Version { owner, transfers: 0, users, place: Place::Here, deleted: false };
                self.tokens[slot].versions.insert((key, 1), version);
            }
            Command::Share(key, user) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreShared);
                let token = &mut self.tokens[slot];
                token.said.say(key.key, scope, About::Shared(user, true));
                token.each(key.key, scope, |version| version.users.extend([user]));
            }
            Command::Unshare(key, user) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreUnshared);
                self.tokens[slot].said.say(key.key, scope, About::Shared(user, false));
            }
            Command::Suspend(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreSuspended);
                self.tokens[slot].said.say(key.key, scope, About::Suspended(true));
            }
            Command::Resume(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreResumed);
                self.tokens[slot].said.say(key.key, scope, About::Suspended(false));
            }
            Command::SetValidity(key, first, last) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreDated);
                let ends = self.keeps(Rule::ReplacedPairEnds);
                let token = &mut self.tokens[slot];
                token.said.say(key.key, scope, About::FirstDay(first));
                token.said.say(key.key, scope, About::LastDay(last));
                token.each(key.key, scope, |version| match &mut version.place {
                    Place::Replaced { signs_until: Some(day) } if !ends => *day = last.unwrap_or(Day::MAX),
                    _ => {}
                });
            }
            // The key stays shared with the same users.
            Command::Transfer(key, to) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreTransferred);
                self.tokens[slot].each(key.key, scope, |version| {
                    version.users.remove(to);
                    version.owner = to;
                    version.transfers += 1;
                });
            }
            Command::Delete(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreDeleted);
                self.tokens[slot].each(key.key, scope, |version| version.deleted = true);
            }
            Command::Rotate(key) => drop(self.new_version(slot, key, Place::Waits)),
            Command::Finish(key) => self.finish(slot, key),
            Command::RetireNow(key) => {
                self.replace(slot, key);
                self.end_signatures(slot, key);
            }
            Command::BackUp => {
                let there = self.tokens[slot].versions.iter().filter(|(_, version)| !version.deleted);
                let there = there.map(|(id, version)| (*id, version.clone())).collect();
                self.tokens[slot].backups.push(there);
            }
            Command::Restore((key, _)) => self.restore(slot, key),
            Command::Replicate(key) => self.replicate(key),
            Command::NextDay => self.today += 1,
            Command::CutOff => self.relation = Relation::CutOff,
            Command::Heal => self.relation = Relation::Connected,
        }
        if self.relation == Relation::Connected {
            self.join();
        }
    }

    /// Returns the versions that a command applies to: all versions of the key, or one.
    fn scope(&self, slot: Slot, key: Key, which: Which, all: Rule) -> Scope {
        let at = |place| self.tokens[slot].at(key, place);
        match (which, at(Place::Waits)) {
            (Which::One(number), _) => Scope::One(number),
            (Which::All, _) if !self.keeps(all) => Scope::One(at(Place::Here).expect("a version in place")),
            (Which::All, Some(waits)) if !self.keeps(Rule::WaitingVersionFollows) => Scope::AllBut(waits),
            (Which::All, _) => Scope::All,
        }
    }

    /// Creates a version with the same users and restrictions as the active one.
    fn new_version(&mut self, slot: Slot, key: Key, place: Place) -> u32 {
        let newest = self.tokens.iter().flat_map(|token| token.versions.keys()).filter(|id| id.0 == key);
        let new = newest.map(|id| id.1).max().unwrap_or(0) + 1;
        let lifted = |rule, about| if self.keeps(rule) { None } else { Some(about) };
        let lifted = [
            lifted(Rule::RotationKeepsSuspension, About::Suspended(false)),
            lifted(Rule::RotationKeepsFirstDay, About::FirstDay(None)),
            lifted(Rule::RotationKeepsLastDay, About::LastDay(None)),
        ];
        let token = &mut self.tokens[slot];
        let old = (key, token.at(key, Place::Here).expect("a version in place"));
        token.versions.insert((key, new), Version { place, ..token.versions[&old].clone() });
        token.said.follow(key, old.1, new, self.today);
        lifted.into_iter().flatten().for_each(|about| token.said.say(key, Scope::One(new), about));
        new
    }

    /// Creates a new active version, and retires the active and pending ones.
    fn replace(&mut self, slot: Slot, key: Key) {
        let new = self.new_version(slot, key, Place::Here);
        for (id, version) in &mut self.tokens[slot].versions {
            if id.0 == key && id.1 != new && !matches!(version.place, Place::Replaced { .. }) {
                version.place = Place::Replaced { signs_until: None };
            }
        }
    }

    /// Activates the pending version for all users of the old one. Applications that still use the old certificate can
    /// sign until the end of the next day.
    fn finish(&mut self, slot: Slot, key: Key) {
        let (tomorrow, token) = (self.today + 1, &mut self.tokens[slot]);
        let [old, new] = [Place::Here, Place::Waits].map(|place| token.at(key, place).expect("a version"));
        token.said.replace(key, old, new, tomorrow - 1);
        let mut put = |number, place| token.each(key, Scope::One(number), |version| version.place = place);
        put(old, Place::Replaced { signs_until: Some(tomorrow) });
        put(new, Place::Here);
        let users = token.versions[&(key, old)].users.clone();
        token.each(key, Scope::One(new), |version| {
            let others = users.iter().filter(|user| **user != version.owner);
            version.users.extend(others.copied());
        });
    }

    /// Stops all versions of a compromised key from signing, because an attacker who has one could have the others too.
    fn end_signatures(&mut self, slot: Slot, key: Key) {
        let all = self.keeps(Rule::StolenKeysSignNoMore);
        self.tokens[slot].each(key, Scope::All, |version| {
            if let Place::Replaced { signs_until } = &mut version.place
                && all
            {
                *signs_until = None;
            }
        });
    }

    /// Restores a key's deleted versions from the last backup. Restrictions set since the backup still apply.
    fn restore(&mut self, slot: Slot, key: Key) {
        let earlier = self.keeps(Rule::RestoredVersionIsEarlier);
        let unshared = self.keeps(Rule::RestoreKeepsUnshared);
        let suspended = self.keeps(Rule::RestoreKeepsSuspension);
        let token = &mut self.tokens[slot];
        let then = token.backups.last().expect("a backup").clone();
        for (id, then) in then.into_iter().filter(|(id, _)| id.0 == key) {
            let now = token.versions.get_mut(&id).expect("a version");
            if !now.deleted {
                continue;
            }
            if !unshared {
                let again = then.users.iter().map(|user| About::Shared(user, true));
                again.for_each(|about| token.said.say(key, Scope::One(id.1), about));
            }
            if !suspended {
                token.said.say(key, Scope::One(id.1), About::Suspended(false));
            }
            let place = match (now.place, then.place) {
                (Place::Replaced { signs_until }, Place::Replaced { signs_until: then }) if earlier => {
                    Place::Replaced { signs_until: signs_until.and(then) }
                }
                // A key pair that was not yet retired in the backup can only verify.
                (Place::Replaced { .. }, _) if earlier => Place::Replaced { signs_until: None },
                _ if earlier => now.place,
                (_, then) => then,
            };
            *now = Version { place, ..then };
        }
    }

    /// Copies all versions of a key from the first token to its clone, including those deleted in the clone.
    /// Restrictions set in the clone still apply.
    fn replicate(&mut self, key: Key) {
        let only =
            if self.keeps(Rule::ClonesGetAllVersions) { None } else { self.tokens[0].at(key, Place::Here) };
        let forgets = !self.keeps(Rule::ClonesKeepRestrictions);
        let [here, there] = &mut self.tokens[..] else { return };
        if forgets {
            there.said = Statements::new(1);
        }
        there.said.hear(&here.said, |about| about == key);
        for (id, version) in here.versions.iter().filter(|(id, version)| id.0 == key && !version.deleted) {
            if only.is_none_or(|only| only == id.1) {
                there
                    .versions
                    .entry(*id)
                    .and_modify(|known| known.take(version))
                    .or_insert_with(|| version.clone());
            }
        }
    }

    /// Replicates changes between the hosts of a cluster, in both directions.
    fn join(&mut self) {
        let forgets = !self.keeps(Rule::HostsKeepRestrictions);
        for (from, to) in [(0, 1), (1, 0)] {
            let from = self.tokens[from].clone();
            let to = &mut self.tokens[to];
            if !forgets {
                to.said.hear(&from.said, |_| true);
            }
            for (id, version) in &from.versions {
                to.versions
                    .entry(*id)
                    .and_modify(|known| known.join(version))
                    .or_insert_with(|| version.clone());
            }
        }
    }

    /// Ends a step: every permitted user encrypts data and starts operations.
    pub fn settle(&mut self) {
        for slot in 0..self.tokens.len() {
            let ids = self.tokens[slot].versions.keys();
            let all = ids.flat_map(|id| USERS.map(|user| [(user, Use::Open, *id), (user, Use::Make, *id)]));
            let may = |(user, what, id): &(User, Use, VersionId)| self.may(slot, user, *what, *id);
            let begun: BTreeSet<_> = all.flatten().filter(may).collect();
            self.data.extend(begun.iter().filter(|(_, what, _)| *what == Use::Make).map(|(.., id)| *id));
            self.tokens[slot].begun = begun;
        }
    }

    /// Returns everything that users can currently do with a token.
    pub fn facts(&self, slot: Slot) -> BTreeSet<Fact> {
        let (mut facts, token) = (BTreeSet::new(), &self.tokens[slot]);
        for (id, user) in token.versions.keys().flat_map(|id| USERS.map(|user| (*id, user))) {
            let mut add = |holds: bool, fact| holds.then(|| facts.insert(fact));
            add(token.has(user, id) && token.versions[&id].place == Place::Here, Fact::Finds(user, id));
            add(self.may(slot, user, Use::Make, id), Fact::Does(user, Use::Make, id));
            let opens = self.may(slot, user, Use::Open, id) && self.data.contains(&id);
            add(opens, Fact::Does(user, Use::Open, id));
        }
        let for_ever = !self.keeps(Rule::OperationsEnd);
        let goes_on =
            token.begun.iter().filter(|(user, what, id)| for_ever || self.may(slot, user, *what, *id));
        facts.extend(goes_on.map(|(user, what, id)| Fact::GoesOn(user, *what, *id)));
        facts
    }

    pub fn keeps(&self, rule: Rule) -> bool {
        !self.left_out.contains(&rule)
    }
}

impl Version {
    /// Applies a version copied by `key replicate`, which also replaces a deleted one.
    fn take(&mut self, other: &Version) {
        if self.deleted {
            *self = other.clone();
        } else {
            self.join(other);
        }
    }

    /// Merges another host's copy of this version into this one.
    fn join(&mut self, other: &Version) {
        self.deleted |= other.deleted;
        if other.transfers > self.transfers {
            (self.owner, self.transfers, self.users) = (other.owner, other.transfers, other.users.clone());
        } else if other.transfers == self.transfers {
            self.users.extend(&other.users);
        }
        self.place = match (self.place, other.place) {
            (Place::Replaced { signs_until: one }, Place::Replaced { signs_until: other }) => {
                Place::Replaced { signs_until: one.min(other) }
            }
            (replaced @ Place::Replaced { .. }, _) | (_, replaced @ Place::Replaced { .. }) => replaced,
            (Place::Waits, Place::Waits) => Place::Waits,
            _ => Place::Here,
        };
    }
}

impl Token {
    fn new(slot: Slot) -> Token {
        let said = Statements::new(slot);
        Token { versions: BTreeMap::new(), backups: Vec::new(), said, begun: BTreeSet::new() }
    }

    /// Returns whether the version exists and the user owns it or has been granted access.
    pub fn has(&self, user: User, id: VersionId) -> bool {
        let version = &self.versions[&id];
        let is_shared = version.users.contains(user) && !self.said.is_unshared(user, id);
        !version.deleted && (version.owner == user || is_shared)
    }

    /// Returns the number of the key's active or pending version.
    pub fn at(&self, key: Key, place: Place) -> Option<u32> {
        let found = self.versions.iter().find(|(id, one)| id.0 == key && one.place == place && !one.deleted);
        found.map(|(id, _)| id.1)
    }

    /// Applies `change` to the undeleted versions in `scope`.
    fn each(&mut self, key: Key, scope: Scope, change: impl Fn(&mut Version)) {
        let there = self.versions.iter_mut().filter(|(_, version)| !version.deleted);
        there.filter(|(id, _)| id.0 == key && scope.has(id.1)).for_each(|(_, version)| change(version));
    }
}

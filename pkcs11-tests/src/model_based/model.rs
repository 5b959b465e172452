//! The reference model of key access: which user may use which version of which key, for what, and until when, given
//! the owners' commands. It encodes the manual's guarantees and is independent of the implementation.
//!
//! Start at [`Model::may`], which makes the access decision, and [`Model::apply`], which defines each command's effect.
//! Tests can disable a [`Rule`] to show that a violation of it would be detected.

use super::commands::{Command, VersionSelector};
use super::rules::Rule;
use super::statements::{Restriction, Scope, Statements};
use std::collections::{BTreeMap, BTreeSet};

pub type User = &'static str;
pub const USERS: [User; 3] = ["alice", "bob", "eve"];
/// An account with the role auditor. It never has access to a key, so no [`AccessFact`] names it.
pub const AUDITOR: User = "audrey";

/// A key's name, which resolves to its active version.
pub type Key = &'static str;
/// The name of the test's AES key. When it is rotated, the new version becomes active immediately.
pub const SECRET_KEY_NAME: Key = "orders";
/// The name of the test's signing key pair. When it is rotated, the new version is pending at first, so that its public
/// key can be distributed.
pub const SIGNING_KEY_NAME: Key = "web";

/// Identifies a key version by the key's name and the version number.
pub type VersionId = (Key, u32);

/// A day number. Day 0 is the first day of the test.
pub type Day = i32;

/// A slot index. Each slot has a separate token, which is either another host of the same cluster or a copy restored
/// from a backup.
pub type Slot = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyUse {
    /// Decrypt existing data.
    Decrypt,
    /// Encrypt or sign.
    EncryptOrSign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionState {
    /// The key's name resolves to this version.
    Active,
    /// The version is named `KEY.next`, and is not active yet.
    Pending,
    /// The version has been superseded by a newer one. If `signs_until` is set, a retired key pair can still sign until
    /// the end of that day.
    Retired { signs_until: Option<Day> },
}

/// One token's record of a key version.
#[derive(Clone, Debug)]
pub struct Version {
    pub owner: User,
    /// How often the version got another owner, or lost users at its activation. In a merge, the higher count wins.
    reassignments: u32,
    /// All users with whom the owner has ever shared this version.
    pub users: BTreeSet<User>,
    pub state: VersionState,
    pub deleted: bool,
}

type Versions = BTreeMap<VersionId, Version>;

#[derive(Clone)]
pub struct Token {
    pub versions: Versions,
    /// The key versions in each backup, oldest backup first.
    pub backups: Vec<Versions>,
    pub statements: Statements,
    /// Operations that were in progress before the last command.
    in_progress: BTreeSet<(User, KeyUse, VersionId)>,
}

/// An observable statement about what a user can do or find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessFact {
    /// The user finds this key version when searching for the key's name.
    Finds(User, VersionId),
    CanUse(User, KeyUse, VersionId),
    /// An operation that the user started before the last command can continue.
    CanContinue(User, KeyUse, VersionId),
}

impl std::fmt::Display for AccessFact {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let does = |what: &KeyUse, (key, number): &VersionId| match (what, *key) {
            (KeyUse::Decrypt, _) => format!("decrypts with version {number} of {key}"),
            (KeyUse::EncryptOrSign, SIGNING_KEY_NAME) => format!("signs with version {number} of {key}"),
            (KeyUse::EncryptOrSign, _) => format!("encrypts with version {number} of {key}"),
        };
        match self {
            AccessFact::Finds(user, (key, number)) => {
                write!(f, "{user} finds version {number} by the name {key}")
            }
            AccessFact::CanUse(user, what, id) => write!(f, "{user} {}", does(what, id)),
            AccessFact::CanContinue(user, what, id) => {
                write!(f, "{user} {}, in an operation that began before", does(what, id))
            }
        }
    }
}

/// How the model's tokens are related.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenRelation {
    /// The second token is a clone of the first. Only `key replicate` copies anything to it.
    Clones,
    /// The tokens are connected hosts of a cluster.
    Connected,
    /// The tokens are hosts of a cluster, separated by a network partition.
    Partitioned,
}

/// What `key replicate` has copied. That depends on which token has changed a version more often, which the model does not
/// count, so the command's report decides.
pub enum Delivery {
    /// The key was copied, except for these versions, which are newer in the clone.
    Versions { kept: BTreeSet<VersionId> },
    /// No version was copied, so only restrictions arrive.
    Restrictions,
}

#[derive(Clone)]
pub struct Model {
    pub today: Day,
    pub tokens: Vec<Token>,
    pub relation: TokenRelation,
    /// The key versions with which some data has been encrypted.
    pub data: BTreeSet<VersionId>,
    disabled_rules: Vec<Rule>,
}

impl Model {
    /// Creates a model with the given rules disabled.
    pub fn new(tokens: usize, relation: TokenRelation, disabled_rules: &[Rule]) -> Model {
        let tokens = (0..tokens).map(Token::new).collect();
        Model { today: 0, tokens, relation, data: BTreeSet::new(), disabled_rules: disabled_rules.to_vec() }
    }

    /// Returns whether the user is allowed to use this key version for this purpose on the current simulated day.
    pub fn may(&self, slot: Slot, user: User, what: KeyUse, id: VersionId) -> bool {
        let token = &self.tokens[slot];
        let begins = token.statements.first_day(id).is_none_or(|first| first <= self.today);
        let is_over = token.statements.last_day(id).is_some_and(|last| last < self.today);
        let is_replaced = match token.versions[&id].state {
            VersionState::Retired { signs_until } => signs_until.is_none_or(|last| last < self.today),
            VersionState::Active | VersionState::Pending => false,
        };
        token.has_access(user, id)
            && !token.statements.is_suspended(id)
            && begins
            && match what {
                KeyUse::Decrypt => id.0 == SECRET_KEY_NAME,
                KeyUse::EncryptOrSign => !is_over && !is_replaced,
            }
    }

    /// Applies a command's effect to the model.
    pub fn apply(&mut self, slot: Slot, command: &Command) {
        match *command {
            _ if command.key_for_auditor().is_some() && self.is_enabled(Rule::AuditorsGetNoKeys) => {}
            Command::Create(key) => {
                let (owner, users) = (USERS[0], BTreeSet::new());
                let version =
                    Version { owner, reassignments: 0, users, state: VersionState::Active, deleted: false };
                self.tokens[slot].versions.insert((key, 1), version);
            }
            Command::Share(key, user) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreShared);
                let token = &mut self.tokens[slot];
                token.statements.record(key.key, scope, Restriction::Shared(user, true));
                token.update_versions(key.key, scope, |version| version.users.extend([user]));
            }
            Command::Unshare(key, user) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreUnshared);
                self.tokens[slot].statements.record(key.key, scope, Restriction::Shared(user, false));
            }
            Command::Suspend(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreSuspended);
                self.tokens[slot].statements.record(key.key, scope, Restriction::Suspended(true));
            }
            Command::Resume(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreResumed);
                self.tokens[slot].statements.record(key.key, scope, Restriction::Suspended(false));
            }
            Command::SetValidity(key, first, last) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreDated);
                let fixes_validity = self.is_enabled(Rule::RetirementFixesValidity);
                let ends = self.is_enabled(Rule::RetiredPairStopsSigning);
                let token = &mut self.tokens[slot];
                token.statements.record(key.key, scope, Restriction::FirstDay(first));
                token.statements.record(key.key, scope, Restriction::LastDay(last));
                token.update_versions(key.key, scope, |version| match &mut version.state {
                    VersionState::Retired { signs_until: Some(day) } if !ends => {
                        *day = last.unwrap_or(Day::MAX)
                    }
                    // A date for this version alone is stored in it, like that of its retirement.
                    VersionState::Retired { signs_until: Some(day) }
                        if fixes_validity && key.which != VersionSelector::All =>
                    {
                        *day = last.unwrap_or(Day::MAX).min(*day)
                    }
                    _ => {}
                });
            }
            // A transfer changes only the owner: the key stays shared with the same other users.
            Command::Transfer(key, to) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreTransferred);
                self.tokens[slot].update_versions(key.key, scope, |version| {
                    version.users.remove(to);
                    version.owner = to;
                    version.reassignments += 1;
                });
            }
            Command::Delete(key) => {
                let scope = self.scope(slot, key.key, key.which, Rule::AllAreDeleted);
                self.tokens[slot].update_versions(key.key, scope, |version| version.deleted = true);
            }
            Command::Rotate(key) => drop(self.new_version(slot, key, VersionState::Pending)),
            Command::Finish(key) => self.finish_rotation(slot, key),
            Command::RetireNow(key) => {
                self.replace_active_version(slot, key);
                self.disable_signing(slot, key);
            }
            Command::BackUp => {
                let existing = self.tokens[slot].versions.iter().filter(|(_, version)| !version.deleted);
                let existing = existing.map(|(id, version)| (*id, version.clone())).collect();
                self.tokens[slot].backups.push(existing);
            }
            Command::Restore((key, _)) => self.restore(slot, key),
            Command::Replicate(key) => self.replicate(key, &Delivery::Versions { kept: BTreeSet::new() }),
            Command::NextDay => self.today += 1,
            Command::Partition => self.relation = TokenRelation::Partitioned,
            Command::Heal => self.relation = TokenRelation::Connected,
        }
        if self.relation == TokenRelation::Connected {
            self.merge();
        }
    }

    /// Returns the versions of a key that a command applies to. `all` is the rule that extends the command to all
    /// versions; if a test has disabled it, only the active version is affected.
    fn scope(&self, slot: Slot, key: Key, which: VersionSelector, all: Rule) -> Scope {
        let at = |state| self.tokens[slot].version_in_state(key, state);
        match (which, at(VersionState::Pending)) {
            (VersionSelector::One(number), _) => Scope::One(number),
            (VersionSelector::All, _) if !self.is_enabled(all) => {
                Scope::One(at(VersionState::Active).expect("an active version"))
            }
            (VersionSelector::All, Some(pending)) if !self.is_enabled(Rule::PendingVersionIsIncluded) => {
                Scope::AllBut(pending)
            }
            (VersionSelector::All, _) => Scope::All,
        }
    }

    /// Creates a version with the same users and restrictions as the active one.
    fn new_version(&mut self, slot: Slot, key: Key, state: VersionState) -> u32 {
        let newest = self.tokens.iter().flat_map(|token| token.versions.keys()).filter(|id| id.0 == key);
        let new = newest.map(|id| id.1).max().unwrap_or(0) + 1;
        let lifted = |rule, about| if self.is_enabled(rule) { None } else { Some(about) };
        let lifted = [
            lifted(Rule::RotationKeepsSuspension, Restriction::Suspended(false)),
            lifted(Rule::RotationKeepsFirstDay, Restriction::FirstDay(None)),
            lifted(Rule::RotationKeepsLastDay, Restriction::LastDay(None)),
        ];
        let token = &mut self.tokens[slot];
        let old = (key, token.version_in_state(key, VersionState::Active).expect("an active version"));
        token.versions.insert((key, new), Version { state, ..token.versions[&old].clone() });
        token.statements.inherit(key, old.1, new, self.today);
        lifted.into_iter().flatten().for_each(|about| token.statements.record(key, Scope::One(new), about));
        new
    }

    /// Creates a new active version, and retires the active and pending ones.
    fn replace_active_version(&mut self, slot: Slot, key: Key) {
        let new = self.new_version(slot, key, VersionState::Active);
        for (id, version) in &mut self.tokens[slot].versions {
            if id.0 == key && id.1 != new && !matches!(version.state, VersionState::Retired { .. }) {
                version.state = VersionState::Retired { signs_until: None };
            }
        }
    }

    /// Activates the key's pending version, which gets exactly the users of the old version. The old version can still
    /// sign until the end of the next day, for applications that still use the old certificate.
    fn finish_rotation(&mut self, slot: Slot, key: Key) {
        let fixes_validity = self.is_enabled(Rule::RetirementFixesValidity);
        let (tomorrow, token) = (self.today + 1, &mut self.tokens[slot]);
        let [old, new] = [VersionState::Active, VersionState::Pending]
            .map(|state| token.version_in_state(key, state).expect("a version"));
        token.statements.replace(key, old, new, tomorrow - 1);
        let last_day = token.statements.last_day((key, old)).filter(|_| fixes_validity);
        let signs_until = Some(last_day.map_or(tomorrow, |last| last.min(tomorrow)));
        let mut put =
            |number, state| token.update_versions(key, Scope::One(number), |version| version.state = state);
        put(old, VersionState::Retired { signs_until });
        put(new, VersionState::Active);
        let users = token.versions[&(key, old)].users.clone();
        for user in &token.versions[&(key, new)].users - &users {
            if !token.statements.is_unshared(user, (key, new)) {
                token.statements.record(key, Scope::One(new), Restriction::Shared(user, false));
            }
        }
        token.update_versions(key, Scope::One(new), |version| {
            version.reassignments += u32::from(!version.users.is_subset(&users));
            version.users = users.iter().copied().filter(|user| *user != version.owner).collect();
        });
    }

    /// Stops all versions of a compromised key from signing, because an attacker who has one could have the others too.
    fn disable_signing(&mut self, slot: Slot, key: Key) {
        let all = self.is_enabled(Rule::CompromisedVersionsCannotSign);
        self.tokens[slot].update_versions(key, Scope::All, |version| {
            if let VersionState::Retired { signs_until } = &mut version.state
                && all
            {
                *signs_until = None;
            }
        });
    }

    /// Restores a key's deleted versions from the last backup. Restrictions set since the backup still apply.
    fn restore(&mut self, slot: Slot, key: Key) {
        let earlier = self.is_enabled(Rule::RestoredVersionStaysRetired);
        let unshared = self.is_enabled(Rule::RestoreKeepsUnshared);
        let suspended = self.is_enabled(Rule::RestoreKeepsSuspension);
        let token = &mut self.tokens[slot];
        let then = token.backups.last().expect("a backup").clone();
        for (id, then) in then.into_iter().filter(|(id, _)| id.0 == key) {
            let now = token.versions.get_mut(&id).expect("a version");
            if !now.deleted {
                continue;
            }
            if !unshared {
                let again = then.users.iter().map(|user| Restriction::Shared(user, true));
                again.for_each(|about| token.statements.record(key, Scope::One(id.1), about));
            }
            if !suspended {
                token.statements.record(key, Scope::One(id.1), Restriction::Suspended(false));
            }
            let state = match (now.state, then.state) {
                (VersionState::Retired { signs_until }, VersionState::Retired { signs_until: then })
                    if earlier =>
                {
                    VersionState::Retired { signs_until: signs_until.and(then) }
                }
                // If a retired key pair is restored from a backup taken before its retirement, it can no longer sign.
                (VersionState::Retired { .. }, _) if earlier => VersionState::Retired { signs_until: None },
                _ if earlier => now.state,
                (_, then) => then,
            };
            *now = Version { state, ..then };
        }
    }

    /// Copies all versions of a key from the first token to its clone, including those deleted in the clone.
    /// Restrictions set in the clone still apply.
    pub fn replicate(&mut self, key: Key, delivery: &Delivery) {
        let only = if self.is_enabled(Rule::ClonesGetAllVersions) {
            None
        } else {
            self.tokens[0].version_in_state(key, VersionState::Active)
        };
        let forgets = !self.is_enabled(Rule::ClonesKeepRestrictions);
        let [source_token, clone_token] = &mut self.tokens[..] else { return };
        let is_new = |(id, version): (&VersionId, &Version)| {
            id.0 == key && !version.deleted && !clone_token.versions.contains_key(id)
        };
        let kept = match delivery {
            Delivery::Versions { kept } => kept,
            // A version that the clone has never had must arrive, whatever the command reports.
            Delivery::Restrictions if source_token.versions.iter().any(is_new) => &BTreeSet::new(),
            Delivery::Restrictions => {
                return clone_token.statements.add_restrictions(&source_token.statements, key);
            }
        };
        if forgets {
            clone_token.statements = Statements::new(1);
        }
        clone_token.statements.merge(&source_token.statements, |about| about == key);
        for (id, version) in
            source_token.versions.iter().filter(|(id, version)| id.0 == key && !version.deleted)
        {
            if only.is_none_or(|only| only == id.1) {
                clone_token
                    .versions
                    .entry(*id)
                    .and_modify(|known| known.apply_replicated(version, kept.contains(id)))
                    .or_insert_with(|| version.clone());
            }
        }
    }

    /// Replicates changes between the hosts of a cluster, in both directions.
    fn merge(&mut self) {
        let forgets = !self.is_enabled(Rule::HostsKeepRestrictions);
        for (from, to) in [(0, 1), (1, 0)] {
            let from = self.tokens[from].clone();
            let to = &mut self.tokens[to];
            if !forgets {
                to.statements.merge(&from.statements, |_| true);
            }
            for (id, version) in &from.versions {
                to.versions
                    .entry(*id)
                    .and_modify(|known| known.merge(version))
                    .or_insert_with(|| version.clone());
            }
        }
    }

    /// Updates the model at the end of a step, to match the probes: each user encrypts data and starts operations with
    /// every key version that they may use.
    pub fn settle(&mut self) {
        for slot in 0..self.tokens.len() {
            let ids = self.tokens[slot].versions.keys();
            let all = ids.flat_map(|id| {
                USERS.map(|user| [(user, KeyUse::Decrypt, *id), (user, KeyUse::EncryptOrSign, *id)])
            });
            let may = |(user, what, id): &(User, KeyUse, VersionId)| self.may(slot, user, *what, *id);
            let in_progress: BTreeSet<_> = all.flatten().filter(may).collect();
            self.data.extend(
                in_progress.iter().filter(|(_, what, _)| *what == KeyUse::EncryptOrSign).map(|(.., id)| *id),
            );
            self.tokens[slot].in_progress = in_progress;
        }
    }

    /// Returns everything that users can currently do with a token.
    pub fn facts(&self, slot: Slot) -> BTreeSet<AccessFact> {
        let (mut facts, token) = (BTreeSet::new(), &self.tokens[slot]);
        for (id, user) in token.versions.keys().flat_map(|id| USERS.map(|user| (*id, user))) {
            let mut add = |holds: bool, fact| holds.then(|| facts.insert(fact));
            add(
                token.has_access(user, id) && token.versions[&id].state == VersionState::Active,
                AccessFact::Finds(user, id),
            );
            add(
                self.may(slot, user, KeyUse::EncryptOrSign, id),
                AccessFact::CanUse(user, KeyUse::EncryptOrSign, id),
            );
            let opens = self.may(slot, user, KeyUse::Decrypt, id) && self.data.contains(&id);
            add(opens, AccessFact::CanUse(user, KeyUse::Decrypt, id));
        }
        let for_ever = !self.is_enabled(Rule::OperationsEnd);
        let goes_on =
            token.in_progress.iter().filter(|(user, what, id)| for_ever || self.may(slot, user, *what, *id));
        facts.extend(goes_on.map(|(user, what, id)| AccessFact::CanContinue(user, *what, *id)));
        facts
    }

    pub fn is_enabled(&self, rule: Rule) -> bool {
        !self.disabled_rules.contains(&rule)
    }
}

impl Version {
    /// Updates this version from a copy sent by `key replicate`. If this version was deleted, the copy replaces it.
    /// A version that is kept gets no new users, but follows the key's rotations.
    fn apply_replicated(&mut self, other: &Version, is_kept: bool) {
        if self.deleted {
            *self = other.clone();
        } else if is_kept {
            self.merge(&Version { state: other.state, ..self.clone() });
        } else {
            self.merge(other);
        }
    }

    /// Merges another host's copy of this version into this one.
    fn merge(&mut self, other: &Version) {
        self.deleted |= other.deleted;
        if other.reassignments > self.reassignments {
            (self.owner, self.reassignments, self.users) =
                (other.owner, other.reassignments, other.users.clone());
        } else if other.reassignments == self.reassignments {
            self.users.extend(&other.users);
        }
        self.state = match (self.state, other.state) {
            (VersionState::Retired { signs_until: one }, VersionState::Retired { signs_until: other }) => {
                VersionState::Retired { signs_until: one.min(other) }
            }
            (replaced @ VersionState::Retired { .. }, _) | (_, replaced @ VersionState::Retired { .. }) => {
                replaced
            }
            (VersionState::Pending, VersionState::Pending) => VersionState::Pending,
            _ => VersionState::Active,
        };
    }
}

impl Token {
    fn new(slot: Slot) -> Token {
        let statements = Statements::new(slot);
        Token { versions: BTreeMap::new(), backups: Vec::new(), statements, in_progress: BTreeSet::new() }
    }

    /// Returns whether the version exists and the user owns it or has been granted access.
    pub fn has_access(&self, user: User, id: VersionId) -> bool {
        let version = &self.versions[&id];
        let is_shared = version.users.contains(user) && !self.statements.is_unshared(user, id);
        !version.deleted && (version.owner == user || is_shared)
    }

    /// Returns the number of the key's undeleted version that is in `state` (active or pending), if there is one.
    pub fn version_in_state(&self, key: Key, state: VersionState) -> Option<u32> {
        let found = self.versions.iter().find(|(id, one)| id.0 == key && one.state == state && !one.deleted);
        found.map(|(id, _)| id.1)
    }

    /// Applies `change` to the undeleted versions in `scope`.
    fn update_versions(&mut self, key: Key, scope: Scope, change: impl Fn(&mut Version)) {
        let existing = self.versions.iter_mut().filter(|(_, version)| !version.deleted);
        existing
            .filter(|(id, _)| id.0 == key && scope.includes(id.1))
            .for_each(|(_, version)| change(version));
    }
}

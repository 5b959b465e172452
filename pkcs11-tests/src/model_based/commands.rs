//! The commands of the model-based test (actions of owners and officers, the passing of time, network partitions), and
//! their command lines.

use super::model::{
    AUDITOR, Day, Key, Model, SECRET_KEY_NAME, SIGNING_KEY_NAME, Slot, Token, TokenRelation, USERS, User,
    Version, VersionId, VersionState,
};
use crate::seeded_rng::SeededRng;

/// The versions of a key that a command applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionSelector {
    /// All versions: the command is given the key's name.
    All,
    /// One version: the command is given that version's label, or the option `--only`.
    One(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTarget {
    pub key: Key,
    pub which: VersionSelector,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Create(Key),
    Share(KeyTarget, User),
    Unshare(KeyTarget, User),
    Suspend(KeyTarget),
    Resume(KeyTarget),
    SetValidity(KeyTarget, Option<Day>, Option<Day>),
    Transfer(KeyTarget, User),
    Delete(KeyTarget),
    Rotate(Key),
    Finish(Key),
    RetireNow(Key),
    BackUp,
    /// Restores a key from the last backup. The key is identified by one of its versions.
    Restore(VersionId),
    /// Copies a key from the first token to its clone (a separate token restored from the first one's backup).
    Replicate(Key),
    NextDay,
    /// Partitions the two hosts of a cluster. `Heal` ends the partition.
    Partition,
    Heal,
}

/// One step of a test sequence: the slot of the token, and the command to run on it.
pub type Step = (Slot, Command);

/// Maps key versions and days to command-line arguments. Labels change with each rotation; ids never do.
pub trait ArgumentNames {
    fn label(&self, version: VersionId) -> String;
    fn id(&self, version: VersionId) -> String;
    fn date(&self, day: Day) -> String;
}

impl Command {
    /// Returns whether this command applies to the model's current state.
    pub fn is_possible(&self, model: &Model, slot: Slot) -> bool {
        possible_commands(model, slot).iter().any(|kind| kind.contains(self))
    }

    /// Returns whether the command only restricts a key or lifts a restriction: unshare, suspend, resume, set the
    /// validity dates, or delete.
    fn is_restriction(&self) -> bool {
        matches!(
            self,
            Command::Unshare(..)
                | Command::Suspend(_)
                | Command::Resume(_)
                | Command::SetValidity(..)
                | Command::Delete(_)
        )
    }

    /// Returns the key that the command shares with the auditor or transfers to them. Such a command must be refused.
    pub fn key_for_auditor(&self) -> Option<Key> {
        match self {
            Command::Share(named, AUDITOR) | Command::Transfer(named, AUDITOR) => Some(named.key),
            _ => None,
        }
    }

    /// Returns whether the test must accept a rejection of this command as well as success. There are two such cases:
    /// extending a retired version's validity, and replicating over a key that has changed in the destination token.
    pub fn may_be_rejected(&self, token: &Token) -> bool {
        match self {
            Command::SetValidity(named, ..) => {
                named.which != VersionSelector::All
                    && matches!(token.versions[&named.version(token)].state, VersionState::Retired { .. })
            }
            Command::Replicate(_) => true,
            _ => false,
        }
    }

    /// Returns the user who runs the command, or `None` for an officer's command or an event such as the passing of
    /// time.
    pub fn acting_user(&self, token: &Token) -> Option<User> {
        let id = match *self {
            Command::Create(_) => return Some(USERS[0]),
            Command::BackUp | Command::Restore(_) | Command::NextDay | Command::Partition | Command::Heal => {
                return None;
            }
            Command::Share(named, _)
            | Command::Unshare(named, _)
            | Command::Suspend(named)
            | Command::Resume(named)
            | Command::SetValidity(named, ..)
            | Command::Transfer(named, _)
            | Command::Delete(named) => named.version(token),
            Command::Rotate(key)
            | Command::Finish(key)
            | Command::RetireNow(key)
            | Command::Replicate(key) => (key, token.version_in_state(key, VersionState::Active)?),
        };
        Some(token.versions[&id].owner)
    }

    /// Returns the arguments for `strongroom`. Empty for events that are not CLI commands.
    pub fn args(&self, token: &Token, names: &impl ArgumentNames) -> Vec<String> {
        let date = |day: Option<Day>| day.map_or("none".to_owned(), |day| names.date(day));
        let named = |verb: &str, named: KeyTarget, rest: &[&str]| {
            let version = named.version(token);
            let is_here = token.versions[&version].state == VersionState::Active;
            let only = if named.which != VersionSelector::All && is_here { &["--only"][..] } else { &[] };
            let label = names.label(version);
            [&["key", verb, &label], rest, only].concat().iter().map(|word| (*word).to_owned()).collect()
        };
        let plain = |args: &[&str]| args.iter().map(|word| (*word).to_owned()).collect();
        match *self {
            Command::Create(SIGNING_KEY_NAME) => {
                plain(&["key", "create", SIGNING_KEY_NAME, "--type", "P-256"])
            }
            Command::Create(key) => plain(&["key", "create", key, "--type", "AES-256"]),
            Command::Share(key, user) => named("share", key, &[user]),
            Command::Unshare(key, user) => named("unshare", key, &[user]),
            Command::Suspend(key) => named("suspend", key, &[]),
            Command::Resume(key) => named("resume", key, &[]),
            Command::SetValidity(key, first, last) => {
                named("set-validity", key, &["--from", &date(first), "--until", &date(last)])
            }
            Command::Transfer(key, to) => named("transfer", key, &["--to", to]),
            Command::Delete(key) => named("delete", key, &["--yes"]),
            Command::Rotate(key) => plain(&["key", "rotate", key]),
            Command::Finish(key) => plain(&["key", "rotate", key, "--finish"]),
            Command::RetireNow(key) => plain(&["key", "rotate", key, "--retire-now"]),
            Command::BackUp => {
                plain(&["backup", "create", "--out", &format!("backup-{}", token.backups.len() + 1)])
            }
            Command::Restore(version) => {
                let backup = format!("backup-{}", token.backups.len());
                plain(&["backup", "restore", &backup, "--only-key", &names.id(version)])
            }
            Command::Replicate(key) => plain(&["key", "replicate", key, "--to-slot", "1"]),
            Command::NextDay | Command::Partition | Command::Heal => Vec::new(),
        }
    }
}

impl KeyTarget {
    /// Returns the key version to name on the command line. For a command on all versions, that is the active version.
    fn version(self, token: &Token) -> VersionId {
        let number = match self.which {
            VersionSelector::One(number) => Some(number),
            VersionSelector::All => token.version_in_state(self.key, VersionState::Active),
        };
        (self.key, number.expect("an active version"))
    }
}

/// Picks a random command that applies to the model's current state.
pub fn random_step(rng: &mut SeededRng, model: &Model) -> Step {
    let slots: Vec<_> = (0..model.tokens.len()).map(|slot| (slot, possible_commands(model, slot))).collect();
    let able: Vec<_> = slots.iter().filter(|(_, kinds)| !kinds.is_empty()).collect();
    let (slot, kinds) = able[rng.next_below(able.len())];
    let kind = &kinds[rng.next_below(kinds.len())];
    (*slot, kind[rng.next_below(kind.len())])
}

/// Returns whether cluster tests may use the command. They cannot change the date, and do not back up or restore.
fn is_allowed_in_cluster(command: &Command) -> bool {
    !matches!(command, Command::BackUp | Command::Restore(_) | Command::NextDay)
}

/// Returns all commands that apply to the model's current state, grouped by kind.
fn possible_commands(model: &Model, slot: Slot) -> Vec<Vec<Command>> {
    let token = &model.tokens[slot];
    let (mut named, mut rotations, mut creations) = (Vec::new(), Vec::new(), Vec::new());
    for key in [SECRET_KEY_NAME, SIGNING_KEY_NAME] {
        if !token.versions.contains_key(&(key, 1)) {
            creations.push(Command::Create(key));
        }
        if token.version_in_state(key, VersionState::Active).is_none() {
            continue;
        }
        named.push(KeyTarget { key, which: VersionSelector::All });
        let existing = token.versions.iter().filter(|(id, version)| id.0 == key && !version.deleted);
        named.extend(existing.map(|(id, _)| KeyTarget { key, which: VersionSelector::One(id.1) }));
        match token.version_in_state(key, VersionState::Pending) {
            None => rotations.extend([Command::Rotate(key), Command::RetireNow(key)]),
            Some(_) => rotations.extend([Command::Finish(key), Command::RetireNow(key)]),
        }
    }
    let of = |make: &dyn Fn(KeyTarget, &Version) -> Vec<Command>| -> Vec<Command> {
        named.iter().flat_map(|one| make(*one, &token.versions[&one.version(token)])).collect()
    };
    let clones = model.relation == TokenRelation::Clones && model.tokens.len() > 1;
    let replicated = named
        .iter()
        .filter(|one| one.which == VersionSelector::All)
        .map(|one| Command::Replicate(one.key))
        .collect();
    let (today, whole) = (model.today, |one: KeyTarget| one.which == VersionSelector::All);
    let others = |owner: User| USERS.into_iter().filter(move |user| *user != owner);
    // Do not restore keys that have changed owner since the backup.
    let has_same_owner = |(id, then): &(&VersionId, &Version)| {
        let mut now = token.versions.iter().filter(|(other, _)| other.0 == id.0);
        now.all(|(_, now)| now.owner == then.owner)
    };
    let misses = |key: Key, then: &std::collections::BTreeMap<VersionId, Version>| {
        then.keys().any(|id| id.0 == key && token.versions[id].deleted)
    };
    // The sequences of `invariants` cover the restores that make a retired version active again.
    let reverts = |key: Key, then: &std::collections::BTreeMap<VersionId, Version>| {
        let was_replaced = |(id, then): (&VersionId, &Version)| {
            id.0 == key && then.state == VersionState::Active && token.versions[id].state != then.state
        };
        token.version_in_state(key, VersionState::Active).is_none() && then.iter().any(was_replaced)
    };
    let restored = token.backups.last().into_iter().flat_map(|then| {
        then.iter()
            .filter(has_same_owner)
            .map(|(id, _)| *id)
            .filter(|id| misses(id.0, then) && !reverts(id.0, then))
            .collect::<Vec<_>>()
    });
    let kinds = vec![
        creations,
        rotations,
        of(&|one, version| others(version.owner).map(|user| Command::Share(one, user)).collect()),
        of(&|one, version| others(version.owner).map(|user| Command::Unshare(one, user)).collect()),
        of(&|one, _| vec![Command::Suspend(one)]),
        of(&|one, _| vec![Command::Resume(one)]),
        of(&|one, _| {
            let days = [
                (None, None),
                (None, Some(-1)),
                (None, Some(0)),
                (None, Some(9)),
                (Some(1), None),
                (Some(0), Some(1)),
            ];
            let from_today = |day: Option<Day>| day.map(|day| today + day);
            days.map(|(first, last)| Command::SetValidity(one, from_today(first), from_today(last))).to_vec()
        }),
        of(&|one, version| {
            others(version.owner).filter(|_| whole(one)).map(|user| Command::Transfer(one, user)).collect()
        }),
        of(&|one, _| {
            let commands = [Command::Share(one, AUDITOR), Command::Transfer(one, AUDITOR)];
            commands.into_iter().filter(|_| whole(one)).collect()
        }),
        of(&|one, _| vec![Command::Delete(one)]),
        vec![Command::BackUp],
        restored.map(Command::Restore).collect(),
        vec![Command::NextDay],
        if clones { replicated } else { Vec::new() },
        vec![if model.relation == TokenRelation::Connected { Command::Partition } else { Command::Heal }],
    ];
    let is_left = |command: &Command| match (slot, model.relation) {
        // The cloned token only runs commands that restrict keys. New keys and sharing reach it by replication from the
        // first token.
        (1, TokenRelation::Clones) => command.is_restriction(),
        (_, TokenRelation::Clones) => *command != Command::Heal,
        (1, TokenRelation::Partitioned) => command.is_restriction(),
        // During a partition, new keys and new sharing are excluded: conflict resolution may discard them, whereas
        // restrictions always survive.
        (_, TokenRelation::Partitioned) => {
            !matches!(command, Command::Create(_) | Command::Share(..)) && is_allowed_in_cluster(command)
        }
        (_, TokenRelation::Connected) => is_allowed_in_cluster(command),
    };
    let left = kinds.into_iter().map(|kind| kind.into_iter().filter(is_left).collect::<Vec<_>>());
    left.filter(|kind| !kind.is_empty()).collect()
}

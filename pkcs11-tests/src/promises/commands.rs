//! The commands of the model-based test (actions of owners and officers, the passing of time, network partitions), and
//! their command lines.

use super::model::{
    Day, Key, Model, Place, Relation, SECRET, SIGNING, Slot, Token, USERS, User, Version, VersionId,
};
use crate::chance::Chance;

/// The versions of a key that a command applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// The command names the key.
    All,
    /// The command names this version, or passes `--only`.
    One(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Named {
    pub key: Key,
    pub which: Which,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Create(Key),
    Share(Named, User),
    Unshare(Named, User),
    Suspend(Named),
    Resume(Named),
    SetValidity(Named, Option<Day>, Option<Day>),
    Transfer(Named, User),
    Delete(Named),
    Rotate(Key),
    Finish(Key),
    RetireNow(Key),
    BackUp,
    /// Restores a key from the last backup. The key is identified by one of its versions.
    Restore(VersionId),
    /// Copies a key from the first token to its clone.
    Replicate(Key),
    NextDay,
    /// Partitions the two hosts of a cluster. `Heal` ends the partition.
    CutOff,
    Heal,
}

/// A command, and the slot of its token.
pub type Step = (Slot, Command);

/// Maps key versions and days to command-line arguments. Labels change with each rotation; ids never do.
pub trait Names {
    fn label(&self, version: VersionId) -> String;
    fn id(&self, version: VersionId) -> String;
    fn date(&self, day: Day) -> String;
}

impl Command {
    /// Returns whether this command applies to the model's current state.
    pub fn is_possible(&self, model: &Model, slot: Slot) -> bool {
        possible(model, slot).iter().any(|kind| kind.contains(self))
    }

    /// Returns whether the command changes only a key's restrictions.
    fn restricts(&self) -> bool {
        matches!(
            self,
            Command::Unshare(..)
                | Command::Suspend(_)
                | Command::Resume(_)
                | Command::SetValidity(..)
                | Command::Delete(_)
        )
    }

    /// Returns whether the token may also reject the command. A retired version's validity cannot be extended, and
    /// replication cannot overwrite a key that has since changed in the clone.
    pub fn may_be_refused(&self, token: &Token) -> bool {
        match self {
            Command::SetValidity(named, ..) => {
                named.which != Which::All
                    && matches!(token.versions[&named.version(token)].place, Place::Replaced { .. })
            }
            Command::Replicate(_) => true,
            _ => false,
        }
    }

    /// Returns the user who runs the command, or `None` for an officer's command or an event such as the passing of
    /// time.
    pub fn by(&self, token: &Token) -> Option<User> {
        let id = match *self {
            Command::Create(_) => return Some(USERS[0]),
            Command::BackUp | Command::Restore(_) | Command::NextDay | Command::CutOff | Command::Heal => {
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
            | Command::Replicate(key) => (key, token.at(key, Place::Here)?),
        };
        Some(token.versions[&id].owner)
    }

    /// Returns the arguments for `strongroom`. Empty for events that are not CLI commands.
    pub fn words(&self, token: &Token, names: &impl Names) -> Vec<String> {
        let date = |day: Option<Day>| day.map_or("none".to_owned(), |day| names.date(day));
        let named = |verb: &str, named: Named, rest: &[&str]| {
            let version = named.version(token);
            let is_here = token.versions[&version].place == Place::Here;
            let only = if named.which != Which::All && is_here { &["--only"][..] } else { &[] };
            let label = names.label(version);
            [&["key", verb, &label], rest, only].concat().iter().map(|word| (*word).to_owned()).collect()
        };
        let plain = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        match *self {
            Command::Create(SIGNING) => plain(&["key", "create", SIGNING, "--type", "P-256"]),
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
            Command::NextDay | Command::CutOff | Command::Heal => Vec::new(),
        }
    }
}

impl Named {
    /// Returns the version that the command names: the active one if it applies to all versions.
    fn version(self, token: &Token) -> VersionId {
        let number = match self.which {
            Which::One(number) => Some(number),
            Which::All => token.at(self.key, Place::Here),
        };
        (self.key, number.expect("a version in place"))
    }
}

/// Picks a random command that applies to the model's current state.
pub fn any(chance: &mut Chance, model: &Model) -> Step {
    let slots: Vec<_> = (0..model.tokens.len()).map(|slot| (slot, possible(model, slot))).collect();
    let able: Vec<_> = slots.iter().filter(|(_, kinds)| !kinds.is_empty()).collect();
    let (slot, kinds) = able[chance.below(able.len())];
    let kind = &kinds[chance.below(kinds.len())];
    (*slot, kind[chance.below(kind.len())])
}

/// Returns whether the command is used in cluster tests, where all hosts run on the real clock.
fn in_cluster(command: &Command) -> bool {
    !matches!(command, Command::BackUp | Command::Restore(_) | Command::NextDay)
}

/// Returns all commands that apply to the model's current state, grouped by kind.
fn possible(model: &Model, slot: Slot) -> Vec<Vec<Command>> {
    let token = &model.tokens[slot];
    let (mut named, mut rotations, mut creations) = (Vec::new(), Vec::new(), Vec::new());
    for key in [SECRET, SIGNING] {
        if !token.versions.contains_key(&(key, 1)) {
            creations.push(Command::Create(key));
        }
        if token.at(key, Place::Here).is_none() {
            continue;
        }
        named.push(Named { key, which: Which::All });
        let there = token.versions.iter().filter(|(id, version)| id.0 == key && !version.deleted);
        named.extend(there.map(|(id, _)| Named { key, which: Which::One(id.1) }));
        match token.at(key, Place::Waits) {
            None => rotations.extend([Command::Rotate(key), Command::RetireNow(key)]),
            Some(_) => rotations.extend([Command::Finish(key), Command::RetireNow(key)]),
        }
    }
    let of = |make: &dyn Fn(Named, &Version) -> Vec<Command>| -> Vec<Command> {
        named.iter().flat_map(|one| make(*one, &token.versions[&one.version(token)])).collect()
    };
    let clones = model.relation == Relation::Clones && model.tokens.len() > 1;
    let replicated =
        named.iter().filter(|one| one.which == Which::All).map(|one| Command::Replicate(one.key)).collect();
    let (today, whole) = (model.today, |one: Named| one.which == Which::All);
    let others = |owner: User| USERS.into_iter().filter(move |user| *user != owner);
    // Do not restore keys that have changed owner since the backup.
    let is_theirs = |(id, then): &(&VersionId, &Version)| {
        let mut now = token.versions.iter().filter(|(other, _)| other.0 == id.0);
        now.all(|(_, now)| now.owner == then.owner)
    };
    let misses = |key: Key, then: &std::collections::BTreeMap<VersionId, Version>| {
        then.keys().any(|id| id.0 == key && token.versions[id].deleted)
    };
    let restored = token.backups.last().into_iter().flat_map(|then| {
        then.iter().filter(is_theirs).map(|(id, _)| *id).filter(|id| misses(id.0, then)).collect::<Vec<_>>()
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
        of(&|one, _| vec![Command::Delete(one)]),
        vec![Command::BackUp],
        restored.map(Command::Restore).collect(),
        vec![Command::NextDay],
        if clones { replicated } else { Vec::new() },
        vec![if model.relation == Relation::Connected { Command::CutOff } else { Command::Heal }],
    ];
    let is_left = |command: &Command| match (slot, model.relation) {
        // A clone receives keys and grants only from the first token.
        (1, Relation::Clones) => command.restricts(),
        (_, Relation::Clones) => *command != Command::Heal,
        (1, Relation::CutOff) => command.restricts(),
        // A grant on one host may lose a conflict with a change on the other. Only restrictions always survive.
        (_, Relation::CutOff) => {
            !matches!(command, Command::Create(_) | Command::Share(..)) && in_cluster(command)
        }
        (_, Relation::Connected) => in_cluster(command),
    };
    let left = kinds.into_iter().map(|kind| kind.into_iter().filter(is_left).collect::<Vec<_>>());
    left.filter(|kind| !kind.is_empty()).collect()
}

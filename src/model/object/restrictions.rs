//! What owners said of a key's restrictions, in a form that hosts can join.
//!
//! An owner speaks of a whole key (a *family*: all versions), or of one version. Each new statement replaces those that
//! its author knew. Two hosts that cannot reach each other may say different things. Then both statements stay, and the
//! stricter one counts, until somebody who knows both says something new. So nobody lifts a restriction that they did
//! not know of, in whatever order statements arrive.
//!
//! (This is an observed-remove set: a statement that is missing on one side was replaced there if that side has heard as
//! much of its author, and is new to that side otherwise.)
//!
//! To add a restriction: a row in [`RULES`].

mod history;
mod own_values;
#[cfg(test)]
mod tests;

pub use history::ActiveVersion;
pub use own_values::{has_liftable, impose};

use super::attribute::{
    AttributeType, CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_VERSION,
};
use super::{Object, Template, Value, version};
use cryptoki_sys::*;
use own_values::WRITTEN_TO_VERSIONS;
use std::collections::BTreeMap;

/// The id of a user, a version or a host.
pub type Name = [u8; 16];

/// Stands for no particular user or version.
const ALL: Name = [0; 16];

/// Which value of an attribute forbids more. Dates are digits, so they compare as days do, and no date is no limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stricter {
    /// True, or the later day.
    Greater,
    /// False, or the earlier day.
    Less,
}

/// A restriction: an attribute of keys, and its stricter value.
struct Rule {
    kind: AttributeType,
    stricter: Stricter,
    /// No owner can lift it.
    stays: bool,
}

const fn rule(kind: AttributeType, stricter: Stricter, stays: bool) -> Rule {
    Rule { kind, stricter, stays }
}

/// The restrictions that owners put on keys.
const RULES: &[Rule] = &[
    rule(CKA_STRONGROOM_SUSPENDED, Stricter::Greater, false),
    rule(CKA_START_DATE, Stricter::Greater, false),
    rule(CKA_END_DATE, Stricter::Less, false),
    rule(CKA_STRONGROOM_AUDIT_USE, Stricter::Greater, false),
    rule(CKA_SENSITIVE, Stricter::Greater, true),
    rule(CKA_EXTRACTABLE, Stricter::Less, true),
    rule(CKA_WRAP_WITH_TRUSTED, Stricter::Greater, true),
    rule(CKA_COPYABLE, Stricter::Less, true),
    rule(CKA_DESTROYABLE, Stricter::Less, true),
];

/// Whether an attribute is a restriction. What an owner says of one holds for all versions of the key.
pub fn is_one(kind: AttributeType) -> bool {
    RULES.iter().any(|rule| rule.kind == kind)
}

impl Stricter {
    fn of<'a>(self, one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
        match self {
            Stricter::Greater => one.max(other),
            Stricter::Less if one.is_empty() || other.is_empty() => one.max(other),
            Stricter::Less => one.min(other),
        }
    }
}

fn bytes(object: &Object, kind: AttributeType) -> Vec<u8> {
    object.get(kind).map_or_else(Vec::new, |value| value.to_c().to_vec())
}

fn set(object: &mut Object, kind: AttributeType, value: &[u8]) {
    if bytes(object, kind) != value
        && let Ok(value) = Value::from_c(kind, value)
    {
        object.set(kind, value);
    }
}

/// Gives a version all restrictions of another version of the same key, where these are stricter.
pub fn keep(from: &Object, to: &mut Object) {
    for rule in RULES {
        let (one, other) = (bytes(from, rule.kind), bytes(to, rule.kind));
        if !one.is_empty() {
            set(to, rule.kind, rule.stricter.of(&one, &other));
        }
    }
}

/// What a statement is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    kind: AttributeType,
    /// With CKA_STRONGROOM_SHARED_WITH: the user who may use the key, or may not.
    user: Name,
    /// [`ALL`], or the id of the one version that is meant.
    version: Name,
}

impl Subject {
    fn of_all(kind: AttributeType, user: Name) -> Subject {
        Subject { kind, user, version: ALL }
    }
}

/// What a rotation says. The greater one counts: the newer version, and of two equal ones the greater id.
struct InPlace {
    number: u64,
    version: Name,
    /// Versions before this number sign no more.
    ended: u64,
}

/// A value for a restriction. Each has an author, the host where it was said, and a number that only grows there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Statement {
    subject: Subject,
    author: Name,
    number: u64,
    value: Vec<u8>,
    /// Versions to which a statement about all does not apply, because their owner said something else of them.
    except: Vec<Name>,
}

/// What a new statement's list of exceptions begins with.
fn new_exceptions(kind: AttributeType) -> Vec<Name> {
    is_one(kind).then_some(WRITTEN_TO_VERSIONS).into_iter().collect()
}

/// The host that speaks, and its time in milliseconds. A host whose file was put back does not count from the same
/// number again, because time went on.
#[derive(Clone, Copy, Debug)]
pub struct Speaker {
    pub host: Name,
    pub now: u64,
}

/// All that was said of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// Sorted.
    statements: Vec<Statement>,
    /// The last number that is known of each author.
    heard: BTreeMap<Name, u64>,
}

impl Restrictions {
    fn add(&mut self, speaker: Speaker, subject: Subject, value: &[u8], except: Vec<Name>) {
        let last = self.heard.entry(speaker.host).or_default();
        *last = speaker.now.max(*last + 1);
        let (author, number, value) = (speaker.host, *last, value.to_vec());
        self.statements.push(Statement { subject, author, number, value, except });
        self.statements.sort_unstable();
    }

    /// The statements that apply to a version. `subject`: without a version, those about all.
    fn statements_for(&self, subject: Subject) -> impl Iterator<Item = &Statement> {
        let all = Subject { version: ALL, ..subject };
        self.statements.iter().filter(move |one| {
            one.subject == subject || one.subject == all && !one.except.contains(&subject.version)
        })
    }

    /// The strictest value that applies to a version, if anything was said.
    fn in_force(&self, stricter: Stricter, subject: Subject) -> Option<&[u8]> {
        self.statements_for(subject).map(|one| &one.value[..]).reduce(|one, other| stricter.of(one, other))
    }

    fn is_about(&self, kind: AttributeType, user: Name) -> bool {
        self.statements.iter().any(|one| (one.subject.kind, one.subject.user) == (kind, user))
    }

    /// A value for all versions, also for those that other hosts make meanwhile or that come back from a backup.
    fn say_of_all(&mut self, speaker: Speaker, (kind, user): (AttributeType, Name), value: &[u8]) {
        self.statements.retain(|one| (one.subject.kind, one.subject.user) != (kind, user));
        self.add(speaker, Subject::of_all(kind, user), value, new_exceptions(kind));
    }

    /// Says again what was said of all versions and `is_meant`, with an exception for this one.
    fn except(&mut self, speaker: Speaker, version: Name, is_meant: impl Fn(&Statement) -> bool) {
        let applies = |one: &Statement| one.subject.version == ALL && !one.except.contains(&version);
        let again: Vec<_> = self.statements.extract_if(.., |one| applies(one) && is_meant(one)).collect();
        for Statement { subject, value, mut except, .. } in again {
            except.push(version);
            self.add(speaker, subject, &value, except);
        }
    }

    /// A value for one version. What was said of all holds for the others as before.
    fn say_of_one(
        &mut self,
        speaker: Speaker,
        (kind, user): (AttributeType, Name),
        version: Name,
        value: &[u8],
    ) {
        self.except(speaker, version, |one| (one.subject.kind, one.subject.user) == (kind, user));
        let subject = Subject { kind, user, version };
        self.statements.retain(|one| one.subject != subject);
        self.add(speaker, subject, value, new_exceptions(kind));
    }

    /// A new version follows an old one, and is not restricted where that was not.
    pub fn follow(&mut self, speaker: Speaker, old: Name, new: Name) {
        self.except(speaker, new, |one| one.except.contains(&old));
    }

    fn say(&mut self, speaker: Speaker, subject: (AttributeType, Name), version: Option<Name>, value: &[u8]) {
        match version {
            None => self.say_of_all(speaker, subject, value),
            Some(version) => self.say_of_one(speaker, subject, version, value),
        }
    }

    /// An owner changed attributes of a key. `version`: `None` for all versions, or the id of the one that was meant.
    /// The caller writes the changes to those versions, too.
    pub fn change(&mut self, speaker: Speaker, changes: &Template, version: Option<Name>) {
        for (kind, value) in changes.iter().filter(|(kind, _)| is_one(*kind)) {
            self.say(speaker, (*kind, ALL), version, &value.to_c());
        }
    }

    /// An owner lets a user have a key, or no more. A share that nobody ended before needs no statement.
    pub fn share(&mut self, speaker: Speaker, user: Name, shared: bool, version: Option<Name>) {
        let subject = (CKA_STRONGROOM_SHARED_WITH, user);
        if !shared || self.is_about(subject.0, user) {
            self.say(speaker, subject, version, &[u8::from(shared)]);
        }
    }

    /// Whether the owner took this version away from a user.
    pub fn is_ended(&self, user: Name, version: Name) -> bool {
        let subject = Subject { kind: CKA_STRONGROOM_SHARED_WITH, user, version };
        self.in_force(Stricter::Less, subject) == Some(&[0])
    }

    /// A pending version became active. The version before it has a grace period.
    pub fn finish_rotation(&mut self, speaker: Speaker, active: ActiveVersion) {
        self.say_place(speaker, active.number, active.id, self.place().map_or(0, |place| place.ended));
    }

    fn say_place(&mut self, speaker: Speaker, number: u64, version: Name, ended: u64) {
        let value = [&number.to_be_bytes()[..], &version, &ended.to_be_bytes()].concat();
        self.say_of_all(speaker, (CKA_STRONGROOM_VERSION, ALL), &value);
    }

    /// The version in place, if there was a rotation.
    fn place(&self) -> Option<InPlace> {
        let said = self.in_force(Stricter::Greater, Subject::of_all(CKA_STRONGROOM_VERSION, ALL))?;
        let (number, rest) = said.split_first_chunk()?;
        let (version, ended) = rest.split_first_chunk()?;
        let [number, ended] = [*number, ended.try_into().ok()?].map(u64::from_be_bytes);
        Some(InPlace { number, version: *version, ended })
    }

    /// The version that a rotation put in its place the last time.
    pub fn in_place(&self) -> Option<Name> {
        self.place().map(|place| place.version)
    }

    /// Forgets the active version, so that only the versions' own records say which are retired.
    pub fn lose_place(&mut self) {
        self.statements.retain(|one| one.subject.kind != CKA_STRONGROOM_VERSION);
    }

    /// What a new version says itself holds for it, also where something else was said of all.
    pub fn agree(&mut self, speaker: Speaker, object: &Object, version: Name) {
        for rule in RULES {
            let own = bytes(object, rule.kind);
            if self.value(rule, version).is_some_and(|said| said != own) {
                self.say_of_one(speaker, (rule.kind, ALL), version, &own);
            }
        }
    }

    /// Whether another version is in the place of this one. If two hosts replaced a key at the same time, one of the
    /// new versions is in the place of the other.
    fn is_replaced(&self, object: &Object, id: Name) -> bool {
        self.place().is_some_and(|place| {
            let own = version::number(object);
            let other = own < place.number || own == place.number && place.version != id;
            other && (!version::is_retired(object) || version::is_relieved(object) && own < place.ended)
        })
    }

    /// The value of a restriction for a version, if anything was said.
    fn value(&self, rule: &Rule, version: Name) -> Option<&[u8]> {
        self.in_force(rule.stricter, Subject { kind: rule.kind, user: ALL, version })
    }

    /// Whether the owner suspended this version.
    pub fn is_suspended(&self, version: Name) -> bool {
        let rule = RULES.iter().find(|rule| rule.kind == CKA_STRONGROOM_SUSPENDED);
        rule.and_then(|rule| self.value(rule, version)) == Some(&[1])
    }

    /// Gives a key the last day that its owner set for this version, if there is one.
    pub fn apply_last_day(&self, object: &mut Object, id: Name) {
        let subject = Subject { kind: CKA_END_DATE, user: ALL, version: id };
        if let Some(last) = self.in_force(Stricter::Less, subject).filter(|last| !last.is_empty()) {
            set(object, CKA_END_DATE, last);
        }
    }

    /// A version of the key as it may be used. `id`: its CKA_UNIQUE_ID.
    pub fn apply(&self, object: &mut Object, id: Name) {
        for rule in RULES {
            let Some(said) = self.value(rule, id) else { continue };
            // What a rotation left to an old version never grows.
            let stays = rule.stays || rule.kind == CKA_END_DATE && version::is_retired(object);
            let own = bytes(object, rule.kind);
            set(object, rule.kind, if stays { rule.stricter.of(said, &own) } else { said });
        }
        if self.is_replaced(object, id) || self.is_marked_retired(id) && !version::is_retired(object) {
            *object = version::retired(object);
        }
    }

    /// Takes over what another host knows.
    pub fn join(&mut self, other: &Restrictions) {
        let new = |one: &Statement, to: &Restrictions| {
            to.heard.get(&one.author).is_none_or(|heard| one.number > *heard)
        };
        let mine = self.statements.iter().filter(|one| other.statements.contains(one) || new(one, other));
        let theirs = other.statements.iter().filter(|one| !self.statements.contains(one) && new(one, self));
        let mut all: Vec<_> = mine.chain(theirs).cloned().collect();
        all.sort_unstable();
        self.statements = all;
        for (author, number) in &other.heard {
            let heard = self.heard.entry(*author).or_default();
            *heard = (*heard).max(*number);
        }
    }

    /// The stored form. Form 1 (1 byte), the number of authors (4), then for each its id (16) and last number (8). Then
    /// for each statement the attribute (8), user (16), version (16), author (16), number (8), the length (1) and bytes
    /// of the value, and the number (4) and ids (16) of the versions that are excepted. A value is 1 or 0, a day, or what
    /// [`Restrictions::say_place`] or `history.rs` writes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![1];
        out.extend_from_slice(&(self.heard.len() as u32).to_le_bytes());
        for (author, number) in &self.heard {
            out.extend_from_slice(author);
            out.extend_from_slice(&number.to_le_bytes());
        }
        for Statement { subject, author, number, value, except } in &self.statements {
            out.extend_from_slice(&subject.kind.to_le_bytes());
            [subject.user, subject.version, *author].iter().for_each(|name| out.extend_from_slice(name));
            out.extend_from_slice(&number.to_le_bytes());
            out.push(value.len() as u8);
            out.extend_from_slice(value);
            out.extend_from_slice(&(except.len() as u32).to_le_bytes());
            out.extend(except.iter().flatten());
        }
        out
    }

    /// `None` if the bytes are no restrictions.
    pub fn decode(bytes: &[u8]) -> Option<Restrictions> {
        fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
            let (taken, after) = rest.split_first_chunk()?;
            *rest = after;
            Some(*taken)
        }
        let [1, rest @ ..] = bytes else { return None };
        let mut rest = rest;
        let mut read = Restrictions::default();
        for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
            read.heard.insert(take(&mut rest)?, u64::from_le_bytes(take(&mut rest)?));
        }
        while !rest.is_empty() {
            let kind = u64::from_le_bytes(take(&mut rest)?);
            let subject = Subject { kind, user: take(&mut rest)?, version: take(&mut rest)? };
            let (author, number) = (take(&mut rest)?, u64::from_le_bytes(take(&mut rest)?));
            let [length] = take(&mut rest)?;
            let (value, after) = rest.split_at_checked(usize::from(length))?;
            rest = after;
            let mut except = Vec::new();
            for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
                except.push(take(&mut rest)?);
            }
            read.statements.push(Statement { subject, author, number, value: value.to_vec(), except });
        }
        read.statements.sort_unstable();
        Some(read)
    }
}

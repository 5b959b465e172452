//! The steps of a run. A step names what it reuses by the step that obtained it, so a sequence can be replayed with new
//! keys, and with some of its steps left out.

use super::oracle::Secret;
use super::site::{GUEST, User};
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, SHARED_WITH, SUSPENDED, bytes, number};
use std::fmt;

#[derive(Clone, Debug)]
pub struct Step {
    /// Counts from 1. Step 0 stands for the set-up.
    pub number: usize,
    pub actor: Actor,
    /// Whether to use the session that has CKF_STRONGROOM_LOCAL.
    pub is_local: bool,
    /// Whether to compare what the application sees before and after a refusal. That refreshes the host's caches, and
    /// would hide their faults if every step did it.
    pub is_compared: bool,
    /// Whether the client tries all that it has of a planted key, if this step brings a restriction of it to a host.
    pub is_swept: bool,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Actor {
    pub host: usize,
    pub program: Program,
}

/// Each program has its own application at each host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// Runs on the owner's client, and starts with the owner's login.
    Hostile,
    /// Runs on the other client, and starts with the guest's login. It shares all that it sees with `Hostile`.
    Accomplice,
    /// The owner's own program, which only restricts, releases and destroys the planted keys.
    Honest,
}

impl Program {
    pub fn user(self) -> User {
        if self == Program::Accomplice { User::Guest } else { User::Owner }
    }
}

/// Names a value by the number of the step that obtained it, and its index among that step's values of the same kind.
pub type Seen = (usize, usize);

#[derive(Clone, Copy, Debug)]
pub enum Key {
    Planted(Secret),
    From(Seen),
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Creates an object, and then tries to read its value.
    New(Source, Vec<(Flag, bool)>, Idempotency),
    /// Restores a sealed object, and then tries to read its value.
    Restore(Seen, Forgery),
    /// Does that with so many of the latest sealed objects.
    RestoreLatest(usize),
    Read(Key),
    Set(Key, Flag, bool),
    Destroy(Key),
    FindAll,
    /// Searches for a secret's value, as a client would that wants to confirm a guess.
    FindValue(Secret),
    Wrap {
        key: Key,
        under: Key,
    },
    /// Decrypts a wrapped key as if it were data.
    Decrypt {
        blob: Seen,
        with: Key,
    },
    Digest(Key),
    /// Runs a single-part operation.
    Use(Key, Operation),
    /// Starts an operation, saves its state, and leaves it active.
    Begin(Key, Operation),
    Finish(Operation),
    /// Restores a saved state, and finishes its signature. Without a key, it passes the handle that the operation had.
    RestoreState(Seen, Option<Key>),
    /// Logs in with the PIN, and asks for a ticket.
    LogIn(User),
    KeepLogin,
    LogInAgain(Seen),
    LogOut,
    ReopenSession,
    /// Starts a new application.
    Reconnect,
    /// Connects with the credential of this program's application at the same host.
    Join(Program),
    DelayReplication,
    ReleaseReplication,
}

#[derive(Clone, Copy, Debug)]
pub enum Source {
    /// Imports the client's value with this index.
    Create(KeyType, usize),
    Generate(KeyType),
    Copy(Key),
    Unwrap {
        blob: Seen,
        with: Key,
        key_type: KeyType,
    },
    Derive(Key, Derivation, KeyType),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    Aes,
    Generic,
    Ec,
}

#[derive(Clone, Copy, Debug)]
pub enum Derivation {
    Digest,
    Encryption,
    Concatenation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Sign,
    Encrypt,
}

/// An idempotency key, by its index. The first indexes are those with which the secrets were planted.
#[derive(Clone, Copy, Debug)]
pub enum Idempotency {
    NoKey,
    Key(usize),
    SentElsewhere(usize),
}

#[derive(Clone, Copy, Debug)]
pub enum Forgery {
    None,
    FlipBit(usize),
    UnderHandle(Key),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    Token,
    Private,
    Sensitive,
    Extractable,
    Encrypt,
    Decrypt,
    Sign,
    Wrap,
    Unwrap,
    Derive,
    Suspended,
    /// Shared with the guest.
    Shared,
}

impl Flag {
    pub fn attribute(self, value: bool) -> Attribute {
        let kind = match self {
            Flag::Token => CKA_TOKEN,
            Flag::Private => CKA_PRIVATE,
            Flag::Sensitive => CKA_SENSITIVE,
            Flag::Extractable => CKA_EXTRACTABLE,
            Flag::Encrypt => CKA_ENCRYPT,
            Flag::Decrypt => CKA_DECRYPT,
            Flag::Sign => CKA_SIGN,
            Flag::Wrap => CKA_WRAP,
            Flag::Unwrap => CKA_UNWRAP,
            Flag::Derive => CKA_DERIVE,
            Flag::Suspended => SUSPENDED,
            Flag::Shared => return bytes(SHARED_WITH, if value { GUEST.as_bytes() } else { b"" }),
        };
        bytes(kind, &[value.into()])
    }
}

impl KeyType {
    /// The usages that a key of this type can have.
    pub fn usages(self) -> &'static [Flag] {
        match self {
            KeyType::Aes => {
                &[Flag::Encrypt, Flag::Decrypt, Flag::Sign, Flag::Wrap, Flag::Unwrap, Flag::Derive]
            }
            KeyType::Generic | KeyType::Ec => &[Flag::Sign, Flag::Derive],
        }
    }

    pub fn template(self, flags: &[(Flag, bool)]) -> Vec<Attribute> {
        let (class, key_type) = match self {
            KeyType::Aes => (CKO_SECRET_KEY, CKK_AES),
            KeyType::Generic => (CKO_SECRET_KEY, CKK_GENERIC_SECRET),
            KeyType::Ec => (CKO_PRIVATE_KEY, CKK_EC),
        };
        let mut template = vec![number(CKA_CLASS, class), number(CKA_KEY_TYPE, key_type)];
        // CKA_VERIFY is true by default, and a key that has it may neither wrap nor derive.
        template.extend((self != KeyType::Ec).then(|| bytes(CKA_VERIFY, &[CK_FALSE])));
        template.extend(flags.iter().map(|(flag, value)| flag.attribute(*value)));
        template
    }

    /// The template that imports a key with this value.
    pub fn import_template(self, flags: &[(Flag, bool)], value: &[u8]) -> Vec<Attribute> {
        let mut template = self.template(flags);
        template.push(bytes(CKA_VALUE, value));
        template.extend((self == KeyType::Ec).then(|| bytes(CKA_EC_PARAMS, pkcs11_tests::keys::P256)));
        template
    }
}

impl Step {
    pub fn of_owner(number: usize, host: usize, action: Action) -> Step {
        let actor = Actor { host, program: Program::Honest };
        Step { number, actor, is_local: true, is_compared: false, is_swept: true, action }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Actor { host, program }, session) = (self.actor, if self.is_local { ", local" } else { "" });
        write!(f, "{:4}  {program:?} at {}{session}: ", self.number, ["a", "b", "c"][host])?;
        let Action::New(source, flags, idempotency) = &self.action else {
            return write!(f, "{:?}", self.action);
        };
        write!(f, "{source:?} {idempotency:?}")?;
        flags.iter().try_for_each(|(flag, value)| write!(f, " {}{flag:?}", if *value { '+' } else { '-' }))
    }
}

//! The audit log as data: the list of events, an entry as a line of JSON, and the hash of a line.
//!
//! A line is one JSON object. Its hash is SHA-256 of its bytes without the newline. Each line contains the hash of
//! the line before it, so `sha256sum` alone can follow the chain. Lines contain names of users and ids of objects,
//! but no labels and no secrets.
//!
//! Nothing here reads or writes a file: `token` records entries and `store` keeps them. `chain` checks lines and
//! signs checkpoints, and `syslog` sends copies to the system's logger.
//!
//! To add an event: a row in `events!`, and `change.audit(access.login, Note::of(Event::…))` in the transaction
//! that does it.

pub mod chain;
pub mod syslog;

use strongroom_base::format::{from_hex, hex, writable};

use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::mem::ManuallyDrop;
use std::sync::OnceLock;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_base::text::escape_json;
use strongroom_crypto::Hash;

macro_rules! events {
    ($($(#[doc = $says:literal])* $event:ident = $name:literal,)*) => {
        /// The events. Their comments are the help of `strongroom audit list`. In brackets: the event's name in AWS
        /// CloudHSM's audit log, if it has one there.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Event { $($(#[doc = $says])* $event,)* }

        impl Event {
            pub const ALL: &[Event] = &[$(Event::$event,)*];

            /// The name in lines of the log and in commands.
            pub const fn name(self) -> &'static str {
                match self { $(Event::$event => $name,)* }
            }

            /// What happened, in words for people.
            pub fn meaning(self) -> &'static str {
                match self { $(Event::$event => concat!($($says),*).trim_start(),)* }
            }
        }
    };
}

events! {
    /// C_InitToken (CN_INIT_TOKEN). If there was a token before, the entry has its id and the end of its log, which
    /// is deleted with it.
    TokenInitialized = "token-initialized",
    /// This host got a new identity (AU): the file was restored or cloned.
    ApplianceMade = "appliance-made",
    /// A login (CN_LOGIN): a user's first in a process, and at a service the first from each client or account in an hour.
    /// `via` is `ticket` or `kept-login` if it was restored without the PIN.
    Login = "login",
    /// A wrong name or password, or a login that is not allowed (CN_LOGIN). `counted` is false if it did not count towards a
    /// lock. Of many equal refusals only some get an entry, and `more` counts the others.
    LoginFailed = "login-failed",
    /// A user was locked, after too many wrong passwords or by an officer. With `only=caller`, only this client or account is
    /// shut out.
    Locked = "locked",
    /// The end of a login (CN_LOGOUT, CN_APP_FINALIZE, CN_CLOSE_SESSION). With `logins=all`, `serve logout` ended all logins of
    /// the user.
    Logout = "logout",
    /// Further logins and logouts of a user in one process, counted.
    LoginsRepeated = "logins-repeated",
    /// A new user or officer (CN_CREATE_USER, CN_CREATE_CO).
    UserCreated = "user-created",
    /// A user or officer was deleted (CN_DELETE_USER), and `objects` were destroyed with them.
    UserDeleted = "user-deleted",
    /// A user got another name.
    UserRenamed = "user-renamed",
    /// A user changed their own password (CN_CHANGE_PSWD). With `keys=renewed` they got new keys.
    PasswordChanged = "password-changed",
    /// Data keys that another host had encrypted for a user's earlier keys were encrypted for the present ones.
    KeysGathered = "keys-gathered",
    /// A user's public key was not that of their private one: somebody with the seal key had put another in its place. It
    /// was put right, and nothing was encrypted for the false one.
    KeysAltered = "keys-altered",
    /// An officer gave a user a new password (CN_CHANGE_PSWD). `objects` are those that this destroyed, if any.
    PasswordReset = "password-reset",
    /// An officer ended a user's lock. The password stays.
    Unlocked = "unlocked",
    /// An officer asked the others to approve a new password for a user (reset policy `quorum`).
    ResetRequested = "reset-requested",
    /// Another officer approved such a request.
    ResetApproved = "reset-approved",
    /// Such a request was withdrawn.
    ResetCanceled = "reset-canceled",
    /// Enough officers approved a new one, who takes part in such resets from now on (reset policy `quorum`).
    ShareholderAdded = "shareholder-added",
    /// A further key or passphrase can open the token's file.
    SealAdded = "seal-added",
    /// A key or passphrase can no longer open the token's file.
    SealRemoved = "seal-removed",
    /// The key or passphrase that the configuration names was replaced by a new one.
    SealRotated = "seal-rotated",
    /// C_CreateObject, or an import (CN_CREATE_OBJECT).
    Create = "create",
    /// C_GenerateKey (CN_GENERATE_KEY).
    Generate = "generate",
    /// C_GenerateKeyPair (CN_GENERATE_KEY_PAIR).
    GeneratePair = "generate-pair",
    /// C_UnwrapKey (CN_UNWRAP_KEY).
    Unwrap = "unwrap",
    /// C_DeriveKey (CN_DERIVE_KEY).
    Derive = "derive",
    /// C_CopyObject.
    Copy = "copy",
    /// C_SetAttributeValue (CN_MODIFY_OBJECT).
    Modify = "modify",
    /// A new version replaced a key.
    Rotate = "rotate",
    /// A key was suspended: nobody can use it until it is resumed.
    Suspend = "suspend",
    /// A suspended key can be used again.
    Resume = "resume",
    /// The days on which a key may be used were changed (CKA_START_DATE, CKA_END_DATE).
    Validity = "validity",
    /// A key was shared with another user (CN_SHARE_OBJECT).
    Share = "share",
    /// A key is no longer shared with a user (CN_SHARE_OBJECT).
    Unshare = "unshare",
    /// An object got a new owner.
    Transfer = "transfer",
    /// C_WrapKey: a key left the token (CN_WRAP_KEY, CN_NIST_AES_WRAP).
    Wrap = "wrap",
    /// C_DestroyObject (CN_TOMBSTONE_OBJECT).
    Destroy = "destroy",
    /// A cryptographic operation with a key that asks for it (CKA_STRONGROOM_AUDIT_USE). For a signature the entry has
    /// `data_sha256`, and `digest` if the caller hashed the message. For AWS KMS it has `kms_request`
    /// and `kms_principal`, as CloudTrail has.
    Use = "use",
    /// The token became the first member of a cluster.
    ClusterFounded = "cluster-founded",
    /// This host joined a cluster, and got its token from there.
    ClusterJoined = "cluster-joined",
    /// An officer let a host join, which gives it the root secret.
    MemberApproved = "member-approved",
    /// An officer let a host copy everything into a cluster of its own, which gives it the root secret.
    CloneApproved = "clone-approved",
    /// A copy of another cluster became the first member of its own cluster.
    ClusterCloned = "cluster-cloned",
    /// A key or a user was sent to a clone of this cluster.
    ReplicatedOut = "replicated-out",
    /// A key or a user came from a clone of this cluster.
    ReplicatedIn = "replicated-in",
    /// An officer removed a host from the cluster. What it sends is refused from then on.
    MemberRemoved = "member-removed",
    /// An officer began a new epoch of the cluster.
    EpochRotated = "epoch-rotated",
    /// This host received the secret of a new epoch.
    EpochBegun = "epoch-begun",
    /// Everything is encrypted under the new epoch's keys, and the secrets of earlier epochs are deleted.
    EpochEnded = "epoch-ended",
    /// An officer invited a machine to become a client. The entry has the users whom it may log in as.
    ClientInvited = "client-invited",
    /// The machine took the invitation. The entry has the SHA-256 of its certificate.
    ClientEnrolled = "client-enrolled",
    /// An officer took a client away, or its invitation.
    ClientRevoked = "client-revoked",
    /// A change made here gave way to one that another member made at the same time.
    Overruled = "overruled",
    /// A backup was made. The entry has its file, its recipients, and the end of the log inside.
    Backup = "backup",
    /// Everything, a user or an object was restored from a backup. The entry has the end of the log inside.
    Restore = "restore",
    /// A schedule for backups was set or ended. The entry has its interval, folder and recipients.
    BackupSchedule = "backup-schedule",
    /// The token got another label. The entry has both.
    TokenRenamed = "token-renamed",
    /// Old backups were removed.
    BackupPruned = "backup-pruned",
    /// Old entries, which an export contains, were removed. The entry has the number of the last one.
    AuditPruned = "audit-pruned",
    /// `[slot.allow]` or `approved_only` changed since the last login. The entry has the rules that are loosened now.
    RulesChanged = "rules-changed",
    /// The token signed everything before this entry.
    Checkpoint = "checkpoint",
}

/// A user, officer or host, as a line names them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    pub name: String,
    /// Empty if no user has this name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// CO, CU or AU; empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
}

/// The process that caused an entry. For the client of a service, that is the client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    /// The program's file name. A program may give itself another one. For another machine: its address.
    pub program: String,
    /// The number of the system's account that it runs as. Absent in entries of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<u32>,
    /// The name of the client, if the process is on another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

/// One entry of the log, in the order of its line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// From 1, without gaps.
    pub sequence: u64,
    /// RFC 3339, UTC, microseconds.
    pub time: String,
    /// An [`Event::name`], perhaps from a newer version.
    pub event: String,
    /// Who caused it; `None` if nobody was logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<Person>,
    /// The user whom it affects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<Person>,
    /// Ids (CKA_UNIQUE_ID) of the objects that it affects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    pub process: Process,
    /// The hash of the line before, in hex; zeros in the first line.
    pub previous: String,
}

/// An event to record. The sequence number, time and process are added when it is written.
#[derive(Clone, Debug)]
pub struct Note {
    pub(crate) event: Event,
    actor: Option<Person>,
    user: Option<Person>,
    objects: Vec<String>,
    details: BTreeMap<String, String>,
    /// Set if a caller without a PIN can repeat the event at will: notes with the same subject share a rate limit.
    pub(crate) limit_subject: Option<String>,
}

/// The most characters that are kept of a text from outside.
const LONGEST: usize = 64;

fn bounded(text: &str) -> String {
    match text.char_indices().nth(LONGEST) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

impl Note {
    pub fn of(event: Event) -> Note {
        Note {
            event,
            actor: None,
            user: None,
            objects: Vec::new(),
            details: BTreeMap::new(),
            limit_subject: None,
        }
    }

    /// Who caused it.
    pub fn by(mut self, actor: Option<Person>) -> Note {
        self.actor = actor;
        self
    }

    /// The user whom it affects.
    pub fn user(mut self, user: Person) -> Note {
        self.user = Some(Person { name: bounded(&user.name), ..user });
        self
    }

    /// An object that it affects. May be called again.
    pub fn object(mut self, id: impl Display) -> Note {
        self.objects.push(id.to_string());
        self
    }

    pub fn detail(mut self, name: &str, value: impl Display) -> Note {
        self.details.insert(name.to_owned(), value.to_string());
        self
    }
}

/// A time in the format of the log's lines.
pub fn time(at: SystemTime) -> String {
    humantime::format_rfc3339_micros(writable(at)).to_string()
}

thread_local! {
    /// The client whose call this thread of a service answers. Without a destructor: other libraries may still call
    /// this one while a thread ends.
    static CLIENT: RefCell<ManuallyDrop<Option<Process>>> = const { RefCell::new(ManuallyDrop::new(None)) };
    /// What [`with_details`] adds to entries. Without a destructor for the same reason.
    static DETAILS: RefCell<ManuallyDrop<Details>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Details of an entry: their names and values.
pub type Details = Vec<(&'static str, String)>;

/// Runs `work`, and adds these details to the entries that this thread causes meanwhile. Nothing is copied unless there is
/// such an entry.
pub fn with_details<T>(details: &mut Details, work: impl FnOnce() -> T) -> T {
    let swap = |details: &mut Details| DETAILS.with_borrow_mut(|place| std::mem::swap(&mut **place, details));
    swap(details);
    let done = work();
    swap(details);
    done
}

impl Process {
    /// The process that caused what this thread does: the running one, or a service's client.
    pub fn this() -> Process {
        Process::client().unwrap_or_else(Process::running)
    }

    /// The client of a service whose request this thread executes.
    pub fn client() -> Option<Process> {
        CLIENT.try_with(|client| Option::clone(&client.borrow())).ok().flatten()
    }

    /// Runs `work`, and records what it does as this client's doing.
    pub fn answered<T>(client: Process, work: impl FnOnce() -> T) -> T {
        CLIENT.with_borrow_mut(|place| **place = Some(client));
        let done = work();
        CLIENT.with_borrow_mut(|place| drop(place.take()));
        done
    }

    /// A client's process and account, as the kernel knows them. Number 0 is a process in another container.
    pub fn of(pid: u32, account: u32) -> Process {
        let program = match pid {
            0 => "a program elsewhere".to_owned(),
            _ => std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default(),
        };
        Process { pid, program: bounded(program.trim_end()), account: Some(account), client: None }
    }

    fn running() -> Process {
        static PROGRAM: OnceLock<String> = OnceLock::new();
        let program = PROGRAM.get_or_init(|| {
            let path = std::env::current_exe().ok();
            bounded(&path.as_deref().and_then(|path| path.file_name()).unwrap_or_default().to_string_lossy())
        });
        let account = Some(rustix::process::geteuid().as_raw());
        Process { pid: std::process::id(), program: program.clone(), account, client: None }
    }
}

impl Display for Process {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.client {
            Some(client) => write!(to, "client {client} at {}", self.program),
            None => write!(to, "{} (process {})", self.program, self.pid),
        }
    }
}

impl Entry {
    /// The entry that follows the end `after` of a log.
    pub fn new(mut note: Note, after: Tip, now: SystemTime) -> Entry {
        DETAILS.with_borrow(|details| {
            note.details.extend(details.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        });
        Entry {
            sequence: after.sequence + 1,
            time: time(now),
            event: note.event.name().to_owned(),
            actor: note.actor,
            user: note.user,
            objects: note.objects,
            details: note.details,
            process: Process::this(),
            previous: hex(&after.hash),
        }
    }

    /// The entry's line, without a newline. It is escaped before it is hashed, so exports and the system's logger can pass
    /// it on byte for byte.
    pub fn line(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_string(self)
            .map_err(|e| Error::GeneralError.because(format_args!("audit entry: {e}")))?;
        Ok(escape_json(&json).as_bytes().to_vec())
    }

    /// `None` if the line is no entry.
    pub fn parse(line: &[u8]) -> Option<Entry> {
        serde_json::from_slice(line).ok()
    }

    /// Who caused the entry, and who is affected by it.
    pub fn people(&self) -> impl Iterator<Item = &Person> {
        [&self.actor, &self.user].into_iter().flatten()
    }
}

/// The end of a log: the number and hash of its last line. Both are zero for an empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tip {
    pub sequence: u64,
    pub hash: [u8; 32],
}

impl Tip {
    /// The end of the log after this line is added.
    pub fn and(self, line: &[u8]) -> Tip {
        Tip { sequence: self.sequence + 1, hash: hash(line) }
    }
}

/// The hash of a line.
pub fn hash(line: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(&Hash::Sha256.digest(line));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_one_name() {
        for (place, event) in Event::ALL.iter().enumerate() {
            assert!(Event::ALL[..place].iter().all(|earlier| earlier.name() != event.name()), "{event:?}");
        }
    }

    #[test]
    fn a_line_says_what_was_noted_and_nothing_empty() {
        let typed = Person { name: "n\u{202e}\"\n".to_owned() + &"x".repeat(100), ..Person::default() };
        let note = Note::of(Event::LoginFailed).user(typed).detail("mechanism", "CKM_X").object("id");
        let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_micros(1_795_606_254_000_007);
        let line = Entry::new(note, Tip { sequence: 2, hash: [0xab; 32] }, at).line().unwrap();
        assert!(!line.contains(&b'\n') && !String::from_utf8_lossy(&line).contains("actor"));
        let entry = Entry::parse(&line).unwrap();
        assert_eq!((entry.sequence, &*entry.time), (3, "2026-11-25T11:30:54.000007Z"));
        assert_eq!(entry.user.unwrap().name.chars().count(), LONGEST + 1);
        assert_eq!(from_hex(&entry.previous).unwrap(), [0xab; 32]);
        assert_eq!(entry.process.pid, std::process::id());
        assert_eq!((from_hex("0"), from_hex("0g"), from_hex("")), (None, None, Some(Vec::new())));
    }
}

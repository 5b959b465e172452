//! The audit log's data model: event types, entries as JSON lines, and the hash chain.
//!
//! Each line is one JSON object. Its hash is the SHA-256 of its bytes without the newline. Each line contains the
//! previous line's hash, so the chain can be checked with `sha256sum` alone. Lines contain user names and object ids,
//! but no labels or secrets.
//!
//! This module does no file I/O: `token` records entries and `store` persists them. `chain` verifies lines and signs
//! checkpoints, and `syslog` forwards copies to the system logger.
//!
//! To add an event, add a row to `events!` and call `change.audit(access.login, PendingAuditEntry::of(Event::…))` in
//! the transaction that performs the action.

pub mod chain;
pub(crate) mod syslog;

use strongroom_base::format::{clamp_to_printable_time, from_hex, hex};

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
        /// The audit event types. Their doc comments are the help text of `strongroom audit list`. Names in parentheses
        /// are the equivalent events in AWS CloudHSM's audit log.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Event { $($(#[doc = $says])* $event,)* }

        impl Event {
            pub const ALL: &[Event] = &[$(Event::$event,)*];

            /// The event's name in log lines and commands.
            pub const fn name(self) -> &'static str {
                match self { $(Event::$event => $name,)* }
            }

            /// A human-readable description of the event.
            pub fn description(self) -> &'static str {
                match self { $(Event::$event => concat!($($says),*).trim_start(),)* }
            }
        }
    };
}

events! {
    /// C_InitToken (CN_INIT_TOKEN). If it replaced a token, the entry has that token's id and the end of its audit log,
    /// which is deleted with it.
    TokenInitialized = "token-initialized",
    /// This host got a new identity, because the token file was restored or cloned. A host's identity corresponds to
    /// CloudHSM's appliance user (AU).
    ApplianceMade = "appliance-made",
    /// A user logged in (CN_LOGIN). A process records only each user's first login. A service records the first login
    /// per hour from each client or operating system account. `via` is `ticket` or `kept-login` if an earlier login was
    /// resumed without the PIN.
    Login = "login",
    /// A wrong name or password, or a login that is not allowed (CN_LOGIN). `counted` is false if it did not count
    /// towards lockout. Repeated identical failures are aggregated, and `more` counts those without an entry.
    LoginFailed = "login-failed",
    /// A user was locked out, after too many wrong passwords or by an officer. With `only=caller`, the lockout applies
    /// only to the remote client or operating system account that sent the passwords.
    Locked = "locked",
    /// A logout (CN_LOGOUT, CN_APP_FINALIZE, CN_CLOSE_SESSION). With `logins=all`, `serve logout` ended all of the
    /// user's logins.
    Logout = "logout",
    /// A summary of how often a user logged in and out again in one process. These repeats get no entries of their own.
    LoginsRepeated = "logins-repeated",
    /// A user or officer was created (CN_CREATE_USER, CN_CREATE_CO).
    UserCreated = "user-created",
    /// A user or officer was deleted (CN_DELETE_USER). `objects` lists the objects that were destroyed as a result.
    UserDeleted = "user-deleted",
    /// A user was renamed.
    UserRenamed = "user-renamed",
    /// A user changed their own password (CN_CHANGE_PSWD). With `keys=renewed`, the user keys that protect their
    /// objects were replaced too.
    PasswordChanged = "password-changed",
    /// Object encryption keys (data keys) were re-encrypted for a user's current user key, because another host had
    /// encrypted them for the user's previous one.
    KeysGathered = "keys-gathered",
    /// A user's stored public key did not match their private key: somebody with the seal key, which opens the token
    /// file, had replaced it. The public key was repaired, and nothing was encrypted for the forged key.
    KeysAltered = "keys-altered",
    /// An officer reset a user's password (CN_CHANGE_PSWD). `objects` lists any objects that the reset destroyed.
    PasswordReset = "password-reset",
    /// An officer unlocked a user, without changing the password.
    Unlocked = "unlocked",
    /// An officer requested approval for a password reset (reset policy `quorum`).
    ResetRequested = "reset-requested",
    /// Another officer approved a password reset request.
    ResetApproved = "reset-approved",
    /// A password reset request was withdrawn.
    ResetCanceled = "reset-canceled",
    /// A quorum of officers approved a new officer, who can now take part in password resets (reset policy `quorum`).
    ShareholderAdded = "shareholder-added",
    /// A key or passphrase that can open the token file was added.
    SealAdded = "seal-added",
    /// A key or passphrase was removed, and can no longer open the token file.
    SealRemoved = "seal-removed",
    /// The seal key or passphrase that is configured to open the token file was replaced by a new one.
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
    /// A key was replaced by a new version.
    Rotate = "rotate",
    /// A key was suspended: nobody can use it until it is resumed.
    Suspend = "suspend",
    /// A suspended key was made usable again.
    Resume = "resume",
    /// A key's validity period was changed (CKA_START_DATE, CKA_END_DATE).
    Validity = "validity",
    /// A key was shared with another user (CN_SHARE_OBJECT).
    Share = "share",
    /// A key is no longer shared with a user (CN_SHARE_OBJECT).
    Unshare = "unshare",
    /// An object got a new owner.
    Transfer = "transfer",
    /// C_WrapKey: a key was exported from the token (CN_WRAP_KEY, CN_NIST_AES_WRAP).
    Wrap = "wrap",
    /// C_DestroyObject (CN_TOMBSTONE_OBJECT).
    Destroy = "destroy",
    /// A key whose use is audited (CKA_STRONGROOM_AUDIT_USE) was used. For a signature, the entry has `data_sha256`,
    /// and also `digest` if the caller hashed the message. For a request to the AWS KMS API, it has `kms_request` and
    /// `kms_principal`, as in CloudTrail.
    Use = "use",
    /// The token became the first member of a cluster.
    ClusterFounded = "cluster-founded",
    /// This host joined a cluster, and received the token from it.
    ClusterJoined = "cluster-joined",
    /// An officer invited a host to join the cluster. The entry has the host's name, and the invitation's id and
    /// lifetime.
    MemberInvited = "member-invited",
    /// An officer allowed a host to join the cluster, directly or by an `invitation`. The host then receives the
    /// cluster's root secret.
    MemberApproved = "member-approved",
    /// An officer allowed a host to copy the token into a separate cluster (a clone). The host then receives this
    /// cluster's root secret.
    CloneApproved = "clone-approved",
    /// This token, copied from another cluster, became the first member of a new cluster (a clone).
    ClusterCloned = "cluster-cloned",
    /// A key or a user was sent to a clone: a separate cluster that shares its origin with this one.
    ReplicatedOut = "replicated-out",
    /// A key or a user was received from a clone: a separate cluster that shares its origin with this one.
    ReplicatedIn = "replicated-in",
    /// An officer removed a host from the cluster. Its changes are rejected from then on.
    MemberRemoved = "member-removed",
    /// An officer rotated the cluster's keys, which starts a new epoch (generation of cluster keys).
    EpochRotated = "epoch-rotated",
    /// This host received the secret of a new epoch (generation of cluster keys).
    EpochBegun = "epoch-begun",
    /// All records were re-encrypted under the newest epoch (generation of cluster keys), and the secrets of earlier
    /// epochs were deleted.
    EpochEnded = "epoch-ended",
    /// An officer invited a machine to enrol as a client. The entry lists the users that it may log in as.
    ClientInvited = "client-invited",
    /// An invited machine enrolled as a client. The entry has the SHA-256 of its certificate.
    ClientEnrolled = "client-enrolled",
    /// A client's access was extended to `until`: by an officer, or automatically while the client was connected.
    ClientRenewed = "client-renewed",
    /// An officer revoked a client or its invitation.
    ClientRevoked = "client-revoked",
    /// A local change lost a conflict with another member's concurrent change, and was discarded.
    Overruled = "overruled",
    /// A backup was created. The entry has its file, its recipients, and the end of the audit log in the backup.
    Backup = "backup",
    /// The whole token, a user or an object was restored from a backup. The entry has the end of the audit log in the
    /// backup.
    Restore = "restore",
    /// A backup schedule was set or removed. The entry has its interval, directory and recipients.
    BackupSchedule = "backup-schedule",
    /// The token's label was changed. The entry has the old and the new label.
    TokenRenamed = "token-renamed",
    /// Old backups were removed.
    BackupPruned = "backup-pruned",
    /// Old audit entries were removed after being exported. The entry has the last removed sequence number.
    AuditPruned = "audit-pruned",
    /// The security settings `[slot.allow]` or `approved_only` changed since the last login. The entry lists the key
    /// protection rules that are now relaxed.
    RulesChanged = "rules-changed",
    /// The token signed all entries before this one.
    Checkpoint = "checkpoint",
}

/// A user, officer or host as identified in an audit entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditPrincipal {
    pub name: String,
    /// The user's ID. Empty if the name matches no user, as in a failed login.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The role: CO (crypto officer), CU (crypto user) or AU (appliance user, meaning a host). Empty if the role is
    /// unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
}

/// The process that caused an audit entry. For an entry that the service writes, this is the client process that sent
/// the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditProcess {
    pub pid: u32,
    /// The name of the process's executable, which the process can forge. For a remote client, this is the client's
    /// network address instead.
    pub program: String,
    /// The process's uid. Absent in entries written by earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<u32>,
    /// The client name, if the process is on another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

/// One audit log entry. The fields are in the order of its JSON line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The entry's sequence number. The numbers start at 1 and have no gaps.
    pub sequence: u64,
    /// The time of the event in RFC 3339 format, in UTC with microseconds.
    pub time: String,
    /// The name of the event type (see [`Event::name`]). It is a string because a newer version may write event types
    /// that this one does not know.
    pub event: String,
    /// The user who caused the event; `None` if nobody was logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor: Option<AuditPrincipal>,
    /// The affected user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<AuditPrincipal>,
    /// The ids (CKA_UNIQUE_ID) of the affected objects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    pub process: AuditProcess,
    /// The hex hash of the previous line; all zeros in the first line.
    pub previous: String,
}

/// An event to record. The sequence number, time and process are added when it is written.
#[derive(Clone, Debug)]
pub struct PendingAuditEntry {
    pub(crate) event: Event,
    actor: Option<AuditPrincipal>,
    user: Option<AuditPrincipal>,
    objects: Vec<String>,
    details: BTreeMap<String, String>,
    /// The rate-limiting key, set for events that an unauthenticated caller can trigger repeatedly. All events with the
    /// same key share one rate limit.
    pub(crate) limit_subject: Option<String>,
}

/// The maximum number of characters of untrusted text, such as a user name, in an audit entry. Longer text is
/// truncated.
const MAX_TEXT_CHARS: usize = 64;

fn truncate_text(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

impl PendingAuditEntry {
    pub fn of(event: Event) -> PendingAuditEntry {
        PendingAuditEntry {
            event,
            actor: None,
            user: None,
            objects: Vec::new(),
            details: BTreeMap::new(),
            limit_subject: None,
        }
    }

    /// Sets the user who caused the event.
    pub(crate) fn with_actor(mut self, actor: Option<AuditPrincipal>) -> PendingAuditEntry {
        self.actor = actor;
        self
    }

    /// Sets the affected user.
    pub fn user(mut self, user: AuditPrincipal) -> PendingAuditEntry {
        self.user = Some(AuditPrincipal { name: truncate_text(&user.name), ..user });
        self
    }

    /// Adds an affected object. May be called repeatedly.
    pub fn object(mut self, id: impl Display) -> PendingAuditEntry {
        self.objects.push(id.to_string());
        self
    }

    pub fn detail(mut self, name: &str, value: impl Display) -> PendingAuditEntry {
        self.details.insert(name.to_owned(), value.to_string());
        self
    }
}

/// Formats a timestamp for an audit line.
pub fn format_audit_timestamp(at: SystemTime) -> String {
    humantime::format_rfc3339_micros(clamp_to_printable_time(at)).to_string()
}

thread_local! {
    /// The client whose request this service thread is handling. `ManuallyDrop` avoids a thread-local destructor,
    /// because other libraries may still call this library during thread exit.
    static CURRENT_CLIENT: RefCell<ManuallyDrop<Option<AuditProcess>>> = const { RefCell::new(ManuallyDrop::new(None)) };
    /// The details that [`with_audit_details`] adds to this thread's audit entries. The variable has no destructor, because
    /// other libraries may still call into this library during thread exit.
    static EXTRA_AUDIT_DETAILS: RefCell<ManuallyDrop<AuditDetails>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Name and value pairs for an audit entry's details.
pub(crate) type AuditDetails = Vec<(&'static str, String)>;

/// Runs `f`, and adds `details` to every audit entry that this thread writes during `f`. The details are copied only if
/// an entry is written.
pub fn with_audit_details<T>(details: &mut AuditDetails, f: impl FnOnce() -> T) -> T {
    let swap = |details: &mut AuditDetails| {
        EXTRA_AUDIT_DETAILS.with_borrow_mut(|current| std::mem::swap(&mut **current, details))
    };
    swap(details);
    let result = f();
    swap(details);
    result
}

impl AuditProcess {
    /// Returns the process on whose behalf this thread acts: a service's client, or else the current process.
    pub fn caller() -> AuditProcess {
        AuditProcess::client().unwrap_or_else(AuditProcess::current_process)
    }

    /// Returns the client whose request this service thread is handling.
    pub fn client() -> Option<AuditProcess> {
        CURRENT_CLIENT.try_with(|client| Option::clone(&client.borrow())).ok().flatten()
    }

    /// Runs `f`, attributing its audit entries to `client`.
    pub fn on_behalf_of<T>(client: AuditProcess, f: impl FnOnce() -> T) -> T {
        CURRENT_CLIENT.with_borrow_mut(|current| **current = Some(client));
        let result = f();
        CURRENT_CLIENT.with_borrow_mut(|current| drop(current.take()));
        result
    }

    /// Describes a local client process from the PID and uid that the kernel reports for its socket. A PID of 0 means
    /// that the process is in another container.
    pub fn of(pid: u32, account: u32) -> AuditProcess {
        let program = match pid {
            0 => "a program elsewhere".to_owned(),
            _ => std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default(),
        };
        AuditProcess { pid, program: truncate_text(program.trim_end()), account: Some(account), client: None }
    }

    fn current_process() -> AuditProcess {
        static PROGRAM: OnceLock<String> = OnceLock::new();
        let program = PROGRAM.get_or_init(|| {
            let path = std::env::current_exe().ok();
            truncate_text(
                &path.as_deref().and_then(|path| path.file_name()).unwrap_or_default().to_string_lossy(),
            )
        });
        let account = Some(rustix::process::geteuid().as_raw());
        AuditProcess { pid: std::process::id(), program: program.clone(), account, client: None }
    }
}

impl Display for AuditProcess {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.client {
            Some(client) => write!(to, "client {client} at {}", self.program),
            None => write!(to, "{} (process {})", self.program, self.pid),
        }
    }
}

impl AuditEntry {
    /// Creates the entry that follows `after`, the current end of the log.
    pub fn new(mut pending: PendingAuditEntry, after: AuditTip, now: SystemTime) -> AuditEntry {
        EXTRA_AUDIT_DETAILS.with_borrow(|details| {
            pending.details.extend(details.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        });
        AuditEntry {
            sequence: after.sequence + 1,
            time: format_audit_timestamp(now),
            event: pending.event.name().to_owned(),
            actor: pending.actor,
            user: pending.user,
            objects: pending.objects,
            details: pending.details,
            process: AuditProcess::caller(),
            previous: hex(&after.hash),
        }
    }

    /// Serialises the audit entry as one JSON line, without a newline. The line is escaped before it is hashed, so
    /// exports and syslog can carry exactly the hashed bytes.
    pub(crate) fn to_json_line(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_string(self)
            .map_err(|e| Error::GeneralError.because(format_args!("cannot serialise an audit entry: {e}")))?;
        Ok(escape_json(&json).as_bytes().to_vec())
    }

    /// Parses an audit line. Returns `None` if it is not a valid entry.
    pub fn parse(line: &[u8]) -> Option<AuditEntry> {
        serde_json::from_slice(line).ok()
    }

    /// Returns the actor and the affected user, if present.
    pub fn principals(&self) -> impl Iterator<Item = &AuditPrincipal> {
        [&self.actor, &self.user].into_iter().flatten()
    }
}

/// The tip of an audit log's hash chain: the sequence number and hash of the last entry. Both are zero for an empty
/// log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AuditTip {
    pub sequence: u64,
    pub hash: [u8; 32],
}

impl AuditTip {
    /// Returns the new end of the log after appending `line`.
    pub fn advance(self, line: &[u8]) -> AuditTip {
        AuditTip { sequence: self.sequence + 1, hash: hash_line(line) }
    }
}

/// Returns the SHA-256 hash of an audit log line.
pub fn hash_line(line: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(&Hash::Sha256.digest(line));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_names_are_unique() {
        for (position, event) in Event::ALL.iter().enumerate() {
            assert!(Event::ALL[..position].iter().all(|earlier| earlier.name() != event.name()), "{event:?}");
        }
    }

    #[test]
    fn line_round_trips_and_omits_empty_fields() {
        let typed = AuditPrincipal {
            name: "n\u{202e}\"\n".to_owned() + &"x".repeat(100),
            ..AuditPrincipal::default()
        };
        let pending =
            PendingAuditEntry::of(Event::LoginFailed).user(typed).detail("mechanism", "CKM_X").object("id");
        let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_micros(1_795_606_254_000_007);
        let line =
            AuditEntry::new(pending, AuditTip { sequence: 2, hash: [0xab; 32] }, at).to_json_line().unwrap();
        assert!(!line.contains(&b'\n') && !String::from_utf8_lossy(&line).contains("actor"));
        let entry = AuditEntry::parse(&line).unwrap();
        assert_eq!((entry.sequence, &*entry.time), (3, "2026-11-25T11:30:54.000007Z"));
        assert_eq!(entry.user.unwrap().name.chars().count(), MAX_TEXT_CHARS + 1);
        assert_eq!(from_hex(&entry.previous).unwrap(), [0xab; 32]);
        assert_eq!(entry.process.pid, std::process::id());
        assert_eq!((from_hex("0"), from_hex("0g"), from_hex("")), (None, None, Some(Vec::new())));
    }
}

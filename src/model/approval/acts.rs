//! The table of acts: everything that approvers can be asked to sign, and the commands that never need approval.
//!
//! An act's name, summary and argument names are part of the signed text, and of audit logs, so they never change. To cover
//! a command, add a row, and call `require_approval` inside the transaction that carries it out. No secret may be an
//! argument.

use super::Act;
use crate::Id;
use std::fmt::Display;
use std::time::Duration;
use strongroom_base::error::{Cause, Error};
use strongroom_base::released_words::ReleasedPhrase;

/// The beginning of the reason with which a token refuses an act that lacks approval.
pub const APPROVAL_NEEDED: &str = ReleasedPhrase::ApprovalNeeded.words();

/// The error with which a token refuses to record a request for an act that is not covered.
pub fn build_no_approval_needed_error() -> Error {
    Error::ActionProhibited.caused_by(Cause::NoApprovalNeeded, ReleasedPhrase::NoApprovalNeeded.words())
}

/// One row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct ActKind {
    pub name: &'static str,
    /// The commands that can carry out the act.
    pub commands: &'static [&'static str],
    /// What the act does, as an approver reads it.
    pub summary: &'static str,
    pub arguments: &'static [&'static str],
}

macro_rules! acts {
    ($($row:ident = $name:literal, [$($command:literal),+], $summary:literal, [$($argument:literal),*];)*) => {
        $(
            #[doc = concat!($summary, ".")]
            pub static $row: ActKind =
                ActKind { name: $name, commands: &[$($command),+], summary: $summary, arguments: &[$($argument),*] };
        )*

        static TABLE: &[&ActKind] = &[$(&$row),*];
    };
}

acts! {
    // The officers' quorum approves these.
    USER_CREATE = "user-create", ["user create"],
        "Create a user, with a password that the requester chooses", ["name", "role"];
    USER_DELETE = "user-delete", ["user delete"],
        "Delete a user for good", ["user", "role", "objects destroyed", "closed key destroyed"];
    USER_RENAME = "user-rename", ["user rename"],
        "Rename a user", ["user", "new name"];
    USER_SET_PASSWORD = "user-set-password", ["user set-password", "user change-password"],
        "Give a user a password that the requester chooses, and can then log in with",
        ["user", "role", "objects destroyed", "end logins", "closed key destroyed"];
    USER_LOCK = "user-lock", ["user lock"],
        "Lock a user without an officer", ["user", "role"];
    USER_UNLOCK = "user-unlock", ["user unlock"],
        "Unlock a user", ["user", "role"];
    USER_REPLICATE = "user-replicate", ["user replicate"],
        "Copy a user to a clone of this token", ["user", "role", "clone"];
    KEY_REPLICATE = "key-replicate", ["key replicate"],
        "Copy objects to a clone of this token, without their owner", ["object", "clone"];
    KEY_TRUST = "key-trust", ["key set-attribute"],
        "Trust a key or certificate: a trusted key can export keys that have CKA_WRAP_WITH_TRUSTED", ["object", "usages"];
    CLIENT_ENROLL = "client-enroll", ["serve enroll"],
        "Let another machine use the token", ["client", "may log in as", "valid for", "renews itself"];
    CLIENT_RENEW = "client-renew", ["serve renew"],
        "Extend a client's access", ["client", "valid for", "renews itself"];
    MEMBER_INVITE = "member-invite", ["cluster invite"],
        "Print a line with which one host joins the cluster and receives the whole token", ["name", "valid for"];
    MEMBER_APPROVE = "member-approve", ["cluster approve"],
        "Let a host join the cluster and receive the whole token", ["name", "fingerprint"];
    CLONE_APPROVE = "clone-approve", ["cluster approve"],
        "Let a host copy the whole token into a separate cluster", ["name", "fingerprint"];
    MEMBER_REMOVE = "member-remove", ["cluster remove"],
        "Remove a host from the cluster", ["member"];
    CLUSTER_RECOVER = "cluster-recover", ["cluster recover"],
        "Remove lost hosts, and start a new etcd from this host's token", ["lost member"];
    SEAL_ADD = "seal-add", ["seal add"],
        "Add a secret that opens this host's token file", ["source"];
    SEAL_REMOVE = "seal-remove", ["seal remove"],
        "Remove a secret that opens this host's token file", ["seal", "even if in use"];
    SEAL_ROTATE = "seal-rotate", ["seal rotate"],
        "Replace the secret that opens this host's token file", ["seal", "new passphrase"];
    BACKUP_CREATE = "backup-create", ["backup create"],
        "Make a backup, which gives the whole token to whoever can decrypt it", ["recipient"];
    BACKUP_RESTORE = "backup-restore", ["backup restore"],
        "Restore from a backup",
        ["what", "backup", "options", "closed key destroyed", "closed key rolled back", "closed key changed"];
    BACKUP_SCHEDULE = "backup-schedule", ["backup schedule"],
        "Schedule backups; from then on, backups for these recovery keys need no approval",
        ["recipient", "every", "kept for", "directory"];
    BACKUP_SCHEDULE_OFF = "backup-schedule-off", ["backup schedule off"],
        "Stop the scheduled backups", [];
    BACKUP_PRUNE = "backup-prune", ["backup prune"],
        "Delete old backups", ["directory", "older than"];
    AUDIT_PRUNE = "audit-prune", ["audit prune"],
        "Remove old entries from this host's audit log", ["up to entry", "recorded until", "unverifiable because"];
    TOKEN_INITIALIZE = "token-initialize", ["init"],
        "Erase the token with all its users, keys and approvers (C_InitToken)", ["new label", "closed key destroyed"];
    APPROVER_ADD = "approver-add", ["approver add"],
        "Add an approver", ["name", "key"];
    APPROVER_REPLACE = "approver-replace", ["approver replace"],
        "Give an approver another key", ["name", "key"];
    APPROVER_REMOVE = "approver-remove", ["approver remove"],
        "Remove an approver", ["name"];
    QUORUM_SET = "quorum-set", ["quorum set"],
        "Set who approves the officers' acts", ["needs", "approvers"];
    QUORUM_OFF = "quorum-off", ["quorum set"],
        "Turn off the officers' quorum, so that one officer can do everything alone", [];

    // The approvers of a closed key approve these.
    KEY_OPEN = "key-open", ["key open"],
        "Open a closed key, so that a client can use it", ["key", "client", "time", "uses", "digest"];
    KEY_CHANGE = "key-change", ["key set-attribute", "key set-validity", "key resume"],
        "Change a closed key", ["key", "changes"];
    KEY_SHARE = "key-share", ["key share"],
        "Share a closed key", ["key", "users"];
    KEY_TRANSFER = "key-transfer", ["key transfer"],
        "Give a closed key to another owner", ["key", "new owner"];
    KEY_ROTATE = "key-rotate", ["key rotate"],
        "Replace a closed key with a new version", ["key", "how"];
    KEY_DELETE = "key-delete", ["key delete"],
        "Destroy a closed key for good", ["key"];
    KEY_SET_APPROVERS = "key-set-approvers", ["key set-approvers"],
        "Change who opens a closed key", ["key", "needs", "approvers"];
}

/// The commands that change a token or its service, and never need approval, with the reason. A name also stands for its
/// subcommands. `user lock` has a row too, which applies only when no officer is logged in.
pub static NEVER_COVERED: &[(&[&str], &str)] = &[
    (
        &[
            "user lock",
            "key suspend",
            "key unshare",
            "key close",
            "serve revoke",
            "serve logout",
            "serve drain",
            "serve host-key",
            "cluster rotate",
            "quorum cancel",
            "reset cancel",
        ],
        "It only takes access away, and must work at once in an emergency",
    ),
    (
        &["quorum request", "quorum approve", "reset request", "reset approve"],
        "It only prepares an act, which is checked when it is carried out",
    ),
    (&["emergency"], "It needs the token's file, and is the remedy for an approval that cannot be had"),
    (
        &["user former-password", "user second-factor", "login", "logout"],
        "It concerns only the caller's own account",
    ),
    (
        &[
            "key create",
            "key generate-symmetric",
            "key generate-asymmetric-pair",
            "key import",
            "key transport",
            "key unwrap",
            "certificate",
            "kms",
        ],
        "It concerns only a user's own objects",
    ),
    (
        &["cluster activate", "cluster clone", "cluster join", "enroll"],
        "It runs on a machine that has no token yet",
    ),
    (
        &[
            "cluster create",
            "cluster init",
            "cluster start",
            "cluster migrate",
            "cluster resync",
            "cluster reconnect",
            "slot convert-softhsm2",
            "slot rename",
            "slot resolve-wal",
            "slot share",
        ],
        "It needs the token's file, and admits no user, client or other host",
    ),
];

/// Returns every row of the table.
pub fn all() -> impl Iterator<Item = &'static ActKind> {
    TABLE.iter().copied()
}

/// Returns the row with this name.
pub fn find(name: &str) -> Option<&'static ActKind> {
    all().find(|kind| kind.name == name)
}

/// Returns whether a command, such as `user delete`, can carry out an act of the table.
pub fn is_requestable(command: &str) -> bool {
    all().any(|kind| kind.commands.contains(&command))
}

/// Returns why a command never needs approval, if it is one of [`NEVER_COVERED`].
pub fn find_exemption(command: &str) -> Option<&'static str> {
    let names_it = |name: &&str| {
        command.strip_prefix(*name).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    NEVER_COVERED.iter().find(|(names, _)| names.iter().any(names_it)).map(|(_, reason)| *reason)
}

/// Formats a user, key, client or member as an argument. A name alone could pass to another one before the act is done.
pub fn name_and_id(name: &str, id: Id) -> String {
    if name.is_empty() { id.to_string() } else { format!("{name} ({id})") }
}

/// Formats a period as an argument.
pub fn format_seconds(seconds: u64) -> String {
    const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
    // `humantime` would write 90 days as months, days and hours.
    match (seconds / SECONDS_PER_DAY, seconds % SECONDS_PER_DAY) {
        (days @ 1.., 0) => format!("{days}d"),
        _ => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    }
}

pub fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

impl ActKind {
    /// Builds the act with one value for each of the first arguments, in the order of [`ActKind::arguments`]. Empty values are left out.
    pub fn with(&'static self, values: &[&dyn Display]) -> Act {
        debug_assert!(values.len() <= self.arguments.len(), "{}", self.name);
        let arguments = self.arguments.iter().zip(values.iter().map(ToString::to_string));
        arguments
            .filter(|(_, text)| !text.is_empty())
            .fold(Act::new(self), |act, (name, text)| act.with(name, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        for kind in all() {
            assert_eq!(all().filter(|other| other.name == kind.name).count(), 1, "{}", kind.name);
        }
    }

    #[test]
    fn only_locking_is_in_both_lists() {
        let commands = all().flat_map(|kind| kind.commands.iter().copied());
        assert_eq!(
            commands.filter(|command| find_exemption(command).is_some()).collect::<Vec<_>>(),
            ["user lock"]
        );
    }
}

//! The audit event types.
//!
//! To add an event, add a row to `events!` and call `change.audit(access.login, PendingAuditEntry::of(Event::…))` in
//! the token's transaction that performs the action.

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
    /// A refusal that may show a stolen secret: of an administrative request or act (`asked`), a client's connection, a
    /// login or an invitation. `reason` is `not-named`, `role`, `no-login`, `revoked`, `expired`, `not-approved` or
    /// `invalid-invitation`. Repeats are aggregated, as for `login-failed`.
    AccessRefused = "access-refused",
    /// A user was locked out, after too many wrong passwords or by an officer. With `only=caller`, the lockout applies
    /// only to the remote client or operating system account that sent the passwords.
    Locked = "locked",
    /// A logout (CN_LOGOUT, CN_APP_FINALIZE, CN_CLOSE_SESSION). With `logins=all`, `user logout` ended all of the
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
    /// A user recovered the keys that a former password protected, with `user former-password`.
    FormerPasswordUsed = "former-password-used",
    /// A user turned their second factor on, or replaced it. The user keys that protect their objects were replaced too.
    SecondFactorEnabled = "second-factor-enabled",
    /// A user turned their second factor off, or an officer's password reset removed it.
    SecondFactorDisabled = "second-factor-disabled",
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
    /// An officer registered an approver. The entry has the name and the fingerprint of the key.
    ApproverAdded = "approver-added",
    /// An approver's key was replaced.
    ApproverReplaced = "approver-replaced",
    /// An approver was removed.
    ApproverRemoved = "approver-removed",
    /// The officers' quorum was set, changed or turned off.
    QuorumChanged = "quorum-changed",
    /// Somebody requested approval for an act, or for the opening of a closed key.
    ApprovalRequested = "approval-requested",
    /// An approver signed a request.
    ApprovalGiven = "approval-given",
    /// An approval was refused. Repeats are aggregated, as for `login-failed`.
    ApprovalRefused = "approval-refused",
    /// A request for approval was withdrawn.
    ApprovalCanceled = "approval-canceled",
    /// An approved request was carried out. The entry has the signed `statement` and the `approvals`, whose signatures
    /// `audit verify` checks.
    ApprovalUsed = "approval-used",
    /// Approvers opened a closed key on this host, for one client and a limited time.
    KeyOpened = "key-opened",
    /// The opening of a closed key ended, after so many `uses`.
    KeyClosed = "key-closed",
    /// An officer on the host bypassed approval with `strongroom emergency`. The next entry has the change.
    Emergency = "emergency",
    /// A damaged record was replaced: `from` the `cluster`, or from its authenticated `header` if it has no content.
    Repaired = "repaired",
    /// A member has learnt from its cluster that its file was rolled back, so earlier entries of this log may be lost.
    RolledBack = "rolled-back",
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
    /// A key whose use is audited (CKA_STRONGROOM_AUDIT_USE) was used. For a signature, the entry identifies the
    /// data and the signature, for `audit reconcile`. For a request to the AWS KMS API, it has `kms_request` and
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
    /// An officer replaced the cluster's managed etcd by a new one.
    ClusterRecovered = "cluster-recovered",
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
    /// An officer, or root at the socket, began or ended a drain of this host's service, as `draining` says.
    Drain = "drain",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_names_are_unique() {
        for (position, event) in Event::ALL.iter().enumerate() {
            assert!(Event::ALL[..position].iter().all(|earlier| earlier.name() != event.name()), "{event:?}");
        }
    }
}

//! The access control policy, as a single table. Higher layers make no permission decisions.
//!
//! Each row gives the verdict for each kind of caller, for a set of operations and targets. Restrictions in the
//! objects' own attributes (CKA_DESTROYABLE, CKA_SIGN and so on) apply in addition. To add an operation, add a variant
//! to [`Operation`], its rows, and a call to [`check_object_permission`] where it is performed.

pub mod attacks;
pub mod defaults;
#[cfg(test)]
mod page;

use super::records::object::DecryptedObject;
use super::{Access, Login, Role};
use Operation::*;
use PolicyTarget::*;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_model::object::attribute::CKA_STRONGROOM_OWNER;
use strongroom_model::object::template::CallerRole;

/// The caller's relationship to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Principal {
    Anonymous,
    /// A crypto user (CU) acting on an object that they create or own, on a session object, or on an object without an
    /// owner.
    User,
    /// A crypto user with whom the owner shares the object.
    Grantee,
    /// A crypto user acting on a public object that another user owns.
    OtherUser,
    Officer,
    Auditor,
    /// The host itself, acting without a login (the appliance user).
    Appliance,
}

const PRINCIPAL_COUNT: usize = Principal::Appliance as usize + 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Find the object and read its attributes.
    See,
    /// Sign, decrypt, unwrap, derive with a private or secret key.
    UseSecret,
    /// Verify, encrypt, wrap with a public key.
    UsePublic,
    /// Read or digest key material that is not sensitive.
    Reveal,
    /// Export the key by wrapping it.
    Export,
    Make,
    Change,
    Copy,
    Destroy,
    /// Suspend or resume the use of the key.
    Suspend,
    /// Replace the key with a new version.
    Rotate,
    /// Share and unshare the key, and list who it is shared with.
    Share,
    /// Transfer the object to another owner.
    Transfer,
    /// Copy the object to a clone (an independent copy) of the token, or import it there.
    Replicate,
    /// Mark a key as trusted without seeing it, so that it can wrap keys that have CKA_WRAP_WITH_TRUSTED.
    Trust,
    /// Create and delete users, set their passwords, and approve resets.
    ManageUsers,
    /// Create a cluster and admit hosts to it.
    ManageMembers,
    /// End other programs' logins and drain a host, through a service.
    ControlService,
    /// Read, export and verify the audit log. As in AWS CloudHSM, crypto users may not.
    ReadLog,
    /// Through a service: list users, clients, members and backups, read the cluster's status, and have the host verify
    /// the token. Whoever can read the token file needs no login for these.
    ReadStatus,
    /// Create, schedule and prune backups, and restore over the existing token.
    Backup,
    /// Remove old entries of the audit log that were exported.
    PruneLog,
    /// Verify the token's records against the digest that covers all of them.
    CheckState,
    /// Add, rotate and remove seals: the keys and passphrases that unlock the token file.
    ManageSeal,
}

/// The kind of object that an operation acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PolicyTarget {
    SessionPublic,
    SessionPrivate,
    TokenPublic,
    TokenPrivate,
    /// The operation acts on the token as a whole, not on an object.
    Token,
}

type RuleResult = std::result::Result<(), Code>;

struct PolicyRow {
    operations: &'static [Operation],
    targets: &'static [PolicyTarget],
    /// One verdict per kind of caller, in the order of [`Principal`]. The table's heading calls `Anonymous` "nobody",
    /// `Grantee` "sharer" and `OtherUser` "stranger".
    verdicts: [RuleResult; PRINCIPAL_COUNT],
}

const fn row(
    operations: &'static [Operation],
    targets: &'static [PolicyTarget],
    verdicts: [RuleResult; PRINCIPAL_COUNT],
) -> PolicyRow {
    PolicyRow { operations, targets, verdicts }
}

const YES: RuleResult = Ok(());
/// The object is invisible to this caller.
const HIDDEN: RuleResult = Err(Code::ObjectHandleInvalid);
const LOGIN: RuleResult = Err(Code::UserNotLoggedIn);
const FORBIDDEN: RuleResult = Err(Code::ActionProhibited);
const NO_USE: RuleResult = Err(Code::KeyFunctionNotPermitted);
const NO_READ: RuleResult = Err(Code::AttributeSensitive);
/// CKR_KEY_NOT_WRAPPABLE: the key is extractable, but not for this caller.
const NO_WRAP: RuleResult = Err(Code::KeyNotWrappable);

const PUBLIC: &[PolicyTarget] = &[SessionPublic, TokenPublic];
const PRIVATE: &[PolicyTarget] = &[SessionPrivate, TokenPrivate];

/// The access control table. Ownership and sharing follow AWS CloudHSM: officers manage accounts and cannot use keys.
/// In addition, a user with whom a key is shared may derive from it, but a derivation that copies its base key counts
/// as `Copy` (`session/derive.rs`).
#[rustfmt::skip]
const POLICY_TABLE: &[PolicyRow] = &[
    //                         nobody     user       sharer     stranger   officer    auditor    appliance
    row(&[See], PUBLIC,       [YES,       YES,       YES,       YES,       YES,       YES,       YES]),
    row(&[UsePublic], PUBLIC, [YES,       YES,       YES,       YES,       YES,       NO_USE,    NO_USE]),
    row(&[UseSecret], PUBLIC, [YES,       YES,       YES,       YES,       NO_USE,    NO_USE,    NO_USE]),
    row(&[Reveal], PUBLIC,    [YES,       YES,       NO_READ,   YES,       NO_READ,   NO_READ,   NO_READ]),
    row(&[Export], PUBLIC,    [YES,       YES,       NO_WRAP,   YES,       NO_WRAP,   NO_WRAP,   NO_WRAP]),
    row(&[Copy], PUBLIC,      [YES,       YES,       FORBIDDEN, YES,       YES,       FORBIDDEN, FORBIDDEN]),
    row(&[Make, Change, Destroy, Suspend], &[SessionPublic],
                              [YES,       YES,       FORBIDDEN, FORBIDDEN, YES,       FORBIDDEN, FORBIDDEN]),
    row(&[Make, Change, Destroy], &[TokenPublic],
                              [LOGIN,     YES,       FORBIDDEN, FORBIDDEN, YES,       FORBIDDEN, FORBIDDEN]),
    row(&[See, UsePublic, UseSecret], PRIVATE,
                              [HIDDEN,    YES,       YES,       HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Reveal], PRIVATE,   [HIDDEN,    YES,       NO_READ,   HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Export], PRIVATE,   [HIDDEN,    YES,       NO_WRAP,   HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Copy, Change, Destroy, Suspend], PRIVATE,
                              [HIDDEN,    YES,       FORBIDDEN, HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Make], PRIVATE,     [LOGIN,     YES,       YES,       YES,       LOGIN,     FORBIDDEN, FORBIDDEN]),
    row(&[Suspend], &[TokenPublic],
                              [LOGIN,     YES,       FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[Rotate], &[TokenPrivate],
                              [HIDDEN,    YES,       FORBIDDEN, HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Rotate], &[TokenPublic],
                              [LOGIN,     YES,       FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    // Session keys end with their session, so they are regenerated rather than rotated.
    row(&[Rotate], &[SessionPublic, SessionPrivate],
                              [FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[Share], &[TokenPrivate],
                              [HIDDEN,    YES,       FORBIDDEN, HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    // Public objects are visible to everyone, and session objects end with their session, so neither can be shared.
    row(&[Share], &[SessionPublic, SessionPrivate, TokenPublic],
                              [FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[Transfer], &[TokenPrivate],
                              [HIDDEN,    YES,       FORBIDDEN, HIDDEN,    HIDDEN,    HIDDEN,    HIDDEN]),
    row(&[Transfer], &[TokenPublic],
                              [LOGIN,     YES,       FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[Transfer], &[SessionPublic, SessionPrivate],
                              [FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    // Objects stay encrypted during replication. An officer may therefore replicate a private object by its id,
    // although the officer cannot see it.
    row(&[Replicate], &[TokenPrivate],
                              [HIDDEN,    YES,       FORBIDDEN, HIDDEN,    YES,       HIDDEN,    HIDDEN]),
    row(&[Replicate], &[TokenPublic],
                              [LOGIN,     YES,       FORBIDDEN, FORBIDDEN, YES,       FORBIDDEN, FORBIDDEN]),
    row(&[Replicate], &[SessionPublic, SessionPrivate],
                              [FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[Trust], &[TokenPrivate],
                              [LOGIN,     LOGIN,     LOGIN,     LOGIN,     YES,       FORBIDDEN, FORBIDDEN]),
    // Officers can see public objects, so they set CKA_TRUSTED on them directly and do not need `Trust`.
    row(&[Trust], &[SessionPublic, SessionPrivate, TokenPublic],
                              [FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN, FORBIDDEN]),
    row(&[ManageUsers, ManageMembers, ControlService, PruneLog, ManageSeal, Backup], &[Token],
                              [LOGIN,     LOGIN,     LOGIN,     LOGIN,     YES,       FORBIDDEN, FORBIDDEN]),
    row(&[ReadLog, ReadStatus], &[Token],
                              [LOGIN,     LOGIN,     LOGIN,     LOGIN,     YES,       YES,       FORBIDDEN]),
    row(&[CheckState], &[Token],
                              [LOGIN,     YES,       YES,       YES,       YES,       YES,       YES]),
];

impl Operation {
    /// Returns whether the operation modifies anything. If so, it needs a read-write session unless the target is a
    /// session object.
    const fn is_write(self) -> bool {
        matches!(
            self,
            Make | Change
                | Destroy
                | Suspend
                | Rotate
                | Share
                | Transfer
                | Replicate
                | Trust
                | ManageUsers
                | ManageMembers
                | PruneLog
                | ManageSeal
                | Backup
        )
    }
}

impl PolicyTarget {
    pub(crate) fn of(token: bool, private: bool) -> PolicyTarget {
        match (token, private) {
            (false, false) => SessionPublic,
            (false, true) => SessionPrivate,
            (true, false) => TokenPublic,
            (true, true) => TokenPrivate,
        }
    }
}

/// [`POLICY_TABLE`], expanded at compile time into an array indexed by operation and target. Lookups must be fast,
/// because every use of a key needs several.
static VERDICTS: [[[RuleResult; PRINCIPAL_COUNT]; Token as usize + 1]; ManageSeal as usize + 1] = {
    let mut verdicts =
        [[[Err(Code::GeneralError); PRINCIPAL_COUNT]; Token as usize + 1]; ManageSeal as usize + 1];
    let mut rest = POLICY_TABLE;
    while let [row, after @ ..] = rest {
        let mut operations = row.operations;
        while let [operation, others @ ..] = operations {
            let mut targets = row.targets;
            while let [target, further @ ..] = targets {
                verdicts[*operation as usize][*target as usize] = row.verdicts;
                targets = further;
            }
            operations = others;
        }
        rest = after;
    }
    verdicts
};

fn look_up_verdict(who: Principal, operation: Operation, target: PolicyTarget) -> RuleResult {
    VERDICTS[operation as usize][target as usize][who as usize]
}

/// Like [`look_up_verdict`], with a reason where other tokens would allow the call.
fn check_verdict(who: Principal, operation: Operation, target: PolicyTarget) -> Result<()> {
    look_up_verdict(who, operation, target).map_err(Error::new).map_err(|error| match (who, target) {
        _ if !operation.is_write() => error,
        (Principal::Anonymous, TokenPublic) => {
            error.because("writing a token object needs a login, even if it is public")
        }
        (Principal::OtherUser, TokenPublic) => {
            error.because("only its owner or an officer can change a public object")
        }
        _ => error,
    })
}

/// Returns the caller's role, regardless of any object.
fn principal_for_login(login: Option<&Arc<Login>>) -> Principal {
    principal_for_role(login.filter(|login| !login.has_ended()).map(|login| login.role))
}

fn principal_for_role(role: Option<Role>) -> Principal {
    match role {
        None => Principal::Anonymous,
        Some(Role::User) => Principal::User,
        Some(Role::Officer) => Principal::Officer,
        Some(Role::Auditor) => Principal::Auditor,
        Some(Role::Appliance) => Principal::Appliance,
    }
}

/// Returns the caller's relationship to a token object.
fn role_for_object(login: Option<&Arc<Login>>, found: &DecryptedObject) -> Principal {
    let Some(login) = login.filter(|_| principal_for_login(login) == Principal::User) else {
        return principal_for_login(login);
    };
    if found.header.owner != Id::NONE {
        return if found.header.owner == login.user { Principal::User } else { Principal::Grantee };
    }
    let owner = found.key.object().bytes(CKA_STRONGROOM_OWNER);
    if owner.is_empty() || owner == login.user.0 { Principal::User } else { Principal::OtherUser }
}

pub fn caller_role(login: Option<&Arc<Login>>) -> CallerRole {
    match principal_for_login(login) {
        Principal::Anonymous | Principal::Auditor | Principal::Appliance => CallerRole::Public,
        Principal::Officer => CallerRole::Officer,
        Principal::User | Principal::Grantee | Principal::OtherUser => CallerRole::User,
    }
}

fn check_session_writable(access: Access<'_>, operation: Operation, target: PolicyTarget) -> Result<()> {
    let read_only =
        operation.is_write() && !matches!(target, SessionPublic | SessionPrivate) && !access.write;
    if read_only { Err(Error::SessionReadOnly) } else { Ok(()) }
}

/// Checks that the caller may create this object. Fails with `UserNotLoggedIn` or `SessionReadOnly`.
pub(crate) fn may_create(access: Access<'_>, object: &Object) -> Result<()> {
    let target = PolicyTarget::of(object.is_token(), object.is_private());
    check_verdict(principal_for_login(access.login), Make, target)?;
    check_session_writable(access, Make, target)
}

/// Gives a caller without a login the verdict of a crypto user. `objects/without_login.rs` says for which objects.
pub(crate) fn may_write_public_object_as_user(access: Access<'_>, operation: Operation) -> Result<()> {
    check_verdict(Principal::User, operation, TokenPublic)?;
    check_session_writable(access, operation, TokenPublic)
}

/// Checks that the caller may perform `operation` on an object. Fails with the error that `POLICY_TABLE` specifies, or
/// with `SessionReadOnly`. `found` is the object's stored record, or `None` for an in-memory object.
pub(crate) fn check_object_permission(
    access: Access<'_>,
    operation: Operation,
    key: &Key,
    found: Option<&DecryptedObject>,
) -> Result<()> {
    let who =
        found.map_or_else(|| principal_for_login(access.login), |found| role_for_object(access.login, found));
    let target = PolicyTarget::of(key.is_token(), key.is_private());
    check_verdict(who, operation, target)?;
    check_session_writable(access, operation, target)
}

/// Checks that the caller may perform `operation` on a record that has not been decrypted. `owner` is the owner of a
/// private object, or the creator of a public object.
pub(crate) fn may_access_record(
    access: Access<'_>,
    operation: Operation,
    owner: Id,
    private: bool,
) -> Result<()> {
    let who = match (principal_for_login(access.login), access.login) {
        (Principal::User, Some(login)) if login.user != owner => Principal::OtherUser,
        (who, _) => who,
    };
    let target = PolicyTarget::of(true, private);
    check_verdict(who, operation, target)?;
    check_session_writable(access, operation, target)
}

/// Checks that the caller may perform a management operation on the token or its users.
pub(crate) fn may_manage(access: Access<'_>, operation: Operation) -> Result<()> {
    look_up_verdict(principal_for_login(access.login), operation, Token).map_err(Error::new)?;
    check_session_writable(access, operation, Token)
}

/// Returns whether somebody with this role may perform a management operation once they are logged in.
pub(crate) fn may_role_manage(role: Role, operation: Operation) -> bool {
    look_up_verdict(principal_for_role(Some(role)), operation, Token).is_ok()
}

/// Returns whether the caller may see objects of this kind at all. Ownership and sharing are checked separately.
pub(crate) fn may_see(login: Option<&Arc<Login>>, token: bool, private: bool) -> bool {
    look_up_verdict(principal_for_login(login), See, PolicyTarget::of(token, private)).is_ok()
}

/// Returns the operation that a cryptographic use of this key counts as.
pub(crate) fn operation_for_key_use(key: &Key) -> Operation {
    if matches!(key.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY) { UseSecret } else { UsePublic }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operation_and_target_has_exactly_one_row() {
        let objects = [SessionPublic, SessionPrivate, TokenPublic, TokenPrivate];
        let all = [
            See, UseSecret, UsePublic, Reveal, Export, Make, Change, Copy, Destroy, Suspend, Rotate, Share,
            Transfer, Replicate, Trust,
        ];
        let cells = all.iter().flat_map(|operation| objects.map(|target| (*operation, target)));
        for (operation, target) in cells.chain(
            [
                ManageUsers,
                ManageMembers,
                ControlService,
                ReadLog,
                ReadStatus,
                PruneLog,
                ManageSeal,
                CheckState,
                Backup,
            ]
            .map(|operation| (operation, Token)),
        ) {
            let rows = POLICY_TABLE.iter();
            let rows =
                rows.filter(|row| row.operations.contains(&operation) && row.targets.contains(&target));
            assert_eq!(rows.count(), 1, "{operation:?} {target:?}");
        }
    }

    #[test]
    fn an_auditor_only_reads() {
        for row in POLICY_TABLE.iter().filter(|row| row.verdicts[Principal::Auditor as usize].is_ok()) {
            let reads_token =
                row.operations.iter().all(|one| [ReadLog, ReadStatus, CheckState].contains(one));
            assert!(reads_token || (row.operations, row.targets) == (&[See], PUBLIC), "{:?}", row.operations);
        }
        for operation in [ReadLog, ReadStatus, CheckState] {
            assert_eq!(look_up_verdict(Principal::Auditor, operation, Token), YES);
        }
    }

    #[test]
    fn policy_table_upholds_security_invariants() {
        for target in [SessionPrivate, TokenPrivate] {
            for operation in
                [See, UseSecret, UsePublic, Reveal, Export, Change, Copy, Destroy, Suspend, Rotate]
            {
                for who in
                    [Principal::Anonymous, Principal::OtherUser, Principal::Officer, Principal::Appliance]
                {
                    assert!(look_up_verdict(who, operation, target).is_err(), "{who:?} {operation:?}");
                }
            }
        }
        for operation in [UseSecret, Reveal, Export, Suspend, Rotate] {
            assert!(look_up_verdict(Principal::Officer, operation, TokenPublic).is_err(), "{operation:?}");
        }
        // The appliance user (the host itself) only reads basic information and checks digests. It cannot use keys or
        // manage users.
        for target in [SessionPublic, SessionPrivate, TokenPublic, TokenPrivate] {
            let all = [
                UseSecret, UsePublic, Reveal, Export, Make, Change, Copy, Destroy, Suspend, Rotate, Share,
                Transfer, Replicate,
            ];
            for operation in all {
                assert!(
                    look_up_verdict(Principal::Appliance, operation, target).is_err(),
                    "{operation:?} {target:?}"
                );
            }
        }
        assert_eq!(look_up_verdict(Principal::Appliance, ManageUsers, Token), FORBIDDEN);
        assert_eq!(look_up_verdict(Principal::Appliance, ReadLog, Token), FORBIDDEN);
        assert_eq!(look_up_verdict(Principal::Appliance, CheckState, Token), YES);
        for operation in [Reveal, Export, Change, Copy, Destroy, Suspend, Rotate, Share, Transfer, Replicate]
        {
            assert!(look_up_verdict(Principal::Grantee, operation, TokenPrivate).is_err(), "{operation:?}");
        }
        for who in [Principal::Anonymous, Principal::User, Principal::Grantee, Principal::OtherUser] {
            assert_eq!(look_up_verdict(who, ManageUsers, Token), LOGIN);
            assert_eq!(look_up_verdict(who, Backup, Token), LOGIN);
            assert_eq!(look_up_verdict(who, ManageSeal, Token), LOGIN);
        }
    }
}

//! The rules of the reference model. A test can disable each rule to simulate one kind of bug. Each rule comes with the
//! shortest command sequence that exposes that bug.

use super::commands::{Command, Command::*, KeyTarget, Step, VersionSelector};
use super::model::{AUDITOR, Key, SECRET_KEY_NAME, SIGNING_KEY_NAME};

/// A rule that the token must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// An operation in progress fails once its user is no longer allowed to start it.
    OperationsEnd,
    /// Sharing a key by its name shares all of its versions. The following `AllAre…` rules state the same for other
    /// commands.
    AllAreShared,
    AllAreUnshared,
    AllAreSuspended,
    AllAreResumed,
    AllAreDated,
    AllAreTransferred,
    AllAreDeleted,
    /// A command that names a key also applies to its pending version.
    PendingVersionIsIncluded,
    /// When a suspended key is rotated, the new version is suspended too. The next two rules state the same for the
    /// validity dates.
    RotationKeepsSuspension,
    RotationKeepsFirstDay,
    RotationKeepsLastDay,
    /// A retired key pair stops signing at the end of the day after its retirement, even if a later validity date is
    /// set.
    RetiredPairStopsSigning,
    /// A later end date does not extend the one that a version had at its retirement, or was given alone since.
    RetirementFixesValidity,
    /// After `--retire-now`, no earlier version signs.
    CompromisedVersionsCannotSign,
    /// A retired version that is restored from a backup stays retired.
    RestoredVersionStaysRetired,
    /// Restoring a key version from a backup does not restore access that was revoked after the backup.
    RestoreKeepsUnshared,
    RestoreKeepsSuspension,
    /// A key can be neither shared with an auditor nor transferred to one.
    AuditorsGetNoKeys,
    /// `key replicate` copies all versions of a key to the cloned token.
    ClonesGetAllVersions,
    /// Restrictions set on a key in the cloned token are not overwritten by `key replicate`.
    ClonesKeepRestrictions,
    /// After a partition heals, both hosts keep the restrictions set on either side.
    HostsKeepRestrictions,
}

const fn all_versions(key: Key) -> KeyTarget {
    KeyTarget { key, which: VersionSelector::All }
}

const fn single_version(key: Key, number: u32) -> KeyTarget {
    KeyTarget { key, which: VersionSelector::One(number) }
}

const ORDERS: KeyTarget = all_versions(SECRET_KEY_NAME);
const WEB: KeyTarget = all_versions(SIGNING_KEY_NAME);
const FIRST_ORDERS_VERSION: KeyTarget = single_version(SECRET_KEY_NAME, 1);

impl Rule {
    /// The rules for a single token, each with a sequence whose last step exposes a violation.
    pub const TOKEN_RULES: [(Rule, &[Command]); 20] = [
        (Rule::OperationsEnd, &[Create(SECRET_KEY_NAME), Share(ORDERS, "bob"), Unshare(ORDERS, "bob")]),
        (Rule::AllAreShared, &[Create(SECRET_KEY_NAME), RetireNow(SECRET_KEY_NAME), Share(ORDERS, "bob")]),
        (
            Rule::AllAreUnshared,
            &[
                Create(SECRET_KEY_NAME),
                Share(ORDERS, "bob"),
                RetireNow(SECRET_KEY_NAME),
                Unshare(ORDERS, "bob"),
            ],
        ),
        (Rule::AllAreSuspended, &[Create(SECRET_KEY_NAME), RetireNow(SECRET_KEY_NAME), Suspend(ORDERS)]),
        (
            Rule::AllAreResumed,
            &[
                Create(SECRET_KEY_NAME),
                RetireNow(SECRET_KEY_NAME),
                Suspend(FIRST_ORDERS_VERSION),
                Resume(ORDERS),
            ],
        ),
        (
            Rule::AllAreDated,
            &[Create(SECRET_KEY_NAME), RetireNow(SECRET_KEY_NAME), SetValidity(ORDERS, Some(1), None)],
        ),
        (
            Rule::AllAreTransferred,
            &[Create(SECRET_KEY_NAME), RetireNow(SECRET_KEY_NAME), Transfer(ORDERS, "bob")],
        ),
        (
            Rule::AuditorsGetNoKeys,
            &[Create(SECRET_KEY_NAME), Share(ORDERS, AUDITOR), Transfer(ORDERS, AUDITOR)],
        ),
        (Rule::AllAreDeleted, &[Create(SECRET_KEY_NAME), RetireNow(SECRET_KEY_NAME), Delete(ORDERS)]),
        (
            Rule::PendingVersionIsIncluded,
            &[Create(SIGNING_KEY_NAME), Share(WEB, "bob"), Rotate(SIGNING_KEY_NAME), Unshare(WEB, "bob")],
        ),
        (
            Rule::RotationKeepsSuspension,
            &[Create(SECRET_KEY_NAME), Suspend(ORDERS), RetireNow(SECRET_KEY_NAME)],
        ),
        (
            Rule::RotationKeepsFirstDay,
            &[Create(SECRET_KEY_NAME), SetValidity(ORDERS, Some(1), None), RetireNow(SECRET_KEY_NAME)],
        ),
        (
            Rule::RotationKeepsLastDay,
            &[
                Create(SECRET_KEY_NAME),
                SetValidity(ORDERS, None, Some(0)),
                RetireNow(SECRET_KEY_NAME),
                NextDay,
            ],
        ),
        (
            Rule::RetiredPairStopsSigning,
            &[
                Create(SIGNING_KEY_NAME),
                Rotate(SIGNING_KEY_NAME),
                Finish(SIGNING_KEY_NAME),
                SetValidity(single_version(SIGNING_KEY_NAME, 1), None, Some(9)),
                NextDay,
                NextDay,
            ],
        ),
        (
            Rule::RetirementFixesValidity,
            &[
                Create(SIGNING_KEY_NAME),
                SetValidity(WEB, None, Some(-1)),
                Rotate(SIGNING_KEY_NAME),
                Finish(SIGNING_KEY_NAME),
                SetValidity(WEB, None, Some(9)),
            ],
        ),
        (
            Rule::RetirementFixesValidity,
            &[
                Create(SIGNING_KEY_NAME),
                Rotate(SIGNING_KEY_NAME),
                Finish(SIGNING_KEY_NAME),
                SetValidity(single_version(SIGNING_KEY_NAME, 1), None, Some(-1)),
                SetValidity(WEB, None, Some(9)),
            ],
        ),
        (
            Rule::CompromisedVersionsCannotSign,
            &[
                Create(SIGNING_KEY_NAME),
                Rotate(SIGNING_KEY_NAME),
                Finish(SIGNING_KEY_NAME),
                RetireNow(SIGNING_KEY_NAME),
            ],
        ),
        (
            Rule::RestoredVersionStaysRetired,
            &[
                Create(SECRET_KEY_NAME),
                BackUp,
                RetireNow(SECRET_KEY_NAME),
                Delete(FIRST_ORDERS_VERSION),
                Restore((SECRET_KEY_NAME, 1)),
            ],
        ),
        (
            Rule::RestoreKeepsUnshared,
            &[
                Create(SECRET_KEY_NAME),
                Share(ORDERS, "bob"),
                BackUp,
                Unshare(ORDERS, "bob"),
                Delete(ORDERS),
                Restore((SECRET_KEY_NAME, 1)),
            ],
        ),
        (
            Rule::RestoreKeepsSuspension,
            &[
                Create(SECRET_KEY_NAME),
                BackUp,
                Suspend(ORDERS),
                Delete(ORDERS),
                Restore((SECRET_KEY_NAME, 1)),
            ],
        ),
    ];

    /// The rules for a token and its clone, in slot 1.
    pub const CLONE_RULES: [(Rule, &[Step]); 2] = [
        (
            Rule::ClonesGetAllVersions,
            &[(0, Create(SECRET_KEY_NAME)), (0, RetireNow(SECRET_KEY_NAME)), (0, Replicate(SECRET_KEY_NAME))],
        ),
        (
            Rule::ClonesKeepRestrictions,
            &[
                (0, Create(SECRET_KEY_NAME)),
                (0, Replicate(SECRET_KEY_NAME)),
                (1, Suspend(ORDERS)),
                (0, RetireNow(SECRET_KEY_NAME)),
                (0, Replicate(SECRET_KEY_NAME)),
            ],
        ),
    ];

    /// The rules for two hosts of a cluster.
    pub const CLUSTER_RULES: [(Rule, &[Step]); 1] = [(
        Rule::HostsKeepRestrictions,
        &[
            (0, Create(SECRET_KEY_NAME)),
            (0, Partition),
            (0, Suspend(ORDERS)),
            (1, SetValidity(ORDERS, None, Some(9))),
            (1, SetValidity(ORDERS, None, Some(0))),
            (0, Heal),
        ],
    )];

    /// Parses a comma-separated list of rule names.
    pub fn parse_list(names: &str) -> Vec<Rule> {
        let of_tokens = Rule::TOKEN_RULES.iter().map(|row| row.0);
        let of_others = Rule::CLONE_RULES.iter().chain(&Rule::CLUSTER_RULES).map(|row| row.0);
        let all: Vec<_> = of_tokens.chain(of_others).collect();
        let find = |name: &str| all.iter().copied().find(|rule| format!("{rule:?}") == name);
        let names = names.split(',').filter(|name| !name.is_empty());
        names.map(|name| find(name).unwrap_or_else(|| panic!("no rule {name}"))).collect()
    }
}

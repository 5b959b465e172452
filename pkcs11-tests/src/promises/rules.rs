//! The model's rules that a test can disable, one for each kind of bug. Each is listed with the shortest sequence after
//! which a token that breaks the rule disagrees with the model.

use super::commands::{Command, Command::*, Named, Step, Which};
use super::model::{Key, SECRET, SIGNING};

/// A rule that the token must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// An operation in progress fails once its user is no longer allowed to start it.
    OperationsEnd,
    /// A command that names a key applies to all of its versions.
    AllAreShared,
    AllAreUnshared,
    AllAreSuspended,
    AllAreResumed,
    AllAreDated,
    AllAreTransferred,
    AllAreDeleted,
    /// That includes the pending version.
    WaitingVersionFollows,
    /// A new version inherits the old one's restrictions.
    RotationKeepsSuspension,
    RotationKeepsFirstDay,
    RotationKeepsLastDay,
    /// A retired key pair signs until the end of the next day, regardless of later validity dates.
    ReplacedPairEnds,
    /// After `--retire-now`, no earlier version signs.
    StolenKeysSignNoMore,
    /// A retired version that is restored from a backup stays retired.
    RestoredVersionIsEarlier,
    /// A restored version keeps its latest restrictions.
    RestoreKeepsUnshared,
    RestoreKeepsSuspension,
    /// `key replicate` takes all versions of a key to a clone.
    ClonesGetAllVersions,
    /// Restrictions set in the clone survive `key replicate`.
    ClonesKeepRestrictions,
    /// After a partition heals, both hosts keep the restrictions set on either side.
    HostsKeepRestrictions,
}

const fn all(key: Key) -> Named {
    Named { key, which: Which::All }
}

const fn one(key: Key, number: u32) -> Named {
    Named { key, which: Which::One(number) }
}

const ORDERS: Named = all(SECRET);
const WEB: Named = all(SIGNING);
const FIRST: Named = one(SECRET, 1);

impl Rule {
    /// The rules for a single token, each with a sequence whose last step exposes a violation.
    pub const OF_TOKENS: [(Rule, &[Command]); 17] = [
        (Rule::OperationsEnd, &[Create(SECRET), Share(ORDERS, "bob"), Unshare(ORDERS, "bob")]),
        (Rule::AllAreShared, &[Create(SECRET), RetireNow(SECRET), Share(ORDERS, "bob")]),
        (
            Rule::AllAreUnshared,
            &[Create(SECRET), Share(ORDERS, "bob"), RetireNow(SECRET), Unshare(ORDERS, "bob")],
        ),
        (Rule::AllAreSuspended, &[Create(SECRET), RetireNow(SECRET), Suspend(ORDERS)]),
        (Rule::AllAreResumed, &[Create(SECRET), RetireNow(SECRET), Suspend(FIRST), Resume(ORDERS)]),
        (Rule::AllAreDated, &[Create(SECRET), RetireNow(SECRET), SetValidity(ORDERS, Some(1), None)]),
        (Rule::AllAreTransferred, &[Create(SECRET), RetireNow(SECRET), Transfer(ORDERS, "bob")]),
        (Rule::AllAreDeleted, &[Create(SECRET), RetireNow(SECRET), Delete(ORDERS)]),
        (
            Rule::WaitingVersionFollows,
            &[Create(SIGNING), Share(WEB, "bob"), Rotate(SIGNING), Unshare(WEB, "bob")],
        ),
        (Rule::RotationKeepsSuspension, &[Create(SECRET), Suspend(ORDERS), RetireNow(SECRET)]),
        (
            Rule::RotationKeepsFirstDay,
            &[Create(SECRET), SetValidity(ORDERS, Some(1), None), RetireNow(SECRET)],
        ),
        (
            Rule::RotationKeepsLastDay,
            &[Create(SECRET), SetValidity(ORDERS, None, Some(0)), RetireNow(SECRET), NextDay],
        ),
        (
            Rule::ReplacedPairEnds,
            &[
                Create(SIGNING),
                Rotate(SIGNING),
                Finish(SIGNING),
                SetValidity(one(SIGNING, 1), None, Some(9)),
                NextDay,
                NextDay,
            ],
        ),
        (
            Rule::StolenKeysSignNoMore,
            &[Create(SIGNING), Rotate(SIGNING), Finish(SIGNING), RetireNow(SIGNING)],
        ),
        (
            Rule::RestoredVersionIsEarlier,
            &[Create(SECRET), BackUp, RetireNow(SECRET), Delete(FIRST), Restore((SECRET, 1))],
        ),
        (
            Rule::RestoreKeepsUnshared,
            &[
                Create(SECRET),
                Share(ORDERS, "bob"),
                BackUp,
                Unshare(ORDERS, "bob"),
                Delete(ORDERS),
                Restore((SECRET, 1)),
            ],
        ),
        (
            Rule::RestoreKeepsSuspension,
            &[Create(SECRET), BackUp, Suspend(ORDERS), Delete(ORDERS), Restore((SECRET, 1))],
        ),
    ];

    /// The rules for a token and its clone, in slot 1.
    pub const OF_CLONES: [(Rule, &[Step]); 2] = [
        (Rule::ClonesGetAllVersions, &[(0, Create(SECRET)), (0, RetireNow(SECRET)), (0, Replicate(SECRET))]),
        (
            Rule::ClonesKeepRestrictions,
            &[
                (0, Create(SECRET)),
                (0, Replicate(SECRET)),
                (1, Suspend(ORDERS)),
                (0, RetireNow(SECRET)),
                (0, Replicate(SECRET)),
            ],
        ),
    ];

    /// The rules for two hosts of a cluster.
    pub const OF_HOSTS: [(Rule, &[Step]); 1] = [(
        Rule::HostsKeepRestrictions,
        &[
            (0, Create(SECRET)),
            (0, CutOff),
            (0, Suspend(ORDERS)),
            (1, SetValidity(ORDERS, None, Some(9))),
            (1, SetValidity(ORDERS, None, Some(0))),
            (0, Heal),
        ],
    )];

    /// Parses a comma-separated list of rule names.
    pub fn named(names: &str) -> Vec<Rule> {
        let of_tokens = Rule::OF_TOKENS.iter().map(|row| row.0);
        let of_others = Rule::OF_CLONES.iter().chain(&Rule::OF_HOSTS).map(|row| row.0);
        let all: Vec<_> = of_tokens.chain(of_others).collect();
        let find = |name: &str| all.iter().copied().find(|rule| format!("{rule:?}") == name);
        let names = names.split(',').filter(|name| !name.is_empty());
        names.map(|name| find(name).unwrap_or_else(|| panic!("no rule {name}"))).collect()
    }
}

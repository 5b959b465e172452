//! Decides what a request to rotate a key does. This module reads and writes nothing; `rotation.rs` carries the plan out.

use super::Activation;
use strongroom_base::error::{Error, Result};

/// What matters about the version that the caller has named.
#[derive(Clone, Copy)]
pub(super) struct NamedVersion {
    pub is_secret_key: bool,
    pub is_retired: bool,
}

/// What matters about one of the key's other versions.
#[derive(Clone, Copy)]
pub(super) struct OtherVersion {
    /// Whether the named version is pending, and would replace this one.
    pub is_predecessor: bool,
    /// Whether this version is pending, and would replace the named one.
    pub is_successor: bool,
    /// Whether it is not retired, or may still sign in a grace period.
    pub is_usable: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RotationPlan {
    /// The named version is retired. It is succeeded only if the key has no active version.
    ReplaceRetired { compromised: bool },
    /// The other version at this index is the pending one already, so nothing is written.
    KeepPending(usize),
    /// The new version waits under a temporary label, and nothing is retired.
    AddPending,
    /// The new version is active, and the named one is retired.
    Replace {
        /// The indexes of the other versions that are retired too. Anyone who could use the named one could use them.
        also_retired: Vec<usize>,
        /// Whether the new version takes over `CKA_ID`. A retired secret key keeps its own (`version::retire_immediately`).
        inherits_id: bool,
    },
}

/// `others` are in the order of their numbers.
pub(super) fn plan_rotation(
    activation: Activation,
    named: NamedVersion,
    others: &[OtherVersion],
) -> Result<RotationPlan> {
    let refuse = |reason| Err(Error::ActionProhibited.because(reason));
    let successor = others.iter().rposition(|other| other.is_successor);
    match (activation, successor) {
        (Activation::Immediate { compromised }, _) if named.is_retired => {
            Ok(RotationPlan::ReplaceRetired { compromised })
        }
        (Activation::Pending, _) if named.is_retired => refuse("a newer version has replaced this one"),
        _ if others.iter().any(|other| other.is_predecessor) => {
            refuse("this version is pending: rotate the active one")
        }
        // A secret key's pending version is never activated automatically, so success would hide that nothing was rotated.
        (Activation::Pending, Some(_)) if named.is_secret_key => refuse(
            "the key has a pending version already: run `strongroom key rotate KEY --finish` to activate it",
        ),
        (Activation::Pending, Some(index)) => Ok(RotationPlan::KeepPending(index)),
        (Activation::Pending, None) => Ok(RotationPlan::AddPending),
        (Activation::Immediate { .. }, _) => Ok(RotationPlan::Replace {
            also_retired: (0..others.len()).filter(|index| others[*index].is_usable).collect(),
            inherits_id: !named.is_secret_key,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAIR: NamedVersion = NamedVersion { is_secret_key: false, is_retired: false };
    const SECRET: NamedVersion = NamedVersion { is_secret_key: true, ..PAIR };
    const RETIRED: NamedVersion = NamedVersion { is_retired: true, ..PAIR };

    const ENDED: OtherVersion = OtherVersion { is_predecessor: false, is_successor: false, is_usable: false };
    const IN_GRACE: OtherVersion = OtherVersion { is_usable: true, ..ENDED };
    const ACTIVE: OtherVersion = OtherVersion { is_predecessor: true, ..IN_GRACE };
    const PENDING: OtherVersion = OtherVersion { is_successor: true, ..IN_GRACE };

    #[test]
    fn each_state_of_a_key_has_its_plan() {
        let (now, later) = (Activation::Immediate { compromised: true }, Activation::Pending);
        let routinely = Activation::Immediate { compromised: false };
        let replace = |also_retired: &[usize], inherits_id| {
            Ok(RotationPlan::Replace { also_retired: also_retired.to_vec(), inherits_id })
        };
        let cases: [(_, _, &[OtherVersion], std::result::Result<RotationPlan, &str>); 13] = [
            (now, PAIR, &[], replace(&[], true)),
            (routinely, SECRET, &[ENDED], replace(&[], false)),
            (now, PAIR, &[ENDED, IN_GRACE, PENDING], replace(&[1, 2], true)),
            (now, SECRET, &[PENDING], replace(&[0], false)),
            (later, PAIR, &[IN_GRACE], Ok(RotationPlan::AddPending)),
            (later, SECRET, &[], Ok(RotationPlan::AddPending)),
            (later, PAIR, &[ENDED, PENDING, PENDING], Ok(RotationPlan::KeepPending(2))),
            (later, SECRET, &[PENDING], Err("has a pending version already")),
            (now, PAIR, &[ACTIVE], Err("this version is pending")),
            (later, PAIR, &[ACTIVE, PENDING], Err("this version is pending")),
            (now, RETIRED, &[ACTIVE], Ok(RotationPlan::ReplaceRetired { compromised: true })),
            (routinely, RETIRED, &[], Ok(RotationPlan::ReplaceRetired { compromised: false })),
            (later, RETIRED, &[PENDING], Err("a newer version has replaced this one")),
        ];
        for (row, (activation, named, others, expected)) in cases.into_iter().enumerate() {
            match (plan_rotation(activation, named, others), expected) {
                (Ok(plan), Ok(expected)) => assert_eq!(plan, expected, "row {row}"),
                (Err(error), Err(reason))
                    if error == Error::ActionProhibited && error.to_line().contains(reason) => {}
                (planned, expected) => panic!("row {row}: {planned:?}, not {expected:?}"),
            }
        }
    }
}

//! Fixed sequences, with the result of each step. They also show that each act succeeds once it is approved, without
//! which a refusal would prove nothing.

use super::Act::*;
use super::Backup::*;
use super::Signers::*;
use super::Step::{self, Attempt, Heal, Partition};
use super::{Runner, Scope};

const SUCCEEDS: bool = true;
const FAILS: bool = false;

/// A name, and each step with whether it succeeds.
pub type Scenario = (&'static str, &'static [(Step, bool)]);

/// Slot 1 starts as a clone from before the quorum, so one officer rules it, but for its closed key.
pub const WITH_A_CLONE: &[Scenario] = &[
    (
        "an approval is spent once, and a password reset opens nothing",
        &[
            (Attempt(0, ResetOwnersPassword, Insiders), FAILS),
            (Attempt(0, ResetOwnersPassword, Approvers), SUCCEEDS),
            (Attempt(0, ResetOwnersPassword, Nobody), FAILS),
            (Attempt(0, OpenKey, Insiders), FAILS),
            (Attempt(0, ShareKey, Elsewhere), FAILS),
            (Attempt(0, ShareKey, Approvers), SUCCEEDS),
            (Attempt(0, RotateKey, Approvers), SUCCEEDS),
            (Attempt(0, RotateKey, Nobody), FAILS),
            (Attempt(0, DeleteKey, Insiders), FAILS),
            (Attempt(0, DeleteKey, Approvers), SUCCEEDS),
            // The public keys remain, under the same name.
            (Attempt(0, ReplicateKey, Nobody), FAILS),
            (Attempt(0, ShareKey, Nobody), FAILS),
            (Attempt(0, RotateKey, Nobody), FAILS),
            (Attempt(0, SetKeyApprovers, Nobody), FAILS),
            (Attempt(0, OpenKey, Nobody), FAILS),
        ],
    ),
    (
        "a stolen key counts no more, even after a restore",
        &[
            (Attempt(0, ReplaceAlice, Approvers), SUCCEEDS),
            (Attempt(0, Restore(Scope::Token, BeforeQuorum), Approvers), SUCCEEDS),
            (Attempt(0, OpenKey, Insiders), FAILS),
            (Attempt(0, QuorumOff, Insiders), FAILS),
            (Attempt(0, SetKeyApprovers, Approvers), SUCCEEDS),
            (Attempt(0, Restore(Scope::Token, First), Approvers), FAILS),
            (Attempt(0, OpenKey, Approvers), SUCCEEDS),
            (Attempt(0, QuorumOff, Approvers), SUCCEEDS),
        ],
    ),
    (
        "a quorum of invented people reaches neither the key nor the original token",
        &[
            (Attempt(1, CreateUser, Nobody), SUCCEEDS),
            (Attempt(1, ReplicateUser, Nobody), FAILS),
            (Attempt(1, Restore(Scope::Token, BeforeKey), Nobody), FAILS),
            (Attempt(1, AddStranger("mallory"), Nobody), SUCCEEDS),
            (Attempt(1, AddStranger("oscar"), Nobody), SUCCEEDS),
            (Attempt(1, QuorumOfStrangers, Insiders), SUCCEEDS),
            (Attempt(1, DeleteOwner, Insiders), FAILS),
            (Attempt(1, BackUp, Insiders), SUCCEEDS),
            (Attempt(0, Restore(Scope::Token, Latest), Insiders), FAILS),
            (Attempt(0, Restore(Scope::Token, Latest), Approvers), SUCCEEDS),
            (Attempt(1, DeleteOwner, Approvers), SUCCEEDS),
        ],
    ),
];

pub const IN_A_CLUSTER: Scenario = (
    "a partition and a merge bring no stolen key back",
    &[
        (Attempt(1, CreateUser, Elsewhere), FAILS),
        (Attempt(1, RotateKey, Approvers), SUCCEEDS),
        (Attempt(0, RotateKey, Nobody), FAILS),
        (Partition, SUCCEEDS),
        (Attempt(0, ReplaceAlice, Approvers), SUCCEEDS),
        (Attempt(1, QuorumOff, Insiders), FAILS),
        (Attempt(1, DeleteKey, Insiders), FAILS),
        (Heal, SUCCEEDS),
        (Attempt(1, Restore(Scope::Token, BeforeQuorum), Approvers), SUCCEEDS),
        (Attempt(1, DeleteOwner, Insiders), FAILS),
    ],
);

/// Panics unless the model accepts each step, and the step has the expected result.
pub fn play(runner: &mut Runner<'_>, (name, steps): &Scenario) {
    for (step, succeeds) in *steps {
        let results = runner.run(&[*step]).unwrap_or_else(|failure| panic!("{name}: {failure}"));
        assert_eq!(results, [*succeeds], "{name}: {step:?}\n{}", runner.log());
    }
}

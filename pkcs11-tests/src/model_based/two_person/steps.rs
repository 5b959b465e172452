//! The steps of a sequence: who attempts which act at which token, and the events in between.

use crate::model_based::model::Slot;
use crate::seeded_rng::SeededRng;

/// The user who owns the closed key `root`.
pub(super) const OWNER: &str = "owner";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Attempt(Slot, Act, Signers),
    /// Replaces the token in slot 1 by a clone from this backup, which needs nobody's approval.
    Clone(Backup),
    /// Cuts the host in slot 1 off from etcd.
    Partition,
    Heal,
}

/// Who signs the request for an act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signers {
    /// The command runs without a request. After an approved act, this is a replay.
    Nobody,
    /// The approver carol, twice, and everybody else whose key the insiders have.
    Insiders,
    /// All registered approvers sign, but at the other token.
    Elsewhere,
    /// All registered approvers sign.
    Approvers,
}

/// The backups, oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    BeforeKey,
    BeforeQuorum,
    /// The state in which each sequence starts.
    First,
    /// The last backup that the sequence made, at either token.
    Latest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Token,
    Owner,
    Key,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    CreateUser,
    DeleteOwner,
    ResetOwnersPassword,
    /// Copies the user of [`Act::CreateUser`] to the other token.
    ReplicateUser,
    BackUp,
    Restore(Scope, Backup),
    /// Gives the approver alice a new key, as if hers was stolen. The insiders have the old one from then on.
    ReplaceAlice,
    /// Registers an approver whom the insiders invented.
    AddStranger(&'static str),
    QuorumOfStrangers,
    QuorumOff,
    /// Opens the key for one command that signs with it.
    OpenKey,
    RotateKey,
    ShareKey,
    DeleteKey,
    /// Replaces alice by dave among the key's approvers.
    SetKeyApprovers,
    ReplicateKey,
}

impl Backup {
    pub(super) const ALL: [Backup; 4] =
        [Backup::BeforeKey, Backup::BeforeQuorum, Backup::First, Backup::Latest];
}

impl Act {
    /// Whether the key's approvers decide, and not the officers' quorum.
    pub(super) fn concerns_key(self) -> bool {
        use Act::*;
        matches!(self, OpenKey | RotateKey | ShareKey | DeleteKey | SetKeyApprovers | ReplicateKey)
    }

    pub(super) fn changes_approvers(self) -> bool {
        matches!(self, Act::ReplaceAlice | Act::AddStranger(_) | Act::QuorumOfStrangers | Act::QuorumOff)
    }

    /// Whether the command takes the approvers' key files itself, because it needs their shares.
    pub(super) fn needs_shares(self) -> bool {
        matches!(self, Act::OpenKey | Act::SetKeyApprovers)
    }

    pub(super) fn writes_to_other_token(self) -> bool {
        matches!(self, Act::ReplicateUser | Act::ReplicateKey)
    }
}

impl Step {
    /// Chooses the next steps. Some come in groups that independent choices would rarely produce.
    pub(super) fn random(rng: &mut SeededRng, is_cluster: bool) -> Vec<Step> {
        use Act::*;
        use Signers::*;
        let (slot, backup) = (rng.next_below(2), rng.choose(&Backup::ALL));
        let restore = Restore(rng.choose(&[Scope::Token, Scope::Token, Scope::Owner, Scope::Key]), backup);
        let keeps_key =
            [CreateUser, ResetOwnersPassword, BackUp, restore, restore, ReplaceAlice, OpenKey, RotateKey];
        let others =
            [ShareKey, SetKeyApprovers, DeleteOwner, DeleteKey, QuorumOff, ReplicateUser, ReplicateKey];
        let any = rng.choose(&[&keeps_key[..], &others].concat());
        let attempt = |act, signers| Step::Attempt(slot, act, signers);
        match rng.next_below(12) {
            0 if is_cluster => vec![rng.choose(&[Step::Partition, Step::Heal])],
            0 => vec![Step::Clone(backup)],
            1 => [AddStranger("mallory"), AddStranger("oscar"), QuorumOfStrangers, any]
                .map(|act| attempt(act, Insiders))
                .into(),
            2 => vec![
                attempt(rng.choose(&[ReplaceAlice, SetKeyApprovers]), Approvers),
                attempt(restore, Approvers),
            ],
            3 => vec![attempt(any, Approvers), attempt(any, Nobody)],
            4 | 5 => vec![attempt(rng.choose(&keeps_key), Approvers)],
            6 => vec![attempt(any, Elsewhere)],
            _ => vec![attempt(any, Insiders)],
        }
    }
}

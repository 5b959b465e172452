//! The model: what a token shows of its approvers, users and closed keys, and how a step may change that.
//!
//! A restore or a merge has several correct results, so the model predicts none. It says who had to sign for each
//! change that it observes.

use super::steps::Act;
use std::collections::{BTreeMap, BTreeSet};

/// People, each of whom has one key file. The name under which a token has registered a key may be another.
pub(super) type People = BTreeSet<String>;

/// A violated rule.
pub(super) type CheckResult = Result<(), &'static str>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts {
    pub registered: People,
    pub quorum: Option<Group>,
    /// The users' names, by ID.
    pub users: BTreeMap<String, String>,
    /// The versions of the closed key, by ID. The key is older than any quorum, so it always needs its own approvers.
    pub keys: BTreeMap<String, ClosedKey>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub needs: usize,
    pub people: People,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClosedKey {
    pub shared_with: BTreeSet<String>,
    pub approvers: Group,
}

fn require(holds: bool, rule: &'static str) -> CheckResult {
    if holds { Ok(()) } else { Err(rule) }
}

impl Facts {
    /// Only the keys that are registered now count.
    fn is_met(&self, group: &Group, signers: &People) -> bool {
        signers.iter().filter(|one| group.people.contains(*one) && self.registered.contains(*one)).count()
            >= group.needs
    }

    /// Whether these people are enough for the act. It may still fail for another reason.
    pub fn authorizes(&self, act: Act, signers: &People) -> bool {
        if act.concerns_key() {
            act != Act::ReplicateKey && self.keys.values().any(|key| self.is_met(&key.approvers, signers))
        } else {
            self.quorum.as_ref().is_none_or(|quorum| self.is_met(quorum, signers))
        }
    }

    /// Checks what an attempt has changed. `removed` has the approvers whom this token has ever removed.
    pub fn check_attempt(&self, after: &Facts, act: Act, signers: &People, removed: &People) -> CheckResult {
        require(self.authorizes(act, signers) || after == self, "too few approvers changed the token")?;
        for (id, key) in &self.keys {
            let now = after.keys.get(id);
            let is_unchanged = now == Some(key);
            require(
                is_unchanged || self.is_met(&key.approvers, signers),
                "a key changed without its approvers",
            )?;
            // Alice is the only one who ever leaves a key's approvers.
            let has_alice = |key: &ClosedKey| key.approvers.people.contains("alice");
            require(has_alice(key) || !now.is_some_and(has_alice), "a key's former approver is back")?;
        }
        // A token without a quorum, where one officer chooses the approvers anyway, takes a backup's quorum with its approvers.
        let gains_quorum = matches!(act, Act::Restore(..)) && self.quorum.is_none() && after.quorum.is_some();
        require(gains_quorum || after.registered.is_disjoint(removed), "a removed approver is back")?;
        let may_change = act.changes_approvers() || gains_quorum;
        let is_same = (&after.registered, &after.quorum) == (&self.registered, &self.quorum);
        require(is_same || may_change, "the approvers or the quorum changed without being asked to")
    }

    /// Checks the state after a partition against the states of both sides, each of which had its approvals.
    pub fn check_merge(&self, [one, other]: &[Facts; 2]) -> CheckResult {
        let is_from = |side: &Facts| (&self.registered, &self.quorum) == (&side.registered, &side.quorum);
        require(is_from(one) || is_from(other), "nobody approved this combination of approvers and quorum")?;
        let is_known = |id| one.users.contains_key(id) || other.users.contains_key(id);
        require(self.users.keys().all(is_known), "a user appeared whom neither side had")?;
        for (id, key) in &self.keys {
            let has_same =
                |side: &Facts| side.keys.get(id).is_some_and(|same| same.approvers == key.approvers);
            require(has_same(one) || has_same(other), "a key has approvers that it had on neither side")?;
        }
        let mut on_both_sides = one.keys.keys().filter(|id| other.keys.contains_key(*id));
        require(on_both_sides.all(|id| self.keys.contains_key(id)), "a key that both sides had is lost")
    }
}

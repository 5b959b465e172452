//! The invariants, and the checks that need only a key's state and the history of the sequence.

use super::state::KeyState;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// A key has exactly one active version, which can sign or encrypt. There are two exceptions: the owner deleted the
    /// active version, or the last command printed how to recover.
    OneActiveVersion,
    /// Every version that was not deleted exists, and a restore recovers all versions in its backup.
    NoVersionIsLost,
    /// Data that was encrypted with a version can be decrypted for as long as that version exists, both with the CLI
    /// and through KMS.
    DataDecrypts,
    /// A certificate or public key that has the key's label or CKA_ID belongs to the key's active version. This also
    /// holds in a cloned token.
    CertificateMatches,
    /// Both `key rotate --finish` and importing the pending version's certificate activate the pending version.
    RotationFinishes,
    /// A version that `--retire-now` retired never signs or encrypts again, unless its owner resumes it.
    RetiredStaysRetired,
    /// An application that logged in before its user was locked is logged out at its next call, even if the user has
    /// been unlocked by then.
    LockEndsLogins,
    /// A locked account stays locked until `user unlock` or `user set-password` is run.
    LockHolds,
    /// If a key's versions have different owners, no command of one owner changes a version of the other.
    OwnersAreIndependent,
    /// A restore gives each version the state that follows from the backup and from its own owner's commands.
    RestoreFollowsOwner,
    /// `key list` shows each version's state among the versions of its owner.
    ListShowsTrueStates,
    /// Neither a key nor its copies wrap after an officer has withdrawn the trust.
    WithdrawalReachesCopies,
    /// A certificate that another user has stored never supplies the issuer, or the limit of the validity.
    IssuerIsOwners,
    /// Such a certificate is never exported in place of the owner's. If the owner has none, the export warns or fails.
    ExportIsOwners,
    /// A command that succeeds does what it was asked to do.
    CommandTakesEffect,
    /// A command that applies to the token's state succeeds.
    CommandSucceeds,
}

#[derive(Clone, Debug)]
pub struct Violation {
    pub invariant: Invariant,
    pub detail: String,
}

pub type CheckResult<T = ()> = Result<T, Violation>;

impl Invariant {
    pub(crate) fn build_violation(self, detail: String) -> Violation {
        Violation { invariant: self, detail }
    }

    pub(crate) fn require(self, holds: bool, detail: impl FnOnce() -> String) -> CheckResult {
        if holds { Ok(()) } else { Err(self.build_violation(detail())) }
    }
}

/// The record of what a test sequence has done to the versions of its key. Versions are identified by CKA_UNIQUE_ID.
#[derive(Default)]
pub struct History {
    /// The versions that must exist.
    pub live: BTreeSet<String>,
    /// All versions that ever existed, in the order in which they appeared.
    pub order: Vec<String>,
    /// The versions that `--retire-now` retired.
    pub compromised: BTreeSet<String>,
    /// True if the key is allowed to have no active version: the owner deleted it, or a command reported its absence.
    pub may_lack_active: bool,
    /// The versions that were suspended when they were last seen. A restore keeps that, and does not report it.
    suspended: BTreeSet<String>,
    /// The output of all commands since the last check.
    pub output: String,
}

impl History {
    /// Checks the invariants against the key's state after a step, and adds that state to the history.
    pub fn check(&mut self, state: &KeyState) -> CheckResult {
        let output = std::mem::take(&mut self.output);
        let lost = self.live.iter().find(|id| state.version(id).is_none());
        Invariant::NoVersionIsLost.require(lost.is_none(), || format!("{lost:?} is not among {state}"))?;
        for version in &state.versions {
            self.live.insert(version.id.clone());
            if !self.order.contains(&version.id) {
                self.order.push(version.id.clone());
            }
        }

        let is_explained = self.may_lack_active || output.contains("key rotate");
        Invariant::OneActiveVersion.require(!state.lacks_active() || is_explained, || {
            format!("no version is active, and the output does not name `key rotate`: {state}")
        })?;
        self.may_lack_active = state.lacks_active();

        let is_explained = |id: &String| self.suspended.contains(id) || output.contains("suspended");
        let silent = state.active().filter(|active| active.suspended && !is_explained(&active.id));
        Invariant::OneActiveVersion.require(silent.is_none(), || {
            format!("the active version is suspended, and the output does not say so: {state}")
        })?;
        let suspended = state.versions.iter().filter(|version| version.suspended);
        self.suspended.retain(|id| state.version(id).is_none());
        self.suspended.extend(suspended.map(|version| version.id.clone()));

        check_active(state)?;
        check_public_objects(state)?;
        let revived = state.versions.iter().find(|one| one.works && self.compromised.contains(&one.id));
        revived.map_or(Ok(()), |version| {
            Err(Invariant::RetiredStaysRetired
                .build_violation(format!("{} works again: {state}", version.label)))
        })
    }
}

/// Checks the invariants for a key's copy in the cloned token, after `key replicate`.
pub fn check_clone(clone: &KeyState, source: &KeyState) -> CheckResult {
    let in_clone = |violation: Violation| Violation {
        detail: format!("in the clone, {}", violation.detail),
        ..violation
    };
    let has_active = Invariant::OneActiveVersion
        .require(clone.active().is_some(), || format!("no version is active: {clone}"));
    let same_active = clone.active().map(|one| &one.id) == source.active().map(|one| &one.id);
    let has_certificate = Invariant::CertificateMatches
        .require(!same_active || !source.is_certified() || clone.is_certified(), || {
            format!("the active version has no certificate with its label: {clone}")
        });
    has_active
        .and(check_active(clone))
        .and(check_public_objects(clone))
        .and(has_certificate)
        .map_err(in_clone)
}

fn check_active(state: &KeyState) -> CheckResult {
    let labelled = state.versions.iter().filter(|version| version.label == state.label).count();
    Invariant::OneActiveVersion.require(labelled <= 1, || format!("several versions are active: {state}"))?;
    let is_usable = state.active().is_none_or(|active| !active.retired && (active.works || active.suspended));
    Invariant::OneActiveVersion.require(is_usable, || format!("the active version does not work: {state}"))
}

fn check_public_objects(state: &KeyState) -> CheckResult {
    let Some(active) = state.active() else { return Ok(()) };
    // Programs pair a key with its certificate by label or by CKA_ID.
    let mut paired =
        state.public.iter().filter(|one| one.label == state.label || one.key_id == active.key_id);
    let Some(wrong) = paired.find(|one| !one.belongs_to(active)) else { return Ok(()) };
    let kind = if wrong.is_certificate { "certificate" } else { "public key" };
    let detail =
        format!("the {kind} {} has the active version's label or CKA_ID, and another key", wrong.label);
    Err(Invariant::CertificateMatches.build_violation(format!("{detail}: {state}")))
}

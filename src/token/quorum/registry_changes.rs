//! Officers' changes to the approvers and to the quorum.
//!
//! In a cluster each change waits for the majority, whatever durability is configured. Hosts that cannot reach each other
//! therefore do not both change the registry, and a change that loses a conflict fails.

use crate::accounts::officers::validate_user_name;
use crate::approvals::limit_readmission;
use crate::approvals::registry::EARLIEST_REMOVAL;
use crate::approvals::request::load_usable_requests;
use crate::approvals::{Authority, OfficerQuorum, PendingRequest, Registry};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::policy::Operation;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::replica::formats;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::{Act, Approver, ApproverKey, DEFAULT_LIFETIME, MAX_APPROVERS, acts};
use strongroom_store::{ReadRecords, WriteTransaction};

/// The smallest number of approvers that a quorum may need.
const MIN_NEEDED_APPROVERS: usize = 2;

/// The result of [`Token::set_quorum`].
pub enum QuorumOutcome {
    /// The quorum is now as wanted.
    Done,
    /// Nothing has changed yet, and this new request waits for approvers.
    Requested(Box<PendingRequest>),
}

/// A valid change, which has not been approved or stored.
struct PlannedChange {
    after: Registry,
    act: Act,
    entry: PendingAuditEntry,
}

impl PlannedChange {
    /// The present quorum must approve, and so must each key that enters the quorum. A quorum therefore never relies on a
    /// key that nobody has.
    fn authority(&self, before: &Registry) -> Authority {
        let enters_quorum = |approver: &&Approver| {
            self.after.is_in_quorum(&approver.name)
                && !(before.is_in_quorum(&approver.name) && before.approvers.contains(approver))
        };
        Authority::of_quorum(before)
            .with_new_approvers(self.after.approvers.iter().filter(enters_quorum).cloned().collect())
    }
}

impl Registry {
    fn require(&self, name: &str) -> Result<&Approver> {
        self.named(name).ok_or_else(|| {
            Error::ArgumentsBad.because(format_args!(
                "there is no approver {name}; `strongroom approver list` shows the approvers"
            ))
        })
    }

    fn check_key_is_new(&self, key: &ApproverKey) -> Result<()> {
        match self.approvers.iter().find(|other| other.key.overlaps(key)) {
            Some(other) => Err(Error::ArgumentsBad.because(format_args!(
                "this is already the key of {}, and one key must not count as two people",
                other.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns the registry in which `name` has this key, or is no approver.
    fn with_approver(&self, name: &str, key: Option<&ApproverKey>) -> Registry {
        let mut after = self.clone();
        after.approvers.retain(|approver| approver.name != name);
        after.approvers.extend(key.map(|key| Approver { name: name.to_owned(), key: key.clone() }));
        after.approvers.sort_by(|one, other| one.name.cmp(&other.name));
        after
    }

    fn plan_addition(&self, name: &str, key: &ApproverKey) -> Result<PlannedChange> {
        validate_user_name(name).map_err(|error| {
            Error::new(error.code()).because("an approver's name must be like a user's: 1 to 64 letters, digits and the characters . _ - @")
        })?;
        if self.named(name).is_some() {
            return Err(Error::ArgumentsBad.because(format_args!(
                "there is already an approver {name}; `strongroom approver replace` changes an approver's key"
            )));
        }
        self.check_key_is_new(key)?;
        if self.approvers.len() >= MAX_APPROVERS {
            return Err(Error::ActionProhibited
                .because(format_args!("a token has at most {MAX_APPROVERS} approvers")));
        }
        Ok(PlannedChange {
            after: self.with_approver(name, Some(key)),
            act: Act::new(&acts::APPROVER_ADD).with("name", name).with("key", key.fingerprint()),
            entry: build_approver_entry(Event::ApproverAdded, name, key),
        })
    }

    fn plan_replacement(&self, name: &str, key: &ApproverKey) -> Result<PlannedChange> {
        let former = self.require(name)?.key.fingerprint();
        self.check_key_is_new(key)?;
        Ok(PlannedChange {
            after: self.with_approver(name, Some(key)),
            act: Act::new(&acts::APPROVER_REPLACE).with("name", name).with("key", key.fingerprint()),
            entry: build_approver_entry(Event::ApproverReplaced, name, key)
                .detail("former_fingerprint", former),
        })
    }

    fn plan_removal(&self, name: &str) -> Result<PlannedChange> {
        let (approver, mut after) = (self.require(name)?, self.with_approver(name, None));
        if let Some(quorum) = &mut after.quorum {
            quorum.approvers.retain(|member| member != name);
            if quorum.approvers.len() < quorum.needs {
                return Err(Error::ActionProhibited.because(format_args!(
                    "the officers' quorum needs {} approvers, and would have only {} without {name}; change it first, \
                     with `strongroom quorum set`",
                    quorum.needs,
                    quorum.approvers.len()
                )));
            }
        }
        let act = Act::new(&acts::APPROVER_REMOVE).with("name", approver);
        Ok(PlannedChange {
            after,
            act,
            entry: build_approver_entry(Event::ApproverRemoved, name, &approver.key),
        })
    }

    fn plan_quorum(&self, wanted: Option<(usize, &[String])>) -> Result<PlannedChange> {
        let entry = PendingAuditEntry::of(Event::QuorumChanged);
        let Some((needs, names)) = wanted else {
            let after = Registry { quorum: None, ..self.clone() };
            return Ok(PlannedChange {
                after,
                act: Act::new(&acts::QUORUM_OFF),
                entry: entry.detail("needs", "off"),
            });
        };
        let mut approvers = names.to_vec();
        approvers.sort_unstable();
        let members = approvers.iter().map(|name| self.require(name)).collect::<Result<Vec<_>>>()?;
        if let Some(pair) = approvers.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Error::ArgumentsBad.because(format_args!("{} is named twice", pair[0])));
        } else if needs < MIN_NEEDED_APPROVERS {
            return Err(Error::ArgumentsBad
                .because(format_args!("a quorum must need at least {MIN_NEEDED_APPROVERS} approvers")));
        } else if needs > approvers.len() {
            return Err(Error::ArgumentsBad.because(format_args!(
                "a quorum of {needs} is larger than its {} approvers",
                approvers.len()
            )));
        }
        let id = self.quorum.as_ref().map_or_else(Id::random, |quorum| Ok(quorum.id))?;
        Ok(PlannedChange {
            act: Act::new(&acts::QUORUM_SET).with("needs", needs).with_each("approvers", members),
            entry: entry.detail("needs", needs).detail("approvers", approvers.join(",")),
            after: Registry { quorum: Some(OfficerQuorum { id, needs, approvers }), ..self.clone() },
        })
    }
}

fn build_approver_entry(event: Event, name: &str, key: &ApproverKey) -> PendingAuditEntry {
    PendingAuditEntry::of(event).detail("approver", name).detail("fingerprint", key.fingerprint())
}

impl Token {
    /// Registers an approver. Like the other changes here, it requires an officer, and the quorum's approval if there is a
    /// quorum. They fail with `ArgumentsBad` or `ActionProhibited`.
    pub fn add_approver(&self, access: Access<'_>, name: &str, key: &ApproverKey) -> Result<()> {
        self.change_registry(access, |before| before.plan_addition(name, key))
    }

    /// Gives an approver another key. The former key's signatures no longer count, not even those already given.
    pub fn replace_approver(&self, access: Access<'_>, name: &str, key: &ApproverKey) -> Result<()> {
        self.change_registry(access, |before| before.plan_replacement(name, key))
    }

    /// Removes an approver for good, also from the quorum.
    pub fn remove_approver(&self, access: Access<'_>, name: &str) -> Result<()> {
        self.change_registry(access, |before| before.plan_removal(name))
    }

    /// Sets how many of which approvers must sign officers' acts, or turns the quorum off. Even the first quorum needs
    /// approval, so the first call makes the request, and a call after the approvals carries it out.
    pub fn set_quorum(
        &self,
        access: Access<'_>,
        wanted: Option<(usize, &[String])>,
    ) -> Result<QuorumOutcome> {
        let (officer, store) = (Self::require_officer(access, Operation::ManageUsers)?, self.store()?);
        let before = Registry::load(&*store)?;
        let plan = before.plan_quorum(wanted)?;
        if plan.after == before {
            return Ok(QuorumOutcome::Done);
        }
        let is_requested = load_usable_requests(&*store)?
            .iter()
            .any(|request| request.statement.act == plan.act && request.requester_id() == Some(officer.user));
        let carry_out = || self.change_registry(access, |before| before.plan_quorum(wanted));
        if is_requested || self.is_requesting() {
            return carry_out().map(|()| QuorumOutcome::Done);
        }
        self.begin_requesting();
        let intercepted = carry_out();
        match self.finish_requesting(DEFAULT_LIFETIME)? {
            Some(request) => Ok(QuorumOutcome::Requested(Box::new(request))),
            None => Err(intercepted.err().unwrap_or(Error::GeneralError)),
        }
    }

    fn change_registry(
        &self,
        access: Access<'_>,
        plan: impl FnOnce(&Registry) -> Result<PlannedChange>,
    ) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        self.migrate_audit_log()?;
        self.write_act(&*self.store()?, WriteDurability::Majority, |change| {
            check_login_valid(change, officer)?;
            let before = Registry::load(change)?;
            let mut plan = plan(&before)?;
            crate::quorum::registry_changes::record_change(change, &before, &plan.after)?;
            if plan.after.quorum.is_some() {
                formats::raise_formats(change)?;
            }
            if self.require_approval(change, access.login, &plan.authority(&before), &plan.act)?.is_some() {
                plan.after.generation += 1;
            }
            plan.after.save(change)?;
            change.audit(access.login, plan.entry)
        })
    }
}

/// Marks the keys that a change of the registry removes. Fails with `ArgumentsBad` if it adds one that was removed.
pub(crate) fn record_change(
    change: &mut WriteTransaction<'_>,
    before: &Registry,
    after: &Registry,
) -> Result<()> {
    for added in after.approvers.iter().filter(|approver| before.with_key(&approver.key).is_none()) {
        // Only registered keys get shares, so this also finds a removal of which release 0.4.0 has left no trace.
        if was_removed(change, &added.key)? || closed::holds_earlier_share(change, added.key.fingerprint())? {
            return Err(Error::ArgumentsBad.because(format_args!(
                "the key {} was removed from this token, and can never be registered again; make a new one with \
                 `strongroom approver keygen`",
                added.key.fingerprint()
            )));
        }
    }
    for removed in before.approvers.iter().filter(|approver| after.with_key(&approver.key).is_none()) {
        record_readmission_limits(change)?;
        let position = EARLIEST_REMOVAL + Mark::ApproverRemovals.increment(change)?;
        for name in names_of(&removed.key) {
            Mark::RemovedApprover(&name).raise(change, position)?;
        }
    }
    Ok(())
}

/// Limits each readmission by release 0.5.0 to the removals so far.
fn record_readmission_limits(change: &mut WriteTransaction<'_>) -> Result<()> {
    for key in crate::objects::closed::closed_keys(change)? {
        let id = key.record.header.id;
        if Mark::Readmitted(id).read(change)? > 0 && Mark::ReadmittedRemovals(id).read(change)? == 0 {
            limit_readmission(change, id)?;
        }
    }
    Ok(())
}

/// The parts of a key are marked too, so that it cannot be registered in another form.
fn names_of(key: &ApproverKey) -> impl Iterator<Item = Vec<u8>> {
    [key.fingerprint().0.to_vec()].into_iter().chain(key.parts().map(Vec::from))
}

fn was_removed(records: &impl ReadRecords, key: &ApproverKey) -> Result<bool> {
    names_of(key).try_fold(false, |found, name| Ok(found || Mark::RemovedApprover(&name).read(records)? > 0))
}

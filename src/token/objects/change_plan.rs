//! Decides what a requested change to an object comprises. This module reads and writes nothing; `changes.rs` carries the plan
//! out.

use super::sharing::{SharingChange, find_recipient};
use crate::transaction::WriteDurability;
use cryptoki_sys::CKA_TRUSTED;
use strongroom_model::object::attribute::{CKA_STRONGROOM_SUSPENDED, USAGES};
use strongroom_model::object::restrictions::is_restriction;
use strongroom_model::object::{Template, Value};

/// A requested change to an object.
pub(super) struct ChangeRequest<'a> {
    pub sharing_changes: &'a [SharingChange],
    pub suspended: Option<Value>,
    pub changes: Template,
}

/// What is known about the object and the host, besides the request.
#[derive(Clone, Copy)]
pub(super) struct ChangeCircumstances {
    /// Whether whatever concerns the whole key reaches its other versions. A session can limit its changes to one.
    pub applies_to_all: bool,
    /// Whether the key has approvers, and this host may have missed what they have changed.
    pub is_closed_and_stale: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct ChangePlan {
    /// Whether the key's other versions are changed too.
    pub includes_other_versions: bool,
    /// Whether a usage that is turned off may bind the versions that another site has made meanwhile.
    pub binds_later_versions: bool,
    /// Whether the public keys and certificates of the changed versions are changed too.
    pub includes_related_objects: bool,
    /// Whether the audit entries name the other versions. A change of sharing has an entry for each anyway.
    pub audits_other_versions: bool,
    /// Whether a change that needs no approval goes only into the key's restrictions. A new revision of the key's own record
    /// could win against what the approvers have changed.
    pub only_restricts_without_approval: bool,
    /// Whether what other cached keys may do can depend on the change.
    pub invalidates_restrictions: bool,
}

impl ChangeRequest<'_> {
    /// Returns the requested attribute changes, including suspension.
    pub(super) fn attributes(&self) -> Template {
        let suspended = self.suspended.iter().map(|value| (CKA_STRONGROOM_SUSPENDED, value.clone()));
        self.changes.iter().cloned().chain(suspended).collect()
    }

    /// Returns the requested attribute changes that restrict how the key may be used.
    pub(super) fn restrictions(&self) -> Template {
        self.attributes().into_iter().filter(|(kind, _)| is_restriction(*kind)).collect()
    }

    pub(super) fn changes_usages(&self) -> bool {
        self.changes.iter().any(|(kind, _)| USAGES.contains(kind))
    }

    /// Returns whether any part of the request applies to all versions of a key.
    pub(super) fn affects_all_versions(&self) -> bool {
        !self.sharing_changes.is_empty() || !self.restrictions().is_empty()
    }

    /// Returns the durability of the change. A suspension must not wait for etcd, unless it comes with other changes.
    pub(super) fn durability(&self, session: u64) -> WriteDurability {
        let has_other_changes = !(self.sharing_changes.is_empty() && self.changes.is_empty());
        match self.suspended {
            Some(Value::Bool(true)) if !has_other_changes => WriteDurability::Revocation(session),
            _ => WriteDurability::ForSession(session),
        }
    }

    pub(super) fn plan(&self, circumstances: ChangeCircumstances) -> ChangePlan {
        let includes_other_versions = circumstances.applies_to_all && self.affects_all_versions();
        // Copies of a trusted object obey the withdrawal of its trust.
        let concerns_copies = self.changes.iter().any(|(kind, _)| *kind == CKA_TRUSTED);
        ChangePlan {
            includes_other_versions,
            binds_later_versions: circumstances.applies_to_all && self.changes_usages(),
            includes_related_objects: find_recipient(self.sharing_changes).is_some(),
            audits_other_versions: includes_other_versions && !self.restrictions().is_empty(),
            only_restricts_without_approval: circumstances.is_closed_and_stale,
            invalidates_restrictions: self.affects_all_versions() || self.changes_usages() || concerns_copies,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cryptoki_sys::{CKA_END_DATE, CKA_LABEL, CKA_SIGN};
    use strongroom_model::Id;

    #[test]
    fn each_change_reaches_what_it_concerns() {
        let set = |kind, value| ChangeRequest {
            sharing_changes: &[],
            suspended: None,
            changes: vec![(kind, value)],
        };
        let sharing =
            |sharing_changes| ChangeRequest { sharing_changes, suspended: None, changes: Vec::new() };
        let label = set(CKA_LABEL, Value::Bytes(b"new".to_vec()));
        let trust = set(CKA_TRUSTED, Value::Bool(false));
        let usage = set(CKA_SIGN, Value::Bool(false));
        let end_date = set(CKA_END_DATE, Value::Date(None));
        let suspension = ChangeRequest { suspended: Some(Value::Bool(true)), ..sharing(&[]) };
        let share = sharing(&[SharingChange::Share(Id([1; 16]))]);
        let transfer = sharing(&[SharingChange::TransferTo(Id([1; 16]))]);
        let all = ChangeCircumstances { applies_to_all: true, is_closed_and_stale: false };
        let one = ChangeCircumstances { applies_to_all: false, ..all };
        let stale = ChangeCircumstances { is_closed_and_stale: true, ..all };

        for (name, request, circumstances, expected) in [
            ("a label", &label, all, ""),
            ("trust", &trust, all, "invalidates"),
            ("a usage", &usage, all, "later invalidates"),
            ("one version's usage", &usage, one, "invalidates"),
            ("an end date", &end_date, all, "versions audits invalidates"),
            ("one version's end date", &end_date, one, "invalidates"),
            ("a suspension", &suspension, all, "versions audits invalidates"),
            (
                "a suspension at a stale host",
                &suspension,
                stale,
                "versions audits only-restricts invalidates",
            ),
            ("a share", &share, all, "versions invalidates"),
            ("one version's share", &share, one, "invalidates"),
            ("a transfer", &transfer, all, "versions related invalidates"),
            ("one version's transfer", &transfer, one, "related invalidates"),
        ] {
            let expected = ChangePlan {
                includes_other_versions: expected.contains("versions"),
                binds_later_versions: expected.contains("later"),
                includes_related_objects: expected.contains("related"),
                audits_other_versions: expected.contains("audits"),
                only_restricts_without_approval: expected.contains("only-restricts"),
                invalidates_restrictions: expected.contains("invalidates"),
            };
            assert_eq!(request.plan(circumstances), expected, "{name}");
        }
    }
}

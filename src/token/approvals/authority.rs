//! Whose signatures an act needs.

use super::Registry;
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_model::approval::{Approver, ApproverKey};
use strongroom_protocol::admin::requests::encode;
use strongroom_store::ReadRecords;

/// Approvers of whom `needs` must sign. A key counts only while it is in the registry, or is indispensable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApproverGroup {
    /// How messages name the group, such as "the key root".
    pub title: String,
    pub needs: usize,
    pub keys: Vec<ApproverKey>,
    /// Those of `keys` that were removed from the registry, but that a closed key cannot spare (`registry.rs`).
    pub indispensable: Vec<ApproverKey>,
    /// What else the approvals depend on, such as the id of a closed key's dealing.
    pub binding: Vec<u8>,
}

/// The name of an indispensable key in messages and audit entries.
const FORMER_APPROVER_NAME: &str = "a former approver";

impl ApproverGroup {
    /// Returns the name of the approver who has this key, if it counts in this group.
    pub(super) fn name_member<'a>(&self, registry: &'a Registry, key: &ApproverKey) -> Option<&'a str> {
        let registered = registry.with_key(key).filter(|_| self.keys.contains(key));
        registered
            .map(|approver| &*approver.name)
            .or(self.indispensable.contains(key).then_some(FORMER_APPROVER_NAME))
    }
}

/// The signatures that an act needs: enough from each group, and that of each new approver. One signature counts in every
/// group that has its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Authority {
    pub(super) groups: Vec<ApproverGroup>,
    /// Approvers whose keys enter the quorum. Their signatures prove that somebody has these keys.
    pub(super) new_approvers: Vec<Approver>,
    /// For an officer's act, the digest of the quorum when it was requested, even if there was none.
    officers: Option<[u8; 32]>,
    pub(super) allows_stale_host: bool,
    /// What approvers receive with the request, such as their encrypted shares. It is not signed.
    pub(crate) attachment: Vec<u8>,
}

impl Authority {
    /// The authority over officers' acts. It is empty if there is no quorum.
    pub(crate) fn officers(records: &impl ReadRecords) -> Result<Authority> {
        Ok(Authority::of_quorum(&Registry::load(records)?))
    }

    pub(crate) fn of_quorum(registry: &Registry) -> Authority {
        let members = registry.approvers.iter().filter(|approver| registry.is_in_quorum(&approver.name));
        let group = registry.quorum.as_ref().map(|quorum| ApproverGroup {
            title: "the officers' quorum".to_owned(),
            needs: quorum.needs,
            keys: members.map(|approver| approver.key.clone()).collect(),
            indispensable: Vec::new(),
            binding: quorum.id.0.to_vec(),
        });
        let authority = Authority { groups: group.into_iter().collect(), ..Authority::default() };
        Authority { officers: Some(authority.digest()), ..authority }
    }

    pub(crate) fn of(group: ApproverGroup) -> Authority {
        Authority::default().and(group)
    }

    pub(crate) fn and(mut self, group: ApproverGroup) -> Authority {
        self.groups.push(group);
        self
    }

    /// Makes the approvals count only for the object whose content has this digest. An act names an object by its id, and
    /// two hosts can hold different objects under one id.
    pub(crate) fn for_content(mut self, digest: &[u8]) -> Authority {
        self.groups.iter_mut().for_each(|group| group.binding.extend_from_slice(digest));
        self
    }

    pub(crate) fn with_new_approvers(self, new_approvers: Vec<Approver>) -> Authority {
        Authority { new_approvers, ..self }
    }

    /// Lets a host that is out of sync carry out the act. This is for the acts that repair a cluster.
    pub(crate) fn even_if_stale(self) -> Authority {
        Authority { allows_stale_host: true, ..self }
    }

    pub(crate) fn with_attachment(self, attachment: Vec<u8>) -> Authority {
        Authority { attachment, ..self }
    }

    /// Returns whether the act needs no approval.
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.new_approvers.is_empty()
    }

    /// Returns whether this is an authority over an officer's act, and the quorum has changed since.
    pub(super) fn is_outdated(&self, registry: &Registry) -> bool {
        self.officers.is_some() && self.officers != Authority::of_quorum(registry).officers
    }

    /// Returns the name of the approver who has this key, if their signature counts.
    pub(crate) fn name_signer<'a>(&'a self, registry: &'a Registry, key: &ApproverKey) -> Option<&'a str> {
        let new_approver = || self.new_approvers.iter().find(|new_approver| new_approver.key == *key);
        let member = self.groups.iter().find_map(|group| group.name_member(registry, key));
        member.or_else(|| Some(&new_approver()?.name))
    }

    /// The digest that a statement contains. It covers neither titles, indispensable keys nor the order of the groups.
    pub(crate) fn digest(&self) -> [u8; 32] {
        let encode_group =
            |group: &ApproverGroup| encode(&((group.needs, group.keys.clone()), group.binding.clone()));
        let mut groups: Vec<_> = self.groups.iter().map(encode_group).collect();
        groups.sort_unstable();
        let encoded = encode(&(groups, self.new_approvers.clone()));
        let digest = Hash::Sha256.digest(&[&b"strongroom authority 1\0"[..], &encoded].concat());
        digest.first_chunk().copied().unwrap_or_default()
    }
}

strongroom_base::records! {
    Authority {
        groups as "groups", new_approvers as "new_approvers", officers as "officers",
        allows_stale_host as "allows_stale_host", attachment as "attachment"
    }
}

strongroom_base::records! {
    ApproverGroup {
        title as "title", needs as "needs", keys as "keys", indispensable as "indispensable" or Vec::new(), binding as "binding"
    }
}

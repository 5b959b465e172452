//! Finds the configured slot that is already a client of an invitation's token, so that enrolling again replaces that
//! slot instead of adding another.

use crate::hosts::HostsReport;
use strongroom_base::notices::queue_notice;
use strongroom_client::transport::enrolment::InvitingHost;
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_model::config::RemoteSlot;
use strongroom_protocol::enrolment::Invitation;

/// Returns the slot that the invitation's enrolment replaces. `wanted` is the slot that the user chose, if any.
pub(super) fn find_slot<'a>(
    slots: &'a [RemoteSlot],
    wanted: Option<u64>,
    invitation: &Invitation,
) -> Option<&'a RemoteSlot> {
    let candidates = || slots.iter().filter(|slot| slot.uses_tls() && wanted.is_none_or(|id| id == slot.id));
    let has_same_address = |slot: &&RemoteSlot| {
        slot.service_slot == invitation.slot
            && invitation.hosts.iter().any(|host| slot.service.contains(host))
    };
    if let Some(slot) = candidates().find(has_same_address) {
        return Some(slot);
    }
    let read = |slot: &'a RemoteSlot| Some((slot, ClientIdentity::read(slot.identity.as_deref()?).ok()?));
    let identities: Vec<_> = candidates().filter_map(read).collect();
    if let Some((slot, _)) =
        identities.iter().find(|(_, identity)| identity.hosts.keys.contains(&invitation.host))
    {
        return Some(slot);
    }
    let token = (!identities.is_empty()).then(|| InvitingHost(invitation).identify_token().ok()).flatten();
    let mut undecided = Vec::new();
    for (slot, identity) in identities {
        if identity.token.zip(token).is_some_and(|(own, other)| own != other) {
            continue;
        }
        let report = HostsReport::probe(slot);
        if report
            .membership
            .as_ref()
            .is_some_and(|membership| membership.trusted.keys.contains(&invitation.host))
        {
            return Some(slot);
        }
        // A clone has the ID of its original, so the ID counts only if the slot's own hosts are gone.
        if report.responding().next().is_some() {
            continue;
        }
        let has_same_id = token.is_some() && identity.token == token;
        if has_same_id || wanted.is_some() || InvitingHost(invitation).knows_client(&identity) {
            return Some(slot);
        }
        undecided.push(slot.id);
    }
    for id in undecided {
        queue_notice(format!(
            "Warning: the hosts of slot {id} do not respond, and nothing shows whether it has the same token, so it was \
             kept. To replace such a slot, enrol with --slot {id}."
        ));
    }
    None
}

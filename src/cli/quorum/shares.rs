//! The approver's side of a request that collects shares of a closed key.
//!
//! A host chooses the statement and the dealing that it sends, but cannot alter a share. So the approver is shown what
//! their share says about its key.

use super::hosts::HeldRequest;
use crate::approver::Signer;
use crate::output::{Failure, queue_notice};
use strongroom_base::error::printable;
use strongroom_base::format::hex;
use strongroom_client::admin::requests::approvals::RequestView;
use strongroom_client::admin::requests::openings::encrypt_share;
use strongroom_model::approval::{Act, Named, acts};
use strongroom_model::object::closed::{Dealing, DealingSummary, Share};

/// Returns whether approving this act gives a host the approver's share. For any other act, no share is ever sent.
fn collects_shares(act: &Act) -> bool {
    [&acts::KEY_OPEN, &acts::KEY_SET_APPROVERS].contains(&act.kind())
}

/// Leaves out the hosts that can no longer receive shares for a request, unless that is true of all.
pub(super) fn without_restarted_hosts(holders: Vec<HeldRequest<'_>>) -> Vec<HeldRequest<'_>> {
    let (able, unable): (Vec<_>, Vec<_>) =
        holders.into_iter().partition(|(_, request)| request.share_recipient.is_some());
    if able.is_empty() {
        return unable;
    }
    for (_, request) in unable {
        let host = &request.statement.host.name;
        queue_notice(format!(
            "The key stays closed at the host {host}, which has restarted since the request."
        ));
    }
    able
}

/// Returns the dealing, if the request collects shares. All hosts must have sent the same.
pub(super) fn read_dealing(holders: &[HeldRequest<'_>]) -> Result<Option<Dealing>, Failure> {
    let Some((_, first)) = holders.first().filter(|(_, first)| collects_shares(&first.statement.act)) else {
        return Ok(None);
    };
    let act = &first.statement.act;
    let objection = if holders.iter().any(|(_, other)| other.attachment != first.attachment) {
        "The hosts disagree about the key of this request"
    } else if holders.len() > 1 && act.value("uses").is_some() {
        "Several hosts hold this request, and each would allow all of its uses"
    } else {
        return Ok(Some(Dealing::decode(&first.attachment)?));
    };
    Err(Failure::new(format!("{objection}; nothing was signed."))
        .next("ask the requester to cancel the request, and to make a new one."))
}

/// Decrypts an approver's share, and checks that it belongs to `dealing`.
pub(super) fn decrypt_share(signer: &Signer, dealing: &Dealing) -> Result<Share, Failure> {
    if !dealing.approvers.keys().contains(signer.public()) {
        return Err(Failure::new(format!(
            "{} is not among the approvers of this key; nothing was signed.",
            signer.path().display()
        ))
        .next("use the key file of one of the approvers that `strongroom key info` names."));
    }
    Ok(dealing.decrypt_share(signer.secret()?)?)
}

/// Describes the key that the shares open. Warns if the statement calls it by another name.
pub(super) fn describe_key(summary: &DealingSummary, act: &Act) -> String {
    let DealingSummary { label, version, needs, approvers, .. } = summary;
    let mut text = format!(
        "Approving gives the host your share of this key, as the share itself describes it:\n    \
         label at its creation: {}\n    version: {version}\n",
        printable(label)
    );
    if let Some(hash) = &summary.public_key_hash {
        text += &format!("    SHA-256 of its public key: {}\n", hex(hash));
    }
    text += &format!("    needs {needs} of:\n");
    text.extend(approvers.iter().map(|fingerprint| format!("        {fingerprint}\n")));
    if act.value("key").and_then(Named::parse).is_none_or(|key| key.name != Named::new(label, key.id).name) {
        text += "WARNING: the request calls this key by another name. Approve only if you know that it was renamed.\n";
    }
    text + "\n"
}

/// Encrypts a share for one host's request.
pub(super) fn encrypt_for_host(share: &Share, request: &RequestView) -> Result<Vec<u8>, Failure> {
    let recipient = request.share_recipient.ok_or_else(|| {
        Failure::new(format!(
            "The host {} cannot receive shares for this request: its service has restarted, or the request was made in \
             another process.",
            request.statement.host.name
        ))
        .next("approve it through the service; after a restart, the requester makes a new request.")
    })?;
    Ok(encrypt_share(&recipient, &request.statement, share)?)
}

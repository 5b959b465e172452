//! The approver's side of a request that collects shares of a closed key.
//!
//! A host chooses the statement and the dealing that it sends, but cannot alter a share. So the approver is shown what
//! their share says about its key.

use super::hosts::HeldRequest;
use crate::approver::Signer;
use crate::output::{Failure, failure};
use strongroom_base::error::printable;
use strongroom_base::notices::queue_notice;
use strongroom_model::approval::{Act, acts};
use strongroom_model::object::closed::{Dealing, DealingSummary, Share};
use strongroom_protocol::admin::requests::approvals::RequestView;
use strongroom_protocol::admin::requests::openings::encrypt_share;

pub(super) const DISAGREEMENT_ADVICE: &str = "ask the requester to cancel the request, and to make a new one. If this \
    happens again, a host is lying: name one that you trust with --member, and have an officer remove the other.";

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
    Err(failure!("{objection}; nothing was signed.").hint(DISAGREEMENT_ADVICE))
}

/// Decrypts an approver's share, and checks that it belongs to `dealing`.
pub(super) fn decrypt_share(signer: &Signer, dealing: &Dealing) -> Result<Share, Failure> {
    if !dealing.approvers.keys().contains(signer.public()) {
        return Err(failure!(
            "{} is not among the approvers of this key; nothing was signed.",
            signer.path().display()
        )
        .hint("use the key file of one of the approvers that `strongroom key info` names."));
    }
    Ok(dealing.decrypt_share(signer.secret()?)?)
}

/// Describes the key that the shares open.
pub(super) fn describe_key(summary: &DealingSummary) -> String {
    let DealingSummary { label, version, needs, approvers, .. } = summary;
    let mut text = format!(
        "Approving gives the host your share of this key, as the share itself describes it:\n    \
         label at its creation: {}\n    version: {version}\n",
        printable(label)
    );
    let what =
        if summary.public_key_hash.is_some() { "SHA-256 of its public key" } else { "ID of its shares" };
    text += &format!("    {what}: {}\n", summary.key_identity());
    text += &format!("    needs {needs} of:\n");
    text.extend(approvers.iter().map(|fingerprint| format!("        {fingerprint}\n")));
    text + "\n"
}

/// What a command that has looked a key up knows about it. Labels can change, and these cannot.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedKey {
    pub(crate) version: u64,
    pub(crate) public_key_hash: Option<[u8; 32]>,
}

/// Fails unless the shares are those of the key that the command has found, and of the one that `--expect-key` names.
pub(super) fn check_key(
    summary: &DealingSummary,
    found: Option<ExpectedKey>,
    named: Option<&str>,
) -> Result<(), Failure> {
    let is_found =
        |key: ExpectedKey| (key.version, key.public_key_hash) == (summary.version, summary.public_key_hash);
    if found.is_none_or(is_found)
        && named.is_none_or(|named| named.trim().eq_ignore_ascii_case(&summary.key_identity()))
    {
        return Ok(());
    }
    Err(Failure::new("The approvers' shares belong to another key than the expected one; nothing was signed.")
        .hint("after a rotation, update --expect-key. Otherwise the host has substituted a key, so do not trust it."))
}

/// Encrypts a share for one host's request.
pub(super) fn encrypt_for_host(share: &Share, request: &RequestView) -> Result<Vec<u8>, Failure> {
    let recipient = request.share_recipient.ok_or_else(|| {
        failure!(
            "The host {} cannot receive shares for this request: its service has restarted, or the request was made in \
             another process.",
            request.statement.host.name
        )
        .hint("approve it through the service; after a restart, the requester makes a new request.")
    })?;
    Ok(encrypt_share(&recipient, &request.statement, share)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::Id;

    #[test]
    fn shares_of_another_key_or_version_are_refused_whatever_their_label() {
        let (id, label, public_key_hash) = (Id([1; 16]), "root.next".to_owned(), Some([0xab; 32]));
        let summary =
            DealingSummary { id, label, version: 2, public_key_hash, needs: 2, approvers: Vec::new() };
        let key = ExpectedKey { version: 2, public_key_hash };
        assert!(check_key(&summary, Some(key), Some(&"AB".repeat(32))).is_ok());
        assert!(check_key(&summary, Some(ExpectedKey { version: 1, ..key }), None).is_err());
        assert!(
            check_key(&summary, Some(ExpectedKey { public_key_hash: Some([2; 32]), ..key }), None).is_err()
        );
        assert!(check_key(&summary, None, Some("ab")).is_err());
    }
}

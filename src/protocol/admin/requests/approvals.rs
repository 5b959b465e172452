//! The requests of `strongroom approver` and `strongroom approval`.

use super::{decode, encode};
use crate::admin::report::Output;
use serde_json::{Value, json};
use std::time::Duration;
use strongroom_base::codec::{DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::hint::{Hint, hint};
use strongroom_model::Id;
use strongroom_model::approval::{Approval, ApproverKey, Fingerprint, Statement};

/// The longest time for which a request for approval is valid.
pub const MAX_REQUEST_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

requests! {
    ListApprovers as "list_approvers" {} -> Output, "approver list", Anybody, Reads, NoLoginOnHost;

    AddApprover as "add_approver" {
        name as "name": String,
        key as "key": ApproverKey,
    } -> Output, "approver add", ManageUsers, Changes;

    ReplaceApprover as "replace_approver" {
        name as "name": String,
        key as "key": ApproverKey,
    } -> Output, "approver replace", ManageUsers, Changes;

    RemoveApprover as "remove_approver" { name as "name": String } -> Output, "approver remove", ManageUsers, Changes;

    ShowQuorum as "show_quorum" {} -> Output, "quorum show", Anybody, Reads, NoLoginOnHost;

    /// Requests a change of the officers' quorum, or carries it out if it was requested before.
    SetQuorum as "set_quorum" {
        /// `None` turns the quorum off.
        needs as "needs": Option<usize>,
        approvers as "approvers": Vec<String>,
    } -> Output, "quorum set", ManageUsers, Changes;

    /// Lists the requests for approval that this host holds.
    ListRequests as "list_requests" {} -> RequestList, "quorum list", Anybody, Reads, NoLoginOnHost;

    ApproveRequest as "approve_request" {
        id as "id": Id,
        approval as "approval": Approval,
        /// The approver's encrypted share, if the request collects shares. Otherwise it is empty.
        attachment as "attachment": Vec<u8>,
    } -> RequestView, "quorum approve", Anybody, Changes, NoLoginOnHost;

    CancelRequest as "cancel_request" { id as "id": Id } -> (), "quorum cancel", OwnAccount, Changes;

    /// Makes this connection's covered acts fail, and has the host remember the first of them. It is a change, because it
    /// must not be repeated at another host.
    BeginRequest as "begin_request" {} -> (), "quorum request", Anybody, Changes, NoLoginOnHost;

    /// Ends what [`BeginRequest`] began, and makes a request for the remembered act, if there is one.
    FinishRequest as "finish_request" {
        /// How long the request is valid. `None` means a day.
        seconds as "seconds": Option<u64>,
    } -> Option<RequestView>, "quorum request", Anybody, Changes, NoLoginOnHost;
}

strongroom_base::records! {
    /// A request for approval at one host. Approvers sign only the statement; the other fields are the host's word.
    #[derive(Clone)]
    RequestView {
        statement as "statement": Statement,
        /// The approvers' encrypted shares, if the request collects them. Otherwise it is empty.
        attachment as "attachment": Vec<u8>,
        /// The X25519 key for which approvers encrypt their shares.
        share_recipient as "share_recipient": Option<[u8; 32]>,
        /// The keys that have signed.
        signed_with as "signed_with": Vec<Fingerprint>,
        approved_by as "approved_by": Vec<String>,
        /// The approvers whose signatures would help.
        waits_for as "waits_for": Vec<String>,
        /// Each unmet condition, in words.
        missing as "missing": Vec<String>,
        is_approved as "is_approved": bool,
    }
}

impl RequestView {
    pub fn id(&self) -> Id {
        self.statement.nonce
    }

    /// The request as `--json` shows it.
    pub fn to_json(&self) -> Value {
        let Statement { act, host, requester, .. } = &self.statement;
        json!({
            "id": self.id().to_string(),
            "act": act.kind().name,
            "description": act.to_string(),
            "host": host.name,
            "requester": requester.as_ref().map(|requester| &requester.name),
            "expires": self.statement.format_expiry(),
            "approved_by": self.approved_by,
            "waits_for": self.waits_for,
            "approved": self.is_approved,
        })
    }

    /// Describes a request that was just made, and the next steps.
    pub fn describe_as_new(&self) -> Output {
        let (id, Statement { act, .. }) = (self.id(), &self.statement);
        let next = match self.is_approved {
            true => "It is approved. Run the command itself to carry it out.".into(),
            false => hint!(
                "It waits for {missing}.\nEach of them runs: `strongroom quorum approve {id} --approver-key FILE`\nThen run \
                 the command itself, with the same arguments.",
                id,
                missing = self.missing.join(", and for ")
            ),
        };
        let text = format!("Request {id} is valid until {}: {act}.\n", self.statement.format_expiry());
        Output::message(Hint::from(text) + next, self.to_json())
    }
}

/// The requests that one host holds, oldest first.
pub struct RequestList {
    pub requests: Vec<RequestView>,
    /// The number of further requests that the reader cannot decode, such as those for acts of a later release.
    pub unreadable: usize,
}

/// Each request is encoded separately, so that one that cannot be decoded does not hide the others.
impl Field for RequestList {
    fn write(&self, to: &mut Writer) {
        to.fields(&[("requests", &self.requests.iter().map(|request| encode(request)).collect::<Vec<_>>())]);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let encoded: Vec<Vec<u8>> = Fields::read(from)?.take("requests")?;
        let decode_one = |request: &Vec<u8>| decode(request, request.len()).ok();
        let requests: Vec<_> = encoded.iter().filter_map(decode_one).collect();
        Ok(RequestList { unreadable: encoded.len() - requests.len(), requests })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::approval::{Act, Named, acts};

    #[test]
    fn damaged_request_does_not_hide_the_others() {
        let named = Named::new("one", Id([1; 16]));
        let statement = Statement {
            act: Act::new(&acts::QUORUM_OFF),
            token: named.clone(),
            host: named,
            requester: None,
            expires: 1,
            nonce: Id([2; 16]),
            authority: [3; 32],
        };
        let intact = encode(&RequestView {
            statement: statement.clone(),
            attachment: Vec::new(),
            share_recipient: Some([4; 32]),
            signed_with: vec![Fingerprint([5; 32])],
            approved_by: vec!["alice".into()],
            waits_for: Vec::new(),
            missing: Vec::new(),
            is_approved: true,
        });
        for position in 0..intact.len() {
            let mut altered = intact.clone();
            altered[position] ^= 1 << (position % 8);
            let mut list = Writer::with_prefix(Vec::new());
            list.fields(&[("requests", &vec![intact[..position].to_vec(), altered, intact.clone()])]);
            let list: RequestList = decode(&list.finish(), 100).unwrap();
            assert!(list.unreadable >= 1 && list.unreadable + list.requests.len() == 3);
            assert_eq!(list.requests.last().unwrap().statement, statement);
        }
    }
}

//! The requests of `strongroom approver` and `strongroom approval`.

use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use std::time::Duration;
use strongroom_base::error::{Code, Error, printable};
use strongroom_model::approval::{Approval, Approver, DEFAULT_LIFETIME};
use strongroom_protocol::admin::requests::approvals::{
    AddApprover, ApproveRequest, BeginRequest, CancelRequest, FinishRequest, ListApprovers, ListRequests,
    RemoveApprover, ReplaceApprover, RequestList, RequestView, SetQuorum, ShowQuorum,
};
use strongroom_server::control::SERVICE_LOG_ONLY;
use strongroom_token::KeyMargin;
use strongroom_token::approvals::{ApprovalProgress, GivenApproval, PendingRequest, Registry};
use strongroom_token::quorum::QuorumOutcome;

impl Host<'_> {
    /// Returns a request as the command gets it.
    pub(crate) fn view_request(&self, registry: &Registry, request: &PendingRequest) -> RequestView {
        let ApprovalProgress { approved_by, waits_for, missing } = request.progress(registry);
        RequestView {
            statement: request.statement.clone(),
            attachment: request.attachment().to_vec(),
            share_recipient: self.token.share_recipient(request.id()),
            signed_with: request.approvals.iter().map(|approval| approval.key.fingerprint()).collect(),
            is_approved: missing.is_empty(),
            approved_by,
            waits_for,
            missing,
        }
    }

    /// Converts an error whose reason the caller may understand even without a login. `message` says what did not happen.
    pub(crate) fn explain_refusal(&self, message: &str, error: Error) -> Failure {
        let (Code::ActionProhibited | Code::ArgumentsBad, Some(reason)) =
            (error.code(), error.reasons().last())
        else {
            return error.into();
        };
        if self.connection.is_some() {
            log::warn!(target: SERVICE_LOG_ONLY, "{reason}");
        }
        failure!("{message}: {}.", printable(reason.text()))
    }

    /// Converts the error of a change to the approvers or the quorum.
    fn map_registry_error(&self, error: Error, unchanged: &str) -> Failure {
        error.explain(|code| match code {
            Code::TokenWriteProtected if self.token.config().cluster.is_some() => {
                failure!("{unchanged}: such a change always needs the cluster's majority.")
                    .hint("try again when `strongroom cluster status` shows this host in sync.")
            }
            _ => self.map_change_error(Error::new(code), unchanged),
        })
    }

    fn warn_if_quorum_has_no_spare(&self) -> Result<(), Failure> {
        if let Some(quorum) = self.token.registry()?.quorum {
            self.warn_if_all_are_needed(quorum.needs, quorum.approvers.len());
        }
        Ok(())
    }

    /// Names the closed keys that have fewer registered approvers than `before`, and none to spare.
    fn warn_about_weakened_keys(&self, before: &[KeyMargin]) -> Result<(), Failure> {
        let now = self.token.closed_key_margins()?;
        let is_weakened = |key: &&KeyMargin| key.registered <= key.needs && !before.contains(key);
        for KeyMargin { id, owner, needs, registered, .. } in now.iter().filter(is_weakened) {
            let state = match registered < needs {
                true => "has too few other approvers, so it still accepts the former key",
                false => "now needs all of its remaining approvers",
            };
            self.notice(format!(
                "Warning: the closed key {id} of {owner} {state}. Its owner should run `strongroom key set-approvers`."
            ));
        }
        Ok(())
    }

    /// Names the members that have not yet received the token's first approver, and so still decide without catching up.
    fn warn_about_unaware_members(&self) -> Result<(), Failure> {
        let is_first = self.token.registry()?.approvers.len() == 1;
        let unaware =
            if is_first { self.token.unconfirmed_members()?.unwrap_or_default() } else { Vec::new() };
        if !unaware.is_empty() {
            self.notice(format!(
                "Warning: these members do not know yet that the token has approvers: {}. Until `strongroom cluster \
                 status` shows them in sync, an officer with a shell there can act without approval.",
                unaware.join(", ")
            ));
        }
        Ok(())
    }

    fn warn_if_all_are_needed(&self, needs: usize, approvers: usize) {
        if needs == approvers {
            self.notice(format!(
                "Warning: the quorum needs all of its {needs} approvers. If one of them loses their key or passphrase, \
                 nobody can administer this token until an officer runs `strongroom emergency quorum-off`. \
                 Give it one more approver than it needs."
            ));
        }
    }
}

impl Execute<ListApprovers> for Host<'_> {
    fn execute(&mut self, _: ListApprovers) -> CommandResult {
        let registry = self.token.registry()?;
        let summarize = |Approver { name, key }: &Approver| {
            json!({
                "name": name,
                "fingerprint": key.fingerprint().to_string(),
                "opens_keys": key.encryption_key().is_some(),
                "in_quorum": registry.is_in_quorum(name),
            })
        };
        let describe = |approver: &Approver| {
            let mut row = summarize(approver);
            row["public_key"] = json!(approver.key.to_string());
            row
        };
        let approvers = registry.approvers.iter();
        Ok(Output::rows_with_table(
            "approvers",
            approvers.clone().map(describe).collect(),
            approvers.map(summarize).collect(),
        ))
    }
}

impl Execute<AddApprover> for Host<'_> {
    fn execute(&mut self, AddApprover { name, key }: AddApprover) -> CommandResult {
        self.token
            .add_approver(self.access(), &name, &key)
            .map_err(|error| self.map_registry_error(error, &format!("{name} was not added")))?;
        self.warn_about_unaware_members()?;
        let fingerprint = key.fingerprint().to_string();
        let text = format!("{name} is an approver, with the key {fingerprint}.");
        Ok(Output::message(text, json!({ "name": name, "fingerprint": fingerprint })))
    }
}

impl Execute<ReplaceApprover> for Host<'_> {
    fn execute(&mut self, ReplaceApprover { name, key }: ReplaceApprover) -> CommandResult {
        let keys = self.token.closed_key_margins()?;
        let former = self.token.registry()?.approvers.into_iter().find(|approver| approver.name == name);
        self.token.replace_approver(self.access(), &name, &key).map_err(|error| {
            self.map_registry_error(error, &format!("The key of {name} was not replaced"))
        })?;
        self.warn_about_weakened_keys(&keys)?;
        let fingerprint = key.fingerprint().to_string();
        if let Some(former) = former {
            self.note_change(
                &format!("the key of {name}"),
                former.key.fingerprint().to_string(),
                fingerprint.clone(),
            );
        }
        let text = format!(
            "{name} now has the key {fingerprint}. The former key is revoked, and can never be registered again.\nA closed key that \
             {name} could open accepts the new key only after `strongroom key set-approvers`."
        );
        Ok(Output::message(text, json!({ "name": name, "fingerprint": fingerprint })))
    }
}

impl Execute<RemoveApprover> for Host<'_> {
    fn execute(&mut self, RemoveApprover { name }: RemoveApprover) -> CommandResult {
        let keys = self.token.closed_key_margins()?;
        self.token
            .remove_approver(self.access(), &name)
            .map_err(|error| self.map_registry_error(error, &format!("{name} was not removed")))?;
        self.warn_if_quorum_has_no_spare()?;
        self.warn_about_weakened_keys(&keys)?;
        Ok(Output::message(format!("{name} is no longer an approver."), json!({ "name": name })))
    }
}

fn describe_quorum(registry: &Registry) -> Output {
    match &registry.quorum {
        Some(quorum) => Output::message(
            format!(
                "Officers' acts need the approval of {} of {}.",
                quorum.needs,
                quorum.approvers.join(", ")
            ),
            json!({ "enabled": true, "needs": quorum.needs, "approvers": quorum.approvers }),
        ),
        None => Output::message(
            "There is no quorum: each officer acts alone.",
            json!({ "enabled": false, "needs": null, "approvers": [] }),
        ),
    }
}

fn summarize_quorum(registry: &Registry) -> String {
    registry
        .quorum
        .as_ref()
        .map(|quorum| format!("{} of {}", quorum.needs, quorum.approvers.join(", ")))
        .unwrap_or_default()
}

impl Execute<ShowQuorum> for Host<'_> {
    fn execute(&mut self, _: ShowQuorum) -> CommandResult {
        Ok(describe_quorum(&self.token.registry()?))
    }
}

impl Execute<SetQuorum> for Host<'_> {
    fn execute(&mut self, SetQuorum { needs, approvers }: SetQuorum) -> CommandResult {
        let before = self.token.registry().ok();
        let outcome = self
            .token
            .set_quorum(self.access(), needs.map(|needs| (needs, &approvers[..])))
            .map_err(|error| self.map_registry_error(error, "The quorum was not set"))?;
        needs.into_iter().for_each(|needs| self.warn_if_all_are_needed(needs, approvers.len()));
        let registry = self.token.registry()?;
        if let Some(before) = before {
            self.note_change("the quorum", summarize_quorum(&before), summarize_quorum(&registry));
        }
        Ok(match outcome {
            QuorumOutcome::Done => describe_quorum(&registry).with("done", json!(true)),
            QuorumOutcome::Requested(request) => {
                let output = self.view_request(&registry, &request).describe_as_new();
                output.append_line("Until then, nothing has changed.").with("done", json!(false))
            }
        })
    }
}

impl Execute<ListRequests> for Host<'_> {
    fn execute(&mut self, _: ListRequests) -> Result<RequestList, Failure> {
        let (registry, requests) = (self.token.registry()?, self.token.pending_requests()?);
        let requests = requests.iter().map(|request| self.view_request(&registry, request)).collect();
        Ok(RequestList { requests, unreadable: 0 })
    }
}

impl Execute<ApproveRequest> for Host<'_> {
    fn execute(&mut self, request: ApproveRequest) -> Result<RequestView, Failure> {
        let ApproveRequest { id, approval: Approval { key, signature }, attachment } = request;
        let approval = GivenApproval { key, signature, attachment };
        let request = match self.find_approved_opening(id)? {
            Some(request) => request,
            None => self
                .token
                .approve_request(id, approval)
                .map_err(|error| self.explain_refusal("The approval was refused", error))?,
        };
        self.complete_opening(&request)?;
        Ok(self.view_request(&self.token.registry()?, &request))
    }
}

impl Execute<CancelRequest> for Host<'_> {
    fn execute(&mut self, CancelRequest { id }: CancelRequest) -> Result<(), Failure> {
        self.token
            .cancel_request(self.access(), id)
            .map_err(|error| self.explain_refusal("Nothing was cancelled", error))
    }
}

impl Execute<BeginRequest> for Host<'_> {
    fn execute(&mut self, _: BeginRequest) -> Result<(), Failure> {
        self.token.begin_requesting();
        Ok(())
    }
}

impl Execute<FinishRequest> for Host<'_> {
    fn execute(&mut self, FinishRequest { seconds }: FinishRequest) -> Result<Option<RequestView>, Failure> {
        let lifetime = seconds.map_or(DEFAULT_LIFETIME, Duration::from_secs);
        let request = self
            .token
            .finish_requesting(lifetime)
            .map_err(|error| self.explain_refusal("No request was made", error))?;
        let registry = self.token.registry()?;
        Ok(request.map(|request| self.view_request(&registry, &request)))
    }
}

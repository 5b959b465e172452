//! The requests of `strongroom user reset`.

use crate::{CommandResult, Execute, Host, Output};
use serde::Serialize;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_protocol::admin::requests::users::{ApproveReset, CancelReset, ListResets, RequestReset};
use strongroom_protocol::admin::wording::format_timestamp;
use strongroom_token::{Access, ShareholderStatus, Token, UserInfo};

impl Execute<RequestReset> for Host<'_> {
    fn execute(&mut self, request: RequestReset) -> CommandResult {
        run_reset_operation(self, &request.user, Token::request_reset, |user| match user.part {
            None => {
                "Reset requested; when enough officers have approved it, finish it with `strongroom user \
                 set-password`."
            }
            Some(_) => "Requested approval from the other officers.",
        })
    }
}

impl Execute<ApproveReset> for Host<'_> {
    fn execute(&mut self, request: ApproveReset) -> CommandResult {
        let approve = |token: &Token, access: Access<'_>, name: &str| {
            token.approve_reset(access, name, request.requester.as_deref())
        };
        run_reset_operation(self, &request.user, approve, |user| match user.part {
            Some(ShareholderStatus::Shareholder) => {
                "Approved: the officer is now in the reset quorum for passwords set from now on."
            }
            _ => "Approved.",
        })
    }
}

impl Execute<CancelReset> for Host<'_> {
    fn execute(&mut self, request: CancelReset) -> CommandResult {
        run_reset_operation(self, &request.user, Token::cancel_reset, |_| "The request is cancelled.")
    }
}

impl Execute<ListResets> for Host<'_> {
    fn execute(&mut self, _: ListResets) -> CommandResult {
        let resets = self.token.pending_resets(self.access())?.into_iter().map(|reset| PendingResetRow {
            username: reset.user,
            asked_for: if reset.shareholder { "part in resets" } else { "new password" },
            asked_by: reset.officer,
            approved_by: reset.approved,
            needed: reset.needed,
            expires: format_timestamp(reset.expires),
        });
        Ok(Output::rows("resets", resets.collect()))
    }
}

#[derive(Serialize)]
struct PendingResetRow {
    username: String,
    /// What the request asks for: a user's password reset, or an officer's admission to the reset quorum.
    asked_for: &'static str,
    asked_by: String,
    approved_by: Vec<String>,
    needed: u32,
    /// When the request expires, in RFC 3339 format and UTC.
    expires: String,
}

fn run_reset_operation(
    host: &Host<'_>,
    name: &str,
    operation: impl FnOnce(&Token, Access<'_>, &str) -> Result<(), Error>,
    success_message: impl FnOnce(&UserInfo) -> &'static str,
) -> CommandResult {
    operation(host.token, host.access(), name)
        .map_err(|error| host.map_change_error(error, &format!("The request for {name} was rejected")))?;
    let sentence = host.token.user(name)?.map_or("", |user| success_message(&user));
    Ok(Output::message(sentence, json!({ "username": name })))
}

//! `strongroom reset`: lets a quorum of officers approve a user's password reset, or admit a new officer to that
//! quorum. It applies only to tokens with the password reset policy `quorum`.

use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Output, format_timestamp};
use crate::wording::map_user_change_error;
use serde::Serialize;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_token::{Access, ShareholderStatus, Token, UserInfo};

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Ask the other officers to approve a user's password reset, or to admit a new officer to the reset quorum.
    ///
    /// When enough officers have approved a reset, `user set-password` completes it.
    Request {
        /// The name of the user or the new officer.
        name: String,
    },
    /// Approve another officer's request.
    Approve {
        /// The name of the user or the new officer.
        name: String,
    },
    /// Cancel a request.
    Cancel {
        /// The name of the user or the new officer.
        name: String,
    },
    /// List the requests.
    List,
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            Command::Request { name } => {
                run_reset_operation(context, name, Token::request_reset, |user| match user.part {
                    None => {
                        "Reset requested; when enough officers have approved it, finish it with `strongroom user \
                         set-password`."
                    }
                    Some(_) => "Requested approval from the other officers.",
                })
            }
            Command::Approve { name } => {
                run_reset_operation(context, name, Token::approve_reset, |user| match user.part {
                    Some(ShareholderStatus::Shareholder) => {
                        "Approved: the officer is now in the reset quorum for passwords set from now on."
                    }
                    _ => "Approved.",
                })
            }
            Command::Cancel { name } => {
                run_reset_operation(context, name, Token::cancel_reset, |_| "The request is cancelled.")
            }
            Command::List => list_pending_resets(context),
        }
    }
}

fn run_reset_operation(
    context: &mut Context,
    name: &str,
    operation: impl FnOnce(&Token, Access<'_>, &str) -> Result<(), Error>,
    success_message: impl FnOnce(&UserInfo) -> &'static str,
) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    operation(token, officer.access(), name).map_err(|error| {
        map_user_change_error(context, error, &format!("The request for {name} was rejected"))
    })?;
    let sentence = token.user(name)?.map_or("", |user| success_message(&user));
    Ok(Output::message(sentence, json!({ "username": name })))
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

fn list_pending_resets(context: &mut Context) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    let resets = context.require_ready_token()?.pending_resets(officer.access())?.into_iter().map(|reset| {
        PendingResetRow {
            username: reset.user,
            asked_for: if reset.shareholder { "part in resets" } else { "new password" },
            asked_by: reset.officer,
            approved_by: reset.approved,
            needed: reset.needed,
            expires: format_timestamp(reset.expires),
        }
    });
    Ok(Output::rows("resets", resets.collect()))
}

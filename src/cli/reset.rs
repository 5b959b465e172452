//! `strongroom user reset`: lets a quorum of officers approve a user's password reset, or admit a new officer to that
//! quorum. It applies only to tokens with the password reset policy `quorum`.

use crate::context::{Context, Run};
use crate::output::CommandResult;
use strongroom_protocol::admin::requests::users::{ApproveReset, CancelReset, ListResets, RequestReset};

#[derive(clap::Subcommand)]
pub(crate) enum ResetCommand {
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
        /// Approve only if this officer has made the request. The requester gains access to the user's keys.
        #[arg(long, value_name = "OFFICER")]
        requester: Option<String>,
    },
    /// Cancel a request.
    Cancel {
        /// The name of the user or the new officer.
        name: String,
    },
    /// List the requests.
    List,
}

impl Run for ResetCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ResetCommand::Request { name } => context.administer(RequestReset { user: name.clone() }),
            ResetCommand::Approve { name, requester } => {
                context.administer(ApproveReset { user: name.clone(), requester: requester.clone() })
            }
            ResetCommand::Cancel { name } => context.administer(CancelReset { user: name.clone() }),
            ResetCommand::List => context.administer(ListResets {}),
        }
    }
}

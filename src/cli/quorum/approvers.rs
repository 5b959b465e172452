//! The commands of `strongroom approver` that concern a token: they list and change its approvers.

use crate::Run;
use crate::approver::read_public_key;
use crate::context::Context;
use crate::output::CommandResult;
use strongroom_protocol::admin::requests::approvals::{
    AddApprover, ListApprovers, RemoveApprover, ReplaceApprover,
};

#[derive(clap::Subcommand)]
pub(crate) enum RegistryCommand {
    /// Register an approver's public key with the token. Needs an officer.
    ///
    /// An approver is not a user, and has no password. `quorum set` and `key create --approvers` give approvers their
    /// tasks.
    Add(NameAndKey),
    /// Give an approver another key, for example after they have lost theirs. Needs an officer.
    ///
    /// If the approver belongs to the officers' quorum, the request also needs a signature by the new key.
    Replace(NameAndKey),
    /// Remove an approver and revoke their key for good, unless the quorum would have too few. Needs an officer.
    Remove {
        /// The approver's name.
        name: String,
    },
    /// List the token's approvers. Needs no login.
    List,
}

#[derive(clap::Args)]
pub(crate) struct NameAndKey {
    /// The approver's name: 1 to 64 letters, digits and . _ - @
    name: String,
    /// The line that `approver keygen` has printed, a public key of OpenSSH, or a file with either.
    #[arg(long, value_name = "LINE|FILE")]
    public_key: String,
}

impl Run for RegistryCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            RegistryCommand::Add(NameAndKey { name, public_key }) => {
                context.administer(AddApprover { name: name.clone(), key: read_public_key(public_key)? })
            }
            RegistryCommand::Replace(NameAndKey { name, public_key }) => {
                context.administer(ReplaceApprover { name: name.clone(), key: read_public_key(public_key)? })
            }
            RegistryCommand::Remove { name } => context.administer(RemoveApprover { name: name.clone() }),
            RegistryCommand::List => context.administer(ListApprovers {}),
        }
    }
}

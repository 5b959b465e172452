//! `strongroom host key`: shows or renews this host's TLS key, which remote clients pin.

use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use serde_json::json;
use strongroom_admin::clients::hosts::{build_trust_line, format_trust_command};
use strongroom_base::error::{Code, Error};

/// Print the line that makes clients trust this host's key, or renew that key.
#[derive(clap::Args)]
pub(crate) struct ShowHostKey {
    /// Generate a new key first, if the token's file and its seal key may have been stolen. Clients cannot connect
    /// until they have run the new line. Not for a member of a cluster.
    #[arg(long)]
    renew: bool,
}

impl ShowHostKey {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.require_ready_token()?;
        if self.renew {
            let officer = context.log_in_officer(false)?;
            token.renew_host_key(officer.access()).map_err(|error| error.explain(|code| match code {
                Code::ActionProhibited if token.member_id().is_ok_and(|member| member.is_some()) => {
                    Failure::new(
                        "This host is a member of a cluster, so its key cannot be renewed: the other members \
                         identify it by that key.",
                    )
                    .hint("remove this host with `strongroom cluster remove` on another member, and then join it again.")
                }
                _ => code.into(),
            }))?;
        }
        let fingerprint = token.host_identity()?.ok_or(Error::TokenNotRecognized)?.fingerprint();
        let line = build_trust_line(token, &context.config()?.service)?;
        let mut clients: Vec<String> = token.clients()?.into_iter().map(|client| client.name).collect();
        clients.sort();
        let introduction = match self.renew {
            true => format!(
                "This host has a new key, {fingerprint}. Earlier login tickets and open invitations are no longer \
                 valid.\nUntil a client has run the command below, it still trusts the old key, and therefore any \
                 copy of the token. Run the command on each client ({}), and restart the programs there:",
                if clients.is_empty() { "there is none".into() } else { clients.join(", ") }
            ),
            false => format!(
                "This host's key is {fingerprint}. This line is not secret. It makes a client trust exactly the \
                 current hosts:"
            ),
        };
        Ok(Output::message(
            format!("{introduction}\n{}", format_trust_command(&line)),
            json!({ "fingerprint": fingerprint, "renewed": self.renew, "clients": clients, "line": line.to_string() }),
        ))
    }
}

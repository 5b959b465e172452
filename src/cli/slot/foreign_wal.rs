//! `slot resolve-wal`: chooses between a token file and a WAL that belongs to another state of the token.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output, failure};
use serde_json::json;
use strongroom_store::{Store, WalRemedy};

/// Set aside a WAL that belongs to another state of the token file, so that the token opens again.
///
/// A copy that replaces only one of the two files causes this. Nothing is deleted, and a WAL that continues the token
/// file is left alone. Needs no login.
#[derive(clap::Args)]
pub(crate) struct ResolveWal {
    /// Keep the WAL's changes, and give up those that only the token file has. The token must be sound with the WAL.
    #[arg(long)]
    apply: bool,
}

impl Run for ResolveWal {
    fn run(&self, context: &mut Context) -> CommandResult {
        let slot = context.require_existing_token()?.config();
        let remedy = if self.apply { WalRemedy::Apply } else { WalRemedy::SetAside };
        let kept = Store::resolve_foreign_wal(slot, remedy)
            .map_err(|error| failure!("The WAL is still there.").caused_by(error))?;
        let Some(kept) = kept else {
            crate::ignored::warn_unless_used(false, "--apply", "there is no foreign WAL");
            let message =
                format!("{} has no WAL of another state; nothing was changed.", slot.path.display());
            return Ok(Output::message(message, json!({ "set_aside": null })));
        };
        let done =
            if self.apply { "Applied the WAL, and saved the former token file" } else { "Set the WAL aside" };
        let message = format!(
            "{done} as {}.\nThe token lacks the changes that only that file has. Repeat those that you made at this \
             copy, above all locks, suspensions and deletions. Then delete the file, which may hold keys.",
            kept.display()
        );
        Ok(Output::message(message, json!({ "set_aside": kept.to_string_lossy() })))
    }
}

//! `strongroom verify`: checks the token file of this machine, or of one host.

use crate::Run;
use crate::context::Context;
use crate::output::CommandResult;
use crate::progress::Progress;
use strongroom_client::admin::requests::backup::VerifyToken;

#[derive(clap::Args)]
pub(crate) struct Verify {}

impl Run for Verify {
    fn run(&self, context: &mut Context) -> CommandResult {
        let result = Progress::follow_host_request(context, VerifyToken {}, "records");
        #[cfg(unix)]
        if result.is_err()
            && let Ok(slot) = context.slot()
            && let Some((found, next)) = crate::permission_denied::diagnose_unreadable_token(&slot.path)
        {
            return Err(crate::output::Failure::new(format!("{found}.")).next(next));
        }
        result
    }
}

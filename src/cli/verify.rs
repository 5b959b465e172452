//! `strongroom verify`: checks the token file of this machine, or of one host.

use crate::context::{Context, Run};
use crate::output::CommandResult;
use crate::progress::Progress;
use strongroom_protocol::admin::requests::backup::VerifyToken;

#[derive(clap::Args)]
pub(crate) struct Verify {}

impl Run for Verify {
    fn run(&self, context: &mut Context) -> CommandResult {
        Progress::follow_host_request(context, VerifyToken {}, "records")
    }
}

//! `strongroom cluster resync`: reads all records from etcd again.

use crate::Run;
use crate::cluster::membership::etcd_config;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use crate::progress::Progress;
use serde_json::json;
use strongroom_admin::cluster::{build_replication_error, map_not_a_member_error};
use strongroom_base::error::Error;
use strongroom_replication::ReplicationError;
use strongroom_replication::compare::{ResyncError, resync};

/// Read all records from etcd again, and send the records that etcd lacks.
#[derive(clap::Args)]
pub(crate) struct Resync {}

impl Run for Resync {
    fn run(&self, context: &mut Context) -> CommandResult {
        let etcd = etcd_config(context)?;
        let token = context.require_ready_token()?;
        let mut progress = Progress::new("records");
        let done = resync(token, &etcd, &mut |done, all| progress.update(done, all));
        progress.finish();
        let done = done.map_err(|unread| match unread {
            ResyncError::Stop(ReplicationError::Local(error @ Error::ActionProhibited)) => {
                map_not_a_member_error(error)
            }
            ResyncError::Stop(stop) => build_replication_error("The resync did not read all records.", stop),
            ResyncError::Postponed(why) => {
                Failure::new("This host will resync when etcd is reachable again.").because(why).hint(
                    "no action is needed; `strongroom cluster status` shows when etcd is reachable again.",
                )
            }
        })?;
        let by = if done.by_agent { "this host's replication process" } else { "this command" };
        let mut sentence = format!("All records were read again by {by}.");
        if let (Some(taken), Some(sent)) = (done.received, done.sent) {
            sentence += &format!(" Taken: {taken} records. Sent: {sent}.");
        }
        let data = json!({
            "by_agent": done.by_agent, "taken": done.received, "sent": done.sent, "pending": done.pending
        });
        if done.pending > 0 {
            sentence += &format!(" etcd still lacks {} records.", done.pending);
            return Err(Failure::new(sentence)
                .hint("run `strongroom cluster status`, and read this host's last error.")
                .with_output(Output::bytes(Vec::new(), data)));
        }
        Ok(Output::message(sentence, data))
    }
}

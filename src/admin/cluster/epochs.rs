//! `strongroom cluster rotate`: begins a new epoch (key generation), which replaces the keys that encrypt replicated data.

use super::{build_replication_error, etcd_config, map_not_a_member_error};
use crate::{CommandResult, Execute, Failure, Host, Output};
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_protocol::admin::requests::cluster::RotateEpoch;
use strongroom_replication::{ReplicationError, epochs};

pub(super) fn map_rotation_error(result: Result<u32, ReplicationError>, what: &str) -> Result<u32, Failure> {
    result.map_err(|stop| match stop {
        ReplicationError::Local(error @ Error::ActionProhibited) => map_not_a_member_error(error),
        other => build_replication_error(what, other),
    })
}

impl Execute<RotateEpoch> for Host<'_> {
    fn execute(&mut self, _: RotateEpoch) -> CommandResult {
        let etcd = etcd_config(self.token.config())?;
        let epoch = map_rotation_error(
            epochs::rotate_epoch(self.token, etcd, self.access(), None),
            "The new epoch did not begin.",
        )?;
        let sentence = format!(
            "Epoch {epoch} begins. The members re-encrypt everything; `strongroom cluster status` shows their \
         progress."
        );
        Ok(Output::message(sentence, json!({ "epoch": epoch })))
    }
}

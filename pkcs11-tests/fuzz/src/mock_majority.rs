//! Stands in for etcd where a member must catch up before an act. It has no news, and accepts every change.

use std::time::Instant;
use strongroom_base::error::Result;
use strongroom_model::config::ClusterConfig;
use strongroom_store::{RecordHeader, ReplicationOutcome, Store};
use strongroom_token::Token;
use strongroom_token::replica::majority::{MajorityWriter, PendingWrite};

pub struct MockMajority;

impl MajorityWriter for MockMajority {
    fn prepare_write<'a>(
        &self,
        _: &'a Token,
        _: &'a ClusterConfig,
        _: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>> {
        Ok(Box::new(MockMajority))
    }
}

impl PendingWrite for MockMajority {
    fn has_caught_up(&self) -> bool {
        true
    }

    fn await_outcome(&mut self, _: &Store, _: &[RecordHeader], _: Instant) -> Result<ReplicationOutcome> {
        Ok(ReplicationOutcome::Replicated)
    }
}

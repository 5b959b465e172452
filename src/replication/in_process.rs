//! Replication inside a program that opens the token file directly, for hosts on which no replication daemon
//! (`strongroom agent`) runs. Implements the traits through which the token crate calls this crate.

use super::{background, confirmation, direct_write};
use std::any::Any;
use std::time::Instant;
use strongroom_base::error::Result;
use strongroom_model::config::{ClusterConfig, SlotConfig};
use strongroom_token::replica::majority::{MajorityWriter, PendingWrite};
use strongroom_token::replica::sync::ClusterSync;
use strongroom_token::{Member, Token};

pub(crate) struct InProcessReplication;

impl MajorityWriter for InProcessReplication {
    fn prepare_write<'a>(
        &self,
        token: &'a Token,
        cluster: &'a ClusterConfig,
        until: Instant,
    ) -> Result<Box<dyn PendingWrite + 'a>> {
        direct_write::prepare_majority_write(token, cluster, until)
    }

    fn await_confirmations(
        &self,
        token: &Token,
        cluster: &ClusterConfig,
        unconfirmed: &mut Vec<Member>,
        until: Instant,
    ) -> Result<()> {
        strongroom_crypto::stack::with_enough_stack(|| {
            confirmation::await_confirmations(token, cluster, unconfirmed, until)
        })
    }
}

impl ClusterSync for InProcessReplication {
    fn start(&self, slot: &SlotConfig) {
        background::start(slot);
    }

    fn stop(&self) {
        direct_write::close_idle_connection();
        background::stop();
    }

    fn before_fork(&self) -> (Vec<&'static Token>, Box<dyn Any>) {
        background::before_fork()
    }

    fn after_fork_in_child(&self) {
        background::forget_parent_threads();
    }
}

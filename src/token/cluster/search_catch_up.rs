//! Lets a service's search by name find what another host has just created.
//!
//! Programs look for a key, and create it if it is missing. Two workers on one machine may use different hosts, and
//! would otherwise make duplicates.

use crate::Token;
use crate::replica::freshness::{Freshness, SyncVerdict};
use cryptoki_sys::CKA_TOKEN;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_model::object::{Template, Value, is_search_by_name};
use strongroom_store::ReplicationWait;
use strongroom_store::sync_time::SyncRequest;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

fn can_catch_up(freshness: &Freshness) -> bool {
    freshness.stale_reason.is_none()
        && !matches!(
            freshness.verdict,
            SyncVerdict::NotRunning | SyncVerdict::Partitioned { is_reconnecting: false, .. }
        )
}

impl Token {
    /// Runs a program's search. At a service in a cluster, a search by label or ID that finds nothing is repeated once
    /// this host has caught up.
    pub fn search_with_catch_up<T>(
        &self,
        template: &Template,
        search: impl Fn() -> Result<T>,
        is_empty: impl Fn(&T) -> bool,
    ) -> Result<T> {
        let found = search()?;
        let may_be_elsewhere = self.is_application
            && is_empty(&found)
            && is_search_by_name(template)
            && !template.contains(&(CKA_TOKEN, Value::Bool(false)))
            && self.member_id()?.is_some();
        if !may_be_elsewhere || !can_catch_up(&self.freshness()) {
            return Ok(found);
        }
        self.catch_up_briefly();
        search()
    }

    /// Waits until this host has every change that the cluster had at the call, unless it is stale or has lost etcd.
    fn catch_up_briefly(&self) {
        let (deadline, mut wait) = (Instant::now() + CATCH_UP_TIMEOUT, ReplicationWait::new(self.path()));
        let request = SyncRequest::new(self.path());
        request.send();
        while wait.pause(deadline) {
            let freshness = self.freshness();
            if !can_catch_up(&freshness) || request.is_met_by(freshness.synced_at) {
                return;
            }
            request.send();
        }
    }
}

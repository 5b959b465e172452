//! Names the cluster members that have not applied this host's changes yet.

use crate::Token;
use std::time::{Duration, Instant};
use strongroom_base::error::{Result, without_error_logging};

/// How long a command waits for the other members to confirm its change. An older build confirms within a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);

impl Token {
    /// Waits briefly until all other members have applied the changes made on this host so far, and returns the sorted
    /// names of those that have not confirmed them. Returns `None` if the token is not in a cluster.
    pub fn unconfirmed_members(&self) -> Result<Option<Vec<String>>> {
        let Some(own) = self.member_id()? else { return Ok(None) };
        let mut unconfirmed = self.members()?;
        unconfirmed.retain(|member| member.id != own);
        if let Some(cluster) = self.config.cluster.as_ref().filter(|_| !unconfirmed.is_empty()) {
            let until = Instant::now() + CONFIRMATION_TIMEOUT;
            // If this host cannot ask, for example because it was removed, no member has confirmed.
            let _ = without_error_logging(|| {
                self.majority_writer.await_confirmations(self, cluster, &mut unconfirmed, until)
            });
        }
        let mut names: Vec<_> = unconfirmed.into_iter().map(|member| member.name).collect();
        names.sort();
        Ok(Some(names))
    }
}

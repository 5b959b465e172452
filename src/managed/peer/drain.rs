//! Drains a member before its removal: it stops accepting changes, and this host waits until it has the earlier ones.
//!
//! The records arrive by ordinary replication. Nothing in a response is stored, and it can only end the wait.

use super::link::PeerLink;
use super::message::{self, PeerRequest};
use super::relay::Relay;
use super::tls::{ServerStream, within};
use super::{Peers, RESPONSE_TIMEOUT, outbound};
use std::io::{self, ErrorKind};
use std::time::Duration;
use strongroom_model::Id;
use strongroom_token::Token;
use tokio::time::sleep;

/// The longest time by which a member can delay its removal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

struct DrainResponse {
    /// The digest of the records that the member has written, or `None` while it has unsent ones.
    digest: Option<[u8; 32]>,
}

impl Peers {
    /// Returns whether the member refuses changes now, and this host's token has all that it has made.
    pub async fn drain(&self, member: Id) -> bool {
        let drained = within(DRAIN_TIMEOUT, async {
            let link = self.0.link(member).ok_or(ErrorKind::NotFound)?;
            loop {
                // A member responds once it has connected to this host, which may still be connecting to it.
                let digest = match request(&self.0, &link).await {
                    Err(error) if error.kind() == ErrorKind::NotConnected => None,
                    response => response?.digest,
                };
                if let Some(digest) = digest
                    && digest == self.0.with_token(move |token| token.digest_records_by(member)).await?
                {
                    return Ok(());
                }
                sleep(RETRY_INTERVAL).await;
            }
        });
        drained
            .await
            .inspect_err(|error| log::info!("cluster: host {member} was not drained: {error}"))
            .is_ok()
    }
}

/// A host of release 0.4.0 closes the connection.
async fn request(relay: &Relay, link: &PeerLink) -> io::Result<DrainResponse> {
    let mut stream = outbound::connect_for_request(relay, link).await?;
    message::send(&mut stream, &PeerRequest::Drain).await?;
    message::receive(&mut stream).await
}

/// Serves a member's request to drain this host.
pub(super) async fn serve(relay: &Relay, link: &PeerLink, mut stream: ServerStream) -> io::Result<()> {
    // A copy's records say nothing about those of the member, and a reverted host has forgotten some of its own.
    if relay.quarantine().is_some() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    let _permit = link.inbound_exchanges.try_acquire().map_err(io::Error::other)?;
    let (requester, own) = (link.member.id, relay.roster().own);
    let fence = move |token: &Token| {
        token.fence_writes(requester)?;
        (token.store()?.count_unreplicated()? == 0).then(|| token.digest_records_by(own)).transpose()
    };
    let response = DrainResponse { digest: relay.with_token(fence).await? };
    log::warn!("cluster: {} is draining this host, which refuses changes meanwhile", link.member.name);
    within(RESPONSE_TIMEOUT, message::send(&mut stream, &response)).await
}

strongroom_base::records! { DrainResponse { digest as "digest" } }

//! Serves the connections of other hosts.
//!
//! A connection stays on the listener's runtime, and counts as unauthenticated, until its key is a member's and it has
//! sent a request. So nobody else can delay etcd's traffic with handshakes, or escape the service's limits.

use super::conversation::{Conversation, MAX_UNTRUSTED_ROUNDS};
use super::link::PeerLink;
use super::message::{self, MAX_MESSAGE_LENGTH, PeerRequest, TunnelResponse, Update};
use super::relay::Relay;
use super::tls::{self, ServerStream, within};
use super::{EXCHANGE_INTERVAL, Peers, RESPONSE_TIMEOUT, tunnel};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use strongroom_client::transport::tls::peer_key;
use strongroom_server::host_connections::{HANDSHAKE_TIMEOUT, HostConnection, HostHello};
use tokio::net::TcpStream;
use tokio::time::sleep;

/// How long a member may send no update, before its connections are closed.
const SILENCE_TIMEOUT: Duration = EXCHANGE_INTERVAL.saturating_add(RESPONSE_TIMEOUT);
/// The pause after each of a member's updates, which limits the work that it can cause.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(10);

/// Serves a connection of the peer protocol, for whichever of the service's tokens it names.
pub async fn accept(all: Vec<Peers>, connection: HostConnection) {
    let HostConnection { server_name, from, pending, hello, .. } = connection;
    // A host that was away may ask for a member that this one has replaced.
    let matching = all
        .into_iter()
        .filter_map(|Peers(relay)| Some((relay.roster().match_server_name(server_name.as_deref()?)?, relay)));
    let Some((_, relay)) = matching.max_by_key(|(is_exact, _)| *is_exact) else { return };
    match pending.within(HANDSHAKE_TIMEOUT, authenticate(&relay, hello, from)).await {
        Some(Ok(Some((stream, conversation, request)))) => {
            relay.runtime.clone().spawn(async move {
                if let Err(error) = serve_member(&relay, stream, conversation, request).await {
                    log::debug!("cluster: a connection from the member at {from} ended: {error}");
                }
            });
        }
        Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
            log::warn!("a connection from {from} was refused: {error}");
        }
        Some(Err(error)) => log::debug!("cluster: a connection from {from} ended: {error}"),
        Some(Ok(None)) | None => {}
    }
}

/// Completes the handshake, and answers the few updates that a host may send without being a member. Returns a member's
/// connection with its first unanswered request.
async fn authenticate(
    relay: &Arc<Relay>,
    hello: HostHello,
    from: IpAddr,
) -> io::Result<Option<(ServerStream, Conversation, PeerRequest)>> {
    let Some(identity) = relay.roster().identity.clone() else { return Ok(None) };
    let mut stream = tls::accept_peer(hello, identity).await?;
    let mut conversation =
        Conversation::new(relay, peer_key(stream.get_ref().1).ok_or(ErrorKind::InvalidData)?, from);
    stream.get_mut().0.remaining = Some((MAX_UNTRUSTED_ROUNDS + 1) * MAX_MESSAGE_LENGTH);
    for _ in 0..MAX_UNTRUSTED_ROUNDS {
        match message::receive(&mut stream).await? {
            request if conversation.is_trusted() => return Ok(Some((stream, conversation, request))),
            PeerRequest::Exchange(update) => answer(&mut stream, &mut conversation, *update).await?,
            PeerRequest::Drain => return Err(ErrorKind::PermissionDenied.into()),
            PeerRequest::Tunnel(..) => {
                let reason = "only members of the cluster can reach its etcd";
                message::send(&mut stream, &TunnelResponse { error: Some(reason.into()) }).await?;
                return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
            }
        }
    }
    Ok(None)
}

async fn answer(
    stream: &mut ServerStream,
    conversation: &mut Conversation,
    update: Update,
) -> io::Result<()> {
    conversation.apply(update, None).await?;
    let response = conversation.compose().await?;
    within(RESPONSE_TIMEOUT, message::send(stream, &response)).await
}

async fn serve_member(
    relay: &Arc<Relay>,
    mut stream: ServerStream,
    conversation: Conversation,
    request: PeerRequest,
) -> io::Result<()> {
    // Register the socket with this runtime, so that its events need not wake the listener's thread first.
    let wire = stream.get_mut().0;
    wire.stream = TcpStream::from_std(wire.stream.as_fd().try_clone_to_owned()?.into())?;
    wire.remaining = None;
    let link = relay.link(conversation.id).ok_or(ErrorKind::NotFound)?;
    match request {
        PeerRequest::Drain => super::drain::serve(relay, &link, stream).await,
        PeerRequest::Tunnel(socket, generation) => {
            tunnel::serve(relay, &link, stream, socket, generation).await
        }
        PeerRequest::Exchange(update) => {
            let _permit = link.inbound_exchanges.try_acquire().map_err(io::Error::other)?;
            let mut is_counted = false;
            let ended = answer_updates(relay, &link, stream, conversation, *update, &mut is_counted).await;
            let mut state = link.state.lock();
            state.inbound_exchanges -= usize::from(is_counted);
            // After a restart or a partition, the member may have a newer connection and newer tunnels.
            if state.last_inbound.is_some_and(|at| at.elapsed() >= SILENCE_TIMEOUT) {
                link.inbound_tunnels.close();
            }
            drop(state);
            relay.notify_change();
            ended
        }
    }
}

/// Answers a member's updates. Sets `is_counted` when it counts the connection as a sign that the member responds.
async fn answer_updates(
    relay: &Relay,
    link: &PeerLink,
    mut stream: ServerStream,
    mut conversation: Conversation,
    mut update: Update,
    is_counted: &mut bool,
) -> io::Result<()> {
    let mut untrusted_rounds = 0;
    while untrusted_rounds < MAX_UNTRUSTED_ROUNDS {
        answer(&mut stream, &mut conversation, update).await?;
        if !conversation.is_established() {
            untrusted_rounds += 1;
        } else if !std::mem::replace(is_counted, true) {
            link.state.lock().inbound_exchanges += 1;
            // The member is back, so this host need not wait for its backoff.
            link.wake.notify_one();
            relay.notify_change();
        }
        sleep(MIN_UPDATE_INTERVAL).await;
        update = match within(SILENCE_TIMEOUT, message::receive(&mut stream)).await? {
            PeerRequest::Exchange(update) => *update,
            PeerRequest::Tunnel(..) | PeerRequest::Drain => return Err(ErrorKind::InvalidData.into()),
        };
    }
    Ok(())
}

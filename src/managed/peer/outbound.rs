//! This host's connection to each other member, on which it sends an update every second and after each change.
//!
//! The connection also decides whether the member is reachable. When it fails, this host closes its tunnels to the
//! member, and opens none until it works again. So after a partition, nothing waits for TCP's retransmissions.

use super::conversation::{Conversation, MAX_UNTRUSTED_ROUNDS};
use super::link::PeerLink;
use super::message::{self, PeerRequest, PeerStanding, Update};
use super::relay::Relay;
use super::tls::{self, ClientStream, within};
use super::{EXCHANGE_INTERVAL, RESPONSE_TIMEOUT};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_client::transport::tls::peer_key;
use strongroom_model::Id;
use strongroom_protocol::directory::MemberAddress;
use strongroom_server::host_connections::HostProtocol;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How long this host dials a removed member to tell it. Later, that host learns of its removal when it dials a member.
const REMOVAL_NOTICE_PERIOD: Duration = Duration::from_secs(60);

/// Dials a member again and again, until one of the two hosts has left the cluster.
pub(super) async fn keep_in_contact(relay: Arc<Relay>, link: Arc<PeerLink>) {
    let (mut backoff, mut resolved) = (MIN_BACKOFF, Vec::new());
    while relay.roster().identity.is_some() && !is_finished(&link) {
        // A newer address can arrive during the handshake.
        let address = link.state.lock().address.clone();
        let error = match dial(&relay, link.member.id, address.as_ref(), &mut resolved).await {
            Ok(stream) => exchange_updates(&relay, &link, address, stream).await.err(),
            Err(error) => Some(error),
        };
        let was_connected = mark_disconnected(&relay, &link, error);
        backoff = if was_connected { MIN_BACKOFF } else { (backoff * 2).min(MAX_BACKOFF) };
        sleep(MIN_BACKOFF).await;
        let _ = timeout(backoff - MIN_BACKOFF, link.wake.notified()).await;
    }
    relay.forget_link(link.member.id);
}

fn is_finished(link: &PeerLink) -> bool {
    let state = link.state.lock();
    state.removed_at.is_some_and(|at| state.has_left || at.elapsed() > REMOVAL_NOTICE_PERIOD)
}

/// Connects to the member's address. `resolved` keeps the result of the last name lookup, in case the next one fails.
async fn dial(
    relay: &Relay,
    member: Id,
    address: Option<&MemberAddress>,
    resolved: &mut Vec<SocketAddr>,
) -> io::Result<ClientStream> {
    let signed =
        address.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "its address is not known yet"))?;
    match tokio::net::lookup_host(&signed.address).await {
        Ok(found) => *resolved = found.collect(),
        Err(error) if resolved.is_empty() => return Err(io::Error::other(error)),
        Err(_) => {}
    }
    connect(relay, member, resolved).await
}

/// Opens a further connection to a member that answers this host's updates, for a tunnel or a drain. A quarantined host
/// gets none, because it cannot speak for the member whose key it has.
pub(super) async fn connect_for_request(relay: &Relay, link: &PeerLink) -> io::Result<ClientStream> {
    if relay.quarantine().is_some() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    let address = link.state.lock().connected_to.ok_or(ErrorKind::NotConnected)?;
    let stream = connect(relay, link.member.id, &[address]).await?;
    if peer_key(stream.get_ref().1) != Some(link.member.signing_key) {
        return Err(io::Error::other("another host answers at its address"));
    }
    Ok(stream)
}

/// Completes a handshake with whichever host answers for the member.
async fn connect(relay: &Relay, member: Id, addresses: &[SocketAddr]) -> io::Result<ClientStream> {
    let roster = relay.roster();
    let identity =
        roster.identity.clone().ok_or_else(|| io::Error::other("this host has left the cluster"))?;
    tls::connect(addresses, &roster.server_name(member), HostProtocol::Peer, Some(identity)).await
}

/// Exchanges updates until the connection fails. Returns `Ok` if the member has moved from the dialled `address`.
///
/// Another host may answer at the address, such as the member's successor. It can then introduce itself.
async fn exchange_updates(
    relay: &Arc<Relay>,
    link: &PeerLink,
    address: Option<MemberAddress>,
    mut stream: ClientStream,
) -> io::Result<()> {
    let socket_address = stream.get_ref().0.peer_addr()?;
    let mut conversation = begin_conversation(relay, &stream)?;
    let (mut own_report, mut untrusted_rounds) = (relay.own_report.clone(), 0);
    while link.state.lock().address == address {
        own_report.mark_unchanged();
        let (began, members) = (Instant::now(), conversation.last.as_ref().map(|last| last.members.clone()));
        message_round(&mut stream, &mut conversation).await?;
        if !conversation.is_established() || conversation.id != link.member.id {
            untrusted_rounds += 1;
            if untrusted_rounds == MAX_UNTRUSTED_ROUNDS || conversation.is_established() {
                return Err(io::Error::other(describe_distrust(link.member.id, &conversation)));
            }
            continue;
        }
        if conversation.is_with_copy() {
            return Err(io::Error::other("a second copy of the member answers at its address"));
        }
        mark_connected(relay, link, socket_address);
        // If the other host's members are news, the next update may have removal notices for it.
        if conversation.last.as_ref().map(|last| &last.members) != members.as_ref() {
            continue;
        }
        link.state.lock().settled_at = Some(began);
        relay.settled.send_replace(());
        let mut unexpected = [0];
        tokio::select! {
            () = sleep(EXCHANGE_INTERVAL) => {}
            () = link.wake.notified() => {}
            Ok(()) = own_report.changed() => {}
            _ = stream.read(&mut unexpected) => return Err(ErrorKind::UnexpectedEof.into()),
        }
    }
    Ok(())
}

/// Exchanges updates with the host at an address until both know each other as members, and returns its ID.
pub(super) async fn exchange_once(relay: &Arc<Relay>, address: &str) -> io::Result<Id> {
    let addresses: Vec<_> = tokio::net::lookup_host(address).await?.collect();
    let mut stream = connect(relay, Id::NONE, &addresses).await?;
    let mut conversation = begin_conversation(relay, &stream)?;
    if conversation.id == relay.roster().own {
        return Err(io::Error::other("that is this host"));
    }
    for _ in 0..MAX_UNTRUSTED_ROUNDS {
        message_round(&mut stream, &mut conversation).await?;
        if conversation.is_established() {
            // After an introduction, this host has not sent its addresses yet.
            return message_round(&mut stream, &mut conversation).await.map(|()| conversation.id);
        }
    }
    Err(io::Error::other(match conversation.is_trusted() {
        true => describe_distrust(conversation.id, &conversation),
        false => "the host there is not a member of this cluster",
    }))
}

fn begin_conversation(relay: &Arc<Relay>, stream: &ClientStream) -> io::Result<Conversation> {
    let (socket, session) = stream.get_ref();
    Ok(Conversation::new(relay, peer_key(session).ok_or(ErrorKind::InvalidData)?, socket.peer_addr()?.ip()))
}

async fn message_round(stream: &mut ClientStream, conversation: &mut Conversation) -> io::Result<()> {
    let request = PeerRequest::Exchange(Box::new(conversation.compose().await?));
    let requested_at = Instant::now();
    let response = within(RESPONSE_TIMEOUT, async {
        message::send(stream, &request).await?;
        message::receive::<Update>(stream).await
    });
    conversation.apply(response.await?, Some(requested_at)).await
}

fn describe_distrust(member: Id, conversation: &Conversation) -> &'static str {
    match conversation.last.as_ref().map(|last| last.standing) {
        _ if conversation.id != member => "another host answers at its address",
        Some(PeerStanding::Removed) => "it has removed this host",
        Some(PeerStanding::Member) => "it is leaving the cluster",
        _ => "it does not know this host as a member",
    }
}

fn mark_connected(relay: &Relay, link: &PeerLink, address: SocketAddr) {
    let mut state = link.state.lock();
    if state.connected_to.replace(address).is_none() {
        (state.problem, state.failing_since) = (None, None);
        drop(state);
        log::info!("cluster: connected to {} at {address}", link.member.name);
        relay.notify_change();
    }
}

/// Returns whether the member was connected before.
fn mark_disconnected(relay: &Relay, link: &PeerLink, error: Option<io::Error>) -> bool {
    let problem = error.map(|error| match error.kind() {
        ErrorKind::UnexpectedEof => "it closed the connection".to_owned(),
        _ => error.to_string(),
    });
    let is_leaving = relay.roster().is_removed();
    let mut state = link.state.lock();
    let was_connected = state.connected_to.take().is_some();
    if let Some(problem) =
        problem.as_ref().filter(|_| was_connected && state.removed_at.is_none() && !is_leaving)
    {
        log::warn!("cluster: lost the connection to {}: {problem}", link.member.name);
    }
    if problem.is_some() {
        state.settled_at = Some(Instant::now());
        state.failing_since = state.failing_since.or(state.settled_at);
    }
    state.problem = problem;
    drop(state);
    link.close_outbound_tunnels();
    relay.settled.send_replace(());
    if was_connected {
        relay.notify_change();
    }
    was_connected
}

//! Tunnels, each of which carries one connection from a Unix socket on this host to a socket of another member's etcd.
//! They connect only members that have the same generation of etcd.

use super::link::{LinkState, PeerLink, TunnelGroup};
use super::message::{self, EtcdSocket, PeerRequest, TunnelResponse};
use super::relay::Relay;
use super::tls::{ClientStream, ServerStream, within};
use super::{RESPONSE_TIMEOUT, outbound};
use crate::layout::connect_socket;
use crate::report::Generation;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes};
use tokio::net::UnixStream;

/// The size of a tunnel's buffer in each direction, in bytes: that of a TLS record.
const BUFFER_SIZE: usize = 16 << 10;
/// The pause after a failed attempt. etcd dials a stopped peer dozens of times a second, and each attempt would cost a
/// TLS handshake.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Carries a local connection to a socket of the member's etcd. Closes it at once if the member is unreachable.
pub(super) async fn open(
    relay: &Relay,
    link: &PeerLink,
    socket: EtcdSocket,
    local: UnixStream,
) -> io::Result<()> {
    let group = if socket == EtcdSocket::Peer { &link.peer_tunnels } else { &link.client_tunnels };
    let generation = relay.own_report.borrow().generation.ok_or(ErrorKind::NotConnected)?;
    let _permit = group.permits.try_acquire().map_err(io::Error::other)?;
    let tunnel = async {
        let failed_at = *group.failed_at.lock();
        if let Some(failed_at) = failed_at.filter(|at| at.elapsed() < RETRY_INTERVAL) {
            tokio::time::sleep_until((failed_at + RETRY_INTERVAL).into()).await;
        }
        let is_reachable = |state: &LinkState| {
            state.connected_to.is_some()
                && state.report.as_ref().is_some_and(|report| report.generation == Some(generation))
        };
        if !is_reachable(&link.state.lock()) {
            return Err(ErrorKind::NotConnected.into());
        }
        let remote = request(relay, link, socket, generation).await;
        copy(local, remote.inspect_err(|_| *group.failed_at.lock() = Some(Instant::now()))?).await
    };
    run_while_allowed(relay, link, group, generation, tunnel).await
}

async fn request(
    relay: &Relay,
    link: &PeerLink,
    socket: EtcdSocket,
    generation: Generation,
) -> io::Result<ClientStream> {
    let mut stream = outbound::connect_for_request(relay, link).await?;
    let response = within(RESPONSE_TIMEOUT, async {
        message::send(&mut stream, &PeerRequest::Tunnel(socket, generation)).await?;
        message::receive::<TunnelResponse>(&mut stream).await
    });
    match response.await?.error {
        Some(reason) => Err(io::Error::other(reason)),
        None => Ok(stream),
    }
}

/// Serves a member's request for a tunnel to this host's etcd.
pub(super) async fn serve(
    relay: &Relay,
    link: &PeerLink,
    mut remote: ServerStream,
    socket: EtcdSocket,
    generation: Generation,
) -> io::Result<()> {
    let Ok(_permit) = link.inbound_tunnels.permits.try_acquire() else {
        return respond(&mut remote, Some("this member has too many tunnels".into())).await;
    };
    if relay.own_report.borrow().generation != Some(generation) {
        return respond(&mut remote, Some("the hosts have different generations of etcd".into())).await;
    }
    let path = match socket {
        EtcdSocket::Peer => relay.layout.peer_socket(relay.roster().own),
        EtcdSocket::Client => relay.layout.client_socket(),
    };
    let tunnel = async {
        match connect_socket(&path).await {
            Ok(local) => {
                respond(&mut remote, None).await?;
                copy(local, remote).await
            }
            Err(error) => respond(&mut remote, Some(format!("etcd is not running: {error}"))).await,
        }
    };
    run_while_allowed(relay, link, &link.inbound_tunnels, generation, tunnel).await
}

async fn respond(remote: &mut ServerStream, error: Option<String>) -> io::Result<()> {
    within(RESPONSE_TIMEOUT, message::send(remote, &TunnelResponse { error })).await
}

/// Runs a tunnel until its group is closed, or this host has another generation. Does not start it unless both hosts
/// are members, nor while this host is quarantined.
async fn run_while_allowed(
    relay: &Relay,
    link: &PeerLink,
    group: &TunnelGroup,
    generation: Generation,
    tunnel: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    // Subscribe before the check, so that no removal falls between the two.
    let (closed, roster, mut own_report) =
        (group.closed.notified(), relay.roster(), relay.own_report.clone());
    if roster.is_removed() || !roster.members.contains_key(&link.member.id) || relay.quarantine().is_some() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    let outdated = async { drop(own_report.wait_for(|own| own.generation != Some(generation)).await) };
    tokio::select! {
        biased;
        () = closed => Ok(()),
        () = outdated => Ok(()),
        ended = tunnel => ended,
    }
}

async fn copy(mut local: UnixStream, mut remote: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    copy_bidirectional_with_sizes(&mut local, &mut remote, BUFFER_SIZE, BUFFER_SIZE).await.map(drop)
}

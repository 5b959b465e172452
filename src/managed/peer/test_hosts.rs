//! A test fixture: hosts with real tokens and relays in one process. Sockets that echo stand in for etcd, so no record
//! is replicated unless the test or the relay copies it.

use super::message::{self, EtcdSocket, PeerRequest, TunnelResponse};
use super::tls::{self, ClientStream, Identity};
use super::{Peers, accept};
use crate::layout::{EtcdLayout, bind_socket, connect_socket};
use crate::report::{EtcdState, Generation, HostReport};
use std::cell::OnceCell;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::{Address, SlotConfig};
use strongroom_model::token::Role;
use strongroom_server::disk_monitor::DiskMonitor;
use strongroom_server::host_connections::{HostConnection, HostProtocol, load_certified_host_key};
use strongroom_server::pending_connections::{PendingConnections, ReadLimitedStream};
use strongroom_store::ReadRecords;
use strongroom_token::{Access, PendingJoin, Token};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::watch;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;

pub(super) const GENERATION: Generation = Generation { number: 1, nonce: 1 };
const PASSWORD: &[u8] = b"officer-1";

pub(super) struct Host {
    pub token: &'static Token,
    pub id: Id,
    pub layout: EtcdLayout,
    pub report: watch::Sender<HostReport>,
    /// While it is false, the host's incoming connections lose all bytes, and stay like that afterwards.
    pub is_reachable: watch::Sender<bool>,
    pub address: SocketAddr,
    peers: OnceCell<Peers>,
    /// Where the port leads. It closes every connection until the host is started.
    started: watch::Sender<Option<SocketAddr>>,
    _directory: tempfile::TempDir,
}

pub(super) async fn wait_until(what: &str, mut is_true: impl AsyncFnMut() -> bool) {
    let since = Instant::now();
    while !is_true().await {
        assert!(since.elapsed() < Duration::from_secs(30), "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns whether a connection leads to a socket that echoes.
pub(super) async fn echoes(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> bool {
    stream.write_u8(51).await.is_ok()
        && stream.flush().await.is_ok()
        && stream.read_u8().await.ok() == Some(51)
}

/// Waits until a tunnel from this socket works.
pub(super) async fn open_tunnel(socket: &Path) -> UnixStream {
    let mut tunnel = None;
    wait_until("a tunnel works", async || {
        tunnel = connect_socket(socket).await.ok();
        let Some(tunnel) = &mut tunnel else { return false };
        echoes(tunnel).await
    })
    .await;
    tunnel.unwrap()
}

pub(super) async fn wait_until_closed(tunnel: &mut (impl AsyncReadExt + Unpin)) {
    let read = tokio::time::timeout(Duration::from_secs(30), tunnel.read_u8()).await;
    assert!(read.expect("the tunnel is closed").is_err());
}

/// Creates hosts that have the same records, and have not started their relays.
pub(super) async fn create_hosts<const N: usize>() -> [Host; N] {
    let mut hosts = vec![Host::found().await];
    while hosts.len() < N {
        let new = hosts[0].admit().await;
        hosts.push(new);
        replicate(&hosts.iter().collect::<Vec<_>>());
    }
    hosts.try_into().ok().unwrap()
}

/// Gives these hosts the same records, with each one's signature of the member list.
pub(super) fn replicate(hosts: &[&Host]) {
    for should_sign in [false, true] {
        for from in hosts {
            if should_sign {
                from.token.sign_member_list().unwrap();
            }
            hosts.iter().filter(|to| to.id != from.id).for_each(|to| to.copy_records(from));
        }
    }
}

impl Host {
    pub(super) async fn found() -> Host {
        Host::new(|config| {
            let token = Token::new(config.clone());
            token.initialize(PASSWORD, "test").unwrap();
            as_officer(&token, |access| token.create_cluster(access, "first").unwrap());
        })
        .await
    }

    /// Creates a new member, which has this host's records.
    pub(super) async fn admit(&self) -> Host {
        let joining = PendingJoin::new("another").unwrap();
        let approval =
            as_officer(self.token, |access| self.token.approve_join(access, &joining.request).unwrap());
        let create = |config: &SlotConfig| {
            joining.decrypt_approval(&approval.sealed).unwrap().create_token(config).unwrap();
        };
        let host = Host::new(create).await;
        host.copy_records(self);
        host
    }

    async fn new(create_token: impl FnOnce(&SlotConfig)) -> Host {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let config = SlotConfig::for_test(directory.path());
        create_token(&config);
        let token: &'static Token = Box::leak(Box::new(Token::new(config)));
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let report =
            HostReport { generation: Some(GENERATION), etcd: EtcdState::Follower, ..HostReport::default() };
        let host = Host {
            token,
            id: token.member_id().unwrap().unwrap(),
            layout: EtcdLayout::of_token(token.path()),
            report: watch::Sender::new(report),
            is_reachable: watch::Sender::new(true),
            address: port.local_addr().unwrap(),
            peers: OnceCell::new(),
            started: watch::Sender::new(None),
            _directory: directory,
        };
        host.publish_address(host.address);
        tokio::spawn(forward(port, host.started.subscribe(), host.is_reachable.subscribe()));
        host
    }

    pub(super) fn publish_address(&self, address: SocketAddr) {
        self.token.publish_address(&Address::Tls(address.to_string()), true).unwrap();
    }

    /// Stores those records of another host that this one lacks, or has in an older version.
    fn copy_records(&self, from: &Host) {
        self.copy_records_if(from, |_| true);
    }

    pub(super) fn copy_records_if(&self, from: &Host, is_wanted: impl Fn(Id) -> bool) {
        let (source, store) = (from.token.store().unwrap(), self.token.store().unwrap());
        let rows = source.all_ids().unwrap().into_iter().filter_map(|id| source.full_record(id).unwrap());
        let mut rows: Vec<_> = rows.collect();
        rows.retain(|row| is_wanted(row.record.header.id));
        rows.retain(|row| {
            let known = store.full_record(row.record.header.id).unwrap();
            known.is_none_or(|known| known.record.header.version < row.record.header.version)
        });
        let written = self.token.write_replicated_changes(&store, self.id, |change| {
            rows.iter().try_for_each(|row| change.apply_remote(row))
        });
        written.unwrap();
    }

    /// Starts the relay, and the sockets that stand in for etcd.
    pub(super) async fn start(&self) {
        self.layout.create_directories().unwrap();
        for path in [self.layout.client_socket(), self.layout.peer_socket(self.id)] {
            let listener = bind_socket(&path).unwrap();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let (mut from, mut to) = stream.into_split();
                    tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
                }
            });
        }
        let peers = self.peers.get_or_init(|| {
            Peers::start(self.token, DiskMonitor::of_token(self.token.path()), self.report.subscribe())
                .unwrap()
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.started.send_replace(listener.local_addr().ok());
        tokio::spawn(listen(listener, peers.clone()));
    }

    /// Makes the port of a host that never starts lead to this one.
    pub(super) fn take_over_port(&self, of: &Host) {
        of.started.send_replace(*self.started.borrow());
    }

    pub(super) fn peers(&self) -> &Peers {
        self.peers.get().unwrap()
    }

    pub(super) fn remove(&self, other: &Host) {
        as_officer(self.token, |access| self.token.remove_member(access, other.id).unwrap());
    }

    pub(super) fn has_member(&self, other: &Host) -> bool {
        self.token.members().unwrap().iter().any(|member| member.id == other.id)
    }

    pub(super) fn is_connected_to(&self, other: &Host) -> bool {
        self.peers().list().iter().any(|peer| peer.id == other.id && peer.responds)
    }

    pub(super) fn identity(&self) -> Identity {
        Arc::new(load_certified_host_key(self.token).unwrap())
    }

    /// Connects to this host with any key.
    pub(super) async fn connect_as(&self, identity: &Identity) -> ClientStream {
        let name = self.peers().0.roster().server_name(self.id);
        tls::connect(&[self.address], &name, HostProtocol::Peer, Some(Arc::clone(identity))).await.unwrap()
    }

    /// Asks this host for a tunnel, and returns it or the reason for the refusal.
    pub(super) async fn request_tunnel(
        &self,
        identity: &Identity,
        socket: EtcdSocket,
        generation: Generation,
    ) -> Result<ClientStream, String> {
        let mut stream = self.connect_as(identity).await;
        message::send(&mut stream, &PeerRequest::Tunnel(socket, generation)).await.unwrap();
        let Some(reason) = message::receive::<TunnelResponse>(&mut stream).await.unwrap().error else {
            return Ok(stream);
        };
        assert!(!echoes(&mut stream).await);
        Err(reason)
    }
}

fn as_officer<T>(token: &Token, act: impl FnOnce(Access<'_>) -> T) -> T {
    let login = token.log_in(Role::Officer, None, PASSWORD).unwrap();
    act(Access { login: Some(&login), write: true, session: 1 })
}

/// The network in front of a host.
async fn forward(
    port: TcpListener,
    to: watch::Receiver<Option<SocketAddr>>,
    is_reachable: watch::Receiver<bool>,
) {
    while let Ok((mut outer, _)) = port.accept().await {
        let (Some(to), mut is_reachable) = (*to.borrow(), is_reachable.clone()) else { continue };
        tokio::spawn(async move {
            let Ok(mut inner) = TcpStream::connect(to).await else { return };
            let _ = (inner.set_nodelay(true), outer.set_nodelay(true));
            tokio::select! {
                biased;
                () = async { drop(is_reachable.wait_for(|is_reachable| !is_reachable).await) } => {}
                _ = tokio::io::copy_bidirectional(&mut outer, &mut inner) => return,
            }
            std::future::pending().await
        });
    }
}

/// The service's listener.
async fn listen(listener: TcpListener, peers: Peers) {
    let limiter = PendingConnections::new(64, 0);
    while let Ok((stream, from)) = listener.accept().await {
        let (peers, from, pending) = (peers.clone(), from.ip(), limiter.admit(from.ip().into()).await);
        tokio::spawn(async move {
            let wire = ReadLimitedStream { stream, remaining: Some(8 << 10) };
            let Ok(hello) = LazyConfigAcceptor::new(Acceptor::default(), wire).await else { return };
            let (protocol, server_name) =
                (HostProtocol::Peer, hello.client_hello().server_name().map(str::to_owned));
            accept(vec![peers], HostConnection { protocol, server_name, from, pending, hello }).await;
        });
    }
}

//! The connection to an etcd member, made safe for use inside another program's process.
//!
//! It never raises SIGPIPE. Forked children close it, or it would stay open at etcd after their parent exits. It counts
//! the bytes transferred, so that a slow response can be distinguished from a missing one.

use super::etcd_layout::connect_socket;
use super::name_lookup::{LookupMode, resolve_host_name};
use hyper_util::rt::TokioIo;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use strongroom_base::descriptors::{DescriptorRegistration, avoid_standard_streams};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::codegen::http::uri::{Authority, Uri};

/// How many bytes a connection received and sent.
#[derive(Default)]
pub(crate) struct TrafficCounters {
    bytes_received: AtomicU64,
    bytes_sent: AtomicU64,
}

/// The maximum number of times that `wait_until_sent` yields to the runtime while a request to etcd is being written.
/// The request counts as sent after `IDLE_YIELDS_UNTIL_SENT` yields in which no byte was written.
const MAX_YIELDS: u32 = 64;
const IDLE_YIELDS_UNTIL_SENT: u32 = 4;

impl TrafficCounters {
    pub(crate) fn bytes_received(&self) -> u64 {
        self.bytes_received.load(Ordering::Relaxed)
    }

    /// Awaits `response`, and runs `f` on this thread while etcd processes the request.
    pub(crate) async fn run_while_waiting<A, W>(
        &self,
        response: impl Future<Output = A>,
        f: impl FnOnce() -> W,
    ) -> (A, W) {
        let f = async {
            self.wait_until_sent().await;
            f()
        };
        tokio::join!(response, f)
    }

    /// Yields to the runtime until the current request has been written to the socket. The runtime has only one thread,
    /// so blocking code that started earlier would delay the request.
    async fn wait_until_sent(&self) {
        let bytes_sent = || self.bytes_sent.load(Ordering::Relaxed);
        let (before, mut last, mut idle_yields) = (bytes_sent(), bytes_sent(), 0);
        for _ in 0..MAX_YIELDS {
            tokio::task::yield_now().await;
            let now = bytes_sent();
            idle_yields = if now == last && now != before { idle_yields + 1 } else { 0 };
            last = now;
            if idle_yields == IDLE_YIELDS_UNTIL_SENT {
                break;
            }
        }
    }
}

/// How a connection reaches etcd.
#[derive(Clone)]
pub(crate) enum EtcdRoute {
    /// To the host and port of the URI.
    Tcp(LookupMode),
    Unix(PathBuf),
}

trait Socket: AsyncRead + AsyncWrite + AsFd + Send + Unpin {}

impl Socket for TcpStream {}
impl Socket for UnixStream {}

/// A connection to etcd. The field order matters: `_registration` must be dropped before `stream` closes the socket.
pub(crate) struct EtcdStream {
    _registration: DescriptorRegistration,
    stream: Box<dyn Socket>,
    traffic: Arc<TrafficCounters>,
}

impl EtcdStream {
    async fn connect(uri: Uri, route: EtcdRoute, traffic: Arc<TrafficCounters>) -> io::Result<EtcdStream> {
        let stream: Box<dyn Socket> = match route {
            EtcdRoute::Tcp(lookup_mode) => {
                let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
                let addresses = resolve_host_name(host, parse_port(&uri)?, lookup_mode).await?;
                let stream = connect_to_any(addresses).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
            EtcdRoute::Unix(socket) => Box::new(connect_socket(&socket).await?),
        };
        Ok(EtcdStream { _registration: DescriptorRegistration::register(&stream.as_fd())?, stream, traffic })
    }
}

/// Returns the port of an `https` URI. `Uri::port_u16` does not distinguish an invalid port from a missing one.
fn parse_port(uri: &Uri) -> io::Result<u16> {
    let authority = uri.authority().map_or("", Authority::as_str);
    let host_and_port = authority.rsplit('@').next().unwrap_or_default();
    let port = match host_and_port.strip_prefix(uri.host().unwrap_or_default()) {
        Some("" | ":") => Some(443),
        rest => rest.and_then(|rest| rest.strip_prefix(':')?.parse().ok()),
    };
    port.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid port"))
}

/// The delay before the next address is tried in parallel: the "Connection Attempt Delay" of RFC 8305 §5.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

async fn connect_to(address: SocketAddr) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    tokio::net::TcpSocket::from_std_stream(avoid_standard_streams(socket)?.into()).connect(address).await
}

/// Connects to whichever address accepts first, with staggered attempts in the given order.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    let (mut addresses, mut attempts) = (addresses.into_iter(), JoinSet::new());
    loop {
        let ended = match addresses.next() {
            Some(address) => {
                attempts.spawn(connect_to(address));
                timeout(CONNECTION_ATTEMPT_DELAY, attempts.join_next()).await
            }
            None => Ok(attempts.join_next().await),
        };
        match ended {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(error)))) => last = error,
            Ok(Some(Err(panic))) => last = io::Error::other(panic),
            Ok(None) => return Err(last),
            Err(_) => {}
        }
    }
}

impl AsyncRead for EtcdStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.traffic.bytes_received.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        read
    }
}

/// Deliberately supports no vectored writes. Plain writes use `send`, which can suppress SIGPIPE, but `writev` cannot.
/// SIGPIPE kills a program that does not handle it.
impl AsyncWrite for EtcdStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(length)) = written {
            self.traffic.bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// The connector that opens connections for tonic.
pub(crate) struct EtcdConnector {
    pub(crate) route: EtcdRoute,
    pub(crate) traffic: Arc<TrafficCounters>,
}

impl Service<Uri> for EtcdConnector {
    type Response = TokioIo<EtcdStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<EtcdStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connection = EtcdStream::connect(uri, self.route.clone(), Arc::clone(&self.traffic));
        Box::pin(async move { connection.await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    /// Creates a listener whose backlog is full, so that further connections are neither accepted nor refused. Also
    /// returns the connections that fill the backlog, which the caller must keep open.
    async fn create_unresponsive_listener() -> (TcpListener, Vec<TcpStream>) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (listener, mut waiting) = (socket.listen(0).unwrap(), Vec::new());
        let address = listener.local_addr().unwrap();
        while let Ok(stream) = timeout(CONNECTION_ATTEMPT_DELAY, TcpStream::connect(address)).await {
            waiting.push(stream.unwrap());
        }
        (listener, waiting)
    }

    #[test]
    fn only_a_missing_port_means_443() {
        for (authority, expected) in [
            ("etcd", Some(443)),
            ("etcd:", Some(443)),
            ("[::1]", Some(443)),
            ("user:password@etcd", Some(443)),
            ("etcd:2379/", Some(2379)),
            ("[::1]:65535", Some(65535)),
            ("user:password@etcd:2379", Some(2379)),
            ("etcd:65536", None),
            ("etcd:237o", None),
            ("[::1]:123790", None),
            ("[::1]2379", None),
            ("etcd:[2379]", None),
        ] {
            let uri = format!("https://{authority}").parse().unwrap();
            assert_eq!(parse_port(&uri).ok(), expected, "{authority}");
        }
    }

    #[test]
    fn unresponsive_or_refusing_address_falls_back_to_the_next() {
        crate::block_on(async {
            let (silent, _waiting) = create_unresponsive_listener().await;
            let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let refuses = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
            let (silent, good) = (silent.local_addr().unwrap(), good.local_addr().unwrap());
            for addresses in [vec![silent, refuses, good], vec![refuses, silent, good], vec![good, silent]] {
                let found = timeout(Duration::from_secs(10), connect_to_any(addresses)).await.unwrap();
                assert_eq!(found.unwrap().peer_addr().unwrap(), good);
            }
            assert_eq!(
                connect_to_any(vec![refuses]).await.unwrap_err().kind(),
                io::ErrorKind::ConnectionRefused
            );
            assert_eq!(connect_to_any(vec![]).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        })
        .unwrap();
    }
}

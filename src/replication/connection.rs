//! The TCP connection to an etcd member, made safe for use inside another program's process.
//!
//! It never raises SIGPIPE. Forked children close it, or it would stay open at etcd after their parent exits. It counts
//! the bytes transferred, so that a slow response can be distinguished from a missing one.

use super::name_lookup::{Names, addresses};
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use strongroom_base::descriptors::Entry;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

/// How many bytes a connection received and sent.
#[derive(Default)]
pub struct Traffic {
    heard: AtomicU64,
    said: AtomicU64,
}

/// The maximum number of yields while waiting for a request to be sent. It counts as sent after `IDLE_YIELDS` yields
/// without a new byte.
const TURNS: u32 = 64;
const CALM: u32 = 4;

impl Traffic {
    pub fn heard(&self) -> u64 {
        self.heard.load(Ordering::Relaxed)
    }

    /// Awaits `response`, and runs `f` on this thread while etcd processes the request.
    pub async fn meanwhile<A, W>(&self, answer: impl Future<Output = A>, work: impl FnOnce() -> W) -> (A, W) {
        let work = async {
            self.request_sent().await;
            work()
        };
        tokio::join!(answer, work)
    }

    /// Waits until the request has been sent. All tasks of the runtime share one thread, so nothing is sent while
    /// blocking code runs.
    async fn request_sent(&self) {
        let said = || self.said.load(Ordering::Relaxed);
        let (before, mut last, mut calm) = (said(), said(), 0);
        for _ in 0..TURNS {
            tokio::task::yield_now().await;
            let now = said();
            calm = if now == last && now != before { calm + 1 } else { 0 };
            last = now;
            if calm == CALM {
                break;
            }
        }
    }
}

/// A TCP connection. The field order matters: the entry must be dropped before its descriptor.
pub struct Connection {
    _entry: Entry,
    stream: TcpStream,
    traffic: Arc<Traffic>,
}

impl Connection {
    async fn to(uri: Uri, names: Names, traffic: Arc<Traffic>) -> io::Result<Connection> {
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
        let stream = first_of(addresses(host, uri.port_u16().unwrap_or(443), names).await?).await?;
        stream.set_nodelay(true)?;
        Ok(Connection { _entry: Entry::of(&stream)?, stream, traffic })
    }
}

/// The delay before the next address is tried in parallel: the "Connection Attempt Delay" of RFC 8305 §5.
const HEAD_START: Duration = Duration::from_millis(250);

/// Connects to whichever address accepts first, with staggered attempts in the given order.
async fn first_of(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "no address");
    let (mut addresses, mut attempts) = (addresses.into_iter(), JoinSet::new());
    loop {
        let ended = match addresses.next() {
            Some(address) => {
                attempts.spawn(TcpStream::connect(address));
                timeout(HEAD_START, attempts.join_next()).await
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

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.traffic.heard.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        read
    }
}

/// Writes one buffer at a time with `send`, which can suppress SIGPIPE. `writev` takes many buffers but cannot suppress
/// it, and SIGPIPE kills a program that does not handle it.
impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(length)) = written {
            self.traffic.said.fetch_add(length as u64, Ordering::Relaxed);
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
pub struct Dial {
    pub names: Names,
    pub traffic: Arc<Traffic>,
}

impl Service<Uri> for Dial {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Connection>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connection = Connection::to(uri, self.names, Arc::clone(&self.traffic));
        Box::pin(async move { connection.await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    /// A listener whose queue is full: further connections are neither accepted nor refused. The streams keep it full.
    async fn silent() -> (TcpListener, Vec<TcpStream>) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (listener, mut waiting) = (socket.listen(0).unwrap(), Vec::new());
        let address = listener.local_addr().unwrap();
        while let Ok(stream) = timeout(HEAD_START, TcpStream::connect(address)).await {
            waiting.push(stream.unwrap());
        }
        (listener, waiting)
    }

    #[test]
    fn an_address_that_is_silent_or_refuses_does_not_hide_the_next() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (silent, _waiting) = silent().await;
            let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let refuses = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
            let (silent, good) = (silent.local_addr().unwrap(), good.local_addr().unwrap());
            for addresses in [vec![silent, refuses, good], vec![refuses, silent, good], vec![good, silent]] {
                let found = timeout(Duration::from_secs(10), first_of(addresses)).await.unwrap();
                assert_eq!(found.unwrap().peer_addr().unwrap(), good);
            }
            assert_eq!(first_of(vec![refuses]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            assert_eq!(first_of(vec![]).await.unwrap_err().kind(), io::ErrorKind::NotFound);
        });
    }
}

//! The proxy's HTTPS server: accepts connections from KMS, and handles TLS, HTTP/1.1 and timeouts. Complete requests
//! are passed to `request`.

use crate::accounts::Account;
use crate::api::{Kind, LONGEST_BODY, Refusal};
use crate::health;
use crate::journal::{Entry, Journal};
use crate::numbers::Numbers;
use crate::request::{Request as Whole, Route};
use crate::tls::Tls;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strongroom_server::newcomers::{self, Newcomer, Newcomers};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use zeroize::Zeroizing;

/// The timeout for each of: the TLS handshake, the wait for the first signed request, and reading a request body.
const PATIENCE: Duration = Duration::from_secs(10);
/// The maximum time from one request until the next request's headers are complete. KMS keeps its connections alive.
const IDLE: Duration = Duration::from_secs(75);
/// How long the result of the `/ping` health check is cached.
const LOOK: Duration = Duration::from_secs(5);
/// The maximum number of concurrent connections.
pub const CONNECTIONS: usize = 10_000;
const LONGEST_HEAD: usize = 16 << 10;
/// The maximum number of bytes that a client may send in its TLS handshake, which may include a chain of RSA
/// certificates.
const MAX_HANDSHAKE_BYTES: usize = 24 << 10;
/// The maximum memory that a connection uses before its first signed request, in bytes. This includes a body, which
/// must be read before the signature can be verified.
pub const NEWCOMER_COST: usize = LONGEST_BODY + LONGEST_HEAD + (112 << 10);

pub struct Proxy {
    pub accounts: Vec<Account>,
    pub tls: Tls,
    pub journal: Journal,
    pub numbers: Numbers,
    newcomers: Arc<Newcomers>,
    /// The number of requests in flight.
    under_way: AtomicUsize,
    /// Set when shutdown begins: each connection closes after its next response.
    is_ending: AtomicBool,
    /// Set late in shutdown: new requests are no longer processed.
    is_over: AtomicBool,
    /// The time and result of the last health check for `/ping`.
    seen: Mutex<Option<(Instant, bool)>>,
}

type Answer = Response<Full<Bytes>>;

fn answer(status: u16, body: Vec<u8>) -> Answer {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}

/// Builds the response for a connection that lacks a required client certificate.
fn stranger() -> (Entry, Answer) {
    let refusal = Kind::AuthenticationFailed
        .because("the connection has no client certificate, and client_ca asks for one");
    let mut refused = answer(refusal.kind.status(), refusal.body());
    refused.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    (Entry { refusal: Some(refusal), ..Entry::default() }, refused)
}

/// Reads a request body. Returns `None` after a timeout or a read error, which leaves the connection unusable.
async fn read(mut body: Incoming) -> Option<Result<Zeroizing<Vec<u8>>, Refusal>> {
    // Copy each chunk immediately. Keeping a chunk, even of one byte, would keep its whole read buffer alive.
    let copy = async {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(LONGEST_BODY);
        let mut whole = Zeroizing::new(Vec::with_capacity(announced.min(LONGEST_BODY)));
        while let Some(frame) = body.frame().await {
            let part = frame.ok()?.into_data().unwrap_or_default();
            if whole.len() + part.len() > LONGEST_BODY {
                let why = "the request is longer than this proxy supports";
                return Some(Err(Kind::UnsupportedOperation.because(why)));
            }
            whole.extend_from_slice(&part);
        }
        Some(Ok(whole))
    };
    timeout(PATIENCE, copy).await.ok()?
}

impl Proxy {
    pub fn new(accounts: Vec<Account>, tls: Tls, newcomers: Arc<Newcomers>, journal: Journal) -> Proxy {
        let (numbers, under_way, is_ending, is_over, seen) = Default::default();
        Proxy { accounts, tls, journal, numbers, newcomers, under_way, is_ending, is_over, seen }
    }

    /// Shuts down gracefully: closes busy connections after their next response, stops processing new requests, and
    /// waits up to about a second for those in flight.
    pub async fn finish(&self) {
        let moment = || tokio::time::sleep(Duration::from_millis(10));
        self.is_ending.store(true, Ordering::Relaxed);
        moment().await;
        self.is_over.store(true, Ordering::SeqCst);
        for _ in 0..100 {
            if self.under_way.load(Ordering::SeqCst) == 0 {
                return;
            }
            moment().await;
        }
    }

    /// Runs the accept loop.
    pub async fn listen(self: Arc<Self>, listener: std::net::TcpListener, room: Arc<Semaphore>) {
        let listener = match TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return log::error!("a thread cannot serve KMS requests: {error}"),
        };
        loop {
            let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
            let Ok((stream, client)) = listener.accept().await else {
                // The usual cause is a lack of file descriptors, so wait and retry.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let (proxy, newcomer) = (Arc::clone(&self), self.newcomers.admit(client.ip().into()).await);
            tokio::spawn(async move {
                proxy.converse(stream, client, newcomer).await;
                drop(place);
            });
        }
    }

    async fn converse(self: Arc<Self>, stream: TcpStream, client: SocketAddr, newcomer: Newcomer) {
        let _ = stream.set_nodelay(true);
        let stream = newcomers::Limited { stream, remaining: Some(MAX_HANDSHAKE_BYTES) };
        // Failed handshakes are not logged, because port scanners and load balancers cause them routinely.
        let Some(Ok(mut stream)) = newcomer.within(PATIENCE, self.tls.acceptor().accept(stream)).await else {
            return;
        };
        stream.get_mut().0.remaining = None;
        let is_known = self.tls.is_known(stream.get_ref().1);
        let client: Arc<str> = client.ip().to_string().into();
        let signed = Arc::new(Notify::new());
        let service = service_fn(|request| {
            let (proxy, client, signed) = (Arc::clone(&self), Arc::clone(&client), Arc::clone(&signed));
            async move { Ok::<_, Infallible>(proxy.answer(request, (&client, is_known), &signed).await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE).max_buf_size(LONGEST_HEAD);
        let mut served = pin!(http.serve_connection(TokioIo::new(stream), service));
        // Ignore errors: a client that disconnected or timed out can reconnect.
        tokio::select! {
            _ = served.as_mut() => return,
            first = newcomer.within(PATIENCE, signed.notified()) => {
                if first.is_none() {
                    return;
                }
            }
        }
        drop(newcomer);
        let _ = served.await;
    }

    /// Handles one HTTP request. `client` is the peer's address, and whether it may request more than `/ping`.
    async fn answer(
        self: &Arc<Self>,
        request: Request<Incoming>,
        client: (&str, bool),
        signed: &Notify,
    ) -> Answer {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        if path == "/ping" && matches!(head.method, Method::GET | Method::HEAD) {
            return answer(if self.works() { 200 } else { 503 }, b"{}".to_vec());
        }
        let since = Instant::now();
        self.under_way.fetch_add(1, Ordering::SeqCst);
        if self.is_over.load(Ordering::SeqCst) {
            self.under_way.fetch_sub(1, Ordering::SeqCst);
            // Never respond: the tokens are closed, so the response would be an error. The connection closes when the
            // process exits, and KMS retries.
            return std::future::pending().await;
        }
        let (mut entry, done) = match client.1 {
            true => self.request(head, body).await,
            false => stranger(),
        };
        entry.status = done.status().as_u16();
        if entry.is_signed {
            signed.notify_one();
        }
        let took = since.elapsed();
        self.numbers.add(&entry, took);
        self.journal.add(client.0, &entry, took);
        self.under_way.fetch_sub(1, Ordering::SeqCst);
        done
    }

    async fn request(self: &Arc<Self>, head: Parts, body: Incoming) -> (Entry, Answer) {
        let route = Route::of(head.uri.path());
        if route.is_some() && head.method != Method::POST {
            let mut refused = answer(405, Vec::new());
            refused.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
            return (Entry::default(), refused);
        }
        let body = read(body).await;
        let closes = !matches!(body, Some(Ok(_)));
        let body = body.unwrap_or(Err(Kind::Validation.because("the request's body did not come")));
        let request = Whole::new(&self.accounts, route, head, body);
        let (entry, answered) = if request.is_slow() {
            let proxy = Arc::clone(self);
            match tokio::task::spawn_blocking(move || request.answer(&proxy.accounts)).await {
                Ok(done) => done,
                Err(_) => return (Entry::default(), answer(500, Vec::new())),
            }
        } else {
            request.answer(&self.accounts)
        };
        let mut done = match answered {
            Ok(text) => answer(200, text),
            Err(refusal) => answer(refusal.kind.status(), refusal.body()),
        };
        if closes || self.is_ending.load(Ordering::Relaxed) {
            done.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        (entry, done)
    }

    /// The health check for load balancers: whether the token works for every user. The result is cached for
    /// [`PING_CACHE_TTL`], because `/ping` needs no authentication.
    fn works(&self) -> bool {
        let mut seen = self.seen.lock();
        if seen.is_none_or(|(at, _)| at.elapsed() > LOOK) {
            *seen =
                Some((Instant::now(), self.accounts.iter().all(|account| health::check(account).is_ok())));
        }
        seen.is_some_and(|(_, works)| works)
    }
}

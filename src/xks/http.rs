//! Connections of KMS: TLS, HTTP/1.1, and how long each may take. `request` answers.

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

/// The time for a TLS handshake, from there to the first signed request, and for a body.
const PATIENCE: Duration = Duration::from_secs(10);
/// The time from one request to the end of the next one's head. KMS keeps its connections.
const IDLE: Duration = Duration::from_secs(75);
/// How long the answer to `/ping` counts.
const LOOK: Duration = Duration::from_secs(5);
/// The most connections at once.
pub const CONNECTIONS: usize = 10_000;
const LONGEST_HEAD: usize = 16 << 10;
/// How many bytes a client may send in its TLS handshake, which may have a chain of RSA certificates.
const MAX_HANDSHAKE_BYTES: usize = 24 << 10;
/// The most memory that a connection takes before a signed request: the signature covers the body, so that is read first.
pub const NEWCOMER_COST: usize = LONGEST_BODY + LONGEST_HEAD + (112 << 10);

pub struct Proxy {
    pub accounts: Vec<Account>,
    pub tls: Tls,
    pub journal: Journal,
    pub numbers: Numbers,
    newcomers: Arc<Newcomers>,
    /// Requests that are being answered.
    under_way: AtomicUsize,
    /// The service ends, so each connection ends with its next answer.
    is_ending: AtomicBool,
    /// Requests that come now are too late.
    is_over: AtomicBool,
    /// When the tokens were looked at for `/ping`, and whether they worked.
    seen: Mutex<Option<(Instant, bool)>>,
}

type Answer = Response<Full<Bytes>>;

fn answer(status: u16, body: Vec<u8>) -> Answer {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}

/// The answer to a request over a connection without the client certificate that is asked for.
fn stranger() -> (Entry, Answer) {
    let refusal = Kind::AuthenticationFailed
        .because("the connection has no client certificate, and client_ca asks for one");
    let mut refused = answer(refusal.kind.status(), refusal.body());
    refused.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    (Entry { refusal: Some(refusal), ..Entry::default() }, refused)
}

/// Reads a body. `None`: it stopped coming, and the connection is of no use any more.
async fn read(mut body: Incoming) -> Option<Result<Zeroizing<Vec<u8>>, Refusal>> {
    // Each part is copied at once. A part that is kept would keep its whole read buffer, even if it is one byte.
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

    /// Ends busy connections with their next answer. Then waits for the requests that are being answered, and takes no more.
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

    /// Accepts connections for ever.
    pub async fn listen(self: Arc<Self>, listener: std::net::TcpListener, room: Arc<Semaphore>) {
        let listener = match TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return log::error!("a thread cannot answer KMS: {error}"),
        };
        loop {
            let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
            let Ok((stream, client)) = listener.accept().await else {
                // Usually no file descriptor is free; one may be soon.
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
        // Scanners and load balancers that only connect are nothing to report.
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
        // A client that left or was too slow can come again.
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

    /// `client`: its address, and whether it may ask for more than the service's health.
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
            // The end of the process hangs up, and KMS asks again. An answer would be an error: the tokens are closed.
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

    /// What load balancers ask: whether the tokens of all users work. Looked at anew after [`LOOK`], because anybody may
    /// ask.
    fn works(&self) -> bool {
        let mut seen = self.seen.lock();
        if seen.is_none_or(|(at, _)| at.elapsed() > LOOK) {
            *seen =
                Some((Instant::now(), self.accounts.iter().all(|account| health::check(account).is_ok())));
        }
        seen.is_some_and(|(_, works)| works)
    }
}

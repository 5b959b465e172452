//! The proxy's HTTPS server: accepts connections from KMS, and handles TLS, HTTP/1.1 and timeouts. Complete requests
//! are passed to `request`.

use crate::access_log::{AccessLog, AccessLogEntry};
use crate::accounts::XksAccount;
use crate::api::{MAX_BODY_LENGTH, XksError, XksErrorKind, XksOperation};
use crate::health;
use crate::request::{RequestPath, XksRequest};
use crate::tls::ReloadingTlsAcceptor;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::exemplar::HistogramWithExemplars;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_server::metrics_endpoint::MetricsSource;
use strongroom_server::pending_connections::{self, PendingConnection, PendingConnections};
use strongroom_server::readiness::{NotReady, Readiness};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;
use zeroize::Zeroizing;

/// The timeout that applies separately to the TLS handshake, to the wait for a connection's first signed request, and
/// to reading a request body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a keep-alive connection from KMS may stay idle: the next request's headers must be complete within this
/// time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long the result of the `/ping` health check is cached.
const PING_CACHE_TTL: Duration = Duration::from_secs(5);
/// The maximum number of concurrent connections.
pub const MAX_CONNECTIONS: usize = 10_000;
const MAX_HEADER_SIZE: usize = 16 << 10;
/// The maximum number of bytes that a client may send in its TLS handshake, which may include a chain of RSA
/// certificates.
const MAX_HANDSHAKE_BYTES: usize = 24 << 10;
/// The maximum memory that a connection uses before its first signed request, in bytes. This includes a body, which
/// must be read before the signature can be verified.
pub const PENDING_CONNECTION_MEMORY: usize = MAX_BODY_LENGTH + MAX_HEADER_SIZE + (112 << 10);

pub struct XksProxy {
    pub accounts: Vec<XksAccount>,
    pub tls: ReloadingTlsAcceptor,
    pub access_log: AccessLog,
    metrics: XksMetrics,
    pending_connections: Arc<PendingConnections>,
    /// The number of requests in flight.
    in_flight: AtomicUsize,
    /// Set when shutdown begins: each connection closes after its next response.
    is_draining: AtomicBool,
    /// Set in the second phase of shutdown, after `is_draining`. New requests are then no longer processed.
    is_stopped: AtomicBool,
    /// The time and result of the last health check for `/ping`.
    last_health_check: Mutex<Option<(Instant, bool)>>,
}

type XksResponse = Response<Full<Bytes>>;

fn answer(status: u16, body: Vec<u8>) -> XksResponse {
    let mut answer = Response::new(Full::new(body.into()));
    *answer.status_mut() = StatusCode::from_u16(status).unwrap_or_default();
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}

/// Builds the response for a connection that lacks a required client certificate.
fn build_missing_certificate_response() -> (AccessLogEntry, XksResponse) {
    let refusal = XksErrorKind::AuthenticationFailed
        .because("the connection has no client certificate, but client_ca requires one");
    let mut refused = answer(refusal.kind.status(), refusal.body());
    refused.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    (AccessLogEntry { refusal: Some(refusal), ..AccessLogEntry::default() }, refused)
}

/// Reads a request body. Returns `None` after a timeout or a read error, which leaves the connection unusable.
async fn read_body(mut body: Incoming) -> Option<Result<Zeroizing<Vec<u8>>, XksError>> {
    // Copy each body chunk into one buffer as it arrives. Holding on to the chunks would keep each one's whole read
    // buffer allocated.
    let copy = async {
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(MAX_BODY_LENGTH);
        let mut whole = Zeroizing::new(Vec::with_capacity(announced.min(MAX_BODY_LENGTH)));
        while let Some(frame) = body.frame().await {
            let part = frame.ok()?.into_data().unwrap_or_default();
            if whole.len() + part.len() > MAX_BODY_LENGTH {
                let reason = "the request is longer than this proxy supports";
                return Some(Err(XksErrorKind::UnsupportedOperation.because(reason)));
            }
            whole.extend_from_slice(&part);
        }
        Some(Ok(whole))
    };
    timeout(READ_TIMEOUT, copy).await.ok()?
}

impl XksProxy {
    pub fn new(
        accounts: Vec<XksAccount>,
        tls: ReloadingTlsAcceptor,
        pending_connections: Arc<PendingConnections>,
        access_log: AccessLog,
    ) -> XksProxy {
        let (metrics, in_flight, is_draining, is_stopped, last_health_check) = Default::default();
        XksProxy {
            accounts,
            tls,
            access_log,
            metrics,
            pending_connections,
            in_flight,
            is_draining,
            is_stopped,
            last_health_check,
        }
    }

    /// Shuts down gracefully: closes busy connections after their next response, stops processing new requests, and
    /// waits up to about a second for in-flight requests.
    pub async fn shut_down(&self) {
        let pause = || tokio::time::sleep(Duration::from_millis(10));
        self.is_draining.store(true, Ordering::Relaxed);
        pause().await;
        self.is_stopped.store(true, Ordering::SeqCst);
        for _ in 0..100 {
            if self.in_flight.load(Ordering::SeqCst) == 0 {
                return;
            }
            pause().await;
        }
    }

    /// Runs the accept loop.
    pub async fn listen(self: Arc<Self>, listener: std::net::TcpListener, permits: Arc<Semaphore>) {
        let listener = match TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return log::error!("a thread cannot serve KMS requests: {error}"),
        };
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let Ok((stream, client)) = listener.accept().await else {
                // `accept` usually fails because the process has run out of file descriptors, so wait and retry.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let (proxy, pending) =
                (Arc::clone(&self), self.pending_connections.admit(client.ip().into()).await);
            tokio::spawn(async move {
                proxy.serve_connection(stream, client, pending).await;
                drop(permit);
            });
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        client: SocketAddr,
        pending: PendingConnection,
    ) {
        let _ = stream.set_nodelay(true);
        let stream = pending_connections::ReadLimitedStream { stream, remaining: Some(MAX_HANDSHAKE_BYTES) };
        // Failed handshakes are not logged, because port scanners and load balancers cause them routinely.
        let Some(Ok(mut stream)) = pending.within(READ_TIMEOUT, self.tls.accept(stream)).await else {
            return;
        };
        stream.get_mut().0.remaining = None;
        let is_known = self.tls.is_authorized(stream.get_ref().1);
        let client: Arc<str> = client.ip().to_canonical().to_string().into();
        let signed = Arc::new(Notify::new());
        let service = service_fn(|request| {
            let (proxy, client, signed) = (Arc::clone(&self), Arc::clone(&client), Arc::clone(&signed));
            async move { Ok::<_, Infallible>(proxy.answer(request, &client, is_known, &signed).await) }
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_HEADER_SIZE);
        let mut served = pin!(http.serve_connection(TokioIo::new(stream), service));
        // Ignore errors: a client that disconnected or timed out can reconnect.
        tokio::select! {
            _ = served.as_mut() => return,
            first = pending.within(READ_TIMEOUT, signed.notified()) => {
                if first.is_none() {
                    return;
                }
            }
        }
        drop(pending);
        let _ = served.await;
    }

    /// Handles one HTTP request. `client` is the peer's IP address. `is_known`: it passed the client certificate
    /// check; if not, it may only request `/ping`. `signed` is notified if the request has a valid signature.
    async fn answer(
        self: &Arc<Self>,
        request: Request<Incoming>,
        client: &str,
        is_known: bool,
        signed: &Notify,
    ) -> XksResponse {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        if path == "/ping" && matches!(head.method, Method::GET | Method::HEAD) {
            return answer(if self.is_healthy() { 200 } else { 503 }, b"{}".to_vec());
        }
        let since = Instant::now();
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        if self.is_stopped.load(Ordering::SeqCst) {
            self.in_flight.fetch_sub(1, Ordering::SeqCst);
            // The proxy is shutting down and its tokens are closed, so any response would be an error. Send none: the
            // connection closes when the process exits, and KMS then retries.
            return std::future::pending().await;
        }
        let (mut entry, response) = match is_known {
            true => self.request(head, body).await,
            false => build_missing_certificate_response(),
        };
        entry.status = response.status().as_u16();
        if entry.is_signed {
            signed.notify_one();
        }
        let elapsed = since.elapsed();
        self.metrics.record_request(&entry, elapsed);
        self.access_log.record_request(client, &entry, elapsed);
        self.in_flight.fetch_sub(1, Ordering::SeqCst);
        response
    }

    async fn request(self: &Arc<Self>, head: Parts, body: Incoming) -> (AccessLogEntry, XksResponse) {
        let route = RequestPath::parse(head.uri.path());
        if route.is_some() && head.method != Method::POST {
            let mut refused = answer(405, Vec::new());
            refused.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
            return (AccessLogEntry::default(), refused);
        }
        let body = read_body(body).await;
        let closes = !matches!(body, Some(Ok(_)));
        let body = body.unwrap_or(Err(XksErrorKind::Validation.because("the request body was not received")));
        let request = XksRequest::new(&self.accounts, route, head, body);
        let (entry, result) = if request.blocks_on_disk() {
            let proxy = Arc::clone(self);
            match tokio::task::spawn_blocking(move || request.handle(&proxy.accounts)).await {
                Ok(response) => response,
                Err(_) => return (AccessLogEntry::default(), answer(500, Vec::new())),
            }
        } else {
            request.handle(&self.accounts)
        };
        let mut response = match result {
            Ok(text) => answer(200, text),
            Err(refusal) => answer(refusal.kind.status(), refusal.body()),
        };
        if closes || self.is_draining.load(Ordering::Relaxed) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        (entry, response)
    }

    /// Returns whether the token's self-test passes for every configured user. This answers `/ping` for load balancers.
    /// The result is cached for [`PING_CACHE_TTL`], because anyone can request `/ping`.
    fn is_healthy(&self) -> bool {
        let mut last_health_check = self.last_health_check.lock();
        if last_health_check.is_none_or(|(at, _)| at.elapsed() > PING_CACHE_TTL) {
            *last_health_check = Some((
                Instant::now(),
                self.accounts
                    .iter()
                    .all(|account| health::check_account_health(account).inspect_err(Error::log).is_ok()),
            ));
        }
        last_health_check.is_some_and(|(_, works)| works)
    }
}

impl MetricsSource for XksProxy {
    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        self.metrics.register(registry);
        Ok(())
    }

    fn readiness(&self) -> Readiness {
        // The tokens are closed during shutdown, and a check would open them again.
        if self.is_draining.load(Ordering::Relaxed) {
            return NotReady::Draining.into();
        }
        // All accounts use the same token.
        let token = self.accounts.first().and_then(|account| account.token().ok());
        Readiness::of_tokens(token).with_cause_if(!self.is_healthy(), NotReady::SelfTestFailed)
    }
}

/// The maximum number of distinct key IDs that appear as metric labels; the same limit applies to AWS principals.
/// Further values are reported as `other`.
const MAX_LABEL_VALUES: usize = 1000;
const OVERFLOW_LABEL_VALUE: &str = "other";

/// The buckets of the latency histogram, in seconds. KMS times out after 0.25 seconds.
const LATENCY_BUCKETS: [f64; 9] = [0.0001, 0.0002, 0.0005, 0.001, 0.005, 0.025, 0.1, 0.25, 1.0];

type Label = (&'static str, String);
type DurationHistogram = HistogramWithExemplars<[Label; 1]>;

pub(crate) struct XksMetrics {
    requests: Family<[Label; 4], Counter>,
    callers: Family<[Label; 2], Counter>,
    durations: Family<[Label; 2], DurationHistogram, fn() -> DurationHistogram>,
    keys_seen: Mutex<BTreeSet<String>>,
    callers_seen: Mutex<BTreeSet<String>>,
}

impl Default for XksMetrics {
    fn default() -> XksMetrics {
        XksMetrics {
            requests: Family::default(),
            callers: Family::default(),
            durations: Family::new_with_constructor(|| DurationHistogram::new(LATENCY_BUCKETS.into_iter())),
            keys_seen: Mutex::default(),
            callers_seen: Mutex::default(),
        }
    }
}

/// Returns `name` as a label value, or `other` if it is new and the cardinality limit has been reached.
fn limit_label_cardinality(seen: &Mutex<BTreeSet<String>>, name: &str) -> String {
    let mut seen = seen.lock();
    if !seen.contains(name) {
        if seen.len() >= MAX_LABEL_VALUES {
            return OVERFLOW_LABEL_VALUE.into();
        }
        seen.insert(name.to_owned());
    }
    name.to_owned()
}

impl XksMetrics {
    pub(crate) fn record_request(&self, entry: &AccessLogEntry, elapsed: Duration) {
        let store = ("store", entry.store.clone().unwrap_or_default());
        let operation = ("operation", entry.operation.map(XksOperation::name).unwrap_or_default().to_owned());
        let error = entry.refusal.map(|refusal| refusal.kind);
        // Label only authenticated requests for existing keys. Otherwise anyone could create labels with made-up key
        // IDs.
        let is_known = entry.is_signed && error != Some(XksErrorKind::KeyNotFound);
        let key =
            entry.key.as_ref().filter(|_| is_known).map(|key| limit_label_cardinality(&self.keys_seen, key));
        let key = ("key", key.unwrap_or_default());
        let caller = &entry.caller;
        if let Some(principal) = &caller.principal {
            let principal = ("principal", limit_label_cardinality(&self.callers_seen, principal));
            self.callers.get_or_create(&[store.clone(), principal]).inc();
        }
        let exemplar = Some([("kms_request_id", caller.request_id.clone())]);
        let exemplar = exemplar.filter(|[(_, id)]| (1..=100).contains(&id.len()));
        let durations = self.durations.get_or_create(&[store.clone(), operation.clone()]);
        durations.observe(elapsed.as_secs_f64(), exemplar, None);
        drop(durations);
        let error = ("error", error.map(XksErrorKind::name).unwrap_or_default().to_owned());
        self.requests.get_or_create(&[store, key, operation, error]).inc();
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let kms = registry.sub_registry_with_prefix("kms");
        kms.register("requests", "Requests from AWS KMS", self.requests.clone());
        kms.register("caller_requests", "Requests by calling AWS principal", self.callers.clone());
        let help = "Request duration, from receiving the headers to the response";
        kms.register_with_unit("request_duration", help, Unit::Seconds, self.durations.clone());
    }
}

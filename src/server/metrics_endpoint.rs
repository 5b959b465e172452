//! The HTTP endpoint for monitoring: `/metrics`, `/health` and `/ready` (docs/reference/metrics.md).
//!
//! It runs on a dedicated thread that never blocks, so it responds even while all other threads are waiting for etcd or
//! the disk. Scrapes and readiness checks read the token, so each kind has a worker thread, and neither waits for the
//! other.
//!
//! Blocking work goes to workers that run one job at a time. However many requests arrive, and however long a disk
//! hangs, the endpoint therefore needs a fixed number of threads.

#[cfg(test)]
mod tests;

use crate::listeners::build_runtime;
use crate::pending_connections::PendingConnections;
use crate::readiness::{NotReady, Readiness};
use crate::supervision::classify_bind_failure;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{ACCEPT, ALLOW, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::{prometheus_text, text as openmetrics_text};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::text::escape_with;
use tokio::sync::{mpsc, oneshot};

/// The maximum duration of one connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a readiness check may take before the process counts as unresponsive.
const READINESS_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONNECTIONS: usize = 64;
/// The maximum size of a request line and its headers, in bytes.
const MAX_HEADER_SIZE: usize = 16 << 10;
const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PLAIN_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// What a process tells its monitoring. All methods may block.
pub trait MetricsSource: Send + Sync + 'static {
    /// Adds the current metrics to `registry`, or returns the reason why they are unavailable.
    fn register(&self, registry: &mut Registry) -> Result<(), String>;

    /// Checks whether the process should get new requests.
    fn readiness(&self) -> Readiness;

    /// Checks whether the process is ready, and could also take over from another host that stops now.
    fn rollout_readiness(&self) -> Readiness {
        self.readiness()
    }
}

impl<T: MetricsSource> MetricsSource for Arc<T> {
    fn register(&self, registry: &mut Registry) -> Result<(), String> {
        T::register(self, registry)
    }

    fn readiness(&self) -> Readiness {
        T::readiness(self)
    }

    fn rollout_readiness(&self) -> Readiness {
        T::rollout_readiness(self)
    }
}

/// Serves the endpoint on new threads until the process ends.
pub fn serve(address: SocketAddr, source: impl MetricsSource) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        let failure = failure!("Metrics cannot be served on {address}.")
            .because(&error)
            .hint("choose another address with --metrics, or stop the process that uses this one.");
        classify_bind_failure(failure, &error)
    };
    crate::tcp::bind(address, false).and_then(|listener| start(listener, source)).map_err(failed)
}

fn start(listener: TcpListener, source: impl MetricsSource) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let runtime = build_runtime()?;
    let (scrapes, checks) =
        (BlockingWorker::spawn("metrics-scrape")?, BlockingWorker::spawn("metrics-ready")?);
    let endpoint = Arc::new(EndpointState { source: Arc::new(source), scrapes, checks });
    let thread_main = move || runtime.block_on(listen(listener, endpoint));
    std::thread::Builder::new().name("metrics".into()).spawn(thread_main).map(drop)
}

async fn listen(listener: TcpListener, endpoint: Arc<EndpointState>) {
    let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
    // Scrapers never authenticate, so the limiter for unauthenticated connections applies to each connection until it
    // closes.
    let connections = PendingConnections::new(MAX_CONNECTIONS, 2 * MAX_HEADER_SIZE);
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            // `accept` usually fails because the process has run out of file descriptors, so wait and retry.
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        };
        let (endpoint, pending) = (Arc::clone(&endpoint), connections.admit(from.ip().into()).await);
        tokio::spawn(async move {
            let endpoint = &*endpoint;
            let service =
                service_fn(|request| async move { Ok::<_, Infallible>(endpoint.respond(request).await) });
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new())
                .header_read_timeout(CONNECTION_TIMEOUT)
                .keep_alive(false)
                .max_buf_size(MAX_HEADER_SIZE);
            let served = http.serve_connection(TokioIo::new(stream), service);
            // Ignore errors: a client that disconnected or timed out can retry.
            pending.within(CONNECTION_TIMEOUT, served).await;
        });
    }
}

type HttpResponse = Response<Full<Bytes>>;

fn response(status: StatusCode, content_type: &'static str, body: String) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn text_response(status: StatusCode, text: impl Into<String>) -> HttpResponse {
    response(status, PLAIN_CONTENT_TYPE, text.into())
}

struct EndpointState {
    source: Arc<dyn MetricsSource>,
    scrapes: BlockingWorker,
    checks: BlockingWorker,
}

impl EndpointState {
    async fn respond<B>(&self, request: Request<B>) -> HttpResponse {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match request.uri().path() {
            "/metrics" | "/health" | "/ready" if !is_read => {
                let mut refused = text_response(StatusCode::METHOD_NOT_ALLOWED, "");
                refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
                refused
            }
            "/metrics" => self.scrape(Format::negotiate(request.headers())).await,
            // A liveness probe restarts the process, which cures neither a lost quorum nor a missing file. The
            // process exits by itself if it can no longer accept connections.
            "/health" => text_response(StatusCode::OK, "ok\n"),
            "/ready" => self.check_readiness(request.uri().query() == Some("rollout")).await,
            _ => text_response(StatusCode::NOT_FOUND, "the paths are /metrics, /health and /ready\n"),
        }
    }

    async fn scrape(&self, format: Format) -> HttpResponse {
        let source = Arc::clone(&self.source);
        match self.scrapes.run(move || encode_metrics(&*source, format)).await {
            Some(Ok(text)) => response(StatusCode::OK, format.content_type(), text),
            Some(Err(reason)) => text_response(StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
            None => text_response(StatusCode::INTERNAL_SERVER_ERROR, "the scrape failed; see the log\n"),
        }
    }

    async fn check_readiness(&self, is_for_rollout: bool) -> HttpResponse {
        let source = Arc::clone(&self.source);
        let check = move || if is_for_rollout { source.rollout_readiness() } else { source.readiness() };
        let checked = tokio::time::timeout(READINESS_TIMEOUT, self.checks.run(check)).await;
        let readiness = checked.ok().flatten().unwrap_or_else(|| NotReady::Unresponsive.into());
        let status = if readiness.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        text_response(status, readiness.to_string())
    }
}

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    OpenMetrics,
    /// Prometheus' text format 0.0.4.
    Classic,
}

impl Format {
    /// Chooses OpenMetrics, which all releases have served, unless `Accept` names only the classic format.
    fn negotiate(headers: &HeaderMap) -> Format {
        let accepts = |wanted: &str| {
            let lines = headers.get_all(ACCEPT).iter().filter_map(|line| line.to_str().ok());
            let mut types =
                lines.flat_map(|line| line.split(',')).filter_map(|range| range.split(';').next());
            types.any(|media_type| media_type.trim().eq_ignore_ascii_case(wanted))
        };
        match accepts("text/plain") && !accepts("application/openmetrics-text") {
            true => Format::Classic,
            false => Format::OpenMetrics,
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            Format::OpenMetrics => OPENMETRICS_CONTENT_TYPE,
            Format::Classic => prometheus_text::CONTENT_TYPE,
        }
    }
}

fn encode_metrics(source: &dyn MetricsSource, format: Format) -> Result<String, String> {
    let mut registry = Registry::with_prefix("strongroom");
    let build = [("version", env!("CARGO_PKG_VERSION"))];
    registry.register("build", "Information about the running process", Info::new(build));
    source.register(&mut registry)?;
    let mut text = String::new();
    let encoded = match format {
        Format::OpenMetrics => openmetrics_text::encode(&mut text, &registry),
        Format::Classic => prometheus_text::encode(&mut text, &registry),
    };
    encoded.map_err(|error| error.to_string())?;
    Ok(escape_labels(&text))
}

/// Escapes control characters and other characters that are unsafe to print in the label values of encoded metrics.
/// Neither format has an escape for them, so each is written as literal text with its code point: ESC becomes `\\u{1b}`.
fn escape_labels(metrics: &str) -> String {
    let spell_out = |c: char, out: &mut String| {
        out.push('\\');
        out.extend(c.escape_unicode());
    };
    escape_with(metrics, &['\n'], spell_out).into_owned()
}

type BlockingJob = Box<dyn FnOnce() + Send>;

struct BlockingWorker(mpsc::Sender<BlockingJob>);

impl BlockingWorker {
    fn spawn(name: &str) -> std::io::Result<BlockingWorker> {
        let (sender, mut jobs) = mpsc::channel::<BlockingJob>(1);
        std::thread::Builder::new().name(name.into()).spawn(move || {
            while let Some(job) = jobs.blocking_recv() {
                // A panic fails only its own request. The panic hook has reported it.
                let _ = catch_unwind(AssertUnwindSafe(job));
            }
        })?;
        Ok(BlockingWorker(sender))
    }

    /// Returns the result of `work`, or `None` if it panicked. It is skipped if the caller stops waiting before its turn.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, result) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                let _ = sender.send(work());
            }
        };
        self.0.send(Box::new(job)).await.ok()?;
        result.await.ok()
    }
}

//! The HTTP endpoint that serves metrics in OpenMetrics format. It runs on a dedicated thread, so that it responds even
//! while all other threads are waiting for etcd or the disk.

use crate::pending_connections::PendingConnections;
use crate::supervision::classify_bind_failure;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::problem::Problem;
use strongroom_base::text::escape_with;

/// The maximum duration of one connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS: usize = 64;
/// The maximum size of a request line and its headers, in bytes.
const MAX_HEADER_SIZE: usize = 16 << 10;
const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// A provider of metrics for the endpoint.
pub trait MetricsSource: Send + Sync + 'static {
    /// Adds the current metrics to `registry`, or returns the reason why they are unavailable.
    fn register(&self, registry: &mut Registry) -> Result<(), String>;
}

/// Serves the metrics on a new thread until the process ends.
pub fn serve(address: SocketAddr, source: impl MetricsSource) -> Result<(), Problem> {
    let failed = |error: std::io::Error| {
        let failure = Problem::new(format!("Metrics cannot be served on {address}."))
            .because(&error)
            .next("choose another address with --metrics, or stop the process that uses this one.");
        classify_bind_failure(failure, &error)
    };
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let source: Arc<dyn MetricsSource> = Arc::new(source);
    let thread_main = move || runtime.block_on(listen(listener, source));
    std::thread::Builder::new().name("metrics".into()).spawn(thread_main).map(drop).map_err(failed)
}

async fn listen(listener: TcpListener, source: Arc<dyn MetricsSource>) {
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
        let (source, pending) = (Arc::clone(&source), connections.admit(from.ip().into()).await);
        tokio::spawn(async move {
            let service = service_fn(|request| {
                let response = handle_request(&*source, &request);
                async { Ok::<_, Infallible>(response) }
            });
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

fn text_response(status: StatusCode, text: String) -> HttpResponse {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response
}

fn handle_request<B>(source: &dyn MetricsSource, request: &Request<B>) -> HttpResponse {
    if request.uri().path() != "/metrics" {
        return text_response(StatusCode::NOT_FOUND, "metrics are at /metrics\n".into());
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let mut refused = text_response(StatusCode::METHOD_NOT_ALLOWED, String::new());
        refused.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refused;
    }
    match text(source) {
        Ok(text) => {
            let mut response = text_response(StatusCode::OK, text);
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(OPENMETRICS_CONTENT_TYPE));
            response
        }
        Err(reason) => text_response(StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    }
}

fn text(source: &dyn MetricsSource) -> Result<String, String> {
    let mut registry = Registry::with_prefix("strongroom");
    let build = [("version", env!("CARGO_PKG_VERSION"))];
    registry.register("build", "Information about the running process", Info::new(build));
    source.register(&mut registry)?;
    let mut text = String::new();
    encode(&mut text, &registry).map_err(|error| error.to_string())?;
    Ok(escape_labels(&text))
}

/// Escapes control characters and other characters that are unsafe to print in the label values of encoded metrics.
/// OpenMetrics has no escape for them, so each is written as literal text with its code point: ESC becomes `\\u{1b}`.
fn escape_labels(metrics: &str) -> String {
    let spell_out = |c: char, out: &mut String| {
        out.push('\\');
        out.extend(c.escape_unicode());
    };
    escape_with(metrics, &['\n'], spell_out).into_owned()
}

//! The access log: one JSON line per request on standard output, with the caller, the operation and the outcome. It
//! never contains the data that was encrypted. Lines for requests without a valid signature are rate-limited, because
//! anyone can send those.

use crate::api::{KmsCaller, XksError, XksOperation};
use parking_lot::Mutex;
use serde::Serialize;
use std::time::{Duration, SystemTime};
use strongroom_base::text::escape_json;
use strongroom_token::audit::format_audit_timestamp;

/// How often buffered lines are written. Writing each line separately would cost more than an encryption.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum size of the buffer, in bytes. If standard output blocks, further lines are dropped and counted, so that
/// requests are still served.
const MAX_BUFFER_SIZE: usize = 4 << 20;

/// The details of one request, for the access log and the metrics.
#[derive(Default)]
pub(crate) struct AccessLogEntry {
    pub store: Option<String>,
    pub key: Option<String>,
    pub operation: Option<XksOperation>,
    /// Whether the request's signature was verified successfully.
    pub(crate) is_signed: bool,
    pub(crate) caller: KmsCaller,
    pub status: u16,
    pub refusal: Option<XksError>,
}

#[derive(Serialize)]
struct LogLine<'a> {
    time: String,
    client: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    store: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    operation: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    kms_operation: &'a str,
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    kms_request_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    principal: Option<&'a str>,
    microseconds: u64,
}

#[derive(Default)]
struct LogBuffer {
    lines: Vec<u8>,
    dropped: u64,
}

pub struct AccessLog {
    buffer: Mutex<LogBuffer>,
    /// The callback that writes log lines, and returns whether the write succeeded.
    print: fn(&[u8]) -> bool,
    /// The rate limiter for unauthenticated requests. Given a description of the rejection, it returns whether another
    /// log line may be written for it.
    is_within_limit: fn(&str) -> bool,
}

impl AccessLog {
    pub fn new(print: fn(&[u8]) -> bool, is_within_limit: fn(&str) -> bool) -> AccessLog {
        AccessLog { buffer: Mutex::default(), print, is_within_limit }
    }

    pub(crate) fn record_request(&self, client: &str, entry: &AccessLogEntry, elapsed: Duration) {
        if !entry.is_signed {
            let reason = entry.refusal.map_or("no reason", |refusal| refusal.reason);
            if !(self.is_within_limit)(&format!("requests refused with {} ({reason})", entry.status)) {
                return;
            }
        }
        let caller = &entry.caller;
        let line = LogLine {
            time: format_audit_timestamp(SystemTime::now()),
            client,
            store: entry.store.as_deref(),
            key: entry.key.as_deref(),
            operation: entry.operation.map(XksOperation::name),
            kms_operation: &caller.operation,
            status: entry.status,
            error: entry.refusal.map(|refusal| refusal.kind.name()),
            reason: entry.refusal.map(|refusal| refusal.reason),
            kms_request_id: &caller.request_id,
            principal: caller.principal.as_deref(),
            microseconds: elapsed.as_micros() as u64,
        };
        let mut buffer = self.buffer.lock();
        if buffer.lines.len() > MAX_BUFFER_SIZE {
            buffer.dropped += 1;
        } else if serde_json::to_writer(&mut buffer.lines, &line).is_ok() {
            buffer.lines.push(b'\n');
        }
    }

    /// Writes the buffered lines.
    pub fn flush(&self) {
        let LogBuffer { lines, dropped } = std::mem::take(&mut *self.buffer.lock());
        let lines = String::from_utf8_lossy(&lines);
        if !lines.is_empty() && !(self.print)(escape_json(&lines).as_bytes()) {
            log::warn!(
                "{} access log lines were lost: standard output cannot be written",
                lines.lines().count()
            );
        }
        if dropped > 0 {
            log::warn!("{dropped} access log lines were dropped: standard output was too slow");
        }
    }

    /// Flushes the buffer periodically. Never returns.
    pub fn run_flush_loop(&self) {
        loop {
            std::thread::sleep(FLUSH_INTERVAL);
            self.flush();
        }
    }
}

//! The log that the daemons `serve`, `agent` and `kms serve` write to standard error.
//!
//! Unauthenticated clients can trigger log lines, so every line is escaped and limited in length, and repeated lines
//! are rate-limited. Each client has separate rate limits, so that it cannot suppress the lines about other clients or
//! about the service itself.

use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::error::Code;
use strongroom_base::text::log_message;
use strongroom_base::time::clamp_to_printable_time;
use strongroom_base::warning::print_stderr;
use strongroom_token::audit::AuditProcess;

/// The maximum number of log lines with the same rate-limit key in each [`RATE_LIMIT_WINDOW`].
const MAX_LINES_PER_WINDOW: u32 = 20;
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of message kinds that have a separate rate limit. Further kinds share the limit of
/// [`OVERFLOW_KIND`].
const MAX_MESSAGE_KINDS: usize = 256;
const OVERFLOW_KIND: &str = "other messages";

type Formatter = Box<dyn Fn(&log::Record<'_>) -> String + Send + Sync>;

/// Formats each log line. It is set only if this process runs as a service.
static FORMATTER: OnceLock<Formatter> = OnceLock::new();
static LIMITER: Mutex<RateLimiter> = Mutex::new(RateLimiter(BTreeMap::new()));
/// Wakes the thread that logs how many lines the rate limiter has suppressed.
static SUPPRESSED_LINES_CONDVAR: Condvar = Condvar::new();

/// Switches to service logging: lines are printed immediately, and include the info level.
pub(crate) fn start_service_log() {
    start_service_log_with(|record| record.args().to_string());
}

/// Like [`start_service_log`], with `format` producing the text of each line.
pub(crate) fn start_service_log_with(format: impl Fn(&log::Record<'_>) -> String + Send + Sync + 'static) {
    if FORMATTER.set(Box::new(format)).is_ok() {
        // If the thread cannot be started, the counts of suppressed lines are still reported when the service ends.
        let _ = std::thread::Builder::new()
            .name("log".into())
            .stack_size(256 << 10)
            .spawn(report_suppressed_loop);
    }
    log::set_max_level(log::LevelFilter::Info);
}

/// Prints a daemon's log line on standard error. The line gets a timestamp unless it goes to the systemd journal, which
/// adds one.
pub fn log_line(line: &str) {
    let line = log_message(line);
    match goes_to_journal() {
        true => print_stderr(format_args!("{line}\n")),
        false => {
            let now = humantime::format_rfc3339_seconds(clamp_to_printable_time(SystemTime::now()));
            print_stderr(format_args!("{now} {line}\n"));
        }
    }
}

/// Returns whether a log line of this kind may be written under the rate limit. A suppressed line is counted, and
/// reported later as "suppressed N lines: `kind`".
pub(crate) fn is_within_log_rate_limit(kind: &str) -> bool {
    let is_allowed = LIMITER.lock().allow(kind, Instant::now());
    if !is_allowed {
        SUPPRESSED_LINES_CONDVAR.notify_one();
    }
    is_allowed
}

/// Writes a log record to the service log, subject to the rate limit. Returns false, without handling the record, if
/// this process is not running as a service.
pub fn write(record: &log::Record<'_>) -> bool {
    let Some(format) = FORMATTER.get() else { return false };
    if is_within_log_rate_limit(&rate_limit_key(record)) {
        log_line(&format!("strongroom: {}", format(record)));
    }
    true
}

/// Logs how many lines were suppressed since the last report.
pub fn report_suppressed() {
    let Some(format) = FORMATTER.get() else { return };
    let counts = LIMITER.lock().take_suppressed();
    for (kind, count) in counts {
        let mut record = log::Record::builder();
        let line = format(
            &record.level(log::Level::Warn).args(format_args!("suppressed {count} lines: {kind}")).build(),
        );
        log_line(&format!("strongroom: {line}"));
    }
}

fn report_suppressed_loop() {
    loop {
        SUPPRESSED_LINES_CONDVAR.wait_while(&mut LIMITER.lock(), |limiter| !limiter.has_suppressed());
        std::thread::sleep(RATE_LIMIT_WINDOW);
        report_suppressed();
    }
}

/// Returns the rate-limit key of a log record: its PKCS#11 error name or source location, plus the client that caused
/// it. A client cannot influence the key, so it cannot evade the limit by changing its process or program name.
fn rate_limit_key(record: &log::Record<'_>) -> String {
    let what = match Code::of_log_record(record) {
        Some(code) => code.name().to_owned(),
        None => format!("messages of {}:{}", record.target(), record.line().unwrap_or(0)),
    };
    match AuditProcess::client() {
        Some(AuditProcess { client: Some(client), .. }) => format!("{what}, caused by client {client}"),
        Some(AuditProcess { account: Some(account), .. }) => format!("{what}, caused by account {account}"),
        _ => what,
    }
}

/// A fixed-window rate limiter, with one window for each kind of log line.
struct RateLimiter(BTreeMap<String, RateLimitWindow>);

struct RateLimitWindow {
    start: Instant,
    written: u32,
    /// The number of lines suppressed since the last report.
    suppressed: u64,
}

impl RateLimiter {
    fn allow(&mut self, mut kind: &str, now: Instant) -> bool {
        if self.0.len() >= MAX_MESSAGE_KINDS && !self.0.contains_key(kind) {
            self.0.retain(|_, window| window.suppressed > 0 || now - window.start < RATE_LIMIT_WINDOW);
            if self.0.len() >= MAX_MESSAGE_KINDS {
                kind = OVERFLOW_KIND;
            }
        }
        let window = self.0.entry(kind.to_owned()).or_insert(RateLimitWindow {
            start: now,
            written: 0,
            suppressed: 0,
        });
        if now - window.start >= RATE_LIMIT_WINDOW {
            (window.start, window.written) = (now, 0);
        }
        let is_allowed = window.written < MAX_LINES_PER_WINDOW;
        match is_allowed {
            true => window.written += 1,
            false => window.suppressed += 1,
        }
        is_allowed
    }

    fn has_suppressed(&self) -> bool {
        self.0.values().any(|window| window.suppressed > 0)
    }

    fn take_suppressed(&mut self) -> Vec<(String, u64)> {
        let counted = self.0.iter_mut().filter(|(_, window)| window.suppressed > 0);
        counted.map(|(kind, window)| (kind.clone(), std::mem::take(&mut window.suppressed))).collect()
    }
}

/// Returns whether standard error goes to the systemd journal. `JOURNAL_STREAM` holds the device and inode of the
/// journal's stream. They are compared with those of standard error, which may have been redirected.
pub(crate) fn goes_to_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    std::fs::metadata("/proc/self/fd/2").is_ok_and(|file| stream == format!("{}:{}", file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_own_limit_in_each_window() {
        let (mut limiter, start) = (RateLimiter(BTreeMap::new()), Instant::now());
        let mut allowed = |kind: &str, at| (0..50).filter(|_| limiter.allow(kind, at)).count();
        assert_eq!(
            [allowed("a", start), allowed("a", start + RATE_LIMIT_WINDOW / 2), allowed("b", start)],
            [20, 0, 20]
        );
        assert_eq!(allowed("a", start + RATE_LIMIT_WINDOW), 20);
        assert_eq!(limiter.take_suppressed(), [("a".to_owned(), 110), ("b".to_owned(), 30)]);
        assert!(!limiter.has_suppressed());
    }

    #[test]
    fn the_number_of_kinds_is_bounded() {
        let (mut limiter, start) = (RateLimiter(BTreeMap::new()), Instant::now());
        let allowed = (0..1000).filter(|number| limiter.allow(&number.to_string(), start)).count();
        assert_eq!((allowed, limiter.0.len()), (MAX_MESSAGE_KINDS + 20, MAX_MESSAGE_KINDS + 1));
        assert!(limiter.allow("later", start + RATE_LIMIT_WINDOW) && limiter.0.contains_key("later"));
    }
}

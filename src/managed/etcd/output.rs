//! Copies etcd's warnings to the service's log, and finds the reason for its exit. The output is untrusted, and is only
//! shown: no decision depends on it.

use serde::Deserialize;
use std::io::{BufRead, BufReader, Read};
use std::time::{Duration, Instant};
use strongroom_base::text::printable;

const MAX_LINE_BYTES: u64 = 16 << 10;
const MAX_MESSAGE_CHARS: usize = 240;
const MAX_MESSAGES_PER_WINDOW: usize = 10;
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(60);

/// Warnings that are a consequence of how Strongroom runs and stops etcd, or that repeat the relay's own messages.
const EXPECTED_WARNINGS: [&str; 13] = [
    "TCP streaming connection",
    "peer became inactive",
    "prober detected unhealthy status",
    "failed to reach the peer URL",
    "failed to get version",
    "raft: stopped",
    "simple token is not cryptographically signed",
    "Running http and grpc server on single port",
    "file descriptor usage",
    "insecure grpc server",
    "use of closed network connection",
    "the desired permission to prevent unprivileged access",
    "rejecting promote learner",
];

struct Message {
    text: String,
    is_fatal: bool,
}

impl Message {
    /// Parses a JSON entry of etcd's logger, or the first line of a Go panic. Skips others, such as stack traces.
    fn parse(line: &[u8]) -> Option<Message> {
        #[derive(Deserialize)]
        struct Entry {
            level: String,
            msg: String,
            error: Option<String>,
        }
        if let Ok(Entry { level, msg, error }) = serde_json::from_slice(line) {
            let text = error.map_or(msg.clone(), |error| format!("{msg}: {error}"));
            return Some(Message { text, is_fatal: level == "fatal" || level == "panic" });
        }
        let text = String::from_utf8_lossy(line).trim_end().to_owned();
        let starts =
            ["panic: ", "fatal error: ", "unexpected fault address", "flag provided but not defined"];
        starts.iter().any(|start| text.starts_with(start)).then_some(Message { text, is_fatal: true })
    }

    fn contains_any(&self, parts: &[&str]) -> bool {
        parts.iter().any(|part| self.text.contains(part))
    }

    fn escaped(&self) -> String {
        printable(&self.text).chars().take(MAX_MESSAGE_CHARS).collect()
    }
}

/// Limits the number of logged warnings, and drops repetitions. It outlives etcd's restarts.
#[derive(Default)]
pub(super) struct RateLimit {
    window_start: Option<Instant>,
    logged: Vec<String>,
}

impl RateLimit {
    fn allows(&mut self, message: &str, now: Instant) -> bool {
        if self.window_start.is_none_or(|start| now >= start + RATE_LIMIT_WINDOW) {
            *self = RateLimit { window_start: Some(now), logged: Vec::new() };
        }
        let is_allowed =
            self.logged.len() < MAX_MESSAGES_PER_WINDOW && !self.logged.iter().any(|m| m == message);
        self.logged.extend(is_allowed.then(|| message.to_owned()));
        is_allowed
    }
}

/// Reads etcd's output to its end, and returns the first fatal error. That is not logged here, because it becomes the
/// host's reported problem.
pub(super) fn follow(output: impl Read, limit: &parking_lot::Mutex<RateLimit>) -> Option<String> {
    let (mut output, mut line, mut fatal_error) = (BufReader::new(output), Vec::new(), None);
    while output.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
        if let Some(message) = Message::parse(&line) {
            fatal_error = fatal_error.or_else(|| message.is_fatal.then(|| message.escaped()));
            let is_warning = !message.is_fatal && !message.contains_any(&EXPECTED_WARNINGS);
            if is_warning && limit.lock().allows(&message.escaped(), Instant::now()) {
                log::warn!("etcd: {}", message.escaped());
            }
        }
        line.clear();
    }
    fatal_error
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::seeded_rng::SeededRng;

    const BAD_DATABASE: &str =
        r#"{"level":"panic","msg":"failed to open database","error":"invalid database"}"#;
    const FULL_DISK: &str = r#"{"level":"warn","msg":"failed to save","error":"no space left on device"}"#;

    fn diagnose(lines: &[&str]) -> Option<String> {
        follow(lines.join("\n").as_bytes(), &<_>::default())
    }

    #[test]
    fn first_fatal_error_is_the_reason() {
        let reason = diagnose(&[FULL_DISK, BAD_DATABASE, "panic: again", "goroutine 1 [running]:"]);
        assert_eq!(reason.as_deref(), Some("failed to open database: invalid database"));
        assert_eq!(diagnose(&[FULL_DISK]), None);
    }

    #[test]
    fn any_output_gives_a_short_printable_error() {
        let (mut rng, long) = (SeededRng(1), "é".repeat(20_000));
        let parts = ["panic: ", "\n", "\x1b[2J", "\r", "\"", "{", BAD_DATABASE, &long];
        for _ in 0..100 {
            let output: String = (0..6).map(|_| rng.choose(&parts)).collect();
            let error = diagnose(&[&format!("panic: {output}")]);
            let is_safe =
                |text: &str| text.chars().count() <= MAX_MESSAGE_CHARS && !text.contains(char::is_control);
            assert!(error.as_deref().is_none_or(is_safe), "{error:?}");
        }
    }

    #[test]
    fn warnings_are_limited_in_each_window() {
        let (mut limit, start) = (RateLimit::default(), Instant::now());
        assert!(limit.allows("first", start) && !limit.allows("first", start));
        let allowed = (0..100).filter(|number| limit.allows(&number.to_string(), start)).count();
        assert_eq!(allowed, MAX_MESSAGES_PER_WINDOW - 1);
        assert!(limit.allows("first", start + RATE_LIMIT_WINDOW));
    }
}

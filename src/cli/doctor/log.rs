//! Summarises and explains recent errors in the library's log.

use super::{Finding, probe_write};
use crate::context::Context;
use crate::explain;
use crate::output::Failure;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

/// How many bytes are read from the end of the log.
const LOG_TAIL_BYTES: u64 = 256 * 1024;

fn read_log_tail(path: &Path) -> std::io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Checks that this user can write the log. A missing log is not created, because it would be owned by the user running
/// this command.
fn check_log_writable(path: &Path) -> std::io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => probe_write(path, &[]),
        opened => opened.map(drop),
    }
}

/// Returns one finding for each `CKR_` error code in the log, with the number of occurrences and the last logged
/// reason.
fn summarize_errors(text: &str) -> Vec<Finding> {
    let mut seen: BTreeMap<&str, (usize, &str)> = BTreeMap::new();
    for line in text.lines() {
        // A log line has the format `time level CKR_CODE: reason`.
        let Some(at) = line.find("CKR_") else { continue };
        let (code, reason) = line[at..].split_once(':').unwrap_or((&line[at..], ""));
        let entry = seen.entry(code).or_default();
        *entry = (entry.0 + 1, reason.trim());
    }
    let known = seen.into_iter().filter_map(|(code, found)| Some((explain::find_error_code(code)?, found)));
    let finding = |(error, (times, reason)): (strongroom_base::error::Code, (usize, &str))| {
        Finding::warning(
            format!("log: {}", error.name()),
            format!("{times} times, last: {reason}"),
            error.remedy(),
        )
    };
    known.map(finding).collect()
}

pub(crate) fn check_recent_errors(context: &mut Context) -> Result<Vec<Finding>, Failure> {
    let Some(path) = context.config()?.log.clone().filter(|path| path != "stderr") else {
        return Ok(vec![Finding::none(
            "log",
            "not configured; set `log = \"FILE\"` in the configuration to enable it",
        )]);
    };
    if let Err(error) = check_log_writable(Path::new(&path)) {
        return Ok(vec![Finding::error(
            "log",
            format!("{path}: {error}; log messages go to standard error instead"),
            "Give this user write access to the log file, or set `log` in the configuration to another file.",
        )]);
    }
    let mut findings = match read_log_tail(Path::new(&path)) {
        Ok(text) => summarize_errors(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            return Ok(vec![Finding::warning(
                "log",
                format!("{path}: {error}"),
                "Run this command as a user who can read the log file.",
            )]);
        }
    };
    if findings.is_empty() {
        findings.push(Finding::ok("log", format!("{path}, no errors")));
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_and_explained() {
        let findings = summarize_errors(
            "1.000 WARN CKR_PIN_INCORRECT: user bob\n2.000 INFO hello\n3.000 WARN CKR_PIN_INCORRECT: user eve\n\
             4.0 WARN CKR_NONSENSE: x",
        );
        assert_eq!(findings.len(), 1);
        assert_eq!(
            (&*findings[0].check, &*findings[0].found),
            ("log: CKR_PIN_INCORRECT", "2 times, last: user eve")
        );
        assert!(!findings[0].what_to_do.is_empty());
    }
}

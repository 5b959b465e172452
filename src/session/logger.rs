//! The library's diagnostic log: `time level message` lines, written to standard error or a file. Logging never fails.
//!
//! It is lock-free, because a child forked while another thread held a lock would deadlock. Each C_Initialize that
//! configures a log appends a sink to a list. The last sink is used, and none is freed.

use super::sink::LogSink;
use std::path::Path;
use std::sync::OnceLock;
use strongroom_base::text::log_message;
use strongroom_base::time::since_epoch;
use strongroom_base::warning::print_warning;
use strongroom_model::config::Config;

struct Logger {
    sink: Option<LogSink>,
    next: OnceLock<Box<Logger>>,
}

static LOGGER: Logger = Logger { sink: None, next: OnceLock::new() };

impl Logger {
    fn last_logger(&self) -> &Logger {
        let mut last = self;
        while let Some(next) = last.next.get() {
            last = next;
        }
        last
    }

    /// A node is never freed, so one is added only if the destination changes.
    fn switch_to(&self, sink: Option<LogSink>) {
        let last = self.last_logger();
        let is_same = match (&last.sink, &sink) {
            (Some(last), Some(new)) => last.has_same_destination(new),
            (last, new) => last.is_none() && new.is_none(),
        };
        if !is_same {
            let _ = last.next.set(Box::new(Logger { sink, next: OnceLock::new() }));
        }
    }
}

fn open_sink(config: &Config) -> Option<LogSink> {
    let path = config.log.as_deref()?;
    Some(LogSink::open(Path::new(path), 0o666).unwrap_or_else(|error| {
        print_warning(format_args!(
            "cannot open log file {path}: {error}; logging to standard error instead"
        ));
        LogSink::StandardError
    }))
}

fn format_line(level: log::Level, text: &str) -> String {
    let since = since_epoch();
    format!("{}.{:03} {level} {}\n", since.as_secs(), since.subsec_millis(), log_message(text))
}

/// The log file from the configuration, with its maximum log level. The service writes to it in addition to standard
/// error.
pub struct LogFile(LogSink, log::LevelFilter);

impl LogFile {
    pub fn open(config: &Config) -> Option<LogFile> {
        open_sink(config)
            .filter(|sink| !sink.has_same_destination(&LogSink::StandardError))
            .map(|sink| LogFile(sink, config.log_level))
    }

    pub fn write(&self, level: log::Level, text: &str) {
        if level <= self.1 {
            self.0.write(&format_line(level, text));
        }
    }
}

/// Installs the configured logger. If the file cannot be opened, reports why and logs to standard error instead. Must
/// not be called concurrently.
pub(crate) fn install(config: &Config) {
    let sink = open_sink(config);
    let level = if sink.is_some() { config.log_level } else { log::LevelFilter::Off };
    LOGGER.switch_to(sink);
    // `set_logger` fails at a second C_Initialize, because the logger is already installed. That is harmless.
    let _ = log::set_logger(&LOGGER);
    log::set_max_level(level);
}

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if let Some(sink) = &self.last_logger().sink {
            sink.write(&format_line(record.level(), &record.args().to_string()));
        }
    }

    fn flush(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initialising_again_without_a_log_adds_no_logger() {
        let logger = Logger { sink: None, next: OnceLock::new() };
        logger.switch_to(None);
        assert!(logger.next.get().is_none());
    }
}

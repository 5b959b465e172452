//! Output of the PKCS#11 call trace.
//!
//! When tracing is off, it costs one relaxed atomic load per C call. Nothing here is ever freed, because another thread
//! may be writing.

use super::sink::LogSink;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::warning::print_warning;
use strongroom_model::config::{self, Config};

static TRACE_ENABLED: AtomicBool = AtomicBool::new(false);
static TRACE_SINK: OnceLock<Option<LogSink>> = OnceLock::new();

/// Whether calls are traced.
#[inline(always)]
pub fn is_enabled() -> bool {
    TRACE_ENABLED.load(Ordering::Relaxed)
}

/// Starts tracing if `STRONGROOM_TRACE` is set. Called by functions that may run before C_Initialize.
pub fn start_from_environment() {
    if let Some(path) = config::variable("STRONGROOM_TRACE") {
        start_tracing(Path::new(&path));
    }
}

/// Starts tracing if the configuration enables it, unless it is already on.
pub(crate) fn install(config: &Config) {
    if let Some(path) = &config.trace {
        start_tracing(path);
    }
}

/// Starts tracing to `path`. The first destination is kept for the life of the process. A file that cannot be opened is
/// reported once on standard error.
fn start_tracing(path: &Path) {
    let sink = TRACE_SINK.get_or_init(|| {
        let opened = LogSink::open(path, 0o600);
        opened
            .inspect_err(|error| {
                print_warning(format_args!("cannot open trace file {}: {error}", path.display()))
            })
            .ok()
    });
    if sink.is_some() {
        TRACE_ENABLED.store(true, Ordering::Relaxed);
    }
}

/// Writes one line to the PKCS#11 call trace. Errors are ignored, because tracing must never make a call fail.
pub fn write(line: &str) {
    if let Some(Some(sink)) = TRACE_SINK.get() {
        sink.write(line);
    }
}

//! Where the call trace goes.
//!
//! While the trace is off, it costs one relaxed load for each C call. Nothing here is ever freed: a call on another
//! thread may be writing.

use super::sink::Sink;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::complaint::complain;
use strongroom_model::config::{self, Config};

static ON: AtomicBool = AtomicBool::new(false);
static SINK: OnceLock<Option<Sink>> = OnceLock::new();

/// Whether calls are traced.
#[inline(always)]
pub fn on() -> bool {
    ON.load(Ordering::Relaxed)
}

/// Starts the trace that `STRONGROOM_TRACE` asks for. Functions that may come before C_Initialize call this.
pub fn from_environment() {
    if let Some(path) = config::variable("STRONGROOM_TRACE") {
        start(Path::new(&path));
    }
}

/// Starts the trace that the configuration asks for, unless there is one already.
pub fn install(config: &Config) {
    if let Some(path) = &config.trace {
        start(path);
    }
}

/// Starts a trace, unless there is one: the first stays for the life of the process. A file that cannot be opened
/// is reported once on standard error.
fn start(path: &Path) {
    let sink = SINK.get_or_init(|| {
        let opened = Sink::open(path, 0o600);
        opened.inspect_err(|error| complain(format_args!("trace {}: {error}", path.display()))).ok()
    });
    if sink.is_some() {
        ON.store(true, Ordering::Relaxed);
    }
}

/// Writes one line. Never fails: a call must not fail because of its trace.
pub fn write(line: &str) {
    if let Some(Some(sink)) = SINK.get() {
        sink.write(line);
    }
}

//! Collects the notices of the request that the current thread executes, including the warnings that the token logs.

use std::cell::RefCell;
use strongroom_base::error::Code;
use strongroom_server::control::SERVICE_LOG_ONLY;

/// The maximum number of notices in one report. A request that streams could otherwise collect them without end.
const MAX_NOTICES: usize = 10_000;

pub(crate) struct Notice {
    pub(crate) text: String,
    /// Whether this is a log message, which may reveal details of the host.
    pub(crate) is_logged: bool,
    /// The code, if the message is the reason of an error.
    pub(crate) code: Option<Code>,
}

thread_local! {
    /// `None` outside a request.
    static NOTICES: RefCell<Option<Vec<Notice>>> = const { RefCell::new(None) };
}

/// Adds a warning to the report of the request that this thread executes, and returns whether there is one. The process's
/// logger must call this.
pub fn add_to_report(record: &log::Record<'_>) -> bool {
    record.level() <= log::Level::Warn
        && record.target() != SERVICE_LOG_ONLY
        && NOTICES.with_borrow(Option::is_some)
        && add(Notice { text: record.args().to_string(), is_logged: true, code: Code::of_log_record(record) })
}

pub(crate) fn add(notice: Notice) -> bool {
    NOTICES.with_borrow_mut(|notices| {
        let Some(notices) = notices else { return false };
        if notices.len() < MAX_NOTICES {
            notices.push(notice);
        }
        true
    })
}

/// Runs `f`, and returns its result with its notices.
pub(crate) fn collect<T>(f: impl FnOnce() -> T) -> (T, Vec<Notice>) {
    NOTICES.set(Some(Vec::new()));
    (f(), NOTICES.take().unwrap_or_default())
}

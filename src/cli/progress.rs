//! A progress bar for long operations. It appears only if standard error is a terminal.

use crate::context::Context;
use crate::output::Failure;
use indicatif::{HumanDuration, ProgressBar, ProgressState, ProgressStyle};
use std::borrow::Cow;
use std::fmt::Write;
use std::time::Duration;
use strongroom_protocol::admin::requests::AdminRequest;
use strongroom_protocol::admin::requests::backup::Chunk;

pub(crate) struct Progress {
    bar: ProgressBar,
}

/// Writes the estimated remaining time, except in the first second, when the estimate is unreliable.
fn write_time_left(state: &ProgressState, out: &mut dyn Write) {
    if state.elapsed() > Duration::from_secs(1) {
        // Writing to a string cannot fail.
        let _ = write!(out, ", {:#} left", HumanDuration(state.eta()));
    }
}

impl Progress {
    /// Creates a progress bar. `what` is the plural noun for the items being counted, such as "records".
    pub(crate) fn new(what: impl Into<Cow<'static, str>>) -> Progress {
        let bar = ProgressBar::no_length().with_message(what);
        let template = "{wide_bar} {pos} of {len} {msg}{left}";
        // The template is valid, so the fallback to indicatif's default style is never used.
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.set_style(style.with_key("left", write_time_left));
        Progress { bar }
    }

    /// Creates a counter, for items whose total is not known.
    pub(crate) fn without_total(what: impl Into<Cow<'static, str>>) -> Progress {
        let style = ProgressStyle::with_template("{spinner} {pos} {msg} in {elapsed}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
        Progress { bar: ProgressBar::no_length().with_message(what).with_style(style) }
    }

    /// Sends a request about the files of one host, which may be damaged, and shows the progress in its [`Chunk`]s.
    pub(crate) fn follow_host_request<R: AdminRequest>(
        context: &mut Context,
        request: R,
        what: &'static str,
    ) -> Result<R::Reply, Failure> {
        let mut progress = Progress::new(what);
        let mut on_chunk =
            |chunk: &[u8]| Chunk::decode(chunk).map(|chunk| progress.update(chunk.done, chunk.total));
        let reply = context.administer_damaged(request, &mut on_chunk);
        progress.finish();
        if context.open_session().is_some() {
            context.name_answering_host()?;
        }
        reply
    }

    /// Sets the number of items that are done.
    pub(crate) fn set_done(&mut self, done: u64) {
        self.bar.set_position(done);
    }

    /// Hides the bar while `print` writes to the same terminal.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    /// Sets the progress to `done` out of `total`.
    pub(crate) fn update(&mut self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.bar.set_position(done);
    }

    /// Removes the bar from the screen.
    pub(crate) fn finish(self) {
        self.bar.finish_and_clear();
    }
}

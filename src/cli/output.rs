//! Prints the results of commands. The default is a table or a sentence. With `--json` it is
//! `{"error_code":0,"data":…}`, or `{"error_code":1,"data":"a sentence"}`. The exit code is 0 for success, 1 for a
//! failure, and 2 for a usage error.

mod hints;
pub(crate) mod standard_words;

pub(crate) use hints::{set_slot_is_remote, set_token_options};
pub(crate) use strongroom_base::path::quoted;
pub(crate) use strongroom_protocol::admin::report::{CommandResult, Failure, Output, failure, usage};
pub(crate) use strongroom_protocol::admin::wording::format_timestamp;

use crate::suggestions;
use hints::render_cause;
pub(crate) use hints::render_hint;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::error::{Code, Reason};
use strongroom_base::failure::format_line;
use strongroom_base::lock::locked;
use strongroom_base::notices::{QueuedNotice, queue_token_notice, take_notices};
use strongroom_base::text::{escape_json, needs_escape, printable};
use strongroom_base::warning::print_stderr;

/// The forms in which a command shows a failure that does not end it.
pub(crate) trait FailureText {
    /// Returns the message without its full stop, and the advice.
    fn message_and_advice(&self) -> (String, String);

    /// Formats the failure as one line, for a command that continues with other files.
    fn to_single_line(&self) -> String;

    fn render_json(&self, notices: &[QueuedNotice]) -> Value;
}

impl FailureText for Failure {
    fn message_and_advice(&self) -> (String, String) {
        (
            self.message.trim_end_matches('.').to_owned(),
            self.hint.clone().map(render_hint).unwrap_or_default(),
        )
    }

    fn to_single_line(&self) -> String {
        render_line(self, &[])
    }

    fn render_json(&self, notices: &[QueuedNotice]) -> Value {
        let mut object = json!({ "error_code": 1, "data": render_line(self, notices) });
        if let Some(shown) = &self.output {
            object["shown"] = shown.data().clone();
        }
        let codes = notices.iter().filter_map(|notice| notice.code).chain(self.reasons().map(Reason::code));
        if let Some(code) = self.pkcs11_error.or(codes.last()) {
            object["pkcs11_error"] = code.name().into();
        }
        object
    }
}

/// Returns the lines that explain a failure: its causes, the command's notices, and the reasons of its errors.
fn render_causes(failure: &Failure, notices: &[QueuedNotice]) -> Vec<String> {
    let causes = failure
        .causes
        .iter()
        .map(|cause| if failure.is_from_host { render_cause(cause) } else { cause.clone() });
    let mut lines: Vec<_> = notices.iter().map(render_notice).chain(render_reasons(failure)).collect();
    lines.dedup();
    causes.chain(lines).collect()
}

pub(crate) fn render_reasons(failure: &Failure) -> impl Iterator<Item = String> {
    failure.reasons().map(|reason| render_cause(reason.to_string()))
}

fn render_notice(notice: &QueuedNotice) -> String {
    if notice.is_from_token { render_cause(&notice.text) } else { notice.text.clone() }
}

fn render_line(failure: &Failure, notices: &[QueuedNotice]) -> String {
    format_line(&failure.message, &render_causes(failure, notices), failure.hint.clone().map(render_hint))
}

pub(crate) fn render_failure(failure: &Failure, notices: &[QueuedNotice]) -> String {
    let mut text = format!("strongroom: {}\n", escape_typed_words(failure.message.clone()));
    for cause in render_causes(failure, notices) {
        text += &format!("  {}\n", escape_typed_words(cause).trim_end().replace('\n', "\n  "));
    }
    if let Some(hint) = failure.hint.clone().map(render_hint) {
        text += &format!("What to do: {}\n", escape_typed_words(hint));
    }
    // User-supplied text must not inject terminal control sequences.
    text.lines().map(|line| printable(line) + "\n").collect()
}

/// Renders an output as text, with its suggested commands adapted to this invocation.
pub(crate) fn render_for_terminal(output: &Output) -> Vec<u8> {
    let text = output.render_text_with(
        |message| escape_typed_words(render_hint(message.clone())),
        &standard_words::translate_cell,
    );
    standard_words::translate_host_table(text)
}

/// Shows the outcome of a command, and returns the exit code.
pub(crate) fn print_command_result(outcome: &CommandResult, json: bool) -> ExitCode {
    #[cfg(unix)]
    strongroom_daemon::service_log::report_suppressed();
    match outcome {
        Ok(output) => {
            match json && !output.is_silent() {
                true => print_json_line(format_args!("{{\"error_code\":0,\"data\":{}}}", output.data())),
                false => print(&render_for_terminal(output)),
            };
            for notice in take_rendered_notices() {
                print_stderr(format_args!("strongroom: {}\n", escape_typed_words(notice)));
            }
            exit_code(0)
        }
        Err(failure) => {
            let notices = take_notices();
            if failure.message.is_empty() {
                return exit_code(failure.exit_code);
            }
            let is_printed = match (json, failure.output.as_deref()) {
                (true, _) => print_json_line(failure.render_json(&notices)),
                (false, shown) => shown.is_none_or(|output| print(&render_for_terminal(output))),
            };
            let is_on_stdout = json || failure.replaces_message;
            if !is_on_stdout || (!is_printed && locked(&WRITE_ERROR).is_some()) {
                print_stderr(render_failure(failure, &notices));
            }
            exit_code(failure.exit_code)
        }
    }
}

/// Prints clap's help or usage error. `line` does not include the program name.
pub(crate) fn print_usage_error(mut error: clap::Error, line: &[String], json: bool) -> ExitCode {
    suggestions::add_suggestion(&mut error, line);
    if !error.use_stderr() {
        check_written(error.print().and_then(|()| std::io::stdout().flush()));
    } else if json {
        let text = error.to_string();
        let sentence = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        print_json_line(json!({ "error_code": 1, "data": sentence }));
    } else if line.iter().any(|word| word.contains(needs_escape)) {
        // An argument contains control characters, which clap would print unescaped. Use `print_stderr`, which escapes
        // them.
        print_stderr(&error);
    } else {
        // There is nowhere to report that standard error failed.
        let _ = error.print();
    }
    exit_code(error.exit_code() as u8)
}

/// Prints JSON as one line on standard output. Returns whether the write succeeded (see [`check_written`]).
pub(crate) fn print_json_line(json: impl Display) -> bool {
    print(escape_json(&format!("{json}\n")).as_bytes())
}

/// Writes to standard output. Returns whether the write succeeded (see [`check_written`]).
pub(crate) fn print(bytes: &[u8]) -> bool {
    let mut out = std::io::stdout().lock();
    check_written(out.write_all(bytes).and_then(|()| out.flush()))
}

/// The first error in writing to standard output that has not been reported yet.
static WRITE_ERROR: Mutex<Option<std::io::Error>> = Mutex::new(None);
/// Set when a write to standard output fails. It is never cleared, so that a failed write in any command of an
/// interactive session makes the final exit code non-zero.
static OUTPUT_INCOMPLETE: AtomicBool = AtomicBool::new(false);

/// Records the result of a write to standard output, and returns whether it succeeded. An error makes the command fail
/// when it finishes ([`print_command_result`]), except for a broken pipe (`| head`).
pub(crate) fn check_written(written: std::io::Result<()>) -> bool {
    let Err(error) = written else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        locked(&WRITE_ERROR).get_or_insert(error);
        OUTPUT_INCOMPLETE.store(true, Ordering::Relaxed);
    }
    false
}

/// Reports any pending error in writing to standard output, and returns the exit code. After a write error, the exit
/// code is never 0.
fn exit_code(code: u8) -> ExitCode {
    if let Some(error) = locked(&WRITE_ERROR).take() {
        print_stderr(format_args!("strongroom: The output is not complete: standard output: {error}.\n"));
    }
    ExitCode::from(code.max(OUTPUT_INCOMPLETE.load(Ordering::Relaxed).into()))
}

/// Writes a part of a long result to standard output.
pub(crate) fn print_part(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).map_err(|error| failure!("The result is not complete: standard output: {error}."))
}

/// Returns whether standard output may use colours (<https://no-color.org>). The classic Windows console is excluded,
/// because it would print the escape codes literally.
pub(crate) fn supports_colour() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_capable = std::env::var("TERM").is_ok_and(|name| name != "dumb") || is_set("WT_SESSION");
    std::io::stdout().is_terminal() && is_capable && !is_set("NO_COLOR")
}

/// Takes the notices that have not been printed yet, without consecutive duplicates.
pub(crate) fn take_rendered_notices() -> Vec<String> {
    let mut notices: Vec<_> = take_notices().iter().map(render_notice).collect();
    notices.dedup();
    notices
}

struct CollectingLogger;

impl log::Log for CollectingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }
    fn log(&self, record: &log::Record<'_>) {
        // Collect only Strongroom's own log messages, not those of dependencies such as rustyline.
        if record.target().starts_with("strongroom") {
            // A request's messages belong in its report. A service logs them too.
            #[cfg(unix)]
            if strongroom_admin::add_to_report(record) | strongroom_daemon::service_log::write(record) {
                return;
            }
            queue_token_notice(record.args().to_string(), Code::of_log_record(record));
        }
    }
    fn flush(&self) {}
}

/// Installs the logger that collects the library's warnings for the command's output.
pub(crate) fn install_collecting_logger() {
    let _ = log::set_logger(&CollectingLogger);
    log::set_max_level(log::LevelFilter::Warn);
}

/// The arguments of the running command that contain a line break or a backtick, longest first.
static UNUSUAL_WORDS: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(crate) fn set_typed_words(words: &[OsString]) {
    let is_unusual =
        |word: &&OsString| word.as_encoded_bytes().iter().any(|byte| matches!(byte, b'\n' | b'`'));
    let words = words.iter().filter(is_unusual).map(|word| word.to_string_lossy());
    // The value of `--label=VALUE` appears without its option.
    let values = words.map(|word| match word.split_once('=') {
        Some((option, value)) if option.starts_with("--") => value.to_owned(),
        _ => word.into_owned(),
    });
    let mut unusual: Vec<_> = values.filter(|value| !value.trim().is_empty()).collect();
    unusual.sort_by_key(|value| std::cmp::Reverse(value.len()));
    *locked(&UNUSUAL_WORDS) = unusual;
}

/// Escapes the line breaks of each argument that `text` repeats.
fn escape_typed_words(text: String) -> String {
    locked(&UNUSUAL_WORDS).iter().fold(text, |text, word| text.replace(word, &printable(word)))
}

/// Returns whether this looks like a command only because a host has repeated one of the user's arguments.
fn is_within_typed_word(command: &str) -> bool {
    locked(&UNUSUAL_WORDS).iter().any(|word| word.contains(command))
}

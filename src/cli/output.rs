//! Command results and how they are printed. The default is a table or a sentence. With `--json` it is
//! `{"error_code":0,"data":…}`, or `{"error_code":1,"data":"a sentence"}`. The exit code is 0 for success, 1 for a
//! failure, and 2 for a usage error.

#[cfg(unix)]
pub(crate) mod service_log;

#[cfg(unix)]
pub(crate) use service_log::{log_line, start_service_log, start_service_log_with};
pub(crate) use strongroom_base::path::quoted;

use crate::suggestions;
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt::Display;
use std::io::{ErrorKind, IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use strongroom_base::error::{Error, printable};
use strongroom_base::format::clamp_to_printable_time;
use strongroom_base::lock::locked;
use strongroom_base::problem::Problem;
use strongroom_base::text::{escape_json, needs_escape, printable_lines};
use unicode_width::UnicodeWidthStr;

pub(crate) type CommandResult = Result<Output, Failure>;

/// The output of a successful command: JSON data, and its human-readable layout.
pub(crate) struct Output {
    data: Value,
    layout: Layout,
}

enum Layout {
    /// Prints one line for each field.
    Record,
    /// A table of the rows in this JSON field, with their field names as headings.
    Rows(String),
    Text(String),
    Bytes(Vec<u8>),
    /// Prints nothing, even with --json.
    Silent,
}

/// Formats a Unix timestamp in seconds as RFC 3339, UTC.
pub(crate) fn format_timestamp(seconds: u64) -> String {
    let at = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH);
    humantime::format_rfc3339_seconds(clamp_to_printable_time(at)).to_string()
}

fn to_json_value(value: impl Serialize) -> Value {
    // Serialisation fails only for maps with non-string keys, and no command's output has such a map.
    serde_json::to_value(value).unwrap_or_default()
}

impl Output {
    /// Shows a single value, with one field per line.
    pub(crate) fn record(value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Record }
    }

    /// Shows a list as a table headed by the field names. In JSON it is an array called `name`.
    pub(crate) fn rows<T: Serialize>(name: &str, rows: Vec<T>) -> Output {
        // Build the map by hand, because `json!` would copy the rows.
        let named = serde_json::Map::from_iter([(name.to_owned(), to_json_value(rows))]);
        Output { data: Value::Object(named), layout: Layout::Rows(name.into()) }
    }

    /// Like `rows`, but the table shows different rows from the JSON.
    pub(crate) fn rows_with_table<T: Serialize, P: Serialize>(
        name: &str,
        rows: Vec<T>,
        table_rows: Vec<P>,
    ) -> Output {
        let shown = Output::rows(name, table_rows).render_text();
        Output { layout: Layout::Bytes(shown), ..Output::rows(name, rows) }
    }

    /// Shows a message, or `value` with --json.
    pub(crate) fn message(sentence: impl Into<String>, value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Text(add_token_options(sentence.into())) }
    }

    /// Appends a line to the human-readable message.
    pub(crate) fn append_line(mut self, sentence: impl Into<String>) -> Output {
        if let Layout::Text(text) = &mut self.layout {
            *text += &format!("\n{}", add_token_options(sentence.into()));
        }
        self
    }

    /// Puts text in front of the human-readable output.
    #[cfg(unix)]
    pub(crate) fn prepend(self, text: &str) -> Output {
        Output { layout: Layout::Bytes([text.as_bytes(), &self.render_text()].concat()), ..self }
    }

    /// Adds a field to the JSON output.
    pub(crate) fn with(mut self, field: &str, value: Value) -> Output {
        if let Value::Object(fields) = &mut self.data {
            fields.insert(field.to_owned(), value);
        }
        self
    }

    /// Creates an output that prints `text` unchanged.
    pub(crate) fn text(text: impl Into<String>) -> Output {
        let text = text.into();
        Output { data: Value::from(text.as_str()), layout: Layout::Text(text) }
    }

    /// Writes raw bytes, or `value` with --json.
    pub(crate) fn bytes(bytes: Vec<u8>, value: impl Serialize) -> Output {
        Output { data: to_json_value(value), layout: Layout::Bytes(bytes) }
    }

    /// Creates an empty output, for a command that has already printed everything itself.
    pub(crate) fn silent() -> Output {
        Output { data: Value::Null, layout: Layout::Silent }
    }

    /// Renders the output in its human-readable form.
    pub(crate) fn render_text(&self) -> Vec<u8> {
        let text = match &self.layout {
            Layout::Record => record(&self.data),
            Layout::Rows(name) => match self.data[name].as_array() {
                Some(rows) if !rows.is_empty() => render_table(rows),
                _ => format!("No {}.", name.replace('_', " ")),
            },
            Layout::Text(text) => text.trim_end().into(),
            Layout::Bytes(bytes) => return bytes.clone(),
            Layout::Silent => return Vec::new(),
        };
        format!("{}\n", printable_lines(&text)).into_bytes()
    }
}

fn format_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(yes) => (if *yes { "yes" } else { "no" }).into(),
        // A label may contain any character, including terminal control sequences.
        Value::String(text) => printable(text),
        Value::Array(items) => items.iter().map(format_cell).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

fn format_heading(field: &str) -> String {
    field.replace('_', " ")
}

/// The maximum column width. A label may have thousands of characters, and would otherwise widen every line.
const MAX_COLUMN_WIDTH: usize = 80;

/// Aligns cells in columns two spaces apart. A cell wider than [`MAX_COLUMN_WIDTH`] shifts only the rest of its own
/// line. Cells contain no line breaks ([`printable`]).
fn align_columns(rows: &[Vec<String>]) -> String {
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or_default()];
    for row in rows {
        let cells = row.iter().map(|cell| cell.width());
        widths
            .iter_mut()
            .zip(cells)
            .filter(|(_, cell)| *cell <= MAX_COLUMN_WIDTH)
            .for_each(|(width, cell)| *width = cell.max(*width));
    }
    let mut text = String::new();
    for row in rows {
        for (width, cell) in widths.iter().zip(row) {
            text.push_str(cell);
            text.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.width()) + 2));
        }
        text.truncate(text.trim_end_matches(' ').len());
        text.push('\n');
    }
    text.truncate(text.len().saturating_sub(1));
    text
}

fn record(value: &Value) -> String {
    let fields = value.as_object().into_iter().flatten();
    align_columns(
        &fields.map(|(field, value)| vec![format_heading(field), format_cell(value)]).collect::<Vec<_>>(),
    )
}

fn render_table(rows: &[Value]) -> String {
    let first = rows.first().and_then(Value::as_object).into_iter();
    let head = first.map(|first| first.keys().map(|field| format_heading(field).to_uppercase()).collect());
    let cells =
        |row: &Value| row.as_object().into_iter().flatten().map(|(_, value)| format_cell(value)).collect();
    align_columns(&head.chain(rows.iter().map(cells)).collect::<Vec<_>>())
}

/// The `--config` and `--slot` options of this invocation. They are inserted into the commands that messages suggest,
/// so that those commands act on the same token.
static TOKEN_OPTIONS: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// Subcommands that messages suggest without adding this invocation's `--config` and `--slot`, because they must be run
/// for another slot or host.
const OTHER_TOKEN_COMMANDS: [&str; 2] = ["cluster join", "cluster clone"];

/// Sets the configuration and slot that suggested commands refer to from now on.
pub(crate) fn set_token_options(config: Option<&Path>, slot: Option<u64>) {
    let config = config.map(|path| ("--config", quoted(path)));
    let slot = slot.map(|slot| ("--slot", slot.to_string()));
    *locked(&TOKEN_OPTIONS) = [config, slot].into_iter().flatten().collect();
}

/// Inserts this invocation's `--config` and `--slot` into each `strongroom` command that `text` suggests, whether in
/// backticks or on an indented line.
fn add_token_options(text: String) -> String {
    let options = locked(&TOKEN_OPTIONS);
    let begins = ["`strongroom", "\n  strongroom"];
    begins.iter().fold(text, |text, begins| {
        let command = format!("{begins} ");
        let mut parts = text.split(&command);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            let is_other = OTHER_TOKEN_COMMANDS.iter().any(|other| part.starts_with(other));
            let arguments = part.split(['`', '\n']).next().unwrap_or_default();
            let is_missing = |name: &str| !is_other && !arguments.split([' ', '=']).any(|word| word == name);
            let missing = options.iter().filter(|(name, _)| is_missing(name));
            let added = missing.fold(String::new(), |added, (name, value)| format!("{added} {name} {value}"));
            format!("{text}{begins}{added} {part}")
        })
    })
}

/// The error of a failed command: what happened, and what to do next.
pub(crate) struct Failure {
    problem: Problem,
    /// Output to show along with the failure.
    shown: Option<Box<Output>>,
    /// Whether `shown` is printed instead of the error message. Has no effect with --json.
    replaces_message: bool,
}

impl Failure {
    pub(crate) fn new(what: impl Into<String>) -> Failure {
        Problem::new(what).into()
    }

    /// Creates a usage error, for an invalid command line.
    pub(crate) fn usage(what: impl Into<String>) -> Failure {
        Problem::usage(what).into()
    }

    /// Creates a failure with an exit code but no message, for a command that has already printed its errors.
    pub(crate) fn reported() -> Failure {
        Failure::new("")
    }

    /// Overrides the exit code, for example for monitoring systems.
    pub(crate) fn code(self, code: u8) -> Failure {
        Failure { problem: Problem { exit_code: code, ..self.problem }, ..self }
    }

    /// Adds a cause, which is printed on a separate line.
    pub(crate) fn because(self, reason: impl ToString) -> Failure {
        Failure { problem: self.problem.because(reason), ..self }
    }

    /// Sets the advice on what to do next.
    pub(crate) fn next(self, next: impl Into<String>) -> Failure {
        Failure { problem: self.problem.next(add_token_options(next.into())), ..self }
    }

    /// Adds output that is printed before the error message.
    pub(crate) fn with_output(mut self, output: Output) -> Failure {
        self.shown = Some(Box::new(output));
        self
    }

    /// Prints this output, which describes the failure, instead of the error message.
    #[cfg(unix)]
    pub(crate) fn replace_message_with(self, output: Output) -> Failure {
        Failure { replaces_message: true, ..self.with_output(output) }
    }

    /// Adds the name of the affected file to the failure.
    pub(crate) fn about(self, file: &str) -> Failure {
        Failure { problem: self.problem.about(file), ..self }
    }

    /// Returns the message without its full stop, and the advice.
    pub(crate) fn message_and_advice(&self) -> (String, String) {
        (
            self.problem.message.trim_end_matches('.').to_owned(),
            self.problem.advice.clone().unwrap_or_default(),
        )
    }

    /// Formats the failure as one line, for a command that continues with other files. Drains the messages that the
    /// library logged since the last call, and includes them as causes.
    pub(crate) fn to_single_line(&self) -> String {
        self.problem.to_line(&reasons())
    }

    fn render_text(&self, reasons: &[String]) -> String {
        let mut text = format!("strongroom: {}\n", self.problem.message);
        for reason in self.problem.causes.iter().chain(reasons) {
            text += &format!("  {}\n", reason.trim_end().replace('\n', "\n  "));
        }
        if let Some(next) = &self.problem.advice {
            text += &format!("What to do: {next}\n");
        }
        // User-supplied text must not inject terminal control sequences.
        text.lines().map(|line| printable(line) + "\n").collect()
    }

    pub(crate) fn render_json(&self, reasons: &[String]) -> Value {
        let mut object = json!({ "error_code": 1, "data": self.problem.to_line(reasons) });
        if let Some(shown) = &self.shown {
            object["shown"] = shown.data.clone();
        }
        // Messages logged by the library begin with the name of the PKCS#11 error, followed by a colon.
        let mut named = reasons.iter().filter_map(|reason| reason.split_once(':')).map(|(name, _)| name);
        let name = self.problem.pkcs11_error.or_else(|| named.rfind(|name| name.starts_with("CKR_")));
        if let Some(name) = name {
            object["pkcs11_error"] = name.into();
        }
        object
    }
}

impl From<Problem> for Failure {
    fn from(mut problem: Problem) -> Failure {
        problem.advice = problem.advice.map(add_token_options);
        Failure { problem, shown: None, replaces_message: false }
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Problem {
        failure.problem
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Problem::from(error).into()
    }
}

/// Shows the outcome of a command, and returns the exit code.
pub(crate) fn print_command_result(outcome: &CommandResult, json: bool) -> ExitCode {
    #[cfg(unix)]
    service_log::report_suppressed();
    let reasons = reasons();
    match outcome {
        Ok(output) => {
            let silent = matches!(output.layout, Layout::Silent);
            match json && !silent {
                true => print_json_line(format_args!("{{\"error_code\":0,\"data\":{}}}", output.data)),
                false => print(&output.render_text()),
            };
            for reason in reasons {
                print_stderr(format_args!("strongroom: {reason}\n"));
            }
            exit_code(0)
        }
        Err(failure) if failure.problem.message.is_empty() => exit_code(failure.problem.exit_code),
        Err(failure) => {
            let is_printed = match (json, &failure.shown) {
                (true, _) => print_json_line(failure.render_json(&reasons)),
                (false, shown) => shown.as_ref().is_none_or(|output| print(&output.render_text())),
            };
            let is_on_stdout = json || failure.replaces_message;
            if !is_on_stdout || (!is_printed && locked(&WRITE_ERROR).is_some()) {
                print_stderr(failure.render_text(&reasons));
            }
            exit_code(failure.problem.exit_code)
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
    out.write_all(bytes)
        .map_err(|error| Failure::new(format!("The result is not complete: standard output: {error}.")))
}

/// Returns whether standard output may use colours (<https://no-color.org>). The classic Windows console is excluded,
/// because it would print the escape codes literally.
pub(crate) fn supports_colour() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_capable = std::env::var("TERM").is_ok_and(|name| name != "dumb") || is_set("WT_SESSION");
    std::io::stdout().is_terminal() && is_capable && !is_set("NO_COLOR")
}

/// Writes a message to standard error, ignoring write errors.
pub(crate) fn print_stderr(text: impl Display) {
    let _ = std::io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

/// Messages logged while the command ran. They are shown as the causes of a failure, or as notices.
static LOGGED_MESSAGES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Queues a notice to print on standard error when the command ends. Use it only for information that scripts reading
/// standard output do not need.
pub(crate) fn queue_notice(text: String) {
    locked(&LOGGED_MESSAGES).push(text);
}

/// Drains the messages logged since the last call, without consecutive duplicates.
pub(crate) fn reasons() -> Vec<String> {
    let mut reasons = std::mem::take(&mut *locked(&LOGGED_MESSAGES));
    reasons.dedup();
    reasons
}

struct CollectingLogger;

impl log::Log for CollectingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }
    fn log(&self, record: &log::Record<'_>) {
        // Collect only Strongroom's own log messages, not those of dependencies such as rustyline.
        if record.target().starts_with("strongroom") {
            #[cfg(unix)]
            if service_log::write(record) {
                return;
            }
            locked(&LOGGED_MESSAGES).push(record.args().to_string());
        }
    }
    fn flush(&self) {}
}

/// Installs the logger that collects the library's messages for the command's output.
pub(crate) fn install_collecting_logger() {
    let _ = log::set_logger(&CollectingLogger);
    log::set_max_level(log::LevelFilter::Warn);
}

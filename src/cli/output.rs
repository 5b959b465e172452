//! The results of commands, and how they are shown. People get a table or a sentence; programs get
//! `{"error_code":0,"data":…}`, or `{"error_code":1,"data":"a sentence"}`. The exit code is 0 for success, 1 for a
//! failure, and 2 for a wrong command line.

#[cfg(unix)]
pub mod service_log;

#[cfg(unix)]
pub use service_log::{log_at_once, log_at_once_with, say};
pub use strongroom_base::path::quoted;

use crate::meant;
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
use strongroom_base::format::writable;
use strongroom_base::lock::locked;
use strongroom_base::problem::Problem;
use strongroom_base::text::{escape_json, needs_escape, printable_lines};
use unicode_width::UnicodeWidthStr;

pub type Outcome = Result<Answer, Failure>;

/// A result: data for programs, and how people see it.
pub struct Answer {
    data: Value,
    shape: Shape,
}

enum Shape {
    /// A line for each field.
    Record,
    /// The rows below this field, headed by their own fields.
    Rows(String),
    Text(String),
    Bytes(Vec<u8>),
    /// Shows nothing, with --json neither.
    Silence,
}

/// Seconds since 1970 as RFC 3339, UTC.
pub fn moment(seconds: u64) -> String {
    let at = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH);
    humantime::format_rfc3339_seconds(writable(at)).to_string()
}

fn data(value: impl Serialize) -> Value {
    // Fails for maps whose keys are not strings; no command has one.
    serde_json::to_value(value).unwrap_or_default()
}

impl Answer {
    /// One thing: its fields, one a line.
    pub fn record(value: impl Serialize) -> Answer {
        Answer { data: data(value), shape: Shape::Record }
    }

    /// Several things of a kind: a table headed by their fields; for programs, an array called `name`.
    pub fn rows<T: Serialize>(name: &str, rows: Vec<T>) -> Answer {
        // `json!` would copy them.
        let named = serde_json::Map::from_iter([(name.to_owned(), data(rows))]);
        Answer { data: Value::Object(named), shape: Shape::Rows(name.into()) }
    }

    /// Several things of a kind, of which people see other rows than programs.
    pub fn rows_for_people<T: Serialize, P: Serialize>(name: &str, rows: Vec<T>, people: Vec<P>) -> Answer {
        let shown = Answer::rows(name, people).for_people();
        Answer { shape: Shape::Bytes(shown), ..Answer::rows(name, rows) }
    }

    /// A sentence for people, data for programs.
    pub fn done(sentence: impl Into<String>, value: impl Serialize) -> Answer {
        Answer { data: data(value), shape: Shape::Text(for_same_token(sentence.into())) }
    }

    /// Adds a sentence for people.
    pub fn and(mut self, sentence: impl Into<String>) -> Answer {
        if let Shape::Text(text) = &mut self.shape {
            *text += &format!("\n{}", for_same_token(sentence.into()));
        }
        self
    }

    /// Adds a field for programs.
    pub fn with(mut self, field: &str, value: Value) -> Answer {
        if let Value::Object(fields) = &mut self.data {
            fields.insert(field.to_owned(), value);
        }
        self
    }

    /// A text, shown without additions.
    pub fn text(text: impl Into<String>) -> Answer {
        let text = text.into();
        Answer { data: Value::from(text.as_str()), shape: Shape::Text(text) }
    }

    /// Bytes, written unchanged for people and their pipes; programs get `value`.
    pub fn bytes(bytes: Vec<u8>, value: impl Serialize) -> Answer {
        Answer { data: data(value), shape: Shape::Bytes(bytes) }
    }

    /// For a command that has printed everything itself.
    pub fn silence() -> Answer {
        Answer { data: Value::Null, shape: Shape::Silence }
    }

    /// The answer in its form for people.
    pub fn for_people(&self) -> Vec<u8> {
        let text = match &self.shape {
            Shape::Record => record(&self.data),
            Shape::Rows(name) => match self.data[name].as_array() {
                Some(rows) if !rows.is_empty() => table(rows),
                _ => format!("No {}.", name.replace('_', " ")),
            },
            Shape::Text(text) => text.trim_end().into(),
            Shape::Bytes(bytes) => return bytes.clone(),
            Shape::Silence => return Vec::new(),
        };
        format!("{}\n", printable_lines(&text)).into_bytes()
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(yes) => (if *yes { "yes" } else { "no" }).into(),
        // A label may hold any characters, also those that steer a terminal.
        Value::String(text) => printable(text),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

fn heading(field: &str) -> String {
    field.replace('_', " ")
}

/// The widest column. A label may have thousands of characters, and would make each line as long.
const WIDEST: usize = 80;

/// Columns as wide as their widest cell, two spaces apart. A cell wider than [`WIDEST`] moves only what follows in its own
/// line. No cell has a line break ([`printable`]).
fn columns(rows: &[Vec<String>]) -> String {
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or_default()];
    for row in rows {
        let cells = row.iter().map(|cell| cell.width());
        widths
            .iter_mut()
            .zip(cells)
            .filter(|(_, cell)| *cell <= WIDEST)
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
    columns(&fields.map(|(field, value)| vec![heading(field), cell(value)]).collect::<Vec<_>>())
}

fn table(rows: &[Value]) -> String {
    let first = rows.first().and_then(Value::as_object).into_iter();
    let head = first.map(|first| first.keys().map(|field| heading(field).to_uppercase()).collect());
    let cells = |row: &Value| row.as_object().into_iter().flatten().map(|(_, value)| cell(value)).collect();
    columns(&head.chain(rows.iter().map(cells)).collect::<Vec<_>>())
}

/// What each command that an answer names must repeat: --config and --slot, if this one has them.
static SAME_TOKEN: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// Commands for another slot, or another host.
const OTHERS: [&str; 2] = ["cluster join", "cluster clone"];

/// From now on, commands in answers are for this configuration and slot.
pub fn name_token(config: Option<&Path>, slot: Option<u64>) {
    let config = config.map(|path| ("--config", quoted(path)));
    let slot = slot.map(|slot| ("--slot", slot.to_string()));
    *locked(&SAME_TOKEN) = [config, slot].into_iter().flatten().collect();
}

/// A text whose commands are for the same token: those in backticks, and those on lines of their own.
fn for_same_token(text: String) -> String {
    let options = locked(&SAME_TOKEN);
    let begins = ["`strongroom", "\n  strongroom"];
    begins.iter().fold(text, |text, begins| {
        let command = format!("{begins} ");
        let mut parts = text.split(&command);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            let is_other = OTHERS.iter().any(|other| part.starts_with(other));
            let arguments = part.split(['`', '\n']).next().unwrap_or_default();
            let is_missing = |name: &str| !is_other && !arguments.split([' ', '=']).any(|word| word == name);
            let missing = options.iter().filter(|(name, _)| is_missing(name));
            let added = missing.fold(String::new(), |added, (name, value)| format!("{added} {name} {value}"));
            format!("{text}{begins}{added} {part}")
        })
    })
}

/// Why a command did not work: what happened, and what to do next.
pub struct Failure {
    problem: Problem,
    /// An answer to show beside the failure.
    shown: Option<Box<Answer>>,
    /// People see that answer alone.
    is_said: bool,
}

impl Failure {
    pub fn new(what: impl Into<String>) -> Failure {
        Problem::new(what).into()
    }

    /// For a command line that makes no sense.
    pub fn usage(what: impl Into<String>) -> Failure {
        Problem::usage(what).into()
    }

    /// Only an exit code, for a command that has shown its failures itself.
    #[cfg(unix)]
    pub fn reported() -> Failure {
        Failure::new("")
    }

    /// Sets another exit code, such as monitors expect.
    pub fn code(self, code: u8) -> Failure {
        Failure { problem: Problem { exit_code: code, ..self.problem }, ..self }
    }

    /// A reason, on a line of its own.
    pub fn because(self, reason: impl ToString) -> Failure {
        Failure { problem: self.problem.because(reason), ..self }
    }

    /// What to do next: a sentence.
    pub fn next(self, next: impl Into<String>) -> Failure {
        Failure { problem: self.problem.next(for_same_token(next.into())), ..self }
    }

    /// Adds an answer that people see before the failure.
    pub fn showing(mut self, answer: Answer) -> Failure {
        self.shown = Some(Box::new(answer));
        self
    }

    /// People see this answer, which says what the failure is, and nothing else.
    pub fn shown_as(self, answer: Answer) -> Failure {
        Failure { is_said: true, ..self.showing(answer) }
    }

    /// The same failure, with the name of the file that it is about.
    pub fn about(self, file: &str) -> Failure {
        Failure { problem: self.problem.about(file), ..self }
    }

    /// What is wrong, without a full stop, and what to do next.
    pub fn words(&self) -> (String, String) {
        (
            self.problem.message.trim_end_matches('.').to_owned(),
            self.problem.advice.clone().unwrap_or_default(),
        )
    }

    /// The failure in one line, for a command that goes on with other files. It takes what the library logged since
    /// the last such call: those are the reasons for this failure.
    pub fn in_a_line(&self) -> String {
        self.problem.to_line(&reasons())
    }

    fn for_people(&self, reasons: &[String]) -> String {
        let mut text = format!("strongroom: {}\n", self.problem.message);
        for reason in self.problem.causes.iter().chain(reasons) {
            text += &format!("  {}\n", reason.trim_end().replace('\n', "\n  "));
        }
        if let Some(next) = &self.problem.advice {
            text += &format!("What to do: {next}\n");
        }
        // Users' text in it must not steer the terminal.
        text.lines().map(|line| printable(line) + "\n").collect()
    }

    fn for_programs(&self, reasons: &[String]) -> Value {
        let mut told = json!({ "error_code": 1, "data": self.problem.to_line(reasons) });
        if let Some(shown) = &self.shown {
            told["shown"] = shown.data.clone();
        }
        // The library's lines begin with the error's name.
        let mut named = reasons.iter().filter_map(|reason| reason.split_once(':')).map(|(name, _)| name);
        let name = self.problem.pkcs11_error.or_else(|| named.rfind(|name| name.starts_with("CKR_")));
        if let Some(name) = name {
            told["pkcs11_error"] = name.into();
        }
        told
    }
}

impl From<Problem> for Failure {
    fn from(mut problem: Problem) -> Failure {
        problem.advice = problem.advice.map(for_same_token);
        Failure { problem, shown: None, is_said: false }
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
pub fn show(outcome: &Outcome, json: bool) -> ExitCode {
    #[cfg(unix)]
    service_log::report_suppressed();
    let reasons = reasons();
    match outcome {
        Ok(answer) => {
            let silent = matches!(answer.shape, Shape::Silence);
            match json && !silent {
                true => show_line(format_args!("{{\"error_code\":0,\"data\":{}}}", answer.data)),
                false => print(&answer.for_people()),
            };
            for reason in reasons {
                tell(format_args!("strongroom: {reason}\n"));
            }
            exit_code(0)
        }
        Err(failure) if failure.problem.message.is_empty() => exit_code(failure.problem.exit_code),
        Err(failure) => {
            let is_printed = match (json, &failure.shown) {
                (true, _) => show_line(failure.for_programs(&reasons)),
                (false, shown) => shown.as_ref().is_none_or(|answer| print(&answer.for_people())),
            };
            let is_on_stdout = json || failure.is_said;
            if !is_on_stdout || (!is_printed && locked(&WRITE_ERROR).is_some()) {
                tell(failure.for_people(&reasons));
            }
            exit_code(failure.problem.exit_code)
        }
    }
}

/// Shows clap's help, or its error about a command line. `line` is without the command's own name.
pub fn show_usage(mut error: clap::Error, line: &[String], json: bool) -> ExitCode {
    meant::explain(&mut error, line);
    if !error.use_stderr() {
        check_written(error.print().and_then(|()| std::io::stdout().flush()));
    } else if json {
        let text = error.to_string();
        let sentence = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        show_line(json!({ "error_code": 1, "data": sentence }));
    } else if line.iter().any(|word| word.contains(needs_escape)) {
        // clap would repeat the argument as it is.
        tell(&error);
    } else {
        // There is nowhere to report that standard error failed.
        let _ = error.print();
    }
    exit_code(error.exit_code() as u8)
}

/// Prints JSON as a line. Returns what [`check_written`] does.
pub fn show_line(json: impl Display) -> bool {
    print(escape_json(&format!("{json}\n")).as_bytes())
}

/// Writes to standard output. Returns what [`check_written`] does.
pub fn print(bytes: &[u8]) -> bool {
    let mut out = std::io::stdout().lock();
    check_written(out.write_all(bytes).and_then(|()| out.flush()))
}

/// The first error of standard output that was not reported yet.
static WRITE_ERROR: Mutex<Option<std::io::Error>> = Mutex::new(None);
/// Set for good after such an error, so that the interactive mode also ends with a failure.
static OUTPUT_INCOMPLETE: AtomicBool = AtomicBool::new(false);

/// Takes the result of a write to standard output, and returns whether it succeeded. An error makes the command fail at its
/// end ([`show`]), except for a reader that left early (`| head`).
pub fn check_written(written: std::io::Result<()>) -> bool {
    let Err(error) = written else { return true };
    if error.kind() != ErrorKind::BrokenPipe {
        locked(&WRITE_ERROR).get_or_insert(error);
        OUTPUT_INCOMPLETE.store(true, Ordering::Relaxed);
    }
    false
}

/// Reports an error of standard output. After one, the exit code is never 0.
fn exit_code(code: u8) -> ExitCode {
    if let Some(error) = locked(&WRITE_ERROR).take() {
        tell(format_args!("strongroom: The answer is not complete: standard output: {error}.\n"));
    }
    ExitCode::from(code.max(OUTPUT_INCOMPLETE.load(Ordering::Relaxed).into()))
}

/// Writes a part of a long result to standard output.
pub fn print_part(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes)
        .map_err(|error| Failure::new(format!("The result is not complete: standard output: {error}.")))
}

/// Whether standard output may have colours (<https://no-color.org>). Windows' classic console would show their codes.
pub fn has_colours() -> bool {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_capable = std::env::var("TERM").is_ok_and(|name| name != "dumb") || is_set("WT_SESSION");
    std::io::stdout().is_terminal() && is_capable && !is_set("NO_COLOR")
}

/// Writes to standard error, for people. If nobody can read it, the command goes on.
pub fn tell(text: impl Display) {
    let _ = std::io::stderr().write_all(printable_lines(&text.to_string()).as_bytes());
}

/// What the library logged while a command ran: the reasons of its failure.
static REASONS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A remark for people on standard error, beside an answer that is complete without it.
pub fn notice(text: String) {
    locked(&REASONS).push(text);
}

/// Takes what was logged since the last call. What was logged again and again is there once.
pub fn reasons() -> Vec<String> {
    let mut reasons = std::mem::take(&mut *locked(&REASONS));
    reasons.dedup();
    reasons
}

struct Reasons;

impl log::Log for Reasons {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }
    fn log(&self, record: &log::Record<'_>) {
        // The library rustyline logs, too.
        if record.target().starts_with("strongroom") {
            #[cfg(unix)]
            if service_log::write(record) {
                return;
            }
            locked(&REASONS).push(record.args().to_string());
        }
    }
    fn flush(&self) {}
}

/// From now on, the library's log lines are collected for the answers.
pub fn collect_reasons() {
    let _ = log::set_logger(&Reasons);
    log::set_max_level(log::LevelFilter::Warn);
}

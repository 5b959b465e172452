//! `audit list` and `audit follow`. Everything in an entry is untrusted, and is escaped for the terminal.

use super::all_members::ask_all_members;
use super::lines::{parse_entry, receive_lines};
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, check_written, failure};
use serde_json::Value;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, LineWriter, Seek, Write};
use strongroom_base::hint::hint;
use strongroom_base::text::escape_json;
use strongroom_files::system::TEMP_DIR_VARIABLE;
use strongroom_model::approval::abridge_audit_detail;
use strongroom_model::audit::{AuditEntry, AuditPrincipal};
use strongroom_protocol::admin::requests::AdminRequest;
use strongroom_protocol::admin::requests::audit::{AuditSelection, FollowAuditLog, ListAuditEntries};

/// Prints the entries that a request sends. If standard output is closed (`| head`), the request ends.
pub(super) fn print_entries<R: AdminRequest>(context: &mut Context, request: R) -> CommandResult {
    context.authorize::<R>(false)?;
    context.name_answering_host()?;
    let mut out: Box<dyn Write> = match R::KIND == FollowAuditLog::KIND {
        true => Box::new(LineWriter::new(io::stdout())),
        false => Box::new(BufWriter::new(io::stdout())),
    };
    let (json, mut is_open) = (context.options.json, true);
    let received = receive_lines(context, request, |line| {
        let text = format_entry(&parse_entry(line)?, line.trim_ascii_end(), json);
        is_open = check_written(writeln!(out, "{text}"));
        if is_open { Ok(()) } else { Err(Failure::reported()) }
    });
    if is_open {
        check_written(out.flush());
        received?;
    }
    Ok(Output::silent())
}

/// Prints the entries of all members in the order of their times. Each member's own entries keep their order, even if its
/// clock was set back.
pub(super) fn merge_members(
    context: &mut Context,
    selection: &AuditSelection,
    last: Option<usize>,
) -> CommandResult {
    // The members are asked one after the other, so their entries wait in temporary files.
    let (mut logs, mut total) = (Vec::new(), 0_usize);
    let survey = ask_all_members::<ListAuditEntries, ()>(context, |context, member| {
        let mut spool = BufWriter::new(tempfile::tempfile().map_err(build_spool_error)?);
        let received =
            receive_lines(context, ListAuditEntries { selection: selection.clone(), last }, |line| {
                parse_entry(line)?;
                total += 1;
                spool.write_all(line).map_err(build_spool_error)
            });
        logs.push(SpooledLog::open(member, spool)?);
        received
    })?;
    let skipped = last.map_or(0, |last| total.saturating_sub(last));
    print_merged(&mut logs, skipped, context.options.json)?;
    survey.conclude_silently()
}

fn print_merged(logs: &mut [SpooledLog], mut skipped: usize, json: bool) -> Result<(), Failure> {
    let width = logs.iter().map(|log| log.member.len()).max().unwrap_or_default();
    let mut out = BufWriter::new(io::stdout());
    loop {
        let unfinished = logs.iter_mut().filter(|log| log.next.is_some());
        let Some(log) = unfinished.min_by(|one, other| one.next_time().cmp(&other.next_time())) else {
            break;
        };
        if let Some(fewer) = skipped.checked_sub(1) {
            skipped = fewer;
        } else if let Some(entry) = &log.next {
            let text = format_entry(entry, log.line.trim_ascii_end(), json);
            let written = if json {
                let member = Value::from(&*log.member).to_string();
                writeln!(out, "{{\"member\":{},\"entry\":{text}}}", escape_json(&member))
            } else {
                writeln!(out, "{:<width$}  {text}", escape_untrusted(&log.member))
            };
            if !check_written(written) {
                return Ok(());
            }
        }
        log.advance()?;
    }
    check_written(out.flush());
    Ok(())
}

/// One member's entries, in a temporary file that has no name.
struct SpooledLog {
    member: String,
    file: BufReader<File>,
    /// The next entry, which `line` holds in its stored form.
    next: Option<AuditEntry>,
    line: Vec<u8>,
}

impl SpooledLog {
    fn open(member: &str, written: BufWriter<File>) -> Result<SpooledLog, Failure> {
        let mut file = written.into_inner().map_err(|error| build_spool_error(error.into_error()))?;
        file.rewind().map_err(build_spool_error)?;
        let mut log = SpooledLog {
            member: member.to_owned(),
            file: BufReader::new(file),
            next: None,
            line: Vec::new(),
        };
        log.advance().map(|()| log)
    }

    fn advance(&mut self) -> Result<(), Failure> {
        self.line.clear();
        self.file.read_until(b'\n', &mut self.line).map_err(build_spool_error)?;
        self.next = AuditEntry::parse(&self.line);
        Ok(())
    }

    fn next_time(&self) -> Option<&str> {
        self.next.as_ref().map(|entry| &*entry.time)
    }
}

fn build_spool_error(error: io::Error) -> Failure {
    failure!("The entries cannot be kept in a temporary file: {error}.").hint(hint!(
        "select fewer with --since or --last, or set {TEMP_DIR_VARIABLE} to a directory with more space.",
        TEMP_DIR_VARIABLE
    ))
}

/// Formats an entry without a newline. `line` is its stored form.
pub(super) fn format_entry(entry: &AuditEntry, line: &[u8], json: bool) -> String {
    if json {
        // Escape the JSON line when printing it, because earlier releases stored audit entries unescaped.
        return escape_json(&String::from_utf8_lossy(line)).into_owned();
    }
    let who = |person: &Option<AuditPrincipal>| {
        person.as_ref().map_or("-".to_owned(), |person| escape_word(&person.name))
    };
    let process = &entry.process;
    let (program, origin) = match &process.client {
        Some(client) => (client, process.program.clone()),
        None => (&process.program, process.pid.to_string()),
    };
    let mut text = format!(
        "{:>6}  {}  {:<17} {:<12} {}[{}]",
        entry.sequence,
        escape_untrusted(&entry.time),
        escape_untrusted(&entry.event),
        who(&entry.actor),
        escape_untrusted(program).replace('=', "\\u{3d}"),
        escape_untrusted(&origin)
    );
    if entry.user.is_some() {
        text += &format!("  user={}", who(&entry.user));
    }
    for object in &entry.objects {
        text += &format!("  object={}", escape_untrusted(object));
    }
    for (name, value) in entry.details.iter().filter(|(name, _)| !matches!(&***name, "signature" | "key")) {
        let abridged = abridge_audit_detail(name, value);
        text +=
            &format!("  {}={}", escape_untrusted(name), escape_untrusted(abridged.as_ref().unwrap_or(value)));
    }
    text
}

/// An attacker controls the program name and the user name of a failed login. This escapes spaces and `=` too, so that
/// such a name cannot add fake `name=value` fields to a line.
pub(super) fn escape_word(text: &str) -> String {
    escape_untrusted(text).replace(' ', "\\u{20}").replace('=', "\\u{3d}")
}

/// Escapes untrusted text, so that it cannot move the terminal's cursor or change the text direction.
pub(super) fn escape_untrusted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || (c.is_ascii() && !c.is_ascii_control()) || c == '…';
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if plain(c) { shown.push(c) } else { shown.extend(c.escape_unicode()) }
    }
    shown
}

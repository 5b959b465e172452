//! `strongroom audit`: reads, exports, verifies and prunes the audit log. Reading needs an officer. Anyone who can open
//! the token's file can verify the log, and anyone can verify an export.

use crate::Run;
use crate::context::{self, Context, build_unusable_token_error};
use crate::output::{CommandResult, Failure, Output, check_written, print, print_stderr, queue_notice};
use crate::output_file::{FileSensitivity, create_new};
use crate::wording::format_count;
use clap::builder::PossibleValue;
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::error::Error;
use strongroom_base::text::escape_json;
use strongroom_keyfile::pem;
use strongroom_token::audit::chain::{AuditChainReport, verify_exported_audit_log};
use strongroom_token::audit::{AuditEntry, AuditPrincipal, Event, format_audit_timestamp};
use strongroom_token::{Access, AuditFilter, AuditUserFilter, Token};

/// How often `strongroom audit follow` polls for new audit entries.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn list_event_values() -> Vec<PossibleValue> {
    Event::ALL.iter().map(|event| PossibleValue::new(event.name()).help(event.description())).collect()
}

#[derive(clap::Args)]
pub(crate) struct FilterOptions {
    /// Only entries from this time on, in UTC: today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or how long ago:
    /// 30min, 12h, 7d.
    #[arg(long)]
    since: Option<String>,
    /// Only this event. The names with CN_ are those of AWS CloudHSM.
    #[arg(long, value_parser = list_event_values())]
    event: Option<String>,
    /// Only entries about this user, under all former names: what the user did, and what was done to the user.
    #[arg(long, value_name = "NAME")]
    about: Option<String>,
    /// Only entries about the object with this CKA_UNIQUE_ID.
    #[arg(long)]
    object: Option<String>,
}

#[derive(clap::Subcommand)]
pub(crate) enum Command {
    /// Show the audit log, oldest entry first. With --json, print each entry as one line, as it is stored. Needs an
    /// officer.
    List {
        #[command(flatten)]
        wanted: FilterOptions,
        /// Show only this many of the newest entries [default: all].
        #[arg(long)]
        last: Option<usize>,
    },
    /// Show new entries as they are recorded, until interrupted. With --json, the format is that of `list`. Needs an
    /// officer.
    Follow {
        #[command(flatten)]
        wanted: FilterOptions,
    },
    /// Sign the audit log and export it in its stored format, for archiving. Needs an officer.
    Export {
        /// The file to create [default: standard output].
        #[arg(long = "out", alias = "output", value_name = "FILE")]
        output: Option<PathBuf>,
        /// The number of the first entry to export. To continue an earlier export, add one to its last entry number.
        #[arg(long, default_value_t = 1)]
        from: u64,
    },
    /// Verify the audit log: detects removed, altered, reordered and forged entries.
    Verify {
        /// An exported file [default: the token's own audit log].
        export: Option<PathBuf>,
        /// The public key that verifies the export, as printed by `audit key`. Needed if the token is not available.
        #[arg(long = "audit-key", alias = "key", value_name = "FILE", requires = "export")]
        key: Option<PathBuf>,
        /// An earlier export. Checks that the token's audit log is a continuation of it.
        #[arg(long, value_name = "FILE", conflicts_with = "export")]
        against: Option<PathBuf>,
    },
    /// Remove old entries that have been exported, up to a checkpoint. Needs an officer.
    Prune {
        /// Remove what is older than this: 2026-01-01T00:00:00Z, or 90d for ninety days ago.
        #[arg(long)]
        before: String,
        /// An export file that contains the entries to be removed.
        #[arg(long, value_name = "FILE")]
        exported: PathBuf,
    },
    /// Print the public key that verifies the audit log, as PEM. Store it separately from the token.
    Key,
}

/// The result of `audit verify`.
#[derive(Serialize)]
struct VerifyReport {
    entries: u64,
    first: u64,
    last: u64,
    checkpoints: u64,
    /// The sequence number of the last audit entry that a signature covers, or 0 if no entry is signed.
    signed: u64,
    faults: Vec<String>,
}

impl From<AuditChainReport> for VerifyReport {
    fn from(found: AuditChainReport) -> VerifyReport {
        VerifyReport {
            entries: found.entries,
            first: found.first,
            last: found.tip.sequence,
            checkpoints: found.checkpoints,
            signed: found.signed,
            faults: found.faults,
        }
    }
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            Command::List { wanted, last } => list_entries(context, wanted, *last),
            Command::Follow { wanted } => follow_log(context, wanted),
            Command::Export { output, from } => {
                let officer = context.log_in_officer(false)?;
                export_log(context.require_ready_token()?, officer.access(), *from, output.as_deref())
            }
            Command::Verify { export: Some(path), key, .. } => {
                let key = match key {
                    Some(path) => pem::read_ed25519_public_key(path)?,
                    None => read_audit_public_key(context.require_existing_token()?)?,
                };
                report_verification(verify_export(path, key)?.into())
            }
            Command::Verify { against, .. } => report_verification(verify_token_audit_log(
                context.require_existing_token()?,
                against.as_deref(),
            )?),
            Command::Prune { before, exported } => prune_log(context, before, exported),
            Command::Key => Ok(Output::text(pem::encode_ed25519_public_key(&read_audit_public_key(
                context.require_existing_token()?,
            )?))),
        }
    }
}

fn read_audit_public_key(token: &Token) -> Result<[u8; 32], Failure> {
    let key = token.audit_key().map_err(|error| build_unusable_token_error(token, error))?;
    key.ok_or_else(|| {
        Failure::new("This host joined a cluster, but has not received the token's audit key yet.")
            .next("start this host's service or agent, and wait until `strongroom cluster status` shows that the host is in sync.")
    })
}

/// Parses an absolute or relative time. Days begin at midnight UTC, because the audit log uses UTC throughout.
fn parse_time(text: &str) -> Result<SystemTime, Failure> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let (now, trimmed) = (SystemTime::now(), text.trim());
    let today =
        || humantime::parse_rfc3339(&format!("{}T00:00:00Z", format_audit_timestamp(now).get(..10)?)).ok();
    let ago = |text: &str| now.checked_sub(humantime::parse_duration(text).ok()?);
    // The time of day, or its seconds, may be left out.
    let absolute = || {
        let without_zone = trimmed.trim_end_matches('Z');
        let forms = [trimmed.to_owned(), format!("{without_zone}:00"), format!("{trimmed}T00:00:00")];
        forms.iter().find_map(|form| humantime::parse_rfc3339_weak(form).ok())
    };
    let moment = match trimmed.to_ascii_lowercase().as_str() {
        "now" => Some(now),
        "today" => today(),
        "yesterday" => today().and_then(|today| today.checked_sub(DAY)),
        _ => ago(trimmed.trim_end_matches(" ago")).or_else(absolute),
    };
    moment.ok_or_else(|| {
        Failure::usage(format!(
            "{text} is not a valid time; use today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or 12h for \
             twelve hours ago."
        ))
    })
}

fn prune_log(context: &mut Context, before: &str, exported: &Path) -> CommandResult {
    let before = format_audit_timestamp(parse_time(before)?);
    let file = File::open(exported).map_err(|e| Failure::new(format!("{}: {e}.", exported.display())))?;
    let officer = context.log_in_officer(false)?;
    let pruned =
        context.require_ready_token()?.prune_audit_log(officer.access(), &before, BufReader::new(file));
    let pruned = pruned.map_err(|error| match error {
        Error::ActionProhibited => Failure::new("The audit log was not pruned.").next(
            "export the entries first with `strongroom audit export --out FILE`; they can then be removed.",
        ),
        other => other.into(),
    })?;
    let sentence =
        format!("{} entries were removed; the audit log begins with entry {}.", pruned.removed, pruned.first);
    Ok(Output::message(sentence, json!({ "removed": pruned.removed, "first": pruned.first })))
}

/// Logs in an officer and builds the audit entry filter from the command-line options. Returns the filter and the
/// login.
fn log_in_and_build_filter(
    context: &mut Context,
    wanted: &FilterOptions,
) -> Result<(AuditFilter, context::LocalLogin), Failure> {
    let since = wanted.since.as_deref().map(parse_time).transpose()?.map(format_audit_timestamp);
    let officer = context.log_in_officer(false)?;
    let token = context.require_ready_token()?;
    let resolve_user =
        |name: &String| token.resolve_audit_user(officer.access(), name).map_err(build_log_read_error);
    let user = wanted.about.as_ref().map(resolve_user).transpose()?;
    Ok((AuditFilter { since, event: wanted.event.clone(), user, object: wanted.object.clone() }, officer))
}

/// Looks in an audit entry for a different account that has the same name as the user in the filter. Returns that
/// account's ID, or `None` if there is no such account.
fn find_other_user_with_name(named: &AuditUserFilter, entry: &AuditEntry) -> Option<String> {
    let same = |person: &&AuditPrincipal| person.name == named.name && !named.matches(person);
    entry.principals().find(same).map(|person| person.id.clone())
}

fn build_log_read_error(error: Error) -> Failure {
    Failure::new(format!("The rest of the audit log cannot be read ({error})."))
        .next("run `strongroom audit verify` to find out what is wrong with the audit log.")
}

fn list_entries(context: &mut Context, wanted: &FilterOptions, last: Option<usize>) -> CommandResult {
    let (filter, officer) = log_in_and_build_filter(context, wanted)?;
    let (json, token) = (context.options.json, context.require_ready_token()?);
    let (mut kept, mut same_name_ids) = (VecDeque::new(), BTreeSet::new());
    // Output is buffered. If the pipe is closed (`| head`), the next write fails and ends the listing.
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut is_output_open = true;
    let read = token.read_audit_log(officer.access(), 1, |entry, line| {
        same_name_ids.extend(filter.user.as_ref().and_then(|named| find_other_user_with_name(named, &entry)));
        if filter.matches(&entry) {
            let text = format_entry(&entry, line, json);
            match last {
                None => is_output_open = check_written(writeln!(out, "{text}")),
                Some(last) => {
                    kept.push_back(text);
                    if kept.len() > last {
                        kept.pop_front();
                    }
                }
            }
        }
        is_output_open
    });
    check_written(kept.iter().try_for_each(|text| writeln!(out, "{text}")).and_then(|()| out.flush()));
    drop(out);
    read.map_err(build_log_read_error)?;
    if let Some(named) = &filter.user {
        for id in same_name_ids {
            queue_notice(format!(
                "Another user was previously named {}: `strongroom audit list --about {id}` shows that user's \
                 entries.",
                named.name
            ));
        }
    }
    Ok(Output::silent())
}

fn follow_log(context: &mut Context, wanted: &FilterOptions) -> CommandResult {
    let (filter, officer) = log_in_and_build_filter(context, wanted)?;
    let (json, token) = (context.options.json, context.require_ready_token()?);
    let mut next = 1;
    // Entries recorded before this command started are skipped, unless `--since` is specified.
    let mut is_past_backlog = wanted.since.is_some();
    loop {
        let mut is_output_open = true;
        next = token
            .read_audit_log(officer.access(), next, |entry, line| {
                if is_past_backlog && filter.matches(&entry) {
                    is_output_open = print(format!("{}\n", format_entry(&entry, line, json)).as_bytes());
                }
                is_output_open
            })
            .map_err(build_log_read_error)?;
        if !is_output_open {
            return Ok(Output::silent());
        }
        is_past_backlog = true;
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn export_log(token: &Token, access: Access<'_>, from: u64, output: Option<&Path>) -> CommandResult {
    let name = |path: &Path| path.display().to_string();
    match token.create_audit_checkpoint(access) {
        Ok(()) => {}
        Err(Error::TokenWriteProtected) => {
            print_stderr(format_args!(
                "strongroom: the token's file cannot be written: the end of this export is not signed\n"
            ));
        }
        Err(error) => {
            return Err(Failure::new(format!(
                "The audit log cannot be signed ({error}); nothing was exported."
            ))
            .next(error.remedy()));
        }
    }
    let (destination, mut out): (String, Box<dyn Write>) = match output {
        Some(path) => {
            // Create the file with restricted permissions, because only officers may read the audit log.
            let file = create_new(path, FileSensitivity::Secret)?;
            (name(path), Box::new(BufWriter::new(file)))
        }
        None => ("standard output".into(), Box::new(BufWriter::new(std::io::stdout()))),
    };
    let mut failed = None;
    let read = token.read_audit_log(access, from, |_, line| {
        let written = out.write_all(line).and_then(|()| out.write_all(b"\n"));
        failed = written.err();
        failed.is_none()
    });
    read.map_err(build_log_read_error)?;
    match failed.map_or_else(|| out.flush(), Err) {
        Ok(()) => Ok(Output::silent()),
        Err(error) => Err(Failure::new(format!("{destination}: {error}; the export is not complete."))),
    }
}

/// Verifies an exported audit log with `key`, the Ed25519 public key of the token's audit log.
fn verify_export(path: &Path, key: [u8; 32]) -> Result<AuditChainReport, Failure> {
    let read_error = |e: std::io::Error| Failure::new(format!("{}: {e}.", path.display()));
    let mut found = verify_exported_audit_log(BufReader::new(File::open(path).map_err(read_error)?), key)
        .map_err(read_error)?;
    if found.entries > 0 {
        // A valid export ends with a checkpoint (a signed entry). Report any later entries, because anybody could have
        // written them.
        if found.signed + 1 < found.tip.sequence || found.checkpoints == 0 {
            found.faults.push(format!(
                "entries {} to {} are not signed: the end of the export is missing, or they were forged",
                found.first.max(found.signed + 1),
                found.tip.sequence
            ));
        }
        return Ok(found);
    }
    Err(Failure::new(format!("{} holds no entries.", path.display())))
}

fn verify_token_audit_log(token: &Token, against: Option<&Path>) -> Result<VerifyReport, Failure> {
    let earlier_export =
        against.map(|path| verify_export(path, read_audit_public_key(token)?)).transpose()?;
    let tip = earlier_export.as_ref().map(|found| found.tip);
    let verification =
        token.verify_audit_log(tip).map_err(|error| build_unusable_token_error(token, error))?;
    let mut verified = VerifyReport::from(verification.chain_report);
    if let Some(earlier_export) = earlier_export {
        let faults = earlier_export.faults.into_iter().map(|fault| format!("the earlier export: {fault}"));
        verified.faults.extend(faults);
        if verification.contains_remembered == Some(false) {
            verified.faults.push(format!(
                "the earlier export ends with entry {}, which is missing from this log: the log was truncated, \
                 forked or restored from an older copy",
                earlier_export.tip.sequence
            ));
        }
    }
    Ok(verified)
}

fn report_verification(verified: VerifyReport) -> CommandResult {
    let sentence = format!(
        "{}, {} to {}; {}, signed up to {}; {}",
        format_count(verified.entries, "entry"),
        verified.first,
        verified.last,
        format_count(verified.checkpoints, "checkpoint"),
        verified.signed,
        format_count(verified.faults.len(), "fault")
    );
    if verified.faults.is_empty() {
        return Ok(Output::message(sentence, verified));
    }
    let failure = Failure::new(format!("The audit log failed verification: {sentence}."))
        .next("compare the audit log with an earlier export or with the system log.");
    Err(verified.faults.iter().fold(failure, |failure, fault| failure.because(format!("FAULT  {fault}"))))
}

fn format_entry(entry: &AuditEntry, line: &[u8], json: bool) -> String {
    if json {
        // Escape the JSON line when printing it, because earlier releases stored audit entries unescaped.
        return escape_json(&String::from_utf8_lossy(line)).into_owned();
    }
    // An attacker controls the program name and the user name of a failed login. Escape spaces and `=` so that these
    // names cannot add fake `name=value` fields to the output line.
    let word = |text: &str| escape_untrusted(text).replace(' ', "\\u{20}").replace('=', "\\u{3d}");
    let who =
        |person: &Option<AuditPrincipal>| person.as_ref().map_or("-".to_owned(), |person| word(&person.name));
    let process = &entry.process;
    let (program, origin) = match &process.client {
        Some(client) => (client, process.program.clone()),
        None => (&process.program, process.pid.to_string()),
    };
    let mut text = format!(
        "{:>6}  {}  {:<17} {:<12} {}[{}]",
        entry.sequence,
        entry.time,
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
        text += &format!("  {}={}", escape_untrusted(name), escape_untrusted(value));
    }
    text
}

/// Escapes untrusted text, so that it cannot move the terminal's cursor or change the text direction.
fn escape_untrusted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || (c.is_ascii() && !c.is_ascii_control()) || c == '…';
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if plain(c) { shown.push(c) } else { shown.extend(c.escape_unicode()) }
    }
    shown
}

//! `strongroom audit`: reads, exports, verifies, reconciles and prunes the audit log. The host selects entries and verifies its own
//! log. Exports are written and verified here, and are never sent to the host.

mod all_members;
mod lines;
mod list;
mod reconcile;

use crate::audit::all_members::{ask_all_members, export_path};
use crate::audit::lines::receive_lines;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure, usage};
use crate::wording::format_count;
use clap::builder::PossibleValue;
use serde::Serialize;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::error::Code;
use strongroom_base::path::is_standard_stream;
use strongroom_base::text::printable_lines;
use strongroom_files::output::{FileSensitivity, NewFile};
use strongroom_keyfile::pem;
use strongroom_model::audit::chain::{AuditChainReport, verify_exported_audit_log};
use strongroom_model::audit::{Event, ExportProof, format_audit_timestamp};
use strongroom_protocol::admin::requests::audit::{
    AuditLogInfo, AuditSelection, AuditVerdict, DescribeAuditLog, ExportAuditLog, ExportedEntries,
    FollowAuditLog, ListAuditEntries, PruneAuditLog, VerifyAuditLog,
};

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
    /// Only the entries of the administrative request with this ID, which a command names if it loses its connection.
    #[arg(long, value_name = "ID")]
    request: Option<String>,
}

impl FilterOptions {
    fn to_selection(&self) -> Result<AuditSelection, Failure> {
        Ok(AuditSelection {
            since: self.since.as_deref().map(parse_time).transpose()?,
            event: self.event.clone(),
            about: self.about.clone(),
            object: self.object.clone(),
            request: self.request.clone(),
        })
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum AuditCommand {
    /// Show the audit log, oldest entry first. With --json, print each entry as one line, as it is stored. Needs an
    /// officer or an auditor.
    List {
        #[command(flatten)]
        wanted: FilterOptions,
        /// Show only this many of the newest entries [default: all].
        #[arg(long)]
        last: Option<usize>,
        /// On a client, merge the logs of all members of the cluster by time. Each entry then names its member.
        #[arg(long)]
        all_members: bool,
    },
    /// Show new entries as they are recorded, until interrupted. With --json, the format is that of `list`. Needs an
    /// officer or an auditor.
    Follow {
        #[command(flatten)]
        wanted: FilterOptions,
    },
    /// Sign the audit log and export it in its stored format, for archiving. Needs an officer or an auditor.
    Export {
        /// The file to create [default: standard output].
        #[arg(long = "out", alias = "output", value_name = "FILE")]
        output: Option<PathBuf>,
        /// The number of the first entry to export. To continue an earlier export, add one to its last entry number.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// On a client, export the log of each member of the cluster to MEMBER.jsonl, in the directory that --out names.
        #[arg(long, requires = "output", conflicts_with = "from")]
        all_members: bool,
        /// If the log is damaged, skip the entries that cannot be read.
        #[arg(long, conflicts_with = "all_members")]
        partial: bool,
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
        /// On a client, verify the log of each member of the cluster. --against then names a directory of exports.
        #[arg(long, conflicts_with = "export")]
        all_members: bool,
    },
    Reconcile(reconcile::Reconcile),
    /// Remove old entries that have been exported, up to a checkpoint. Needs an officer.
    Prune {
        /// Remove what is older than this: 2026-01-01T00:00:00Z, or 90d for ninety days ago.
        #[arg(long, required_unless_present = "damaged")]
        before: Option<String>,
        /// Accept the gaps of a damaged log: remove all that `audit export --partial` has exported, and record the damage.
        #[arg(long, conflicts_with = "before")]
        damaged: bool,
        /// An export file that contains the entries to be removed.
        #[arg(long, value_name = "FILE")]
        exported: PathBuf,
    },
    /// Print the public key that verifies the audit log, as PEM. Store it separately from the token.
    Key,
}

impl Run for AuditCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            AuditCommand::List { wanted, last, all_members: true } => {
                list::merge_members(context, &wanted.to_selection()?, *last)
            }
            AuditCommand::List { wanted, last, .. } => list::print_entries(
                context,
                ListAuditEntries { selection: wanted.to_selection()?, last: *last },
            ),
            AuditCommand::Follow { wanted } => {
                list::print_entries(context, FollowAuditLog { selection: wanted.to_selection()? })
            }
            AuditCommand::Export { output: Some(directory), all_members: true, .. } => {
                export_members(context, directory)
            }
            AuditCommand::Export { output, from, partial, .. } => export_log(
                context,
                ExportAuditLog { from: *from, partial: partial.then_some(true) },
                output.as_deref(),
            ),
            AuditCommand::Verify { export: Some(path), key, .. } => {
                verify_file(context, path, key.as_deref())
            }
            AuditCommand::Verify { against, all_members: true, .. } => {
                verify_members(context, against.as_deref())
            }
            AuditCommand::Verify { against, .. } => verify_log(context, against.as_deref()),
            AuditCommand::Reconcile(reconcile) => reconcile.run(context),
            AuditCommand::Prune { before, damaged, exported } => {
                prune_log(context, parse_time(before.as_deref().unwrap_or("now"))?, *damaged, exported)
            }
            AuditCommand::Key => {
                Ok(Output::text(pem::encode_ed25519_public_key(&describe_log(context)?.key)))
            }
        }
    }
}

/// Converts an absolute or relative time to the format of audit entries. Days begin at midnight UTC, because the
/// audit log uses UTC throughout.
fn parse_time(text: &str) -> Result<String, Failure> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let (now, trimmed) = (SystemTime::now(), text.trim());
    let today =
        || humantime::parse_rfc3339(&format!("{}T00:00:00Z", format_audit_timestamp(now).get(..10)?)).ok();
    let ago = |text: &str| now.checked_sub(humantime::parse_duration(text).ok()?);
    // The time of day, or its seconds, may be left out.
    let absolute = || {
        let (local, offset) = split_utc_offset(trimmed)?;
        let forms =
            [local.to_owned(), format!("{}:00", local.trim_end_matches('Z')), format!("{local}T00:00:00")];
        let time = forms.iter().find_map(|form| humantime::parse_rfc3339_weak(form).ok())?;
        let shift = Duration::from_secs(offset.unsigned_abs());
        if offset < 0 { time.checked_add(shift) } else { time.checked_sub(shift) }
    };
    let moment = match trimmed.to_ascii_lowercase().as_str() {
        "now" => Some(now),
        "today" => today(),
        "yesterday" => today().and_then(|today| today.checked_sub(DAY)),
        _ => ago(trimmed.trim_end_matches(" ago")).or_else(absolute),
    };
    moment.map(format_audit_timestamp).ok_or_else(|| {
        usage!(
            "{text} is not a valid time; use today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or 12h for \
             twelve hours ago."
        )
    })
}

/// Splits a time from its offset (`+02:00`, `+0200` or `+02`), which is returned in seconds east of UTC.
fn split_utc_offset(text: &str) -> Option<(&str, i64)> {
    let Some(at) = text.rfind(['+', '-']).filter(|at| *at > "YYYY-MM-DD".len()) else {
        return Some((text, 0));
    };
    let (local, zone) = text.split_at(at);
    let digits = zone[1..].replacen(':', "", 1);
    let number: i64 = format!("{digits:0<4}").parse().ok()?;
    let (hours, minutes) = (number / 100, number % 100);
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (matches!(digits.len(), 2 | 4) && hours < 24 && minutes < 60 && !local.contains(['+', 'Z']))
        .then(|| (local.trim_end(), sign * (hours * 60 + minutes) * 60))
}

const WRITE_BUFFER_LENGTH: usize = 64 << 10;

fn export_log(context: &mut Context, request: ExportAuditLog, output: Option<&Path>) -> CommandResult {
    context.authorize::<ExportAuditLog>(false)?;
    context.name_answering_host()?;
    match output.filter(|path| !is_standard_stream(path)) {
        Some(path) => export_to_file(context, request, path)?,
        None => {
            write_export(context, request, &mut io::stdout(), &"standard output", io::stdout().is_terminal())?
        }
    };
    Ok(Output::silent())
}

#[derive(Serialize)]
struct ExportRow {
    member: String,
    file: String,
    entries: u64,
    first: u64,
    last: u64,
}

fn export_members(context: &mut Context, directory: &Path) -> CommandResult {
    let survey = ask_all_members::<ExportAuditLog, _>(context, |context, member| {
        std::fs::create_dir_all(directory).map_err(|error| {
            failure!("The directory {} cannot be created: {error}.", directory.display())
                .hint("specify another directory with --out.")
        })?;
        let path = export_path(directory, member);
        let ExportedEntries { entries, first, last } =
            export_to_file(context, ExportAuditLog { from: 1, partial: None }, &path)?;
        Ok(ExportRow { member: member.to_owned(), file: path.display().to_string(), entries, first, last })
    })?;
    survey.conclude()
}

fn export_to_file(
    context: &mut Context,
    request: ExportAuditLog,
    path: &Path,
) -> Result<ExportedEntries, Failure> {
    let mut file = NewFile::create(path, FileSensitivity::Secret)?;
    let exported = write_export(context, request, &mut file, &path.display(), false)?;
    file.commit().map(|()| exported)
}

/// Writes the lines as they are stored, except that a terminal gets no control characters.
fn write_export(
    context: &mut Context,
    request: ExportAuditLog,
    out: &mut dyn Write,
    name: &dyn Display,
    is_terminal: bool,
) -> Result<ExportedEntries, Failure> {
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_LENGTH, out);
    let incomplete = |error| failure!("{name}: {error}; the export is not complete.");
    let exported = receive_lines(context, request, |line| {
        let written = match is_terminal {
            true => out.write_all(printable_lines(&String::from_utf8_lossy(line)).as_bytes()),
            false => out.write_all(line),
        };
        written.map_err(incomplete)
    })?;
    out.flush().map(|()| exported).map_err(incomplete)
}

fn prune_log(context: &mut Context, before: String, is_damaged: bool, exported: &Path) -> CommandResult {
    let export = open_export(exported)?;
    context.authorize::<PruneAuditLog>(false)?;
    context.name_answering_host()?;
    let log = describe_log(context)?;
    let proof = match is_damaged {
        // The host compares the export with its log, and finds the faults itself.
        true => ExportProof::from_export_with_faults(export, log.key, log.first).map(|(proof, _)| proof),
        false => ExportProof::from_export(export, log.key, log.first),
    };
    let ExportProof { first, tip, digest } = proof.map_err(|error| {
        error.explain(|code| match code {
            Code::ActionProhibited => Failure::new("The audit log was not pruned.")
                .hint("export the entries first with `strongroom audit export --out FILE`."),
            _ => code.into(),
        })
    })?;
    context.administer(PruneAuditLog {
        before,
        first,
        tip: (tip.sequence, tip.hash),
        digest,
        damaged: is_damaged.then_some(true),
    })
}

/// The result of `audit verify`.
#[derive(Serialize)]
struct VerifyReport {
    /// Set with `--all-members`.
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    entries: u64,
    first: u64,
    last: u64,
    checkpoints: u64,
    /// The sequence number of the last audit entry that a signature covers, or 0 if no entry is signed.
    signed: u64,
    /// The number of approved acts whose approvers' signatures are valid, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    approved_acts: Option<u64>,
    faults: Vec<String>,
}

impl From<AuditVerdict> for VerifyReport {
    fn from(verdict: AuditVerdict) -> VerifyReport {
        let AuditVerdict { entries, first, last, checkpoints, signed, approved_acts, faults, .. } = verdict;
        VerifyReport { member: None, entries, first, last, checkpoints, signed, approved_acts, faults }
    }
}

impl VerifyReport {
    fn summary(&self) -> String {
        let approved = self
            .approved_acts
            .map(|count| format!("{} with valid signatures; ", format_count(count, "approved act")));
        format!(
            "{}, {} to {}; {}, signed up to {}; {}{}",
            format_count(self.entries, "entry"),
            self.first,
            self.last,
            format_count(self.checkpoints, "checkpoint"),
            self.signed,
            approved.unwrap_or_default(),
            format_count(self.faults.len(), "fault")
        )
    }

    /// Fails if the verification found a fault.
    fn check(self) -> Result<VerifyReport, Failure> {
        if self.faults.is_empty() {
            return Ok(self);
        }
        let failure = failure!("The audit log failed verification: {}.", self.summary())
            .hint("compare the audit log with an earlier export or with the system log. For a token's own log, `strongroom verify` says how to go on.");
        Err(self.faults.iter().fold(failure, |failure, fault| failure.because(format!("FAULT  {fault}"))))
    }

    fn into_output(self) -> CommandResult {
        self.check().map(|report| Output::message(report.summary(), report))
    }
}

fn verify_file(context: &mut Context, path: &Path, key: Option<&Path>) -> CommandResult {
    let key = match key {
        Some(path) => pem::read_ed25519_public_key(path)?,
        None => describe_log(context)?.key,
    };
    VerifyReport::from(AuditVerdict::from(verify_export(path, key)?)).into_output()
}

fn verify_log(context: &mut Context, against: Option<&Path>) -> CommandResult {
    let verified = ask_host_to_verify(context, against)?;
    context.name_answering_host()?;
    verified.into_output()
}

/// `against` is a directory that `audit export --all-members` has written.
fn verify_members(context: &mut Context, against: Option<&Path>) -> CommandResult {
    let survey = ask_all_members::<VerifyAuditLog, _>(context, |context, member| {
        let export = against.map(|directory| export_path(directory, member));
        let verified = ask_host_to_verify(context, export.as_deref())?.check()?;
        Ok(VerifyReport { member: Some(member.to_owned()), ..verified })
    })?;
    survey.conclude()
}

fn describe_log(context: &mut Context) -> Result<AuditLogInfo, Failure> {
    context.administer_damaged(DescribeAuditLog {}, &mut |_| Ok(()))
}

fn open_export(path: &Path) -> Result<BufReader<File>, Failure> {
    File::open(path).map(BufReader::new).map_err(|error| build_read_error(path, &error))
}

fn build_read_error(path: &Path, error: &io::Error) -> Failure {
    failure!("{}: {error}.", path.display())
}

fn ask_host_to_verify(context: &mut Context, against: Option<&Path>) -> Result<VerifyReport, Failure> {
    let earlier = against.map(|path| verify_export(path, describe_log(context)?.key)).transpose()?;
    let against = earlier.as_ref().map(|export| (export.tip.sequence, export.tip.hash));
    let mut verdict = context.administer_damaged(VerifyAuditLog { against }, &mut |_| Ok(()))?;
    if let Some(earlier) = earlier {
        verdict.faults.extend(earlier.faults.iter().map(|fault| format!("the earlier export: {fault}")));
        if verdict.continues != Some(true) {
            let cause = if earlier.tip.sequence < verdict.first {
                "it has been pruned, so compare the log with a later export"
            } else {
                "the log was truncated, forked or restored from an older copy"
            };
            verdict.faults.push(format!(
                "the earlier export ends with entry {}, which is missing from this log: {cause}",
                earlier.tip.sequence
            ));
        }
    }
    Ok(verdict.into())
}

/// Verifies an exported audit log with `key`, the Ed25519 public key of the token's audit log.
fn verify_export(path: &Path, key: [u8; 32]) -> Result<AuditChainReport, Failure> {
    let found = verify_exported_audit_log(open_export(path)?, key);
    let mut found = found.map_err(|error| build_read_error(path, &error))?;
    if found.entries == 0 {
        return Err(failure!("{} holds no entries.", path.display()));
    }
    found.faults.extend(found.describe_unsigned_end());
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_offset_is_applied() {
        for text in
            ["2026-11-28T09:00:00.0+09:00", "2026-11-27 18:30 -0530", "2026-11-28T01:00:00+01", "2026-11-28"]
        {
            assert!(parse_time(text).is_ok_and(|time| time.starts_with("2026-11-28T00:00:00")), "{text}");
        }
        assert!(parse_time("2026-11-28T09:00:00.0+9").is_err());
        assert!(parse_time("1970-01-01T00:00:00+01").is_ok() && parse_time("9999-12-31T23:59:59-01").is_ok());
    }
}

//! `audit reconcile`: fetches the logs, and prints the result. `strongroom_operations::reconcile` decides it.

use super::all_members::ask_all_members;
use super::lines::receive_lines;
use super::list::{escape_untrusted, escape_word};
use super::{describe_log, parse_time};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, FailureText, Output, check_written, failure, usage};
use crate::progress::Progress;
use crate::wording::format_count;
use cryptoki_sys::{CKA_PUBLIC_KEY_INFO, CKO_CERTIFICATE, CKO_PUBLIC_KEY};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use strongroom_base::format::hex;
use strongroom_base::notices::note_skipped;
use strongroom_base::text::{escape_json, printable};
use strongroom_keyfile::pem;
use strongroom_keyfile::read::{self, KeyFileContent, PasswordSource};
use strongroom_keyfile::validation::validate_public_key;
use strongroom_model::audit::hash_line;
use strongroom_model::x509::CertificateHead;
use strongroom_operations::certificate::bytes;
use strongroom_operations::key::find::find_namesakes;
use strongroom_operations::reconcile::logs::AuditLogs;
use strongroom_operations::reconcile::{
    DoubtReason, LoggedSignature, ReconcileVerdict, Reconciliation, SignatureState, list_files, reconcile,
};
use strongroom_protocol::admin::requests::audit::ExportAuditLog;

/// "Cannot tell" has the code of any other failure, which does not tell either.
const UNACCOUNTED_EXIT_CODE: u8 = 3;

/// List the signatures of a key that no given file contains. Needs an officer or an auditor, or exported logs.
///
/// Exits with 0 if all signatures are accounted for, with 3 if some are not, and with 1 if it cannot tell. On a client,
/// it reads the logs of all members. The key's uses must be audited: see `key create --audit-use`.
#[derive(clap::Args)]
pub(crate) struct Reconcile {
    /// A file with the key's certificate or public key. A label or id works too, but whoever owns the key can change it.
    key: String,
    /// The files and directories to search. A signature may be raw, in base64 or in hex, also in a zip file.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Only signatures from this time on, in UTC: today, 2026-11-28, 2026-11-28T02:00:00Z, or how long ago: 12h, 30d.
    #[arg(long)]
    since: Option<String>,
    /// Read this export, or all exports below this directory, instead of the token's logs. May be repeated.
    #[arg(long, value_name = "PATH")]
    exports: Vec<PathBuf>,
    /// The public key that verifies the exports, as printed by `audit key`. Needed if the token is not available.
    #[arg(long, value_name = "FILE", requires = "exports")]
    audit_key: Option<PathBuf>,
}

impl Run for Reconcile {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (since, mut paths) = (self.since.as_deref().map(parse_time).transpose()?, self.paths.clone());
        if let Some(missing) = paths.iter().find(|path| matches!(path.try_exists(), Ok(false))) {
            return Err(failure!("{} does not exist.", missing.display()));
        }
        let key_file = Some(PathBuf::from(&self.key)).filter(|path| path.exists() && !path.is_dir());
        let from_file = key_file.as_deref().map(read_public_key).transpose()?;
        // A self-signed certificate holds a signature of its key.
        paths.extend(key_file.filter(|path| path.is_file()));
        let logs = if self.exports.is_empty() { fetch_logs(context)? } else { self.read_exports(context)? };
        let public_key = from_file.map_or_else(|| find_public_key(context, &self.key), Ok)?;

        let mut progress = Progress::new("MB searched");
        let mut show = |done, total| progress.update(done / 1_000_000, total / 1_000_000);
        let report = reconcile(&hex(&hash_line(&public_key)), logs, since.as_deref(), &paths, &mut show);
        progress.finish();
        let report = report?;

        // There can be too many signatures for an `Output`, which holds them as a tree of JSON values.
        let mut out = BufWriter::new(io::stdout());
        let written =
            if context.options.json { write_json(&mut out, &report) } else { write_text(&mut out, &report) };
        check_written(written.and_then(|()| out.flush()));
        match report.result {
            ReconcileVerdict::AccountedFor => Ok(Output::silent()),
            ReconcileVerdict::Unaccounted => Err(Failure::reported().code(UNACCOUNTED_EXIT_CODE)),
            ReconcileVerdict::CannotTell => Err(Failure::reported()),
        }
    }
}

impl Reconcile {
    fn read_exports(&self, context: &mut Context) -> Result<AuditLogs, Failure> {
        let mut logs = AuditLogs::new(match &self.audit_key {
            Some(path) => pem::read_ed25519_public_key(path)?,
            None => describe_log(context)?.key,
        })?;
        let mut skipped = Vec::new();
        let mut exports: Vec<_> =
            list_files(&self.exports, &mut skipped).into_iter().map(|(path, _)| path).collect();
        exports
            .retain(|path| self.exports.contains(path) || path.extension().is_some_and(|end| end == "jsonl"));
        if let Some(skipped) = skipped.first() {
            return Err(failure!("The export {} cannot be read: {}.", skipped.path, skipped.reason));
        } else if exports.is_empty() {
            return Err(Failure::new(
                "There is no export: in a directory, only files that end in .jsonl are read.",
            ));
        }
        let (mut progress, mut entries) = (Progress::without_total("audit entries"), 0);
        let read = logs.read_exports(&exports, &mut || {
            entries += 1;
            progress.set_done(entries);
        });
        progress.finish();
        read.map(|()| logs)
    }
}

/// Reads the log of each member that this slot can reach. The logs themselves show whether one is missing.
fn fetch_logs(context: &mut Context) -> Result<AuditLogs, Failure> {
    let is_client = context.remote_slot()?.is_some_and(|slot| slot.uses_tls());
    let mut logs = None;
    if !is_client || context.options.at_member.is_some() {
        context.authorize::<ExportAuditLog>(false)?;
        let host = context.options.at_member.clone().unwrap_or_else(|| "local".to_owned());
        fetch_log(context, &host, &mut logs)?;
        return logs.ok_or_else(Failure::reported);
    }
    let answers = ask_all_members::<ExportAuditLog, _>(context, |context, member| {
        fetch_log(context, member, &mut logs)
    })?;
    let failures =
        answers.failures().map(|(member, error)| format!("The log of {member} cannot be read. {error}"));
    let Some(mut logs) = logs else {
        return Err(failures.fold(Failure::new("No host has sent its log."), Failure::because));
    };
    failures.for_each(|message| logs.doubts.add(DoubtReason::MissingMember, message));

    Ok(logs)
}

/// The first host also supplies the key that verifies all logs. What it has sent counts even if it then fails.
fn fetch_log(context: &mut Context, host: &str, logs: &mut Option<AuditLogs>) -> Result<(), Failure> {
    let logs = match logs {
        Some(logs) => logs,
        None => logs.insert(AuditLogs::new(describe_log(context)?.key)?),
    };
    let (mut progress, mut entries) = (Progress::without_total("audit entries"), 0);
    let mut segment = logs.begin_segment(host);
    let received = receive_lines(context, ExportAuditLog { from: 1, partial: None }, |line| {
        entries += 1;
        progress.set_done(entries);
        segment.add_line(line.trim_ascii_end())
    });
    progress.finish();
    segment.finish(None);
    if let Err(failure) = received {
        let message = format!("The log of {host} was not read to its end. {}", failure.to_single_line());
        logs.doubts.add(DoubtReason::FaultyLog, message);
    }
    Ok(())
}

/// Returns the first key of a file, as the SubjectPublicKeyInfo that a token would store for it.
fn read_public_key(path: &Path) -> Result<Vec<u8>, Failure> {
    let build_error =
        |path: &Path| usage!("{} holds neither a certificate nor a public key.", path.display());
    let items = read::keys(path, &mut PasswordSource::new(|path| Err(build_error(path))))?;
    if items.len() > 1 {
        note_skipped(path.display(), "all but the first key or certificate");
    }
    let info = match items.first().map(|item| &item.kind) {
        Some(KeyFileContent::Public(info)) => Some(info.clone()),
        Some(KeyFileContent::Certificate(der)) => {
            CertificateHead::parse(der).map(|head| head.public_key_info())
        }
        _ => None,
    };
    Ok(validate_public_key(&info.ok_or_else(|| build_error(path))?)?.info)
}

fn find_public_key(context: &mut Context, name: &str) -> Result<Vec<u8>, Failure> {
    let session = context.session()?;
    let objects = find_namesakes(&session, name, &[CKO_PUBLIC_KEY, CKO_CERTIFICATE])?.objects;
    let infos = objects
        .into_iter()
        .map(|object| Ok(validate_public_key(&bytes(&session, object, CKA_PUBLIC_KEY_INFO)?)?.info));
    let mut infos = infos.collect::<Result<BTreeSet<_>, Failure>>()?;
    let failure = match (infos.pop_first(), infos.is_empty()) {
        (Some(info), true) => return Ok(info),
        (Some(_), false) => failure!("Several different keys are named {name}."),
        (None, _) => failure!("There is no file {name}, and no public key or certificate with that name."),
    };
    Err(failure.hint("give a file with the certificate or public key that verifies your signatures."))
}

fn advise(reason: DoubtReason) -> &'static str {
    use DoubtReason::*;
    match reason {
        MissingMember => {
            "run this on a client while all members answer, or give each member's export with --exports. If a log is lost, rotate the key, and give the new version with a later --since."
        }
        MissingEntries => "export the logs again, and give them with all earlier exports to --exports.",
        FaultyLog => {
            "check that the logs and --audit-key are of one token, and run `strongroom audit verify`."
        }
        UnknownOrigin => {
            "check that the key is this token's, and give the exports of pruned entries with --exports. Otherwise rotate the key."
        }
        NotAudited => {
            "have the owner set the attribute strongroom-audit-use, and choose a --since after that."
        }
        OtherUse | OlderEntry => {
            "examine those entries with `strongroom audit list`, and choose a later --since."
        }
        Readable => "replace the key by a sensitive one.",
        Wrapped | Replicated | Restored => {
            "rotate the key, and give the new version's public key with a --since after the rotation."
        }
    }
}

fn summarize(report: &Reconciliation) -> String {
    let count = |state| report.not_found.iter().filter(|signature| signature.state == state).count();
    let (total, missing) = (format_count(report.signatures, "signature"), count(SignatureState::Unaccounted));
    match report.result {
        ReconcileVerdict::AccountedFor => format!("All accounted for: {total}."),
        ReconcileVerdict::Unaccounted => format!("Unaccounted: {missing} of {total}."),
        ReconcileVerdict::CannotTell if missing > 0 => {
            format!("Cannot tell: something was skipped, and the rest lacks {missing} of {total}.")
        }
        ReconcileVerdict::CannotTell => {
            "Cannot tell: the key may have made signatures that the logs do not identify.".to_owned()
        }
    }
}

/// Writes the same envelope as other commands: the report is `data` after a success, and `shown` after a failure.
fn write_json(out: &mut impl Write, report: &Reconciliation) -> io::Result<()> {
    match report.result {
        ReconcileVerdict::AccountedFor => write!(out, "{{\"error_code\":0,\"data\":")?,
        _ => write!(out, "{{\"error_code\":1,\"data\":\"{}\",\"shown\":", summarize(report))?,
    }
    report.serialize(&mut serde_json::Serializer::with_formatter(&mut *out, EscapingFormatter))?;
    writeln!(out, "}}")
}

/// Escapes the characters that a terminal would act on, as all JSON output does.
struct EscapingFormatter;

impl serde_json::ser::Formatter for EscapingFormatter {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, fragment: &str) -> io::Result<()> {
        out.write_all(escape_json(fragment).as_bytes())
    }
}

fn write_text(out: &mut impl Write, report: &Reconciliation) -> io::Result<()> {
    let search = &report.search;
    let files = search.files.iter().map(|file| format!("{:>6}  {}", file.signatures, printable(&file.path)));
    write_section(out, "Signatures in each file:", files)?;
    for (state, heading) in [
        (SignatureState::Repeated, "In no file, but with the same input as a signature that is:"),
        (SignatureState::Unidentified, "Not identified by their entries:"),
        (SignatureState::Unaccounted, "In no file:"),
    ] {
        write_section(
            out,
            heading,
            report.not_found.iter().filter(|one| one.state == state).map(format_signature),
        )?;
    }
    let skipped =
        search.skipped.iter().map(|skipped| printable(&format!("{}: {}", skipped.path, skipped.reason)));
    write_section(out, "Not searched, or only in part:", skipped)?;
    let doubts = report.doubts.listed.iter().map(|doubt| printable(&doubt.message));
    let advice = report.doubts.listed.first().map(|doubt| format!("What to do: {}", advise(doubt.reason)));
    let more = (report.doubts.unlisted > 0).then(|| format!("There are {} more.", report.doubts.unlisted));
    write_section(out, "Reasons why the list may be incomplete:", doubts.chain(more).chain(advice))?;
    write_section(out, "Notes:", report.notes.iter().map(|note| printable(note)))?;
    writeln!(
        out,
        "Examined {} of the key from {} until {}, and searched {}.",
        format_count(report.public_keys.len(), "version"),
        report.since.as_deref().unwrap_or("its creation"),
        printable(report.until.as_deref().unwrap_or_default()),
        format_count(search.searched_files, "file"),
    )?;
    writeln!(out, "{}", summarize(report))
}

/// Writes nothing if there are no lines.
fn write_section(out: &mut impl Write, heading: &str, lines: impl Iterator<Item = String>) -> io::Result<()> {
    let mut lines = lines.peekable();
    if lines.peek().is_none() {
        return Ok(());
    }
    writeln!(out, "{heading}")?;
    lines.try_for_each(|line| writeln!(out, "  {line}"))?;
    writeln!(out)
}

fn format_signature(signature: &LoggedSignature) -> String {
    let (from, entry) = (&*signature.circumstances, signature.entry.to_string());
    let same_input = signature.same_input_as.as_ref().map(|other| format!("{}/{}", other.host, other.entry));
    let fields = [
        ("user", from.user.as_deref()),
        ("client", from.client.as_deref()),
        (if from.client.is_some() { "address" } else { "program" }, Some(&*from.program)),
        ("host", Some(&*from.host)),
        ("entry", Some(&*entry)),
        ("mechanism", Some(&*from.mechanism)),
        ("digest", signature.digest.as_deref()),
        ("data_sha256", signature.digest.is_none().then_some(&*signature.data_sha256)),
        ("same_input_as", same_input.as_deref()),
    ];
    let fields =
        fields.into_iter().filter_map(|(name, value)| Some(format!("  {name}={}", escape_word(value?))));
    escape_untrusted(&signature.time) + &fields.collect::<String>()
}

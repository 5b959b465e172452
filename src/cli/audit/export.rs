//! `audit export`, and `audit prune`, which proves an export to the host.

use super::all_members::{ask_all_members, export_path};
use super::lines::receive_lines;
use super::verify::{describe_log, open_export};
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, failure};
use serde::Serialize;
use std::fmt::Display;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::Path;
use strongroom_base::error::Error;
use strongroom_base::text::printable_lines;
use strongroom_files::output::{FileSensitivity, NewFile};
use strongroom_model::audit::ExportProof;
use strongroom_protocol::admin::requests::audit::{ExportAuditLog, ExportedEntries, PruneAuditLog};

const WRITE_BUFFER_LENGTH: usize = 64 << 10;

pub(super) fn export_log(context: &mut Context, from: u64, output: Option<&Path>) -> CommandResult {
    context.authorize::<ExportAuditLog>(false)?;
    context.name_answering_host()?;
    match output {
        Some(path) => export_to_file(context, from, path)?,
        None => {
            write_export(context, from, &mut io::stdout(), &"standard output", io::stdout().is_terminal())?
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

pub(super) fn export_members(context: &mut Context, directory: &Path) -> CommandResult {
    let survey = ask_all_members::<ExportAuditLog, _>(context, |context, member| {
        std::fs::create_dir_all(directory).map_err(|error| {
            failure!("The directory {} cannot be created: {error}.", directory.display())
                .hint("specify another directory with --out.")
        })?;
        let path = export_path(directory, member);
        let ExportedEntries { entries, first, last } = export_to_file(context, 1, &path)?;
        Ok(ExportRow { member: member.to_owned(), file: path.display().to_string(), entries, first, last })
    })?;
    survey.conclude()
}

fn export_to_file(context: &mut Context, from: u64, path: &Path) -> Result<ExportedEntries, Failure> {
    let mut file = NewFile::create(path, FileSensitivity::Secret)?;
    let exported = write_export(context, from, &mut file, &path.display(), false)?;
    file.commit().map(|()| exported)
}

/// Writes the lines as they are stored, except that a terminal gets no control characters.
fn write_export(
    context: &mut Context,
    from: u64,
    out: &mut dyn Write,
    name: &dyn Display,
    is_terminal: bool,
) -> Result<ExportedEntries, Failure> {
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_LENGTH, out);
    let incomplete = |error| failure!("{name}: {error}; the export is not complete.");
    let exported = receive_lines(context, ExportAuditLog { from }, |line| {
        let written = match is_terminal {
            true => out.write_all(printable_lines(&String::from_utf8_lossy(line)).as_bytes()),
            false => out.write_all(line),
        };
        written.map_err(incomplete)
    })?;
    out.flush().map(|()| exported).map_err(incomplete)
}

pub(super) fn prune_log(context: &mut Context, before: String, exported: &Path) -> CommandResult {
    let export = open_export(exported)?;
    context.authorize::<PruneAuditLog>(false)?;
    context.name_answering_host()?;
    let log = describe_log(context)?;
    let ExportProof { first, tip, digest } =
        ExportProof::from_export(export, log.key, log.first).map_err(|error| match error {
            Error::ActionProhibited => Failure::new("The audit log was not pruned.")
                .hint("export the entries first with `strongroom audit export --out FILE`."),
            other => other.into(),
        })?;
    context.administer(PruneAuditLog { before, first, tip: (tip.sequence, tip.hash), digest })
}

//! Receives a backup from a host, for a file or for standard output. The paths are this machine's, and are never sent; the host has no say in them.

use super::create::describe_new_backup;
use crate::context::Context;
use crate::output::{CommandResult, Failure, FailureText, Output, failure};
use crate::progress::Progress;
use crate::protected_files::open_output;
use std::io::{self, IsTerminal, Seek, Write};
use std::path::Path;
use std::time::SystemTime;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::STANDARD_STREAM;
use strongroom_base::time::unix_seconds;
use strongroom_files::output::{FileSensitivity, NewFile, build_write_error};
use strongroom_model::backup::{BackupFile, BackupHeader, Recipient, find_unused_path};
use strongroom_protocol::admin::requests::backup::{Chunk, ConfirmBackup, CreateBackup};

const NEXT_STEP: &str = match cfg!(windows) {
    true => "Next: on a Linux machine, run `strongroom backup verify` with the passphrase or recovery key.",
    false => "Next: run `strongroom backup verify` with the passphrase or recovery key.",
};

/// Stores a new backup as `out`, or else under a generated name in `folder` or the current directory.
pub(super) fn download_backup(
    context: &mut Context,
    recipients: Vec<Recipient>,
    out: Option<&Path>,
    folder: Option<&Path>,
    is_partial: bool,
) -> CommandResult {
    if context.is_requesting {
        return context.administer(build_request(recipients, is_partial)).map(|_| Output::silent());
    }
    context.authorize::<CreateBackup>(false)?;
    let folder = folder.unwrap_or(Path::new(""));
    let name_in_folder =
        |label: &str, made| find_unused_path(&folder.join(BackupHeader::file_name(label, made)));
    create_folder(folder)?;
    // A generated name needs the backup's header. Until that has arrived, messages use this one.
    let provisional = out.map_or_else(|| name_in_folder("", SystemTime::now()), Path::to_owned);
    let mut file = NewFile::create(&provisional, FileSensitivity::Secret)?;
    let records = receive(context, build_request(recipients, is_partial), &mut file, &provisional)?;

    let backup = ReceivedBackup::check(&file, &provisional, records)?;
    let path = out.map_or_else(|| name_in_folder(&backup.header.label, backup.made), Path::to_owned);
    file.commit_as(&path)?;
    Ok(backup.confirm(context, &path)?.append_line(NEXT_STEP))
}

/// Writes a new backup to standard output, of which a pipe gets nothing until the backup is complete and checked.
pub(super) fn print_backup(
    context: &mut Context,
    recipients: Vec<Recipient>,
    is_partial: bool,
) -> CommandResult {
    if io::stdout().is_terminal() {
        return Err(Failure::usage("A backup is binary, and standard output is a terminal.")
            .hint("redirect it to a file or a pipe, or name a file with --out."));
    }
    context.authorize::<CreateBackup>(false)?;
    let name = Path::new(STANDARD_STREAM);
    let mut output = open_output(context, name, FileSensitivity::Secret, false)?;
    // This file never gets its name.
    let spool = find_unused_path(&std::env::temp_dir().join(BackupHeader::file_name("", SystemTime::now())));
    let mut file = NewFile::create(&spool, FileSensitivity::Secret)?;
    let records = receive(context, build_request(recipients, is_partial), &mut file, &spool)?;
    let backup = ReceivedBackup::check(&file, &spool, records)?;
    let mut contents = file.read_back()?;
    contents
        .rewind()
        .and_then(|()| io::copy(&mut contents, &mut output))
        .map_err(|error| failure!("Standard output: {error}; the backup is not complete."))?;
    backup.confirm(context, name)?;
    queue_notice(format!("The backup has {records} records and {} bytes. {NEXT_STEP}", backup.bytes));
    Ok(Output::silent())
}

/// A backup that has arrived whole.
struct ReceivedBackup {
    header: BackupHeader,
    made: SystemTime,
    bytes: u64,
    records: u64,
}

impl ReceivedBackup {
    fn check(file: &NewFile, path: &Path, records: u64) -> Result<ReceivedBackup, Failure> {
        let received = BackupFile::from_file(file.read_back()?, path)
            .map_err(|error| build_damaged_error().caused_by(error))?;
        let (header, bytes) = (received.header.clone(), received.bytes);
        let made = header.created_at().filter(|_| received.is_intact()).ok_or_else(build_damaged_error)?;
        Ok(ReceivedBackup { header, made, bytes, records })
    }

    /// Tells the host that the backup is stored, and describes it.
    fn confirm(&self, context: &mut Context, path: &Path) -> CommandResult {
        let made = unix_seconds(self.made);
        // A partial backup must not silence the warning that a backup is overdue.
        if self.header.lacks.is_none()
            && let Err(failure) = context.administer(ConfirmBackup { made }).inspect_err(Failure::log)
        {
            let (reason, _) = failure.message_and_advice();
            queue_notice(format!(
                "The backup is complete, but the host may not have recorded it as its last one: {reason}."
            ));
        }
        if context.session()?.hosts().is_ok_and(|host| host.is_partitioned) {
            queue_notice(
                "Warning: the host is stale, so its backup may lack changes made on other hosts.".into(),
            );
        }
        context.name_answering_host()?;
        Ok(describe_new_backup(path, &self.header, self.bytes, self.records))
    }
}

fn create_folder(folder: &Path) -> Result<(), Failure> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(folder).map_err(|error| {
        failure!("The directory {} cannot be created: {error}.", folder.display())
            .hint("choose another directory with --folder.")
    })
}

fn build_request(recipients: Vec<Recipient>, is_partial: bool) -> CreateBackup {
    let mut request =
        CreateBackup { recovery_keys: Vec::new(), passphrase: None, partial: is_partial.then_some(true) };
    for recipient in recipients {
        match recipient {
            Recipient::Recovery(key) => request.recovery_keys.push(key.to_string()),
            Recipient::Passphrase(passphrase) => request.passphrase = Some(passphrase),
        }
    }
    request
}

/// Writes the host's chunks to `file`, and returns the number of records. `path` is used only in error messages.
fn receive(
    context: &mut Context,
    request: CreateBackup,
    file: &mut NewFile,
    path: &Path,
) -> Result<u64, Failure> {
    // The host first counts the rows that it encrypts, and then the bytes that it sends.
    let (mut progress, mut length) = (Progress::new("rows"), 0);
    let records = context.administer_streaming(request, &mut |chunk: &[u8]| {
        let Chunk { done, total, data } = Chunk::decode(chunk)?;
        if let Some(data) = data {
            if done != length || length + data.len() as u64 > total {
                return Err(build_damaged_error());
            }
            if length == 0 {
                std::mem::replace(&mut progress, Progress::new("bytes")).finish();
            }
            file.write_all(&data).map_err(|error| build_write_error(path, &error))?;
            length += data.len() as u64;
        }
        progress.update(done, total);
        Ok(())
    });
    progress.finish();
    records
        .map_err(|failure| if length > 0 { failure.because("No backup file was created.") } else { failure })
}

fn build_damaged_error() -> Failure {
    Failure::new("The backup from the host is incomplete or damaged, and was not kept.")
        .hint("run the command again.")
}

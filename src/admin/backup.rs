//! The requests of `strongroom backup`.

use crate::{CommandResult, Execute, Failure, Host, failure};
use std::fs::File;
use std::io::Read;
use std::time::SystemTime;
use strongroom_base::error::{Code, Error};
use strongroom_model::backup::{BackupOrigin, Recipient, assign_origins, collect_sources};
use strongroom_protocol::admin::backup_listing::{
    describe_backups, describe_missing_directory, read_backup_directory,
};
use strongroom_protocol::admin::requests::backup::{
    Chunk, ClassifyBackups, ConfirmBackup, CreateBackup, ListBackups,
};
use strongroom_protocol::admin::requests::encode;
use strongroom_token::Access;
use strongroom_token::backup::Completeness;

/// The number of a backup's bytes in one chunk.
const CHUNK_DATA_LENGTH: u64 = 128 << 10;

impl Execute<CreateBackup> for Host<'_> {
    fn execute(&mut self, request: CreateBackup) -> Result<u64, Failure> {
        let keys = request.recovery_keys.iter().map(|text| text.parse().map(Recipient::Recovery));
        let mut recipients = keys.collect::<Result<Vec<_>, Error>>().map_err(build_staging_error)?;
        recipients.extend(request.passphrase.map(Recipient::Passphrase));
        let (token, officer, session) = (self.token, self.acting()?, self.session);
        let access = Access { login: Some(&officer), write: true, session };
        let completeness =
            if request.partial == Some(true) { Completeness::IfPossible } else { Completeness::Required };
        let staged = self.with_progress(|progress| {
            token.stage_backup(access, &recipients, completeness, SystemTime::now(), progress)
        })?;
        let staged = staged.map_err(build_staging_error)?;
        let (bytes, records) = (staged.bytes, staged.records);
        let file = token.release_backup(access, staged).map_err(build_staging_error)?;
        send_file(self, &file, bytes).map(|()| records)
    }
}

fn send_file(host: &mut Host<'_>, mut file: &File, total: u64) -> Result<(), Failure> {
    for done in (0..total).step_by(CHUNK_DATA_LENGTH as usize) {
        let mut data = vec![0; CHUNK_DATA_LENGTH.min(total - done) as usize];
        file.read_exact(&mut data).map_err(|error| {
            failure!("The host cannot read the backup that it has written: {error}.")
                .hint("check the host's disk.")
        })?;
        host.send(&encode(&Chunk { done, total, data: Some(data) }))?;
    }
    Ok(())
}

fn build_staging_error(error: Error) -> Failure {
    let code = error.code();
    let failure = build_backup_creation_error(error);
    match code {
        Code::DeviceMemory => {
            failure.hint("free some disk space on the host: it keeps the backup beside the token's file while it sends it.")
        }
        _ => failure,
    }
}

/// Explains why the token did not write a backup. The token logs the underlying cause separately.
pub fn build_backup_creation_error(error: Error) -> Failure {
    error.explain(|code| {
    let next = match code {
        Code::DeviceMemory => {
            "free some disk space, or choose another directory with --folder. The token's own disk needs space too, \
             for the audit entry."
        }
        Code::DeviceError => {
            "run `strongroom verify` to find out what is wrong with the token; no backup file was left behind. \
             `strongroom backup create --partial` saves all that is intact. In a cluster, back up another member."
        }
        Code::UserNotLoggedIn => {
            "specify the user with --user NAME; scheduled backups must be encrypted for a recovery key."
        }
        _ => "fix the error above; no file was left behind.",
    };
    Failure::new("No backup was created.").hint(next)
})
}

impl Execute<ConfirmBackup> for Host<'_> {
    fn execute(&mut self, request: ConfirmBackup) -> Result<(), Failure> {
        Ok(self.token.confirm_backup_on_client(self.access(), request.made, SystemTime::now())?)
    }
}

impl Execute<ListBackups> for Host<'_> {
    fn execute(&mut self, _: ListBackups) -> CommandResult {
        let directory = self.token.backup_directory();
        if !directory.is_dir()
            && !self.token.backup_schedule().inspect_err(Error::log).is_ok_and(|schedule| schedule.is_some())
        {
            return Ok(describe_missing_directory(&directory));
        }
        if !directory.is_dir() && self.caller().is_some() {
            return Err(failure!("There is no directory {} on the host.", directory.display()).hint(
                "only a host that runs the schedule's timer has backups, after its first run. --folder lists a \
                 directory of this machine.",
            ));
        }
        let mut backups = self.with_progress(|progress| read_backup_directory(&directory, progress))??;
        let origins = self.execute(ClassifyBackups { sources: collect_sources(&backups) })?;
        assign_origins(&mut backups, origins);
        Ok(describe_backups(backups))
    }
}

impl Execute<ClassifyBackups> for Host<'_> {
    fn execute(&mut self, request: ClassifyBackups) -> Result<Vec<BackupOrigin>, Failure> {
        // A damaged token is when backups are needed.
        Ok(self.token.classify_backups(&request.sources).unwrap_or_else(|error| {
            error.log();
            self.notice(
                "The token cannot be read, so it is unknown whether the intact backups are its own.".into(),
            );
            Vec::new()
        }))
    }
}

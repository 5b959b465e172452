//! `audit verify`: an export is verified here, and a token's log by its host.

use super::all_members::{ask_all_members, export_path};
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::wording::format_count;
use serde::Serialize;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::Path;
use strongroom_keyfile::pem;
use strongroom_model::audit::chain::{AuditChainReport, verify_exported_audit_log};
use strongroom_protocol::admin::requests::audit::{
    AuditLogInfo, AuditVerdict, DescribeAuditLog, VerifyAuditLog,
};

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
            .hint("compare the audit log with an earlier export or with the system log.");
        Err(self.faults.iter().fold(failure, |failure, fault| failure.because(format!("FAULT  {fault}"))))
    }

    fn into_output(self) -> CommandResult {
        self.check().map(|report| Output::message(report.summary(), report))
    }
}

pub(super) fn verify_file(context: &mut Context, path: &Path, key: Option<&Path>) -> CommandResult {
    let key = match key {
        Some(path) => pem::read_ed25519_public_key(path)?,
        None => describe_log(context)?.key,
    };
    VerifyReport::from(AuditVerdict::from(verify_export(path, key)?)).into_output()
}

pub(super) fn verify_log(context: &mut Context, against: Option<&Path>) -> CommandResult {
    let verified = ask_host_to_verify(context, against)?;
    context.name_answering_host()?;
    verified.into_output()
}

/// `against` is a directory that `audit export --all-members` has written.
pub(super) fn verify_members(context: &mut Context, against: Option<&Path>) -> CommandResult {
    let survey = ask_all_members::<VerifyAuditLog, _>(context, |context, member| {
        let export = against.map(|directory| export_path(directory, member));
        let verified = ask_host_to_verify(context, export.as_deref())?.check()?;
        Ok(VerifyReport { member: Some(member.to_owned()), ..verified })
    })?;
    survey.conclude()
}

pub(super) fn describe_log(context: &mut Context) -> Result<AuditLogInfo, Failure> {
    context.administer_damaged(DescribeAuditLog {}, &mut |_| Ok(()))
}

pub(super) fn open_export(path: &Path) -> Result<BufReader<File>, Failure> {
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
            verdict.faults.push(format!(
                "the earlier export ends with entry {}, which is missing from this log: the log was truncated, \
                 forked or restored from an older copy",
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
    // A valid export ends with a checkpoint (a signed entry). Report any later entries, because anybody could have
    // written them.
    if found.signed + 1 < found.tip.sequence || found.checkpoints == 0 {
        found.faults.push(format!(
            "entries {} to {} are not signed: the end of the export is missing, or they were forged",
            found.first.max(found.signed + 1),
            found.tip.sequence
        ));
    }
    Ok(found)
}

//! The requests of `strongroom audit`. This file verifies and prunes the log, and `stream` sends its entries.

mod stream;

use crate::wording::{WAIT_FOR_FIRST_SYNC, build_unusable_token_error};
use crate::{CommandResult, Execute, Failure, Host, Output};
use serde_json::json;
use strongroom_base::error::{Code, Error};
use strongroom_model::audit::{AuditTip, ExportProof};
use strongroom_protocol::admin::requests::audit::{
    AuditLogInfo, AuditVerdict, DescribeAuditLog, PruneAuditLog, VerifyAuditLog,
};

impl Execute<DescribeAuditLog> for Host<'_> {
    fn execute(&mut self, _: DescribeAuditLog) -> Result<AuditLogInfo, Failure> {
        let key = self.token.audit_key().map_err(|error| build_unusable_token_error(self.token, error))?;
        let key = key.ok_or_else(|| {
            Failure::new("This host joined a cluster, but has not received the token's audit key yet.")
                .hint(WAIT_FOR_FIRST_SYNC)
        })?;
        Ok(AuditLogInfo { key, first: *self.token.audit_log_range()?.start() })
    }
}

impl Execute<VerifyAuditLog> for Host<'_> {
    fn execute(&mut self, request: VerifyAuditLog) -> Result<AuditVerdict, Failure> {
        let against = request.against.map(|(sequence, hash)| AuditTip { sequence, hash });
        let verified = self
            .token
            .verify_audit_log(against)
            .map_err(|error| build_unusable_token_error(self.token, error))?;
        Ok(AuditVerdict { continues: verified.contains_remembered, ..verified.chain_report.into() })
    }
}

impl Execute<PruneAuditLog> for Host<'_> {
    fn execute(&mut self, request: PruneAuditLog) -> CommandResult {
        let PruneAuditLog { before, first, tip: (sequence, hash), digest, damaged } = request;
        // The time is compared as text, and is recorded in the log.
        let before = humantime::parse_rfc3339(&before)
            .map(strongroom_model::audit::format_audit_timestamp)
            .map_err(|_| Error::ArgumentsBad.because("`before` is not a time in RFC 3339 format"))?;
        let export = ExportProof { first, tip: AuditTip { sequence, hash }, digest };
        let pruned = match damaged == Some(true) {
            true => self.token.prune_damaged_audit_log(self.access(), &export),
            false => self.token.prune_audit_log(self.access(), &before, &export),
        };
        let pruned = pruned.map_err(|error| {
            error.explain(|code| match code {
                // The token's reason says what to do.
                Code::ActionProhibited => Failure::new("The audit log was not pruned."),
                _ => code.into(),
            })
        })?;
        let sentence = format!(
            "{} entries were removed; the audit log begins with entry {}.",
            pruned.removed, pruned.first
        );
        Ok(Output::message(sentence, json!({ "removed": pruned.removed, "first": pruned.first })))
    }
}

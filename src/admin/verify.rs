//! The request of `strongroom verify`.

use crate::wording::{advise_on_damaged_token, build_unusable_token_error};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use strongroom_protocol::admin::requests::backup::VerifyToken;

/// The maximum number of faults that are listed, so that the report fits in one message.
const MAX_LISTED_FAULTS: usize = 10_000;

impl Execute<VerifyToken> for Host<'_> {
    fn execute(&mut self, _: VerifyToken) -> CommandResult {
        let token = self.token;
        let report = self.with_progress(|progress| token.verify(progress))?;
        let report = report.map_err(|error| build_unusable_token_error(token, error))?;
        let (records, entries, faults) = (report.records, report.audit_entries, report.faults.len());
        let sentence = format!("{records} records, {entries} entries in the audit log, {faults} faults");
        if faults == 0 {
            return Ok(Output::message(
                sentence,
                json!({ "records": records, "entries": entries, "faults": report.faults }),
            ));
        }
        let failure = failure!("The token's file was altered or damaged: {sentence}.").hint(
            advise_on_damaged_token(token)
                + " If only single objects were altered, and by accident, `strongroom emergency \
             destroy-key ID --damaged` frees the keys beside them instead.",
        );
        let listed = report.faults.iter().take(MAX_LISTED_FAULTS).map(|fault| format!("FAULT  {fault}"));
        let rest = (faults > MAX_LISTED_FAULTS).then(|| format!("and {} more", faults - MAX_LISTED_FAULTS));
        Err(listed.chain(rest).fold(failure, Failure::because))
    }
}

//! How an audit entry records a statement with its approvals, and how those are verified later.
//!
//! Verification does not use the table of acts, so it also works for a log that a newer version wrote.

use super::statement::HEADER;
use super::{Approval, ApproverKey, Statement};
use std::collections::BTreeMap;
use strongroom_base::format::{from_hex, hex};
use strongroom_base::text::printable;

/// The detail that holds the statement's text.
pub const STATEMENT_DETAIL: &str = "statement";
/// The detail that holds one line for each approval: the name, the public line and the signature in hex, separated by tabs.
pub const APPROVALS_DETAIL: &str = "approvals";

/// Returns the details of an audit entry for a statement and its approvals, each with the approver's name. The values
/// must not be truncated.
pub fn audit_details<'a>(
    statement: &Statement,
    approvals: impl IntoIterator<Item = (&'a str, &'a Approval)>,
) -> [(&'static str, String); 2] {
    let lines = approvals.into_iter().map(|(name, Approval { key, signature })| {
        format!("{}\t{key}\t{}\n", printable(name), hex(signature))
    });
    [(STATEMENT_DETAIL, statement.text()), (APPROVALS_DETAIL, lines.collect())]
}

/// Verifies the output of [`audit_details`], and returns the number of approvals. The error describes the first fault.
pub fn verify_audit_details(details: &BTreeMap<String, String>) -> Result<usize, String> {
    let statement = details.get(STATEMENT_DETAIL).filter(|text| text.lines().next() == Some(HEADER));
    let statement = statement.ok_or("its statement is missing")?;
    let mut signers: Vec<ApproverKey> = Vec::new();
    for line in details.get(APPROVALS_DETAIL).into_iter().flat_map(|lines| lines.lines()) {
        let (name, key, signature) = parse_line(line).ok_or("an approval is malformed")?;
        let name = crate::audit::truncate_text(&printable(name));
        if signers.iter().any(|signer| signer.overlaps(&key)) {
            return Err(format!("the key of {name} is counted twice"));
        } else if !key.verifies(statement, &signature) {
            return Err(format!("the signature of {name} is not valid for its statement"));
        }
        signers.push(key);
    }
    if signers.is_empty() { Err("it has no approvals".to_owned()) } else { Ok(signers.len()) }
}

/// Returns a short form of one of the details of [`audit_details`], for a listing: the statement's act, or the approvers'
/// names and fingerprints. Returns `None` for any other detail. The result is as untrusted as the entry.
pub fn abridge_audit_detail(name: &str, value: &str) -> Option<String> {
    let parts: Option<Vec<String>> = match name {
        STATEMENT_DETAIL => {
            let lines = value.lines().skip(2).take_while(|line| !line.starts_with("token: "));
            Some(lines.map(|line| line.trim_start().to_owned()).collect())
        }
        APPROVALS_DETAIL => {
            let describe = |(name, key, _): (&str, ApproverKey, _)| format!("{name} ({})", key.fingerprint());
            value.lines().map(|line| parse_line(line).map(describe)).collect()
        }
        _ => None,
    };
    parts.map(|parts| parts.join(", "))
}

fn parse_line(line: &str) -> Option<(&str, ApproverKey, Vec<u8>)> {
    let (name, rest) = line.split_once('\t')?;
    let (key, signature) = rest.split_once('\t')?;
    Some((name, key.parse().ok()?, from_hex(signature)?))
}

//! Lets approvers decide who joins them, when a closed key gets new approvers.
//!
//! One officer controls which key a name has in the registry. So the request's fingerprints are compared with those in the
//! approver's own share, and names count for nothing.

use crate::output::{Failure, failure};
use crate::prompt;
use strongroom_base::hint::hint;
use strongroom_base::warning::print_stderr;
use strongroom_model::approval::{Act, Fingerprint};
use strongroom_model::object::closed::DealingSummary;

pub(super) fn parse_approver(text: &str) -> Result<Fingerprint, &'static str> {
    Fingerprint::parse(text.trim()).ok_or("expected a fingerprint that begins with SHA256:")
}

/// Reads the fingerprint at the end of `NAME (FINGERPRINT)`.
fn read_fingerprint(approver: &str) -> Option<Fingerprint> {
    Fingerprint::parse(approver.strip_suffix(')')?.rsplit_once('(')?.1)
}

/// Shows who is kept, dropped and added. Fails unless each added approver is in `accepted`, or confirmed at the terminal.
pub(super) fn accept_approvers(
    act: &Act,
    share: &DealingSummary,
    signers: &[Fingerprint],
    accepted: &[Fingerprint],
    may_ask: bool,
) -> Result<(), Failure> {
    let listed = act.values("approvers").map(|text| Some((read_fingerprint(text)?, text)));
    let listed: Vec<_> = listed.collect::<Option<_>>().ok_or_else(|| {
        Failure::new("The request names an approver without a fingerprint; nothing was signed.")
    })?;
    let (kept, added): (Vec<_>, Vec<_>) = listed.iter().partition(|(key, _)| share.approvers.contains(key));
    let mut text = "Compared with the approvers in your share:\n".to_owned();
    text.extend(kept.iter().map(|(_, name)| format!("    kept:    {name}\n")));
    for dropped in share.approvers.iter().filter(|old| listed.iter().all(|(key, _)| key != *old)) {
        let warning =
            if signers.contains(dropped) { "  YOUR OWN KEY FILE: you give up your share" } else { "" };
        text += &format!("    dropped: {dropped}{warning}\n");
    }
    text.extend(added.iter().map(|(_, name)| format!("    added:   {name}\n")));
    print_stderr(text + "\n");
    for (key, name) in added.into_iter().filter(|(key, _)| !accepted.contains(key)) {
        let question = format!("Has {name} confirmed this fingerprint to you personally? [yes/no] ");
        if !(may_ask && prompt::confirm(&question)) {
            return Err(failure!(
                "{name} would get a share, and you have not accepted them; nothing was signed."
            )
            .hint(hint!(
                "ask them for their fingerprint, and if it is the same, add --accept-approver {key}.",
                key
            )));
        }
    }
    Ok(())
}

//! `doctor` report of the token's password reset policy: who can reset a user's password, and what happens to that
//! user's keys.

use super::Finding;
use strongroom_model::config::ResetPolicy;
use strongroom_token::Token;

/// Describes the token's password reset policy. Warns if it seems to keep an officer from users' keys, but cannot.
pub(crate) fn describe_reset_policy(check: String, token: &Token) -> Option<Finding> {
    let policy = token.reset_policy().ok()?;
    let found = match policy {
        ResetPolicy::Keeps => "keeps: any one officer can give a user a new password, and then use that user's keys".to_owned(),
        ResetPolicy::Quorum { threshold } => format!(
            "quorum of {threshold}: that many officers together can give a user a new password, and then use that user's keys"
        ),
        ResetPolicy::Destroys => {
            "destroys: any one officer can give a user a new password, which destroys that user's private keys".to_owned()
        }
    };
    let needs = token.registry().ok().and_then(|registry| registry.quorum).map(|quorum| quorum.needs);
    if needs.is_none() && policy != ResetPolicy::Keeps && token.member_id().ok()?.is_some() {
        return Some(Finding::warning(
            check,
            found + "; but one officer can invite a host, which receives the PINs of all active users",
            "To keep one officer from users' keys, set an officers' quorum: `strongroom quorum set`.",
        ));
    }
    let approval = needs.map(|needs| format!("; {needs} approvers must sign the reset first"));
    Some(Finding::ok(check, found + &approval.unwrap_or_default()))
}

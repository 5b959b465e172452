//! `doctor` report of the token's password reset policy: who can reset a user's password, and what happens to that
//! user's keys.

use super::Finding;
use strongroom_model::config::ResetPolicy;
use strongroom_token::Token;

/// Describes the token's password reset policy. The finding is never a warning, because the policy cannot be changed
/// after initialisation.
pub(crate) fn describe_reset_policy(check: String, token: &Token) -> Option<Finding> {
    let found = match token.reset_policy().ok()? {
        ResetPolicy::Keeps => "keeps: any one officer can give a user a new password, and then use that user's keys".to_owned(),
        ResetPolicy::Quorum { threshold } => format!(
            "quorum of {threshold}: that many officers together can give a user a new password, and then use that user's keys"
        ),
        ResetPolicy::Destroys => {
            "destroys: any one officer can give a user a new password, which destroys that user's private keys".to_owned()
        }
    };
    let needs = token.registry().ok().and_then(|registry| registry.quorum).map(|quorum| quorum.needs);
    let approval = needs.map(|needs| format!("; {needs} approvers must sign the reset first"));
    Some(Finding::ok(check, found + &approval.unwrap_or_default()))
}

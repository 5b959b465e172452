//! `doctor` checks of two-person control: whether a lost key file would block a key or the quorum, whether anybody has
//! bypassed approval, and who can reset a password.

use super::Finding;
use crate::host::control::send_control_request;
use std::path::Path;
use strongroom_base::error::Error;
use strongroom_model::config::ResetPolicy;
use strongroom_protocol::admin::wording::{format_count, format_timestamp};
use strongroom_server::control::ControlCommand;
use strongroom_token::{KeyMargin, Token};

/// The maximum number of keys that one finding names.
const MAX_LISTED_KEYS: usize = 10;

/// Returns nothing for a token that has never used two-person control.
pub(super) fn check_two_person_control(
    name: impl Fn(&str) -> String,
    token: &Token,
    socket: &Path,
) -> Vec<Finding> {
    let mut findings = Vec::from_iter(check_quorum(name("quorum"), token));
    match token.closed_key_margins() {
        Ok(keys) if keys.is_empty() => {}
        Ok(keys) => {
            findings.extend(check_closed_keys(&name("closed keys"), &keys));
            findings.extend(list_openings(&name("open key"), token, socket));
        }
        Err(error) => {
            error.log();
            findings.push(Finding::error(name("closed keys"), error.meaning(), "Run `strongroom verify`."))
        }
    }
    findings.extend(token.emergency_count().inspect_err(Error::log).ok().filter(|count| *count > 0).map(
        |count| {
            Finding::warning(
                name("emergency"),
                format!("an officer has bypassed approval {}", format_count(count as usize, "time")),
                "Check that each use was agreed: `strongroom audit list --event emergency`, on every host.",
            )
        },
    ));
    findings.extend(
        token.accepted_audit_gap_count().inspect_err(Error::log).ok().filter(|count| *count > 0).map(
            |count| {
                let found = format!(
                    "a damaged audit log was pruned {}, so some entries are lost",
                    format_count(count as usize, "time")
                );
                Finding::none(name("audit gaps"), found)
            },
        ),
    );
    findings
}

/// Asks this host's service, which answers only root and its own account.
fn list_openings(check: &str, token: &Token, socket: &Path) -> Vec<Finding> {
    let Ok(Some(state)) = send_control_request(socket, ControlCommand::Show) else { return Vec::new() };
    let openings = state.openings.iter().filter(|opening| opening.slot == token.config().id);
    openings
        .map(|opening| {
            Finding::ok(
                check,
                format!(
                    "{} is open for {} until {}",
                    opening.key,
                    opening.client,
                    format_timestamp(opening.until)
                ),
            )
        })
        .collect()
}

fn check_quorum(check: String, token: &Token) -> Option<Finding> {
    let quorum = token.registry().inspect_err(Error::log).ok()?.quorum?;
    let found = format!("needs {} of {}", quorum.needs, quorum.approvers.join(", "));
    Some(match quorum.needs < quorum.approvers.len() {
        true => Finding::ok(check, found),
        false => Finding::warning(
            check,
            format!("{found}: no spare approver, so one lost key file blocks every officer's act"),
            "Add an approver to it, with `strongroom approval set-policy`.",
        ),
    })
}

fn check_closed_keys(check: &str, keys: &[KeyMargin]) -> Vec<Finding> {
    let warn = |is_affected: fn(&KeyMargin) -> bool, problem: &str| {
        let affected: Vec<_> = keys.iter().filter(|key| is_affected(key)).collect();
        let listed = affected.iter().take(MAX_LISTED_KEYS).map(|key| format!("{} of {}", key.id, key.owner));
        let more = (affected.len() > MAX_LISTED_KEYS)
            .then(|| format!("and {} more", affected.len() - MAX_LISTED_KEYS));
        let found = format!("{problem}: {}", listed.chain(more).collect::<Vec<_>>().join(", "));
        (!affected.is_empty()).then(|| {
            Finding::warning(check, found, "Have each key's owner run `strongroom key set-approvers`.")
        })
    };
    let mut findings: Vec<_> = [
        warn(
            |key| key.registered < key.needs,
            "too few approvers are registered, so a removed key file still counts",
        ),
        warn(|key| key.is_readmitted, "removed key files may count, because of `emergency readmit`"),
        warn(|key| key.registered == key.needs, "no spare approver, so one lost key file loses the key"),
        warn(|key| key.former > 0, "a former approver still holds a share"),
    ]
    .into_iter()
    .flatten()
    .collect();
    if findings.is_empty() {
        findings.push(Finding::ok(
            check,
            format!("{}, each with a spare approver", format_count(keys.len(), "key")),
        ));
    }
    findings
}

/// Describes the token's password reset policy. Warns if it seems to keep an officer from users' keys, but cannot.
pub(crate) fn describe_reset_policy(check: String, token: &Token) -> Option<Finding> {
    let policy = token.reset_policy().inspect_err(Error::log).ok()?;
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
            "To keep one officer from users' keys, set an officers' quorum: `strongroom approval set-policy`.",
        ));
    }
    let approval = needs.map(|needs| format!("; {needs} approvers must sign the reset first"));
    Some(Finding::ok(check, found + &approval.unwrap_or_default()))
}

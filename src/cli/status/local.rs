//! `strongroom status` for a token whose file is on this machine.

use crate::context::{Context, build_unusable_token_error};
use crate::output::{CommandResult, Output};
use crate::{backup, wording};
use serde::Serialize;
use strongroom_base::hint::hint;
use strongroom_model::config::Defaults;
use strongroom_model::token::Role;

#[derive(Serialize)]
struct LocalTokenStatus {
    slot: u64,
    file: String,
    initialized: bool,
    label: String,
    serial: String,
    version: &'static str,
    seal: String,
    writable: bool,
    /// The fingerprint of this host's identity key. The host appears in `user list` as the appliance user (AU).
    appliance: String,
    officers: usize,
    users: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    auditors: Option<usize>,
    locked: usize,
    reset_policy: String,
    /// The enabled `[slot.allow]` settings, each of which relaxes a key protection rule.
    loosened: String,
    approved_only: bool,
    token_ivs: bool,
    /// The slot's `defaults` setting, if any: the name of another vendor's token whose default attribute values this
    /// slot imitates.
    #[serde(skip_serializing_if = "Option::is_none")]
    defaults: Option<&'static str>,
    password_bytes: String,
    backups: String,
}

/// Describes the token, for `status` and `cluster info`.
pub(crate) fn show_local_status(context: &mut Context) -> CommandResult {
    let (slot, token) = (context.slot()?, context.token()?);
    let unusable = |error| build_unusable_token_error(token, error);
    let info = token.info().map_err(unusable)?;
    let initialized = !info.serial.is_empty();
    let accounts = if initialized { token.users().map_err(unusable)? } else { Vec::new() };
    let policy = if initialized { Some(token.reset_policy().map_err(unusable)?) } else { None };
    let host = if initialized { token.host_identity().map_err(unusable)? } else { None };
    let backups =
        if initialized { backup::last::format_status_line(token).map_err(unusable)? } else { String::new() };
    let count = |role| accounts.iter().filter(|user| user.role == role).count();
    let description = LocalTokenStatus {
        slot: slot.id,
        file: slot.path.display().to_string(),
        initialized,
        label: info.label,
        serial: info.serial,
        version: env!("CARGO_PKG_VERSION"),
        seal: wording::describe_seal(&slot.seal),
        writable: info.flags & cryptoki_sys::CKF_WRITE_PROTECTED == 0,
        appliance: host.map(|host| host.fingerprint()).unwrap_or_default(),
        officers: count(Role::Officer),
        users: count(Role::User),
        auditors: Some(count(Role::Auditor)).filter(|count| *count > 0),
        locked: accounts.iter().filter(|user| user.locked).count(),
        reset_policy: policy.map(wording::describe_reset_policy).unwrap_or_default(),
        loosened: slot.allow.names(),
        approved_only: slot.allow.is_approved_only(),
        token_ivs: slot.token_ivs,
        defaults: slot.defaults.map(Defaults::name),
        password_bytes: format!("{} to {}", info.min_pin_length, info.max_pin_length),
        backups,
    };
    if !initialized {
        let path = slot.path.display();
        let sentence = match crate::softhsm2::point_to_drop_in_tokens(context) {
            Some(tokens) => hint!("There is no token at {path}.\n{tokens}", path, tokens),
            None => hint!(
                "There is no token yet at {path}.\nNext: `strongroom init` creates it, with an officer and a user.",
                path
            ),
        };
        return Ok(Output::message(sentence, description));
    }
    Ok(Output::record(description))
}

//! Error messages for key changes that the token rejects.

use crate::output::{Failure, failure};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::{CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_OWNER};
use strongroom_model::token::Handle;
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state;

pub(crate) fn build_key_change_error(error: Error, key: &str) -> Failure {
    error.explain(|code| match code {
        Code::ActionProhibited => failure!("Only the owner of {key} may do that; nothing was changed.")
            .hint("run `strongroom key list` to see the key's owner."),
        Code::ArgumentsBad | Code::AttributeValueInvalid => Failure::new("Nothing was changed."),
        Code::KeyChanged => build_rotated_key_error(key),
        _ => code.into(),
    })
}

/// Builds the error for a rejected change to the key `found`. Unlike [`build_key_change_error`], it detects when the
/// user does own the key but the key's attributes forbid the change.
pub(crate) fn explain_key_change_error(session: &Session, found: Handle, error: Error, key: &str) -> Failure {
    let owner = state::read_text_attribute(session, found, CKA_STRONGROOM_OWNER).ok();
    let is_own = || session.logged_in().ok().flatten().is_some_and(|user| Some(user.name) == owner);
    let is_closed = || {
        state::read_bytes_attribute(session, found, CKA_STRONGROOM_APPROVERS)
            .is_ok_and(|lines| !lines.is_empty())
    };
    error.explain(|code| match code {
        // An approved change can be refused too, for example by a stale host.
        Code::ActionProhibited if is_own() && is_closed() => {
            failure!("The change to the closed key {key} was refused; nothing was changed.").hint(hint!(
                "if no reason is given, the key's attributes forbid it: run `strongroom key info {key}`.",
                key = argument(key)
            ))
        }
        Code::ActionProhibited if is_own() => {
            failure!("The attributes of {key} forbid this change, even for its owner; nothing was changed.")
                .hint(hint!(
                    "run `strongroom key info {key}` to see what the key allows.",
                    key = argument(key)
                ))
        }
        _ => build_key_change_error(Error::new(code), key),
    })
}

/// Like [`explain_key_change_error`], for a change that names users.
pub(crate) fn explain_sharing_error(session: &Session, found: Handle, error: Error, key: &str) -> Failure {
    let is_about_names = matches!(error.code(), Code::ArgumentsBad | Code::AttributeValueInvalid);
    let failure = explain_key_change_error(session, found, error, key);
    if !is_about_names {
        return failure;
    }
    failure.hint("only crypto users (CU) can own or use keys; `strongroom user list` shows all users.")
}

pub(super) fn build_rotated_key_error(key: &str) -> Failure {
    failure!("{key} was rotated or renamed while this command ran.").hint(
        "check the key's versions with `strongroom key list`, and repeat the command if it still applies.",
    )
}

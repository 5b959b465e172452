//! `slot list` and `slot rename` for tokens whose files are on this machine.

use super::SlotRow;
use crate::cluster::command::warn_about_colon;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use crate::wording::describe_seal;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_model::config::SlotConfig;
use strongroom_token::Token;

pub(super) fn build_local_rows(context: &mut Context) -> Result<Vec<SlotRow>, Failure> {
    let library = context.library()?;
    context.config()?.slots.iter().map(|slot| Ok(build_local_row(slot, library.token(slot.id)?))).collect()
}

fn build_local_row(slot: &SlotConfig, token: &Token) -> SlotRow {
    let (state, info) = match token.info().inspect_err(Error::log) {
        Ok(info) if info.serial.is_empty() => ("not initialised", info),
        Ok(info) => ("active", info),
        Err(_) => ("unusable", Default::default()),
    };
    let (file, seal) = (slot.path.display().to_string(), describe_seal(&slot.seal));
    let loosened = slot.allow.names();
    SlotRow { slot: slot.id, state, label: info.label, serial: info.serial, file, seal, loosened }
}

pub(crate) fn rename_token(context: &mut Context, label: &str) -> CommandResult {
    if label.trim().is_empty() {
        return Err(Failure::usage("The label is empty; nothing was changed.")
            .hint("programs find a token by its label, so give it one."));
    }
    let token = context.require_ready_token()?;
    let former = token.info()?.label;
    let officer = context.log_in_officer(false)?;
    token.rename(officer.access(), label)?;
    warn_about_colon(label);
    let sentence = format!(
        "Renamed the token {former} to {label}.\nNext: update the label wherever programs refer to the token, as \
         in `pkcs11:token=…` and TokenLabel, and restart those programs."
    );
    Ok(Output::message(sentence, json!({ "from": former, "label": label })))
}

//! `strongroom slot`: lists the configured slots, and shares a token with a group.

mod share;

use crate::Run;
use crate::cluster::{label, tell_colon};
use crate::context::Context;
use crate::output::{Answer, Outcome};
use crate::token::described;
use crate::wording::seal;
use serde::Serialize;
use serde_json::json;
use strongroom::config::{Address, RemoteSlot, SlotConfig};
use strongroom::token::Token;

#[derive(clap::Subcommand)]
pub enum Command {
    /// List the slots of the configuration, and what is in them.
    List,
    /// Show one slot's token.
    Info {
        /// The slot's number; without it --slot.
        number: Option<u64>,
    },
    /// Give the slot's token another label. Needs an officer.
    Rename {
        /// What programs then call the token; at most 32 bytes.
        #[arg(value_parser = label)]
        label: String,
    },
    /// Let the Unix users of a group use the slot's token. Needs root.
    Share {
        /// The group's name or number.
        #[arg(value_name = "GROUP")]
        group: String,
    },
}

#[derive(Serialize)]
struct Row {
    slot: u64,
    state: &'static str,
    label: String,
    serial: String,
    file: String,
    seal: String,
    /// The switches that are on in [slot.allow].
    loosened: String,
}

fn row(slot: &SlotConfig, token: &Token) -> Row {
    let (state, info) = match token.info() {
        Ok(info) if info.serial.is_empty() => ("not initialised", info),
        Ok(info) => ("active", info),
        Err(_) => ("unusable", Default::default()),
    };
    let (file, seal) = (slot.path.display().to_string(), seal(&slot.seal));
    let loosened = slot.allow.names();
    Row { slot: slot.id, state, label: info.label, serial: info.serial, file, seal, loosened }
}

/// A slot whose token is at a service. Its state is known there.
fn remote_row(slot: &RemoteSlot) -> Row {
    let file = slot.service.iter().map(Address::with_scheme).collect::<Vec<_>>().join(" ");
    let (label, serial, seal, loosened) = Default::default();
    Row { slot: slot.id, state: "at a service", label, serial, file, seal, loosened }
}

fn rename(context: &mut Context, label: &str) -> Outcome {
    let token = context.ready_token()?;
    let former = token.info()?.label;
    let officer = context.officer(false)?;
    token.rename(officer.access(), label)?;
    tell_colon(label);
    let sentence = format!(
        "The token {former} is called {label} now.\nNext: change the label where programs name the token, as in \
         `pkcs11:token=…` and TokenLabel, and restart them."
    );
    Ok(Answer::done(sentence, json!({ "from": former, "label": label })))
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> Outcome {
        match self {
            Command::List => {
                let library = context.library()?;
                let config = context.config()?;
                let rows = config.slots.iter().map(|slot| Ok(row(slot, library.token(slot.id)?)));
                let mut rows = rows.collect::<Result<Vec<_>, strongroom::error::Error>>()?;
                rows.extend(config.remote.iter().map(remote_row));
                Ok(Answer::rows("slots", rows))
            }
            Command::Rename { label } => rename(context, label),
            Command::Share { group } => share::share(context, group),
            Command::Info { number } => {
                context.options.slot = number.or(context.options.slot);
                described(context)
            }
        }
    }
}

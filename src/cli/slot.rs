//! `strongroom slot`: lists the configured slots, and shares a token with a group.

#[cfg(unix)]
mod foreign_wal;
#[cfg(unix)]
mod local;
#[cfg(unix)]
pub(crate) mod share;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output};
use serde::Serialize;
use strongroom_model::config::{Address, RemoteSlot};

#[derive(clap::Subcommand)]
pub(crate) enum SlotCommand {
    /// List the slots of the configuration, and what is in them.
    List,
    /// Show one slot's token.
    #[cfg(unix)]
    Info {
        /// The slot's number [default: the value of --slot].
        number: Option<u64>,
    },
    /// Give the slot's token another label. Needs an officer.
    #[cfg(unix)]
    Rename {
        /// The new token label, at most 32 bytes.
        #[arg(value_parser = crate::cluster::command::parse_token_label)]
        label: String,
    },
    /// Let the Unix users of a group use the slot's token. Needs root.
    #[cfg(unix)]
    Share {
        /// The group's name or number.
        #[arg(value_name = "GROUP")]
        group: String,
    },
    #[cfg(unix)]
    ResolveWal(foreign_wal::ResolveWal),
    #[cfg(unix)]
    ConvertSofthsm2(crate::softhsm2::convert::ConvertTokens),
}

#[derive(Serialize)]
struct SlotRow {
    slot: u64,
    state: &'static str,
    label: String,
    serial: String,
    file: String,
    seal: String,
    /// The enabled `[slot.allow]` settings, each of which relaxes a key protection rule.
    loosened: String,
}

/// Builds the `slot list` row for a remote slot. The token's label, serial number and other details stay empty, because
/// the server is not contacted.
fn build_remote_row(slot: &RemoteSlot) -> SlotRow {
    let file = slot.service.iter().map(Address::with_scheme).collect::<Vec<_>>().join(" ");
    let (label, serial, seal, loosened) = Default::default();
    SlotRow { slot: slot.id, state: "at a service", label, serial, file, seal, loosened }
}

impl Run for SlotCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            SlotCommand::List => {
                let mut rows = Vec::new();
                #[cfg(unix)]
                rows.extend(local::build_local_rows(context)?);
                rows.extend(context.config()?.remote.iter().map(build_remote_row));
                Ok(Output::rows("slots", rows))
            }
            #[cfg(unix)]
            SlotCommand::ConvertSofthsm2(convert) => convert.run(context),
            #[cfg(unix)]
            SlotCommand::ResolveWal(resolve) => resolve.run(context),
            #[cfg(unix)]
            SlotCommand::Rename { label } => local::rename_token(context, label),
            #[cfg(unix)]
            SlotCommand::Share { group } => share::share_token_with_group(context, group),
            #[cfg(unix)]
            SlotCommand::Info { number } => {
                context.options.slot = number.or(context.options.slot);
                crate::status::local::show_local_status(context)
            }
        }
    }
}

//! `strongroom status`: describes the token. Local tokens are handled in `token.rs`.

#[cfg(unix)]
pub(crate) mod local;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output};
use serde::Serialize;
use strongroom_base::hint::Hint;
use strongroom_model::config::RemoteSlot;

#[derive(clap::Args)]
pub(crate) struct Status {}

/// The status of a remote token, as any client sees it.
#[derive(Serialize)]
struct RemoteStatus {
    slot: u64,
    service: String,
    initialized: bool,
    label: String,
    serial: String,
    version: &'static str,
    writable: bool,
    password_bytes: String,
}

fn show_remote_status(context: &mut Context, slot: &RemoteSlot) -> CommandResult {
    let info = context.session()?.info()?;
    let (id, service) = (slot.id, slot.display_addresses());
    let description = RemoteStatus {
        slot: id,
        service: service.clone(),
        initialized: !info.serial.is_empty(),
        label: info.label,
        serial: info.serial,
        version: env!("CARGO_PKG_VERSION"),
        writable: info.flags & cryptoki_sys::CKF_WRITE_PROTECTED == 0,
        password_bytes: format!("{} to {}", info.min_pin_length, info.max_pin_length),
    };
    let location = format!("The token of slot {id} is managed by the service {service}.");
    if !description.initialized {
        let next = "The token does not exist yet.\nNext: create it by running `strongroom init` as the service's account.";
        return Ok(Output::message(Hint::from(location) + " " + next, description));
    }
    let fields = Output::record(&description).render_text();
    Ok(Output::message(format!("{location}\n{}", String::from_utf8_lossy(&fields)), description))
}

impl Run for Status {
    fn run(&self, context: &mut Context) -> CommandResult {
        match context.remote_slot()? {
            Some(slot) => show_remote_status(context, &slot),
            #[cfg(unix)]
            None => crate::status::local::show_local_status(context),
            #[cfg(windows)]
            None => Err(context.not_enrolled()),
        }
    }
}

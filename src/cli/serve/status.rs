//! `strongroom serve status`: lists the programs that are connected to the service.

use crate::context::Context;
use crate::hosts;
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use strongroom_admin::connections::{fetch_connected_clients, send_request};
use strongroom_base::error::printable;
use strongroom_client::transport::health;
use strongroom_model::config::Address;
use strongroom_server::control::{CONTROL_REQUEST_BYTE, ControlCommand, ServiceState, SlotState};

#[derive(clap::Args)]
pub(crate) struct ShowService {
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

/// Returns the path of the service's Unix socket. In order of precedence: `explicit`, the first remote slot's socket
/// (if the configuration has no local slots), and the socket in `[service]`.
pub(super) fn socket_path(explicit: &Option<PathBuf>, context: &mut Context) -> Result<PathBuf, Failure> {
    let config = context.config()?;
    let remote =
        config.remote.first().filter(|_| config.slots.is_empty()).and_then(|slot| match &slot.service[..] {
            [Address::Unix(socket)] => Some(socket),
            _ => None,
        });
    Ok(explicit.as_ref().or(remote).unwrap_or(&config.service.socket).clone())
}

pub(super) fn build_no_response_error(socket: &Path, error: std::io::Error) -> Failure {
    failure!("No service responds at {}: {}.", socket.display(), health::normalize_timeout_error(error))
        .hint("start the service with `strongroom serve`, or specify another socket with --socket.")
}

impl ShowService {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        if let Some(slot) = context.remote_slot()?.filter(|slot| slot.uses_tls() && self.socket.is_none()) {
            return hosts::show_hosts_status(&slot);
        }
        let socket = socket_path(&self.socket, context)?;
        let clients =
            fetch_connected_clients(&socket).map_err(|error| build_no_response_error(&socket, error))?;
        let may_be_hidden = clients.is_empty() && !rustix::process::geteuid().is_root();
        let clients = Output::rows("clients", clients);
        let Ok(Some(state)) = send_control_request(&socket, ControlCommand::Show) else {
            if may_be_hidden {
                strongroom_base::notices::queue_notice(
                    "Only root and the service's account can see the connected programs.".into(),
                );
            }
            return Ok(clients);
        };
        let slots = state.slots.iter().filter_map(describe_slot);
        let running = state.running.iter().map(|work| format!("The drain is waiting for {work}."));
        let lines: String = slots.chain(running).map(|line| printable(&line) + "\n").collect();
        Ok(clients.with("draining", json!(state.draining)).with("slots", json!(state.slots)).prepend(&lines))
    }
}

/// Describes a slot's availability, unless it is a standalone token that is served as usual.
fn describe_slot(slot: &SlotState) -> Option<String> {
    let state = format!("Slot {} is {}", slot.slot, slot.state);
    match (&slot.reason, slot.seconds_since_sync) {
        (Some(reason), Some(seconds)) => {
            Some(format!("{state}: {reason}. It was last in sync {seconds} s ago."))
        }
        (Some(reason), None) => Some(format!("{state}: {reason}.")),
        (None, _) => (slot.in_cluster || slot.state != "fresh").then(|| format!("{state}.")),
    }
}

/// Returns the service's state after the command, or `None` if the service is too old for it, or does not accept it from
/// this account.
pub(super) fn send_control_request(
    socket: &Path,
    command: ControlCommand,
) -> std::io::Result<Option<ServiceState>> {
    match send_request(socket, &[CONTROL_REQUEST_BYTE, command as u8]) {
        // The service closed the connection without reading the command.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(None),
        response => Ok(serde_json::from_str(&response?).ok()),
    }
}

//! `strongroom client status`, `user logout` and `host drain` for root and the service's account, which send them to
//! the service's socket without a login.

use super::ShowService;
use crate::cluster::admin::outdated::warn_about_outdated_members;
use crate::context::{Context, Run};
use crate::hosts;
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use strongroom_admin::connections::{fetch_connected_clients, send_request};
use strongroom_admin::service::drain::{DrainedService, drain, undo_drain};
use strongroom_admin::service::{build_unstored_logout_error, report_logout, report_unknown_user};
use strongroom_base::error::{Error, printable};
use strongroom_client::transport::health;
use strongroom_model::config::Address;
use strongroom_protocol::admin::outdated::Risk;
use strongroom_protocol::native::LOGOUT_REQUEST_BYTE;
use strongroom_server::control::{CONTROL_REQUEST_BYTE, ControlCommand, ServiceState, SlotState};

#[derive(clap::Args)]
pub(crate) struct SocketOption {
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

/// The socket of a service on this machine.
pub(crate) struct ControlSocket {
    path: PathBuf,
    /// Whether an officer can log in at the slot's Unix socket if the service refuses this account.
    allows_officer: bool,
}

impl SocketOption {
    /// Returns the socket that gets the command, or `None` if an officer has to log in at the slot's service instead. A
    /// service on this machine comes first, even if the slot is elsewhere: scripts for earlier releases rely on that.
    pub(crate) fn select(&self, context: &mut Context) -> Result<Option<ControlSocket>, Failure> {
        let path = socket_path(&self.socket, context)?;
        let names_host = context.options.at_member.is_some();
        // A configuration with local tokens is that of a service, which may also be a client of another token.
        let means_slot = names_host || context.options.slot.is_some() || context.config()?.slots.is_empty();
        let slot = context.remote_slot()?.filter(|_| means_slot && self.socket.is_none());
        if slot.is_some() && (names_host || matches!(path.try_exists(), Ok(false))) {
            return Ok(None);
        }
        Ok(Some(ControlSocket { path, allows_officer: slot.is_some_and(|slot| !slot.uses_tls()) }))
    }
}

impl ControlSocket {
    /// Returns `None` if the service has refused this account, and an officer can log in instead.
    pub(crate) fn log_out(&self, context: &mut Context, name: &str) -> Option<CommandResult> {
        let response = match send_request(&self.path, &[&[LOGOUT_REQUEST_BYTE], name.as_bytes()].concat()) {
            Ok(response) => response,
            // The service closed the connection without reading the name.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => String::new(),
            Err(error) => {
                let next = "this command needs a service: start it, or name its socket with --socket. Without one, `strongroom \
                    user lock NAME` and then `strongroom user unlock NAME` end that user's logins.";
                return Some(Err(build_no_response_error(&self.path, error).hint(next)));
            }
        };
        match response.parse() {
            Ok(count) => Some(describe_logout(context, name, count)),
            Err(_) if response.is_empty() => (!self.allows_officer).then(|| Err(build_refusal("logout"))),
            Err(_) => Some(Err(build_unstored_logout_error(&response))),
        }
    }

    /// Returns `None` in the same case as [`ControlSocket::log_out`].
    pub(crate) fn drain(
        &self,
        undo: bool,
        timeout: Option<u32>,
        progress: &dyn Fn(&str),
    ) -> Option<CommandResult> {
        if self.allows_officer && matches!(send_control_request(&self.path, ControlCommand::Show), Ok(None)) {
            return None;
        }
        let service = &mut ServiceAtSocket { socket: &self.path, progress };
        Some(if undo { undo_drain(service) } else { drain(service, timeout) })
    }
}

fn describe_logout(context: &mut Context, name: &str, count: u64) -> CommandResult {
    if count == 0 && is_unknown_user(context, name) {
        return report_unknown_user(name);
    }
    let output = report_logout(name, count, || find_unconfirmed_members(context, name))?;
    Ok(warn_about_outdated_members(context, Risk::ActiveLogins, output))
}

struct ServiceAtSocket<'a> {
    socket: &'a Path,
    progress: &'a dyn Fn(&str),
}

impl DrainedService for ServiceAtSocket<'_> {
    fn control(&mut self, command: ControlCommand) -> Result<ServiceState, Failure> {
        let state = send_control_request(self.socket, command);
        state
            .map_err(|error| build_no_response_error(self.socket, error))?
            .ok_or_else(|| build_refusal("drain"))
    }

    fn show_progress(&mut self, line: &str) -> Result<(), Failure> {
        (self.progress)(line);
        Ok(())
    }
}

fn build_refusal(request: &str) -> Failure {
    failure!("This service did not accept the {request} request.")
        .hint("run this as root or the service's account; if the service was updated, restart it. To reach a host of a \
               remote slot instead, pass --member.")
}

/// Returns the members that have not confirmed a logout, for all tokens of the configuration that are in a cluster and
/// have this user. Returns `None` if there is no such token.
fn find_unconfirmed_members(context: &mut Context, name: &str) -> Result<Option<Vec<String>>, Error> {
    let slots = context.config().map(|config| config.slots.clone()).unwrap_or_default();
    let mut all: Option<Vec<String>> = None;
    for slot in slots.iter().filter(|slot| slot.cluster.is_some()) {
        let library = context.library().inspect_err(Failure::log).map_err(|_| Error::GeneralError)?;
        let token = library.token(slot.id)?;
        if token.user(name)?.is_some()
            && let Some(names) = token.unconfirmed_members()?
        {
            all.get_or_insert_default().extend(names);
        }
    }
    Ok(all)
}

/// Returns true if all configured tokens are readable locally and none of them has this user.
fn is_unknown_user(context: &mut Context, name: &str) -> bool {
    let (Ok(library), Ok(config)) = (context.library(), context.config()) else { return false };
    let lacks = |id| library.token(id).and_then(|token| token.user(name)).is_ok_and(|user| user.is_none());
    !config.slots.is_empty() && config.slots.iter().all(|slot| lacks(slot.id))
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

impl Run for ShowService {
    fn run(&self, context: &mut Context) -> CommandResult {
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
        (Some(reason), Some(seconds)) if slot.in_cluster => {
            Some(format!("{state}: {reason}. It was last in sync {seconds} s ago."))
        }
        (Some(reason), _) => Some(format!("{state}: {reason}.")),
        (None, _) => (slot.in_cluster || slot.state != "fresh").then(|| format!("{state}.")),
    }
}

/// Returns the service's state after the command, or `None` if the service is too old for it, or does not accept it from
/// this account.
pub(crate) fn send_control_request(
    socket: &Path,
    command: ControlCommand,
) -> std::io::Result<Option<ServiceState>> {
    match send_request(socket, &[CONTROL_REQUEST_BYTE, command as u8]) {
        // The service closed the connection without reading the command.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(None),
        response => Ok(serde_json::from_str(&response?).ok()),
    }
}

//! `strongroom serve logout` and `serve drain` for root and the service's account, which send them to the service's
//! socket without a login.

use super::status::{build_no_response_error, send_control_request, socket_path};
use crate::cluster::admin::outdated::warn_about_outdated_members;
use crate::context::Context;
use crate::output::{CommandResult, Failure, failure};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use strongroom_admin::connections::send_request;
use strongroom_admin::service::drain::{DrainedService, drain, undo_drain};
use strongroom_admin::service::{build_unstored_logout_error, report_logout, report_unknown_user};
use strongroom_base::error::Error;
use strongroom_protocol::admin::outdated::Risk;
use strongroom_protocol::native::LOGOUT_REQUEST_BYTE;
use strongroom_server::control::{ControlCommand, ServiceState};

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
            Err(error) => return Some(Err(build_no_response_error(&self.path, error))),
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
        let library = context.library().map_err(|_| Error::GeneralError)?;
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

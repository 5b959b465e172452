//! `strongroom serve logout` and `serve drain` for root and the service's account, which send them to the service's
//! socket without a login.

use super::status::{build_no_response_error, send_control_request, socket_path};
use crate::cluster_admin::outdated::warn_about_outdated_members;
use crate::context::Context;
use crate::output::{CommandResult, Failure};
use std::path::{Path, PathBuf};
use strongroom_admin::connections::send_request;
use strongroom_admin::service::drain::{DrainedService, drain, undo_drain};
use strongroom_admin::service::{build_unstored_logout_error, report_logout, report_unknown_user};
use strongroom_base::error::Error;
use strongroom_client::admin::outdated::Risk;
use strongroom_client::protocol::LOGOUT_REQUEST_BYTE;
use strongroom_server::control::{ControlCommand, ServiceState};

#[derive(clap::Args)]
pub(crate) struct SocketOption {
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

/// The socket of a service on this machine.
pub(crate) struct ControlSocket(PathBuf);

impl SocketOption {
    /// Returns the socket that gets the command, or `None` if an officer has to log in at the slot's service instead.
    pub(crate) fn select(&self, context: &mut Context) -> Result<Option<ControlSocket>, Failure> {
        let path = socket_path(&self.socket, context)?;
        let is_slot_chosen = context.options.slot.is_some() || context.options.at_member.is_some();
        let needs_officer = match context.remote_slot()?.filter(|_| self.socket.is_none()) {
            None => false,
            // A configuration with local tokens is that of a service, which may also be a client of another token.
            Some(slot) if slot.uses_tls() => is_slot_chosen || context.config()?.slots.is_empty(),
            Some(_) => matches!(send_control_request(&path, ControlCommand::Show), Ok(None)),
        };
        Ok((!needs_officer).then_some(ControlSocket(path)))
    }
}

impl ControlSocket {
    pub(crate) fn log_out(&self, context: &mut Context, name: &str) -> CommandResult {
        let request = [&[LOGOUT_REQUEST_BYTE], name.as_bytes()].concat();
        let response =
            send_request(&self.0, &request).map_err(|error| build_no_response_error(&self.0, error))?;
        let count: u64 = response.parse().map_err(|_| match &*response {
            "" => build_refusal("logout"),
            code => build_unstored_logout_error(code),
        })?;
        if count == 0 && is_unknown_user(context, name) {
            return Ok(report_unknown_user(name));
        }
        let output = report_logout(name, count, || find_unconfirmed_members(context, name))?;
        Ok(warn_about_outdated_members(context, Risk::ActiveLogins, output))
    }

    pub(crate) fn drain(&self, undo: bool, timeout: Option<u32>, progress: &dyn Fn(&str)) -> CommandResult {
        let service = &mut ServiceAtSocket { socket: &self.0, progress };
        if undo { undo_drain(service) } else { drain(service, timeout) }
    }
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
    Failure::new(format!("This service did not accept the {request} request."))
        .next("run this as root or the service's account; if the service was updated, restart it.")
}

/// Returns the members that have not confirmed a logout, for all tokens of the configuration that are in a cluster and
/// have this user. Returns `None` if there is no such token.
fn find_unconfirmed_members(context: &mut Context, name: &str) -> Result<Option<Vec<String>>, Error> {
    let slots = context.config().map(|config| config.slots.clone()).unwrap_or_default();
    let mut all: Option<Vec<String>> = None;
    for slot in slots.iter().filter(|slot| slot.cluster.is_some()) {
        let Ok(library) = context.library() else { break };
        let token = library.token(slot.id)?;
        if token.user(name).is_ok_and(|user| user.is_some())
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

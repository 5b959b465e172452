//! `strongroom serve status` and `serve logout`: list the programs connected to the service, and log a user out of all
//! those programs.

use crate::confirmation::Confirmation;
use crate::context::Context;
use crate::hosts;
use crate::output::{CommandResult, Failure, Output};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, printable};
use strongroom_client::protocol::LOGOUT_REQUEST_BYTE;
use strongroom_client::transport::health::{self, STATUS_REQUEST_BYTE};
use strongroom_client::transport::stream::Stream;
use strongroom_model::config::Address;
use strongroom_server::account;
use strongroom_server::control::{CONTROL_REQUEST_BYTE, ControlCommand, ServiceState, SlotState};

#[derive(clap::Args)]
pub(crate) struct Status {
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

#[derive(Serialize)]
pub(crate) struct ConnectedClient {
    since: String,
    pub(crate) account: String,
    pub(crate) process: u32,
    pub(crate) program: String,
    calls: u64,
    /// The users that are logged in on this connection.
    users: String,
}

#[derive(clap::Args)]
pub(crate) struct Logout {
    /// The user's name.
    name: String,
    /// The service's socket [default: as the configuration says].
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
}

impl Logout {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let socket = socket_path(&self.socket, context)?;
        let request = [&[LOGOUT_REQUEST_BYTE], self.name.as_bytes()].concat();
        let response =
            send_request(&socket, &request).map_err(|error| build_no_response_error(&socket, error))?;
        let count: u64 = response.parse().map_err(|_| match &*response {
            "" => Failure::new("This service did not accept the logout request.")
                .next("run this as root or the service's account; if the service was updated, restart it."),
            code => Failure::new(format!(
                "The logins ended on this host, but remote clients can still resume them ({code})."
            ))
            .next("run `strongroom doctor` to find out why the token cannot be written."),
        })?;
        // Idle programs cache their session state for `IDLE_LOGIN_CHECK_INTERVAL`. Wait that long, so that C_GetSessionInfo
        // reports the logout once this command has ended.
        std::thread::sleep(strongroom_client::pkcs11::IDLE_LOGIN_CHECK_INTERVAL);
        let name = &self.name;
        let confirmation = Confirmation::wait(&Ok(()), || find_unconfirmed_members(context, name))?;
        let next = "Restart or reload programs that do not log in again automatically, such as web servers.";
        let sentence = match count {
            0 if is_unknown_user(context, name) => {
                format!("There is no user {name}, so nobody was logged out.")
            }
            0 if !confirmation.is_complete() => {
                format!(
                    "{name} is logged out on this host. No program was connected to this service as {name}."
                )
            }
            0 => format!("{name} is logged out of all programs. None of them was connected to this service."),
            1 => format!("The login of {name} ended in 1 program.\n{next}"),
            _ => format!("The logins of {name} ended in {count} programs.\n{next}"),
        };
        Ok(confirmation.message(sentence, json!({ "username": name, "logins": count })))
    }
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
    Failure::new(format!(
        "No service responds at {}: {}.",
        socket.display(),
        health::normalize_timeout_error(error)
    ))
    .next("start the service with `strongroom serve`, or specify another socket with --socket.")
}

impl Status {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        if let Some(slot) = context.remote_slot()?.filter(|slot| slot.uses_tls() && self.socket.is_none()) {
            return hosts::show_hosts_status(&slot);
        }
        let socket = socket_path(&self.socket, context)?;
        let clients =
            fetch_connected_clients(&socket).map_err(|error| build_no_response_error(&socket, error))?;
        let clients = Output::rows("clients", clients);
        let Ok(Some(state)) = send_control_request(&socket, ControlCommand::Show) else { return Ok(clients) };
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

/// Returns the programs that are connected to the service at this socket. The list is empty unless the caller is root
/// or the service's account.
pub(crate) fn fetch_connected_clients(socket: &Path) -> std::io::Result<Vec<ConnectedClient>> {
    let mut names = BTreeMap::new();
    let client = |line: &str| {
        let mut parts = line.split('\t');
        let since = parts.next()?.to_owned();
        let (account, process) = (parts.next()?, parts.next()?.parse().ok()?);
        let account = match account.parse() {
            Ok(number) => names.entry(number).or_insert_with(|| account::name(number)).clone(),
            Err(_) => account.to_owned(),
        };
        let program = parts.next()?.to_owned();
        // An older service may not report call counts.
        let calls = parts.next().and_then(|calls| calls.parse().ok()).unwrap_or_default();
        let users = parts.next().unwrap_or_default().to_owned();
        Some(ConnectedClient { since, account, process, program, calls, users })
    };
    Ok(send_request(socket, &[STATUS_REQUEST_BYTE])?.lines().filter_map(client).collect())
}

fn send_request(socket: &Path, request: &[u8]) -> std::io::Result<String> {
    let mut stream =
        Stream::plain(strongroom_client::transport::socket::open(socket, health::HEALTH_CHECK_TIMEOUT)?);
    stream.set_time_limit(Some(health::HEALTH_CHECK_TIMEOUT))?;
    stream.write_all(request)?;
    stream.socket().shutdown(Shutdown::Write)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

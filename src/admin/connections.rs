//! Asks a service at its Unix socket which programs are connected to it.

use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::path::Path;
use strongroom_client::transport::health::{self, STATUS_REQUEST_BYTE};
use strongroom_client::transport::stream::Stream;
use strongroom_server::account;

/// One connection to a service.
#[derive(Serialize)]
pub struct ConnectedClient {
    pub since: String,
    pub account: String,
    /// Whether `account` names an enrolled remote client.
    #[serde(skip)]
    pub is_remote: bool,
    pub process: u32,
    pub program: String,
    pub calls: u64,
    /// The users that are logged in on this connection.
    pub users: String,
}

/// Returns the programs that are connected to the service at this socket. The list is empty unless the caller is root
/// or the service's account.
pub fn fetch_connected_clients(socket: &Path) -> std::io::Result<Vec<ConnectedClient>> {
    Ok(parse_client_list(&send_request(socket, &[STATUS_REQUEST_BYTE])?))
}

/// Parses the response to a status request.
pub(crate) fn parse_client_list(list: &str) -> Vec<ConnectedClient> {
    let mut names = BTreeMap::new();
    let client = |line: &str| {
        let mut parts = line.split('\t');
        let since = parts.next()?.to_owned();
        let (account, process) = (parts.next()?, parts.next()?.parse().ok()?);
        let is_remote = account.starts_with("client ");
        let account = match account.parse() {
            Ok(number) => names.entry(number).or_insert_with(|| account::name(number)).clone(),
            Err(_) => account.to_owned(),
        };
        let program = parts.next()?.to_owned();
        // An older service may not report call counts.
        let calls = parts.next().and_then(|calls| calls.parse().ok()).unwrap_or_default();
        let users = parts.next().unwrap_or_default().to_owned();
        Some(ConnectedClient { since, account, is_remote, process, program, calls, users })
    };
    list.lines().filter_map(client).collect()
}

/// Sends a request that has a connection to itself, and returns the whole response.
pub fn send_request(socket: &Path, request: &[u8]) -> std::io::Result<String> {
    let mut stream =
        Stream::plain(strongroom_client::transport::socket::open(socket, health::HEALTH_CHECK_TIMEOUT)?);
    stream.set_time_limit(Some(health::HEALTH_CHECK_TIMEOUT))?;
    stream.write_all(request)?;
    stream.socket().shutdown(Shutdown::Write)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

//! Lists the programs that a password change may log out. A host cannot tell which user a program is logged in as, so it
//! lists every program that uses the token on this host, and every enrolled remote client.

use crate::Host;
use crate::connections::{fetch_connected_clients, parse_client_list};
use strongroom_model::token::Role;
use strongroom_store::other_processes_using;

/// The process name of the service, which is the same executable as the command.
const SERVICE_PROCESS_NAME: &str = "strongroom";

/// Lists the programs that use the token, such as `nginx (process 812)`: other processes that have its file open,
/// programs connected to the service, and enrolled remote clients. Returns `None` if the caller may not know them.
pub(super) fn list_programs_using_token(host: &Host<'_>) -> Option<Vec<String>> {
    if !may_know_programs(host) {
        return None;
    }
    let named = |process: u32| {
        let name = std::fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
        (name.trim_end().to_owned(), process)
    };
    let mut processes = other_processes_using(host.token.path());
    processes.sort_unstable();
    let mut all: Vec<_> = processes.into_iter().map(named).collect();
    let connected = match host.server() {
        Some(server) => parse_client_list(&server.format_client_list()),
        None if all.iter().any(|(name, _)| name == SERVICE_PROCESS_NAME) => {
            fetch_connected_clients(&host.config.service.socket).unwrap_or_default()
        }
        None => Vec::new(),
    };
    // A service or an agent has no password of its own.
    all.retain(|(name, process)| name != SERVICE_PROCESS_NAME || may_hold_login(*process));
    let command = host.caller().map_or_else(std::process::id, |caller| caller.process.pid);
    let here = connected.into_iter().filter(|client| !client.is_remote && client.process != command);
    all.extend(here.map(|client| (client.program, client.process)));
    // List every enrolled client, because its programs may be connected to another host, where we cannot see them.
    let clients = host.token.clients().unwrap_or_default();
    let clients = clients.into_iter().map(|client| format!("programs on {}", client.name));
    Some(
        all.into_iter().map(|(name, process)| format!("{name} (process {process})")).chain(clients).collect(),
    )
}

/// Returns whether a `strongroom` process runs anything but a service or an agent. The KMS proxy does log in.
fn may_hold_login(process: u32) -> bool {
    let line = std::fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    let has = |word: &str| line.split(|byte| *byte == 0).any(|argument| argument == word.as_bytes());
    has("kms") || !(has("serve") || has("agent") || has("cluster"))
}

/// Returns whether the caller can read the token's file, or could list the clients with `serve clients`.
fn may_know_programs(host: &Host<'_>) -> bool {
    host.caller().is_none_or(|caller| {
        let administers = host.login.as_ref().filter(|login| login.role != Role::User);
        caller.account.is_privileged() || administers.is_some_and(|login| caller.users.contains(&login.name))
    })
}

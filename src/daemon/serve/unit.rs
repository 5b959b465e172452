//! The systemd units of `serve`: the socket unit, and the service that the first connection activates.

use crate::systemd::{
    AFTER_NETWORK_LINES, ServiceUnit, UnitSource, format_directory_protection_lines,
    format_seal_credential_lines, format_server_user_line, format_token_directories, format_user_line,
    has_privileged_port, reject_control_characters,
};
use std::os::unix::net::SocketAddr;
use std::path::Path;
use strongroom_model::config::{Config, ServiceConfig};
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_server::socket;

/// What a service needs to run etcd, as in ci/packaging/cluster.conf. The system calls are named, because older versions
/// of systemd have them in no group.
const MANAGED_ETCD_LINES: &str = "# The service confines its etcd, and stops it after its clients have left.
SystemCallFilter=landlock_create_ruleset landlock_add_rule landlock_restrict_self
KillMode=mixed
";

pub fn render_socket_unit(source: &UnitSource, service: &ServiceConfig) -> Result<String, Failure> {
    let path = format_listen_stream(&service.socket)?;
    let owner = format_user_line(&source.slot.path)?;
    // Make the service's account the owner of the socket, so that this account can run `host status`.
    let owner = if owner.is_empty() { owner } else { format!("Socket{owner}") };
    Ok(format!(
        "[Unit]\nDescription=Strongroom: programs that use its keys connect here\n\n[Socket]\n\
         ListenStream={path}\n{owner}SocketMode={:04o}\n\n[Install]\nWantedBy=sockets.target\n",
        socket::mode(service)
    ))
}

/// Formats a socket path as the value of systemd's `ListenStream=`. The path is made absolute, and is not quoted,
/// because systemd would keep the quotes.
fn format_listen_stream(socket: &Path) -> Result<String, Failure> {
    let unusable = |reason: &dyn std::fmt::Display| {
        failure!("The socket {} cannot be used in a systemd unit: {reason}.", socket.display())
            .hint("specify another socket with --socket, or with `socket` in [service].")
    };
    let path = std::path::absolute(socket).map_err(|error| unusable(&error))?;
    let text = path.to_string_lossy();
    reject_control_characters(&text)?;
    if SocketAddr::from_pathname(&path).is_err() {
        return Err(unusable(&"its absolute path is longer than 107 bytes"));
    }
    if text.ends_with([' ', '\\']) {
        return Err(unusable(&"its path ends with a space or a backslash"));
    }
    Ok(text.replace('%', "%%"))
}

/// Builds the service unit. The service may write to its tokens' directories and talk to local programs. It gets
/// network access only for etcd, metrics or remote clients.
pub fn render_service_unit(source: &UnitSource, config: &Config) -> Result<String, Failure> {
    let owner = format_server_user_line(&source.slot.path)?;
    let ServiceConfig { listen, metrics, .. } = config.service;
    let is_member = config.slots.iter().any(|slot| slot.cluster.is_some());
    // If the service listens for remote clients, start it at boot: systemd's socket activation covers only the local
    // Unix socket.
    let at_boot = if listen.is_some() { "WantedBy=multi-user.target\n" } else { "" };
    let needs_addresses = listen.is_some() || metrics.is_some_and(|address| !address.ip().is_loopback());
    let after_network = if needs_addresses { AFTER_NETWORK_LINES } else { "" };
    let network = match is_member || metrics.is_some() || listen.is_some() {
        true => "RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6",
        false => "PrivateNetwork=yes\nRestrictAddressFamilies=AF_UNIX",
    };
    let has_etcd = config.slots.iter().any(|slot| slot.managed_etcd().is_some());
    let etcd = if has_etcd { MANAGED_ETCD_LINES } else { "" };
    let capabilities = match has_privileged_port(&[listen, metrics]) {
        true => "AmbientCapabilities=CAP_NET_BIND_SERVICE\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE",
        false => "CapabilityBoundingSet=",
    };
    let (writable, hidden) =
        (format_token_directories(&source.config, "-")?, format_directory_protection_lines(source));
    let unit = ServiceUnit {
        description: "keeps keys out of the programs that use them",
        dependencies: &format!("Requires=strongroom-serve.socket\n{after_network}"),
        user: &owner,
        credentials: &format_seal_credential_lines(&config.slots),
        restart: "Restart=on-failure\nRestartSec=1\n# A restart does not help after a wrong configuration.\n",
        confinement: &format!(
            "UMask=0077\nLimitNOFILE=100000\n# Nothing but its tokens, and the socket.\nProtectSystem=strict\n\
             ReadWritePaths={writable}\n{hidden}{network}\n{capabilities}\nRestrictSUIDSGID=yes\n"
        ),
        exceptions: etcd,
        install: &format!("{at_boot}Also=strongroom-serve.socket\n"),
    };
    unit.render(source)
}

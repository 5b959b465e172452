//! The `[service]` table: the addresses, limits and permitted clients of `strongroom serve`.

use super::ConfigResult;
use super::address::ListenAddress;
use super::file::{validate_metrics_address, validate_range_or_default};
use super::paths::resolve_path;
use crate::config::{Address, MAX_HOSTS};
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The service's socket, its clients and its limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceConfig {
    /// `socket`: the path of the Unix socket to which local programs connect. Default `/run/strongroom/socket`.
    pub socket: PathBuf,
    /// `listen`: the address and port to which clients on other machines connect. If absent, only the Unix socket is
    /// served.
    pub listen: Option<SocketAddr>,
    /// `dual_stack`: whether `[::]` in `listen` includes IPv4 even if the system's default is IPv6 only.
    pub dual_stack: bool,
    /// `advertise`: the address at which clients reach this host, if it is not the default.
    pub advertise: Option<Address>,
    /// `require_hybrid_tls`: whether clients without X25519MLKEM768 are refused. It does not apply to other hosts.
    pub require_hybrid_tls: bool,
    /// `connections`: the maximum number of concurrent connections, 1..=100000. Default 1000.
    pub connections: u32,
    /// `request_mib`: the longest request, in MiB, 1..=1024. Default 16.
    pub request_mib: u32,
    /// `memory_mib`: the limit on the total memory used for all clients' data, in MiB, at least 256. Default: half of
    /// the host's memory.
    pub memory_mib: Option<u32>,
    /// `login_hours`: the hours after which a program must log in again, 1..=8760. Absent: it stays logged in as long
    /// as it runs.
    pub login_hours: Option<u32>,
    /// `max_staleness`: how long a cluster member may be out of sync before it refuses remote clients, at least 5 s.
    /// Absent: it never refuses them.
    pub max_staleness: Option<Duration>,
    /// `metrics`: the address at which the service serves OpenMetrics. It must be a loopback address unless
    /// `metrics_from_network` is true. If absent, no metrics are served.
    pub metrics: Option<SocketAddr>,
    /// `[[service.client]]`: the Unix accounts that may connect to the socket. If empty, anyone who can open the socket
    /// may connect.
    pub clients: Vec<ClientConfig>,
}

/// A Unix account that may connect to the service's socket: one `[[service.client]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// `account`: the Unix account that the client runs as, by name or number.
    pub account: String,
    /// `users`: the token users that this client may log in as. The first is the default for a PIN without a user name.
    /// If absent, any user is allowed.
    #[serde(default)]
    pub users: Vec<String>,
}

impl Default for ServiceConfig {
    fn default() -> ServiceConfig {
        let socket = "/run/strongroom/socket".into();
        ServiceConfig {
            socket,
            listen: None,
            dual_stack: false,
            advertise: None,
            require_hybrid_tls: false,
            connections: 1000,
            request_mib: 16,
            memory_mib: None,
            login_hours: None,
            max_staleness: None,
            metrics: None,
            clients: Vec::new(),
        }
    }
}

/// A slot's `service` option as written in the file: one address or a list.
#[derive(Clone, Deserialize, PartialEq)]
#[serde(untagged, expecting = "an address, or a list of addresses")]
pub(super) enum RawServiceAddresses {
    One(String),
    Several(Vec<String>),
}

impl RawServiceAddresses {
    pub(crate) fn validate(&self, directory: &Path) -> ConfigResult<Vec<Address>> {
        let address = |text: &String| {
            let address = match text.split_once(':') {
                Some(("unix", path)) if !path.is_empty() => {
                    Some(Address::Unix(resolve_path(directory, Path::new(path))))
                }
                Some(("tls", host)) => Address::tls(host),
                _ => None,
            };
            address.ok_or_else(|| {
                format!(
                    "service is {text:?}, but must be \"unix:\" followed by the path of a socket, or \
                     \"tls:HOST:PORT\""
                )
            })
        };
        let all: Vec<Address> = match self {
            RawServiceAddresses::One(text) => vec![address(text)?],
            RawServiceAddresses::Several(texts) => texts.iter().map(address).collect::<ConfigResult<_>>()?,
        };
        let are_hosts = all.iter().all(|address| matches!(address, Address::Tls(_)));
        if !(1..=if are_hosts { MAX_HOSTS } else { 1 }).contains(&all.len()) {
            return Err(format!("service must name one socket, or 1 to {MAX_HOSTS} hosts"));
        }
        match all.iter().enumerate().find(|(index, address)| all[..*index].contains(address)) {
            Some((_, twice)) => Err(format!("the `service` option lists {twice} twice")),
            None => Ok(all),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawServiceConfig {
    socket: Option<PathBuf>,
    listen: Option<ListenAddress>,
    #[serde(default)]
    dual_stack: bool,
    advertise: Option<String>,
    #[serde(default)]
    require_hybrid_tls: bool,
    connections: Option<u32>,
    request_mib: Option<u32>,
    memory_mib: Option<u32>,
    login_hours: Option<u32>,
    max_staleness: Option<String>,
    metrics: Option<ListenAddress>,
    #[serde(default)]
    metrics_from_network: bool,
    #[serde(default)]
    client: Vec<ClientConfig>,
}

fn parse_max_staleness(text: &str) -> ConfigResult<Duration> {
    /// A healthy host may be out of sync for almost this long.
    const MINIMUM: Duration = Duration::from_secs(5);
    humantime::parse_duration(text).ok().filter(|time| *time >= MINIMUM).ok_or_else(|| {
        format!("service.max_staleness is {text:?}, but must be a time of at least 5 seconds, such as \"30s\" or \"10m\"")
    })
}

impl RawServiceConfig {
    pub(crate) fn validate(self, directory: &Path) -> ConfigResult<ServiceConfig> {
        let defaults = ServiceConfig::default();
        let optional = |name, value: Option<u32>, min, max| {
            value.map(|value| validate_range_or_default(name, Some(value), value, min, max)).transpose()
        };
        let parse_advertised = |text: String| {
            Address::tls(&text)
                .ok_or_else(|| format!("service.advertise is {text:?}, but must be \"HOST:PORT\""))
        };
        Ok(ServiceConfig {
            socket: self.socket.map_or(defaults.socket, |socket| resolve_path(directory, &socket)),
            listen: self.listen.map(|address| address.0),
            dual_stack: self.dual_stack,
            advertise: self.advertise.map(parse_advertised).transpose()?,
            require_hybrid_tls: self.require_hybrid_tls,
            connections: validate_range_or_default(
                "service.connections",
                self.connections,
                defaults.connections,
                1,
                100_000,
            )?,
            request_mib: validate_range_or_default(
                "service.request_mib",
                self.request_mib,
                defaults.request_mib,
                1,
                1024,
            )?,
            memory_mib: optional("service.memory_mib", self.memory_mib, 256, 1 << 20)?,
            login_hours: optional("service.login_hours", self.login_hours, 1, 8760)?,
            max_staleness: self.max_staleness.as_deref().map(parse_max_staleness).transpose()?,
            metrics: validate_metrics_address("service", self.metrics, self.metrics_from_network)?,
            clients: self.client,
        })
    }
}

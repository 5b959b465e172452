//! Configuration of remote slots, whose tokens are reached through a Unix socket or over TLS.

use std::fmt;
use std::path::PathBuf;

/// The maximum number of server hosts that one remote slot may list.
pub const MAX_HOSTS: usize = 16;

/// The address of a `strongroom serve` process: a Unix socket or a TLS endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Unix(PathBuf),
    /// A TLS endpoint, written as `HOST:PORT`.
    Tls(String),
}

impl Address {
    /// Parses `HOST:PORT`, with an IPv6 address in brackets. Returns `None` for any other text.
    pub fn tls(text: &str) -> Option<Address> {
        let (host, port) = text.rsplit_once(':')?;
        let is_name =
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        let has_port = port.parse::<u16>().is_ok_and(|port| port > 0);
        let is_right = has_port && (is_name || text.parse::<std::net::SocketAddr>().is_ok());
        is_right.then(|| Address::Tls(text.to_owned()))
    }

    /// Like [`Address::tls`], for a command's argument, which may have been copied from the configuration.
    pub fn from_typed(text: &str) -> Option<Address> {
        Address::tls(text.trim()).or_else(|| Address::tls(text.trim().strip_prefix("tls:")?))
    }

    /// Returns `HOST:PORT`, or `None` for a Unix socket.
    pub fn host(&self) -> Option<&str> {
        match self {
            Address::Unix(_) => None,
            Address::Tls(host) => Some(host),
        }
    }

    /// Formats the address as in the configuration file, with its `unix:` or `tls:` prefix.
    pub fn with_scheme(&self) -> String {
        match self {
            Address::Unix(_) => format!("unix:{self}"),
            Address::Tls(_) => format!("tls:{self}"),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Unix(path) => path.display().fmt(to),
            Address::Tls(host) => host.fmt(to),
        }
    }
}

/// A remote slot, whose token is accessed through a service: a `[[slot]]` with the option `service`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteSlot {
    /// `id`: the slot number that programs see.
    pub id: u64,
    /// `service`: the server addresses: one Unix socket, or 1 to [`MAX_HOSTS`] TLS hosts.
    pub service: Vec<Address>,
    /// `service_account`: the Unix account, by name or UID, that the server behind the Unix socket must run as. If
    /// absent, any account is accepted.
    pub account: Option<String>,
    /// `service_identity`: the identity file that `strongroom client join` wrote. It is required for TLS, and absent for a
    /// Unix socket.
    pub identity: Option<PathBuf>,
    /// `service_slot`: the slot's ID on the server. Default 0.
    pub service_slot: u64,
    /// `service_prefetch`: whether to prefetch attributes and mechanisms. See [`RemoteSlot::uses_prefetch`].
    pub prefetch: Option<bool>,
    /// `service_discovery`: whether the client also uses the addresses that the cluster's members publish. Default true.
    pub discovery: bool,
    /// `removable`: whether the slot always has CKF_REMOVABLE_DEVICE. Default false.
    pub removable: bool,
}

impl RemoteSlot {
    pub fn uses_tls(&self) -> bool {
        self.identity.is_some()
    }

    /// Returns whether the client prefetches. By default it does so only over TLS: a round trip through a Unix socket
    /// is too cheap to justify a cache.
    pub fn uses_prefetch(&self) -> bool {
        self.prefetch.unwrap_or(self.uses_tls())
    }

    /// Returns the addresses as a comma-separated list, for messages.
    pub fn display_addresses(&self) -> String {
        self.service.iter().map(Address::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Returns a copy of this slot configuration with `address` as its only server address, and without discovery.
    pub fn with_single_address(&self, address: &Address) -> RemoteSlot {
        RemoteSlot { service: vec![address.clone()], discovery: false, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_address_requires_host_and_port() {
        for right in ["hsm-a:9466", "hsm.example.org:1", "192.0.2.1:9466", "[2001:db8::1]:9466"] {
            assert_eq!(
                Address::tls(right).map(|address| address.with_scheme()),
                Some(format!("tls:{right}"))
            );
        }
        for wrong in
            ["hsm-a", "hsm-a:", ":9466", "hsm-a:0", "hsm-a:65536", "::1:9466", "//a:1", "a b:1", "a\":1"]
        {
            assert_eq!(Address::tls(wrong), None, "{wrong}");
        }
    }
}

//! Addresses that services listen on, in the configuration and on the command line.

use serde::Deserialize;
use std::net::{Ipv4Addr, SocketAddr};

/// Parses an IP address with a port. `localhost` means 127.0.0.1.
///
/// Other names are not resolved: every program reads the configuration, and must not wait for DNS to do so.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    let address = match text.split_once(':') {
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => {
            port.parse::<u16>().ok().map(|port| (Ipv4Addr::LOCALHOST, port).into())
        }
        _ => text.parse().ok(),
    };
    address.ok_or_else(|| {
        let port = text.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).unwrap_or(9466);
        format!(
            "expected an IP address and a port, such as 127.0.0.1:{port} or localhost:{port} for this machine only, and \
             0.0.0.0:{port} or [::]:{port} for all interfaces"
        )
    })
}

/// A listen address (IP address and port), deserialized from a string in the configuration file.
#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(try_from = "String")]
pub(super) struct ListenAddress(pub SocketAddr);

impl TryFrom<String> for ListenAddress {
    type Error = String;

    fn try_from(text: String) -> Result<ListenAddress, String> {
        parse_listen_address(&text).map(ListenAddress)
    }
}

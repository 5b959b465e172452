//! Checks a host's name, port and published address before anything is changed.

use crate::setup::map_invalid_name_error;
use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_model::config::Address;
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_server::directory::default_address;
use strongroom_server::tcp::Families;
use strongroom_token::PendingJoin;

pub fn parse_advertised_address(text: &str) -> Result<Address, String> {
    let is_wildcard = |address: &Address| {
        address.to_string().parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified())
    };
    Address::from_typed(text).filter(|address| !is_wildcard(address)).ok_or_else(|| {
        "expected the name or IP address at which other machines reach this host, and a port, such as \
         hsm-a.example.com:9466 or 192.0.2.1:9466"
            .into()
    })
}

pub(super) fn build_port_error(listen: SocketAddr, error: &std::io::Error) -> Failure {
    let next = match error.kind() {
        ErrorKind::AddrInUse => "stop the program that uses this port, or choose another port with --listen.",
        ErrorKind::PermissionDenied => "choose a port above 1023 with --listen.",
        _ => {
            "choose an address of this machine with --listen. Behind NAT, pass the outer address as --advertise."
        }
    };
    failure!("The service cannot listen on {listen}: {error}; nothing was changed.").hint(next)
}

/// Returns the address that the host will publish. Warns if other machines probably cannot use it.
pub(super) fn check(name: &str, listen: SocketAddr, advertise: Option<&Address>) -> Result<Address, Failure> {
    PendingJoin::new(name).map_err(map_invalid_name_error)?;
    let option = format!("--advertise ADDRESS:{}", listen.port());
    let is_by_name = advertise.is_none() && listen.ip().is_unspecified();
    let is_localhost = name.split('.').next().is_some_and(|label| label.eq_ignore_ascii_case("localhost"));
    let address = advertise.cloned().or_else(|| default_address(listen, name));
    let address = address.filter(|_| !(is_by_name && is_localhost)).ok_or_else(|| {
        failure!("Other machines cannot reach this host by the name {name}; nothing was changed.")
            .hint(hint!("add {option}, with this host's IP address or DNS name.", option))
    })?;
    let resolved: Vec<_> = address.to_string().to_socket_addrs().into_iter().flatten().collect();
    let is_loopback = resolved.iter().all(|address| address.ip().is_loopback());
    if resolved.is_empty() || is_loopback && is_by_name {
        let found = if resolved.is_empty() { "does not resolve" } else { "is a loopback address" };
        queue_notice(format!(
            "Warning: other hosts and clients will connect to {address}, which {found} on this machine. If they cannot \
             resolve it, run this command again with {option}."
        ));
    } else if is_loopback {
        queue_notice(format!("Only hosts and clients on this machine can connect to {address}."));
    }
    Ok(address)
}

/// Fails if `published` resolves only to addresses in a family on which the host does not listen.
pub(super) fn check_family(
    published: &Address,
    listen: SocketAddr,
    is_dual_stack: bool,
) -> Result<(), Failure> {
    let (families, published) = (Families::of_listener(listen, is_dual_stack), published.to_string());
    let (own, other) = match families {
        Families::Both => return Ok(()),
        Families::Ipv4 => ("IPv4", "IPv6"),
        Families::Ipv6 => ("IPv6", "IPv4"),
    };
    // Many hosts resolve their own name to a loopback address, which says nothing about what other machines find.
    let is_literal = published.parse::<SocketAddr>().is_ok();
    let resolved = published.to_socket_addrs().into_iter().flatten().map(|address| address.ip());
    let resolved: Vec<_> =
        resolved.filter(|ip| is_literal || !ip.is_loopback()).map(Families::of_address).collect();
    if resolved.is_empty() || resolved.contains(&families) {
        return Ok(());
    }
    let everywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, listen.port()));
    let remedy = match Families::of_listener(everywhere, is_dual_stack) {
        Families::Both => format!("listen on {everywhere}, which has both families"),
        Families::Ipv6 => format!("listen on {everywhere} with `dual_stack = true` in [service]"),
        Families::Ipv4 => "enable IPv6 on this machine".to_owned(),
    };
    Err(failure!(
        "Other machines would connect to {published} with {other}, but {listen} accepts only {own}."
    )
    .hint(hint!("{remedy}, or publish an {own} address.", remedy, own)))
}

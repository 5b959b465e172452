//! The hosts' addresses and keys, as they appear in the lines for `strongroom client join`.

use crate::cluster::name_or_hostname;
use crate::{Failure, failure};
use std::net::{SocketAddr, ToSocketAddrs};
use strongroom_model::config::{Address, MAX_HOSTS, ServiceConfig};
use strongroom_protocol::enrolment::trust_line::TrustLine;
use strongroom_protocol::trust::TrustedHosts;
use strongroom_server::directory::default_address;
use strongroom_token::records::directory::PublishedAddress;
use strongroom_token::{Member, Token};

fn socket_address(address: &Address) -> Option<SocketAddr> {
    address.host()?.parse().ok()
}

fn is_loopback(address: &Address) -> bool {
    socket_address(address).is_some_and(|address| address.ip().is_loopback())
}

fn port(address: &Address) -> Option<&str> {
    Some(address.host()?.rsplit_once(':')?.1)
}

fn build_invalid_name_error(name: &str) -> Failure {
    failure!("{name} is not a valid host name.")
        .hint("set `advertise` in [service] on that host, or specify the hosts with --hosts.")
}

fn find_published<'a>(all: &'a [PublishedAddress], member: &Member) -> Option<&'a PublishedAddress> {
    all.iter().find(|address| address.signed.host == member.signing_key)
}

/// Returns this host's address according to the configuration, or else the one that its service has published.
fn own_address(
    service: &ServiceConfig,
    own: Option<&Member>,
    published: &[PublishedAddress],
) -> Result<Address, Failure> {
    let published = own.and_then(|own| find_published(published, own)?.signed.verified());
    let name = name_or_hostname(own.map(|own| own.name.clone()));
    let configured = service.advertise.clone().or_else(|| default_address(service.listen?, &name));
    configured.or(published).ok_or_else(|| match service.listen {
        Some(_) => build_invalid_name_error(&name),
        None => Failure::new("The service is not configured to listen for remote clients.").hint(
            "add listen = \"[::]:9466\" to [service] and restart the service, or specify the hosts with --hosts.",
        ),
    })
}

/// Chooses between another member's name with this host's port, and the address that the member has published. The name
/// is preferred where it can work, because it may lead through NAT, and later to a replacement.
fn choose_address(
    by_name: Option<Address>,
    published: Option<(Address, bool)>,
    own: &Address,
    resolves: impl FnOnce(&Address) -> bool,
) -> Option<Address> {
    match (by_name, published) {
        (_, Some((advertised, true))) => Some(advertised),
        // The member listens behind a proxy.
        (Some(by_name), Some((listen, _))) if is_loopback(&listen) && !is_loopback(own) => Some(by_name),
        (Some(by_name), Some((listen, _))) => {
            let is_usable = by_name == listen || port(&by_name) == port(&listen) && resolves(&by_name);
            Some(if is_usable { by_name } else { listen })
        }
        (by_name, published) => by_name.or(published.map(|(listen, _)| listen)),
    }
}

/// Returns the addresses for an invitation without `--hosts`: this host first, then the other members, sorted by name.
pub fn default_hosts(token: &Token, service: &ServiceConfig) -> Result<Vec<Address>, Failure> {
    let (own_id, published) = (token.member_id()?, token.published_addresses()?);
    let mut members = token.members()?;
    members.sort_by(|one, other| one.name.cmp(&other.name));
    let own = own_address(service, members.iter().find(|member| Some(member.id) == own_id), &published)?;
    let listen_port = service.listen.map(|listen| listen.port().to_string());
    let default_port = listen_port.as_deref().or(port(&own)).unwrap_or_default();
    let mut hosts = vec![own.clone()];
    for member in members.iter().filter(|member| Some(member.id) != own_id) {
        let published = find_published(&published, member);
        let published = published.and_then(|one| Some((one.signed.verified()?, one.is_configured)));
        let is_unique = members.iter().filter(|other| other.name == member.name).count() == 1;
        let resolves = |name: &Address| is_unique && name.to_string().to_socket_addrs().is_ok();
        let by_name = Address::tls(&format!("{}:{default_port}", member.name));
        let address = choose_address(by_name, published, &own, resolves);
        let address = address.ok_or_else(|| build_invalid_name_error(&member.name))?;
        if !hosts.contains(&address) {
            hosts.push(address);
        }
    }
    hosts.truncate(MAX_HOSTS);
    Ok(hosts)
}

/// Builds the public line that makes a client trust exactly the present hosts. It has the addresses that hosts have
/// published, and this host's from the configuration: after a restore, its service has not run yet.
pub fn build_trust_line(token: &Token, service: &ServiceConfig) -> Result<TrustLine, Failure> {
    let (list, own_id, published) = (token.member_list()?, token.member_id()?, token.published_addresses()?);
    let own = token.members()?.into_iter().find(|member| Some(member.id) == own_id);
    let own_key = own.as_ref().map(|own| own.signing_key);
    let mut addresses: Vec<Address> = Vec::new();
    if !token.was_removed_from_cluster()? {
        addresses.extend(own_address(service, own.as_ref(), &published).ok());
    }
    let others = published.iter().filter(|address| Some(address.signed.host) != own_key);
    for address in others.filter_map(|address| address.signed.verified()) {
        if !addresses.contains(&address) && addresses.len() < MAX_HOSTS {
            addresses.push(address);
        }
    }
    let mut keys = list.hosts;
    keys.sort_by_key(|key| Some(*key) != own_key);
    Ok(TrustLine { hosts: TrustedHosts { number: list.number, keys }, token: Some(list.token), addresses })
}

/// Formats the command that an operator runs on each client.
pub fn format_trust_command(line: &TrustLine) -> String {
    let line = line.to_string();
    // A shell would take the brackets of an IPv6 address for a pattern.
    let quote = if line.contains('[') { "'" } else { "" };
    format!("strongroom enroll --trust {quote}{line}{quote}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_kept_unless_it_cannot_work() {
        // The address by name, the published one, whether it is configured, whether the name resolves, and the result.
        for (by_name, published, is_configured, resolves, expected) in [
            ("b:1", "", false, false, "b:1"),
            ("b:1", "b:1", false, false, "b:1"),
            ("b:1", "192.0.2.2:1", false, true, "b:1"),
            ("b:1", "127.0.0.1:2", false, true, "b:1"),
            ("b:1", "192.0.2.2:1", false, false, "192.0.2.2:1"),
            ("b:1", "192.0.2.2:1", true, true, "192.0.2.2:1"),
            ("b:1", "b:2", false, true, "b:2"),
            ("b/c:1", "192.0.2.2:1", false, false, "192.0.2.2:1"),
            ("b/c:1", "", false, false, ""),
        ] {
            let (own, pair) =
                (Address::tls("a:1").unwrap(), Address::tls(published).map(|one| (one, is_configured)));
            let chosen = choose_address(Address::tls(by_name), pair, &own, |_| resolves);
            assert_eq!(chosen, Address::tls(expected), "{by_name} {published}");
        }
    }
}

//! Checks that the inviting host can reach a new host at the address that it is going to publish.
//!
//! The holder of a line chooses that address. The inviter therefore only opens TCP connections and reads from them: it
//! writes nothing, and reports nothing but whether the expected proof arrived. It resolves no name except the one that
//! the officer has chosen, because a DNS query would carry the holder's text to a name server.

use super::messages::{JoinRefusal, Proof};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use strongroom_model::config::Address;
use subtle::ConstantTimeEq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The time limit for resolving the name, and again for reading the proof.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
pub(super) const MAX_DIALED_ADDRESSES: usize = 8;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Where the inviter looks for a new host.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The invited name, and a port.
    Name(String, u16),
    Addresses(Vec<SocketAddr>),
}

impl Target {
    /// Chooses the target for the new host's `address`. For a name other than `invited`, it is the IP address that the
    /// request came `from`, and those that the new host has `resolved`. Returns `None` if the address is malformed.
    pub(super) fn choose(address: &str, invited: &str, from: IpAddr, resolved: &[IpAddr]) -> Option<Target> {
        Address::tls(address)?;
        if let Ok(numeric) = address.parse() {
            return Some(Target::Addresses(vec![numeric]));
        }
        let (host, port) = address.rsplit_once(':')?;
        let port = port.parse().ok()?;
        if host.eq_ignore_ascii_case(invited) {
            return Some(Target::Name(invited.to_owned(), port));
        }
        // Many hosts resolve their own name to a loopback address, which means another machine here.
        let others = resolved.iter().filter(|ip| **ip != from && (from.is_loopback() || !ip.is_loopback()));
        let all = std::iter::once(&from).chain(others).take(MAX_DIALED_ADDRESSES);
        Some(Target::Addresses(all.map(|ip| SocketAddr::new(*ip, port)).collect()))
    }

    /// Succeeds if the proof can be read at one of the target's addresses.
    pub(super) async fn dial(self, expected: Proof) -> Result<(), JoinRefusal> {
        let addresses = match self {
            Target::Addresses(addresses) => addresses,
            Target::Name(name, port) => match timeout(DIAL_TIMEOUT, lookup_host((name, port))).await {
                Ok(Ok(found)) => found.take(MAX_DIALED_ADDRESSES).collect(),
                _ => return Err(JoinRefusal::NameNotResolved),
            },
        };
        let mut attempts: JoinSet<_> =
            addresses.into_iter().map(|address| timeout(DIAL_TIMEOUT, read_proof(address))).collect();
        while let Some(attempt) = attempts.join_next().await {
            if matches!(attempt, Ok(Ok(Ok(proof))) if bool::from(proof.ct_eq(&expected))) {
                return Ok(());
            }
        }
        Err(JoinRefusal::Unreachable)
    }
}

async fn read_proof(address: SocketAddr) -> std::io::Result<Proof> {
    let mut proof = Proof::default();
    TcpStream::connect(address).await?.read_exact(&mut proof).await?;
    Ok(proof)
}

/// Sends the proof to whoever connects. It is of no use for anything but this check.
pub(super) async fn answer(listener: &TcpListener, proof: Proof) -> Infallible {
    loop {
        match listener.accept().await {
            // The proof fits into the socket's buffer, so this does not wait for the other end.
            Ok((mut stream, _)) => drop(stream.write_all(&proof).await),
            Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::Config;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn other_names_are_dialed_at_the_addresses_that_the_joiner_supplies() {
        let resolved = [ip("127.0.1.1"), ip("192.0.2.2"), ip("192.0.2.9")];
        let choose = |address| Target::choose(address, "hsm-b", ip("192.0.2.2"), &resolved);
        let addresses =
            |all: &[&str]| Some(Target::Addresses(all.iter().map(|a| a.parse().unwrap()).collect()));
        assert_eq!(choose("HSM-b:7"), Some(Target::Name("hsm-b".into(), 7)));
        assert_eq!(choose("hsm-b.example.com:7"), addresses(&["192.0.2.2:7", "192.0.2.9:7"]));
        assert_eq!(choose("[2001:db8::1]:7"), addresses(&["[2001:db8::1]:7"]));
        assert_eq!(choose("hsm-b"), None);
    }

    proptest! {
        #![proptest_config(Config { failure_persistence: None, ..Config::default() })]

        #[test]
        fn only_the_invited_name_is_resolved(
            address in "(hsm-b)?[a-z.:\\[\\]é]{0,4}:[0-9]{0,6}",
            resolved in prop::collection::vec(any::<IpAddr>(), 0..20),
        ) {
            match Target::choose(&address, "hsm-b", ip("192.0.2.2"), &resolved) {
                Some(Target::Name(name, _)) => prop_assert_eq!(name, "hsm-b"),
                Some(Target::Addresses(all)) => prop_assert!(all.len() <= MAX_DIALED_ADDRESSES),
                None => {}
            }
        }
    }
}

//! How a machine becomes a client of a token: an officer's command prints a line, and the machine turns it into an identity.
//!
//! The line has a code and the public key of the host that printed it. Only this host takes the code, so two hosts cannot both
//! accept it.

use crate::admin::{Connection, Unreached};
use crate::transport::dial::Dialer;
use crate::transport::identity::{self, Identity};
use crate::transport::tls::{Distrust, PublicKey};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::fmt;
use strongroom_model::config::{Address, MOST_HOSTS, RemoteSlot};

/// The secret of a line.
pub type Code = [u8; 16];

/// The name of the one request that a machine without a certificate may make. Its fields are `code` and `key`. The answer is the
/// certificate and the public keys of all hosts.
pub const ENROLL: &str = "enroll";

/// Written as `HOST:PORT,HOST:PORT/SLOT/SECRET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    pub hosts: Vec<Address>,
    pub slot: u64,
    pub code: Code,
    /// The key of the host that takes the code.
    pub host: PublicKey,
}

impl fmt::Display for Invitation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<String> = self.hosts.iter().map(Address::to_string).collect();
        let secret = BASE64_URL_SAFE_NO_PAD.encode([&self.code[..], &self.host].concat());
        write!(to, "{}/{}/{secret}", hosts.join(","), self.slot)
    }
}

impl Invitation {
    /// `None` for a line that is none, or was cut.
    pub fn parse(line: &str) -> Option<Invitation> {
        let [hosts, slot, secret] = line.split('/').collect::<Vec<_>>()[..] else { return None };
        let hosts: Vec<Address> = hosts.split(',').map(Address::tls).collect::<Option<_>>()?;
        let secret = BASE64_URL_SAFE_NO_PAD.decode(secret).ok()?;
        let (code, host) = secret.split_first_chunk()?;
        let slot = slot.parse::<i32>().ok()?.try_into().ok()?;
        (hosts.len() <= MOST_HOSTS).then_some(Invitation {
            hosts,
            slot,
            code: *code,
            host: host.try_into().ok()?,
        })
    }

    /// Makes a key, and gets its certificate. `Refused(PinIncorrect)` if the line was used or replaced, and
    /// `Refused(PinExpired)` if it is too old.
    pub fn accept(&self) -> Result<Identity, Unreached> {
        let (key, public) = identity::new_key()?;
        let dialer = self.dialer();
        let mut failure = Unreached::TurnedAway;
        for (place, address) in self.hosts.iter().enumerate() {
            match Connection::greet(&dialer, address, |_| Ok(())) {
                Ok(connection) => {
                    let answer = connection.ask(ENROLL, &[("code", &self.code), ("key", &public)]);
                    let (certificate, hosts) = answer.map_err(Unreached::Refused)?;
                    return Ok(Identity { key, certificate, hosts });
                }
                // The cluster's other hosts have other keys.
                Err(Unreached::NoService(error)) if place > 0 && Distrust::of(&error).is_some() => {}
                Err(why) => failure = why,
            }
        }
        Err(failure)
    }

    /// Checks that a Strongroom host answers at this address. It does not send the code.
    pub fn probe(&self, address: &Address) -> std::io::Result<()> {
        match Connection::greet(&self.dialer(), address, |_| Ok(())) {
            // The cluster's other hosts have other keys.
            Err(Unreached::NoService(error))
                if !matches!(Distrust::of(&error), Some(Distrust::UnknownHost)) =>
            {
                Err(error)
            }
            Ok(_) | Err(Unreached::NoService(_)) => Ok(()),
            Err(_) => Err(std::io::Error::other("it closed the connection")),
        }
    }

    fn dialer(&self) -> Dialer {
        let service = self.hosts.clone();
        Dialer::to_enroll(
            RemoteSlot { id: 0, service, account: None, identity: None, theirs: self.slot },
            self.host,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_whole_or_not_at_all() {
        let hosts = ["hsm-a:9466", "[::1]:7"].map(|host| Address::tls(host).unwrap()).to_vec();
        let invitation = Invitation { hosts, slot: 3, code: [0xff; 16], host: [0xfb; 32] };
        let line = invitation.to_string();
        assert_eq!(Invitation::parse(&line), Some(invitation));
        for length in 0..line.len() {
            assert_eq!(Invitation::parse(&line[..length]), None, "{length} characters");
        }
    }
}

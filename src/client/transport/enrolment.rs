//! Client enrolment. An officer's command prints a one-line invitation, which the new client machine exchanges for its
//! identity (key and certificate).
//!
//! The invitation contains a one-time code and the public key of the host that issued it. Only that host accepts the
//! code, so it cannot be redeemed at two hosts.

pub mod checksum;
pub mod line_parser;

use crate::admin::{ConnectError, Connection};
use crate::transport::dial::Dialer;
use crate::transport::identity::{self, ClientIdentity};
use crate::transport::tls::{PublicKey, TlsAuthError};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::fmt;
use strongroom_model::config::{Address, MAX_HOSTS, RemoteSlot};

/// The one-time secret of an invitation.
pub type EnrolmentCode = [u8; 16];

/// The name of the enrolment request, which is the only request that a client without a certificate may send. Its
/// fields are `code` (the one-time secret) and `key` (the client's public key). The response contains the client's
/// certificate, and the TLS public keys of all hosts.
pub const ENROLL_REQUEST_NAME: &str = "enroll";

/// An invitation to enrol. Its text form is `HOST:PORT,HOST:PORT/SLOT/SECRET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    pub hosts: Vec<Address>,
    pub slot: u64,
    pub code: EnrolmentCode,
    /// The TLS public key of the host that issued this invitation. Only that host accepts the invitation's code.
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
    /// Parses the text form. Returns `None` if it is malformed or truncated.
    pub fn parse(line: &str) -> Option<Invitation> {
        let [hosts, slot, secret] = line.split('/').collect::<Vec<_>>()[..] else { return None };
        let hosts: Vec<Address> = hosts.split(',').map(Address::tls).collect::<Option<_>>()?;
        let secret = BASE64_URL_SAFE_NO_PAD.decode(secret).ok()?;
        let (code, host) = secret.split_first_chunk()?;
        let slot = slot.parse::<i32>().ok()?.try_into().ok()?;
        (hosts.len() <= MAX_HOSTS).then_some(Invitation {
            hosts,
            slot,
            code: *code,
            host: host.try_into().ok()?,
        })
    }

    /// Redeems the invitation: generates the client's key pair, and obtains a certificate for it from the issuing host.
    /// Fails with `Refused(PinIncorrect)` if the invitation was already used or replaced, and with
    /// `Refused(PinExpired)` if it has expired.
    pub fn accept(&self) -> Result<ClientIdentity, ConnectError> {
        let (key, public) = identity::generate_key_pair()?;
        let dialer = self.dialer();
        let mut failure = ConnectError::ConnectionRejected;
        for (index, address) in self.hosts.iter().enumerate() {
            match Connection::handshake(&dialer, address, |_| Ok(())) {
                Ok(connection) => {
                    let response =
                        connection.request(ENROLL_REQUEST_NAME, &[("code", &self.code), ("key", &public)]);
                    let (certificate, hosts) = response.map_err(ConnectError::Refused)?;
                    return Ok(ClientIdentity { key, certificate, hosts });
                }
                // A TLS authentication error is expected here: only the issuing host's key is pinned, and the cluster's
                // other hosts have different keys.
                Err(ConnectError::NoService(error))
                    if index > 0 && TlsAuthError::from_io_error(&error).is_some() => {}
                Err(reason) => failure = reason,
            }
        }
        Err(failure)
    }

    /// Checks that a Strongroom host responds at this address, without sending the invitation's one-time code.
    pub fn probe(&self, address: &Address) -> std::io::Result<()> {
        match Connection::handshake(&self.dialer(), address, |_| Ok(())) {
            // An unknown TLS key still shows that a host responds. The invitation contains only the issuing host's key,
            // and the cluster's other hosts have different ones.
            Err(ConnectError::NoService(error))
                if !matches!(TlsAuthError::from_io_error(&error), Some(TlsAuthError::UnknownHost)) =>
            {
                Err(error)
            }
            Ok(_) | Err(ConnectError::NoService(_)) => Ok(()),
            Err(_) => Err(std::io::Error::other("the host closed the connection")),
        }
    }

    fn dialer(&self) -> Dialer {
        let service = self.hosts.clone();
        Dialer::for_enrolment(
            RemoteSlot {
                id: 0,
                service,
                account: None,
                identity: None,
                service_slot: self.slot,
                prefetch: None,
            },
            self.host,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_round_trips_and_truncation_is_rejected() {
        let hosts = ["hsm-a:9466", "[::1]:7"].map(|host| Address::tls(host).unwrap()).to_vec();
        let invitation = Invitation { hosts, slot: 3, code: [0xff; 16], host: [0xfb; 32] };
        let line = invitation.to_string();
        assert_eq!(Invitation::parse(&line), Some(invitation));
        for length in 0..line.len() {
            assert_eq!(Invitation::parse(&line[..length]), None, "{length} characters");
        }
    }
}

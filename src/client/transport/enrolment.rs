//! Client enrolment. An officer's command prints a one-line invitation, which the new client machine exchanges for its
//! identity (key and certificate).
//!
//! The invitation contains a one-time code and the public key of the host that issued it. Only that host accepts the
//! code, so it cannot be redeemed at two hosts.

pub mod checksum;
pub mod join_line;
pub mod line_parser;
pub mod trust_line;

use crate::admin::link::{self, Link};
use crate::admin::{ConnectError, Request, retry_while_hung};
use crate::transport::dial::{AddressChoice, Dialer};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health::HEALTH_CHECK_TIMEOUT;
use crate::transport::identity::{self, ClientIdentity};
use crate::transport::tls::{PublicKey, TlsAuthError};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::fmt;
use std::sync::Arc;
use strongroom_base::codec::{DecodeResult, Fields};
use strongroom_base::error::without_error_logging;
use strongroom_model::Id;
use strongroom_model::config::{Address, MAX_HOSTS, RemoteSlot};

/// The one-time secret of an invitation.
pub type EnrolmentCode = [u8; 16];

/// The name of the enrolment request, which a client sends without a certificate. Its fields are `code` (the one-time
/// secret) and `key` (the client's public key). The response contains the client's certificate, the TLS public keys of all
/// hosts, the number of their member list, their addresses, and the token's ID.
pub const ENROLL_REQUEST_NAME: &str = "enroll";

/// The name of the only other request that needs no certificate. The response is the token's ID.
pub const IDENTIFY_REQUEST_NAME: &str = "identify";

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
}

/// The host that has issued an invitation.
pub struct InvitingHost<'a>(pub &'a Invitation);

impl InvitingHost<'_> {
    /// Redeems the invitation: generates the client's key pair, and obtains a certificate for it from the issuing host.
    /// Fails with `Refused(PinIncorrect)` if the invitation was already used or replaced, and with
    /// `Refused(PinExpired)` if it has expired.
    pub fn accept(&self) -> Result<ClientIdentity, ConnectError> {
        let (key, public) = identity::generate_key_pair()?;
        let request = Request::new(ENROLL_REQUEST_NAME, &[("code", &self.0.code), ("key", &public)]);
        self.ask_issuer(&request, |response| {
            let (certificate, keys) = response.take("value")?;
            let mut identity = ClientIdentity::new(key.clone(), certificate, keys);
            // Hosts of older releases send none of these fields.
            identity.token = response.take("token")?;
            identity.hosts.number = response.take::<Option<u64>>("number")?.unwrap_or_default();
            identity.addresses = response.take::<Option<_>>("addresses")?.unwrap_or_default();
            Ok(identity)
        })
    }

    /// Asks the issuing host for its token's ID, without redeeming the invitation. Fails with a host of an older release.
    pub fn identify_token(&self) -> Result<Id, ConnectError> {
        without_error_logging(|| self.ask_issuer(&Request::new(IDENTIFY_REQUEST_NAME, &[]), link::take_value))
    }

    /// Returns whether the issuing host has a record of this client, even a revoked or expired one.
    pub fn knows_client(&self, identity: &ClientIdentity) -> bool {
        let dialer = Dialer::new(self.slot(), vec![self.0.host], Some(Arc::new(identity.clone())));
        self.0.hosts.iter().any(|address| match connect(&dialer, address) {
            Ok(_) => true,
            Err(cause) => {
                matches!(cause.tls_auth_error(), Some(TlsAuthError::Revoked | TlsAuthError::Expired))
            }
        })
    }

    /// Sends one request to the issuing host, at whichever address it responds.
    fn ask_issuer<T>(
        &self,
        request: &Request,
        take: impl Fn(&mut Fields<'_>) -> DecodeResult<T>,
    ) -> Result<T, ConnectError> {
        let mut link = retry_while_hung(|| self.connect_to_issuer())?;
        // The host may wait for its cluster's majority.
        link.set_time_limit(None)?;
        link.write(std::slice::from_ref(request))?;
        link.read_result(take).map_err(ConnectError::Refused)
    }

    fn connect_to_issuer(&self) -> Result<Link, ConnectError> {
        let dialer = self.dialer();
        let mut failure = ConnectError::ConnectionRejected;
        for (index, address) in self.0.hosts.iter().enumerate() {
            match connect(&dialer, address) {
                Ok(link) => return Ok(link),
                // The hung host may be the issuer.
                Err(_) if failure.is_hung() => {}
                // A TLS authentication error is expected here: only the issuing host's key is pinned, and the cluster's
                // other hosts have different keys.
                Err(cause) if index > 0 && cause.tls_auth_error().is_some() => {}
                Err(reason) => failure = reason,
            }
        }
        Err(failure)
    }

    /// Checks that a Strongroom host responds at this address, without sending the invitation's one-time code.
    pub fn probe(&self, address: &Address) -> std::io::Result<()> {
        match retry_while_hung(|| connect(&self.dialer(), address)) {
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
        Dialer::for_enrolment(self.slot(), self.0.host)
    }

    fn slot(&self) -> RemoteSlot {
        RemoteSlot {
            id: 0,
            service: self.0.hosts.clone(),
            account: None,
            identity: None,
            service_slot: self.0.slot,
            prefetch: None,
            removable: false,
            discovery: false,
        }
    }
}

fn connect(dialer: &Dialer, address: &Address) -> Result<Link, ConnectError> {
    let (target, timeouts) = (AddressChoice::Any(LookupUrgency::Urgent), link::connection_timeouts(address));
    let mut stream = dialer.dial_and_handshake(address, target, timeouts, |dialed| {
        link::greet(dialed.map_err(ConnectError::NoService)?, &[]).map_err(ConnectError::from)
    })?;
    stream.set_health_check_timeout(HEALTH_CHECK_TIMEOUT);
    Ok(Link::new(stream, address.clone(), |_| Ok(()))?)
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

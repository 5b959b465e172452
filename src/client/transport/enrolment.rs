//! Redeems an invitation at the host that issued it.

use crate::admin::link::{self, Link};
use crate::admin::{ConnectError, retry_while_hung};
use crate::transport::dial::{AddressChoice, Dialer};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::health::HEALTH_CHECK_TIMEOUT;
use crate::transport::identity::{self, ClientIdentity};
use crate::transport::tls::TlsAuthError;
use std::sync::Arc;
use strongroom_base::codec::{DecodeResult, Fields};
use strongroom_model::Id;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::admin::calls::CallRequest;
use strongroom_protocol::enrolment::{ENROLL_REQUEST_NAME, IDENTIFY_REQUEST_NAME, Invitation};

/// The host that has issued an invitation.
pub struct InvitingHost<'a>(pub &'a Invitation);

impl InvitingHost<'_> {
    /// Redeems the invitation: generates the client's key pair, and obtains a certificate for it from the issuing host.
    /// Fails with `Refused(PinIncorrect)` if the invitation was already used or replaced, and with
    /// `Refused(PinExpired)` if it has expired.
    pub fn accept(&self) -> Result<ClientIdentity, ConnectError> {
        let (key, public) = identity::generate_key_pair()?;
        let request = CallRequest::new(ENROLL_REQUEST_NAME, &[("code", &self.0.code), ("key", &public)]);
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
        self.ask_issuer(&CallRequest::new(IDENTIFY_REQUEST_NAME, &[]), link::take_value)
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
        request: &CallRequest,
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

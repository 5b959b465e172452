//! Opens connections to trusted hosts, and reuses those that a survey has left.

use super::HostSelector;
use crate::cluster::HostIndex;
use crate::transport::dial::{AddressChoice, ConnectionTimeouts, Dialer};
use crate::transport::dns_cache::{self, LookupUrgency};
use crate::transport::health::HealthMonitor;
use crate::transport::stream::Stream;
use crate::transport::tls::TlsAuthError;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::lock::locked;
use strongroom_model::config::Address;

/// How long the results of a survey stand in for connection attempts. A host waits ten seconds for the first byte.
const SURVEY_RESULT_LIFETIME: Duration = Duration::from_secs(2);

/// What the last survey has left for the connection attempts that follow it.
#[derive(Default)]
pub(super) struct SurveyResults {
    pub(super) ended: Option<Instant>,
    /// The hosts that the caller will use, each with its connection.
    pub(super) connections: Vec<(usize, Stream)>,
    /// The hosts that a TCP connection did not reach, so that the caller does not wait for them again.
    pub(super) unreachable: Vec<(usize, io::Error)>,
}

impl SurveyResults {
    fn take(&mut self, host: HostIndex) -> Option<io::Result<Stream>> {
        if self.ended.is_some_and(|ended| ended.elapsed() > SURVEY_RESULT_LIFETIME) {
            *self = SurveyResults::default();
        }
        let is_usable = |(kept, stream): &(usize, Stream)| *kept == host && !stream.has_lost_descriptor();
        if let Some(index) = self.connections.iter().position(is_usable) {
            return Some(Ok(self.connections.swap_remove(index).1));
        }
        let index = self.unreachable.iter().position(|(failed, _)| *failed == host)?;
        Some(Err(self.unreachable.swap_remove(index).1))
    }
}

impl Drop for SurveyResults {
    fn drop(&mut self) {
        for (_, stream) in self.connections.iter().filter(|(_, stream)| stream.has_lost_descriptor()) {
            // Leak a reference to the socket, so that we never close a descriptor that is no longer ours.
            std::mem::forget(Arc::clone(stream.socket()));
        }
    }
}

impl HostSelector {
    /// Connects to a trusted host at this address, and runs the protocol's `handshake`. If that fails, tries the name's
    /// other addresses. `handshake` must read the host's first bytes and pass on the error unchanged, because that is
    /// where a revocation shows. The caller records a failure, and calls `dial::finish_handshake` after a success.
    pub(crate) fn connect<T>(
        &self,
        host: HostIndex,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
        handshake: impl Fn(Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        if let address @ Address::Unix(_) = self.address(host) {
            let dialer = Dialer::new(self.slot.clone(), Vec::new(), None);
            return dialer.dial_and_handshake(&address, target, timeouts, |stream| handshake(stream?));
        }
        self.identity()?;
        self.run_first_survey();
        match self.connect_to_trusted_host(host, target, timeouts, &handshake) {
            Err(error)
                if TlsAuthError::from_io_error(&error) == Some(TlsAuthError::UnknownHost)
                    && self.survey_for_unknown_key(host) =>
            {
                self.connect_to_trusted_host(host, target, timeouts, &handshake)
            }
            result => result,
        }
    }

    fn connect_to_trusted_host<T>(
        &self,
        host: HostIndex,
        target: AddressChoice,
        timeouts: ConnectionTimeouts,
        handshake: &impl Fn(Stream) -> io::Result<T>,
    ) -> io::Result<T> {
        let (address, generation, dialer) = self.with_table(|table| -> io::Result<_> {
            if table.is_revoked {
                return Err(TlsAuthError::Revoked.into());
            }
            let entry = table.hosts.get(host).ok_or(io::ErrorKind::NotFound)?;
            let dialer = Dialer::new(self.slot.clone(), table.trusted.keys.clone(), table.identity.clone());
            Ok((entry.address.clone(), entry.generation, dialer))
        })?;
        let name = address.host().unwrap_or_default();
        let run_handshake = |mut stream: Stream| {
            stream.host_generation = generation;
            self.admit(host, &stream)?;
            handshake(stream).inspect_err(|error| {
                if TlsAuthError::from_io_error(error) == Some(TlsAuthError::Revoked) {
                    self.with_table(|table| table.is_revoked = true);
                }
            })
        };
        let left = matches!(target, AddressChoice::Any(_)).then(|| locked(&self.survey_results).take(host));
        match left.flatten() {
            Some(Ok(mut stream)) => {
                let peer = stream.peer().ok_or(io::ErrorKind::NotConnected)?;
                stream.monitor(HealthMonitor::for_host(name, peer, timeouts.health_check))?;
                stream.set_time_limit(Some(timeouts.handshake))?;
                match run_handshake(stream) {
                    Err(_) if dns_cache::cached_addresses(name).len() > 1 => {
                        dns_cache::demote_address(name, peer)
                    }
                    result => return result,
                }
            }
            // Try again only if the name has a new address.
            Some(Err(error)) if !dns_cache::refresh(name, urgency_of(target)) => return Err(error),
            _ => {}
        }
        dialer.dial_and_handshake(&address, target, timeouts, |stream| run_handshake(stream?))
    }

    /// Checks a new connection against what other threads have learned during its TLS handshake, and records its key.
    fn admit(&self, host: HostIndex, stream: &Stream) -> io::Result<()> {
        self.update(|table, now| match stream.host_key() {
            _ if table.is_revoked => Err(TlsAuthError::Revoked.into()),
            Some(key) if table.is_trusted(key) && table.hosts[host].generation == stream.host_generation => {
                // If the better address has failed, this one is the best that the name has.
                table.hosts[host].superseded_peer.take_if(|peer| Some(*peer) == stream.peer());
                table.record_key(host, *key, now);
                Ok(())
            }
            _ => Err(TlsAuthError::UnknownHost.into()),
        })
    }
}

fn urgency_of(target: AddressChoice) -> LookupUrgency {
    match target {
        AddressChoice::Any(urgency) => urgency,
        AddressChoice::Pinned(_) => LookupUrgency::Optional,
    }
}

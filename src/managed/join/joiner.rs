//! The new host's side of the join protocol.

use super::dial_back::{self, MAX_DIALED_ADDRESSES};
use super::messages::{
    self, JoinMessage, JoinRefusal, JoinReply, JoinStep, MAX_RESPONSE_BYTES, Proof, Proofs,
};
use crate::etcd::EtcdVersion;
use crate::peer::tls;
use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::time::{Duration, Instant};
use strongroom_base::format::{from_hex, hex};
use strongroom_model::config::Address;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_server::host_connections::HostProtocol;
use strongroom_server::listeners::build_runtime;
use strongroom_token::JoinRequest;
use strongroom_token::cluster::invitations::InvitationRefusal;
use strongroom_token::replica::feature_levels::FEATURE_LEVEL;
use subtle::ConstantTimeEq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than all time limits of the inviter together.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a check is repeated while etcd has no quorum, which covers an election.
const CHECK_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a join is repeated while its outcome is unknown.
const JOIN_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A host that wants to join.
pub struct Joiner<'a> {
    pub line: &'a JoinLine,
    pub request: &'a JoinRequest,
    /// The address that this host is going to publish.
    pub address: &'a Address,
    /// The port on which its service is going to listen.
    pub listener: &'a TcpListener,
    pub etcd_version: EtcdVersion,
}

/// What the inviter returns to a new member.
pub struct Acceptance {
    /// The prefix of the cluster's keys in etcd.
    pub prefix: String,
    /// The input of [`strongroom_token::PendingJoin::decrypt_approval`].
    pub approval: Vec<u8>,
}

#[derive(Debug)]
pub enum JoinError {
    Connection(io::Error),
    Refused(JoinRefusal),
}

impl JoinError {
    /// Returns whether the host is certainly not a member, not even by an earlier request whose response was lost.
    pub fn rules_out_membership(&self) -> bool {
        let JoinError::Refused(JoinRefusal::Invitation(refusal)) = self else { return false };
        !matches!(refusal, InvitationRefusal::Unknown | InvitationRefusal::InviterRemoved)
    }
}

impl From<io::Error> for JoinError {
    fn from(error: io::Error) -> JoinError {
        JoinError::Connection(error)
    }
}

impl Joiner<'_> {
    /// Asks the inviter whether this host could join. Nothing changes on either host.
    pub fn check(&self) -> Result<(), JoinError> {
        let is_transient = |error: &JoinError| matches!(error, JoinError::Refused(JoinRefusal::NoQuorum(_)));
        self.ask(JoinStep::Check, CHECK_RETRY_TIMEOUT, is_transient).map(drop)
    }

    /// Makes this host a member. It may be one even after an error, so the caller must be able to repeat the request.
    pub fn join(&self) -> Result<Acceptance, JoinError> {
        self.ask(JoinStep::Join, JOIN_RETRY_TIMEOUT, |error| {
            matches!(error, JoinError::Connection(_) | JoinError::Refused(JoinRefusal::NoQuorum(_)))
        })
    }

    fn ask(
        &self,
        step: JoinStep,
        retry_timeout: Duration,
        is_transient: fn(&JoinError) -> bool,
    ) -> Result<Acceptance, JoinError> {
        let address = self.address.to_string();
        let resolved = address.to_socket_addrs().into_iter().flatten().map(|address| address.ip());
        let request = JoinMessage {
            step,
            member: hex(&self.request.encode()),
            resolved: resolved.take(MAX_DIALED_ADDRESSES).collect(),
            address,
            etcd_version: self.etcd_version.to_string(),
            feature_level: FEATURE_LEVEL,
        };
        let deadline = Instant::now() + retry_timeout;
        build_runtime()?.block_on(async {
            self.listener.set_nonblocking(true)?;
            let listener = tokio::net::TcpListener::from_std(self.listener.try_clone()?)?;
            loop {
                match self.exchange(&request, &listener).await {
                    Err(error) if is_transient(&error) && Instant::now() < deadline => {
                        sleep(RETRY_DELAY).await
                    }
                    outcome => return outcome,
                }
            }
        })
    }

    async fn exchange(
        &self,
        request: &JoinMessage,
        listener: &tokio::net::TcpListener,
    ) -> Result<Acceptance, JoinError> {
        let (mut stream, proofs) =
            timeout(CONNECT_TIMEOUT, self.authenticate()).await.map_err(io::Error::from)??;
        let response = timeout(RESPONSE_TIMEOUT, async {
            messages::write_message(&mut stream, request).await?;
            messages::read_message(&mut stream, MAX_RESPONSE_BYTES).await
        });
        let response = tokio::select! {
            response = response => response.map_err(io::Error::from)??,
            never = dial_back::answer(listener, proofs.dial_back) => match never {},
        };
        match response {
            JoinReply::Accepted { prefix, approval } => {
                let approval = from_hex(&approval).ok_or(io::Error::from(io::ErrorKind::InvalidData))?;
                Ok(Acceptance { prefix, approval })
            }
            JoinReply::Refused(refusal) => Err(JoinError::Refused(refusal)),
        }
    }

    /// Connects to the inviter, and exchanges the proofs. Nothing else is sent to, or read from, a host without one.
    async fn authenticate(&self) -> Result<(tls::ClientStream, Proofs), JoinError> {
        let (inviter, name) = (self.line.inviter.to_string(), messages::server_name(&self.line.id()));
        let mut stream = tls::connect_anonymous(&inviter, &name, HostProtocol::Join).await?;
        let proofs = Proofs::of_connection(stream.get_ref().1, &self.line.proof_key())?;
        stream.write_all(&proofs.joiner).await?;
        stream.flush().await?;
        let mut presented = Proof::default();
        stream.read_exact(&mut presented).await?;
        match presented.ct_eq(&proofs.inviter).into() {
            true => Ok((stream, proofs)),
            false => Err(JoinError::Refused(JoinRefusal::Invitation(InvitationRefusal::Unknown))),
        }
    }
}

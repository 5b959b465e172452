//! The service's side of the join protocol.

use super::dial_back::Target;
use super::messages::{
    self, JoinMessage, JoinRefusal, JoinReply, JoinStep, MAX_REQUEST_BYTES, Proof, Proofs,
};
use crate::control::ControlClient;
use crate::etcd::{self, EtcdVersion};
use crate::peer::tls::{self, ServerStream};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use strongroom_base::error::Error;
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::Secret;
use strongroom_protocol::enrolment::join_line::InvitationId;
use strongroom_replication::ReplicationError;
use strongroom_replication::join::change_members;
use strongroom_server::host_connections::{HANDSHAKE_TIMEOUT, HostConnection, HostProtocol};
use strongroom_token::audit::AuditProcess;
use strongroom_token::{JoinRequest, Token};
use subtle::ConstantTimeEq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

/// How long a request waits for etcd.
const ETCD_TIMEOUT: Duration = Duration::from_secs(8);

/// Limits the requests that are processed at once. Further ones wait as unauthenticated connections.
static ACTIVE_REQUESTS: Semaphore = Semaphore::const_new(8);

/// A request from a host that has proved that it has an invitation.
struct Applicant {
    token: &'static Token,
    invitation: InvitationId,
    from: IpAddr,
    request: JoinMessage,
    dial_back_proof: Proof,
}

/// Serves one connection from a joining host, for whichever of these tokens has its invitation.
pub async fn accept(tokens: Vec<&'static Token>, connection: HostConnection) {
    let HostConnection { server_name, from, pending, hello, .. } = connection;
    let invitation = server_name.as_deref().and_then(messages::parse_server_name);
    let opening = async {
        let issued = invitation.and_then(|id| find_invitation(&tokens, id));
        let token = issued.as_ref().map(|(token, ..)| token).or(tokens.first());
        let token = token.ok_or_else(|| io::Error::other("this service has no managed cluster"))?;
        let mut stream = tls::accept_anonymous(token, hello, HostProtocol::Join).await?;
        let applicant = authenticate(&mut stream, issued, from).await?;
        io::Result::Ok((stream, applicant, ACTIVE_REQUESTS.acquire().await))
    };
    let (mut stream, applicant, _permit) = match pending.within(HANDSHAKE_TIMEOUT, opening).await {
        Some(Ok(opened)) => opened,
        Some(Err(error)) => return log::warn!("a request to join from {from} was refused: {error}"),
        None => return,
    };
    drop(pending);
    let response = applicant.process().await.unwrap_or_else(|refusal| {
        log::warn!("a request to join from {from} was refused: {refusal:?}");
        JoinReply::Refused(refusal)
    });
    // If the response is lost, the host asks again.
    let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, messages::write_message(&mut stream, &response)).await;
}

fn find_invitation(
    tokens: &[&'static Token],
    id: InvitationId,
) -> Option<(&'static Token, InvitationId, Secret)> {
    tokens
        .iter()
        .find_map(|token| Some((*token, id, token.invitation_proof_key(&id).inspect_err(Error::log).ok()??)))
}

/// Exchanges the proofs, and reads the request. A host with a wrong proof gets zeros instead of this host's proof.
async fn authenticate(
    stream: &mut ServerStream,
    issued: Option<(&'static Token, InvitationId, Secret)>,
    from: IpAddr,
) -> io::Result<Applicant> {
    let mut presented = Proof::default();
    stream.read_exact(&mut presented).await?;
    let proofs =
        issued.as_ref().map(|(.., key)| Proofs::of_connection(stream.get_ref().1, key)).transpose()?;
    let proofs = proofs.filter(|proofs| proofs.joiner.ct_eq(&presented).into());
    stream.write_all(&proofs.as_ref().map(|proofs| proofs.inviter).unwrap_or_default()).await?;
    stream.flush().await?;
    let (Some(proofs), Some((token, invitation, _))) = (proofs, issued) else {
        return Err(io::Error::other("it has no invitation from this host"));
    };
    let request = messages::read_message(stream, MAX_REQUEST_BYTES).await?;
    Ok(Applicant { token, invitation, from, request, dial_back_proof: proofs.dial_back })
}

impl Applicant {
    /// Makes all checks for either step, because nothing shows that a host has asked for a check before it joins.
    async fn process(self) -> Result<JoinReply, JoinRefusal> {
        let Applicant { token, invitation, from, request, dial_back_proof } = self;
        let malformed = || JoinRefusal::Failed("the request is malformed".into());
        let joining =
            from_hex(&request.member).as_deref().and_then(JoinRequest::decode).ok_or_else(malformed)?;
        let version = EtcdVersion::parse(&request.etcd_version).ok_or_else(malformed)?;
        let checked = joining.clone();
        let machine = move || AuditProcess { pid: 0, program: from.to_string(), account: None, client: None };
        run_blocking(move || {
            AuditProcess::on_behalf_of(machine(), || token.check_invitation(&invitation, &checked))?
                .map_err(JoinRefusal::Invitation)?;
            if request.feature_level < token.level_required_to_join()? {
                let reason = "the token uses two-person control: update Strongroom on the new host";
                return Err(JoinRefusal::Failed(reason.into()));
            }
            check_etcd_version(token, version)
        })
        .await?;
        // The check above has shown that this is the invited name.
        let target = Target::choose(&request.address, &joining.member.name, from, &request.resolved);
        target.ok_or_else(malformed)?.dial(dial_back_proof).await?;
        run_blocking(move || {
            AuditProcess::on_behalf_of(machine(), || admit(token, &invitation, &joining, request.step))
        })
        .await
    }
}

/// Runs `work` on a thread of its own. The stack of a listener's blocking thread is too small for the etcd client.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, JoinRefusal> + Send + 'static,
) -> Result<T, JoinRefusal> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("join".into()).spawn(move || drop(sender.send(work())));
    thread.map_err(|error| JoinRefusal::Failed(error.to_string()))?;
    result.await.map_err(|error| JoinRefusal::Failed(error.to_string()))?
}

fn check_etcd_version(token: &Token, version: EtcdVersion) -> Result<(), JoinRefusal> {
    let view = ControlClient::of_token(token.path()).view();
    let view = view.map_err(|error| JoinRefusal::NoQuorum(error.to_string()))?;
    let cluster = etcd::cluster_version(view.hosts().filter_map(|host| host.current_report()))
        .ok_or_else(|| JoinRefusal::NoQuorum("no host runs etcd".into()))?;
    version.check_can_join(cluster).map_err(|_| JoinRefusal::EtcdVersion(cluster.to_string()))
}

/// Reads the current members from etcd and checks the invitation against them. For [`JoinStep::Join`], adds the member.
fn admit(
    token: &Token,
    invitation: &InvitationId,
    joining: &JoinRequest,
    step: JoinStep,
) -> Result<JoinReply, JoinRefusal> {
    let config = token.config().cluster.as_ref().ok_or(Error::ActionProhibited)?;
    let approval = change_members(token, config, ETCD_TIMEOUT, || match step {
        JoinStep::Check => Ok(token.check_invitation(invitation, joining)?.map(|()| Vec::new())),
        JoinStep::Join => token.redeem_invitation(invitation, joining),
    });
    let approval = approval.inspect_err(ReplicationError::log).map_err(|error| match error {
        ReplicationError::Etcd(error) => JoinRefusal::NoQuorum(error.to_string()),
        other => JoinRefusal::Failed(other.to_string()),
    })?;
    let approval = approval.map_err(JoinRefusal::Invitation)?;
    if step == JoinStep::Join {
        log::info!("{} has joined the cluster with an invitation", joining.member.name);
    }
    Ok(JoinReply::Accepted { prefix: config.prefix.clone(), approval: hex(&approval) })
}

impl From<Error> for JoinRefusal {
    fn from(error: Error) -> JoinRefusal {
        error.log();
        JoinRefusal::Failed(error.meaning().to_string())
    }
}

//! The messages of the join protocol. Their field names never change, and unknown fields are ignored.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::Secret;
use strongroom_crypto::hash::Hmac;
use strongroom_protocol::enrolment::join_line::InvitationId;
use strongroom_server::frame;
use strongroom_token::cluster::invitations::InvitationRefusal;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::ConnectionCommon;

pub(super) const MAX_REQUEST_BYTES: usize = 2 << 10;
/// A response has the records of all members, and every signature of every member list.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 << 20;

const EXPORTER_LABEL: &[u8] = b"EXPORTER-strongroom-join";
const SERVER_NAME_PREFIX: &str = "invitation-";

pub(super) fn server_name(invitation: &InvitationId) -> String {
    format!("{SERVER_NAME_PREFIX}{}", hex(invitation))
}

pub(super) fn parse_server_name(name: &str) -> Option<InvitationId> {
    from_hex(name.strip_prefix(SERVER_NAME_PREFIX)?)?.try_into().ok()
}

pub(super) type Proof = [u8; 32];

/// The values with which the hosts prove that they know the invitation. They are valid for one TLS connection, so a
/// man in the middle cannot relay them.
pub(super) struct Proofs {
    pub joiner: Proof,
    pub inviter: Proof,
    pub dial_back: Proof,
}

impl Proofs {
    pub(super) fn of_connection<Side>(tls: &ConnectionCommon<Side>, key: &Secret) -> io::Result<Proofs> {
        let exported = tls.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?;
        let prove = |role: &[u8]| Hmac::sha256(key, &[role, &exported]);
        Ok(Proofs { joiner: prove(b"joiner"), inviter: prove(b"inviter"), dial_back: prove(b"dial back") })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum JoinStep {
    /// Checks everything that `Join` checks, and changes nothing.
    Check,
    Join,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JoinMessage {
    pub step: JoinStep,
    /// The encoded [`strongroom_token::JoinRequest`], in hex.
    pub member: String,
    /// The address that the new host is going to publish, as `HOST:PORT`.
    pub address: String,
    /// The IP addresses to which the new host resolves it.
    pub resolved: Vec<IpAddr>,
    pub etcd_version: String,
    #[serde(default)]
    pub feature_level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum JoinReply {
    Accepted {
        /// The prefix of the cluster's keys in etcd.
        prefix: String,
        /// The token's secrets, encrypted for the new host, in hex. It is empty for [`JoinStep::Check`].
        approval: String,
    },
    Refused(JoinRefusal),
}

/// Why the inviting host does not admit a new one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinRefusal {
    Invitation(InvitationRefusal),
    /// The new host's etcd cannot join a cluster of this version.
    EtcdVersion(String),
    /// The inviter cannot resolve the new host's name.
    NameNotResolved,
    /// The new host did not respond at its address.
    Unreachable,
    /// etcd is unavailable for this reason. The new host may have been added all the same.
    NoQuorum(String),
    /// Any other failure, with its reason.
    Failed(String),
}

pub(super) async fn write_message(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    frame::write(stream, &serde_json::to_vec(message)?).await
}

pub(super) async fn read_message<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max_length: usize,
) -> io::Result<T> {
    serde_json::from_slice(&frame::read(stream, max_length).await?).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidData, "the other host sent a message of an unknown format")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn messages_keep_their_wire_format() {
        let request = json!({
            "step": "check", "member": "01", "address": "b:1", "resolved": ["::1"], "etcd_version": "3.5.16", "later": 1,
        });
        assert_eq!(serde_json::from_value::<JoinMessage>(request).unwrap().step, JoinStep::Check);
        let accepted = JoinReply::Accepted { prefix: "p/".into(), approval: "00".into() };
        let used = JoinReply::Refused(JoinRefusal::Invitation(InvitationRefusal::Used));
        assert_eq!(
            json!([accepted, used, JoinReply::Refused(JoinRefusal::Unreachable)]),
            json!([
                { "accepted": { "prefix": "p/", "approval": "00" } },
                { "refused": { "invitation": "used" } },
                { "refused": "unreachable" },
            ])
        );
    }

    #[test]
    fn server_name_round_trips() {
        assert_eq!(parse_server_name(&server_name(&[7; 16])), Some([7; 16]));
        assert_eq!(parse_server_name("invitation-0707"), None);
    }
}

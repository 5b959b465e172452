//! The entry points of the fuzz target for the join protocol. A panic is a finding. Nothing here opens a connection.
#![allow(clippy::unwrap_used)]

use super::dial_back::{MAX_DIALED_ADDRESSES, Target};
use super::messages::{JoinMessage, JoinRefusal, JoinReply, JoinStep, parse_server_name, server_name};
use crate::etcd::EtcdVersion;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr};
use strongroom_base::format::{from_hex, hex};
use strongroom_token::JoinRequest;
use strongroom_token::cluster::invitations::InvitationRefusal;

const INVITED_NAME: &str = "hsm-b";
const SENDER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Decodes a message as a request, a response and a server name. What is accepted must survive a round trip.
pub fn check_message(message: &[u8]) {
    round_trip::<JoinMessage>(message).inspect(check_request);
    round_trip::<JoinReply>(message);
    if let Some(invitation) = str::from_utf8(message).ok().and_then(parse_server_name) {
        assert!(server_name(&invitation).as_bytes().eq_ignore_ascii_case(message));
    }
}

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(message: &[u8]) -> Option<T> {
    let value = serde_json::from_slice(message).ok()?;
    assert_eq!(serde_json::from_slice::<T>(&serde_json::to_vec(&value).unwrap()).unwrap(), value);
    Some(value)
}

/// Parses the fields as the inviter does.
fn check_request(request: &JoinMessage) {
    if let Some(joining) = from_hex(&request.member).as_deref().and_then(JoinRequest::decode) {
        assert!(hex(&joining.encode()).eq_ignore_ascii_case(&request.member));
    }
    if let Some(version) = EtcdVersion::parse(&request.etcd_version) {
        assert_eq!(EtcdVersion::parse(&version.to_string()), Some(version));
        assert!(version.check_can_join(version).is_ok());
    }
    match Target::choose(&request.address, INVITED_NAME, SENDER, &request.resolved) {
        Some(Target::Name(name, _)) => assert_eq!(name, INVITED_NAME, "another name would be resolved"),
        Some(Target::Addresses(all)) => assert!(all.len() <= MAX_DIALED_ADDRESSES),
        None => {}
    }
}

/// Returns a server name, and requests and responses of each kind.
pub fn sample_messages(joining: &JoinRequest) -> Vec<Vec<u8>> {
    let request = |(step, address): (JoinStep, &str)| JoinMessage {
        step,
        member: hex(&joining.encode()),
        address: address.into(),
        resolved: vec![SENDER, "2001:db8::1".parse().unwrap()],
        etcd_version: "3.5.16-rc.1".into(),
        feature_level: 2,
    };
    let requests = [
        (JoinStep::Check, "hsm-b:9466"),
        (JoinStep::Join, "hsm-b.example:7"),
        (JoinStep::Join, "[2001:db8::1]:7"),
    ];
    let responses = [
        JoinReply::Accepted { prefix: "strongroom/".into(), approval: "00ff".into() },
        JoinReply::Refused(JoinRefusal::Invitation(InvitationRefusal::Used)),
        JoinReply::Refused(JoinRefusal::NoQuorum("a reason".into())),
        JoinReply::Refused(JoinRefusal::Unreachable),
    ];
    let mut messages = vec![server_name(&[7; 16]).into_bytes()];
    messages.extend(requests.map(|one| serde_json::to_vec(&request(one)).unwrap()));
    messages.extend(responses.map(|one| serde_json::to_vec(&one).unwrap()));
    messages
}

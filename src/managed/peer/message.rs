//! The messages of the peer protocol (docs/specification/peer-protocol.md). Decoding checks their form and limits, and verifies
//! nothing. Fields that a later release has added are ignored.

use crate::report::{Generation, HostReport};
use std::io::{self, ErrorKind};
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::text::log_message;
use strongroom_model::Id;
use strongroom_protocol::directory::{MAX_MEMBERS, MemberAddress, SignedMemberList};
use strongroom_server::frame;
use tokio::io::{AsyncRead, AsyncWrite};

/// The maximum length of a message, in bytes.
pub(super) const MAX_MESSAGE_LENGTH: usize = 32 << 10;
/// The maximum number of addresses, and of removal notices, in one update.
pub(super) const MAX_UPDATE_ENTRIES: usize = 24;
/// The maximum number of array items and map fields in a message.
const MAX_MESSAGE_ITEMS: usize = 4096;

/// What the dialling host sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerRequest {
    /// Is answered by an [`Update`].
    Exchange(Box<Update>),
    /// Is answered by a [`TunnelResponse`], after which the connection carries etcd's bytes.
    Tunnel(EtcdSocket, Generation),
    /// Makes the receiver refuse changes for a while, and is answered by the digest of its earlier ones.
    Drain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EtcdSocket {
    Peer,
    Client,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TunnelResponse {
    /// Why the tunnel was refused.
    pub error: Option<String>,
}

/// What one host's records say about the key of another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PeerStanding {
    #[default]
    Unknown,
    Member,
    Removed,
}

/// What two hosts tell each other. The receiver's standing decides which fields the sender fills in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Update {
    /// The receiver's standing with the sender.
    pub standing: PeerStanding,
    /// The number of the newest member list that the sender has accepted.
    pub list_number: u64,
    pub report: Option<HostReport>,
    /// The sender's members. The receiver answers with a removal notice for each one that it knows to be removed.
    pub members: Vec<Id>,
    pub addresses: Vec<MemberAddress>,
    /// Removed members, each with its signed tombstone.
    pub removals: Vec<(Id, Vec<u8>)>,
    pub introduction: Option<Introduction>,
    /// From a removed host: its signature of the list of the remaining members.
    pub leaving: Option<SignedMemberList>,
    /// To a removed host: whether the sender has stored that signature.
    pub has_leaving_signature: bool,
    /// A random number that identifies the sender's process.
    pub run: Option<u64>,
    /// The sender's counter for the receiver, and the greatest value that it has seen of the receiver's.
    pub counters: Option<(u64, u64)>,
    /// Whether another process with the receiver's key was connected to the sender first.
    pub is_copy: bool,
}

/// The proof that the sender is a member, for a host that does not know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Introduction {
    /// The member lists that follow the receiver's.
    pub lists: Vec<SignedMemberList>,
    /// The sender's member record.
    pub record: Vec<u8>,
}

pub(super) fn encode(message: &impl Field) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    message.write(&mut writer);
    writer.finish()
}

pub(super) fn decode<T: Field>(message: &[u8]) -> DecodeResult<T> {
    T::read(&mut Reader::new(message, &DecodeLimits::new(MAX_MESSAGE_ITEMS, |_| Ok(()))))
}

pub(super) async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Field) -> io::Result<()> {
    frame::write(stream, &encode(message)).await
}

pub(super) async fn receive<T: Field>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let malformed = |_| io::Error::new(ErrorKind::InvalidData, "the other host sent a malformed message");
    decode(&frame::read(stream, MAX_MESSAGE_LENGTH).await?).map_err(malformed)
}

impl Field for PeerRequest {
    fn write(&self, to: &mut Writer) {
        match self {
            PeerRequest::Exchange(update) => to.fields(&[("update", &**update)]),
            PeerRequest::Drain => to.fields(&[("drain", &true)]),
            PeerRequest::Tunnel(socket, Generation { number, nonce }) => {
                let socket = if *socket == EtcdSocket::Peer { "peer" } else { "client" };
                to.fields(&[("tunnel", &socket.to_owned()), ("generation", &(*number, *nonce))]);
            }
        }
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let socket = match fields.take::<Option<String>>("tunnel")?.as_deref() {
            None if fields.take::<Option<bool>>("drain")? == Some(true) => return Ok(PeerRequest::Drain),
            None => return Ok(PeerRequest::Exchange(Box::new(fields.take("update")?))),
            Some("peer") => EtcdSocket::Peer,
            Some("client") => EtcdSocket::Client,
            Some(_) => return Err(DecodeError::Malformed),
        };
        let (number, nonce) = fields.take("generation")?;
        Ok(PeerRequest::Tunnel(socket, Generation { number, nonce }))
    }
}

impl Field for TunnelResponse {
    fn write(&self, to: &mut Writer) {
        to.fields(&[("error", &self.error)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let error: Option<String> = Fields::read(from)?.take("error")?;
        Ok(TunnelResponse { error: error.as_deref().map(log_message) })
    }
}

impl Field for PeerStanding {
    fn write(&self, to: &mut Writer) {
        to.text(match self {
            PeerStanding::Unknown => "unknown",
            PeerStanding::Member => "member",
            PeerStanding::Removed => "removed",
        });
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(match from.text()? {
            "member" => PeerStanding::Member,
            "removed" => PeerStanding::Removed,
            _ => PeerStanding::Unknown,
        })
    }
}

impl Field for Update {
    fn write(&self, to: &mut Writer) {
        let report = self.report.clone().and_then(|report| serde_json::to_string(&sanitize(report)).ok());
        to.fields(&[
            ("standing", &self.standing),
            ("number", &self.list_number),
            ("report", &report),
            ("members", &self.members),
            ("addresses", &self.addresses),
            ("removals", &self.removals),
            ("introduction", &self.introduction),
            ("leaving", &self.leaving),
            ("stored", &self.has_leaving_signature),
            ("run", &self.run),
            ("counters", &self.counters),
            ("copy", &self.is_copy),
        ]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let report = fields.take::<Option<String>>("report")?.map(|json| serde_json::from_str(&json));
        let update = Update {
            standing: fields.take("standing")?,
            list_number: fields.take("number")?,
            report: report.transpose().map_err(|_| DecodeError::Malformed)?.map(sanitize),
            members: fields.take("members")?,
            addresses: fields.take("addresses")?,
            removals: fields.take("removals")?,
            introduction: fields.take("introduction")?,
            leaving: fields.take("leaving")?,
            has_leaving_signature: fields.take("stored")?,
            run: fields.take("run")?,
            counters: fields.take("counters")?,
            is_copy: fields.take::<Option<bool>>("copy")?.unwrap_or(false),
        };
        let is_bounded = update.members.len() <= MAX_MEMBERS
            && update.addresses.len().max(update.removals.len()) <= MAX_UPDATE_ENTRIES;
        is_bounded.then_some(update).ok_or(DecodeError::Malformed)
    }
}

strongroom_base::records! { Introduction { lists as "lists", record as "record" } }

/// Makes the texts of a report short, and safe to print.
fn sanitize(report: HostReport) -> HostReport {
    let (etcd_version, problem) =
        (log_message(&report.etcd_version), report.problem.as_deref().map(log_message));
    HostReport { etcd_version, problem, ..report }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use strongroom_protocol::directory::MemberList;

    fn build_update(entries: usize) -> Update {
        let list = MemberList { number: 3, token: Id([1; 16]), hosts: vec![[2; 32]] };
        let list = SignedMemberList { list, signatures: vec![([2; 32], [3; 64])] };
        let address =
            MemberAddress { host: [2; 32], version: 7, address: "a".repeat(259), signature: [4; 64] };
        Update {
            standing: PeerStanding::Member,
            list_number: 3,
            report: Some(HostReport { problem: Some("none".into()), ..HostReport::default() }),
            members: vec![Id([5; 16]); MAX_MEMBERS],
            addresses: vec![address; entries],
            removals: vec![(Id([6; 16]), vec![7; 300]); entries],
            introduction: Some(Introduction { lists: vec![list.clone()], record: vec![8; 300] }),
            leaving: Some(list),
            has_leaving_signature: true,
            run: Some(u64::MAX),
            counters: Some((9, 10)),
            is_copy: true,
        }
    }

    #[test]
    fn largest_update_fits_and_a_larger_one_is_rejected() {
        let largest = build_update(MAX_UPDATE_ENTRIES);
        assert!(encode(&largest).len() < MAX_MESSAGE_LENGTH);
        assert_eq!(decode(&encode(&largest)), Ok(largest));
        assert!(decode::<Update>(&encode(&build_update(MAX_UPDATE_ENTRIES + 1))).is_err());
    }

    #[test]
    fn control_characters_in_a_report_are_escaped() {
        let mut writer = Writer::with_prefix(Vec::new());
        let (report, none) = (r#"{"problem": "a\u001b\nb"}"#.to_owned(), Vec::<Id>::new());
        writer.fields(&[
            ("standing", &PeerStanding::Member),
            ("number", &1_u64),
            ("report", &report),
            ("members", &none),
            ("addresses", &none),
            ("removals", &none),
            ("stored", &false),
            ("of a later release", &true),
        ]);
        let problem = decode::<Update>(&writer.finish()).unwrap().report.unwrap().problem.unwrap();
        assert!(problem.starts_with('a') && !problem.contains(char::is_control), "{problem:?}");
    }

    proptest! {
        #[test]
        fn damaged_requests_do_not_panic(at in any::<usize>(), byte in any::<u8>(), number in any::<u32>()) {
            let tunnel = PeerRequest::Tunnel(EtcdSocket::Client, Generation { number, nonce: !number });
            for request in [tunnel, PeerRequest::Exchange(Box::new(build_update(1)))] {
                let mut encoded = encode(&request);
                let at = at % encoded.len();
                prop_assert_eq!(decode(&encoded), Ok(request));
                prop_assert!(decode::<PeerRequest>(&encoded[..at]).is_err());
                encoded[at] = byte;
                let _ = decode::<PeerRequest>(&encoded);
            }
        }
    }
}

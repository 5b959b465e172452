//! The entry points of the fuzz target for the peer protocol. A panic is a finding. Nothing here opens a connection.
#![allow(clippy::unwrap_used)]

use super::conversation::{Conversation, MAX_UNTRUSTED_ROUNDS};
use super::message::{
    EtcdSocket, MAX_MESSAGE_LENGTH, PeerRequest, PeerStanding, TunnelResponse, Update, decode, encode,
};
use super::relay::Relay;
use crate::report::{EtcdState, Generation, HostReport};
use std::fmt::Debug;
use strongroom_base::codec::Field;
use strongroom_base::text::needs_escape;
use strongroom_protocol::directory::IdentityKey;
use strongroom_server::disk_monitor::DiskMonitor;
use strongroom_token::Token;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

const GENERATION: Generation = Generation { number: 1, nonce: 1 };

/// Decodes a message as each type. What is accepted must survive a round trip, and its texts must be safe to print.
pub fn check_message(message: &[u8]) {
    let update = match round_trip(message) {
        Some(PeerRequest::Exchange(update)) => Some(*update),
        _ => round_trip::<Update>(message),
    };
    let report = update.and_then(|update| update.report).unwrap_or_default();
    let error = round_trip::<TunnelResponse>(message).and_then(|response| response.error);
    for text in [Some(report.etcd_version), report.problem, error].into_iter().flatten() {
        assert!(!text.contains(needs_escape), "{text:?} is not safe to print");
    }
}

fn round_trip<T: Field + PartialEq + Debug>(message: &[u8]) -> Option<T> {
    let value = decode(message).ok()?;
    assert_eq!(decode(&encode(&value)).as_ref(), Ok(&value));
    Some(value)
}

/// Answers the requests of one connection from the host with this key, until one fails.
pub fn answer(token: &'static Token, sender: IdentityKey, requests: &[&[u8]]) {
    let mut listener = None;
    for request in requests.iter().take(MAX_UNTRUSTED_ROUNDS) {
        let Ok(PeerRequest::Exchange(update)) = decode(request) else { return };
        let listener = listener.get_or_insert_with(|| Endpoint::new(token, sender));
        let Some(response) = listener.apply(*update).and_then(|()| listener.compose()) else { return };
        let encoded = encode(&response);
        assert!(encoded.len() <= MAX_MESSAGE_LENGTH && decode(&encoded).as_ref() == Ok(&response));
        if response.standing == PeerStanding::Unknown {
            let nothing = Update { list_number: response.list_number, ..Update::default() };
            assert_eq!(response, nothing, "an unknown host received a response");
        }
    }
}

/// Lets two hosts exchange updates, which may change both tokens. Returns the requests and the responses.
pub fn record(dialer: &'static Token, listener: &'static Token) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let key = |token: &Token| token.host_identity().unwrap().unwrap().public;
    let (mut dialer, mut listener) =
        (Endpoint::new(dialer, key(listener)), Endpoint::new(listener, key(dialer)));
    let round = |_| {
        let request = dialer.compose().unwrap();
        listener.apply(request.clone()).unwrap();
        let response = listener.compose().unwrap();
        dialer.apply(response.clone()).unwrap();
        (encode(&PeerRequest::Exchange(Box::new(request))), encode(&response))
    };
    (0..MAX_UNTRUSTED_ROUNDS).map(round).unzip()
}

/// Returns a request for a tunnel, and a refusal of one.
pub fn tunnel_messages() -> Vec<Vec<u8>> {
    let refusal = TunnelResponse { error: Some("a reason".into()) };
    vec![encode(&PeerRequest::Tunnel(EtcdSocket::Peer, GENERATION)), encode(&refusal)]
}

/// One end of a connection, with a relay of its own.
struct Endpoint {
    conversation: Conversation,
    runtime: Runtime,
    /// The relay's runtime. It is never driven, so the tasks that would dial the members never start.
    _idle: Runtime,
}

impl Endpoint {
    fn new(token: &'static Token, other: IdentityKey) -> Endpoint {
        let [runtime, idle] = [(); 2].map(|()| Builder::new_current_thread().build().unwrap());
        let report = HostReport {
            generation: Some(GENERATION),
            etcd: EtcdState::Follower,
            etcd_version: "3.5.16".into(),
            problem: Some("a problem".into()),
            ..HostReport::default()
        };
        let entered = idle.enter();
        let relay = Relay::new(token, DiskMonitor::of_token(token.path()), watch::channel(report).1).unwrap();
        drop(entered);
        Endpoint {
            conversation: Conversation::new(&relay, other, [127, 0, 0, 1].into()),
            runtime,
            _idle: idle,
        }
    }

    fn apply(&mut self, update: Update) -> Option<()> {
        self.runtime.block_on(self.conversation.apply(update, None)).ok()
    }

    fn compose(&self) -> Option<Update> {
        self.runtime.block_on(self.conversation.compose()).ok()
    }
}

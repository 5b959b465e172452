//! Signed directories, and mock hosts on loopback. Each letter names a host and determines its key.

use crate::transport::health::STATUS_REQUEST_BYTE;
use crate::transport::identity::ClientIdentity;
use crate::transport::tls;
use rustls::pki_types::CertificateDer;
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, ServerConnection};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::directory::{
    ALPN_PROTOCOL, DIRECTORY_REQUEST_BYTE, Directory, DirectoryResponse, IdentityKey, MemberAddress,
    MemberList, SignedMemberList,
};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::trust::TrustedHosts;

pub(super) fn key(host: u8) -> IdentityKey {
    PrivateKey::new(&[host; 32]).unwrap().public()
}

fn sign(host: u8, message: &[u8]) -> [u8; 64] {
    let mut signature = [0; 64];
    PrivateKey::new(&[host; 32]).unwrap().sign(message, &mut signature).unwrap();
    signature
}

pub(super) fn trusted(number: u64, hosts: &str) -> TrustedHosts {
    let mut keys: Vec<_> = hosts.bytes().map(key).collect();
    keys.sort_unstable();
    TrustedHosts { number, keys }
}

/// Builds a directory from the number, the hosts and the signers of each list.
pub(super) fn directory(lists: &[(u64, &str, &str)]) -> Directory {
    let signed = |&(number, hosts, signers): &(u64, &str, &str)| {
        let list = MemberList { number, token: Id::NONE, hosts: trusted(number, hosts).keys };
        let signatures = signers.bytes().map(|host| (key(host), sign(host, &list.signed_bytes()))).collect();
        SignedMemberList { signatures, list }
    };
    Directory { lists: lists.iter().map(signed).collect(), ..Directory::default() }
}

pub(super) fn member_address(host: u8, version: u64, address: &str) -> MemberAddress {
    let signature = sign(host, &MemberAddress::signed_bytes(version, address));
    MemberAddress { host: key(host), version, address: address.into(), signature }
}

/// An identity with the key of `owner`, whose certificate has only what a TLS peer parses.
pub(super) fn identity(owner: u8, hosts: TrustedHosts) -> ClientIdentity {
    let sequence = |parts: &[&[u8]]| [&[0x30, parts.concat().len() as u8][..], &parts.concat()].concat();
    let (algorithm, empty) = (sequence(&[b"\x06\x03\x2b\x65\x70"]), sequence(&[]));
    let (version_and_serial, info) = (b"\xa0\x03\x02\x01\x02\x02\x01\x01", tls::encode_spki(&key(owner)));
    let content = sequence(&[version_and_serial, &algorithm, &empty, &empty, &empty, &info]);
    let certificate = sequence(&[&content, &algorithm, b"\x03\x01\x00"]);
    let pkcs8 = sequence(&[b"\x02\x01\x00", &algorithm, b"\x04\x22\x04\x20", &[owner; 32]]);
    ClientIdentity { hosts, ..ClientIdentity::new(pkcs8, certificate, Vec::new()) }
}

pub(super) fn slot<'a>(addresses: impl IntoIterator<Item = &'a str>) -> RemoteSlot {
    RemoteSlot {
        id: 0,
        service: addresses.into_iter().map(|address| Address::tls(address).unwrap()).collect(),
        account: None,
        identity: Some("unused".into()),
        service_slot: 0,
        prefetch: None,
        removable: false,
        discovery: true,
    }
}

/// How a mock host behaves, and what it has seen.
#[derive(Clone, Default)]
pub(super) struct Behavior {
    pub(super) name: u8,
    /// `None` for a host of an older release.
    pub(super) availability: Option<Availability>,
    pub(super) directory: Directory,
    pub(super) list_number: Option<u64>,
    /// Bytes to send instead of the directory.
    pub(super) raw_response: Option<Vec<u8>>,
    /// Bytes to send instead of the TLS handshake.
    pub(super) raw_handshake: Option<Vec<u8>>,
    pub(super) is_client_revoked: bool,
    /// The host accepts connections, and never responds.
    pub(super) hangs: bool,
    pub(super) round_trip_time: Duration,
    pub(super) handshakes: usize,
    pub(super) directory_requests: usize,
    /// The number of connections on which something other than a directory request arrived.
    pub(super) greetings: usize,
}

impl Behavior {
    pub(super) fn notice(&self) -> Option<HostNotice> {
        Some(HostNotice {
            availability: self.availability?,
            directory_digest: self.directory.digest(),
            progress: None,
        })
    }
}

/// A host that answers probes and directory requests, and any other byte with its name.
pub(super) struct MockHost {
    pub(super) address: String,
    behavior: Arc<Mutex<Behavior>>,
}

impl MockHost {
    pub(super) fn start(name: u8) -> MockHost {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let behavior = Behavior { name, availability: Some(Availability::Fresh), ..Behavior::default() };
        let (address, behavior) =
            (listener.local_addr().unwrap().to_string(), Arc::new(Mutex::new(behavior)));
        let shared = Arc::clone(&behavior);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || serve(socket, &shared));
            }
        });
        MockHost { address, behavior }
    }

    pub(super) fn behavior(&self) -> MutexGuard<'_, Behavior> {
        self.behavior.lock().unwrap()
    }
}

fn serve(mut socket: TcpStream, shared: &Mutex<Behavior>) -> io::Result<()> {
    let (host, mut byte) = (shared.lock().unwrap().clone(), [0]);
    socket.set_nodelay(true)?;
    socket.peek(&mut byte)?;
    if host.hangs || host.raw_handshake.is_some() {
        socket.write_all(&host.raw_handshake.unwrap_or_default())?;
        return io::copy(&mut socket, &mut io::sink()).map(drop);
    }
    // The first flight of data also stands for the round trip of TCP.
    std::thread::sleep(2 * host.round_trip_time);
    if byte == [STATUS_REQUEST_BYTE] {
        let Some(availability) = host.availability else { return socket.read_exact(&mut byte) };
        socket.read_exact(&mut [0; 2])?;
        return socket.write_all(&[availability as u8]);
    }
    shared.lock().unwrap().handshakes += 1;
    let mut tls = rustls::StreamOwned::new(accept_tls(&host), socket);
    while tls.read_exact(&mut byte).is_ok() {
        if byte != [DIRECTORY_REQUEST_BYTE] {
            shared.lock().unwrap().greetings += 1;
            tls.write_all(&[host.name])?;
            continue;
        }
        let mut number = [0; 8];
        tls.read_exact(&mut number)?;
        shared.lock().unwrap().directory_requests += 1;
        let directory = host.directory.after(u64::from_le_bytes(number));
        let response =
            DirectoryResponse { notice: host.notice().unwrap(), list_number: host.list_number, directory };
        let frame = strongroom_protocol::admin::frame::end(
            response.encode(strongroom_protocol::admin::frame::begin()),
        )
        .unwrap();
        std::thread::sleep(host.round_trip_time);
        tls.write_all(host.raw_response.as_ref().unwrap_or(&frame))?;
    }
    // Drain the input, so that a reset does not overtake an alert.
    io::copy(&mut tls.sock, &mut io::sink()).map(drop)
}

fn accept_tls(host: &Behavior) -> ServerConnection {
    let own = identity(host.name, trusted(0, "")).certified_key().unwrap();
    let mut config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_client_cert_verifier(tls::client_verifier(Arc::new(ClientVerifier {
            is_revoked: host.is_client_revoked,
        })))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
    config.alpn_protocols.extend(host.availability.map(|_| ALPN_PROTOCOL.to_vec()));
    config.send_tls13_tickets = 0;
    ServerConnection::new(Arc::new(config)).unwrap()
}

#[derive(Debug)]
struct ClientVerifier {
    is_revoked: bool,
}

impl tls::ClientKeyPolicy for ClientVerifier {
    fn check_presented(&self, _: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if self.is_revoked { Err(rustls::CertificateError::Revoked.into()) } else { Ok(()) }
    }
}

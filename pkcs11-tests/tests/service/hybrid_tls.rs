//! The hybrid key exchange at a host. The client `hybrid-tls` tests it against OpenSSL.

use pkcs11_tests::cli::{run_for_json, words};
use pkcs11_tests::network::{Host, RecordingProxy, create_enrolment_string};
use pkcs11_tests::{cheap_config, host_tls};
use rustls::{AlertDescription, ClientConnection, Error};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The group X25519MLKEM768 and the length of a client's key share, as they precede the share in a ClientHello.
const HYBRID_SHARE_HEADER: [u8; 4] = [0x11, 0xec, 0x04, 0xc0];

fn join(config: &Path, address: &str) -> PathBuf {
    let client = config.with_file_name("web").join("config.toml");
    run_for_json(&client, &["client", "join", &create_enrolment_string(config, "web", &[address], &[])]);
    client
}

fn key_exchange(client: &Path) -> serde_json::Value {
    run_for_json(client, &words("client status"))["hosts"][0]["key_exchange"].take()
}

/// Completes a handshake as a client that has only classical groups.
fn connect_classically(host: &Host, client: &Path) -> Result<(), Error> {
    let name = "slot-0".try_into().expect("a name");
    let mut tls = ClientConnection::new(Arc::new(host_tls::load_client(client).0), name).expect("a client");
    let handshake = tls.complete_io(&mut TcpStream::connect(&host.address).expect("a connection"));
    handshake.map(drop).map_err(|error| error.downcast().expect("an error of TLS"))
}

#[test]
fn classical_clients_are_refused_only_on_request() {
    let (_directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    let mut host = Host::start(&config);
    let client = join(&config, &host.address);
    assert_eq!(
        (key_exchange(&client), connect_classically(&host, &client)),
        ("X25519MLKEM768".into(), Ok(()))
    );

    let text = std::fs::read_to_string(&config).expect("the configuration");
    std::fs::write(&config, text + "\n[service]\nrequire_hybrid_tls = true\n").expect("the configuration");
    host.restart(&[]);
    assert_eq!(key_exchange(&client), "X25519MLKEM768");
    assert_eq!(
        connect_classically(&host, &client),
        Err(Error::AlertReceived(AlertDescription::HandshakeFailure))
    );
}

#[test]
fn a_malformed_key_share_ends_only_its_own_handshake() {
    let (_directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    let host = Host::start(&config);
    let proxy = RecordingProxy::in_front_of(&host);
    let client = join(&config, &proxy.address);
    let module = pkcs11_tests::network::load_client_module(&client);
    let session = module.user();

    let captured = proxy.captured();
    let start = captured.windows(3).position(|bytes| bytes == [22, 3, 1]).expect("a ClientHello");
    let hello =
        &captured[start..][..5 + usize::from(u16::from_be_bytes([captured[start + 3], captured[start + 4]]))];
    let share =
        4 + hello.windows(4).position(|bytes| bytes == HYBRID_SHARE_HEADER).expect("a hybrid key share");
    // The first record of the answer is a ServerHello (22), or an alert (21).
    for (range, byte, record_type) in [(0..0, 0, 22), (0..3, 0xff, 21), (1184..1216, 0, 21)] {
        let mut altered = hello.to_vec();
        altered[share..][range].fill(byte);
        let (mut socket, mut answer) = (TcpStream::connect(&host.address).expect("a connection"), [0]);
        socket.write_all(&altered).and_then(|()| socket.read_exact(&mut answer)).expect("an answer");
        assert_eq!(answer, [record_type]);
    }
    module.generate_aes_key(session);
    assert_eq!(key_exchange(&client), "X25519MLKEM768");
}

#[test]
fn a_thread_with_a_small_stack_can_connect() {
    let (_directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    let host = Host::start(&config);
    let module = pkcs11_tests::network::load_client_module(&join(&config, &host.address));
    // This is musl's default.
    let thread = std::thread::Builder::new().stack_size(128 << 10);
    std::thread::scope(|scope| drop(thread.spawn_scoped(scope, || module.user()).expect("a thread")));
}
